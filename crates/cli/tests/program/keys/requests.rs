//! The keyring commands and requests: their replies, their errors, and their effect on the key
//! file.

use std::io::Write;

use grapevine_cluster::keyring::Encryption;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{key_file, new_key, ring, set_mode};
use crate::harness::conversation::refusal;
use crate::harness::{Agent, Ended, Process, program, until};

const REQUIRE: Encryption = Encryption::Require;
const HEADING: &str = "KEY ID    USE       DECRYPTED  HAVE IT  ENCRYPT WITH IT";

/// Runs a command with this standard input.
fn run_with(agent: &Agent, args: &[&str], input: &str) -> Ended {
    let control = ["--control", agent.control.to_str().unwrap()];
    let mut process = Process::start(&mut program(&[args, &control].concat()));
    process.input.take().unwrap().write_all(input.as_bytes()).unwrap();
    process.end()
}

#[test]
fn requests_list_and_change_keys() {
    let (one, two) = (new_key(), new_key());
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let none = json!({"keyring": [], "missing": [], "alive": 1});
    assert_eq!(talk.done(json!({"do": "keyring"})), none);
    let key = |id: &str, encrypts: bool| {
        json!({
            "key_id": id, "encrypts": encrypts, "decrypted": 0, "members": 1, "encrypting": 0
        })
    };
    let (first, second) = (one.to_string(), two.to_string());
    let reply = |keyring: Value, step: &str| {
        json!({
            "keyring": keyring, "missing": [], "alive": 1, "encryption": step, "saved": false
        })
    };
    // Other languages escape more characters than JSON requires.
    let text = one.to_base64().replace('/', "\\/").replace('+', "\\u002B").replace('=', "\\u003d");
    talk.send(format!("{{\"id\":7,\"do\":\"keyring_add\",\"secret_keys\":[\"{text}\"]}}\n"));
    let mut added = talk.reply();
    assert_eq!((added["id"].take(), added["ok"].take()), (json!(7), json!(true)), "{added}");
    assert_eq!(added["keyring"], json!([key(&first, true)]));
    assert_eq!(added["encryption"], "accept");
    // Keys that exist already are not added again.
    let both = json!([one.to_base64().as_str(), two.to_base64().as_str()]);
    let step = talk.done(json!({"do": "keyring_add", "secret_keys": both}));
    assert_eq!(step, reply(json!([key(&first, true), key(&second, false)]), "accept"));
    for step in ["send", "require", "require", "send", "accept"] {
        let changed = talk.done(json!({"do": "keyring_encryption", "encryption": step}));
        assert_eq!(changed["encryption"], step);
    }
    let step = talk.done(json!({"do": "keyring_use", "key_id": second}));
    assert_eq!(step, reply(json!([key(&second, true), key(&first, false)]), "accept"));
    talk.done(json!({"do": "keyring_use", "key_id": second.to_uppercase()}));
    let step = talk.done(json!({"do": "keyring_remove", "key_id": first}));
    assert_eq!(step, reply(json!([key(&second, true)]), "accept"));
    assert_eq!(
        talk.done(json!({"do": "keyring_off"})),
        json!({"keyring": [], "missing": [], "alive": 1, "saved": false})
    );
    talk.done(json!({"do": "keyring_off"}));
    assert_eq!(talk.done(json!({"do": "keyring"})), none);
}

#[test]
fn invalid_requests_change_nothing() {
    let (one, two) = (new_key(), new_key());
    let folder = TempDir::new().unwrap();
    let file = key_file(&folder, "keys", &ring(&[&one, &two], REQUIRE));
    let agent = Agent::start(&["--key-file", file.path().to_str().unwrap()]);
    let mut talk = agent.connect();
    let before = talk.done(json!({"do": "keyring"}));
    let text = one.to_base64();
    let text = text.as_str();
    let no_array = "keyring_add: `secret_keys` is not an array of keys in base64";
    let no_key = "keyring_add: key 2 of `secret_keys` is invalid";
    let no_id = "keyring_use: `key_id` must be eight hexadecimal digits";
    let no_step = "keyring_encryption: `encryption` must be accept, send or require";
    for (request, wanted) in [
        (
            json!({"do": "keyring", "key_id": text}),
            "keyring: the request contains an unknown field",
        ),
        (json!({"do": "keyring_add"}), "keyring_add: missing field `secret_keys`"),
        (json!({"do": "keyring_add", "secret_keys": text}), no_array),
        (json!({"do": "keyring_add", "secret_keys": []}), no_array),
        (json!({"do": "keyring_add", "secret_keys": [1]}), no_array),
        (json!({"do": "keyring_add", "secret_keys": [text, "ü"]}), no_key),
        (json!({"do": "keyring_add", "secret_keys": [text, &text[1..]]}), no_key),
        (
            json!({"do": "keyring_add", "secret_keys": [text], text: 1}),
            "keyring_add: the request contains an unknown field",
        ),
        (json!({"do": "keyring_use", "key_id": text}), no_id),
        (json!({"do": "keyring_use", "key_id": 12345678}), no_id),
        (json!({"do": "keyring_use"}), "keyring_use: missing field `key_id`"),
        (json!({"do": "keyring_remove", "id": 1}), "keyring_remove: missing field `key_id`"),
        (json!({"do": "keyring_encryption", "encryption": text}), no_step),
        (json!({"do": "keyring_encryption", "encryption": true}), no_step),
        (
            json!({"do": "keyring_off", "now": true}),
            "keyring_off: the request contains an unknown field",
        ),
    ] {
        let error = talk.refused("bad_request", request.clone());
        assert!(error.starts_with(wanted), "{request}: {error}");
        assert!(!error.contains(&text[1..20]), "{error}");
    }
    talk.refused("unknown_command", json!({"do": "keyring_"}));
    let id = one.to_string();
    let many: Vec<String> = (0..8).map(|_| new_key().to_base64().to_string()).collect();
    for (request, wanted) in [
        (json!({"do": "keyring_use", "key_id": "00000000"}), "no key 00000000; the keys are "),
        (json!({"do": "keyring_remove", "key_id": "00000000"}), "no key 00000000; the keys are "),
        (
            json!({"do": "keyring_remove", "key_id": id}),
            "it is the primary key; use another key first",
        ),
        (
            json!({"do": "keyring_off"}),
            "change it to `send` and then to `accept` on all nodes before `off`",
        ),
        (json!({"do": "keyring_add", "secret_keys": many}), "it already has 8 keys, the maximum"),
    ] {
        let error = talk.refused("keyring", request.clone());
        assert!(error.contains(wanted), "{request}: {error}");
    }
    assert_eq!(talk.done(json!({"do": "keyring"})), before);
    let error =
        Agent::start(&[]).connect().refused("keyring", json!({"do": "keyring_use", "key_id": id}));
    assert!(error.ends_with("this node has no keys; add one first"), "{error}");
    // An invalid key file.
    std::fs::write(file.path(), "nonsense").unwrap();
    until("it is noticed", || {
        let error =
            refusal("key_file", &talk.ask(json!({"do": "keyring_use", "key_id": two.to_string()})));
        error.contains("line 1 is not a key")
            && error.ends_with("repair the file before you change keys")
    });
    assert_eq!(talk.done(json!({"do": "keyring"})), before);
}

#[test]
fn commands_list_and_change_keys() {
    let (one, two) = (new_key(), new_key());
    let folder = TempDir::new().unwrap();
    let file = key_file(&folder, "keys", &ring(&[&one], REQUIRE));
    let given = key_file(&folder, "given", &ring(&[&two], Encryption::Send));
    let path = file.path().display();
    let agent = Agent::start(&["--key-file", file.path().to_str().unwrap()]);
    let listed = |rows: &[(String, &str)], step: &str| {
        let row = |(id, usage): &(String, &str)| {
            format!("{id}  {usage}          0   1 of 1{:12} of 1\n", u8::from(*usage == "encrypts"))
        };
        let rows: String = rows.iter().map(row).collect();
        format!("{HEADING}\n{rows}encryption {step}\nkey file {path}\n")
    };
    let (first, second) = (one.to_string(), two.to_string());
    assert_eq!(agent.run(&["keyring"]).done(), listed(&[(first.clone(), "encrypts")], "require"));
    let both = [(first.clone(), "encrypts"), (second.clone(), "decrypts")];
    assert_eq!(
        agent.run(&["keyring", "add", given.path().to_str().unwrap()]).done(),
        listed(&both, "require")
    );
    assert_eq!(file.load().unwrap(), ring(&[&one, &two], REQUIRE));
    let turned = [(second.clone(), "encrypts"), (first.clone(), "decrypts")];
    assert_eq!(agent.run(&["keyring", "use", &second]).done(), listed(&turned, "require"));
    assert_eq!(agent.run(&["keyring", "encryption", "send"]).done(), listed(&turned, "send"));
    assert_eq!(agent.run(&["keyring", "remove", &first]).done(), listed(&turned[..1], "send"));
    assert_eq!(file.load().unwrap(), ring(&[&two], Encryption::Send));
    let json: Value = serde_json::from_str(&agent.run(&["keyring", "--json"]).done()).unwrap();
    let wanted = json!({
        "ok": true, "missing": [], "alive": 1,
        "keyring": [
            {"key_id": second, "encrypts": true, "decrypted": 0, "members": 1, "encrypting": 1}
        ],
        "encryption": "send", "key_file": path.to_string()
    });
    assert_eq!(json, wanted);
    let json: Value =
        serde_json::from_str(&agent.run(&["keyring", "use", &second, "--json"]).done()).unwrap();
    assert_eq!(json["saved"], true);
    agent.run(&["keyring", "encryption", "accept"]).done();
    let output = agent.run(&["keyring", "off"]).done();
    let wanted = format!(
        "no keys: datagrams and calls are not encrypted\nkey file {path}\nthe key file is \
         unchanged: remove --key-file before the agent starts again\n"
    );
    assert_eq!(output, wanted);
    // Keys from standard input, for an agent without keys and without a key file.
    let agent = Agent::start(&[]);
    let output = agent.run(&["keyring"]).done();
    assert_eq!(output, "no keys: datagrams and calls are not encrypted\n");
    let output = run_with(&agent, &["keyring", "add", "-"], one.to_base64().as_str()).done();
    let wanted = format!(
        "{HEADING}\n{first}  encrypts          0   1 of 1           0 of 1\nencryption accept\nthe \
         change lasts until the agent exits, because it has no key file\n"
    );
    assert_eq!(output, wanted);
}

#[test]
fn invalid_commands_are_refused() {
    let key = new_key();
    let text = key.to_base64().to_string();
    let folder = TempDir::new().unwrap();
    let file = key_file(&folder, "keys", &ring(&[&key], REQUIRE));
    let agent = Agent::start(&["--key-file", file.path().to_str().unwrap()]);
    let error = agent.run(&["keyring", "use", &text]).misused();
    assert!(error.contains("expected eight hexadecimal digits"), "{error}");
    agent.run(&["keyring", "encryption", "always"]).refused();
    for args in [
        &["keyring", "use"][..],
        &["keyring", "add"],
        &["keyring", "stray"],
        &["keyring", "off", "now"],
    ] {
        agent.run(args).refused();
    }
    let given = folder.path().join("given");
    let error = agent.run(&["keyring", "add", given.to_str().unwrap()]).failed();
    assert!(error.contains("the file does not exist"), "{error}");
    std::fs::write(&given, &text[1..]).unwrap();
    set_mode(&given, 0o644);
    let error = agent.run(&["keyring", "add", given.to_str().unwrap()]).failed();
    assert!(error.contains("run `chmod 600` on it"), "{error}");
    set_mode(&given, 0o600);
    let error = agent.run(&["keyring", "add", given.to_str().unwrap()]).failed();
    assert!(error.contains("line 1 is not a key") && !error.contains(&text[1..20]), "{error}");
    for (input, wanted) in [
        ("", "there is no key in the file"),
        (&*format!("# a\n{}", &text[1..]), "line 2 is not a key"),
    ] {
        let error = run_with(&agent, &["keyring", "add", "-"], input).failed();
        assert!(error.starts_with("standard input: ") && error.contains(wanted), "{error}");
    }
    let error = agent.run(&["keyring", "remove", &key.to_string()]).failed();
    assert!(error.ends_with("it is the primary key; use another key first"), "{error}");
    // With `--json`, the reply is printed too.
    let mut ended = agent.run(&["keyring", "off", "--json"]);
    let reply: Value = serde_json::from_slice(&std::mem::take(&mut ended.out)).unwrap();
    assert_eq!(reply["error"]["code"], "keyring");
    ended.failed();
    assert_eq!(file.load().unwrap(), ring(&[&key], REQUIRE));
}
