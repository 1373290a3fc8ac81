//! Calls that fail leave a line in the log.

use serde_json::json;

use super::{calling, failure, listen, result, serving};
use crate::harness::{Agent, until};

#[test]
fn caller_warns_of_a_silent_provider_and_shows_no_value() {
    let server = serving(&["cmd:echo=cat"], &[]);
    let caller = calling(&server, &["cmd:echo"]);
    let mut talk = caller.connect();
    result(&mut talk, "cmd:echo");
    server.process.pause();
    until("the caller warns", || {
        talk.ask(json!({"do": "act", "message": "cmd:echo,word:hunter2", "timeout_ms": 20}));
        caller.process.errors().contains("delivered 0 answers meanwhile, and 1 before")
    });
    caller.logs(listen(&server));
    assert!(!caller.process.errors().contains("hunter2"));
}

#[test]
fn limit_is_named_once_however_many_calls_it_ends() {
    let server = serving(&["cmd:hang=sleep 77"], &["--serve-timeout", "20ms", "--log", "info"]);
    for _ in 0..3 {
        failure(&mut server.connect(), "cmd:hang");
    }
    let log = server.terminate().err;
    assert_eq!(log.matches("cmd:hang after 20ms (--serve-timeout)").count(), 1, "{log}");
    assert!(log.contains("serve_timeout=\"20ms\"") && log.contains("listen=127.0.0.1:0"), "{log}");
    assert!(!log.contains("sleep 77") && !log.contains("serve_jobs"), "{log}");
}

#[test]
fn standard_error_of_a_failed_command_is_logged_at_debug() {
    let server = serving(&["cmd:fail=echo no shelf >&2; false"], &["--log", "debug"]);
    failure(&mut server.connect(), "cmd:fail");
    server.logs("no shelf");
}

#[test]
fn provider_warns_of_a_missing_command_and_of_a_late_handler() {
    let server = serving(&["cmd:missing=/no/such", "cmd:late=sleep 0.6"], &["--log", "warn"]);
    let mut talk = server.connect();
    failure(&mut talk, "cmd:missing");
    server.logs("cannot find or run the command for cmd:missing");
    talk.ask(json!({"do": "act", "message": "cmd:late", "timeout_ms": 500}));
    server.logs("for cmd:late");
}

#[test]
fn new_pattern_and_the_loss_of_its_last_provider_are_logged() {
    let server = serving(&["cmd:echo=cat"], &[]);
    let caller = Agent::join(&server, &["--log", "info"]);
    caller.logs(r#"now offers ["cmd:echo"]"#);
    server.terminate();
    until("the caller warns", || {
        failure(&mut caller.connect(), "cmd:echo");
        caller.process.errors().contains(r#""cmd:echo" has lost its last provider"#)
    });
}

#[test]
#[ignore = "slow"]
fn fallback_that_names_no_action_causes_one_warning_after_the_first_worker() {
    let agent = serving(&[], &["--pin", "cmd:*", "--fallback", "cmd:Resize;cmd:late;cmd:private"]);
    agent.logs("offers nothing");
    let mut worker = agent.connect();
    worker.done(json!({"do": "private", "actions": ["cmd:private"], "priors": []}));
    super::serve(&mut worker, "cmd:late");
    agent.logs("the fallback cmd:Resize has no effect");
    drop(worker);
    assert_eq!(agent.terminate().err.matches("has no effect").count(), 1);
}

#[test]
#[ignore = "slow"]
fn pin_that_offers_nothing_causes_one_warning() {
    let pins = ["--pin", "timeline:list,shard:1;timeline:*;timeline:*,shard:0"];
    let server = serving(&["timeline:list=cat"], &pins);
    server.logs("the pin shard:0,timeline:* offers nothing");
    assert_eq!(server.terminate().err.matches("offers nothing").count(), 1);
}
