//! `serve`: a worker at the other end of a connection answers calls.

use std::io::Write;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use super::{act, calling, failure, knows, next_call, result, send, serve, serving};
use crate::harness::conversation::refusal;
use crate::harness::{Agent, Conversation, LONG, has, until};

#[test]
fn program_answers_calls() {
    let server = serving(&[], &[]);
    let caller = Agent::join(&server, &[]);
    let mut stdio_server =
        Agent::start(&["--stdio", "--listen", "127.0.0.1:0", "--seed", &server.peer]);
    let silent = Conversation::over_stdio(&mut stdio_server.process);
    let over_stdio = std::mem::replace(&mut stdio_server.stdio, silent);
    for (agent, mut program) in [(&server, server.connect()), (&stdio_server, over_stdio)] {
        serve(&mut program, "role:calc,cmd:*");
        knows(&caller, &agent.peer, &["cmd:*,role:calc"]);
        // Calls from a client of this agent, and from another agent.
        for talk in [&mut agent.connect(), &mut caller.connect()] {
            send(
                talk,
                1,
                act(json!({"role": "calc", "cmd": "add", "left": 2, "right": [3, "ü\u{1b}"]})),
            );
            let event = program.event(json!({"event": "call"}));
            let number = event["call"].as_u64().unwrap();
            let message = json!({"role": "calc", "cmd": "add", "left": 2, "right": [3, "ü\u{1b}"]});
            let wanted = json!({
                "event": "call", "call": number, "pattern": "cmd:*,role:calc", "message": message
            });
            let [sent, wanted] = [event.to_string(), wanted.to_string()];
            assert!(
                sent.starts_with(wanted.trim_end_matches('}')),
                "the keys keep their order: {sent}"
            );
            assert_eq!(
                program.done(json!({"do": "reply", "call": number, "result": {"sum": 5}})),
                json!({})
            );
            assert_eq!(talk.reply(), json!({"id": 1, "ok": true, "result": {"sum": 5}}));
            for (answer, wanted) in [
                (json!({"result": [1, null]}), json!([1, null])),
                (json!({"result": null}), Value::Null),
                (json!({}), Value::Null),
            ] {
                send(talk, 2, act("role:calc,cmd:x"));
                let (number, _) = next_call(&mut program);
                let mut reply = answer;
                (reply["do"], reply["call"]) = (json!("reply"), json!(number));
                program.done(reply);
                assert_eq!(talk.reply()["result"], wanted);
            }
            send(talk, 3, act("role:calc,cmd:divide"));
            let (number, _) = next_call(&mut program);
            let error = json!({
                "code": "division_by_zero", "message": "right is 0", "details": {"right": 0}
            });
            program.done(json!({"do": "reply", "call": number, "error": error}));
            assert_eq!(talk.reply(), json!({"id": 3, "error": error}));
            send(talk, 4, act("role:calc,cmd:fail"));
            let (number, _) = next_call(&mut program);
            program.done(
                json!({"do": "reply", "call": number, "error": {"message": "it does not work"}}),
            );
            let error = json!({"code": "act_execute", "message": "it does not work"});
            assert_eq!(talk.reply(), json!({"id": 4, "error": error}));
        }
    }
}

/// They may contain serde_json's special name for numbers.
#[test]
fn error_details_are_unchanged() {
    let agent = Agent::start(&[]);
    let (mut program, mut talk) = (agent.connect(), agent.connect());
    serve(&mut program, "a:1");
    talk.send("{\"id\":1,\"do\":\"act\",\"message\":\"a:1\"}\n");
    let (number, _) = next_call(&mut program);
    let details = r#"{"z":{"$serde_json::private::Number":"1"}}"#;
    let error = format!(r#"{{"code":"x","message":"y","details":{details}}}"#);
    program.send(format!("{{\"do\":\"reply\",\"call\":{number},\"error\":{error}}}\n"));
    assert_eq!(program.raw_line(), "{\"id\":null,\"ok\":true}\n");
    assert_eq!(talk.raw_line(), format!("{{\"id\":1,\"error\":{error}}}\n"));
}

/// The worker receives the error, and so does the caller if the reply names its call.
#[test]
fn invalid_replies_are_refused() {
    let agent = Agent::start(&[]);
    let (mut program, mut talk) = (agent.connect(), agent.connect());
    serve(&mut program, "a:1");
    let reserved = r#"{"$serde_json::private::RawValue":"1"}"#;
    let nested = "[".repeat(200);
    let long = format!("[\"{}\"]", "x".repeat(9 << 20));
    for (field, value, wanted) in [
        ("result", "5", "reply: `result` is neither an object, an array nor null"),
        ("result", "\"text\"", "reply: `result` is neither"),
        ("result", r#"{},"error":{"message":"x"}"#, "reply: send a `result` or an `error`"),
        ("error", "\"text\"", "reply: invalid type"),
        ("error", r#"{"code":"x"}"#, "reply: missing field `message`"),
        ("value", "{}", "reply: unknown field `value`"),
        ("result", reserved, "reply: the key $serde_json::private::RawValue is reserved"),
        ("error", &format!(r#"{{"message":"x","details":{reserved}}}"#), "reply: the key $serde"),
        ("result", "[NaN]", "the line is not a JSON object"),
        ("result", &nested, "the line is not a JSON object"),
        ("result", &long, "the line is longer than"),
    ] {
        send(&mut talk, 1, act("a:1"));
        let (number, _) = next_call(&mut program);
        program
            .send(format!("{{\"id\":7,\"do\":\"reply\",\"call\":{number},\"{field}\":{value}}}\n"));
        let reply = program.reply();
        assert_eq!(reply["id"], 7);
        assert!(refusal("bad_request", &reply).starts_with(wanted), "{reply}");
        let reply = talk.reply();
        assert!(refusal("result_not_objarr", &reply).contains(wanted), "{reply}");
        assert_eq!(reply["error"].get("not_run"), None);
    }
    send(&mut talk, 1, act("a:1"));
    let (number, _) = next_call(&mut program);
    let error = program.refused("bad_request", json!({"do": "reply"}));
    assert!(error.starts_with("reply: missing field `call`"), "{error}");
    let error = program.refused("bad_request", json!({"do": "reply", "call": "1"}));
    assert!(error.starts_with("reply: invalid type: string, expected u64"), "{error}");
    // Other clients cannot reply, and other numbers are unknown.
    for (other, number) in [(&mut agent.connect(), number), (&mut program, number + 1)] {
        let error =
            other.refused("unknown_call", json!({"do": "reply", "call": number, "result": {}}));
        assert_eq!(
            error,
            format!(
                "call {number} is not waiting for a reply; it was already answered or timed out"
            )
        );
    }
    program.done(json!({"do": "reply", "call": number, "result": {"a": 1}}));
    assert_eq!(talk.reply()["result"], json!({"a": 1}));
    program.refused("unknown_call", json!({"do": "reply", "call": number, "result": {}}));
}

#[test]
#[ignore = "slow"]
fn invalid_patterns_are_refused() {
    let agent = serving(&["cmd:own=echo '[1]'"], &[]);
    let (mut program, mut other) = (agent.connect(), agent.connect());
    for (fields, wanted) in [
        (json!({}), "serve: missing field `pattern`"),
        (json!({"pattern": 1}), "serve: invalid type"),
        (json!({"pattern": "a"}), "serve: invalid pattern: at character"),
        (json!({"pattern": "a:{}"}), "serve: invalid pattern: "),
        (json!({"pattern": "a:1", "timeout": 5}), "serve: unknown field `timeout`"),
        (
            json!({"pattern": "a:1", "timeout_ms": 0}),
            "serve: timeout_ms is 0; the range is 1 to 86400000",
        ),
        (json!({"pattern": "a:1", "timeout_ms": 86_400_001}), "serve: timeout_ms is 86400001; "),
    ] {
        let mut request = fields;
        request["do"] = "serve".into();
        let error = program.refused("bad_request", request.clone());
        assert!(error.starts_with(wanted), "{request}: {error}");
    }
    // A worker may repeat its request, but cannot take over a command's pattern.
    serve(&mut program, "b:2,a:1");
    serve(&mut program, "a:1,b:2");
    let error = other.refused("already_served", json!({"do": "serve", "pattern": "cmd:own"}));
    assert_eq!(error, "cmd:own is already being served; withdraw that action first");
    assert_eq!(result(&mut other, "cmd:own"), json!([1]));
    // The total size of the patterns is limited, and patterns beyond the limit are not offered.
    let long = |n: usize| format!("n:{n},x:\"{}\"", "v".repeat(250));
    let refused = (0..300).find_map(|n| {
        let reply = program.ask(json!({"do": "serve", "pattern": long(n)}));
        reply.get("error").map(|_| (n, refusal("value_too_large", &reply)))
    });
    let (n, error) = refused.expect("a limit");
    assert!(error.starts_with("the patterns that this agent offers would take "), "{error}");
    assert_eq!(failure(&mut other, long(n)).0, "act_not_found");
    knows_so_many(&agent, n + 2);
}

fn knows_so_many(agent: &Agent, count: usize) {
    let services = agent.connect().done(json!({"do": "services"}))["services"].take();
    assert_eq!(services[0]["patterns"].as_array().unwrap().len(), count);
}

/// Waiting callers receive an error.
#[test]
fn patterns_are_withdrawn_with_the_connection() {
    let server = serving(&[], &[]);
    let caller = Agent::join(&server, &[]);
    let mut talk = caller.connect();
    for round in 0..3 {
        let mut program = server.connect();
        serve(&mut program, "a:1");
        serve(&mut program, "b:2");
        knows(&caller, &server.peer, &["a:1", "b:2"]);
        send(&mut talk, round, act("a:1"));
        next_call(&mut program);
        drop(program);
        let error = refusal("connection_lost", &talk.reply());
        assert_eq!(
            error,
            "the application serving this pattern has withdrawn it; the action may have run"
        );
        knows(&caller, &server.peer, &[]);
        assert_eq!(failure(&mut talk, "a:1").0, "act_not_found");
        assert_eq!(failure(&mut server.connect(), "a:1").0, "act_not_found");
    }
}

#[test]
fn idempotent_call_moves_when_its_program_ends() {
    let (first, second) = (serving(&[], &[]), serving(&[], &[]));
    let caller = Agent::start(&["--seed", &first.peer, "--seed", &second.peer]);
    let (mut ending, mut other) = (first.connect(), second.connect());
    serve(&mut ending, "a:1");
    knows(&caller, &first.peer, &["a:1"]);
    let mut talk = caller.connect();
    send(&mut talk, 1, json!({"do": "act", "message": "a:1", "idempotent": true}));
    next_call(&mut ending);
    serve(&mut other, "a:1");
    knows(&caller, &second.peer, &["a:1"]);
    drop(ending);
    let (number, _) = next_call(&mut other);
    other.done(json!({"do": "reply", "call": number, "result": {"by": "other"}}));
    assert_eq!(talk.reply()["result"], json!({"by": "other"}));
}

/// Late replies are refused or ignored.
#[test]
fn unanswered_calls_time_out() {
    let server = serving(&[], &[]);
    let mut program = server.connect();
    serve(&mut program, "a:1");
    program.done(json!({"do": "serve", "pattern": "b:2", "timeout_ms": 50}));
    let caller = calling(&server, &["a:1", "b:2"]);
    let mut talk = caller.connect();
    let mut request = act("a:1");
    // Long enough for the call to arrive on a busy machine.
    request["timeout_ms"] = 1_500.into();
    send(&mut talk, 1, request);
    next_call(&mut program);
    // The caller's timeout expires first, which both sides notice, and then the worker's timeout.
    refusal("action_timeout", &talk.reply());
    send(&mut talk, 2, act("b:2"));
    let (number, _) = next_call(&mut program);
    let error = refusal("action_timeout", &talk.reply());
    assert_eq!(error, "the application serving b:2 did not answer within 50ms");
    program.refused("unknown_call", json!({"do": "reply", "call": number, "result": {}}));
    // The worker can still answer new calls.
    send(&mut talk, 3, act("a:1"));
    let (number, _) = next_call(&mut program);
    program.done(json!({"do": "reply", "call": number, "result": {}}));
    assert_eq!(talk.reply()["result"], json!({}));
}

/// The replies come in a different order.
#[test]
#[ignore = "slow"]
fn concurrent_callers_receive_their_own_results() {
    const CALLS: u64 = 60;
    let server = serving(&[], &[]);
    let mut program = server.connect();
    serve(&mut program, "a:*");
    let caller = calling(&server, &["a:*"]);
    let mut talks = [caller.connect(), server.connect()];
    for talk in &mut talks {
        for n in 0..CALLS {
            send(talk, n, act(json!({"a": "1", "n": n})));
        }
    }
    let mut calls: Vec<(u64, Value)> = (0..CALLS * 2).map(|_| next_call(&mut program)).collect();
    calls.sort_by_key(|(number, _)| number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    for (number, message) in calls {
        program.done(json!({"do": "reply", "call": number, "result": {"n": message["n"]}}));
    }
    for talk in &mut talks {
        let mut ids: Vec<u64> = (0..CALLS)
            .map(|_| {
                let reply = talk.reply();
                assert_eq!(reply["result"]["n"], reply["id"], "{reply}");
                reply["id"].as_u64().unwrap()
            })
            .collect();
        ids.sort_unstable();
        assert_eq!(ids, (0..CALLS).collect::<Vec<_>>());
    }
}

#[test]
fn details_that_would_exceed_the_memory_budget_are_dropped() {
    let agent = serving(&["cmd:echo=cat"], &[]);
    let mut program = agent.connect();
    serve(&mut program, "a:1");
    let mut talk = agent.connect();
    send(&mut talk, 0, act("a:1"));
    let error = json!({"code": "bad_rows", "message": "no", "details": vec![[[0]]; 40_000]});
    let (call, ..) = next_call(&mut program);
    program.done(json!({"do": "reply", "call": call, "error": error}));
    let error = talk.reply()["error"].take();
    assert!(error["code"] == "bad_rows" && error.get("details").is_none());
    assert!(error["message"].as_str().unwrap().contains("details were dropped"));
}

/// Other calls to the agent are not affected.
#[test]
#[ignore = "slow"]
fn calls_per_program_are_limited() {
    const CALLS: usize = 128;
    let agent = serving(&["cmd:echo=cat"], &[]);
    let mut program = agent.connect();
    serve(&mut program, "a:1");
    let mut talks: Vec<Conversation> = (0..3).map(|_| agent.connect()).collect();
    for (n, talk) in talks.iter_mut().enumerate() {
        for _ in 0..[64, 64, 5][n] {
            send(talk, 0, act("a:1"));
        }
    }
    let calls: Vec<u64> = (0..CALLS).map(|_| next_call(&mut program).0).collect();
    assert_eq!(result(&mut agent.connect(), "cmd:echo,x:1"), json!({"cmd": "echo", "x": 1}));
    // Any five of the calls may be refused.
    let mut refused = 0;
    let mut replies = Vec::new();
    until("the others are refused", || {
        let mut talk = agent.connect();
        let service = talk.done(json!({"do": "stats"}))["stats"]["service"].take();
        service["call_errors"] == 5
    });
    for call in calls {
        program.done(json!({"do": "reply", "call": call}));
    }
    for (talk, count) in talks.iter_mut().zip([64, 64, 5]) {
        replies.extend((0..count).map(|_| talk.reply()));
    }
    for reply in replies.iter().filter(|reply| reply["ok"] != true) {
        assert_eq!(
            refusal("overloaded", reply),
            "128 calls are already waiting for the application; add a provider, or raise the \
             application's `capacity` if it has that option"
        );
        refused += 1;
    }
    assert_eq!(refused, 5);
}

/// Otherwise, two workers that call each other could deadlock.
#[test]
#[ignore = "slow"]
fn calls_that_wait_for_others_do_not_count() {
    const CALLS: usize = 128;
    let agent = serving(&[], &[]);
    let mut program = agent.connect();
    serve(&mut program, "a:1");
    serve(&mut program, "b:2");
    let mut talks = [agent.connect(), agent.connect()];
    for talk in &mut talks {
        (0..CALLS / 2).for_each(|_| send(talk, 0, act("a:1")));
    }
    let outer: Vec<u64> = (0..CALLS).map(|_| next_call(&mut program).0).collect();
    for call in &outer {
        send(&mut program, 0, json!({"do": "act", "message": "b:2", "for_call": call}));
    }
    let inner: Vec<u64> = (0..CALLS).map(|_| next_call(&mut program).0).collect();
    // A handler may finish before the calls that it has made.
    for call in outer.into_iter().chain(inner) {
        send(&mut program, 1, json!({"do": "reply", "call": call}));
    }
    for talk in &mut talks {
        (0..CALLS / 2).for_each(|_| assert_eq!(talk.reply()["ok"], true));
    }
    (0..CALLS * 3).for_each(|_| assert_eq!(program.reply()["ok"], true));
}

#[test]
#[ignore = "slow"]
fn unread_calls_are_limited() {
    let agent = serving(&[], &[]);
    let mut silent = UnixStream::connect(&agent.control).unwrap();
    silent.set_read_timeout(Some(LONG)).unwrap();
    silent.write_all(b"{\"do\":\"serve\",\"pattern\":\"a:1\"}\n").unwrap();
    let mut talk = agent.connect();
    knows(&agent, &agent.peer, &["a:1"]);
    let message = json!({"a": 1, "text": "x".repeat(900_000)});
    let request = json!({"do": "act", "message": message, "timeout_ms": LONG.as_millis()});
    for n in 0..20 {
        send(&mut talk, n, request.clone());
    }
    // The calls below the limit on unread bytes are still waiting.
    refusal("overloaded", &talk.reply());
    // A small one fits, and times out although the worker's connection is blocked.
    let small = json!({"do": "act", "message": "a:1", "timeout_ms": 50});
    agent.connect().refused("action_timeout", small);
    drop(silent);
    for _ in 1..20 {
        let reply = talk.reply();
        assert!(reply["error"].is_object(), "{reply}");
    }
    until("it is withdrawn", || failure(&mut talk, "a:1").0 == "act_not_found");
}

/// It uses one connection for both.
#[test]
fn program_can_call_itself() {
    let agent = Agent::start(&["--stdio"]);
    let mut program = agent.connect();
    serve(&mut program, "a:1");
    serve(&mut program, "b:2");
    send(&mut program, 7, act("a:1"));
    let (outer, message) = next_call(&mut program);
    assert_eq!(message, json!({"a": 1}));
    send(&mut program, 8, act("b:2"));
    let (inner, message) = next_call(&mut program);
    assert_eq!(message, json!({"b": 2}));
    send(&mut program, 9, json!({"do": "reply", "call": inner, "result": {"inner": 1}}));
    let mut replies = [program.reply(), program.reply()];
    replies.sort_by_key(|reply| reply["id"].as_u64());
    assert!(has(&replies[0], &json!({"id": 8, "result": {"inner": 1}})), "{replies:?}");
    send(&mut program, 10, json!({"do": "reply", "call": outer, "result": {"outer": 1}}));
    let mut replies = [program.reply(), program.reply()];
    replies.sort_by_key(|reply| reply["id"].as_u64());
    assert!(has(&replies[0], &json!({"id": 7, "result": {"outer": 1}})), "{replies:?}");
}

#[test]
fn program_answers_before_the_agent_ends() {
    let mut server = serving(&[], &["--stdio"]);
    serve(&mut server.stdio, "a:1");
    let caller = calling(&server, &["a:1"]);
    let mut talk = caller.connect();
    send(&mut talk, 1, act("a:1"));
    let (number, _) = next_call(&mut server.stdio);
    send(&mut server.stdio, 1, json!({"do": "leave"}));
    knows(&caller, &server.peer, &[]);
    send(&mut server.stdio, 2, json!({"do": "reply", "call": number, "result": {"last": true}}));
    assert_eq!(talk.reply()["result"], json!({"last": true}));
    for reply in [server.stdio.reply(), server.stdio.reply()] {
        assert_eq!(reply["ok"], true, "{reply}");
    }
    assert_eq!(server.stdio.rest().last(), Some(&json!({"event": "stopped"})));
    assert_eq!(server.process.end().status, Some(0));
}
