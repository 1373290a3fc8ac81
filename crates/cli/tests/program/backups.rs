//! `shared export` and `shared import`.

use std::fs;
use std::io::Write;

use serde_json::{Value, json};

use crate::harness::agent::free_address;
use crate::harness::conversation::refusal;
use crate::harness::{Agent, Ended, all_alive};

/// Waits until the import has ended, unless the test is about the command's timeout.
pub fn import(agent: &Agent, text: &str, options: &[&str]) -> Ended {
    let file = agent.folder.path().join("backup.json");
    fs::write(&file, text).unwrap();
    let patience: &[&str] = if options.contains(&"--timeout") { &[] } else { &["--timeout", "1h"] };
    agent.run(&[&["shared", "import", file.to_str().unwrap()], patience, options].concat())
}

fn file_with(count: usize, value: &str) -> String {
    let entries: Value =
        (0..count).map(|n| json!({"key": format!("k/{n}"), "value": value})).collect();
    json!({"entries": entries}).to_string()
}

/// One field of every shared key.
fn exported(agent: &Agent, field: &str) -> Vec<Value> {
    let reply = agent.connect().done(json!({"do": "shared_export"}));
    reply["entries"].as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

#[test]
fn backup_restores_exact_values_and_ttls_in_another_cluster() {
    let old = Agent::start(&[]);
    // Nil, bytes, {1: 2}, a 32-bit NaN, and two that aren't MessagePack.
    let values = ["wA==", "xAIB/w==", "gQEC", "yn/AAAA=", "wQ==", ""];
    let entries = values.map(|value| json!({"key": value, "msgpack": value}));
    old.connect().done(json!({"do": "shared_import", "entries": entries}));
    old.run(&["shared", "set", "z", "1.0", "--ttl", "1h"]).done();
    let backup = old.run(&["shared", "export"]).done();

    let peer = Agent::start(&[]);
    let new = Agent::join(&peer, &[]);
    for key in ["z", "zz"] {
        new.run(&["shared", "set", key, "newer"]).done();
    }
    let mut piped = new.start_command(&["shared", "import", "-"]);
    piped.input.as_mut().unwrap().write_all(backup.as_bytes()).unwrap();
    assert_eq!(piped.end().done(), "imported 7 keys\n");
    new.crash();
    assert_eq!(exported(&peer, "msgpack")[..7], exported(&old, "msgpack"));
    let ttls: Vec<u64> = exported(&peer, "ttl_ms").iter().filter_map(Value::as_u64).collect();
    assert!(matches!(ttls[..], [3_000_000..=3_601_000]), "{ttls:?}");
    assert_eq!(peer.run(&["shared", "get", "zz"]).done(), "newer\n");
}

#[test]
fn bad_file_changes_nothing_and_the_error_names_the_place() {
    let agent = Agent::start(&["--limits-keys", "40"]);
    let second = |entry: Value| json!({"entries": [{"key": "a", "value": 1}, entry]}).to_string();
    for (text, problem) in [
        (String::new(), "backup.json: it is incomplete"),
        (file_with(2, "x")[..45].to_owned(), "line 1 column 45"),
        (file_with(1, "x").repeat(2), "trailing characters at line 1"),
        ("{}".to_owned(), "no `entries`"),
        (json!([{"key": "a", "flags": 0, "value": "MQ=="}]).to_string(), "no `entries`"),
        (json!({"error": {"code": "not_joined"}}).to_string(), "a failed command"),
        (json!({"joining": true, "entries": []}).to_string(), "`joining`"),
        (second(json!({"key": "b"})), "missing field `value` at line 1"),
        (second(json!({"key": "b", "value": 1, "ttl": 5})), "unknown field `ttl`"),
        (second(json!({"key": "a", "value": 2})), "entry 2 (`a`): an earlier entry"),
        (second(json!({"key": "b", "value": 2, "msgpack": "AQ=="})), "(`b`): `value` doesn't"),
        (second(json!({"key": "b", "value": 1, "msgpack": "?"})), "Base64 at line 1"),
        (second(json!({"key": "b".repeat(300), "value": 1})), "entry 2 (`bbb"),
        (second(json!({"key": "b", "value": "x".repeat(70_000)})), "entry 2 (`b`): the encoded"),
        (file_with(11, &"x".repeat(40_000)), "11 keys (440067 bytes"),
    ] {
        let error = import(&agent, &text, &[]).failed();
        assert!(error.starts_with("nothing was imported") && error.contains(problem), "{error}");
        assert!(exported(&agent, "key").is_empty(), "{error}");
    }
    assert_eq!(import(&agent, &file_with(0, ""), &[]).done(), "imported 0 keys\n");
}

#[test]
fn import_with_a_missing_part_changes_nothing() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let part = |key: &str, offset: usize, more: bool| {
        let entries = [json!({"key": key, "msgpack": "AQ=="})];
        json!({"do": "shared_import", "entries": entries, "offset": offset, "more": more})
    };
    talk.done(part("first", 0, true));
    talk.refused("bad_request", part("third", 2, false));
    talk.done(part("abandoned", 0, true));
    talk.done(part("a", 0, true));
    assert!(exported(&agent, "key").is_empty());
    talk.done(part("b", 1, false));
    assert_eq!(exported(&agent, "key"), ["a", "b"]);
}

#[test]
fn value_beyond_the_limits_for_values_and_lines_is_imported() {
    let agent = Agent::start(&["--service-message-bytes", "1024"]);
    let value = String::from_iter((0..300_000).map(|n| format!("{n},")));
    let entries = ["k/0", "k/1"].map(|key| json!({"key": key, "value": value, "written_ms": 1}));
    import(&agent, &json!({"entries": entries}).to_string(), &[]).done();
    assert!(agent.run(&["shared", "get", "k/1", "--raw"]).done() == value);

    let mut talk = agent.connect();
    let piece = json!({"key": "a", "msgpack": "oQ==", "continued": true});
    for entries in [json!([piece]), json!([piece, {"key": "b", "msgpack": "eA=="}])] {
        talk.refused("bad_request", json!({"do": "shared_import", "entries": entries}));
    }
    assert_eq!(exported(&agent, "key"), ["k/0", "k/1"]);
}

#[test]
fn import_waits_for_a_copy() {
    let agent = Agent::start(&[]);
    let peer = Agent::join(&agent, &[]);
    all_alive(&[&agent, &peer]);
    peer.process.pause();
    let error = import(&agent, &file_with(2, "x"), &["--timeout", "50ms"]).failed();
    assert!(error.starts_with("the keys were imported, but"), "{error}");
    assert_eq!(exported(&agent, "key").len(), 2);
    import(&agent, &file_with(2, "y"), &["--no-wait"]).done();
}

#[test]
fn confirmed_import_is_on_disk() {
    let folder = tempfile::tempdir().unwrap();
    let data_dir = folder.path().join("data");
    let options = ["--data-dir", data_dir.to_str().unwrap()];
    let agent = Agent::start(&options);
    // Right after one save, the next isn't due unless a writer waits for it.
    for count in [1, 100] {
        import(&agent, &file_with(count, "x"), &[]).done();
    }
    agent.crash();
    assert_eq!(exported(&Agent::start(&options), "key").len(), 100);
}

#[test]
fn agent_that_leaves_before_it_has_joined_lists_nothing() {
    let seed = free_address();
    let address = free_address();
    for options in [&["--seed", &seed][..], &["--bind", &address, "--interval", "20s"]] {
        let agent = Agent::start(options);
        let mut talk = agent.connect();
        for name in ["shared_list", "shared_export"] {
            talk.send(format!("{}\n", json!({"do": name, "timeout_ms": 600_000})));
        }
        talk.done(json!({"do": "health"}));
        agent.terminate();
        for _ in 0..2 {
            refusal("stopped", &talk.reply());
        }
    }
}

#[test]
#[ignore = "slow"]
fn full_table_is_listed_and_restored() {
    // As JSON, a table of control characters is larger than any reply may be.
    let is_long = std::env::var_os("GRAPEVINE_TEST_LONG").is_some();
    let value = if is_long { "\u{1}".repeat(800) } else { "x".repeat(50) };
    let old = Agent::start(&[]);
    import(&old, &file_with(16_384, &value), &[]).done();
    let backup = old.run(&["shared", "export"]).done();
    let new = Agent::start(&["--service-message-bytes", "1024"]);
    for agent in [&old, &new] {
        assert_eq!(import(agent, &backup, &[]).done(), "imported 16384 keys\n");
    }
    assert!(exported(&new, "msgpack") == exported(&old, "msgpack"));
}

#[test]
fn last_survivor_has_to_allow_a_stale_backup() {
    let seed = Agent::start(&[]);
    let survivor = Agent::join(&seed, &[]);
    survivor.run(&["shared", "set", "mode", "fast"]).done();
    seed.terminate();
    let refused = survivor.run(&["shared", "export"]);
    assert!(refused.status == Some(1) && refused.err.contains("--allow-stale"), "{refused:?}");
    assert!(survivor.run(&["shared", "list"]).done().contains("fast"));
    for command in [["shared", "export", "--allow-stale"], ["shared", "list", "--json"]] {
        let backup = survivor.run(&command).done();
        assert_eq!(import(&Agent::start(&[]), &backup, &[]).done(), "imported 1 key\n");
    }
}
