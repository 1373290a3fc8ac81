//! The commands that print a stream, across agent restarts and while nothing happens.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Host, says};
use crate::harness::{Process, until};

/// The next changes that a watch prints, sorted.
fn changes(watch: &Process, count: usize) -> Vec<String> {
    let next = |_| {
        let line: Value = serde_json::from_str(&watch.next_line()).unwrap();
        format!("{} {}", line["change"], line["key"]).replace('"', "")
    };
    let mut changes: Vec<String> = (0..count).map(next).collect();
    changes.sort();
    changes
}

#[test]
#[ignore = "slow"]
fn watches_report_exactly_what_changed_while_the_agent_was_down() {
    let seed = Host::running("seed", None);
    let mut host = Host::running("web", Some(&seed));
    let mut talk = seed.connect();
    let mut write = |key: &str, value: &str, ttl_ms: Option<u64>| {
        for request in ["set", "shared_set"] {
            talk.done(json!({"do": request, "key": key, "value": value, "ttl_ms": ttl_ms}));
        }
    };
    // As JSON, these don't fit in one `known` request.
    let large = "\u{1}".repeat(45_000);
    for (key, value) in [("large/1", &*large), ("large/2", &large), ("changed", ""), ("0", "")] {
        write(key, value, None);
    }
    let watches = [host.start(&["watch", "--json"]), host.start(&["shared", "watch", "--json"])];
    for watch in &watches {
        changes(watch, 4);
    }
    for (signal, old, new) in [(Signal::TERM, "0", "1"), (Signal::KILL, "1", "2")] {
        host.stop_agent(signal);
        write(old, "", Some(0));
        write(new, "", None);
        write("changed", new, None);
        host.start_agent();
        for watch in &watches {
            let expected = format!("added {new}, removed {old}, updated changed");
            assert_eq!(changes(watch, 3).join(", "), expected);
        }
    }
}

#[test]
fn events_resume_with_the_current_state() {
    let mut host = Host::new("web", None);
    host.options.extend(["--set", "k=1"].map(str::to_owned));
    host.start_agent();
    let events = host.start(&["events"]);
    let state = events.next_line();
    host.restart_agent(Signal::TERM);
    while !events.next_line().starts_with("missed") {}
    assert_eq!(events.next_line(), state);
    says(&events, "reconnected");
}

#[test]
fn commands_that_wait_for_the_join_outlive_the_agent() {
    let mut seed = Host::new("seed", None);
    let mut host = Host::running("web", Some(&seed));
    let waiting = host.start(&["wait-joined", "--timeout", "1min"]);
    let subscriber = host.start(&["subscribe", "t"]);
    says(&subscriber, "waiting for the agent to join");
    host.restart_agent(Signal::TERM);
    seed.start_agent();
    waiting.end().done();
    let mut talk = host.connect();
    until("a message arrives", || {
        talk.done(json!({"do": "publish", "topic": "t", "value": 1}));
        !subscriber.lines.is_empty()
    });
}

#[test]
#[cfg(target_os = "linux")]
fn idle_commands_never_wake_up() {
    use std::time::{Duration, Instant};

    if crate::harness::skip::without_proc() {
        return;
    }
    let host = Host::running("web", None);
    let commands: [&[&str]; 6] = [
        &["events"],
        &["watch"],
        &["subscribe", "t"],
        &["watch", "--exec", "true"],
        &["shared", "watch", "--exec", "true"],
        &["announce", "k", "v", "--check", "true", "--check-interval", "1h"],
    ];
    let mut processes = commands.map(|args| host.start(args));
    let context_switches = |process: &Process| -> String {
        let threads = std::fs::read_dir(format!("/proc/{}/task", process.id())).unwrap().flatten();
        let status: String =
            threads.flat_map(|it| std::fs::read_to_string(it.path().join("status"))).collect();
        status.lines().filter(|line| line.contains("ctxt_switches")).collect()
    };
    host.finds("k", &["v"]);
    let mut latest = processes.each_ref().map(context_switches);
    let mut since = Instant::now();
    until("no thread has run for a while", || {
        std::thread::sleep(Duration::from_millis(100));
        let counts = processes.each_ref().map(context_switches);
        if counts != latest {
            latest = counts;
            since = Instant::now();
        }
        since.elapsed() > Duration::from_millis(1_200)
    });
    assert!(processes.iter_mut().all(Process::runs));
}
