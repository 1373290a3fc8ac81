//! Many agents, and many clients of one agent.

use std::thread;

use serde_json::json;

use crate::harness::{Agent, all_alive, reserved, until};

const AGENTS: usize = 20;
const CLIENTS: usize = 20;

#[test]
#[ignore = "slow"]
fn twenty_agents_join_through_one_seed() {
    // Tolerate more silence, because 20 agents start together on a busy machine.
    let options = ["--interval", "200ms", "--detector-tolerance", "50"];
    let seed = Agent::start(&[&options[..], &["--set", "number=0"]].concat());
    let mut agents: Vec<Agent> = (1..AGENTS)
        .map(|number| {
            Agent::join(&seed, &[&options[..], &["--set", &format!("number={number}")]].concat())
        })
        .collect();
    agents.insert(0, seed);
    all_alive(&agents.iter().collect::<Vec<_>>());
    // Every agent has every other agent's map.
    for agent in &agents {
        let mut talk = agent.connect();
        for (number, other) in agents.iter().enumerate() {
            let request = json!({"do": "get", "peer": other.peer, "key": "number"});
            until("the number is read", || talk.ask(request.clone())["value"] == number);
        }
    }
    // One agent leaves, and all of its peers find out.
    let last = agents.pop().unwrap();
    let peer = last.peer.clone();
    last.run(&["leave"]).done();
    for agent in &agents {
        agent.sees(&peer, json!({"state": "left"}));
    }
}

/// Each client sets and reads its own keys, first one by one and then pipelined.
#[test]
fn twenty_clients_receive_their_own_replies() {
    let agent = Agent::start(&[]);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let mut talk = agent.connect();
            scope.spawn(move || {
                for n in 0..50 {
                    let (key, value) =
                        (format!("{client}/{}", n % 7), format!("{client} wrote {n}"));
                    talk.done(json!({
                        "id": [client, n, "set"], "do": "set", "key": key, "value": value
                    }));
                    let read = talk.done(json!({
                        "id": [client, n, "get"], "do": "get", "key": key
                    }));
                    assert_eq!(read["value"], value);
                }
                let request = |n: usize| {
                    json!({
                        "id": [client, n], "do": "set", "key": format!("{client}/last"), "value": n
                    })
                    .to_string()
                        + "\n"
                };
                talk.send((0..200).map(request).collect::<String>());
                let mut version = 0;
                for n in 0..200 {
                    let reply = talk.reply();
                    assert_eq!(reply["id"], json!([client, n]));
                    assert!(reply["version"].as_u64().unwrap() > version, "{reply}");
                    version = reply["version"].as_u64().unwrap();
                }
            });
        }
    });
    let entries = agent.connect().entries(&agent.peer);
    assert_eq!(entries.len(), CLIENTS * 8);
    for client in 0..CLIENTS {
        assert_eq!(entries[&format!("{client}/last")]["value"], 199);
    }
}

#[test]
fn twenty_subscribers_receive_the_same_events() {
    let agent = Agent::start(&[]);
    let mut subscribers: Vec<_> = (0..CLIENTS).map(|_| agent.connect()).collect();
    for subscriber in &mut subscribers {
        subscriber.done(json!({"do": "events"}));
        subscriber.event(json!({"event": "ready"}));
    }
    let mut talk = agent.connect();
    for n in 0..300 {
        talk.done(json!({"do": "set", "key": format!("k{}", n % 10), "value": n}));
    }
    for subscriber in &mut subscribers {
        for n in 0..300 {
            let event = subscriber.next_event().unwrap();
            assert_eq!(
                (&event["event"], &event["value"], &event["version"]),
                (&json!("update"), &json!(n), &json!(n + 2 + reserved()))
            );
        }
    }
}
