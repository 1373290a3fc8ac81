//! SIGHUP reloads keys and settings, or stops an agent whose terminal was closed.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::json;
use tempfile::TempDir;

use crate::harness::{Agent, run, skip_without};

/// Starts a command in a session without a terminal.
const DETACHED: [&str; 1] = ["setsid"];

#[test]
fn keys_and_settings_are_reloaded() {
    let folder = TempDir::new().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (settings, keys) = (path("settings"), path("keys"));
    let write = |text: &str| fs::write(&settings, text).unwrap();
    run(&["keygen", "--output", &keys]);
    write("# of this machine\nlog = 'error'\n[set]\nzone = 'eu-1'\nold = 1\n");
    let agent =
        Agent::start_within(&DETACHED, &["--config", &settings, "--key-file", &keys], |_| ());
    let mut talk = agent.connect();
    let mut values = || {
        talk.entries(&agent.peer)
            .iter()
            .map(|(key, entry)| format!("{key}={}", entry["value"]))
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(values(), "old=1 zone=\"eu-1\"");
    assert!(!agent.process.errors().contains("started, bound to"), "the log level is `error`");

    let more = String::from_utf8(run(&["keygen"]).out).unwrap();
    OpenOptions::new().append(true).open(&keys).unwrap().write_all(more.as_bytes()).unwrap();
    write("log = 'info'\nfanout = 2\n[set]\nzone = 'eu-2'\nrole = { web = true }\n");
    agent.process.signal(Signal::HUP);
    agent.logs(&format!("reloaded {settings}"));
    agent.logs("these changed settings need a restart: fanout\n");
    assert_eq!(
        agent.connect().done(json!({"do": "keyring"}))["keyring"].as_array().unwrap().len(),
        2
    );
    assert_eq!(values(), "role={\"web\":true} zone=\"eu-2\"");

    // The node refuses the second key only when the file has been read.
    let long_key = format!("[set]\nzone = 'eu-3'\n{} = 1\n", "z".repeat(2_000));
    for (text, error) in [
        ("set.zone = 'eu-3'\nbond = 1\n", "line 2: unknown setting `bond`"),
        (&long_key, "2000 bytes"),
    ] {
        write(text);
        agent.process.signal(Signal::HUP);
        agent.logs(error);
        assert_eq!(values(), "role={\"web\":true} zone=\"eu-2\"");
    }
    assert_eq!(agent.terminate().status, Some(0), "SIGHUP does not count as a first signal to end");
}

#[test]
fn one_subject_can_be_turned_on_and_off() {
    let folder = TempDir::new().unwrap();
    let settings = folder.path().join("settings");
    fs::write(&settings, "").unwrap();
    let options = ["--config", settings.to_str().unwrap(), "--seed", "127.0.0.1:1"];
    let agent = Agent::start_within(&DETACHED, &options, |_| ());
    let reload = |text: &str| {
        fs::write(&settings, text).unwrap();
        agent.process.signal(Signal::HUP);
    };
    reload("log = 'grapevine::transport=trace'");
    agent.logs("TRACE grapevine::transport] sent compare to 127.0.0.1:1");
    assert!(!agent.process.errors().contains("DEBUG grapevine::join"));

    reload("log = 'grapevine::join=debug'");
    agent.logs("DEBUG grapevine::join");
    // The same step has sent another contact.
    let log = agent.terminate().err;
    assert!(!log.split_once("DEBUG grapevine::join").unwrap().1.contains("TRACE"), "{log}");
}

#[test]
fn sighup_without_files_is_ignored() {
    let agent = Agent::start_within(&DETACHED, &[], |command| {
        command.env_remove("GRAPEVINE_KEY_FILE");
    });
    agent.process.signal(Signal::HUP);
    agent.logs("SIGHUP: nothing to reload");
    agent.run(&["set", "still", "here"]).done();
}

#[test]
fn closed_terminal_ends_the_agent() {
    if skip_without(&["env", "--default-signal=HUP", "true"]) {
        return;
    }
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&terminal).unwrap();
    unlockpt(&terminal).unwrap();
    let path = ptsname(&terminal, Vec::new()).unwrap().into_string().unwrap();
    let side = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(OFlags::NOCTTY.bits() as i32)
        .open(path);
    let seed = Agent::start(&[]);
    // The tests may run under `nohup`, whose children ignore the signal.
    let in_terminal = ["env", "--default-signal=HUP", "setsid", "--ctty"];
    // An agent that answers calls takes half a second to leave.
    let args = ["--seed", &seed.peer, "--listen", "127.0.0.1:0", "--serve", "a:1=true"];
    let agent = Agent::start_within(&in_terminal, &args, |command| {
        command.stdin(side.unwrap());
    });
    agent.sees(&seed.peer, json!({"state": "alive"}));
    drop(terminal);
    agent.logs("SIGHUP: leaving");
    // Both the shell and the kernel send the signal.
    agent.process.signal(Signal::HUP);
    seed.sees(&agent.peer, json!({"state": "left"}));
    assert_eq!(agent.process.end().status, Some(0));
}

#[test]
fn list_of_keys_is_reloaded() {
    if skip_without(&["setsid", "true"]) {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "set = ['role=web', 'rule=:=1', 'dropped=1']").unwrap();
    let agent =
        Agent::start_within(&DETACHED, &["--config", file.path().to_str().unwrap()], |_| ());
    fs::write(&file, "set = ['role=db', 'rule=:=2', 'added:=1']").unwrap();
    agent.process.signal(Signal::HUP);
    agent.logs("reloaded");
    let mut talk = agent.connect();
    for (key, value) in [("role", json!("db")), ("rule", json!(":=2")), ("added", json!(1))] {
        assert_eq!(talk.done(json!({"do": "get", "key": key}))["value"], value);
    }
    talk.refused("not_found", json!({"do": "get", "key": "dropped"}));
}
