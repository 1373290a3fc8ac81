//! Empty security settings, and other users of the host.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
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
        if skip::unless(geteuid().is_root() && chown(&part, Some(NOBODY), None).is_ok(), "root") {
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
    for _ in 0..2 {
        let agent = start(agent_command(&["--bind", &bind]));
        assert!(agent.next_line().contains(home.path().to_str().unwrap()));
        let _ = fs::remove_file(&taken);
        start(program(&["leave"])).end().done();
        agent.end();
    }
}

fn refusal_of(data_dir: &Path) -> String {
    Process::start(agent_command(&[]).arg("--data-dir").arg(data_dir)).end().failed()
}
