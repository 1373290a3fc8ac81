//! The list of services, as a request and as a command.

use serde_json::{Value, json};

use super::{calling, knows, listen, listen_plain, result, serving};
use crate::harness::agent::free_address;
use crate::harness::{Agent, until};

fn services(agent: &Agent) -> Value {
    agent.connect().done(json!({"do": "services"}))["services"].take()
}

#[test]
fn services_are_listed() {
    let server = serving(&["role:a,cmd:b=true", "a:\"x y\"=true"], &[]);
    let caller = calling(&server, &["a:\"x y\"", "cmd:b,role:a"]);
    let offered = |is_self| {
        json!([{
            "peer": server.peer, "name": server.peer, "addr": listen(&server), "patterns": ["a:\"x y\"", "cmd:b,role:a"],
            "self": is_self
        }])
    };
    assert_eq!(services(&server).to_string(), offered(true).to_string());
    assert_eq!(services(&caller).to_string(), offered(false).to_string());
    let json: Value = serde_json::from_str(&caller.run(&["services", "--json"]).done()).unwrap();
    assert_eq!(json, json!({"ok": true, "services": offered(false)}));
    let (peer, addr) = (&server.peer, listen(&server));
    let width = |text: &str, heading: &str| " ".repeat(text.len() - heading.len());
    let heading =
        format!("NAME{}  ADDRESS{}  PATTERN", width(peer, "NAME"), width(addr, "ADDRESS"));
    assert_eq!(
        caller.run(&["services"]).done(),
        format!("{heading}\n{peer}  {addr}  a:\"x y\"\n{peer}  {addr}  cmd:b,role:a\n")
    );
    let out = server.run(&["services"]).done();
    assert!(out.lines().nth(1).unwrap().starts_with(&format!("{peer} *  {addr}  a:")), "{out}");
    // An agent without peers sees no services.
    let alone = Agent::start(&[]);
    assert_eq!(services(&alone), json!([]));
    assert_eq!(alone.run(&["services"]).done(), "NAME  ADDRESS  PATTERN\n");
}

/// They have no peer.
#[test]
fn outside_services_are_listed_and_called() {
    let outside = serving(&["role:a,cmd:x=echo '[\"x\"]'", "role:b=echo '[\"b\"]'"], &[]);
    let addr = listen_plain(&outside);
    let (one, other) = (format!("{addr}=role:a"), format!("{addr}=role:b"));
    let agent = Agent::start(&["--client", &one, "--client", &other]);
    assert_eq!(
        services(&agent),
        json!([{"addr": addr, "patterns": ["role:a", "role:b"], "self": false}])
    );
    let out = agent.run(&["services"]).done();
    assert_eq!(
        out.lines().nth(2).unwrap().split_whitespace().collect::<Vec<_>>(),
        ["-", addr, "role:b"]
    );
    let mut talk = agent.connect();
    assert_eq!(result(&mut talk, "role:a,cmd:x"), json!(["x"]));
    assert_eq!(result(&mut talk, "role:b"), json!(["b"]));
    // Only messages that match the pins are sent there. The outside service may still have no
    // action for them.
    talk.refused("act_not_found", json!({"do": "act", "message": "role:c"}));
    talk.refused("act_not_found", json!({"do": "act", "message": "role:a,cmd:y"}));
    assert_eq!(outside.connect().done(json!({"do": "stats"}))["stats"]["service"]["requests"], 3);
    outside.crash();
    // Until the agent has noticed, a call would go out on the old connection, and might have run.
    until("the connection is closed", || {
        talk.done(json!({"do": "stats"}))["stats"]["service"]["providers"][0]["connections"] == 0
    });
    talk.refused("unreachable", json!({"do": "act", "message": "role:b"}));
}

/// A restart on the same address replaces the list, even with an empty list.
#[test]
#[ignore = "slow"]
fn services_disappear_with_their_agents() {
    let watching = Agent::start(&[]);
    for crashes in [true, false] {
        let peer = free_address();
        let server = serving(&["a:1=true"], &["--bind", &peer, "--seed", &watching.peer]);
        knows(&watching, &peer, &["a:1"]);
        if crashes {
            server.crash()
        } else {
            drop(server.terminate())
        }
        until("it is not listed any more", || services(&watching) == json!([]));
        let again = Agent::join(
            &watching,
            &["--bind", &peer, "--listen", "127.0.0.1:0", "--serve", "b:2=true"],
        );
        knows(&watching, &peer, &["b:2"]);
        again.crash();
        let without = Agent::join(&watching, &["--bind", &peer]);
        until("it is not listed any more", || services(&watching) == json!([]));
        without.sees(&watching.peer, json!({"state": "alive"}));
    }
}

#[test]
fn service_address_can_be_advertised() {
    let start = |args: &[&str]| {
        let open = ["--allow-plaintext", "--listen", "0.0.0.0:0"];
        Agent::start(&[&open[..], &["--serve", "a:1=echo '[1]'"], args].concat())
    };
    let server = start(&["--service-advertise", "127.0.0.1:0"]);
    assert!(listen(&server).starts_with("0.0.0.0:"), "{}", server.ready);
    let port = listen(&server).rsplit_once(':').unwrap().1;
    let caller = calling(&server, &["a:1"]);
    assert_eq!(services(&caller)[0]["addr"], format!("127.0.0.1:{port}"));
    assert_eq!(result(&mut caller.connect(), "a:1"), json!([1]));
    // By default, the node's address is used.
    let server = start(&[]);
    assert!(services(&server)[0]["addr"].as_str().unwrap().starts_with("127.0.0.1:"));
}
