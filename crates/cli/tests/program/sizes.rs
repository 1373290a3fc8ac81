//! Memory follows the bytes, whatever shape the data has, and input past a limit is refused.

use std::io::Write;

use serde_json::{Value, json};

use crate::harness::agent::{figure, threads};
use crate::harness::conversation::refusal;
use crate::harness::process::{Ended, program_within};
use crate::harness::{Agent, Process};

/// Less than a tree of a million numbers takes.
const CAP: &str = "ulimit -v 131072; MALLOC_ARENA_MAX=1 exec \"$@\"";

/// Runs a command with little memory.
fn capped(agent: &Agent, args: &[&str], input: &str) -> Ended {
    let mut command = program_within(&["sh", "-c", CAP, "sh"], args);
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(input.as_bytes()).unwrap();
    command.env("GRAPEVINE_CONTROL", &agent.control).stdin(file.reopen().unwrap());
    Process::start(&mut command).end()
}

fn list(item: &str, count: usize) -> String {
    format!("[{}]", vec![item; count].join(","))
}

#[test]
fn commands_print_many_small_items_in_little_memory() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let value = list("0", 50_000);
    for n in 0..30 {
        talk.send(format!("{{\"do\":\"set\",\"key\":\"k/{n}\",\"value\":{value}}}\n"));
        assert_eq!(talk.reply()["ok"], true);
    }
    assert_eq!(capped(&agent, &["find"], "").done().lines().count(), 30);
    assert_eq!(capped(&agent, &["find", "--json"], "").done().matches(&value).count(), 30);
    let watch = capped(&agent, &["watch", "--exec", "cat; kill $PPID"], "");
    assert_eq!(String::from_utf8(watch.out).unwrap().matches(&value).count(), 30, "{}", watch.err);
}

#[test]
fn commands_refuse_a_value_as_too_large_however_large_it_is() {
    let agent = Agent::start(&[]);
    let many = list("0", 2_000_000);
    let set = ["shared", "set", "--json", "k", "-"];
    let backup = format!(r#"{{"entries":[{{"key":"k","value":{many}}}]}}"#);
    for (args, input) in [
        (&set[..], &many),
        (&set, &"x".repeat(9 << 20)),
        (&set, &"x".repeat(17 << 20)),
        (&["shared", "import", "--json", "-"], &backup),
    ] {
        let ended = capped(&agent, args, input);
        assert_eq!(ended.status, Some(1), "{}", ended.err);
        refusal("value_too_large", &serde_json::from_slice(&ended.out).unwrap());
    }
}

#[test]
fn line_that_is_too_long_gets_the_code_for_its_content() {
    let agent = Agent::start(&["--service-message-bytes", "1048576"]);
    let mut talk = agent.connect();
    let long = "x".repeat(2 << 20);
    for name in ["set", "update", "announce", "shared_set", "shared_import", "publish"] {
        talk.send(format!("{{\"do\":\"{name}\",\"value\":\"{long}\"}}\n"));
        refusal("value_too_large", &talk.reply());
    }
}

#[test]
fn request_with_a_million_items_is_refused_before_it_is_parsed() {
    const MANY: usize = 500_000;
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let idle_kb = figure(&agent, "status", "VmHWM:");
    let names = list(r#""a""#, MANY);
    let fields = Vec::from_iter((0..MANY).map(|n| format!(r#""{n}":1"#))).join(",");
    for (code, request) in [
        ("update_too_large", format!(r#""update","set":{{{fields}}}"#)),
        ("update_too_large", format!(r#""update","delete":{names}"#)),
        ("bad_request", format!(r#""members","filter":{{"with_keys":{names}}}"#)),
        ("bad_request", format!(r#""known","entries":{}"#, list("{}", MANY))),
        ("bad_request", format!(r#""health",{fields}"#)),
        ("value_too_large", format!(r#""announce","key":"k","value":{names}"#)),
    ] {
        talk.send(format!("{{\"do\":{request}}}\n"));
        refusal(code, &talk.reply());
    }
    let grown_kb = figure(&agent, "status", "VmHWM:") - idle_kb;
    assert!(grown_kb < 32 << 10, "{grown_kb} kB");
}

#[test]
fn snapshots_are_written_in_batches() {
    const KEYS: usize = 1_000;
    let options = Vec::from_iter((0..KEYS).map(|n| format!("--set=k/{n}=1")));
    let options = Vec::from_iter(options.iter().map(String::as_str).chain(["--stdio"]));
    // The system counts the writes to a pipe, but not those to a socket.
    let mut agent = Agent::start(&options);
    agent.stdio.done(json!({"do": "wait_joined"}));
    for (request, last) in [("watch", "change"), ("events", "update")] {
        agent.stdio.done(json!({"do": "watch", "prefix": "nothing"}));
        agent.stdio.forget_waiting();
        let before = figure(&agent, "io", "syscw:");
        agent.stdio.done(json!({"do": request, "prefix": "k/"}));
        for _ in 0..KEYS {
            agent.stdio.event(json!({"event": last}));
        }
        let writes = figure(&agent, "io", "syscw:") - before;
        assert!(writes < KEYS / 10, "{request}: {writes} writes");
    }
}

#[test]
fn one_connection_serves_all_patterns_without_a_thread_for_each() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let serve = |n: usize| -> Value { json!({"do": "serve", "pattern": format!("a:{n}")}) };
    talk.done(serve(0));
    let before = threads(&agent.process);
    for n in 1..1_024 {
        talk.done(serve(n));
    }
    assert!(threads(&agent.process) <= before.map(|threads| threads + 4));
    talk.refused("too_many_actions", serve(1_024));
}

#[test]
fn configuration_file_with_too_many_tokens_is_not_parsed() {
    let agent = Agent::start(&[]);
    let file = format!("[set]\nk = {}", list("0", 2_200_000));
    let error = capped(&agent, &["agent", "--config", "/dev/stdin"], &file).misused();
    assert!(error.contains("has over 4194304 tokens"), "{error}");
}

#[test]
fn keys_on_standard_input_are_not_cut_off() {
    let agent = Agent::start(&[]);
    let error = capped(&agent, &["keyring", "add", "-"], &"\n".repeat(70_000)).failed();
    assert!(error.contains("larger than 64 KiB"), "{error}");
}
