//! An agent without keys only admits other hosts if somebody has asked for that.

use std::process::Command;

use grapevine_cluster::keyring::Encryption;
use tempfile::TempDir;

use super::{key_file, new_key, ring};
use crate::harness::agent::agent_command;
use crate::harness::{Agent, Process};

const OPEN: [&[&str]; 3] = [
    &["--bind", "0.0.0.0:0", "--advertise", "127.0.0.1"],
    &["--advertise", "192.0.2.1:9000"],
    &["--listen", "0.0.0.0:0", "--bind", "127.0.0.1:0"],
];

fn without_keys(agent: &mut Command) {
    agent.env_remove("GRAPEVINE_KEY_FILE");
}

#[test]
fn network_address_needs_a_key_or_the_setting() {
    let folder = TempDir::new().unwrap();
    let accepting = key_file(&folder, "keys", &ring(&[&new_key()], Encryption::Accept));
    for open in OPEN {
        for more in [&[][..], &["--check"], &["--allow-plaintext=false"]] {
            let mut command = agent_command(&[open, more].concat());
            without_keys(&mut command);
            let error = Process::start(&mut command).end().misused();
            let key = error.find("grapevine keygen --output").expect(&error);
            assert!(error[key..].contains("GRAPEVINE_ALLOW_PLAINTEXT"), "{error}");
            assert!(error.starts_with(&format!("{}: ", open[0])), "{error}");
        }
        for way in [&["--allow-plaintext"][..], &["--key-file", accepting.path().to_str().unwrap()]]
        {
            Agent::start_after(&[open, way].concat(), without_keys);
            let mut check = agent_command(&[open, way, &["--check"]].concat());
            assert_eq!(Process::start(&mut check).end().status, Some(0));
        }
    }
    Agent::start_after(&["--listen-plain", "0.0.0.0:0"], without_keys);
}

#[test]
fn check_notices_a_missing_cluster_name() {
    let folder = TempDir::new().unwrap();
    let data = folder.path().to_str().unwrap();
    let args = ["--check", "--allow-plaintext", "--bind", "0.0.0.0:0", "--data-dir", data];
    assert!(Process::start(&mut agent_command(&args)).end().misused().contains("--cluster"));
}

#[test]
fn turning_encryption_off_needs_the_setting() {
    let folder = TempDir::new().unwrap();
    let file = key_file(&folder, "keys", &ring(&[&new_key()], Encryption::Accept));
    let keys = ["--key-file", file.path().to_str().unwrap()];
    for open in OPEN {
        let agent = Agent::start(&[open, &keys].concat());
        let error = agent.run(&["keyring", "off", "--force"]).failed();
        assert!(error.contains("allow_plaintext"), "{error}");
        assert!(agent.run(&["keyring"]).done().contains("accept"));
        let allowed = Agent::start(&[open, &keys, &["--allow-plaintext"]].concat());
        assert!(allowed.run(&["keyring", "off", "--force"]).done().contains("no keys"));
    }
}

#[test]
fn default_key_file_is_used_unless_a_key_file_is_set() {
    let folder = TempDir::new().unwrap();
    let [default, own] = ["default", "own"].map(|name| {
        let file = key_file(&folder, name, &ring(&[&new_key()], Encryption::Accept));
        file.path().display().to_string()
    });
    let config = folder.path().join("agent.toml");
    std::fs::write(&config, format!("key_file = '{own}'")).unwrap();
    let choices: [(&[&str], _); 3] = [
        (&[], &default),
        (&["--key-file", &own], &own),
        (&["--config", config.to_str().unwrap()], &own),
    ];
    for (args, expected) in choices {
        let agent =
            Agent::start_after(&[&["--default-key-file", &default], args].concat(), without_keys);
        assert!(agent.run(&["keyring"]).done().contains(&format!("key file {expected}\n")));
    }
}
