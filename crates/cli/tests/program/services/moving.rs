//! Calls that one agent cannot answer. They fail over to another agent, and expired calls are not
//! run.

use std::fs;
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{act, failure, knows, next_call, result, send, serve, serving};
use crate::harness::conversation::refusal;
use crate::harness::{Agent, Conversation, quoted, skip, until};

/// A pattern whose command creates a file and runs until another file exists if the message says
/// `wait`. For other messages it runs `otherwise`.
fn waiting(folder: &TempDir, pattern: &str, otherwise: &str) -> String {
    let shown = quoted(folder.path());
    format!(
        "{pattern}=read -r message; case $message in *wait*) touch {shown}/runs; while [ ! -e \
         {shown}/go ]; do sleep 0.02; done; echo '[\"done\"]';; *) {otherwise};; esac"
    )
}

/// Makes this command wait on an agent.
fn occupy(agent: &Agent, folder: &TempDir, pattern: &str) -> Conversation {
    let mut talk = agent.connect();
    send(&mut talk, 0, act(format!("{pattern},wait:true")));
    until("it runs", || folder.path().join("runs").exists());
    talk
}

fn with_time(message: impl Into<Value>, milliseconds: u64) -> Value {
    let mut request = act(message);
    request["timeout_ms"] = milliseconds.into();
    request
}

/// A busy agent returns calls early enough for another agent.
#[test]
#[ignore = "slow"]
fn calls_move_from_a_busy_agent() {
    const CALLS: usize = 12;
    let folder = TempDir::new().unwrap();
    let busy = serving(
        &[&waiting(&folder, "cmd:who", "echo '[1]'")],
        &["--serve-jobs", "1", "--serve-timeout", "1m"],
    );
    let idle = Agent::join(&busy, &["--listen", "127.0.0.1:0", "--serve", "cmd:who=echo '[2]'"]);
    let caller = Agent::join(&busy, &[]);
    knows(&caller, &busy.peer, &["cmd:who"]);
    knows(&caller, &idle.peer, &["cmd:who"]);
    let mut occupied = occupy(&busy, &folder, "cmd:who");
    let mut talk = caller.connect();
    for n in 0..CALLS {
        // Half of this time passes at the busy agent. The rest is enough for the other one, even on
        // a busy machine.
        send(&mut talk, n, with_time("cmd:who", 12_000));
    }
    for _ in 0..CALLS {
        let reply = talk.reply();
        assert_eq!(reply["result"], json!([2]), "{reply}");
    }
    let service = talk.done(json!({"do": "stats"}))["stats"]["service"].take();
    assert!(service["failovers"].as_u64().unwrap() > 0, "{service}");
    // The same goes for calls from the busy agent itself. If the call can't fail over, the caller
    // receives the error.
    let reply = busy.connect().ask(with_time("cmd:who", 6_000));
    assert_eq!(reply["result"], json!([2]), "{reply}");
    let mut request = with_time("cmd:who", 200);
    request["to"] = busy.peer.as_str().into();
    let error = refusal("overloaded", &busy.connect().ask(request));
    assert!(
        error.starts_with("1 commands are already running, and none finished within "),
        "{error}"
    );
    assert!(error.ends_with("ms (half of the call's remaining time)"), "{error}");
    fs::write(folder.path().join("go"), "").unwrap();
    assert_eq!(occupied.reply()["result"], json!(["done"]));
}

#[test]
fn command_that_hangs_does_not_block_other_patterns() {
    let folder = TempDir::new().unwrap();
    let commands = [&waiting(&folder, "cmd:hang", "true"), "cmd:quick=echo '[1]'"];
    let agent = serving(&commands, &["--serve-jobs", "1", "--serve-timeout", "1m"]);
    let _occupied = occupy(&agent, &folder, "cmd:hang");
    assert_eq!(result(&mut agent.connect(), "cmd:quick"), json!([1]));
}

#[test]
fn expired_calls_are_not_run() {
    let folder = TempDir::new().unwrap();
    let ran = folder.path().join("ran");
    let command = waiting(&folder, "cmd:note", &format!("echo \"$message\" >> {}", quoted(&ran)));
    let agent = serving(&[&command], &["--serve-jobs", "1", "--serve-timeout", "1m"]);
    let mut occupied = occupy(&agent, &folder, "cmd:note");
    let mut talk = agent.connect();
    for n in 0..3 {
        send(&mut talk, n, with_time(json!({"cmd": "note", "n": n}), 200));
    }
    for _ in 0..3 {
        assert!(talk.reply()["error"]["code"].is_string());
    }
    fs::write(folder.path().join("go"), "").unwrap();
    assert_eq!(occupied.reply()["result"], json!(["done"]));
    for _ in 0..5 {
        assert_eq!(result(&mut talk, json!({"cmd": "note", "last": true})), Value::Null);
    }
    let ran: Vec<Value> = fs::read_to_string(ran)
        .unwrap()
        .lines()
        .filter(|line| !line.is_empty())
        .map(|line| line.parse().unwrap())
        .collect();
    assert_eq!(ran, vec![json!({"cmd": "note", "last": true}); 5]);
}

/// Two agents with a worker for the same pattern, and a third agent that calls it.
fn two_programs() -> ([(Agent, Conversation); 2], Agent) {
    let first = serving(&[], &[]);
    let second = Agent::join(&first, &["--listen", "127.0.0.1:0"]);
    let caller = Agent::join(&first, &[]);
    let served = [first, second].map(|agent| {
        let mut program = agent.connect();
        serve(&mut program, "a:1");
        knows(&caller, &agent.peer, &["a:1"]);
        (agent, program)
    });
    (served, caller)
}

/// Checks that this worker answers ten calls in sequence.
fn answered_by(program: &mut Conversation, caller: &Agent, message: &Value) {
    let mut talk = caller.connect();
    for n in 0..10 {
        send(&mut talk, n, act(message.clone()));
        let (number, _) = next_call(program);
        program.done(json!({"do": "reply", "call": number, "result": [n]}));
        assert_eq!(talk.reply()["result"], json!([n]));
    }
}

/// The first worker has reached the limit on waiting calls.
#[test]
fn calls_move_from_a_busy_program() {
    let ([(busy, mut program), (_idle, mut other)], caller) = two_programs();
    let mut talks = [busy.connect(), busy.connect()];
    for talk in &mut talks {
        for n in 0..64 {
            send(talk, n, act("a:1"));
        }
    }
    for _ in 0..128 {
        next_call(&mut program);
    }
    answered_by(&mut other, &caller, &json!("a:1"));
}

/// The worker has closed only its receiving side.
#[test]
fn calls_move_from_a_disconnected_program() {
    if skip::unless(cfg!(target_os = "linux"), "Linux, where writing to a half-closed socket fails")
    {
        return;
    }
    let ([(broken, mut program), (_whole, mut other)], caller) = two_programs();
    program.read_no_more();
    assert_eq!(failure(&mut broken.connect(), "a:1").0, "connection_lost");
    answered_by(&mut other, &caller, &json!("a:1"));
}

/// The calls exceed the limit on unread bytes.
#[test]
#[ignore = "slow"]
fn calls_move_from_a_program_that_does_not_read() {
    let ([(agent, program), (_other, mut other)], caller) = two_programs();
    drop(program);
    knows(&caller, &agent.peer, &[]);
    let message = json!({"a": 1, "text": "x".repeat(900_000)});
    let mut silent = UnixStream::connect(&agent.control).unwrap();
    silent.write_all(b"{\"do\":\"serve\",\"pattern\":\"a:1\",\"timeout_ms\":300000}\n").unwrap();
    knows(&caller, &agent.peer, &["a:1"]);
    // Send calls until one is refused. A timeout would look the same, so none may time out.
    let mut talk = agent.connect();
    let refused = (0..).find(|n| {
        let mut request = with_time(message.clone(), 300_000);
        request["to"] = agent.peer.as_str().into();
        send(&mut talk, *n, request);
        let mut ask = agent.connect();
        let service = ask.done(json!({"do": "stats"}))["stats"]["service"].take();
        service["call_errors"].as_u64().unwrap() > 0
    });
    assert!(refused.is_some_and(|n| n < 64), "{refused:?}");
    answered_by(&mut other, &caller, &message);
    silent.shutdown(Shutdown::Both).unwrap();
}
