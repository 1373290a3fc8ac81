//! Every error code in the line protocol.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use crate::harness::conversation::refusal;
use crate::harness::{Agent, Conversation, all_alive, reserved, skip, until};

/// The limit on concurrent connections from one process.
const MAX_CLIENTS: usize = 320;

#[test]
fn bad_request_names_the_problem() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let cases = [
        (json!({}), "missing field `do`; the requests are set, update, delete, get"),
        (json!({"do": null}), "`do` is not a string"),
        (json!({"do": ["set"]}), "`do` is not a string"),
        (json!({"do": "set", "key": "a"}), "set: missing field `value`"),
        (json!({"do": "set", "value": 1}), "set: missing field `key`"),
        (
            json!({"do": "set", "key": 1, "value": 1}),
            "set: invalid type: integer `1`, expected a string",
        ),
        (
            json!({"do": "set", "key": "a", "value": 1, "ttl_ms": -1}),
            "set: invalid value: integer `-1`, expected u64",
        ),
        (
            json!({"do": "set", "key": "a", "value": 1, "ttl_ms": 1.5}),
            "set: invalid type: floating point `1.5`, expected u64",
        ),
        (json!({"do": "set", "key": "a", "value": 1, "ttl": 1}), "set: unknown field `ttl`"),
        (json!({"do": "delete"}), "delete: missing field `key`"),
        (
            json!({"do": "delete", "key": "a", "peer": "127.0.0.1:1"}),
            "delete: unknown field `peer`",
        ),
        (json!({"do": "get", "peer": "127.0.0.1:1"}), "get: missing field `key`"),
        (json!({"do": "get", "key": "a", "peer": 1}), "get: invalid type"),
        (json!({"do": "keys", "key": "a"}), "keys: unknown field `key`"),
        (json!({"do": "keys", "peer": []}), "keys: invalid type"),
        (json!({"do": "members", "peer": "127.0.0.1:1"}), "members: unknown field `peer`"),
        (json!({"do": "stats", "x": 1}), "stats: unknown field `x`"),
        (json!({"do": "services", "x": 1}), "services: unknown field `x`"),
        (json!({"do": "events", "prefix": 1}), "events: invalid type"),
        (json!({"do": "events", "key": "a"}), "events: unknown field `key`"),
        (json!({"do": "forget"}), "forget: missing field `peer`"),
        (json!({"do": "leave", "now": true}), "leave: unknown field `now`"),
    ];
    for (request, wanted) in cases {
        let error = talk.refused("bad_request", request.clone());
        assert!(error.starts_with(wanted), "{request}: {error}");
    }
    // Nothing was changed.
    assert_eq!(talk.done(json!({"do": "keys"})), json!({"keys": []}));
}

#[test]
fn unknown_command_lists_the_known_ones() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for name in ["", "SET", "set ", "quit", "state"] {
        let error = talk.refused("unknown_command", json!({"do": name, "anything": 1}));
        assert!(
            error.starts_with(&format!(
                "unknown request `{name}`; the requests are set, update, delete"
            )),
            "{error}"
        );
    }
}

#[test]
fn every_request_is_documented() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/LINE_PROTOCOL.md");
    let page = std::fs::read_to_string(path).unwrap();
    let error = Agent::start(&[]).connect().refused("bad_request", json!({}));
    for name in error.split_once("the requests are ").unwrap().1.split(", ") {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn too_large_keys_and_values_change_nothing() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "set", "key": "a", "value": 1}));
    let error =
        talk.refused("key_too_long", json!({"do": "set", "key": "ü".repeat(129), "value": 1}));
    assert!(
        error.starts_with("the key is 258 bytes long (the limit is 256); shorten it"),
        "{error}"
    );
    let error = talk.refused(
        "value_too_large",
        json!({"do": "set", "key": "a", "value": "v".repeat(65_536 - 2)}),
    );
    assert!(
        error.starts_with("the encoded value is 65537 bytes long (the limit is 65536)"),
        "{error}"
    );
    assert_eq!(
        talk.done(json!({"do": "find", "prefix": ""})),
        json!({"found": [{"peer": agent.peer, "name": agent.peer, "key": "a", "value": 1, "version": 2 + reserved()}]})
    );
}

#[test]
#[ignore = "slow"]
fn full_map_refuses_keys() {
    let most = 65_536 - reserved() as usize;
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let requests: String = (0..=most)
        .map(|n| format!("{{\"id\":{n},\"do\":\"set\",\"key\":\"{n:x}\",\"value\":0}}\n"))
        .collect();
    talk.send(requests);
    for n in 0..most {
        let reply = talk.reply();
        assert_eq!((&reply["id"], &reply["ok"]), (&json!(n), &json!(true)), "{reply}");
    }
    let error = refusal("map_full", &talk.reply());
    assert!(error.starts_with("the map is full (65536 keys"), "{error}");
    // Existing keys can still be changed, and a deleted key makes room for another one.
    talk.done(json!({"do": "set", "key": "0", "value": 1}));
    talk.done(json!({"do": "delete", "key": "1"}));
    talk.done(json!({"do": "set", "key": "new", "value": 0}));
    talk.refused("map_full", json!({"do": "set", "key": "newer", "value": 0}));
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"].as_array().unwrap().len(), most);
}

/// The only peer is paused and cannot acknowledge the leave.
#[test]
#[ignore = "slow"]
fn leave_without_confirmation_times_out() {
    let first = Agent::start(&[]);
    let mut second = Agent::join(&first, &["--set", "a=1"]);
    all_alive(&[&first, &second]);
    let (mut leaving, mut other) = (second.connect(), second.connect());
    first.process.pause();
    leaving.send("{\"id\":\"bye\",\"do\":\"leave\"}\n");
    until("it leaves", || {
        other.ask(json!({"do": "delete", "key": "b"}))["error"]["code"] == "stopped"
    });
    for request in
        [json!({"do": "set", "key": "a", "value": 2}), json!({"do": "delete", "key": "a"})]
    {
        assert_eq!(other.refused("stopped", request), "the node has stopped");
    }
    // Reading still works.
    assert_eq!(other.done(json!({"do": "get", "key": "a"}))["value"], 1);
    let reply = leaving.reply();
    assert_eq!(reply["id"], "bye");
    let error = refusal("leave_unconfirmed", &reply);
    assert!(error.contains("too few peers confirmed the leave within 5s"), "{error}");
    // The agent exits anyway.
    assert_eq!(second.stdio.event(json!({"event": "stopped"})), json!({"event": "stopped"}));
    assert_eq!(second.process.end().status, Some(0));
}

/// Other processes can still connect, and so can this one once it has closed a connection.
#[test]
fn too_many_connections_are_refused() {
    let knows_processes = cfg!(any(target_os = "linux", target_os = "macos"));
    if skip::without_descriptors() || skip::unless(knows_processes, "the process ids of clients") {
        return;
    }
    let agent = Agent::start(&[]);
    let mut talks: Vec<Conversation> = (0..MAX_CLIENTS).map(|_| agent.connect()).collect();
    for talk in &mut talks {
        talk.done(json!({"do": "keys"}));
    }
    let error = refusal("too_many_connections", &agent.connect().reply());
    assert_eq!(error, "this process has used up its share of the agent's connections; close one");
    agent.run(&["members"]).done();
    // Existing connections are still served.
    for talk in &mut talks {
        talk.done(json!({"do": "keys"}));
    }
    talks.pop();
    until("there is room", || {
        let mut stream = UnixStream::connect(&agent.control).unwrap();
        // The agent may have closed the connection already.
        let _ = stream.write_all(b"{\"do\":\"keys\"}\n");
        BufReader::new(stream).lines().next().unwrap().is_ok_and(|line| line.contains("\"ok\""))
    });
}

/// `requests` tests the codes `not_found`, `unknown_peer` and `alive`.
#[test]
fn error_has_only_a_code_and_a_message() {
    let agent = Agent::start(&[]);
    let mut reply = agent.connect().ask(json!({"id": 1, "do": "get", "key": "a"}));
    let message = reply["error"]["message"].take();
    assert_eq!(reply, json!({"id": 1, "error": {"code": "not_found", "message": null}}));
    assert_ne!(message, Value::Null);
}
