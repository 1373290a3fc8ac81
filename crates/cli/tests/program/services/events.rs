//! Events about other members' services.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{knows, listen, serving};
use crate::harness::{Agent, all_alive, has, quoted, until};

/// The events appear in standard output, in subscriptions and in `events`.
#[test]
fn changes_of_services_are_reported() {
    let mut agent = Agent::start(&[]);
    let mut over_stdio = Agent::join(&agent, &["--stdio"]);
    all_alive(&[&agent, &over_stdio]);
    let mut subscriber = agent.connect();
    subscriber.done(json!({"do": "events", "prefix": "no key begins so"}));
    let watch = agent.start_command(&["events"]);
    until("it watches", || {
        agent.run(&["set", "a", "1"]).done();
        agent.run(&["delete", "a"]).done();
        watch.lines.try_recv().is_ok()
    });
    let server = serving(&["b:2=true", "a:1=true"], &["--seed", &agent.peer]);
    let mut readers = [&mut agent.stdio, &mut subscriber, &mut over_stdio.stdio];
    let (peer, addr) = (&server.peer, listen(&server));
    for talk in &mut readers {
        let event = talk.event(json!({"event": "service_offered"}));
        let wanted = json!({
            "event": "service_offered", "peer": peer, "name": peer, "addr": addr, "patterns": ["a:1", "b:2"]
        });
        assert_eq!(event.to_string(), wanted.to_string());
    }
    let mut program = server.connect();
    program.done(json!({"do": "serve", "pattern": "c:3"}));
    for talk in &mut readers {
        let event = talk.event(json!({"event": "service_changed"}));
        let wanted = json!({
            "event": "service_changed", "peer": peer, "name": peer, "addr": addr,
            "patterns": ["a:1", "b:2", "c:3"]
        });
        assert_eq!(event, wanted);
    }
    drop(program);
    let (peer, addr) = (peer.clone(), addr.to_owned());
    for talk in &mut readers {
        let event = talk.event(json!({"event": "service_changed"}));
        assert!(has(&event, &json!({"patterns": ["a:1", "b:2"]})), "{event}");
    }
    server.terminate();
    for talk in &mut readers {
        let event = talk.event(json!({"event": "service_withdrawn"}));
        let wanted = json!({
            "event": "service_withdrawn", "peer": peer, "name": peer, "addr": addr, "patterns": ["a:1", "b:2"]
        });
        assert_eq!(event, wanted);
    }
    agent.run(&["leave"]).done();
    let mut out = String::new();
    while !out.ends_with("\nstopped\n") {
        out += &(watch.next_line() + "\n");
    }
    assert!(out.contains(&format!("service_offered  {peer}  at {addr}  a:1  b:2\n")), "{out}");
    assert!(out.contains(&format!("service_withdrawn {peer}  at {addr}  a:1  b:2\n")), "{out}");
}

/// A seed answers within a millisecond, and reports its services.
#[test]
#[ignore = "slow"]
fn first_offer_is_not_missed() {
    let server = serving(&["a:1=true"], &[]);
    for _ in 0..20 {
        let mut agent = Agent::join(&server, &[]);
        agent.stdio.event(json!({"event": "service_offered", "peer": server.peer}));
        agent.run(&["leave"]).done();
        assert_eq!(agent.stdio.rest().last(), Some(&json!({"event": "stopped"})));
    }
}

#[test]
fn commands_run_for_events_about_services() {
    for names in ["service_offered,service_withdrawn", "all"] {
        let folder = TempDir::new().unwrap();
        let file = folder.path().join("events");
        let command = format!("cat >> {}", quoted(&file));
        let agent = Agent::start(&[
            "--on-event",
            &command,
            "--on-event-names",
            names,
            "--on-event-jobs",
            "1",
        ]);
        let server = serving(&["a:1=true"], &["--seed", &agent.peer]);
        knows(&agent, &server.peer, &["a:1"]);
        let (peer, addr) = (server.peer.clone(), listen(&server).to_owned());
        server.terminate();
        let events = || -> Vec<Value> {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            text.lines().map_while(|line| serde_json::from_str(line).ok()).collect()
        };
        until("the end of the service is reported", || {
            events().iter().any(|event| event["event"] == "service_withdrawn")
        });
        let events = events();
        let wanted = json!({"event": "service_offered", "peer": peer, "name": peer, "addr": addr, "patterns": ["a:1"]});
        assert!(events.contains(&wanted), "{events:#?}");
        if names != "all" {
            assert_eq!(events.len(), 2, "{events:#?}");
        }
    }
}
