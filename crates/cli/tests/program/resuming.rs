//! Clients that have outlived an earlier agent.

use serde_json::{Value, json};

use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, all_alive};

fn value(talk: &mut Conversation, key: &str) -> Value {
    talk.ask(json!({"do": "get", "key": key}))["value"].take()
}

fn entry(peer: &str, name: &str, key: &str, value: Value) -> Value {
    json!({"peer": peer, "name": name, "key": key, "value": value, "version": 9})
}

#[test]
fn restore_sets_only_missing_keys() {
    let agent = Agent::start(&["--set", "newer=2"]);
    let mut talk = agent.connect();
    let entries = json!([
        {"key": "newer", "value": 1, "group": 1},
        {"key": "a", "value": 1, "group": 1},
        {"key": "b", "value": [1], "group": 1},
        {"key": "lease", "value": null, "ttl_ms": 600_000},
        {"key": "expired", "value": 1, "ttl_ms": 0},
        {"key": "c", "value": 1, "group": 2},
        {"key": "grapevine/c", "value": 1, "group": 2},
    ]);
    let reply = talk.done(json!({"do": "restore", "entries": entries}));
    let failed = reply["failed"].as_array().unwrap();
    let keys: Vec<&Value> = failed.iter().map(|failure| &failure["key"]).collect();
    assert_eq!(keys, ["c", "grapevine/c"], "a group is set as a whole or not at all");
    assert_eq!(failed[0]["error"]["code"], "reserved_key");
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"], json!(["a", "b", "lease", "newer"]));
    assert_eq!(value(&mut talk, "newer"), 2);
    assert_eq!(value(&mut talk, "b"), json!([1]));
    assert!(talk.done(json!({"do": "get", "key": "lease"}))["ttl_ms"].is_u64());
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
}
