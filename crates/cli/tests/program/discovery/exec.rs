//! `watch --exec` and `shared watch --exec`.

use rustix::process::Signal;
use serde_json::json;

use super::{Host, Watcher, says, switch, values_of};
use crate::harness::process::{is_running, program_within};
use crate::harness::{Agent, Conversation, Process, lines, program, skip_without, until};

fn set(talk: &mut Conversation, key: &str, value: &str) {
    talk.done(json!({"do": "set", "key": key, "value": value, "ttl_ms": 600_000}));
}

#[test]
fn command_runs_once_the_agent_has_joined_and_after_real_changes() {
    let mut seed = Host::new("seed", None);
    seed.options.extend(["--set", "k/a=first"].map(str::to_owned));
    let host = Host::running("balancer", Some(&seed));
    let watcher = Watcher::start(&host, &["--linger", "1h"]);
    says(&watcher.process, "waiting for the agent, which is joining");
    seed.start_agent();
    assert_eq!(watcher.applies(&["first"]), 1);
    let entry = json!({"name": "seed", "peer": seed.peer, "key": "k/a", "value": "first"});
    assert_eq!(watcher.runs()[0].input, json!([entry]));

    // All changes during a run are coalesced into one more run.
    let mut talk = host.connect();
    switch(host.file("slow"), true);
    set(&mut talk, "k/b", "slow");
    until("the second run begins", || watcher.runs().len() == 2);
    for value in ["1", "2", "3", "last"] {
        set(&mut talk, "k/b", value);
    }
    switch(host.file("slow"), false);
    assert_eq!(watcher.applies(&["first", "last"]), 3);

    // Neither a renewal nor another prefix is a change, and a deleted key doesn't linger.
    set(&mut talk, "k/b", "last");
    set(&mut talk, "other", "1");
    seed.connect().done(json!({"do": "delete", "key": "k/a"}));
    assert_eq!(watcher.applies(&["last"]), 4);
    assert_eq!(watcher.runs()[1].has_succeeded, Some(true));
}

#[test]
fn command_follows_shared_keys_across_agent_restarts() {
    let mut seed = Host::running("seed", None);
    let mut talk = seed.connect();
    let mut share = |key: &str, value: &str| {
        talk.done(json!({"do": "shared_set", "key": key, "value": value, "ttl_ms": 600_000}));
    };
    share("k/a", "first");
    let seed_agent = seed.agent.take().unwrap();
    seed_agent.process.pause();
    let mut host = Host::running("web", Some(&seed));
    let process = host.start(&["shared", "watch", "k/", "--exec", Watcher::COMMAND]);
    let watcher = Watcher { process, log: host.file("runs") };
    says(&watcher.process, "waiting for the agent, which is joining");
    seed_agent.process.signal(Signal::CONT);
    assert_eq!(watcher.applies(&["first"]), 1);
    assert_eq!(watcher.runs()[0].input[0]["writer"], "seed");

    // Neither a renewal, another prefix nor a restart is a change.
    share("k/a", "first");
    share("other", "1");
    host.restart_agent(Signal::TERM);
    until("it watches again", || watcher.process.errors().matches("watching all").count() == 2);
    share("k/b", "second");
    assert_eq!(watcher.applies(&["first", "second"]), 2);

    host.stop_agent(Signal::KILL);
    talk.done(json!({"do": "shared_delete", "key": "k/a"}));
    host.start_agent();
    assert_eq!(watcher.applies(&["second"]), 3);
}

#[test]
#[ignore = "slow"]
fn saved_shared_keys_do_not_replace_those_of_an_earlier_agent() {
    let mut host = Host::new("web", None);
    let without_disk = host.options.clone();
    host.options.extend(["--data-dir".to_owned(), host.file("data").display().to_string()]);
    host.start_agent();
    host.connect().done(json!({"do": "shared_set", "key": "k/a", "value": "saved"}));
    let with_disk = std::mem::replace(&mut host.options, without_disk);
    host.restart_agent(Signal::TERM);
    host.connect().done(json!({"do": "shared_set", "key": "k/a", "value": "newer"}));
    let watch = |host: &Host, command| host.start(&["shared", "watch", "k/", "--exec", command]);
    let watcher = Watcher { process: watch(&host, Watcher::COMMAND), log: host.file("runs") };
    watcher.applies(&["newer"]);

    host.options = with_disk;
    host.options.extend(["--seed", "127.0.0.1:1"].map(str::to_owned));
    host.restart_agent(Signal::KILL);
    // A new watch has nothing better. Its pause gives the first one time to go wrong.
    assert!(watch(&host, "sleep 1; cat").next_line().contains("saved"));
    assert_eq!(watcher.applies(&["newer"]), 1);
}

#[test]
fn runs_that_fail_or_hang_are_retried() {
    let host = Host::running("balancer", None);
    switch(host.file("slow"), true);
    switch(host.file("broken"), true);
    let watcher = Watcher::start(&host, &["--exec-timeout", "300ms"]);
    says(&watcher.process, "it took longer than 300ms and was killed; retrying in 250ms");
    switch(host.file("slow"), false);
    says(&watcher.process, "it ended with exit status: 1; retrying in ");
    switch(host.file("broken"), false);
    assert!(watcher.applies(&[]) >= 3);
    watcher.process.signal(Signal::TERM);
    assert_eq!(watcher.process.end().status, Some(0));
}

#[test]
fn keys_of_an_agent_that_does_not_return_are_dropped_after_lingering() {
    let host = Host::running("balancer", None);
    let mut web = Host::running("web", Some(&host));
    set(&mut web.connect(), "k/a", "web");
    let watcher = Watcher::start(&host, &["--linger", "300ms"]);
    watcher.applies(&["web"]);
    web.stop_agent(Signal::TERM);
    watcher.applies(&[]);
}

/// This is the order in which a host shuts down.
#[test]
fn key_that_is_withdrawn_before_its_agent_leaves_does_not_linger() {
    let host = Host::running("balancer", None);
    let mut web = Host::running("web", Some(&host));
    let announcer = web.start(&["announce", "k/a", "withdrawn"]);
    set(&mut web.connect(), "k/b", "kept");
    host.finds("k/", &["withdrawn", "kept"]);
    switch(host.file("slow"), true);
    let watcher = Watcher::start(&host, &["--linger", "1h"]);
    until("the first run begins", || watcher.runs().len() == 1);
    announcer.signal(Signal::TERM);
    announcer.end();
    web.stop_agent(Signal::TERM);
    host.finds("k/", &[]);
    switch(host.file("slow"), false);
    watcher.applies(&["kept"]);
}

#[test]
fn no_command_outlives_the_process_that_runs_it() {
    // The tests may run under `nohup`, whose children ignore SIGHUP.
    if skip_without(&["env", "--default-signal=HUP", "true"]) {
        return;
    }
    let host = Host::running("balancer", None);
    let hangs = "sleep 120 & echo $! > $FILE; wait";
    let seed = Agent::start(&[]);
    let hook = [
        "agent",
        "--bind",
        "127.0.0.1:0",
        "--seed",
        &seed.peer,
        "--on-event-jobs=1",
        "--on-event",
        hangs,
    ];
    let cases = [
        (&["announce", "k", "v", "--check-timeout", "1h", "--check", hangs][..], Signal::HUP),
        (&["watch", "k/", "--exec", hangs], Signal::KILL),
        (&hook, Signal::KILL),
    ];
    for (args, signal) in cases {
        let file = host.file(args[0]);
        let is_agent = args == hook;
        let control = if is_agent { host.file("other") } else { host.file("control") };
        let mut command = program_within(&["env", "--default-signal=HUP"], args);
        let process = Process::start(command.arg("--control").arg(&control).env("FILE", &file));
        until("the command runs", || !lines(&file).is_empty());
        process.signal(signal);
        until("the command has ended", || !is_running(&lines(&file)[0]));
        assert_eq!(process.end().status, (signal == Signal::HUP).then_some(0));
    }
}

/// The command kills its parent as early as it can, so each round is a race with the guard.
#[test]
#[ignore = "slow"]
fn command_that_has_only_just_started_does_not_outlive_its_parent() {
    let host = Host::running("balancer", None);
    let file = host.file("pid");
    for _ in 0..200 {
        let script = "kill -9 $PPID; echo $$ >> $FILE; exec sleep 120";
        let mut command = program(&["announce", "k", "v", "--check", script]);
        command.args(["--control", &host.control]).env("FILE", &file);
        let mut process = Process::start(&mut command);
        until("the parent has died", || !process.runs());
    }
    until("all commands have ended", || !lines(&file).iter().any(|id| is_running(id)));
}

#[test]
#[cfg(target_os = "linux")]
fn large_view_needs_no_temporary_directory() {
    let host = Host::running("balancer", None);
    let large = "x".repeat(10_000);
    set(&mut host.connect(), "k/a", &large);
    let mut command = program(&["watch", "k/", "--exec", "cat", "--control", &host.control]);
    let watcher = Process::start(command.env("TMPDIR", host.file("missing")));
    assert!(watcher.next_line().contains(&large));
}

/// The balancer has no seeds, so it counts as joined before it has found the other member again.
#[test]
#[ignore = "slow"]
fn restart_of_either_agent_takes_no_key_out_of_the_view() {
    let mut host = Host::running("balancer", None);
    let mut web = Host::running("web", Some(&host));
    let _announcers = [host.start(&["announce", "k/a", "a"]), web.start(&["announce", "k/b", "b"])];
    host.finds("k/", &["a", "b"]);
    let watcher = Watcher::start(&host, &["--linger", "1h"]);
    assert_eq!(watcher.applies(&["a", "b"]), 1);
    for signal in [Signal::TERM, Signal::KILL] {
        // The watcher reads its view from a new agent that hasn't met the other member yet.
        let paused = &web.agent.as_ref().unwrap().process;
        paused.pause();
        host.restart_agent(signal);
        let _marker = host.start(&["announce", "k/c", "c"]);
        watcher.applies(&["a", "b", "c"]);
        paused.signal(Signal::CONT);
        host.finds("k/", &["a", "b", "c"]);

        web.stop_agent(signal);
        host.finds("k/", &["a", "c"]);
        let _marker = host.start(&["announce", "k/c", "d"]);
        watcher.applies(&["a", "b", "d"]);
        web.start_agent();
        host.finds("k/", &["a", "b", "d"]);
    }
    for run in watcher.runs() {
        let values = values_of(&run.input);
        assert!(values.contains(&"a") && values.contains(&"b"), "{run:?}");
    }
}
