//! Clients that take all they can get. Other clients are still served, and the agent recovers.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use super::{act, failure, next_call, result, send, serve};
use crate::harness::agent::threads;
use crate::harness::conversation::refusal;
use crate::harness::{Agent, until};

/// The calls wait for a join that never happens.
#[test]
fn calls_per_connection_are_limited() {
    const LIMIT: usize = 1_024;
    let silent_seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let agent = Agent::start(&["--seed", &silent_seed.local_addr().unwrap().to_string()]);
    let mut talk = agent.connect();
    serve(&mut talk, "a:1");
    for n in 0..=LIMIT {
        send(&mut talk, n, act("b:2"));
    }
    let reply = talk.reply();
    assert_eq!((&reply["id"], &reply["error"]["not_run"]), (&json!(LIMIT), &json!(true)));
    assert_eq!(
        refusal("overloaded", &reply),
        "this connection already has 1024 calls in progress; wait for some to finish"
    );
    // Other connections can make calls, and so can the handlers of this one.
    let mut other = agent.connect();
    send(&mut other, 1, act("a:1"));
    let (number, _) = next_call(&mut talk);
    send(&mut talk, "nested", json!({"do": "act", "message": "a:1", "for_call": number}));
    next_call(&mut talk);
}

#[test]
fn waits_are_limited_and_end_with_their_connection() {
    const LIMIT: usize = 256;
    let agent = Agent::start(&[]);
    let mut other = agent.connect();
    other.done(json!({"do": "keys"}));
    let before = threads(&agent.process);
    let mut greedy = agent.connect();
    for n in 0..=LIMIT {
        send(&mut greedy, n, json!({"do": "wait_for", "message": "a:1", "timeout_ms": 3_600_000}));
    }
    let reply = greedy.reply();
    refusal("overloaded", &reply);
    assert_eq!((&reply["id"], &reply["error"]["not_run"]), (&json!(LIMIT), &json!(true)));
    other.done(json!({"do": "wait_joined"}));
    drop(greedy);
    // One stays for the next request.
    until("their threads have ended", || threads(&agent.process) <= before.map(|count| count + 1));
}

#[test]
fn calls_in_a_row_share_their_threads() {
    let agent = Agent::start(&[]);
    if threads(&agent.process).is_none() {
        return;
    }
    let mut talk = agent.connect();
    serve(&mut talk, "a:1");
    let mut seen = BTreeSet::new();
    for _ in 0..100 {
        send(&mut talk, "call", act("a:1"));
        let (call, _) = next_call(&mut talk);
        let tasks = fs::read_dir(format!("/proc/{}/task", agent.process.id())).unwrap();
        seen.extend(tasks.map(|task| task.unwrap().file_name()));
        send(&mut talk, "reply", json!({"do": "reply", "call": call, "result": {}}));
        talk.reply();
        talk.reply();
    }
    assert!(seen.len() < 50, "{} threads", seen.len());
}

/// One process gets half of the 258 MiB for messages and replies.
#[test]
#[ignore = "slow"]
fn unread_lists_are_limited() {
    // This is glibc's default on eight cores.
    let agent = Agent::start_after(&[], |command| _ = command.env("MALLOC_ARENA_MAX", "64"));
    let mut talk = agent.connect();
    for n in 0..800 {
        talk.done(json!({"do": "shared_set", "key": n.to_string(), "value": "x".repeat(10_000)}));
    }
    let unread = |_| {
        let mut stream = UnixStream::connect(&agent.control).unwrap();
        stream.write_all(b"{\"do\":\"shared_list\"}\n").unwrap();
        stream.read_exact(&mut [0]).unwrap();
        stream
    };
    let streams: Vec<UnixStream> = (0..17).map(unread).collect();
    assert!(talk.refused("overloaded", json!({"do": "shared_list"})).contains("unread results"));
    talk.done(json!({"do": "shared_get", "key": "1"}));
    let resident_pages = || {
        let sizes = fs::read_to_string(format!("/proc/{}/statm", agent.process.id())).ok()?;
        sizes.split(' ').nth(1)?.parse::<usize>().ok()
    };
    let before = resident_pages();
    let _refused: Vec<UnixStream> = (0..30).map(unread).collect();
    // Each thread still keeps the memory of the entries, but not of their text.
    assert!(resident_pages() <= before.map(|pages| pages * 11 / 5), "refused lists were formatted");
    drop(streams);
    until("the memory is free again", || talk.ask(json!({"do": "shared_list"}))["ok"] == true);
}

/// One process gets half of the 258 MiB for lines that are being read.
#[test]
#[ignore = "slow"]
fn unfinished_lines_are_limited() {
    let agent = Agent::start(&[]);
    let spaces = " ".repeat(8 << 20);
    let unfinished = |_| {
        let mut stream = UnixStream::connect(&agent.control).unwrap();
        stream.write_all(spaces.as_bytes()).unwrap();
        stream
    };
    let streams: Vec<UnixStream> = (0..16).map(unfinished).collect();
    let mut talk = agent.connect();
    let long = format!("{{\"id\":1,\"do\":\"keys\"{spaces}}}\n");
    talk.send(&long);
    let reply = talk.reply();
    assert_eq!(reply["id"], 1);
    assert!(refusal("overloaded", &reply).contains("bytes of unfinished lines"), "{reply}");
    assert_eq!(result(&mut talk, json!({"a": 1, "default$": [1]})), json!([1]));
    drop(streams);
    until("the memory is free again", || {
        talk.send(&long);
        talk.reply()["ok"] == true
    });
}

#[test]
fn calls_that_the_agent_refuses_have_not_run() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let reply = talk.ask(json!({"do": "act", "message": "a:1", "timeout": 5}));
    refusal("bad_request", &reply);
    assert_eq!(reply["error"]["not_run"], Value::Bool(true));
    assert_eq!(failure(&mut talk, "a:1").0, "act_not_found");
}
