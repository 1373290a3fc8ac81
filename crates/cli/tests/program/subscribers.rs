//! Clients that subscribe to events: which ones they receive, when a subscription begins, and what
//! happens to slow clients.

use std::io::{BufRead, BufReader, ErrorKind, Write, pipe};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::agent::{agent_command, threads};
use crate::harness::{Agent, Conversation, LONG, Process, has, reserved, until};

fn set(talk: &mut Conversation, key: &str, value: impl Into<Value>) {
    talk.done(json!({"do": "set", "key": key, "value": value.into()}));
}

/// The keys in the next events, up to this one.
fn keys_until(talk: &mut Conversation, last: &str) -> Vec<String> {
    let mut keys = Vec::new();
    while keys.last().is_none_or(|key| key != last) {
        let event = talk.next_event().expect("an event, not the end");
        if event["event"] != "ready" {
            keys.push(event["key"].as_str().unwrap_or_else(|| panic!("{event}")).to_owned());
        }
    }
    keys
}

/// A control connection starts without events, standard output with all of them.
#[test]
fn events_start_with_a_subscription() {
    let mut agent = Agent::start(&["--stdio"]);
    let mut talk = agent.connect();
    set(&mut talk, "a", 1);
    talk.done(json!({"do": "events"}));
    set(&mut talk, "b", 2);
    let mut keys = keys_until(&mut talk, "b");
    keys.dedup();
    assert_eq!(keys, ["a", "b"], "the state comes first");
    assert_eq!(keys_until(&mut agent.stdio, "b"), ["a", "b"]);
}

/// Another client changes a key immediately after the reply.
#[test]
#[ignore = "slow"]
fn no_event_is_lost_after_the_reply() {
    let agent = Agent::start(&[]);
    let mut other = agent.connect();
    for n in 0..200 {
        let mut talk = agent.connect();
        talk.done(json!({"do": "events"}));
        set(&mut other, "k", n);
        talk.event(json!({"key": "k", "value": n}));
    }
}

#[test]
fn prefix_selects_events_about_keys() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "events", "prefix": "a/"}));
    for key in ["b", "a", "a/1", "", "ba/", "a/", "a/2"] {
        set(&mut talk, key, 1);
    }
    talk.done(json!({"do": "delete", "key": "b"}));
    talk.done(json!({"do": "delete", "key": "a/2"}));
    assert_eq!(keys_until(&mut talk, "a/2"), ["a/1", "a/", "a/2"]);
    assert!(has(&talk.next_event().unwrap(), &json!({"event": "delete", "key": "a/2"})));
    // Events that are not about keys are sent regardless of the prefix.
    let other = Agent::join(&agent, &["--set", "b=1", "--set", "a/3=1"]);
    let events: Vec<Value> =
        std::iter::from_fn(|| talk.next_event().filter(|event| event["key"] != "a/3")).collect();
    let names: Vec<&str> = events.iter().map(|event| event["event"].as_str().unwrap()).collect();
    assert_eq!(names.iter().filter(|name| **name == "update").count(), 0, "{events:?}");
    assert!(
        names.contains(&"new_peer") && events.iter().any(|event| event["peer"] == other.peer),
        "{events:?}"
    );
}

/// After the reply, no event arrives that matches only the old subscription.
#[test]
#[ignore = "slow"]
fn second_subscription_replaces_the_first() {
    let agent = Agent::start(&["--stdio"]);
    let mut other = agent.connect();
    let mut talk = agent.connect();
    for round in 0..50 {
        let (old, new) = [("a/", "b/"), ("b/", "a/")][round % 2];
        talk.done(json!({"do": "events", "prefix": old}));
        // Pipelined, so that many events are in flight when the next request is read.
        let requests: Vec<String> = (0..40)
            .map(|n| {
                json!({"id": n, "do": "set", "key": format!("{old}{n}"), "value": round})
                    .to_string()
                    + "\n"
            })
            .collect();
        other.send(requests.concat());
        talk.done(json!({"do": "events", "prefix": new}));
        talk.forget_waiting();
        for _ in 0..40 {
            other.reply();
        }
        set(&mut other, &format!("{old}end"), round);
        set(&mut other, &format!("{new}z{round}"), round);
        let keys = keys_until(&mut talk, &format!("{new}z{round}"));
        assert!(keys.iter().all(|key| key.starts_with(new)), "{keys:?}");
    }
}

/// Standard output starts with all events.
#[test]
fn subscription_limits_events_on_standard_output() {
    let mut agent = Agent::start(&["--stdio"]);
    set(&mut agent.stdio, "a", 1);
    agent.stdio.done(json!({"do": "events", "prefix": "b"}));
    agent.stdio.forget_waiting();
    set(&mut agent.stdio, "a", 2);
    set(&mut agent.stdio, "b", 3);
    assert_eq!(keys_until(&mut agent.stdio, "b"), ["b"]);
    // The last event is sent regardless of the prefix.
    agent.stdio.done(json!({"do": "leave"}));
    assert_eq!(agent.stdio.rest(), [json!({"event": "stopped"})]);
    assert_eq!(agent.process.end().status, Some(0));
}

/// The next line for a slow client.
fn line(reader: &mut BufReader<UnixStream>) -> Value {
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"))
}

/// A connection that is read only on demand.
fn slow(agent: &Agent) -> BufReader<UnixStream> {
    let stream = UnixStream::connect(&agent.control).unwrap();
    stream.set_read_timeout(Some(LONG)).unwrap();
    stream.set_write_timeout(Some(LONG)).unwrap();
    BufReader::new(stream)
}

/// The received events and the missed ones add up to all changes.
#[test]
#[ignore = "slow"]
fn slow_subscriber_receives_the_number_of_missed_events() {
    const CHANGES: u64 = 4_000;
    let agent = Agent::start(&[]);
    let mut subscriber = slow(&agent);
    subscriber.get_mut().write_all(b"{\"do\":\"events\"}\n").unwrap();
    assert_eq!(line(&mut subscriber), json!({"id": null, "ok": true}));
    let mut talk = agent.connect();
    let filling = "x".repeat(2_000);
    for n in 1..=CHANGES {
        set(&mut talk, "k", format!("{n} {filling}"));
    }
    let (mut received, mut missed, mut versions) = (0, 0, vec![1]);
    while *versions.last().unwrap() < CHANGES + 1 + reserved() {
        let event = line(&mut subscriber);
        match event["event"].as_str().unwrap() {
            "missed" => {
                assert_eq!(event.as_object().unwrap().len(), 2, "{event}");
                missed += event["count"].as_u64().unwrap();
            }
            "ready" => {}
            name => {
                assert_eq!(name, "update");
                received += 1;
                versions.push(event["version"].as_u64().unwrap());
            }
        }
    }
    assert!(missed > 0, "{received} were received");
    // The state that follows each `missed` may repeat an update.
    assert!((CHANGES..CHANGES + 10).contains(&(received + missed)), "{received} + {missed}");
    let stats = talk.done(json!({"do": "stats"}));
    assert!(stats["stats"]["events_missed"].as_u64().unwrap() >= missed, "{stats}");
}

/// The clients send requests without reading the replies. Their threads end with the connections.
#[test]
#[ignore = "slow"]
fn clients_that_never_read_do_not_delay_others() {
    let agent = Agent::start(&["--set", &format!("large={}", "x".repeat(2_000))]);
    let mut talk = agent.connect();
    set(&mut talk, "warm-up", 1);
    let before = threads(&agent.process);
    let mut silent: Vec<UnixStream> = (0..5).map(|_| slow(&agent).into_inner()).collect();
    for stream in &mut silent {
        stream.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
        stream.write_all(b"{\"do\":\"events\"}\n").unwrap();
        let error =
            std::iter::repeat_with(|| stream.write_all(b"{\"do\":\"find\",\"prefix\":\"\"}\n"))
                .find_map(Result::err)
                .unwrap();
        assert!(matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{error}");
    }
    for n in 0..100 {
        set(&mut talk, "k", n);
    }
    assert_eq!(agent.run(&["get", "k"]).done(), "99\n");
    drop(silent);
    until("their threads have ended", || before.is_none() || threads(&agent.process) <= before);
}

#[test]
fn client_that_never_reads_does_not_delay_the_end() {
    let agent = Agent::start(&["--set", &format!("large={}", "x".repeat(60_000))]);
    let mut silent = slow(&agent).into_inner();
    silent.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
    let asked = std::iter::repeat_with(|| silent.write_all(b"{\"do\":\"find\",\"prefix\":\"\"}\n"))
        .find_map(Result::err);
    assert!(asked.is_some());
    assert_eq!(agent.terminate().status, Some(0));
}

/// A reader that continues later learns how many events it missed.
#[test]
#[ignore = "slow"]
fn unread_output_does_not_delay_clients() {
    const CHANGES: u64 = 3_000;
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let (reader, writer) = pipe().unwrap();
    let mut command = agent_command(&["--json"]);
    let process = Process::start(command.arg("--control").arg(&control).stdout(writer));
    drop(command);
    until("it serves", || UnixStream::connect(&control).is_ok());
    let mut talk = Conversation::over_socket(&control);
    let filling = "x".repeat(200);
    for n in 1..=CHANGES {
        set(&mut talk, "k", format!("{n} {filling}"));
    }
    let mut lines = BufReader::new(reader)
        .lines()
        .map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    assert_eq!(lines.next().unwrap()["event"], "started");
    assert_eq!(lines.next().unwrap()["event"], "ready");
    let (mut received, mut missed) = (0, 0);
    for event in lines.by_ref() {
        match event["event"].as_str().unwrap() {
            "missed" => missed += event["count"].as_u64().unwrap(),
            _ => received += 1,
        }
        if event["version"] == CHANGES + 1 + reserved() {
            break;
        }
    }
    assert!(missed > 0, "{received} were received");
    assert_eq!(received + missed, CHANGES);
    process.signal(Signal::TERM);
    assert_eq!(lines.last(), Some(json!({"event": "stopped"})));
    assert_eq!(process.end().status, Some(0));
}

#[test]
fn watch_follows_the_entries_of_live_members() {
    let first = Agent::start(&[]);
    let second = Agent::join(&first, &["--set", "web=1", "--set", "other=1"]);
    let mut talk = first.connect();
    talk.done(json!({"do": "watch", "prefix": "web"}));
    let peer = second.peer.clone();
    let mut expect = |change: &str, value: u8| {
        let line = talk.event(json!({"event": "change"}));
        let wanted = json!({"event": "change", "change": change, "peer": peer, "key": "web", "value": value});
        assert!(has(&line, &wanted), "{line}");
    };
    expect("added", 1);
    set(&mut second.connect(), "web", 2);
    expect("updated", 2);
    second.crash();
    expect("removed", 2);
}
