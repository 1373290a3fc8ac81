//! Every line protocol event with its fields, as printed by agents and as sent to clients.

use std::time::SystemTime;

use serde_json::{Value, json};

use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, all_alive, is_keyed, reserved, until};

/// A line's field names, in order.
fn fields(line: &Value) -> Vec<&str> {
    line.as_object().unwrap().keys().map(String::as_str).collect()
}

/// A client that has subscribed to all events.
fn followed(agent: &Agent) -> Conversation {
    let mut talk = agent.connect();
    assert_eq!(talk.done(json!({"do": "events"})), json!({}));
    talk
}

#[test]
fn ready_comes_first() {
    let agent = Agent::start(&["--cluster", "blue"]);
    let ready = json!({
        "event": "started", "peer": agent.peer, "name": agent.peer, "generation": agent.generation(), "cluster": "blue",
        "control": agent.control
    });
    assert_eq!(agent.ready, ready);
    assert!(agent.peer.starts_with("127.0.0.1:") && !agent.peer.ends_with(":0"), "{ready}");
    // Milliseconds since the Unix epoch.
    let now =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis()
            as u64;
    assert!((now - 600_000..=now).contains(&agent.generation()), "{ready}");
}

#[test]
fn joining_and_leaving_are_reported() {
    let mut first = Agent::start(&[]);
    let mut client = followed(&first);
    let mut second = Agent::join(&first, &[]);
    let (peer, generation) = (second.peer.clone(), second.generation());
    // Both agents see each other. Clients and standard output receive the same events.
    let seen = second.stdio.event(json!({"event": "peer_alive", "peer": first.peer}));
    assert_eq!(
        seen,
        json!({"event": "peer_alive", "peer": first.peer, "name": first.peer, "generation": first.generation()})
    );
    for talk in [&mut first.stdio, &mut client] {
        let event = talk.event(json!({"event": "new_peer"}));
        assert_eq!(event, json!({"event": "new_peer", "peer": peer, "generation": generation}));
        talk.event(json!({"event": "peer_alive", "name": peer, "generation": generation}));
    }
    second.terminate();
    for talk in [&mut first.stdio, &mut client] {
        let event = talk.event(json!({"event": "peer_left"}));
        assert_eq!(
            event,
            json!({"event": "peer_left", "peer": peer, "name": peer, "generation": generation})
        );
    }
}

#[test]
fn failure_and_return_are_reported() {
    let mut first = Agent::start(&[]);
    let mut client = followed(&first);
    let second = Agent::join(&first, &["--bind", &free_address()]);
    all_alive(&[&first, &second]);
    let (peer, generation) = (second.peer.clone(), second.generation());
    second.crash();
    for talk in [&mut first.stdio, &mut client] {
        let event = talk.event(json!({"event": "peer_failed"}));
        assert_eq!(fields(&event), ["event", "peer", "name", "generation"]);
        assert_eq!((&event["peer"], &event["generation"]), (&json!(peer), &json!(generation)));
    }
    first.run(&["forget", &peer]).done();
    for talk in [&mut first.stdio, &mut client] {
        let event = talk.event(json!({"event": "peer_forgotten"}));
        assert_eq!(
            event,
            json!({"event": "peer_forgotten", "peer": peer, "name": peer, "generation": generation})
        );
    }
    let again = Agent::join(&first, &["--bind", &peer]);
    for talk in [&mut first.stdio, &mut client] {
        let event = talk.event(json!({"event": "peer_alive"}));
        assert_eq!(
            (&event["peer"], &event["generation"]),
            (&json!(peer), &json!(again.generation()))
        );
    }
    assert!(again.generation() > generation);
}

/// Checks the agent's own map and a peer's copy of it, with and without a TTL.
#[test]
fn updates_deletions_and_expiry_are_reported() {
    let mut first = Agent::start(&[]);
    let mut second = Agent::join(&first, &[]);
    all_alive(&[&first, &second]);
    let (mut own, mut others) = (followed(&first), followed(&second));
    let (peer, generation) = (first.peer.clone(), first.generation());
    let mut readers = [&mut own, &mut others, &mut first.stdio, &mut second.stdio];

    let mut talk = Conversation::over_socket(&first.control);
    let value = json!({"z": [1, null, "ü\u{1b}"], "a": 1.5});
    talk.done(json!({"do": "set", "key": "k", "value": value}));
    let update = json!({
        "event": "update", "peer": peer, "name": peer, "generation": generation, "key": "k", "value": value,
        "version": 2 + reserved()
    });
    for reader in &mut readers {
        assert_eq!(reader.event(json!({"event": "update"})).to_string(), update.to_string());
    }
    talk.done(json!({"do": "delete", "key": "k"}));
    for reader in &mut readers {
        let event = reader.event(json!({"event": "delete"}));
        assert_eq!(
            event,
            json!({
                "event": "delete", "peer": peer, "name": peer, "generation": generation, "key": "k", "version": 3 + reserved()
            })
        );
    }
    talk.done(json!({"do": "set", "key": "lock", "value": 1, "ttl_ms": 2_000}));
    for reader in &mut readers {
        let event = reader.event(json!({"event": "update"}));
        assert_eq!(
            fields(&event),
            ["event", "peer", "name", "generation", "key", "value", "version", "ttl_ms"]
        );
        assert!((1..=2_000).contains(&event["ttl_ms"].as_u64().unwrap()), "{event}");
    }
    for reader in &mut readers {
        let event = reader.event(json!({"event": "expire"}));
        assert_eq!(
            event,
            json!({
                "event": "expire", "peer": peer, "name": peer, "generation": generation, "key": "lock",
                "value": 1, "version": 4 + reserved()
            })
        );
    }
}

#[test]
fn initial_keys_are_reported_to_peers() {
    let mut first = Agent::start(&[]);
    let second =
        Agent::join(&first, &["--set", "a={\"x\":1}", "--set", "b=text", "--set", "c=d=e"]);
    for (key, value) in [("a", json!({"x": 1})), ("b", json!("text")), ("c", json!("d=e"))] {
        let update = first.stdio.event(json!({"event": "update", "peer": second.peer, "key": key}));
        assert_eq!(update["value"], value);
    }
}

#[test]
fn wrong_cluster_is_reported() {
    let mut blue = Agent::start(&["--cluster", "blue"]);
    let mut client = followed(&blue);
    let mut green = Agent::join(&blue, &["--cluster", "green"]);
    if is_keyed() {
        // With encryption, nodes in different clusters cannot read each other's names.
        let mut talk = blue.connect();
        until("a datagram of the other cluster is refused", || {
            talk.done(json!({"do": "stats"}))["stats"]["refused"]["authentication_failed"].as_u64()
                > Some(0)
        });
        assert_eq!(talk.members().len(), 1);
        return;
    }
    for (reader, addr, cluster) in [
        (&mut blue.stdio, &green.peer, "green"),
        (&mut client, &green.peer, "green"),
        (&mut green.stdio, &blue.peer, "blue"),
    ] {
        let event = reader.event(json!({"event": "wrong_cluster"}));
        assert_eq!(event, json!({"event": "wrong_cluster", "addr": addr, "cluster": cluster}));
    }
    // Neither agent lists the other.
    assert_eq!(blue.connect().members().len(), 1);
    assert_eq!(green.connect().members().len(), 1);
    let stats = blue.connect().done(json!({"do": "stats"}));
    assert!(stats["stats"]["refused"]["wrong_cluster"].as_u64().unwrap() > 0, "{stats}");
}

/// Each agent refutes the other one once, and then reports the conflict.
#[test]
fn address_conflict_is_reported() {
    let seed = Agent::start(&[]);
    let mut one = Agent::join(&seed, &[]);
    // Agents that start in the same millisecond may be indistinguishable until one of them writes.
    let milliseconds = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    let ready = milliseconds();
    until("the clock has moved on", || milliseconds() > ready);
    let mut other = Agent::join(&seed, &["--advertise", &one.peer]);
    assert_eq!(other.peer, one.peer);
    let mut conflict = None;
    until("one of them notices", || {
        for agent in [&mut one, &mut other] {
            while let Some(event) = agent.stdio.waiting_event() {
                conflict = conflict
                    .take()
                    .or(Some(event).filter(|event| event["event"] == "address_conflict"));
            }
        }
        conflict.is_some()
    });
    let event = conflict.unwrap();
    assert_eq!(fields(&event), ["event", "addr", "generation"]);
    assert!(event["generation"].is_u64(), "{event}");
    assert_eq!(event["addr"], seed.peer, "the member that reported it");
}

#[test]
fn stopped_comes_last() {
    let mut agent = Agent::start(&[]);
    let mut clients: Vec<Conversation> = (0..10).map(|_| followed(&agent)).collect();
    agent.connect().done(json!({"do": "leave"}));
    for talk in clients.iter_mut().chain([&mut agent.stdio]) {
        assert_eq!(talk.rest().last(), Some(&json!({"event": "stopped"})));
    }
    assert_eq!(agent.process.end().status, Some(0));
}
