//! `--data-dir`: shared keys and remembered peers on a real disk.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::agent::{agent_command, free_address};
use crate::harness::{Agent, Process, all_alive, make_pipe, run, skip_without, until};

#[test]
fn restart_finds_the_cluster_although_the_seed_is_gone() {
    let folder = TempDir::new().unwrap();
    let seed = Agent::start(&[]);
    let first = Agent::join(&seed, &[]);
    let second = Agent::join(&seed, &option(folder.path()));
    first.run(&["wait-joined"]).done();
    let address = seed.peer.clone();
    until("the peer is saved", || {
        let bytes = fs::read(folder.path().join("peers")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).contains(&first.peer)
    });
    second.crash();
    seed.crash();
    let second = Agent::start(&[option(folder.path()), ["--seed", &address]].concat());
    all_alive(&[&first, &second]);
    first.crash();
    second.crash();
    let bind = free_address();
    let options = [&option(folder.path())[..], &["--bind", &bind]].concat();
    let error = Process::start(&mut agent_command(&options)).end().failed();
    assert!(error.contains(&format!("or set `seed` to its own address, {bind},")), "{error}");
    let founder = Agent::start(&[&options[..], &["--seed", &bind]].concat());
    founder.logs("the shared keys may be out of date");
}

#[test]
fn directory_needs_a_cluster_name_except_on_loopback() {
    let folder = TempDir::new().unwrap();
    let [name, path] = option(folder.path());
    let ended = run(&["agent", "--bind", "0.0.0.0:0", name, path]);
    assert!(ended.err.contains("a name that no other cluster has"), "{}", ended.err);
}

#[test]
fn agent_that_boots_offline_answers_reads_and_rejects_writes_and_backups() {
    let folder = TempDir::new().unwrap();
    let agent = start(folder.path());
    agent.run(&["shared", "set", "mode", "saved"]).done();
    agent.crash();
    let agent = Agent::start(&[option(folder.path()), ["--seed", "127.0.0.1:1"]].concat());
    let mut watch = agent.connect();
    watch.done(json!({"do": "shared_watch", "resume": true}));
    let mut talk = agent.connect();
    let write = json!({"do": "shared_set", "key": "k", "value": 1, "timeout_ms": 3_600_000});
    talk.refused("not_joined", write.clone());
    talk.refused("not_joined", write);
    talk.refused("stale", json!({"do": "shared_export", "timeout_ms": 3_600_000}));
    talk.refused("not_found", json!({"do": "shared_get", "key": "k"}));
    assert_eq!(talk.done(json!({"do": "health"}))["ready"], false);
    watch.event(json!({"key": "mode", "value": "saved"}));
    // A client's own copy may be newer than the disk.
    talk.done(json!({"do": "shared_copy", "prefixes": ["mode"]}));
    talk.refused("not_joined", json!({"do": "shared_list"}));
    assert!(agent.run(&["shared", "list"]).done().contains("saved"));
    assert_eq!(agent.run(&["shared", "export"]).status, Some(1));
    assert!(agent.run(&["shared", "export", "--allow-stale"]).done().contains("saved"));
    agent.logs("using its saved shared keys");
    agent.logs("grapevine::join]");
}

#[test]
fn files_are_private_and_links_are_not_written_through() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("new/data");
    let agent = start(&path);
    let precious = folder.path().join("precious");
    fs::write(&precious, "precious").unwrap();
    until("the empty table is saved", || path.join("shared-keys").exists());
    symlink(&precious, path.join("shared-keys.new")).unwrap();
    agent.connect().done(set("too large to append", json!("x".repeat(20_000))));
    agent.crash();
    assert_eq!(fs::read_to_string(&precious).unwrap(), "precious");
    for name in [".", "lock", "peers", "shared-keys"] {
        assert_eq!(fs::metadata(path.join(name)).unwrap().mode() & 0o077, 0, "{name}");
    }
}

#[test]
fn unconfirmed_writes_are_saved_at_the_end() {
    let folder = TempDir::new().unwrap();
    let agent = start(folder.path());
    agent.run(&["shared", "set", "--no-wait", "signal", "1"]).done();
    agent.terminate();
    let agent = start(folder.path());
    agent.run(&["shared", "set", "--no-wait", "command", "1"]).done();
    agent.run(&["leave"]).done();
    assert_eq!(keys(&start(folder.path())).len(), 2);
}

#[test]
fn last_member_without_a_directory_warns_that_the_keys_end_with_it() {
    let agent = Agent::start(&[]);
    agent.connect().done(set("k", json!(1)));
    agent.logs_after_leaving("set `data_dir` to keep them");
}

#[test]
fn unusable_directory_is_refused_with_advice() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let refuses = |args: &[&str], advice: &str| {
        let agent = ["agent", "--bind", "127.0.0.1:0", "--control", control.to_str().unwrap()];
        let error = run(&[&agent[..], &option(folder.path()), args].concat()).failed();
        assert!(error.contains(advice), "{error}");
    };
    let agent = start(folder.path());
    refuses(&[], "another node is using it; stop that node");
    agent.connect().done(set("k", json!(1)));
    agent.terminate();
    refuses(&["--cluster", "other"], "it belongs to the cluster \"grapevine\"");
    let file = folder.path().join("shared-keys");
    fs::write(&file, "rubbish").unwrap();
    refuses(&[], "`shared-keys` is damaged; move it away");
    assert_eq!(fs::read_to_string(&file).unwrap(), "rubbish");
    fs::remove_file(&file).unwrap();
    make_pipe(&file);
    refuses(&[], "it is not a regular file");
}

#[test]
fn directory_that_was_replaced_is_left_to_its_new_owner() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("data");
    let first = start(&path);
    first.connect().done(set("k", json!(1)));
    fs::remove_dir_all(&path).unwrap();
    let second = start(&path);
    assert!(first.connect().refused("not_saved", set("k", json!(2))).contains("restart the node"));
    assert_eq!(first.terminate().status, Some(1), "the last save has failed too");
    second.crash();
    start(&path).connect().refused("not_found", json!({"do": "shared_get", "key": "k"}));
}

#[test]
fn confirmed_writes_survive_kills() {
    let kills = if env::var_os("GRAPEVINE_TEST_LONG").is_some() { 400 } else { 4 };
    let folder = TempDir::new().unwrap();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut confirmed = BTreeMap::new();
    // The write that the last kill has interrupted. `None` is a deletion.
    let mut pending: Option<(String, Option<Value>)> = None;
    let mut writes = 0;
    for round in 0..=kills {
        let agent = start(folder.path());
        let found = keys(&agent);
        if let Some((key, value)) = pending.take()
            && found.get(&key) == value.as_ref()
        {
            apply(&mut confirmed, key, value);
        }
        assert!(found == confirmed, "after {round} kills");
        let mut talk = agent.connect();
        for left in (0..rng.u8(1..60)).rev() {
            let key = rng.u8(..20).to_string();
            let value = (rng.u8(..4) > 0).then(|| json!([writes, "x".repeat(rng.usize(..5_000))]));
            let request = match &value {
                Some(value) => set(&key, value.clone()),
                None => json!({"do": "shared_delete", "key": key, "wait": true}),
            };
            if left > 0 {
                talk.done(request);
                apply(&mut confirmed, key, value);
                writes += 1;
            } else {
                talk.send(format!("{request}\n"));
                pending = Some((key, value));
            }
        }
        // Aim at the middle of the last save.
        thread::sleep(Duration::from_micros(rng.u64(..1_500)));
        agent.crash();
    }
    println!("{kills} kills among {writes} confirmed writes");
}

#[test]
fn unfinished_append_is_logged_and_never_appended_to() {
    let folder = TempDir::new().unwrap();
    let agent = start(folder.path());
    for key in ["a", "b", "c"] {
        agent.connect().done(set(key, json!(1)));
    }
    agent.crash();
    let log = folder.path().join("shared-keys");
    let mut bytes = fs::read(&log).unwrap();
    bytes[1_024..1_536].fill(1);
    fs::write(&log, bytes).unwrap();
    let agent = start(folder.path());
    agent.logs("ends with an unfinished save");
    assert_eq!(keys(&agent).len(), 3);
    agent.connect().done(set("d", json!(1)));
    assert_eq!(fs::read(&log).unwrap()[1_024], 0);
}

#[test]
fn files_that_are_removed_or_replaced_under_a_node_are_written_again() {
    let folder = TempDir::new().unwrap();
    let precious = folder.path().join("precious");
    fs::write(&precious, "precious").unwrap();
    let remove = |file: &Path| fs::remove_file(file).unwrap();
    let truncate = |file: &Path| fs::write(file, "").unwrap();
    let link = |file: &Path| {
        remove(file);
        symlink(&precious, file).unwrap();
    };
    let mut count = 0;
    let mut agent = start(folder.path());
    for mishap in [&remove as &dyn Fn(&Path), &truncate, &link] {
        for step in 0..4 {
            if step == 3 {
                mishap(&folder.path().join("shared-keys"));
            }
            count += 1;
            agent.connect().done(set(&count.to_string(), json!(1)));
        }
        agent.crash();
        agent = start(folder.path());
        assert_eq!(keys(&agent).len(), count);
    }
    assert_eq!(fs::read_to_string(&precious).unwrap(), "precious");
}

#[test]
fn quiet_agent_saves_its_keys_again_if_an_old_file_replaces_them() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("shared-keys");
    let old = folder.path().join("old");
    let agent = start(folder.path());
    agent.connect().done(set("k", json!(1)));
    fs::copy(&file, &old).unwrap();
    agent.connect().done(set("k", json!("x".repeat(20_000))));
    agent.terminate();

    let inode = fs::metadata(&file).unwrap().ino();
    start(folder.path()).terminate();
    assert_eq!(fs::metadata(&file).unwrap().ino(), inode, "an intact file was written");
    let agent = start(folder.path());
    fs::rename(&old, &file).unwrap();
    agent.logs_after_leaving("was removed or replaced");
    assert!(keys(&start(folder.path()))["k"].is_string());
}

#[test]
fn full_and_read_only_disks_are_reported_and_still_serve_their_keys() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().to_str().unwrap();
    if skip_without(&["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", path]) {
        return;
    }
    let _mounted = Mounted(path);
    let remount = |mode| {
        until("the disk is remounted", || {
            Command::new("mount").args(["-o", mode, path]).status().unwrap().success()
        });
    };
    let check = |problem: &str, repair: &dyn Fn()| {
        let agent = start(folder.path());
        assert_eq!(keys(&agent)["old"], 1);
        let error = agent.run(&["shared", "set", "new", "1"]).failed();
        assert!(error.contains("is not saved") && error.contains(problem), "{error}");
        agent.logs(problem);
        repair();
        agent.logs("works again");
        agent.crash();
    };
    let agent = start(folder.path());
    agent.connect().done(set("old", json!(1)));
    agent.crash();

    let filler = folder.path().join("filler");
    fs::write(&filler, vec![1; 1 << 20]).unwrap_err();
    check("free up some disk space", &|| fs::remove_file(&filler).unwrap());
    remount("remount,ro");
    check("make the disk writable", &|| remount("remount,rw"));
}

/// Unmounts a file system when it is dropped.
struct Mounted<'a>(&'a str);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["--lazy", self.0]).status();
    }
}

fn option(path: &Path) -> [&str; 2] {
    ["--data-dir", path.to_str().unwrap()]
}

fn start(path: &Path) -> Agent {
    Agent::start(&option(path))
}

fn set(key: &str, value: Value) -> Value {
    json!({"do": "shared_set", "key": key, "value": value, "wait": true})
}

fn apply(keys: &mut BTreeMap<String, Value>, key: String, value: Option<Value>) {
    match value {
        Some(value) => keys.insert(key, value),
        None => keys.remove(&key),
    };
}

fn keys(agent: &Agent) -> BTreeMap<String, Value> {
    let reply = agent.connect().done(json!({"do": "shared_list"}));
    let entries = reply["entries"].as_array().unwrap().iter();
    entries.map(|it| (it["key"].as_str().unwrap().to_owned(), it["value"].clone())).collect()
}
