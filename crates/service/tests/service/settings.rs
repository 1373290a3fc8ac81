//! Settings from text and from the environment.

use std::env;
use std::process::Command;
use std::time::Duration;

use grapevine_cluster::keyring::{KeyFile, Keyring};
use grapevine_cluster::{Error, Node};
use grapevine_service::Service;

use crate::harness::{LONG, alone, echo, key, with_others};

#[test]
fn later_settings_override_earlier_ones() {
    let _others = with_others();
    let node = Node::builder().name("first").setting("name", "second").setting("name", " ");
    let node = node.setting("cluster", "first").cluster("second").seed("127.0.0.1:1");
    let service = Service::builder().gossip(node).pin("a:1").setting("pin", "b:1;c:1");
    let service =
        service.setting("seed", "127.0.0.1:2, 127.0.0.1:3").setting("listen", "127.0.0.1:0");
    let service = service.start().unwrap();

    assert!(service.node().name() == "second" && service.node().cluster() == "second");
    let seeds = service.wait_joined(Duration::ZERO).unwrap_err().to_string();
    assert_eq!(
        [1, 2, 3].map(|port| seeds.contains(&format!("127.0.0.1:{port}"))),
        [false, true, true]
    );
    for pattern in ["a:1", "b:1", "c:1"] {
        echo(&service, pattern, "");
    }
    assert_eq!(service.services()[0].patterns, ["b:1", "c:1"].map(|it| it.parse().unwrap()));
}

#[test]
fn data_directory_from_text_keeps_the_shared_keys() {
    let _others = with_others();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    let start = || Node::builder().setting("data_dir", path.to_str().unwrap()).start().unwrap();
    start().shared().set("flag", true).unwrap().wait_replicated(LONG).unwrap();
    let node = start();
    node.wait_joined(LONG).unwrap();
    assert_eq!(node.shared().get("flag").unwrap(), Some(true));
}

#[test]
fn key_file_replaces_a_default_that_is_missing() {
    let _others = with_others();
    let directory = tempfile::tempdir().unwrap();
    let keys = KeyFile::new(directory.path().join("keys"));
    keys.create(&Keyring::new(key(1))).unwrap();
    let default = || Node::builder().key_file(directory.path().join("missing"));
    assert!(matches!(default().start(), Err(Error::KeyFile { .. })));
    let node = default().setting("key_file", keys.path().to_str().unwrap()).start().unwrap();
    assert_eq!(node.security().keyring(), Some(Keyring::new(key(1))));
    let with_mistake = default().setting("interval", "soon").key_file(keys.path()).start();
    assert!(matches!(with_mistake, Err(Error::Config { setting: "interval", .. })));
}

#[test]
fn errors_do_not_show_a_misplaced_key() {
    let secret = key(1).to_base64();
    let client = format!("{}a:1", *secret);
    let error = Service::builder().setting("client", &client).start().unwrap_err().to_string();
    assert!(!error.contains(&secret[..40]), "{error}");
}

#[test]
fn invalid_settings_make_the_start_fail() {
    for (name, text, problem) in [
        ("intervall", "1s", "unknown setting `intervall`"),
        ("interval", "500", "write a duration like 500ms"),
        ("service_workers", "many", "is not a whole number"),
        ("key_file", "", "it is empty"),
        ("pin", "", "it is empty"),
        ("seed", " ,", "every entry is blank"),
        ("set", "a=1", "call `initial`"),
    ] {
        let error = Service::builder().setting(name, text).start().unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
    let overwritten = Service::builder().setting("name", "a").gossip(Node::builder());
    assert!(matches!(overwritten.start(), Err(Error::Config { setting: "gossip", .. })));
}

/// Changing its own environment isn't safe, so this test runs itself in a child process.
#[test]
fn variables_are_honored_or_make_the_start_fail() {
    if env::var_os("IS_CHILD").is_some() {
        return print_what_starts();
    }
    // Until its exec, a child holds on to the sockets that other tests close.
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let keys = KeyFile::new(directory.path().join("keys"));
    keys.create(&Keyring::new(key(1))).unwrap();
    for (name, value, expected) in [
        ("NAME", "web", "web, web, own"),
        ("NAME", "", "own, own, own"),
        ("KEY_FILE", keys.path().to_str().unwrap(), "encrypted, encrypted, key_file"),
        ("KEY_FILE", "", "key_file, key_file, key_file"),
        ("KEYFILE", "keys", "key_file, key_file, key_file"),
        ("KYE_FILE", "keys", "key_file, key_file, key_file"),
        ("SEED", "", "own, own, own"),
        ("SEED", "\r", "own, own, own"),
        ("SEED", " ", "seed, seed, own"),
        ("DATA_DIR", "\r", "own, own, own"),
        ("CLUSTER", "", "own, own, own"),
        ("SEEDS", "127.0.0.1:1", "seed, seed, seed"),
        ("SEEDS", "", "own, own, own"),
        ("DATADIR", "data", "data_dir, data_dir, data_dir"),
        ("PINS", "a:1", "own, pin, pin"),
        ("PINS", "a:1", "on its node: Some(\"pin\")"),
        ("SERVE_TIMEOUT", "1s", "own, own, own"),
        ("LIMITS_KEYS", "0", "limits.keys, limits.keys, own"),
        ("SEED_COMMAND", "true", "seed_command, seed_command, seed_command"),
        ("SERVICE_TIMEOUT", "soon", "own, service.timeout, service.timeout"),
        ("PIN", "role:api", "pins: 1, 1, 0"),
    ] {
        let inherited =
            env::vars_os().filter(|(it, _)| !it.to_string_lossy().starts_with("GRAPEVINE_"));
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--nocapture", "variables_are_honored"]).env_clear().envs(inherited);
        child.env("IS_CHILD", "1").env(format!("GRAPEVINE_{name}"), value);
        let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
        assert!(output.contains(expected), "{name}={value}: {output}");
    }
}

/// Describes a node, a service, and a service on a running node, or names the setting that fails.
fn print_what_starts() {
    env_logger::builder().parse_filters("warn").target(env_logger::Target::Stdout).init();
    let own = || Node::builder().name("own");
    let node_of = |service: Service| service.node().clone();
    let started = [
        own().settings_from_env().start(),
        Service::builder().gossip(own()).settings_from_env().start().map(node_of),
        Service::builder().settings_from_env().node(&own().start().unwrap()).start().map(node_of),
    ];
    let described = started.map(|started| match started {
        Ok(node) if node.security().keyring().is_some() => "encrypted".to_owned(),
        Ok(node) => node.name().to_string(),
        Err(Error::Config { setting, .. }) => setting.to_owned(),
        Err(error) => error.to_string(),
    });
    println!("{}", described.join(", "));
    let on_its_node = Service::builder().gossip(own().settings_from_env()).start();
    let refused = match on_its_node {
        Err(Error::Config { setting, .. }) => Some(setting),
        _ => None,
    };
    println!("on its node: {refused:?}");
    if env::var_os("GRAPEVINE_PIN").is_some() {
        print_refusals();
    }
}

/// Counts the actions that a pin hides, if only the service's node has read the environment, and
/// if nothing has.
fn print_refusals() {
    let from_env = || Node::builder().settings_from_env();
    let builders = [
        Service::builder().gossip(from_env()),
        Service::builder().node(&from_env().start().unwrap()),
        Service::builder(),
    ];
    let hidden = builders.map(|builder| {
        let service = builder.listen("127.0.0.1:0").start().unwrap();
        echo(&service, "role:api", "");
        echo(&service, "role:admin", "");
        (2 - service.services()[0].patterns.len()).to_string()
    });
    println!("pins: {}", hidden.join(", "));
}
