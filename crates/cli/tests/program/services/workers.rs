//! Several workers serve one pattern, and replace each other.

use serde_json::{Value, json};

use crate::harness::{Agent, Conversation, until};

fn worker(agent: &Agent) -> Conversation {
    let mut talk = agent.connect();
    talk.done(json!({"do": "serve", "pattern": "a:1"}));
    talk
}

fn call(caller: &mut Conversation) {
    caller.send("{\"do\":\"act\",\"message\":\"a:1\",\"timeout_ms\":60000}\n");
}

fn next_call(worker: &mut Conversation) -> Value {
    worker.event(json!({"event": "call"}))["call"].take()
}

fn is_offered(caller: &mut Conversation) -> bool {
    caller.done(json!({"do": "wait_for", "message": "a:1", "timeout_ms": 0}))["found"] == true
}

#[test]
fn call_goes_to_the_least_busy_program_and_moves_if_it_is_not_run() {
    let agent = Agent::start(&[]);
    let (mut busy, mut caller) = (worker(&agent), agent.connect());
    call(&mut caller);
    next_call(&mut busy);
    let mut idle = worker(&agent);
    for _ in 0..2 {
        call(&mut caller);
        let id = next_call(&mut idle);
        idle.done(json!({"do": "reply", "call": id, "error": {"message": "no", "not_run": true}}));
        let id = next_call(&mut busy);
        busy.done(json!({"do": "reply", "call": id, "result": [7]}));
        assert_eq!(caller.reply()["result"], json!([7]));
    }
}

#[test]
fn calls_wait_for_the_successor_of_a_program() {
    let agent = Agent::start(&[]);
    let (mut old, mut caller) = (worker(&agent), agent.connect());
    call(&mut caller);
    let id = next_call(&mut old);
    old.done(json!({"do": "withdraw", "linger_ms": 60_000}));
    old.done(json!({"do": "reply", "call": id, "result": ["old"]}));
    assert_eq!(caller.reply()["result"], json!(["old"]));
    drop(old);
    call(&mut caller);
    assert!(is_offered(&mut caller));
    let mut new = worker(&agent);
    let id = next_call(&mut new);
    new.done(json!({"do": "reply", "call": id, "result": ["new"]}));
    assert_eq!(caller.reply()["result"], json!(["new"]));
}

#[test]
fn pattern_without_a_successor_is_withdrawn() {
    let agent = Agent::start(&[]);
    let (mut old, mut caller) = (worker(&agent), agent.connect());
    old.done(json!({"do": "withdraw", "pattern": "b:2"}));
    assert!(is_offered(&mut caller));
    old.done(json!({"do": "withdraw", "pattern": "a:1", "linger_ms": 200}));
    call(&mut caller);
    assert_eq!(caller.reply()["error"]["not_run"], true);
    until("it is withdrawn", || !is_offered(&mut caller));
}

#[test]
fn draining_worker_gets_only_its_own_calls() {
    let agent = Agent::start(&[]);
    let mut program = agent.connect();
    let mut caller = agent.connect();
    program.done(json!({"do": "serve", "pattern": "a:1", "worker": 7}));
    program.done(json!({"do": "withdraw"}));
    assert!(!is_offered(&mut caller));
    for request in ["act", "tell_all"] {
        caller.send(format!("{}\n", json!({"do": request, "message": "a:1"})));
        assert_eq!(caller.reply()["error"]["code"], "act_not_found");
    }
    let own_call = format!("{}\n", json!({"do": "act", "message": "a:1", "worker": 7}));
    let mut answer_own_call = |program: &mut Conversation| {
        caller.send(own_call.clone());
        let id = next_call(program);
        program.done(json!({"do": "reply", "call": id, "result": [1]}));
        assert_eq!(caller.reply()["result"], json!([1]));
    };
    answer_own_call(&mut program);
    let mut successor = worker(&agent);
    answer_own_call(&mut successor);
    successor.done(json!({"do": "withdraw", "linger_ms": 60_000}));
    answer_own_call(&mut program);
}

#[test]
fn withdraw_replies_once_the_calls_of_its_pattern_are_answered() {
    let agent = Agent::start(&[]);
    let mut program = worker(&agent);
    let mut caller = agent.connect();
    program.done(json!({"do": "serve", "pattern": "b:2"}));
    caller.send("{\"do\":\"act\",\"message\":\"b:2\",\"timeout_ms\":60000}\n");
    next_call(&mut program);
    call(&mut caller);
    let id = next_call(&mut program);
    let impatient = json!({"do": "withdraw", "pattern": "a:1", "timeout_ms": 20});
    assert_eq!(program.done(impatient), json!({"waiting": 1}));
    let patient = json!({"id": "w", "do": "withdraw", "pattern": "a:1", "timeout_ms": 600_000});
    program.send(format!("{patient}\n"));
    program.done(json!({"do": "keys"}));
    program.send(format!("{}\n", json!({"do": "reply", "call": id})));
    let replies = [program.reply(), program.reply()];
    assert!(replies.contains(&json!({"id": "w", "ok": true, "waiting": 0})), "{replies:?}");
    assert_eq!(program.done(json!({"do": "withdraw"})), json!({"waiting": 1}));
}

#[test]
#[ignore = "slow"]
fn messages_and_results_may_have_several_megabytes() {
    let agent = Agent::start(&[]);
    let mut program = worker(&agent);
    let mut caller = agent.connect();
    let text = "x".repeat(2 << 20);
    caller.send(format!("{}\n", json!({"do": "act", "message": {"a": 1, "text": text}})));
    let id = next_call(&mut program);
    program.done(json!({"do": "reply", "call": id, "result": [text]}));
    assert!(caller.reply()["result"] == json!([text]));
}
