//! `keygen` and key files, including files that are invalid at startup or change while the agent
//! runs.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use grapevine_cluster::keyring::KeyFile;
use grapevine_cluster::keyring::{Encryption, SecretKey};
use serde_json::json;
use tempfile::TempDir;

use super::{expected_keys, file_of, key_file, keys_of, new_key, ring, set_mode};
use crate::harness::agent::agent_command;
use crate::harness::{Agent, Ended, Process, make_pipe, program, run, until};

const REQUIRE: Encryption = Encryption::Require;

/// Starts an agent that is expected to refuse this key file, and checks that it leaves nothing
/// behind.
fn start(file: &Path) -> Ended {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let mut command = agent_command(&[]);
    let ended =
        Process::start(command.arg("--control").arg(&control).arg("--key-file").arg(file)).end();
    assert!(!control.exists(), "{ended:?}");
    ended
}

#[test]
fn keygen_creates_keys() {
    let ended = run(&["keygen"]);
    assert_eq!(ended.status, Some(0), "{ended:?}");
    let text = String::from_utf8(ended.out).unwrap();
    let key: SecretKey = text.strip_suffix('\n').unwrap().parse().unwrap();
    assert_eq!(ended.err, format!("key id {key}\n"));
    assert_ne!(String::from_utf8(run(&["keygen"]).out).unwrap(), text, "another one each time");
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("keys");
    let keygen = ["keygen", "--output", path.to_str().unwrap()];
    let ended = run(&keygen);
    assert_eq!((ended.status, &*ended.out), (Some(0), &b""[..]), "{ended:?}");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o600);
    let made = KeyFile::new(&path).load().unwrap();
    assert_eq!(ended.err, format!("key id {}\n", made.primary()));
    assert_eq!(made.encryption(), REQUIRE);
    // An existing file is not overwritten.
    let error = run(&keygen).failed();
    assert!(error.contains("the file exists; choose another path, or remove it first"), "{error}");
    assert_eq!(KeyFile::new(&path).load().unwrap(), made);
    let link = folder.path().join("link");
    symlink("nothing", &link).unwrap();
    run(&["keygen", "--output", link.to_str().unwrap()]).failed();
    assert_eq!(folder.path().read_dir().unwrap().count(), 2);
    Agent::start(&["--key-file", path.to_str().unwrap()]).run(&["keyring"]).done();
}

#[test]
fn invalid_key_files_are_refused() {
    let folder = TempDir::new().unwrap();
    let key = new_key().to_base64().to_string();
    for mode in [0o650, 0o644, 0o660, 0o604, 0o606] {
        let file = file_of(&folder, &key, mode);
        let error = start(&file).failed();
        let wanted = format!(
            "key file {}: other users have access to the file (mode 0{mode:o}); run `chmod 600` \
             on it",
            file.display()
        );
        assert_eq!(error, wanted);
    }
    for (text, wanted) in [
        ("", "there is no key in the file; "),
        ("# nothing\n\n", "there is no key in the file; "),
        (&*format!("\n{}\n", &key[1..]), "line 2 is not a key; "),
        (&*format!("{key}\n{key}\n"), "line 2 repeats the key from line 1; "),
        (
            &*format!("{key}\nencryption always"),
            "line 2: `encryption` must be followed by accept, send or require",
        ),
        (&*"#".repeat(65_537), "the file is 65537 bytes long"),
    ] {
        let error = start(&file_of(&folder, text, 0o600)).failed();
        assert!(
            error.starts_with("key file ") && error.contains(&format!(": {wanted}")),
            "{error}"
        );
        assert!(!error.contains(&key[1..20]), "{error}");
    }
    let missing = folder.path().join("missing");
    assert!(
        start(&missing)
            .failed()
            .contains("the file does not exist; create it with `grapevine keygen --output`")
    );
    let pipe = folder.path().join("pipe");
    make_pipe(&pipe);
    let link = folder.path().join("link");
    symlink(&pipe, &link).unwrap();
    for no_file in [folder.path(), &pipe, &link, Path::new("/dev/null")] {
        assert!(start(no_file).failed().ends_with(": not a regular file"), "{}", no_file.display());
    }
}

#[test]
fn key_file_can_be_set_by_the_environment() {
    let folder = TempDir::new().unwrap();
    let file = key_file(&folder, "keys", &ring(&[&new_key()], REQUIRE));
    let agent = Agent::start_after(&[], |command| {
        command.env("GRAPEVINE_KEY_FILE", file.path());
    });
    assert_eq!(keys_of(&mut agent.connect()), expected_keys(&file.load().unwrap()));
    let agent = Agent::start_after(&[], |command| {
        command.env_remove("GRAPEVINE_KEY_FILE");
    });
    assert_eq!(keys_of(&mut agent.connect()).0.len(), 0);
    // The option overrides the variable.
    let option = ["--key-file", file.path().to_str().unwrap()];
    let with_option = Agent::start_after(&option, |command| {
        command.env("GRAPEVINE_KEY_FILE", "/nowhere/keys");
    });
    assert_eq!(keys_of(&mut with_option.connect()), expected_keys(&file.load().unwrap()));
    // Subcommands of `keyring` ignore an empty variable.
    let mut keyring = program(&["keyring", "off", "--control", agent.control.to_str().unwrap()]);
    Process::start(keyring.env("GRAPEVINE_CONTROL", "")).end().done();
}

/// Kubernetes mounts secrets like this: a link leads through a directory that is replaced.
#[test]
fn replaced_links_are_followed() {
    let folder = TempDir::new().unwrap();
    let (one, two) = (ring(&[&new_key()], REQUIRE), ring(&[&new_key()], REQUIRE));
    for (name, keyring) in [("1", &one), ("2", &two)] {
        fs::create_dir(folder.path().join(name)).unwrap();
        KeyFile::new(folder.path().join(name).join("keys")).create(keyring).unwrap();
    }
    let data = folder.path().join("data");
    symlink("1", &data).unwrap();
    symlink("data/keys", folder.path().join("keys")).unwrap();
    let agent = Agent::start(&["--key-file", folder.path().join("keys").to_str().unwrap()]);
    assert_eq!(keys_of(&mut agent.connect()), expected_keys(&one));
    symlink("2", folder.path().join("next")).unwrap();
    fs::rename(folder.path().join("next"), &data).unwrap();
    let mut talk = agent.connect();
    until("the other file is read", || keys_of(&mut talk) == expected_keys(&two));
}

/// Each reason is logged once, and the repaired file is applied.
#[test]
#[ignore = "slow"]
fn invalid_changes_keep_the_current_keys() {
    let folder = TempDir::new().unwrap();
    let old = ring(&[&new_key()], REQUIRE);
    let file = key_file(&folder, "keys", &old);
    let path = file.path();
    let agent = Agent::start(&["--key-file", path.to_str().unwrap()]);
    let mut talk = agent.connect();
    let secret = new_key().to_base64().to_string();
    let cases: [(&dyn Fn(), &str); 5] = [
        (&|| fs::write(path, format!("# new\n{}", &secret[1..])).unwrap(), "line 2 is not a key; "),
        (&|| fs::write(path, "").unwrap(), "there is no key in the file; "),
        (&|| set_mode(path, 0o660), "other users have access to the file (mode 0660); "),
        (&|| fs::remove_file(path).unwrap(), "the file does not exist; "),
        (&|| fs::create_dir(path).unwrap(), "not a regular file"),
    ];
    for (spoil, why) in &cases {
        spoil();
        agent.logs(why);
        assert_eq!(keys_of(&mut talk), expected_keys(&old));
    }
    fs::remove_dir(path).unwrap();
    let new = ring(&[&new_key()], Encryption::Send);
    file.save(&new).unwrap();
    until("it is repaired", || keys_of(&mut talk) == expected_keys(&new));
    agent.logs("is valid again");
    talk.done(json!({"do": "keyring_encryption", "encryption": "require"}));
    assert_eq!(file.load().unwrap(), new.with_encryption(REQUIRE));
    let log = agent.terminate().err;
    for (_, why) in cases {
        let times = log.matches(&format!(", keeping the current keys: {why}")).count();
        // Each reason is logged once. The file was missing a second time, before it was saved
        // again.
        assert!(
            times == 1 || why.starts_with("the file does not exist") && times == 2,
            "{why}: {log}"
        );
    }
    assert!(!log.contains(&secret[1..20]), "{log}");
}

#[test]
fn keys_stay_if_the_file_cannot_be_written() {
    let folder = TempDir::new().unwrap();
    let inner = TempDir::new_in(folder.path()).unwrap();
    let (old, new) = (new_key(), new_key());
    let file = key_file(&inner, "keys", &ring(&[&old, &new], REQUIRE));
    let agent = Agent::start(&["--key-file", file.path().to_str().unwrap()]);
    // Root ignores permissions, so use a name too long to derive a temporary file name from.
    let mut talk = agent.connect();
    let long = inner.path().join("k".repeat(250));
    fs::copy(file.path(), &long).unwrap();
    let other = Agent::start(&["--key-file", long.to_str().unwrap()]);
    let mut other_talk = other.connect();
    let before = keys_of(&mut other_talk);
    let message =
        other_talk.refused("key_file", json!({"do": "keyring_use", "key_id": new.to_string()}));
    assert!(message.contains("cannot write the file: "), "{message}");
    assert_eq!(keys_of(&mut other_talk), before);
    talk.done(json!({"do": "keyring_use", "key_id": new.to_string()}));
    assert_eq!(file.load().unwrap(), ring(&[&new, &old], REQUIRE));
}
