//! Service options and their environment variables.

use std::net::{TcpListener, UdpSocket};
use std::process::Command;

use serde_json::json;
use tempfile::TempDir;

use super::{knows, listen_plain, on_the_wire, result, serving};
use crate::harness::agent::agent_command;
use crate::harness::{Agent, Conversation, Ended, Process, is_keyed, program, until};

fn start(args: &[&str]) -> Ended {
    let folder = TempDir::new().unwrap();
    Process::start(agent_command(args).arg("--control").arg(folder.path().join("control"))).end()
}

#[test]
fn invalid_settings_are_refused() {
    let cases: [(&[&str], &str); 17] = [
        (&["--listen", "nobody"], "--listen: expected ADDRESS:PORT, like 127.0.0.1:"),
        (&["--listen", "127.0.0.1"], "--listen: expected ADDRESS:PORT"),
        (
            &["--service-advertise", "127.0.0.1:1"],
            "--service-advertise: there is no address to accept calls on; set --listen as well",
        ),
        (
            &["--listen", "127.0.0.1:0", "--service-advertise", "0.0.0.0:1"],
            "--service-advertise: 0.0.0.0:1 is not reachable",
        ),
        (
            &["--listen", "127.0.0.1:0", "--service-advertise", "x"],
            "--service-advertise: expected ADDRESS:PORT",
        ),
        (&["--pin", "a:1"], "--pin: pins apply to calls from other nodes; set --listen as well"),
        (&["--listen", "127.0.0.1:0", "--pin", "a"], "--pin: a: invalid pattern: at character 2"),
        (
            &["--client", "127.0.0.1:1"],
            "--client: 127.0.0.1:1: missing `=`; write HOST:PORT=PATTERN, like \
             10.0.0.7:10201=role:api",
        ),
        (&["--client", "127.0.0.1:1=a"], "--client: a: invalid pattern"),
        (&["--client", "127.0.0.1=a:1"], "--client: \"127.0.0.1\" is not HOST:PORT"),
        (
            &["--serve", "a:1"],
            "--serve a:1: missing `=`; write PATTERN=COMMAND, like --serve \
             'role:api,cmd:add=./add'",
        ),
        (&["--serve", "a=true"], "--serve a=true: invalid pattern"),
        (&["--serve", "a:1= "], "--serve a:1= : there is no command after the `=`"),
        (
            &["--serve", "a:1,b:2=true", "--serve", "b:2,a:1=false"],
            "--serve a:1,b:2=…: the pattern is repeated; remove one of them",
        ),
        (&["--serve", "a:1=true", "--serve-jobs", "0"], "--serve-jobs 0: the range is 1 to 64"),
        (&["--serve", "a:1=true", "--serve-jobs", "65"], "--serve-jobs 65: the range is 1 to 64"),
        (
            &["--serve", "a:1=true", "--serve-timeout", "2h"],
            "--serve-timeout 7200s: the range is 1 ms to 1 h",
        ),
    ];
    for (args, wanted) in cases {
        let error = start(args).misused();
        assert!(error.starts_with(wanted), "{args:?}: {error}");
    }
    let error =
        Process::start(&mut program(&["agent", "--listen", "127.0.0.1:65535"])).end().misused();
    assert_eq!(
        error,
        "--listen: gossip needs the next port, but there is none above 65535; use a lower port, \
         or set --bind"
    );
    for (option, value) in [("--serve-jobs", "many"), ("--serve-timeout", "long")] {
        assert!(start(&[option, value]).refused().contains(option));
    }
}

/// Other members never learn of the agent.
#[test]
#[ignore = "slow"]
fn too_many_patterns_prevent_the_start() {
    let seed = Agent::start(&[]);
    let patterns = |count: usize, len: usize| -> Vec<String> {
        (0..count).map(|n| format!("n:{n},x:{}=true", "v".repeat(len))).collect()
    };
    let start = |patterns: Vec<String>| {
        let mut args = vec!["--listen", "127.0.0.1:0", "--seed", &*seed.peer];
        args.extend(patterns.iter().flat_map(|pattern| ["--serve", pattern]));
        start(&args)
    };
    let ended = start(patterns(300, 250));
    let wanted = "grapevine: --serve: the patterns that this agent offers would take ";
    assert!(ended.status == Some(2) && ended.err.contains(wanted), "{ended:?}");
    let ended = start(patterns(1_025, 1));
    let wanted = "grapevine: --serve: a service can have at most 1024 actions";
    assert!(ended.status == Some(2) && ended.err.contains(wanted), "{ended:?}");
    nobody_else_was_heard_of(&seed);
}

/// Checks that `seed` lists only a new agent. An earlier one would have been listed before it.
fn nobody_else_was_heard_of(seed: &Agent) {
    let last = Agent::join(seed, &[]);
    seed.sees(&last.peer, json!({"state": "alive"}));
    assert_eq!(seed.connect().members().len(), 2);
}

#[test]
fn address_in_use_prevents_the_start() {
    let seed = Agent::start(&[]);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    for _ in 0..5 {
        let error = start(&["--listen", &addr, "--seed", &seed.peer]).failed();
        assert_eq!(
            error,
            format!(
                "cannot bind {addr}: the address is in use; stop the other program or choose \
                 another port"
            )
        );
    }
    nobody_else_was_heard_of(&seed);
}

/// This also determines the name of the default control socket.
#[test]
#[ignore = "slow"]
fn gossip_uses_the_port_above() {
    let folder = TempDir::new().unwrap();
    let in_folder = |command: &mut Command| {
        command.env("XDG_RUNTIME_DIR", folder.path());
    };
    let start = || {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let (listen, gossip) =
            (format!("127.0.0.1:{port}"), format!("127.0.0.1:{}", port.checked_add(1)?));
        UdpSocket::bind(&gossip).ok()?;
        let mut command = program(&["agent", "--json", "--listen", &listen]);
        in_folder(&mut command);
        let mut process = Process::start(&mut command);
        // Another process may have taken the port in the meantime.
        let ready = Conversation::over_stdio(&mut process).next_event()?;
        Some((process, ready, listen, gossip))
    };
    let mut started = None;
    until("a pair of ports is free", || {
        started = start();
        started.is_some()
    });
    let (process, ready, listen, gossip) = started.unwrap();
    assert_eq!((&ready["peer"], &ready["listen"]), (&json!(gossip), &json!(listen)));
    let control =
        folder.path().join(format!("grapevine-{}.sock", gossip.rsplit_once(':').unwrap().1));
    assert_eq!(ready["control"], json!(control));
    Conversation::over_socket(&control).done(json!({"do": "wait_joined"}));
    for (variable, value) in [("GRAPEVINE_LISTEN", &listen), ("GRAPEVINE_BIND", &gossip)] {
        let mut members = program(&["members"]);
        in_folder(members.env(variable, value));
        let out = Process::start(&mut members).end().done();
        assert!(out.contains(&gossip), "{out}");
    }
    let mut leave = program(&["leave"]);
    in_folder(leave.env("GRAPEVINE_LISTEN", &listen));
    Process::start(&mut leave).end().done();
    assert_eq!(process.end().status, Some(0));
}

#[test]
fn service_is_configured_by_the_environment() {
    let outside = serving(&["role:out=echo '[\"out\"]'"], &[]);
    let environment = [
        ("GRAPEVINE_LISTEN", "127.0.0.1:0".to_owned()),
        ("GRAPEVINE_SERVICE_ADVERTISE", "127.0.0.1:0".to_owned()),
        ("GRAPEVINE_PIN", "role:api,cmd:*; role:b".to_owned()),
        (
            "GRAPEVINE_CLIENT",
            format!("127.0.0.1:1=role:nobody; {}=role:out", listen_plain(&outside)),
        ),
        ("GRAPEVINE_SERVE", "role:api=X='a;b'; echo \"[\\\"$X\\\"]\"".to_owned()),
        ("GRAPEVINE_SERVE_JOBS", "2".to_owned()),
        ("GRAPEVINE_SERVE_TIMEOUT", "5s".to_owned()),
    ];
    let agent = Agent::start_after(&[], |command| {
        command.envs(environment);
        command.envs(is_keyed().then_some(("GRAPEVINE_LISTEN_PLAIN", "127.0.0.1:0")));
    });
    knows(&agent, &agent.peer, &["cmd:*,role:api"]);
    let mut talk = agent.connect();
    assert_eq!(result(&mut talk, "role:api"), json!(["a;b"]));
    assert_eq!(result(&mut talk, "role:out"), json!(["out"]));
    assert_eq!(
        on_the_wire(listen_plain(&agent), &json!({"role": "api", "cmd": 1}))["res"],
        json!(["a;b"])
    );
    assert_eq!(
        on_the_wire(listen_plain(&agent), &json!({"role": "api"}))["error"]["code"],
        "act_not_found"
    );
}

/// An error about an invalid value shows that the variable was read.
#[test]
#[ignore = "slow"]
fn options_override_variables() {
    for (variable, bad, option, good) in [
        ("GRAPEVINE_LISTEN", "nobody", "--listen", "127.0.0.1:0"),
        ("GRAPEVINE_SERVICE_ADVERTISE", "0.0.0.0:1", "--service-advertise", "127.0.0.1:1"),
        ("GRAPEVINE_PIN", "a", "--pin", "a:1"),
        ("GRAPEVINE_CLIENT", "a", "--client", "127.0.0.1:1=a:1"),
        ("GRAPEVINE_SERVE", "a", "--serve", "a:1=true"),
        ("GRAPEVINE_SERVE_JOBS", "0", "--serve-jobs", "1"),
        ("GRAPEVINE_SERVE_TIMEOUT", "2h", "--serve-timeout", "1s"),
    ] {
        let listen: &[&str] = if option == "--listen" { &[] } else { &["--listen", "127.0.0.1:0"] };
        let folder = TempDir::new().unwrap();
        let mut command = agent_command(listen);
        command.arg("--control").arg(folder.path().join("control")).env(variable, bad);
        let error = Process::start(&mut command).end().misused();
        assert!(error.starts_with(option), "{variable}: {error}");
        // These two lists are merged instead.
        if !["--client", "--serve"].contains(&option) {
            Agent::start_after(&[listen, &[option, good]].concat(), |command| {
                command.env(variable, bad);
            });
        }
        if variable == "GRAPEVINE_PIN" {
            continue;
        }
        // Any other empty variable counts as not set.
        Agent::start_after(listen, |command| {
            command.env(variable, "");
        });
    }
}

/// The call takes longer than the default timeout plus the time that the CLI allows for a reply.
#[test]
#[ignore = "slow"]
fn command_waits_for_as_long_as_the_agents_timeout_allows() {
    let action = "cmd:slow=sleep 40; echo [1]";
    let agent = Agent::start(&[
        "--listen=127.0.0.1:0",
        "--service-timeout=2min",
        "--serve-timeout=2min",
        "--serve",
        action,
    ]);
    assert_eq!(agent.run(&["act", "cmd:slow"]).done().trim(), "[1]");
}
