//! Empty security settings, and other users of the host.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, lchown, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::process::geteuid;
use tempfile::TempDir;

use crate::harness::agent::{agent_command, free_address};
use crate::harness::{Agent, Process, program, skip};

const NOBODY: u32 = 65_534;

#[test]
fn empty_security_settings_are_refused() {
    let listening = || agent_command(&["--listen", "127.0.0.1:0"]);
    for name in ["KEY_FILE", "KEYFILE", "CONFIG", "PIN", "HTTP_TOKEN_FILE"] {
        let name = &format!("GRAPEVINE_{name}");
        assert!(Process::start(listening().env(name, "")).end().misused().contains(name));
    }
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("agent.toml");
    for pin in ["[]", "{}", "''", "[' ']", "'{}'", "'role:'"] {
        fs::write(&file, format!("pin = {pin}")).unwrap();
        let error = Process::start(listening().arg("--config").arg(&file)).end().misused();
        assert!(error.contains("pin"), "{error}");
    }
}

#[test]
fn lock_file_is_never_created_through_a_link() {
    let folder = TempDir::new().unwrap();
    let target = folder.path().join("nologin");
    symlink(&target, folder.path().join("lock")).unwrap();
    assert!(refusal_of(folder.path()).contains("cannot lock it"));
    assert!(!target.exists());
}

#[test]
fn data_that_anyone_could_have_planted_is_refused() {
    for part in ["data", "data/lock", "data/shared-keys"] {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("data");
        let start = || Agent::start(&["--data-dir", path.to_str().unwrap()]);
        start().run(&["shared", "set", "k", "1"]).done();
        let part = folder.path().join(part);
        if skip::unless(give_away(&part), "root") {
            return;
        }
        fs::set_permissions(part.parent().unwrap(), Permissions::from_mode(0o1777)).unwrap();
        assert!(refusal_of(&path).contains("belongs to another user"));
        let link = folder.path().join("link");
        symlink(&path, &link).unwrap();
        assert!(refusal_of(&link).contains("belongs to another user"));
        chown(&part, Some(0), None).unwrap();
        start().run(&["shared", "get", "k"]).done();
    }
}

#[test]
fn planted_link_is_refused_in_the_middle_of_a_chain() {
    let [public, data] = [(); 2].map(|()| TempDir::new().unwrap());
    let [own, planted] = ["own", "planted"].map(|name| public.path().join(name));
    symlink("planted", &own).unwrap();
    symlink(data.path(), &planted).unwrap();
    if skip::unless(give_away(&planted), "root") {
        return;
    }
    fs::set_permissions(public.path(), Permissions::from_mode(0o1777)).unwrap();
    assert!(refusal_of(&own).contains("planted belongs to another user"));
}

#[test]
fn socket_that_anyone_could_have_planted_is_refused() {
    const GROUP: u32 = 2_000;
    for part in ["s", "app"] {
        let public = TempDir::new_in("/tmp").unwrap();
        fs::create_dir(public.path().join("app")).unwrap();
        let control = public.path().join(if part == "app" { "app/s" } else { "s" });
        let agent = Process::start(agent_command(&[]).arg("--control").arg(&control));
        agent.next_line();
        let part = public.path().join(part);
        if skip::unless(give_away(&part), "root") {
            return;
        }
        let connect = |group| {
            Process::start(program(&["members", "--control"]).arg(&control).gid(group)).end()
        };
        // This is how the containers of a pod share a directory.
        fs::set_permissions(public.path(), Permissions::from_mode(0o777)).unwrap();
        connect(0).done();
        fs::set_permissions(public.path(), Permissions::from_mode(0o1777)).unwrap();
        for group in [0, GROUP] {
            assert!(connect(group).failed().contains("belongs to another user"));
        }
        for mut command in [program(&["members"]), agent_command(&[])] {
            command.args(["--control", "s"]).current_dir(control.parent().unwrap());
            assert!(
                Process::start(&mut command).end().failed().contains("belongs to another user")
            );
        }
        chown(&part, None, Some(GROUP)).unwrap();
        connect(GROUP).done();
    }
}

#[test]
fn agent_whose_directory_is_taken_moves_home_for_good() {
    // A socket's path has to be short, whatever `TMPDIR` is.
    let [home, temporary] = [(); 2].map(|()| TempDir::new_in("/tmp").unwrap());
    let taken = temporary.path().join(format!("grapevine-{}", geteuid().as_raw()));
    let bind = free_address();
    let start = |mut command: Command| {
        command.env("HOME", home.path()).env("TMPDIR", temporary.path());
        Process::start(command.env("GRAPEVINE_BIND", &bind).env_remove("XDG_RUNTIME_DIR"))
    };
    fs::write(&taken, "").unwrap();
    let mut homeless = program(&["members"]);
    homeless.env("HOME", "/nonexistent").env("TMPDIR", temporary.path());
    homeless.env("GRAPEVINE_BIND", &bind).env_remove("XDG_RUNTIME_DIR");
    assert!(Process::start(&mut homeless).end().failed().contains("is not private"));
    for _ in 0..2 {
        let agent = start(agent_command(&["--bind", &bind]));
        assert!(agent.next_line().contains(home.path().to_str().unwrap()));
        let _ = fs::remove_file(&taken);
        start(program(&["leave"])).end().done();
        agent.end();
    }
}

fn give_away(path: &Path) -> bool {
    geteuid().is_root() && lchown(path, Some(NOBODY), None).is_ok()
}

fn refusal_of(data_dir: &Path) -> String {
    Process::start(agent_command(&[]).arg("--data-dir").arg(data_dir)).end().failed()
}
