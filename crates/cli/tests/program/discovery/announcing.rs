//! Keys that last as long as a connection, and the command that holds one.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Host, says, switch};
use crate::harness::process::is_running;
use crate::harness::{Agent, Conversation, lines, run, skip_without, until};

fn announce(talk: &mut Conversation, key: &str, value: &str) {
    talk.done(json!({"do": "announce", "key": key, "value": value}));
}

fn value(talk: &mut Conversation, key: &str) -> Value {
    talk.ask(json!({"do": "get", "key": key}))["value"].take()
}

/// Closes a connection, and waits until the agent has closed its side too.
fn disconnect(mut talk: Conversation) {
    talk.close();
    talk.rest();
}

#[test]
fn key_has_the_latest_remaining_value_until_the_last_announcer_has_gone() {
    let agent = Agent::start(&["--set", "k=plain"]);
    let [mut observer, mut a, mut b, mut c, mut d] = [(); 5].map(|()| agent.connect());
    announce(&mut a, "k", "replaced");
    announce(&mut a, "k", "a");
    announce(&mut b, "k", "b");
    announce(&mut c, "k", "c");
    announce(&mut d, "k", "d");
    disconnect(c);
    assert_eq!(value(&mut observer, "k"), "d");
    disconnect(d);
    assert_eq!(value(&mut observer, "k"), "b");
    b.done(json!({"do": "delete", "key": "k"}));
    assert_eq!(value(&mut observer, "k"), "a");
    disconnect(a);
    observer.refused("not_found", json!({"do": "get", "key": "k"}));
}

#[test]
fn worker_that_ends_changes_nothing_while_another_has_the_same_value() {
    let agent = Agent::start(&[]);
    let [mut old, mut new] = [(); 2].map(|()| agent.connect());
    announce(&mut old, "k", "same");
    let before = old.done(json!({"do": "get", "key": "k"}));
    announce(&mut new, "k", "same");
    disconnect(old);
    assert_eq!(new.done(json!({"do": "get", "key": "k"})), before);
}

#[test]
fn only_its_announcer_can_write_an_announced_key() {
    let agent = Agent::start(&[]);
    let [mut owner, mut other] = [(); 2].map(|()| agent.connect());
    for key in ["k", "kept", "deleted"] {
        announce(&mut owner, key, "announced");
    }
    for request in [
        json!({"do": "set", "key": "k", "value": 1}),
        json!({"do": "delete", "key": "k"}),
        json!({"do": "update", "set": {"k": 1, "free": 1}}),
        json!({"do": "update", "set": {"free": 1}, "delete": ["k"]}),
    ] {
        assert!(other.refused("announced", request).starts_with("`k` is announced by "));
    }
    other.done(json!({"do": "restore", "entries": [{"key": "k", "value": 1, "stamp": 1}]}));
    assert_eq!(value(&mut other, "k"), "announced");

    owner.refused("reserved_key", json!({"do": "announce", "key": "grapevine/k", "value": 1}));
    owner.refused("value_too_large", json!({"do": "set", "key": "k", "value": "x".repeat(70_000)}));
    owner.done(json!({"do": "set", "key": "kept", "value": 1}));
    owner.done(json!({"do": "delete", "key": "deleted"}));
    other.done(json!({"do": "set", "key": "deleted", "value": 1}));
    disconnect(owner);
    assert_eq!(other.done(json!({"do": "keys"}))["keys"], json!(["deleted", "kept"]));
}

#[test]
fn command_that_returns_late_replaces_no_newer_value() {
    let mut host = Host::running("web", None);
    let [overwritten, outdated] = ["a", "b"].map(|key| host.start(&["announce", key, "old"]));
    for announcer in [&overwritten, &outdated] {
        says(announcer, "is announced");
        announcer.pause();
    }
    host.restart_agent(Signal::KILL);
    let mut talk = host.connect();
    talk.done(json!({"do": "set", "key": "a", "value": "draining"}));
    announce(&mut talk, "b", "new");
    overwritten.signal(Signal::CONT);
    says(&overwritten, "overwritten or deleted");
    assert_eq!(overwritten.end().status, Some(1));
    outdated.signal(Signal::CONT);
    until("it is back", || outdated.errors().matches("`b` is announced").count() == 2);
    assert_eq!([value(&mut talk, "a"), value(&mut talk, "b")], ["draining", "new"]);
    disconnect(talk);
    host.finds("b", &["old"]);
}

#[test]
fn reload_leaves_announced_keys_alone() {
    if skip_without(&["setsid", "true"]) {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "[set]\nchanged = 1\ndropped = 1\n").unwrap();
    let args = ["--config", file.path().to_str().unwrap()];
    let agent = Agent::start_within(&["setsid"], &args, |_| ());
    let mut talk = agent.connect();
    announce(&mut talk, "changed", "announced");
    announce(&mut talk, "dropped", "announced");
    fs::write(&file, "[set]\nchanged = 2\nnew = 2\n").unwrap();
    agent.process.signal(Signal::HUP);
    agent.logs("ignoring `changed`");
    assert_eq!(value(&mut talk, "changed"), "announced");
    assert_eq!(value(&mut talk, "dropped"), "announced");
    assert_eq!(value(&mut talk, "new"), 2);

    // The next reload catches up, except where there is a later write.
    talk.done(json!({"do": "set", "key": "dropped", "value": "later"}));
    talk.done(json!({"do": "delete", "key": "changed"}));
    agent.process.signal(Signal::HUP);
    agent.reads(&agent.peer, "changed", &json!(2));
    assert_eq!(value(&mut talk, "dropped"), "later");
}

#[test]
#[ignore = "slow"]
fn command_waits_for_the_agent_outlives_it_and_withdraws_before_it_ends() {
    let mut host = Host::new("web", None);
    let announcer = host.start(&["announce", "k", "v"]);
    says(&announcer, "waiting for the agent: there is no control socket");
    host.start_agent();
    host.finds("k", &["v"]);
    for signal in [Signal::KILL, Signal::TERM] {
        host.restart_agent(signal);
        host.finds("k", &["v"]);
    }
    announcer.signal(Signal::TERM);
    assert_eq!(announcer.end().status, Some(0));
    host.connect().refused("not_found", json!({"do": "get", "key": "k"}));
}

#[test]
fn key_follows_the_check() {
    let host = Host::running("web", None);
    let check = "echo $$ >> checks; [ ! -e hangs ] || exec sleep 60; [ -e healthy ]";
    let times = ["--check-interval", "20ms", "--check-timeout", "300ms"];
    let mut events = host.connect();
    events.done(json!({"do": "events"}));
    events.event(json!({"event": "ready"}));
    let announcer = host.start(&[&["announce", "k", "v", "--check", check], &times[..]].concat());
    says(&announcer, "the check failed");
    events.done(json!({"do": "health"}));
    assert_eq!(events.waiting_event(), None, "nothing is announced before the check has passed");

    for is_healthy in [true, false, true] {
        switch(host.file("healthy"), is_healthy);
        host.finds("k", if is_healthy { &["v"] } else { &[] });
    }
    switch(host.file("hangs"), true);
    host.finds("k", &[]);
    says(&announcer, "it took longer than 300ms");
    announcer.signal(Signal::TERM);
    assert_eq!(announcer.end().status, Some(0));
    until("no check is left", || !lines(&host.file("checks")).iter().any(|id| is_running(id)));
}

#[test]
fn only_enough_failures_in_a_row_withdraw_the_key() {
    let host = Host::running("web", None);
    let check = "echo >> runs; n=$(($(wc -l < runs))); echo run $n
        case $n in 2|5) ;; 9) exec sleep 120;; *) exit 1;; esac";
    let options = ["--check-failures=3", "--check-interval=1ms", "--check-timeout=1h"];
    let announcer = host.start(&[&["announce", "k", "v", "--check", check], &options[..]].concat());
    says(&announcer, "run 8");
    let log = announcer.errors().replace("grapevine: ", "");
    let log = log.replace(" it ended with exit status: 1; stdout:", "");
    let expected = [
        "`k` is not announced, because the check failed: run 1",
        "`k` is announced",
        "the check failed (1 of 3): run 3",
        "the check failed (2 of 3): run 4",
        "the check failed (1 of 3): run 6",
        "the check failed (2 of 3): run 7",
        "`k` is not announced, because the check failed: run 8",
    ];
    assert_eq!(Vec::from_iter(log.lines()), expected);
    host.finds("k", &[]);
}

#[test]
fn both_ends_of_a_failed_checks_output_are_logged() {
    let host = Host::new("web", None);
    let check = "echo first; yes | head -c 9000000; echo last; echo refused >&2; exit 7";
    let options = ["--check-interval=1h", "--check-timeout=1h"];
    let announcer = host.start(&[&["announce", "k", "v", "--check", check], &options[..]].concat());
    says(&announcer, "last; stderr: refused");
    let log = announcer.errors();
    assert!(log.contains("7; stdout: first") && log.len() < 2_000, "{log}");
}

#[test]
fn check_leaves_no_process_behind_and_a_killed_command_no_key() {
    let host = Host::running("web", None);
    let options = ["--check=sleep 120 & echo $! > spawned", "--check-interval=1h"];
    let announcer = host.start(&[&["announce", "k", "v"], &options[..]].concat());
    host.finds("k", &["v"]);
    until("the check's process has ended", || !is_running(&lines(&host.file("spawned"))[0]));
    announcer.signal(Signal::KILL);
    host.finds("k", &[]);
}

#[test]
fn command_fails_if_a_retry_would_not_help() {
    let agent = Agent::start(&[]);
    assert!(agent.run(&["announce", "grapevine/k", "v"]).failed().contains("grapevine/k"));
    let error = run(&["announce", "k", "v", "--check", "true", "--check-interval", "0s"]).misused();
    assert!(error.starts_with("--check-interval"), "{error}");
}

#[test]
fn command_warns_while_its_agent_is_a_duplicate() {
    let mut old = Host::running("web", None);
    let new = Host::running("web", Some(&old));
    let announcer = new.start(&["announce", "k", "v"]);
    says(&announcer, "`k` is hidden, because another member is using this agent's name");
    old.stop_agent(Signal::TERM);
    until("the warning is taken back", || announcer.errors().ends_with("`k` is announced\n"));
}

#[test]
fn duplicate_counts_as_joined() {
    let old = Host::running("web", None);
    let new = Host::running("web", Some(&old));
    old.connect().done(json!({"do": "set", "key": "k", "value": 1}));
    says(&new.start(&["watch", "k", "--exec", "echo ran $((6 * 7)) >&2"]), "ran 42");

    let health = new.connect().done(json!({"do": "health"}));
    assert_eq!((&health["health"], &health["ready"]), (&json!("duplicate"), &json!(true)));
    assert_eq!(health.get("overdue"), None);
}

#[test]
#[ignore = "slow"]
fn command_stops_although_its_agent_is_suspended() {
    let host = Host::running("web", None);
    let announcer = host.start(&["announce", "k", "v"]);
    says(&announcer, "is announced");
    host.agent.as_ref().unwrap().process.pause();
    announcer.signal(Signal::TERM);
    let ended = announcer.end();
    assert_eq!(ended.status, Some(0));
    assert!(ended.err.contains("stopping without an answer from the agent"), "{ended:?}");
}

#[test]
fn empty_commands_are_refused() {
    let host = Host::new("web", None);
    for args in [&["announce", "k", "v", "--check", ""][..], &["watch", "k", "--exec", " "]] {
        assert!(host.start(args).end().err.contains("the command is empty"));
    }
}
