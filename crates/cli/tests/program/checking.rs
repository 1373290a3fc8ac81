//! `agent --check` refuses what a start refuses, and leaves a running agent alone.

use std::fs;
use std::io::ErrorKind::PermissionDenied;
use std::net::UdpSocket;
use std::os::unix::fs::chown;

use tempfile::{NamedTempFile, TempDir};

use crate::harness::agent::{agent_command, free_address};
use crate::harness::{Agent, Ended, Process};
use crate::keys::set_mode;

fn start(args: &[&str]) -> Ended {
    Process::start(&mut agent_command(args)).end()
}

fn check(args: &[&str]) -> Ended {
    start(&[args, &["--check"]].concat())
}

/// Checks that both fail with the same status and the same error, and returns that error.
fn refused_by_both(args: &[&str]) -> String {
    let [checked, started] = [check(args), start(args)]
        .map(|ended| (ended.status, ended.err.lines().last().unwrap_or_default().to_owned()));
    assert_ne!(started.0, Some(0));
    assert_eq!(checked, started);
    checked.1
}

#[test]
fn check_refuses_the_options_that_a_start_refuses() {
    let address = free_address();
    for args in [
        &["--serve", "nonsense"][..],
        &["--serve", "a:1=true", "--serve", "a:1=false"],
        &["--serve-jobs", "0"],
        &["--serve-timeout", "2h"],
        &["--on-event", "true", "--on-event-names", "born"],
        &["--control", "control", "--control-group", "no-such-group"],
        &["--interface", "lo"],
        &["--advertise", "0.0.0.0:1"],
        &["--bind", "203.0.113.7:9000"],
        &["--listen-plain", "203.0.113.7:9000"],
        &["--listen-plain", &address, "--http", &address],
    ] {
        refused_by_both(args);
    }
}

#[test]
fn check_refuses_more_patterns_than_a_start_can_advertise() {
    let serve = |n| format!("--serve=n:{n},text:{}=true", "x".repeat(200));
    let options: Vec<String> = (0..400).map(serve).collect();
    let mut args: Vec<&str> = options.iter().map(String::as_str).collect();
    args.extend(["--listen", "127.0.0.1:0"]);
    assert!(refused_by_both(&args).contains("--serve"));
}

#[test]
fn check_refuses_the_paths_that_a_start_refuses() {
    let folder = TempDir::new().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    fs::write(path("file"), "").unwrap();
    for name in ["file", "file/control", "missing/control", &"x".repeat(120)] {
        refused_by_both(&["--control", &path(name)]);
    }
    for name in ["file", "file/data"] {
        let args = ["--data-dir", &path(name)];
        assert!(start(&args).failed().contains("data directory"));
        assert!(check(&args).failed().contains("data directory"));
    }
}

#[test]
fn check_agrees_with_a_start_about_a_lock_file_that_is_not_ours() {
    let folder = TempDir::new().unwrap();
    let lock = folder.path().join("lock");
    fs::write(&lock, "").unwrap();
    set_mode(&lock, 0);
    // Root may open it anyway.
    let is_usable = fs::File::open(&lock).is_ok();
    let ended = check(&["--data-dir", folder.path().to_str().unwrap()]);
    assert_eq!(ended.status == Some(0), is_usable, "{ended:?}");
}

#[test]
fn check_refuses_a_port_that_needs_a_privilege() {
    let address = "127.0.0.1:1";
    let is_denied = UdpSocket::bind(address).is_err_and(|it| it.kind() == PermissionDenied);
    for option in ["--bind", "--listen", "--http"] {
        let ended = check(&[option, address]);
        assert_eq!(ended.err.contains("Permission denied"), is_denied, "{option}: {ended:?}");
        assert_eq!(ended.status != Some(0), is_denied, "{option}: {ended:?}");
    }
}

#[test]
fn check_refuses_a_group_that_this_user_cannot_give_a_socket() {
    const GROUP: u32 = 54_321;
    let folder = TempDir::new().unwrap();
    let file = NamedTempFile::new_in(&folder).unwrap();
    let is_allowed = chown(&file, None, Some(GROUP)).is_ok();
    let control = folder.path().join("control");
    let ended =
        check(&["--control", control.to_str().unwrap(), "--control-group", &GROUP.to_string()]);
    assert_eq!(ended.err.contains("as a member of that group"), !is_allowed, "{ended:?}");
    assert_eq!(ended.status == Some(0), is_allowed, "{ended:?}");
}

#[test]
fn check_passes_beside_the_running_agent_and_reads_its_data_directory() {
    let folder = TempDir::new().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let data_dir = ["--data-dir", &path("data")];
    let [bind, listen, http] = [(); 3].map(|()| free_address());
    let addresses = ["--bind", &bind, "--listen", &listen, "--http", &http];
    let control = ["--control", &path("control")];
    let args = [&data_dir[..], &addresses, &control, &["--cluster", "blue"]].concat();
    let agent = Agent::start(&args);
    agent.run(&["shared", "set", "flag", "1"]).done();
    assert_eq!(check(&args).status, Some(0));
    assert_eq!(agent.run(&["shared", "get", "flag"]).done(), "1\n");

    agent.terminate();
    let error = refused_by_both(&[&data_dir[..], &["--cluster", "green"]].concat());
    assert!(error.contains("belongs to the cluster"), "{error}");
}

#[test]
fn check_leaves_no_trace() {
    let folder = TempDir::new().unwrap();
    let seed = UdpSocket::bind("127.0.0.1:0").unwrap();
    seed.set_nonblocking(true).unwrap();
    let mut command = agent_command(&["--check", "--data-dir", "a/data", "--control", "control"]);
    command.args(["--seed-command", "touch seeds", "--on-event", "touch event"]);
    command.args(["--listen", "127.0.0.1:0", "--serve", "a:1=true"]);
    command.arg("--seed").arg(seed.local_addr().unwrap().to_string());
    let ended = Process::start(command.current_dir(&folder)).end();
    assert_eq!((ended.status, ended.out.len()), (Some(0), 0), "{ended:?}");
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    assert!(seed.recv(&mut [0; 1]).is_err());
}
