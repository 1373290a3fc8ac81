//! Clients that take all they can get. Other clients are still served, and the agent recovers.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use super::{act, failure, next_call, result, send, serve};
use crate::harness::agent::{figure, threads};
use crate::harness::conversation::refusal;
use crate::harness::{Agent, skip, until};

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
    assert_eq!(other.done(json!({"do": "stats"}))["stats"]["service"]["call_errors"], 1);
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

/// One process gets half of the 258 MiB for messages and replies. A list counts in full, because it
/// keeps its values when the table no longer does.
#[test]
#[ignore = "slow"]
fn unread_lists_are_limited_and_never_copied() {
    const LIST_KB: usize = 8_000;
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for n in 0..800 {
        let key = format!("k/{n:03}");
        talk.done(json!({"do": "shared_set", "key": key, "value": "x".repeat(10_000)}));
        talk.done(json!({"do": "set", "key": key, "value": "x".repeat(10_000)}));
    }
    let peak_kb = || (!skip::without_proc()).then(|| figure(&agent, "status", "VmHWM:"));
    let before = peak_kb();
    let requests = ["shared_list", "shared_export", "find"].into_iter().cycle().take(60);
    let ask = |request| {
        let mut stream = UnixStream::connect(&agent.control).unwrap();
        writeln!(stream, "{}", json!({"do": request, "prefix": "k/"})).unwrap();
        BufReader::new(stream)
    };
    let mut first = ask("shared_list");
    first.fill_buf().unwrap();
    let mut others: Vec<_> = requests.map(ask).collect();
    for other in &mut others {
        other.fill_buf().unwrap();
    }
    assert!(talk.refused("overloaded", json!({"do": "shared_list"})).contains("unread results"));
    let after = peak_kb();
    assert!(after <= before.map(|kb| kb + 4 * LIST_KB), "{before:?} kB, then {after:?}");

    talk.done(json!({"do": "shared_set", "key": "k/799", "value": "later"}));
    let list: Value = serde_json::from_str(&first.lines().next().unwrap().unwrap()).unwrap();
    assert_eq!(list["entries"][799]["value"], "x".repeat(10_000));
    drop(others);
    until("the memory is free again", || talk.ask(json!({"do": "shared_list"}))["ok"] == true);
}

fn watching(agent: &Agent, request: &str) -> BufReader<UnixStream> {
    let mut stream = UnixStream::connect(&agent.control).unwrap();
    writeln!(stream, "{}", json!({"do": request, "prefix": "k/"})).unwrap();
    BufReader::new(stream)
}

#[test]
#[ignore = "slow"]
fn watchers_of_many_keys_take_little_memory() {
    if skip::without_proc() {
        return;
    }
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for n in 0..8_000 {
        talk.done(json!({"do": "shared_set", "key": format!("k/{n}"), "value": n}));
        talk.done(json!({"do": "set", "key": format!("k/{n}"), "value": n}));
    }
    let mut watchers = Vec::new();
    let mut memory_with_more = || {
        for request in ["shared_watch", "watch"].repeat(8) {
            let mut watcher = watching(&agent, request);
            assert!((&mut watcher).lines().any(|line| line.unwrap().contains("synced")));
            watchers.push(watcher);
        }
        figure(&agent, "status", "VmRSS:")
    };
    let before = memory_with_more();
    let each = memory_with_more().saturating_sub(before) / 16;
    assert!(each < 500, "{each} kB");
}

/// Each watcher keeps other values alive, 8 MB in all, and one process gets half of 258 MiB.
#[test]
#[ignore = "slow"]
fn old_values_that_stalled_watchers_keep_are_limited() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let mut write_all = |text: &str| {
        for n in 0..200 {
            let value = text.repeat(20_000);
            talk.done(json!({"do": "shared_set", "key": format!("k/{n}"), "value": value}));
        }
    };
    let mut watchers = Vec::new();
    for round in 0..24 {
        write_all(&format!("{round:02}"));
        let mut watcher = watching(&agent, "shared_watch");
        assert!((&mut watcher).lines().any(|line| line.unwrap().contains("added")));
        watchers.push(watcher);
    }
    write_all("bb");
    let is_closed = |watcher: &BufReader<UnixStream>| watcher.get_ref().write(b"\n").is_err();
    until("the budget has run out", || watchers.iter().any(is_closed));
    talk.done(json!({"do": "shared_list"}));

    let is_last = |line: &str| line.contains("k/199") && line.contains("bbb");
    let catches_up =
        |it: BufReader<UnixStream>| it.lines().map_while(Result::ok).any(|it| is_last(&it));
    assert!(watchers.into_iter().any(catches_up));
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
