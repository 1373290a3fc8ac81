//! Settings from the environment and a file, and the path of the control socket.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use tempfile::TempDir;

use crate::harness::agent::free_address;
use crate::harness::closing::free_port;
use crate::harness::{Agent, Conversation, Ended, Process, has, program, reserved, until};

fn start_in(environment: &[(&str, &str)], args: &[&str]) -> Agent {
    Agent::start_after(args, |command| {
        command.envs(environment.iter().copied());
    })
}

/// Runs an agent whose environment is expected to be invalid.
fn refused_in(environment: &[(&str, &str)], args: &[&str]) -> Ended {
    Process::start(
        program(&[&["agent", "--bind", "127.0.0.1:0"], args].concat())
            .envs(environment.iter().copied()),
    )
    .end()
}

#[test]
fn agent_is_configured_by_the_environment() {
    let seed = Agent::start(&["--cluster", "blue"]);
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let data_dir = folder.path().join("data");
    let port = free_port();
    let advertise = format!("127.0.0.1:{port}");
    let mut command = program(&["agent", "--detector-tolerance", "20"]);
    command.envs([
        ("GRAPEVINE_BIND", format!("0.0.0.0:{port}")),
        ("GRAPEVINE_ALLOW_PLAINTEXT", "1".to_owned()),
        ("GRAPEVINE_ADVERTISE", advertise.clone()),
        ("GRAPEVINE_SEED", format!("127.0.0.1:1, {},", seed.peer)),
        ("GRAPEVINE_CLUSTER", "blue".to_owned()),
        ("GRAPEVINE_INTERVAL", "50ms".to_owned()),
        ("GRAPEVINE_CONTROL", control.display().to_string()),
        ("GRAPEVINE_JSON", "true".to_owned()),
        ("GRAPEVINE_DATA_DIR", data_dir.display().to_string()),
        ("GRAPEVINE_ON_EVENT", "echo seen $GRAPEVINE_EVENT >&2".to_owned()),
    ]);
    let mut process = Process::start(&mut command);
    let mut stdio = Conversation::over_stdio(&mut process);
    let ready = stdio.next_event().unwrap();
    let wanted =
        json!({"event": "started", "peer": advertise, "cluster": "blue", "control": control});
    assert!(has(&ready, &wanted), "{ready}");
    stdio.event(json!({"event": "peer_alive", "peer": seed.peer}));
    until("a command was run", || process.errors().contains("seen peer_alive"));
    until("the peers are remembered", || data_dir.join("peers").exists());
    // Commands use the same variable.
    let mut members = program(&["members"]);
    let out = Process::start(members.env("GRAPEVINE_CONTROL", &control)).end().done();
    assert!(out.contains(&advertise), "{out}");
}

#[test]
fn misspelled_variables_are_refused() {
    let mistakes = [
        ("GRAPEVINE_TIMEOUT", "GRAPEVINE_SERVICE_TIMEOUT"),
        ("GRAPEVINE_PREFER_ZONE", "GRAPEVINE_SERVICE_PREFER_ZONE"),
        ("GRAPEVINE_SEEDS", "GRAPEVINE_SEED"),
        ("GRAPEVINE_DATADIR", "GRAPEVINE_DATA_DIR"),
        ("GRAPEVINE_CONTROLL", "GRAPEVINE_CONTROL"),
    ];
    for (wrong, right) in mistakes {
        for args in [&[][..], &["--check"]] {
            let error = refused_in(&[(wrong, "1")], args).misused();
            assert!(error.contains(&format!("{wrong}; did you mean {right}")), "{error}");
        }
    }
}

#[test]
fn variables_with_another_use_are_accepted() {
    let harmless = [
        "GRAPEVINE_TEST_SEED",
        "GRAPEVINE_NODE_PACKAGE",
        "GRAPEVINE_ZONE",
        // An agent sets these for its commands.
        "GRAPEVINE_CALL",
        "GRAPEVINE_PATTERN",
        "GRAPEVINE_EVENT",
        "GRAPEVINE_EVENT_PEER",
        "GRAPEVINE_EVENT_PEER_NAME",
        // Kubernetes sets these for the services `grapevine`, `grapevine-seed` and `grapevine-keys`.
        "GRAPEVINE_PORT",
        "GRAPEVINE_PORT_9000_UDP_ADDR",
        "GRAPEVINE_SERVICE_HOST",
        "GRAPEVINE_SERVICE_PORT",
        "GRAPEVINE_SERVICE_PORT_HTTP",
        "GRAPEVINE_SERVICE_PORT_TLS",
        "GRAPEVINE_SEED_PORT",
        "GRAPEVINE_SEED_SERVICE_HOST",
        "GRAPEVINE_KEYS_SERVICE_HOST",
        "GRAPEVINE_KEYS_PORT_443_TCP_PROTO",
    ];
    let value = |name| match name {
        "GRAPEVINE_PORT" | "GRAPEVINE_SEED_PORT" => "udp://10.0.0.1:9000",
        _ => "1",
    };
    let mut environment = harmless.map(|name| (name, value(name))).to_vec();
    environment.push(("GRAPEVINE_SEEDS", ""));
    let log = start_in(&environment, &[]).terminate().err;
    assert!(!log.contains("unknown variable"), "{log}");
}

/// 65 bytes, one more than allowed.
const LONG_NAME: &str = "ccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc";

/// Docker Compose passes variables without a value as empty ones.
#[test]
fn empty_variables_count_as_not_set() {
    let names = [
        "ADVERTISE",
        "SEED",
        "CLUSTER",
        "INTERVAL",
        "FANOUT",
        "DETECTOR_THRESHOLD",
        "DETECTOR_TOLERANCE",
        "GRACE",
        "LEAVE_TIMEOUT",
        "JSON",
        "DATA_DIR",
        "ON_EVENT",
    ];
    let names = names.map(|name| format!("GRAPEVINE_{name}"));
    let empty: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
    let agent = start_in(&empty, &[]);
    let members = program(&["members", "--control", agent.control.to_str().unwrap()]);
    let mut members = members;
    Process::start(members.env("GRAPEVINE_BIND", "").env("GRAPEVINE_CONTROL", "")).end().done();
    // Any value turns a flag on.
    let agent = start_in(&[("GRAPEVINE_JSON", "1")], &[]);
    agent.run(&["members"]).done();
}

/// An error about an invalid value shows that the variable was read.
#[test]
fn options_override_variables() {
    for (variable, bad, option, good, named) in [
        ("GRAPEVINE_INTERVAL", "1ms", "--interval", "50ms", "--interval"),
        ("GRAPEVINE_FANOUT", "0", "--fanout", "3", "--fanout"),
        (
            "GRAPEVINE_DETECTOR_THRESHOLD",
            "0.1",
            "--detector-threshold",
            "8",
            "--detector-threshold",
        ),
        (
            "GRAPEVINE_DETECTOR_TOLERANCE",
            "-1",
            "--detector-tolerance",
            "20",
            "--detector-tolerance",
        ),
        ("GRAPEVINE_DETECTOR_ISOLATION", "-1", "--detector-isolation", "0", "--detector-isolation"),
        ("GRAPEVINE_GRACE", "1ms", "--grace", "1h", "--grace"),
        ("GRAPEVINE_SEED", "no:body", "--seed", "127.0.0.1:1", "--seed"),
        ("GRAPEVINE_ADVERTISE", "nobody", "--advertise", "127.0.0.1:0", "--advertise"),
        ("GRAPEVINE_CLUSTER", LONG_NAME, "--cluster", "blue", "--cluster"),
        ("GRAPEVINE_LEAVE_TIMEOUT", "2h", "--leave-timeout", "1s", "--leave-timeout"),
    ] {
        let error = refused_in(&[(variable, bad)], &[]).misused();
        assert!(error.contains(named), "{variable}: {error}");
        start_in(&[(variable, bad)], &[option, good]);
    }
    let error = Process::start(program(&["agent"]).env("GRAPEVINE_BIND", "nobody")).end().misused();
    assert!(error.contains("--bind: "), "{error}");
    start_in(&[("GRAPEVINE_BIND", "nobody"), ("GRAPEVINE_CONTROL", "/nowhere/control")], &[]);
    let error = refused_in(&[("GRAPEVINE_CONTROL", "/nowhere/control")], &[]).failed();
    assert!(error.contains("/nowhere/control"), "{error}");
}

fn configuration(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    file
}

#[test]
fn options_override_variables_which_override_the_file() {
    let keys = 2 + reserved();
    let text = format!("cluster = 'file'\n[limits]\nkeys = {keys}\n[set]\na = 1\nb = 'file'\n");
    let file = configuration(&text);
    let config = ["--config", file.path().to_str().unwrap()];
    let variable = [("GRAPEVINE_CLUSTER", "variable")];
    assert_eq!(start_in(&[], &config).ready["cluster"], "file");
    let agent = start_in(&[variable[0], ("GRAPEVINE_SET", "b=variable")], &config);
    assert_eq!(agent.ready["cluster"], "variable");
    agent.reads(&agent.peer, "a", &json!(1));
    agent.reads(&agent.peer, "b", &json!("variable"));
    let options = ["--cluster", "option", "--set", "b=option"];
    let agent = start_in(&variable, &[&config[..], &options].concat());
    assert_eq!(agent.ready["cluster"], "option");
    agent.reads(&agent.peer, "a", &json!(1));
    agent.reads(&agent.peer, "b", &json!("option"));
    let error = agent.run(&["set", "c", "3"]).failed();
    assert!(error.contains(&format!("{keys} keys")), "{error}");
}

#[test]
fn error_in_the_file_has_its_line() {
    for (text, wanted) in [
        ("\nintervall = '1s'", "line 2: unknown setting `intervall`"),
        ("\n\ninterval = 'soon'", "line 3: interval"),
        ("\ninterval = '1000us'", "line 2: interval"),
        ("fanout = 2\n[detector]\nthreshold = 0", "line 3: detector-threshold"),
        ("[limits]\nkeys = -1", "line 2: limits-keys"),
        ("[limits]\nnone = 1", "line 2: unknown setting `limits.none`"),
        ("\nseed = ['127.0.0.1:1', 'no:body']", "line 2: seed"),
        ("[set]\n'a=b' = 1", "line 2: an initial key cannot contain `=`"),
        ("\nlog = 'loud'", "line 2: log"),
        ("\nlog = 'detector=debug'", "line 2: log"),
        ("\nlog = 'grapevine::detecter=debug'", "line 2: log"),
        ("fanout = 2\nfanout = 3", "line 2: duplicate key"),
        ("\ncluster = blue", "line 2: "),
    ] {
        let file = configuration(text);
        let path = file.path().to_str().unwrap();
        let error = refused_in(&[("GRAPEVINE_CONFIG", path)], &[]).misused();
        assert!(error.contains(&format!("{path}, {wanted}")), "{text}: {error}");
    }
}

/// The name may resolve to several addresses.
#[test]
#[ignore = "slow"]
fn seeds_can_be_host_names() {
    let seed = Agent::start(&[]);
    let port = seed.peer.rsplit_once(':').unwrap().1;
    let agent = Agent::start(&["--seed", &format!("localhost:{port}")]);
    agent.sees(&seed.peer, json!({"state": "alive"}));
    let agent = Agent::start(&["--seed", "nobody.invalid:9000"]);
    agent.logs("nobody.invalid:9000");
    assert_eq!(agent.run(&["members"]).status, Some(0));
}

#[test]
fn empty_addresses_count_as_not_set() {
    let empty = [("GRAPEVINE_ADVERTISE", ""), ("GRAPEVINE_SEED", "")];
    let agent = start_in(&empty, &[]);
    assert_eq!(agent.connect().members().len(), 1);
}

/// The default control socket is in a private directory, and its name contains the port.
#[test]
#[ignore = "slow"]
fn commands_find_the_agent_by_its_port() {
    let folder = TempDir::new().unwrap();
    for (variable, at) in
        [("XDG_RUNTIME_DIR", folder.path().to_owned()), ("TMPDIR", folder.path().join("tmp"))]
    {
        fs::create_dir_all(&at).unwrap();
        let bind = free_address();
        // An empty variable counts as not set.
        let environment = [("XDG_RUNTIME_DIR", Path::new("")), (variable, &at)];
        let mut process =
            Process::start(program(&["agent", "--json", "--bind", &bind]).envs(environment));
        let ready = Conversation::over_stdio(&mut process).next_event().unwrap();
        let control = ready["control"].as_str().unwrap();
        assert!(control.starts_with(at.to_str().unwrap()), "{control}");
        // Only this user has access to the socket and its directory.
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode(Path::new(control)), 0o600);
        if variable == "TMPDIR" {
            assert_eq!(mode(Path::new(control).parent().unwrap()), 0o700);
        }
        assert!(
            control.ends_with(&format!("grapevine-{}.sock", bind.rsplit_once(':').unwrap().1)),
            "{control}"
        );
        let ask = |command: &mut Command| Process::start(command.envs(environment)).end();
        ask(program(&["wait-joined"]).env("GRAPEVINE_BIND", &bind)).done();
        let out = ask(program(&["members"]).env("GRAPEVINE_BIND", &bind)).done();
        assert!(out.contains(&bind), "{out}");
        // There is no agent on the default port.
        let error = ask(&mut program(&["members"])).failed();
        assert!(error.contains("grapevine-9000.sock"), "{error}");
        ask(program(&["leave"]).env("GRAPEVINE_BIND", &bind)).done();
        assert_eq!(process.end().status, Some(0));
    }
}

/// Any user can create a directory with this name under the temporary directory.
#[test]
fn agent_does_not_use_a_shared_folder() {
    let folder = TempDir::new().unwrap();
    let own = folder.path().join(format!("grapevine-{}", rustix::process::getuid().as_raw()));
    fs::create_dir(&own).unwrap();
    fs::set_permissions(&own, fs::Permissions::from_mode(0o777)).unwrap();
    let mut process = Process::start(
        program(&["agent", "--json", "--bind", &free_address()]).env("TMPDIR", folder.path()),
    );
    let ready = Conversation::over_stdio(&mut process).next_event().unwrap();
    assert_eq!(ready.get("control"), None, "{ready}");
    until("the warning is logged", || {
        process.errors().contains("there is no control socket: the directory")
    });
    assert_eq!(own.read_dir().unwrap().count(), 0);
}

#[test]
fn misnamed_key_settings_are_refused() {
    for name in ["KEYFILE", "KEY", "KYE_FILE", "key_file", "ENCRYPT", "PRESHARED_KEY"] {
        let error = refused_in(&[(&format!("GRAPEVINE_{name}"), "keys")], &[]).misused();
        assert!(error.contains("use GRAPEVINE_KEY_FILE"), "{error}");
    }
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("agent.toml");
    for text in ["key-file = 'a'", "key.file = 'a'", "key_file = []", "key_file = {}"] {
        fs::write(&path, text).unwrap();
        let error = refused_in(&[], &["--config", path.to_str().unwrap()]).misused();
        assert!(error.contains("write this setting as"), "{error}");
    }
}
