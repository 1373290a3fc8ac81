//! Calls that commands and workers make to answer other calls.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{act, knows, next_call, send, serve, serving};
use crate::harness::{Agent, until};

const ACT: &str = r#""$GRAPEVINE" act --timeout 50s"#;

/// Starts an agent with these commands, which can call the patterns of `other`.
fn serving_with(other: &Agent, commands: &[&str], patterns: &[&str]) -> Agent {
    let agent = serving(commands, &["--seed", &other.peer, "--serve-jobs", "1"]);
    knows(&agent, &other.peer, patterns);
    agent
}

/// The commands of two agents call each other, and each agent runs one command at a time.
#[test]
#[ignore = "slow"]
fn nested_commands_do_not_block_each_other() {
    let order = format!("cmd:order={ACT} cmd:stock");
    let orders = serving(&[&order, "cmd:reserved=echo '[1]'"], &["--serve-jobs", "1"]);
    let stock = format!("cmd:stock={ACT} cmd:reserved");
    let other = serving_with(&orders, &[&stock], &["cmd:order", "cmd:reserved"]);
    knows(&orders, &other.peer, &["cmd:stock"]);
    let mut talk = orders.connect();
    for n in 0..10 {
        let mut request = act("cmd:order");
        request["timeout_ms"] = 60_000.into();
        send(&mut talk, n, request);
    }
    for _ in 0..10 {
        let reply = talk.reply();
        assert_eq!(reply["result"], json!([1]), "{reply}");
    }
}

/// Calls in progress are answered before the agent leaves, so its control socket must stay open
/// until then.
#[test]
fn command_can_call_others_while_its_agent_ends() {
    let stock = serving(&["cmd:stock=echo '[1]'"], &[]);
    let order =
        format!("cmd:order=touch begun; until [ -e ending ]; do sleep 0.01; done; {ACT} cmd:stock");
    let folder = TempDir::new().unwrap();
    let args = ["--seed", &stock.peer, "--listen", "127.0.0.1:0", "--serve", &order];
    let orders = Agent::start_after(&args, |agent| {
        agent.current_dir(folder.path());
    });
    knows(&orders, &stock.peer, &["cmd:stock"]);
    knows(&stock, &orders.peer, &["cmd:order"]);
    let mut talk = stock.connect();
    send(&mut talk, 1, act("cmd:order"));
    until("the command runs", || folder.path().join("begun").exists());
    orders.process.signal(Signal::TERM);
    orders.logs("SIGTERM: leaving");
    fs::write(folder.path().join("ending"), "").unwrap();
    let reply = talk.reply();
    assert_eq!(reply["result"], json!([1]), "{reply}");
    assert_eq!(orders.process.end().status, Some(0));
}

#[test]
fn commands_pass_calls_and_custom_data_on() {
    let wraps = format!("cmd:price,region:eu=read message; {ACT} --prior cmd:price \"$message\"");
    let outer = format!("cmd:outer={ACT} cmd:price,region:eu,id:7");
    let server = serving(&[&wraps, &outer], &[]);
    let shop = serving_with(&server, &[], &["cmd:outer", "cmd:price,region:eu"]);
    let mut program = shop.connect();
    serve(&mut program, "cmd:price");
    knows(&server, &shop.peer, &["cmd:price"]);
    let mut talk = server.connect();
    let mut request = act("cmd:outer");
    request["custom"] = json!({"user": "anna"});
    send(&mut talk, 1, request);
    let call = program.event(json!({"event": "call"}));
    assert_eq!(call["custom"], json!({"user": "anna"}));
    assert_eq!(call["message"], json!({"cmd": "price", "region": "eu", "id": 7}));
    assert!(call["timeout_ms"].as_u64().is_some_and(|left| left <= 50_000), "{call}");
    assert_eq!(call["transaction"].as_str().unwrap().len(), 12);
    program.done(json!({"do": "reply", "call": call["call"], "result": {"price": 12}}));
    assert_eq!(talk.reply()["result"], json!({"price": 12}));
}

#[test]
fn program_passes_a_call_on() {
    let server = serving(&["cmd:a=echo '[\"a\"]'"], &[]);
    let mut program = server.connect();
    serve(&mut program, "cmd:a,more:1");
    let mut talk = server.connect();
    send(&mut talk, 1, act("cmd:a,more:1,n:5"));
    let (number, message) = next_call(&mut program);
    let prior =
        program.done(json!({"do": "act", "message": message, "for_call": number, "prior": true}));
    assert_eq!(prior["result"], json!(["a"]));
    program.done(json!({"do": "reply", "call": number, "result": prior["result"]}));
    assert_eq!(talk.reply()["result"], json!(["a"]));
    // The call with this number has finished.
    let late = json!({"do": "act", "message": "cmd:a", "for_call": number, "prior": true});
    talk.refused("action_timeout", late);
    let refused =
        talk.refused("invalid_message", json!({"do": "act", "message": "cmd:a", "prior": true}));
    assert!(refused.contains("`prior` can only be used while handling a call"), "{refused}");
}

#[test]
fn program_that_replies_with_a_nested_error_has_run() {
    let agent = serving(&[], &[]);
    let mut program = agent.connect();
    serve(&mut program, "cmd:order");
    let mut caller = agent.connect();
    send(&mut caller, 1, act("cmd:order"));
    let (number, _) = next_call(&mut program);
    send(&mut program, 1, act("cmd:none"));
    let nested = program.reply()["error"].take();
    assert_eq!(nested["not_run"], true);
    program.done(json!({"do": "reply", "call": number, "error": nested}));
    let error = caller.reply()["error"].take();
    assert_eq!(error["code"], "act_not_found");
    assert_eq!(error.get("not_run"), None);
}

#[test]
fn command_that_ends_with_a_nested_error_has_run() {
    let agent = serving(&[&format!("cmd:order={ACT} --json cmd:none")], &[]);
    let mut caller = agent.connect();
    send(&mut caller, 1, act("cmd:order"));
    let error = caller.reply()["error"].take();
    assert_eq!(error["code"], "command_failed");
    assert_eq!(error.get("not_run"), None);
}

#[test]
fn message_to_all_reaches_every_provider() {
    let server = serving(&[], &[]);
    let mut programs: Vec<_> = (0..2)
        .map(|_| {
            let agent = serving_with(&server, &[], &[]);
            let mut program = agent.connect();
            serve(&mut program, "cache:clear");
            knows(&server, &agent.peer, &["cache:clear"]);
            (agent, program)
        })
        .collect();
    let mut talk = server.connect();
    let reply = talk.done(json!({"do": "tell_all", "message": "cache:clear,key:1"}));
    assert_eq!(reply["sent"], 2);
    assert_eq!(server.run(&["tell-all", "cache:clear,key:2"]).done(), "2\n");
    for (_, program) in &mut programs {
        let mut keys: Vec<Value> = (0..2).map(|_| next_call(program).1["key"].take()).collect();
        keys.sort_by_key(Value::to_string);
        assert_eq!(keys, [1, 2]);
    }
    talk.refused("act_not_found", json!({"do": "tell_all", "message": "cache:other"}));
}

#[test]
fn act_all_prints_the_answer_of_each_handler() {
    let working = serving(&[r#"a:1=echo '{"up": true}'"#], &[]);
    assert_eq!(
        working.run(&["act-all", "a:1"]).done(),
        format!("{}  {{\"up\":true}}\n", working.peer)
    );

    let broken = serving_with(&working, &["a:1=exit 3"], &["a:1"]);
    knows(&working, &broken.peer, &["a:1"]);
    let ran = working.run(&["act-all", "a:1"]);
    let out = String::from_utf8_lossy(&ran.out);
    assert_eq!((ran.status, out.lines().count()), (Some(1), 2));
    assert!(out.contains("(command_failed)") && ran.err.contains("1 of 2"), "{out}{}", ran.err);
    let answers =
        working.connect().done(json!({"do": "act_all", "message": "a:1"}))["answers"].take();
    assert_eq!(answers[0]["result"], json!({"up": true}));
    assert_eq!(answers[1]["error"]["details"], json!({"status": 3}));
}
