//! Topics, in the line protocol and on the command line.

use std::io::{BufRead, BufReader, Write, pipe};
use std::os::unix::net::UnixStream;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, LONG, Process, all_alive, program, until};

/// Publishes to topic `t`, retrying while it is rate limited.
fn publish(talk: &mut Conversation, value: impl Into<Value>) {
    let request = json!({"do": "publish", "topic": "t", "value": value.into()});
    until("the message is accepted", || {
        let reply = talk.ask(request.clone());
        assert!(reply["ok"] == true || reply["error"]["code"] == "overloaded", "{reply}");
        reply["ok"] == true
    });
}

fn subscribe(agent: &Agent) -> Conversation {
    let mut talk = agent.connect();
    talk.done(json!({"do": "subscribe", "topic": "t"}));
    talk
}

#[test]
fn message_reaches_every_subscriber_even_if_the_publisher_leaves() {
    let first = Agent::start(&["--name", "first"]);
    let second = Agent::join(&first, &[]);
    let subscribers = [&first, &second, &second].map(subscribe);
    first.run(&["publish", "other", "1"]).done();
    assert_eq!(first.run(&["publish", "t", "null"]).done(), "");
    let message = json!({
        "event": "message", "topic": "t", "peer": first.peer, "name": "first", "value": null
    });
    assert_eq!(first.terminate().status, Some(0));
    for mut subscriber in subscribers {
        assert_eq!(subscriber.next_event().as_ref(), Some(&message));
    }
    let mut talk = second.connect();
    talk.refused("invalid_topic", json!({"do": "subscribe", "topic": ""}));
    talk.refused("invalid_topic", json!({"do": "publish", "topic": "", "value": 1}));
    assert!(second.run(&["subscribe", ""]).failed().contains("topic"));
}

#[test]
fn waiting_message_honors_its_timeout_and_blocks_no_other_request() {
    let agent = Agent::start(&["--send-budget", "1400", "--interval", "1s"]);
    let peer = Agent::join(&agent, &[]);
    all_alive(&[&agent, &peer]);
    let mut talk = agent.connect();
    publish(&mut talk, "x".repeat(60_000));
    let message = |ms: u64| json!({"do": "publish", "topic": "t", "value": 0, "timeout_ms": ms});
    talk.refused("overloaded", message(50));
    talk.send(format!("{}\n", message(100_000)));
    talk.refused("overloaded", message(50));
    talk.done(json!({"do": "shared_set", "key": "k", "value": 1, "timeout_ms": 0}));
    talk.done(json!({"do": "shared_get", "key": "k", "timeout_ms": 0}));
}

#[test]
fn flood_of_messages_is_slowed_down_and_stays_in_order() {
    const COUNT: usize = 2_000;
    let first = Agent::start(&["--send-budget", "12000", "--interval", "1s"]);
    let _second = Agent::join(&first, &[]);
    let mut subscriber = subscribe(&first);
    let mut talk = first.connect();
    let message = |n| format!("{}\n", json!({"do": "publish", "topic": "t", "value": n}));
    talk.send((0..COUNT).map(message).collect::<String>());
    for _ in 0..COUNT {
        assert_eq!(talk.reply()["ok"], true);
    }
    for n in 0..COUNT {
        assert_eq!(subscriber.next_event().unwrap()["value"], n);
    }
}

#[test]
fn subscriptions_and_messages_wait_for_the_join() {
    let seed = free_address();
    let agent = Agent::start(&["--seed", &seed]);
    let mut resumed = agent.connect();
    resumed.done(json!({"do": "subscribe", "topic": "t", "resume": true}));
    let mut talk = agent.connect();
    talk.send("{\"id\":\"waits\",\"do\":\"subscribe\",\"topic\":\"t\"}\n");
    talk.refused(
        "not_joined",
        json!({"do": "publish", "topic": "t", "value": -1, "timeout_ms": 1}),
    );
    let mut publisher = agent.connect();
    for n in 0..50 {
        publisher.send(format!("{}\n", json!({"do": "publish", "topic": "t", "value": n})));
    }
    publisher.done(json!({"do": "health"}));
    let _seed = Agent::start(&["--bind", &seed]);
    assert_eq!(talk.reply(), json!({"id": "waits", "ok": true}));
    assert_eq!(resumed.next_event().unwrap(), json!({"event": "missed", "count": 0}));
    for n in 0..50 {
        assert_eq!(resumed.next_event().unwrap()["value"], n);
    }
}

#[test]
#[ignore = "slow"]
fn burst_after_an_interruption_arrives_in_full() {
    const MESSAGES: u32 = 4_000;
    let publisher = Agent::start(&[]);
    let agent = Agent::join(&publisher, &[]);
    all_alive(&[&publisher, &agent]);
    let mut subscriber = subscribe(&agent);
    agent.process.pause();
    let mut talk = publisher.connect();
    for n in 0..MESSAGES {
        publish(&mut talk, n);
    }
    agent.process.signal(Signal::CONT);
    for n in 0..MESSAGES {
        let line = subscriber.next_event().unwrap();
        assert_eq!(line["value"], n, "{line}");
    }
}

#[test]
#[ignore = "slow"]
fn slow_subscriber_is_told_exactly_how_many_messages_it_missed() {
    const MESSAGES: u64 = 30_000;
    // With this limit, a subscription holds 25,000 messages.
    let agent = Agent::start(&["--limits-keys", "100000"]);
    let mut stream = UnixStream::connect(&agent.control).unwrap();
    stream.set_read_timeout(Some(LONG)).unwrap();
    stream.write_all(b"{\"do\":\"subscribe\",\"topic\":\"t\"}\n").unwrap();
    let lines = BufReader::new(stream).lines();
    let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    assert_eq!(lines.next().unwrap()["ok"], true);
    let mut talk = agent.connect();
    for n in 0..MESSAGES {
        publish(&mut talk, n);
    }
    let mut next = 0;
    let mut missed = 0;
    while next < MESSAGES {
        let line = lines.next().unwrap();
        if let Some(count) = line["count"].as_u64() {
            missed += count;
            next += count;
        } else {
            assert_eq!(line["value"], next);
            next += 1;
        }
    }
    assert!(missed > 0);
}

#[test]
fn subscribe_prints_one_line_per_message_and_survives_a_restart() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let args = ["--control", control.to_str().unwrap()];
    let agent = Agent::start(&args);
    let plain = agent.start_command(&["subscribe", "t"]);
    let as_json = agent.start_command(&["subscribe", "t", "--json"]);
    let mut talk = agent.connect();
    until("both have subscribed", || {
        publish(&mut talk, "ready");
        !plain.lines.is_empty() && !as_json.lines.is_empty()
    });
    agent.crash();

    let agent = Agent::start(&args);
    until("it reports the restart", || plain.errors().contains("may have been missed"));
    let next = |process: &Process| loop {
        let line = process.next_line();
        if !line.contains("ready") {
            break line;
        }
    };
    assert_eq!(next(&as_json), r#"{"event":"missed","count":0}"#);
    agent.run(&["publish", "t", "two\nlines"]).done();
    agent.run(&["publish", "t", "[1, 2]"]).done();
    assert_eq!([next(&plain), next(&plain)], ["two\\nlines", "[1,2]"]);
    agent.run(&["publish", "t", r"C:\new"]).done();
    agent.run(&["publish", "t", r#"["C:\\new"]"#]).done();
    assert_eq!([next(&plain), next(&plain)], [r"C:\\new", r#"["C:\\new"]"#]);
    assert!(next(&as_json).ends_with(r#""value":"two\nlines"}"#));
}

#[test]
#[ignore = "slow"]
fn subscribe_reports_an_outage_while_it_lasts() {
    let lost = [Signal::KILL, Signal::STOP].map(|signal| {
        let agent = Agent::start(&[]);
        let subscriber = agent.start_command(&["subscribe", "t"]);
        until("it has subscribed", || {
            publish(&mut agent.connect(), "ready");
            !subscriber.lines.is_empty()
        });
        agent.process.signal(signal);
        (agent, subscriber)
    });
    for (_, subscriber) in &lost {
        until("it reports the outage", || subscriber.errors().contains("may have been missed"));
    }
}

/// For example with `| head -1`.
#[test]
fn subscribe_ends_when_its_reader_does() {
    let agent = Agent::start(&[]);
    let (reader, writer) = pipe().unwrap();
    let mut command = program(&["subscribe", "t", "--control", agent.control.to_str().unwrap()]);
    let process = Process::start(command.stdout(writer));
    drop(reader);
    process.end().done();
}
