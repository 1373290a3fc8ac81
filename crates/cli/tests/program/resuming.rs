//! Clients that have outlived an earlier agent.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, all_alive, skip_without};

fn value(talk: &mut Conversation, key: &str) -> Value {
    talk.ask(json!({"do": "get", "key": key}))["value"].take()
}

fn entry(peer: &str, name: &str, key: &str, value: Value) -> Value {
    json!({"peer": peer, "name": name, "key": key, "value": value, "version": 9})
}

/// Sets a key to "client", and returns its entry for `restore`.
fn set(talk: &mut Conversation, key: &str) -> Value {
    let reply = talk.done(json!({"do": "set", "key": key, "value": "client", "restorable": true}));
    json!({"key": key, "value": "client", "stamp": reply["stamp"]})
}

/// Kills an agent, and starts another one with the same control socket.
fn restart(agent: Agent, args: &[&str]) -> Agent {
    agent.process.signal(Signal::KILL);
    agent.process.end();
    let mut next = Agent::start(&[&["--control", agent.control.to_str().unwrap()], args].concat());
    next.folder = agent.folder;
    next
}

#[test]
fn restore_repeats_only_the_latest_writes() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let entries = ["kept", "before", "between", "after"].map(|key| set(&mut talk, key));
    agent.run(&["set", "before", "operator"]).done();

    let agent = restart(agent, &[]);
    agent.run(&["set", "between", "operator"]).done();
    let mut talk = agent.connect();
    for _ in 0..1_100 {
        set(&mut talk, "busy");
    }
    let ledger = agent.control.with_extension("writes");
    let text = fs::read_to_string(&ledger).unwrap();
    assert!(text.lines().count() < 100, "the file is compacted");
    // As if the agent were killed in the middle of a write.
    fs::write(&ledger, text + "[\"bu").unwrap();

    let agent = restart(agent, &["--set", "kept=configured"]);
    let mut talk = agent.connect();
    talk.ask(json!({"do": "delete", "key": "after"}));
    let reply = talk.done(json!({"do": "restore", "entries": entries}));
    assert_eq!(reply, json!({"failed": [], "dropped": ["before", "between", "after"]}));
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"], json!(["kept"]));
    assert_eq!(value(&mut talk, "kept"), "client");
}

#[test]
#[ignore = "slow"]
fn older_values_wait_for_the_latest_writer() {
    let agent = Agent::start(&[]);
    let mut talks = [agent.connect(), agent.connect()];
    let announce = |talk: &mut Conversation, value: &str| {
        let reply = talk.done(json!({"do": "announce", "key": "color", "value": value}));
        json!({"key": "color", "value": value, "stamp": reply["stamp"], "announced": true})
    };
    let blue = announce(&mut talks[0], "blue");
    announce(&mut talks[1], "green");
    set(&mut talks[1], "state");
    let mut script = agent.connect();
    set(&mut script, "role");
    announce(&mut script, "red");
    drop(script);
    agent.reads(&agent.peer, "color", &json!("green"));
    // Writes wait until the disconnection is recorded.
    talks[0].done(json!({"do": "delete", "key": "other"}));

    let agent = restart(agent, &["--set", "state=configured", "--set", "role=configured"]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "restore", "entries": [blue]}));
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"], json!(["role"]));
    // The second client never comes back.
    agent.reads(&agent.peer, "color", &json!("blue"));
    agent.reads(&agent.peer, "state", &json!("configured"));
}

#[test]
fn later_write_wins_even_if_a_hung_disk_has_lost_its_record() {
    for order in [[0, 1], [1, 0]] {
        let agent = Agent::start(&[]);
        let mut talk = agent.connect();
        let old = set(&mut talk, "k");
        let stamp = old["stamp"].as_u64().unwrap() + 1;
        let entries = [old, json!({"key": "k", "value": "new", "stamp": stamp})];
        let agent = restart(agent, &[]);
        for index in order {
            agent.connect().done(json!({"do": "restore", "entries": [entries[index]]}));
        }
        assert_eq!(value(&mut agent.connect(), "k"), "new");
    }
}

#[test]
fn copy_follows_only_what_was_read_until_that_is_too_much() {
    let agent = Agent::start(&[]);
    let mut reader = agent.connect();
    reader.done(json!({"do": "shared_copy"}));
    reader.ask(json!({"do": "shared_get", "key": "flags/a/b"}));
    reader.event(json!({"event": "copied", "prefix": "flags/"}));
    for key in ["jobs/1", "flags/c"] {
        agent.connect().done(json!({"do": "shared_set", "key": key, "value": 1}));
    }
    assert_eq!(reader.next_event().unwrap()["key"], "flags/c");
    for family in 0..64 {
        reader.done(json!({"do": "shared_list", "prefix": format!("{family}/")}));
    }
    reader.event(json!({"event": "change", "key": "jobs/1"}));
    reader.event(json!({"event": "copied", "prefix": ""}));
}

#[test]
fn update_is_restored_as_a_whole_or_not_at_all() {
    let agent = Agent::start(&[]);
    let values = json!({"a": 1, "b": "x".repeat(600)});
    let reply = agent.connect().done(json!({"do": "update", "set": values, "restorable": true}));
    let entry = |key| json!({"key": key, "value": values[key], "stamp": reply["stamp"]});
    let agent = restart(agent, &["--limits-value-bytes", "512"]);
    let mut talk = agent.connect();
    let reply = talk.done(json!({"do": "restore", "entries": [entry("a"), entry("b")]}));
    assert_eq!(reply["failed"][0]["error"]["code"], "value_too_large");
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"], json!([]));
}

#[test]
fn writing_the_same_value_supersedes_nobody() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let entries = ["job", "update", "operator", "early"].map(|key| set(&mut talk, key));
    set(&mut agent.connect(), "job");
    let values = json!({"update": "client", "other": 1});
    agent.connect().done(json!({"do": "update", "set": values, "restorable": true}));
    agent.run(&["set", "operator", "client"]).done();
    let agent = restart(agent, &[]);
    set(&mut agent.connect(), "early");
    let reply = agent.connect().done(json!({"do": "restore", "entries": entries}));
    assert_eq!(reply, json!({"failed": [], "dropped": []}));
}

#[test]
fn clean_stop_replaces_a_record_of_writes_that_was_removed() {
    let agent = Agent::start(&[]);
    set(&mut agent.connect(), "role");
    let ledger = agent.control.with_extension("writes");
    fs::remove_file(&ledger).unwrap();
    agent.process.signal(Signal::TERM);
    agent.process.end();
    assert!(fs::read_to_string(ledger).unwrap().contains("role"));
}

/// An agent reads this file across every upgrade.
#[test]
fn record_of_writes_from_version_0_1_is_understood() {
    let agent = Agent::start(&[]);
    let recorded = include_str!("recorded/0.1.0.writes");
    fs::write(agent.control.with_extension("writes"), recorded).unwrap();
    let entry = |key| json!({"key": key, "value": "client", "stamp": 1});
    let entries = ["kept", "deleted"].map(entry);
    let reply = restart(agent, &[]).connect().done(json!({"do": "restore", "entries": entries}));
    assert_eq!(reply, json!({"failed": [], "dropped": ["deleted"]}));
}

#[test]
fn reload_supersedes_earlier_writes() {
    if skip_without(&["setsid", "true"]) {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "[set]\nremoved = 1\nkept = 0\n").unwrap();
    let args = ["--config", file.path().to_str().unwrap()];
    let agent = Agent::start_within(&["setsid"], &args, |_| ());
    let mut talk = agent.connect();
    let entries = ["added", "removed", "kept"].map(|key| set(&mut talk, key));
    fs::write(&file, "[set]\nadded = 2\nkept = 0\n").unwrap();
    agent.process.signal(Signal::HUP);
    agent.reads(&agent.peer, "added", &json!(2));
    // Writes wait until the reload is complete.
    set(&mut talk, "other");
    let agent = restart(agent, &args);
    let reply = agent.connect().done(json!({"do": "restore", "entries": entries}));
    assert_eq!(reply["dropped"], json!(["added", "removed"]));
}

#[test]
fn only_announcements_return_if_the_record_of_writes_is_damaged() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let reply = talk.done(json!({"do": "announce", "key": "announced", "value": 1}));
    let entries = [
        set(&mut talk, "plain"),
        json!({"key": "announced", "value": 1, "stamp": reply["stamp"], "announced": true}),
    ];
    fs::write(agent.control.with_extension("writes"), b"\0\xff").unwrap();
    let agent = restart(agent, &[]);
    let mut talk = agent.connect();
    let reply = talk.done(json!({"do": "restore", "entries": entries}));
    assert_eq!(reply["failed"][0]["error"]["code"], "unknown_write");
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"], json!(["announced"]));
}

/// The agent's seed starts only after the watch.
#[test]
fn resumed_watch_reports_what_differs_once_the_agent_has_joined() {
    let seed = free_address();
    let agent = Agent::start(&["--seed", &seed, "--name", "new"]);
    let mut talk = agent.connect();
    let entries = [
        entry(&seed, "seed", "k/same", json!({"b": 1, "a": [2]})),
        entry(&seed, "seed", "k/changed", json!(1)),
        entry(&seed, "seed", "k/gone", json!("last")),
        entry(&agent.peer, "old", "k/renamed", json!(1)),
    ];
    for part in entries.chunks(3) {
        talk.done(json!({"do": "known", "entries": part}));
    }
    talk.done(json!({"do": "watch", "prefix": "k/", "resume": true}));
    talk.done(json!({"do": "set", "key": "k/renamed", "value": 1}));
    let keys = ["k/same={\"a\":[2.0],\"b\":1}", "k/changed=2", "k/new=3"];
    let mut args = vec!["--bind", &seed, "--name", "seed"];
    args.extend(keys.iter().flat_map(|key| ["--set", key]));
    let seed = Agent::start(&args);
    let mut next = || {
        let event = talk.event(json!({"event": "change"}));
        format!("{} {} {} {}", event["change"], event["name"], event["key"], event["value"])
            .replace('"', "")
    };
    let mut removed = [next(), next()];
    removed.sort();
    assert_eq!(removed, ["removed old k/renamed 1", "removed seed k/gone last"]);
    let mut others = [next(), next(), next()];
    others.sort();
    assert_eq!(others, ["added new k/renamed 1", "added seed k/new 3", "updated seed k/changed 2"]);
    seed.run(&["delete", "k/same"]).done();
    assert!(next().starts_with("removed seed k/same"));
}

#[test]
fn known_entries_need_a_key() {
    let agent = Agent::start(&[]);
    for entry in [json!({"peer": "a"}), json!(["a", "b"]), json!(1)] {
        agent.connect().refused("bad_request", json!({"do": "known", "entries": [entry]}));
    }
}

#[test]
fn resumed_subscription_starts_with_missed_once_the_agent_has_joined() {
    let seed = free_address();
    let agent = Agent::start(&["--seed", &seed]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "events", "resume": true}));
    let seed = Agent::start(&["--bind", &seed, "--set", "a=1"]);
    all_alive(&[&agent, &seed]);
    assert_eq!(talk.next_event().unwrap(), json!({"event": "missed", "count": 0}));
    assert_eq!(talk.next_event().unwrap()["event"], "peer_alive");
    talk.event(json!({"event": "update", "key": "a"}));
}

#[test]
fn resumed_calls_wait_for_their_action_to_be_offered_again() {
    let agent = Agent::start(&[]);
    let mut caller = agent.connect();
    caller.done(json!({"do": "resume"}));
    caller.send("{\"id\":\"waits\",\"do\":\"act\",\"message\":\"a:1\"}\n");
    caller.refused("act_not_found", json!({"do": "act", "message": "a:1", "timeout_ms": 300}));
    let mut worker = agent.connect();
    worker.done(json!({"do": "serve", "pattern": "a:1"}));
    let call = worker.event(json!({"event": "call"}));
    worker.done(json!({"do": "reply", "call": call["call"], "result": [1]}));
    assert_eq!(caller.reply(), json!({"id": "waits", "ok": true, "result": [1]}));
    // Each call counts once, however often it was tried, and so does one that was never made.
    caller.refused("action_timeout", json!({"do": "act", "message": "a:1", "deadline_ms": 1}));
    let stats = &caller.done(json!({"do": "stats"}))["stats"]["service"];
    assert_eq!([&stats["calls"], &stats["call_errors"], &stats["unmatched_calls"]], [3, 2, 1]);
    assert_eq!([&stats["patterns"][0]["calls"], &stats["patterns"][0]["call_errors"]], [2, 1]);
}
