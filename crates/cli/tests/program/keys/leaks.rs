//! No part of an encryption key ever appears in logs, errors, replies, arguments or environments.

use std::fs;
use std::io::Write;

use grapevine_cluster::keyring::{Encryption, SecretKey};
use serde_json::json;
use tempfile::TempDir;

use super::{expected_keys, key_file, keys_of, new_key, ring, set_mode};
use crate::harness::agent::agent_command;
use crate::harness::{Agent, Conversation, Ended, Process, all_alive, program, skip, until};

/// A secret in every form in which it could be printed, as a whole or in parts.
struct Secret {
    forms: Vec<String>,
}

impl Secret {
    fn of(key: &SecretKey) -> Secret {
        Secret::of_text(key.to_base64().as_str())
    }

    /// Takes a key in base64, which may be damaged.
    fn of_text(text: &str) -> Secret {
        let mut forms: Vec<String> =
            (0..text.len() - 12).step_by(4).map(|at| text[at..at + 12].to_owned()).collect();
        let bytes = decoded(text);
        for eight in bytes.chunks(8).filter(|eight| eight.len() == 8) {
            let each = |form: &dyn Fn(&u8) -> String, between: &str| {
                eight.iter().map(form).collect::<Vec<_>>().join(between)
            };
            forms.push(each(&|byte| format!("{byte:02x}"), ""));
            forms.push(each(&|byte| format!("{byte:02X}"), ""));
            forms.push(each(&|byte| format!("{byte:02x}"), " "));
            forms.push(each(&|byte| format!("{byte:02x}"), ":"));
            for between in [", ", ",", " ", ",\n"] {
                forms.push(each(&|byte| byte.to_string(), between));
                forms.push(each(&|byte| format!("0x{byte:x}"), between));
            }
        }
        Secret { forms }
    }

    fn is_in(&self, text: &str) -> bool {
        self.forms.iter().any(|form| text.contains(form))
    }
}

/// Decodes base64 up to the first invalid character.
fn decoded(text: &str) -> Vec<u8> {
    let alphabet = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits = text.bytes().map_while(|byte| alphabet.iter().position(|other| *other == byte));
    let digits: Vec<usize> = digits.collect();
    let bytes = digits.as_chunks::<4>().0.iter().flat_map(|four| {
        let number = four.iter().fold(0, |number, digit| number << 6 | digit);
        [number >> 16, number >> 8, number].map(|byte| byte as u8)
    });
    bytes.collect()
}

/// All output that a user could see.
#[derive(Default)]
struct Seen(Vec<String>);

impl Seen {
    fn take(&mut self, ended: Ended) {
        self.0.push(format!("{}\n{}", String::from_utf8(ended.out).unwrap(), ended.err));
    }

    /// Adds the data about a process that its owner and other users can read.
    fn take_process(&mut self, process: &Process) {
        for name in ["cmdline", "environ", "comm", "status"] {
            let text = fs::read(format!("/proc/{}/{name}", process.id())).unwrap_or_default();
            self.0.push(String::from_utf8_lossy(&text).into_owned());
        }
    }
}

#[test]
fn secrets_are_found_in_every_form() {
    let key: SecretKey = "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=".parse().unwrap();
    let secret = Secret::of(&key);
    for text in [
        "x BwcHBwcHBwcH",
        "[7, 7, 7, 7, 7, 7, 7, 7]",
        "0707070707070707",
        "07:07:07:07:07:07:07:07",
    ] {
        assert!(secret.is_in(text), "{text}");
    }
    assert!(!secret.is_in(&format!("{key:?} 7, 7, 7")));
}

/// Checks all types that hold a key, including in panic messages.
#[test]
fn library_prints_no_keys() {
    let folder = TempDir::new().unwrap();
    let key = new_key();
    let secret = Secret::of(&key);
    let keyring = ring(&[&key, &new_key()], Encryption::Require);
    let file = key_file(&folder, "keys", &keyring);
    let builder = grapevine_cluster::Node::builder().keyring(keyring.clone());
    let mut config = grapevine_cluster::Config::default();
    config.keyring = Some(keyring.clone());
    let mut shown = vec![format!("{key:?} {key} {keyring:#?} {builder:#?} {config:#?} {file:?}")];
    let node = builder.start().unwrap();
    let watch = file.watch(&node, std::time::Duration::from_secs(1)).unwrap();
    shown.push(format!(
        "{node:?} {watch:?} {:?} {:?}",
        node.security().keyring(),
        node.security().secret_keys()
    ));
    let text = key.to_base64();
    let damaged = format!("{}!", &text[..43]);
    let errors = [
        damaged.parse::<SecretKey>().map(drop),
        grapevine_cluster::keyring::parse(format!("{damaged}\n").as_bytes()).map(drop),
        text.parse::<grapevine_cluster::keyring::KeyId>().map(drop),
        text.parse::<Encryption>().map(drop),
        keyring.clone().remove(key.id()),
    ];
    shown.extend(
        errors
            .into_iter()
            .map(|result| result.unwrap_err())
            .map(|error| format!("{error:?} {error}")),
    );
    let panicked = std::panic::catch_unwind(|| panic!("{:?}", (keyring, key))).unwrap_err();
    shown.push(*panicked.downcast::<String>().unwrap());
    assert!(shown.last().unwrap().contains("SecretKey("), "{shown:?}");
    for shown in shown {
        assert!(!secret.is_in(&shown), "{shown}");
    }
}

const MISPLACED: &str = "q2Zk+V7cXw9RtB1mYh/4LpAs8EdGj0NuKf3oIi6TyCw=";

#[test]
fn key_in_the_wrong_place_is_refused_but_not_printed() {
    let secret = Secret::of_text(MISPLACED);
    let whole_file = format!("# keys\n{MISPLACED}\n");
    let options = "--key-file --config --fanout --cluster --name --zone --seed --data-dir --set --";
    let unpadded = ["--key-file", MISPLACED.trim_end_matches('=')];
    assert!(!secret.is_in(&Process::start(&mut agent_command(&unpadded)).end().err));
    for text in [MISPLACED, &whole_file] {
        for option in options.split(' ') {
            let error = Process::start(&mut agent_command(&[option, text])).end().err;
            assert!(!error.is_empty() && !secret.is_in(&error), "{option}: {error}");
        }
        let builder = grapevine_cluster::Node::builder;
        for builder in [builder().seed(text), builder().cluster(text), builder().zone(text)] {
            let error = format!("{:?}", builder.start().unwrap_err());
            assert!(!secret.is_in(&error), "{error}");
        }
    }
}

#[test]
fn log_filter_for_another_program_does_not_hide_that_an_agent_is_open() {
    for filter in ["", "myapp=debug"] {
        let args = ["--allow-plaintext", "--advertise", "192.0.2.1:9000"];
        let agent = Agent::start_after(&args, |command| {
            command.env("RUST_LOG", filter).env_remove("GRAPEVINE_KEY_FILE");
        });
        agent.logs("accepting unencrypted gossip");
    }
}

#[test]
fn protection_among_the_initial_keys_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for setting in ["key_file", "pin", "http_token_file", "http-token-file"] {
        fs::write(&file, format!("[set]\nrole = 'web'\n{setting} = 'a:b'\n")).unwrap();
        let mut command = agent_command(&["--config", file.path().to_str().unwrap()]);
        let advice = format!("line 3: move `{}`", setting.replace('-', "_"));
        assert!(Process::start(&mut command).end().misused().contains(&advice));
    }
}

#[test]
fn key_of_all_zeros_is_refused() {
    let text = SecretKey::from_bytes(&[0; 32]).to_base64();
    assert!(text.parse::<SecretKey>().unwrap_err().to_string().contains("all zeros"));
}

#[test]
fn errors_do_not_quote_values() {
    let value = grapevine_cluster::Value::encode("hunter2").unwrap();
    let mut errors = vec![value.decode::<Vec<u32>>().unwrap_err().to_string()];
    let agent = Agent::start(&[]);
    for request in [
        json!({"do": "update", "set": "hunter2"}),
        json!({"do": "act", "message": "cmd:login", "data": "hunter2"}),
        json!({"do": "act", "message": "cmd:login", "custom": "hunter2"}),
        json!({"do": "act", "message": "cmd:login,password:hunter2"}),
        json!({"do": "ping", "peer": MISPLACED}),
    ] {
        errors.push(agent.connect().ask(request)["error"]["message"].as_str().unwrap().to_owned());
    }
    for error in errors {
        assert!(!error.contains("hunter2") && !error.contains(MISPLACED), "{error}");
    }
}

#[test]
fn unattended_agent_prints_no_key_events() {
    let owner = Agent::start(&["--set", "db/password=hunter2"]);
    let control = owner.folder.path().join("unattended");
    let mut command = program(&["agent", "--bind", "127.0.0.1:0", "--seed", &owner.peer]);
    let agent = Process::start(command.arg("--control").arg(&control));
    assert!(agent.next_line().starts_with("started"));
    let mut talk = Conversation::over_socket(&control);
    talk.done(json!({"do": "wait_joined"}));
    talk.done(json!({"do": "events"}));
    let mut writer = owner.connect();
    writer.done(json!({"do": "delete", "key": "db/password"}));
    talk.event(json!({"event": "delete"}));
    talk.done(json!({"do": "set", "key": "db/lease", "value": "hunter2", "ttl_ms": 1}));
    talk.event(json!({"event": "expire"}));
    talk.done(json!({"do": "leave"}));
    let ended = agent.end();
    let output = String::from_utf8(ended.out).unwrap() + &ended.err;
    assert!(output.contains("stopped"), "{output}");
    assert!(!output.contains("db/") && !output.contains("hunter2"), "{output}");
}

#[test]
#[ignore = "slow"]
fn program_shows_no_keys() {
    let folder = TempDir::new().unwrap();
    let keys: Vec<SecretKey> = (0..6).map(|_| new_key()).collect();
    let texts: Vec<String> = keys.iter().map(|key| key.to_base64().to_string()).collect();
    // One character is missing, one is invalid, or two at the end are swapped.
    let damaged: Vec<String> = [1, 2, 3]
        .map(|_| new_key().to_base64().to_string())
        .iter()
        .enumerate()
        .map(|(n, text)| match n {
            0 => text[..43].to_owned(),
            1 => format!("{}!{}", &text[..30], &text[31..]),
            _ => format!("{}={}", &text[..42], &text[42..43]),
        })
        .collect();
    let secrets: Vec<Secret> = keys
        .iter()
        .map(Secret::of)
        .chain(damaged.iter().map(|text| Secret::of_text(text)))
        .collect();

    let old = ring(&[&keys[0]], Encryption::Require);
    let files = ["a", "b"].map(|name| key_file(&folder, name, &old));
    let agents: Vec<Agent> = files
        .iter()
        .map(|file| {
            let path = file.path().to_str().unwrap();
            Agent::start_after(&["--key-file", path, "--set", "a=1"], |command| {
                command.env("RUST_LOG", "trace");
            })
        })
        .collect();
    agents[1].connect().done(json!({"do": "keyring"}));
    let contact = Agent::start_after(
        &[
            "--seed",
            &agents[0].peer,
            "--seed",
            &agents[1].peer,
            "--key-file",
            files[0].path().to_str().unwrap(),
        ],
        |command| {
            command.env("RUST_LOG", "trace");
        },
    );
    all_alive(&[&agents[0], &agents[1], &contact]);
    let mut seen = Seen::default();
    let agent = &agents[0];
    // Without /proc, the arguments and the environment of processes are not searched.
    skip::without_proc();
    seen.take_process(&agent.process);

    // Valid and invalid key files.
    let next = ring(&[&keys[0], &keys[1]], Encryption::Require);
    files[0].save(&next).unwrap();
    let mut talk = agent.connect();
    until("the file is applied", || keys_of(&mut talk) == expected_keys(&next));
    for (n, bad) in damaged.iter().enumerate() {
        fs::write(files[1].path(), format!("{}{}\n{bad}\n", "\n".repeat(n), texts[0])).unwrap();
        agents[1].logs(&format!("line {} is not a key", n + 2));
    }
    fs::write(files[1].path(), format!("{}\n{}\n", texts[0], texts[0])).unwrap();
    agents[1].logs("repeats the key from line 1");
    set_mode(files[1].path(), 0o644);
    agents[1].logs("(mode 0644)");

    // Requests.
    let mut ask = |line: String| {
        talk.send(line + "\n");
        seen.0.push(loop {
            let line = talk.raw_line();
            if !line.contains("\"event\"") {
                break line;
            }
        });
    };
    ask(json!({"do": "keyring_add", "secret_keys": [texts[2]]}).to_string());
    for secret in damaged.iter().chain(&texts) {
        for request in [
            json!({"do": "keyring_add", "secret_keys": [secret, "x"]}),
            json!({"do": "keyring_add", "secret_keys": secret}),
            json!({"do": "keyring_add", "secret_keys": {secret: secret}}),
            json!({"do": "keyring_add", "secret_keys": ["x"], secret: 1}),
            json!({"do": "keyring_use", "key_id": secret}),
            json!({"do": "keyring_use", "key_id": [secret]}),
            json!({"do": "keyring_remove", "key_id": secret}),
            json!({"do": "keyring_encryption", "encryption": secret}),
            json!({"do": "keyring", "secret": secret}),
            json!({"do": "keyring_off", "secret": secret}),
            json!({"do": secret}),
            json!(secret),
            json!([secret]),
        ] {
            ask(request.to_string());
        }
        ask(secret.clone());
        ask(format!("{{\"do\":\"keyring_add\",\"secret_keys\":[\"{secret}\"]"));
        ask(format!("{{\"do\":\"keyring_add\",\"secret_keys\":[\"\\{secret}\"]}}"));
    }
    for request in [
        json!({"do": "keyring_use", "key_id": keys[2].to_string()}),
        json!({"do": "keyring_remove", "key_id": keys[0].to_string()}),
        json!({"do": "keyring"}),
        json!({"do": "stats"}),
        json!({"do": "members"}),
        json!({"do": "find", "prefix": ""}),
    ] {
        ask(request.to_string());
    }

    // Commands.
    let given = key_file(&folder, "given", &ring(&[&keys[5]], Encryption::Require));
    let given = given.path().to_str().unwrap();
    let control = ["--control", agent.control.to_str().unwrap()];
    let mut run = |args: &[&str], input: &str| {
        for json in [&["--json"][..], &[]] {
            let mut command = program(&[args, &control, json].concat());
            let mut process = Process::start(command.env("RUST_LOG", "trace"));
            let mut stdin = process.input.take().unwrap();
            if args.iter().all(|arg| arg.len() < 40 || *arg == given) {
                seen.take_process(&process);
            }
            // The process may have exited without reading.
            let _ = stdin.write_all(input.as_bytes());
            drop(stdin);
            seen.take(process.end());
        }
    };
    run(&["keyring", "add", given], "");
    for secret in damaged.iter().chain(&texts[..1]) {
        run(&["keyring", "add", "-"], secret);
        run(&["keyring", "add", "-"], &format!("encryption {secret}\n"));
        for command in ["use", "remove"] {
            run(&["keyring", command, secret], "");
        }
    }
    for args in
        [&["keyring"][..], &["stats"], &["members"], &["keyring", "use", &keys[5].to_string()]]
    {
        run(args, "");
    }
    fs::write(given, format!("{}\n", damaged[0])).unwrap();
    run(&["keyring", "add", given], "");
    seen.take(
        Process::start(&mut program(&["agent", "--bind", "127.0.0.1:0", "--key-file", given]))
            .end(),
    );

    // By now, the agents have logged at every level and printed events.
    seen.take_process(&agent.process);
    for agent in agents.into_iter().chain([contact]) {
        agent.process.signal(rustix::process::Signal::TERM);
        let ended = agent.process.end();
        assert_eq!(ended.status, Some(0), "{ended:?}");
        seen.take(ended);
    }
    let all = seen.0.join("\n");
    assert!(all.contains(&keys[2].to_string()), "ids are shown");
    for (n, secret) in secrets.iter().enumerate() {
        let shown = seen.0.iter().find(|text| secret.is_in(text));
        assert!(shown.is_none(), "secret {n} is shown: {}", shown.unwrap());
    }
}
