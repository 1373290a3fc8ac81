//! Agents that cannot start. Each reports the reason and a solution on one line, and leaves no
//! files behind.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;

use crate::harness::agent::{agent_command, free_address};
use crate::harness::closing::stale_socket;
use crate::harness::{Agent, Conversation, Ended, Process, program, run, skip, until};

/// Starts an agent that is expected to fail, and checks that it leaves no control socket behind.
fn start(args: &[&str]) -> Ended {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let ended = Process::start(agent_command(args).arg("--control").arg(&control)).end();
    assert!(!control.exists(), "{ended:?}");
    ended
}

#[test]
fn unknown_options_are_refused() {
    for args in [
        &["--nonsense"][..],
        &["nonsense"],
        &[],
        &["agent", "--nonsense"],
        &["agent", "stray"],
        &["members", "--prefix", "a"],
        &["get"],
        &["get", "127.0.0.1:1", "key", "stray"],
        &["set", "key"],
        &["completions", "tcsh"],
    ] {
        run(args).refused();
    }
    assert!(
        run(&["agent", "--sed", "127.0.0.1:1"])
            .refused()
            .contains("a similar argument exists: '--seed'")
    );
    assert!(run(&["member"]).refused().contains("a similar subcommand exists: 'members'"));
}

#[test]
fn unreadable_values_are_refused() {
    for (option, value) in [
        ("--interval", "often"),
        ("--interval", "5"),
        ("--fanout", "many"),
        ("--fanout", "1.5"),
        ("--detector-threshold", "high"),
        ("--grace", ""),
        ("--on-event-jobs", "x"),
        ("--on-event-names", "new_peer"),
        ("--on-event-jobs", "2"),
    ] {
        let ended = start(&[option, value]);
        assert!(
            ended.status == Some(2) && ended.err.contains(option),
            "{option} {value}: {ended:?}"
        );
    }
}

#[test]
fn settings_out_of_range_are_refused() {
    let hook = ["--on-event", "true"];
    let cases: [(&[&str], &str); 22] = [
        (&["--bind", "nonsense"], "--bind: expected ADDRESS:PORT, like 127.0.0.1:9000"),
        (&["--bind", "127.0.0.1:99999"], "--bind: "),
        (&["--name", "web 1"], "--name: \"web 1\" contains a space"),
        (&["--name", "127.0.0.1:1"], "--name: 127.0.0.1:1 is an address"),
        (&["--interface", "lo"], "--interface: it only applies when binding to all addresses"),
        (&["--advertise", "nonsense"], "--advertise: expected ADDRESS:PORT"),
        (&["--advertise", "0.0.0.0:1"], "--advertise: "),
        (&["--seed", "non:sense"], "--seed: `non:sense` is not HOST or HOST:PORT"),
        (&["--seed", "::1:9000"], "enclose an IPv6 address in brackets, like [::1]:9000"),
        (&["--cluster", ""], "--cluster: "),
        (&["--interval", "1ms"], "--interval: 1ms is not in the range 10 ms to 1 h"),
        (&["--fanout", "0"], "--fanout: 0 is not in the range 1 to 16"),
        (&["--detector-threshold", "0"], "--detector-threshold: "),
        (&["--detector-tolerance", "nan"], "--detector-tolerance: "),
        (
            &["--detector-isolation", "1001"],
            "--detector-isolation: 1001 is not in the range 0 to 1000",
        ),
        (&["--grace", "1ms"], "--grace: "),
        (&["--set", "colour"], "--set: missing `=`; write KEY=VALUE, like color=red"),
        (&[hook[0], hook[1], "--on-event-jobs", "0"], "--on-event-jobs 0: the range is 1 to 64"),
        (
            &[hook[0], hook[1], "--on-event-timeout", "0s"],
            "--on-event-timeout 0ns: the range is 1 ms to 1 h",
        ),
        (
            &[hook[0], hook[1], "--on-event-names", "new_peer,born"],
            "--on-event-names born: unknown event; the names are all, new_peer, peer_alive",
        ),
        (
            &[hook[0], hook[1], "--on-event-names", "new_peer,update"],
            "--on-event-names update: --on-event doesn't run for changes to keys; use `grapevine \
             watch PREFIX --exec COMMAND`",
        ),
        (
            &[hook[0], hook[1], "--on-event-names", ""],
            "--on-event-names : unknown event; the names are all",
        ),
    ];
    for (args, wanted) in cases {
        let error = start(args).misused();
        assert!(error.contains(wanted), "{args:?}: {error}");
    }
}

#[test]
fn too_large_keys_are_refused() {
    let (long, large) = (format!("{}=1", "k".repeat(257)), format!("k={}", "v".repeat(65_536)));
    let error = start(&["--set", &long]).misused();
    assert!(
        error.ends_with("k=…: the key is 257 bytes long (the limit is 256); shorten it"),
        "{error}"
    );
    let error = start(&["--set", &large]).misused();
    assert!(
        error.starts_with("--set: k=…: the encoded value is 65541 bytes long (the limit is 65536)"),
        "{error}"
    );
}

#[test]
fn unavailable_addresses_are_reported() {
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    let error = start(&["--bind", &addr]).failed();
    assert_eq!(
        error,
        format!(
            "cannot bind {addr}: the address is in use; stop the other program or choose another \
             port"
        )
    );
    let error = start(&["--bind", "203.0.113.7:0"]).failed();
    assert!(
        error.starts_with("cannot bind 203.0.113.7:0: the address does not belong to this host"),
        "{error}"
    );
    // Another agent's address. That agent keeps running.
    let agent = Agent::start(&[]);
    assert!(start(&["--bind", &agent.peer]).failed().contains("the address is in use"));
    agent.run(&["members"]).done();
}

#[test]
fn second_agent_on_a_socket_is_refused() {
    let agent = Agent::start(&["--set", "who=first"]);
    let control = agent.control.to_str().unwrap();
    let error = Process::start(agent_command(&[]).args(["--control", control])).end().failed();
    let wanted = format!(
        "another agent is using the control socket {control}; stop it with `grapevine leave \
         --control {control}`, or set --control to another path"
    );
    assert_eq!(error, wanted);
    assert_eq!(agent.run(&["get", "who"]).done(), "first\n");
}

#[test]
fn one_of_many_agents_gets_the_socket() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    stale_socket(&control);
    let mut agents: Vec<Process> = (0..8)
        .map(|_| Process::start(agent_command(&["--json"]).arg("--control").arg(&control)))
        .collect();
    until("all but one have ended", || {
        agents.iter_mut().map(|agent| usize::from(agent.runs())).sum::<usize>() <= 1
    });
    let (running, ended): (Vec<_>, Vec<_>) =
        agents.into_iter().map(|mut agent| (agent.runs(), agent)).partition(|(runs, _)| *runs);
    assert_eq!((running.len(), ended.len()), (1, 7));
    for (_, agent) in ended {
        assert!(agent.end().failed().starts_with("another agent is using the control socket"));
    }
    assert!(run(&["members", "--control", control.to_str().unwrap()]).done().contains("alive"));
}

#[test]
fn socket_of_a_crashed_agent_is_replaced() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let control = control.to_str().unwrap();
    Agent::start(&["--control", control]).crash();
    assert!(fs::metadata(control).unwrap().file_type().is_socket());
    let error = run(&["members", "--control", control]).failed();
    let advice = "if it has crashed, start it again with `grapevine agent`";
    assert_eq!(error, format!("no agent is listening at {control}; {advice}"));
    let agent = Agent::start(&["--control", control, "--set", "who=second"]);
    assert_eq!(agent.run(&["get", "who"]).done(), "second\n");
}

#[test]
fn files_that_are_not_sockets_are_kept() {
    let folder = TempDir::new().unwrap();
    let (file, link) = (folder.path().join("file"), folder.path().join("link"));
    fs::write(&file, "precious").unwrap();
    symlink("/nowhere", &link).unwrap();
    for path in [&file, &link, &folder.path().to_owned()] {
        let path = path.to_str().unwrap();
        let error = Process::start(agent_command(&[]).args(["--control", path])).end().failed();
        assert_eq!(
            error,
            format!("{path} exists and is not a socket; set --control to another path")
        );
    }
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
    assert!(link.symlink_metadata().unwrap().is_symlink());
    let long = folder.path().join("x".repeat(120));
    for (path, why) in [
        (folder.path().join("none/control"), "No such file"),
        (file.join("control"), "Not a directory"),
        (long, ""),
    ] {
        let error = Process::start(agent_command(&[]).arg("--control").arg(&path)).end().failed();
        assert!(
            error.starts_with(&format!("cannot create the control socket {}: ", path.display())),
            "{error}"
        );
        assert!(
            error.contains(why) && error.ends_with("; set --control to another path"),
            "{error}"
        );
    }
}

#[test]
fn socket_is_private_and_removed_at_the_end() {
    let agent = Agent::start(&[]);
    let control = agent.control.clone();
    let mode = fs::metadata(&control).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o600, "{mode:o}");
    assert_eq!(agent.ready["control"], json!(control));
    let Agent { process, folder, .. } = agent;
    process.signal(Signal::TERM);
    assert_eq!(process.end().status, Some(0));
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
}

/// The first agent's socket was removed, and a second agent uses the path.
#[test]
fn ending_agent_keeps_the_socket_of_another() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let control = control.to_str().unwrap();
    let first = Agent::start(&["--control", control]);
    fs::remove_file(control).unwrap();
    let second = Agent::start(&["--control", control, "--set", "who=second"]);
    assert_eq!(first.terminate().status, Some(0));
    assert_eq!(second.run(&["get", "who"]).done(), "second\n");
}

/// Every user who can read a directory can lock it, so the wait has a time limit.
#[test]
#[ignore = "slow"]
fn locked_folder_only_delays_the_start() {
    for lock in [FlockOperation::LockExclusive, FlockOperation::LockShared] {
        let folder = TempDir::new().unwrap();
        let locked = fs::File::open(folder.path()).unwrap();
        flock(&locked, lock).unwrap();
        let control = folder.path().join("control");
        Agent::start(&["--control", control.to_str().unwrap()]).run(&["members"]).done();
    }
}

/// Another agent holds the lock while it starts.
#[test]
fn agent_waits_for_a_short_lock() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let locked = fs::File::open(folder.path()).unwrap();
    flock(&locked, FlockOperation::LockExclusive).unwrap();
    let mut agent = Process::start(agent_command(&["--json"]).arg("--control").arg(&control));
    let files = Path::new("/proc").join(agent.id().to_string()).join("fd");
    if !skip::without_proc() {
        until("it wants the lock", || {
            let mut files = files.read_dir().unwrap().flatten();
            files.any(|file| fs::read_link(file.path()).is_ok_and(|is| is == folder.path()))
        });
    }
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    drop(locked);
    let ready = Conversation::over_stdio(&mut agent).next_event().unwrap();
    assert_eq!(ready["control"], json!(control), "{ready}");
    run(&["leave", "--control", control.to_str().unwrap()]).done();
    assert_eq!(agent.end().status, Some(0));
}

#[test]
fn unusable_default_folders_are_passed_over() {
    let folder = TempDir::new().unwrap();
    let too_long = folder.path().join("x".repeat(100));
    fs::create_dir(&too_long).unwrap();
    for unusable in [too_long, folder.path().join("missing")] {
        let address = free_address();
        let start = |args: &[&str]| {
            let mut command = crate::harness::program(args);
            command.env("XDG_RUNTIME_DIR", &unusable).env("TMPDIR", &unusable);
            Process::start(command.env("GRAPEVINE_BIND", &address))
        };
        let agent = start(&["agent"]);
        assert!(agent.next_line().contains("control /tmp/grapevine-"));
        start(&["leave"]).end().done();
        assert_eq!(agent.end().status, Some(0));
    }
}

/// Another user could create the default directory under a shared temporary directory.
#[test]
fn commands_do_not_trust_a_shared_folder() {
    let folder = TempDir::new().unwrap();
    let uid = rustix::process::getuid().as_raw();
    let trap = folder.path().join(format!("grapevine-{uid}"));
    fs::create_dir(&trap).unwrap();
    fs::set_permissions(&trap, fs::Permissions::from_mode(0o777)).unwrap();
    let listener = UnixListener::bind(trap.join("grapevine-9000.sock")).unwrap();
    listener.set_nonblocking(true).unwrap();
    let error = Process::start(
        program(&["set", "password", "hunter2"]).env("TMPDIR", folder.path()).env_remove("HOME"),
    )
    .end()
    .failed();
    assert!(error.contains("is not private"), "{error}");
    assert!(listener.accept().is_err(), "the other socket receives nothing");
}

#[test]
fn blank_key_file_is_refused() {
    assert!(start(&["--key-file", " "]).misused().contains("it is empty"));
}
