//! Idle clients cost the agent no wakeups, and their threads end when they disconnect.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Agent, skip, until};

const HOUR_MS: u64 = 3_600_000;

/// Returns the context switches of each thread that works for a client.
fn context_switches(agent: &Agent) -> BTreeMap<String, u64> {
    let mut threads = BTreeMap::new();
    for task in fs::read_dir(format!("/proc/{}/task", agent.process.id())).unwrap().flatten() {
        let status = fs::read_to_string(task.path().join("status")).unwrap_or_default();
        let fields: BTreeMap<_, _> =
            status.lines().filter_map(|line| line.split_once(":\t")).collect();
        if let Some(&name @ ("client" | "events" | "grapevine-task" | "calls")) = fields.get("Name")
        {
            let counts = fields.iter().filter(|(field, _)| field.ends_with("ctxt_switches"));
            let total = counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum();
            threads.insert(format!("{name} {}", fields["Pid"]), total);
        }
    }
    threads
}

fn expect_asleep(agent: &Agent, threads: usize) {
    until(&format!("{threads} threads sleep"), || {
        let before = context_switches(agent);
        thread::sleep(Duration::from_millis(600));
        before.len() == threads && before == context_switches(agent)
    });
}

fn send(agent: &Agent, request: &Value) -> UnixStream {
    let mut stream = UnixStream::connect(&agent.control).unwrap();
    stream.write_all(format!("{request}\n").as_bytes()).unwrap();
    stream
}

/// Opens every kind of stream, and sends these requests, which have to wait.
fn check_idle(agent: &Agent, held: &[Value]) {
    let mut clients = vec![send(agent, &json!({"do": "serve", "pattern": "cmd:idle"}))];
    clients.push(send(agent, &json!({"do": "shared_copy", "prefixes": ["a/", "b/"]})));
    for resume in [false, true] {
        for name in ["events", "watch", "shared_watch"] {
            clients.push(send(agent, &json!({"do": name, "prefix": "", "resume": resume})));
        }
        clients.push(send(agent, &json!({"do": "subscribe", "topic": "t", "resume": resume})));
    }
    let streams = clients.len();
    for mut request in held.iter().cloned() {
        request["timeout_ms"] = HOUR_MS.into();
        let half_closed = send(agent, &request);
        half_closed.shutdown(Shutdown::Write).unwrap();
        clients.extend([half_closed, send(agent, &request)]);
    }
    expect_asleep(agent, 2 * clients.len());
    for kept in (0..=streams).rev() {
        clients.truncate(kept);
        // One thread stays for the next request that waits.
        until("their threads end", || context_switches(agent).len() == 2 * kept + 1);
    }
}

#[test]
fn clients_of_a_joined_agent_cause_no_wakeups() {
    if skip::without_proc() {
        return;
    }
    let agent = Agent::start(&[]);
    // With a failed peer, a write waits for a copy in vain.
    let other = Agent::join(&agent, &[]);
    agent.sees(&other.peer, json!({"state": "alive"}));
    other.crash();
    let held = [
        json!({"do": "wait_for", "message": "cmd:missing"}),
        json!({"do": "shared_set", "key": "k", "value": 1, "wait": true}),
    ];
    check_idle(&agent, &held);
}

#[test]
fn clients_of_a_joining_agent_cause_no_wakeups() {
    if skip::without_proc() {
        return;
    }
    let held = [
        json!({"do": "wait_joined"}),
        json!({"do": "find", "prefix": ""}),
        json!({"do": "ping", "peer": "web"}),
        json!({"do": "shared_get", "key": "k"}),
        json!({"do": "publish", "topic": "t", "value": 1}),
    ];
    check_idle(&Agent::start(&["--seed", "127.0.0.1:1"]), &held);
}

#[test]
fn waiting_calls_and_draining_workers_cause_no_wakeups() {
    if skip::without_proc() {
        return;
    }
    let agent = Agent::start(&["--seed", "127.0.0.1:1"]);
    let act = json!({"do": "act", "message": "cmd:slow", "timeout_ms": HOUR_MS});
    let _caller = send(&agent, &act);
    expect_asleep(&agent, 2);

    let mut worker = agent.connect();
    worker.done(json!({"do": "serve", "pattern": "cmd:slow"}));
    let call = worker.event(json!({"event": "call"}));
    worker.send(format!("{}\n", json!({"do": "withdraw", "timeout_ms": HOUR_MS})));
    expect_asleep(&agent, 5);

    worker.send(format!("{}\n", json!({"do": "reply", "call": call["call"]})));
    assert!([worker.reply(), worker.reply()].iter().any(|reply| reply["waiting"] == 0));
}

#[test]
fn main_thread_sleeps_once_the_agent_is_ready() {
    if skip::without_proc() {
        return;
    }
    let agent = Agent::start(&[]);
    agent.run(&["wait-joined"]).done();
    let stat = format!("/proc/{0}/task/{0}/stat", agent.process.id());
    until("it sleeps", || fs::read_to_string(&stat).unwrap().contains(") S "));
}
