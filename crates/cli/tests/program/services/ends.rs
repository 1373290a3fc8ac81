//! Calls whose agent, caller or worker stops. Clients that are still listening get a response, and
//! no command is left running.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, UdpSocket};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{act, calling, failure, knows, next_call, send, serve, serving};
use crate::harness::closing::closed_pipe;
use crate::harness::conversation::refusal;
use crate::harness::process::{is_running, program, signal_to};
use crate::harness::{Agent, Conversation, LONG, lines, quoted, skip, until};

/// The worker does not reply.
#[test]
#[ignore = "slow"]
fn pending_call_fails_when_the_agent_ends() {
    for args in [&[][..], &["--listen", "127.0.0.1:0"]] {
        let agent = Agent::start(&[args, &["--leave-timeout", "4s"]].concat());
        let (mut program, mut talk) = (agent.connect(), agent.connect());
        serve(&mut program, "a:1");
        talk.send(act("a:1").to_string() + "\n");
        program.event(json!({"event": "call"}));
        let ended = agent.terminate();
        assert_eq!(ended.status, Some(1));
        assert!(ended.err.contains(r#"the busy actions are ["a:1"]"#), "{ended:?}");
        assert!(ended.err.contains("were dropped; raise --leave-timeout"), "{ended:?}");
        let error = refusal("connection_lost", &talk.reply());
        assert!(error.ends_with("has withdrawn it; the action may have run"), "{error}");
    }
}

/// Neither agent has a pattern left to withdraw, and the caller's agent doesn't even listen.
#[test]
fn leaving_agents_finish_calls_under_way_and_refuse_new_ones() {
    let server = serving(&[], &["--leave-timeout", "1m"]);
    let mut program = server.connect();
    serve(&mut program, "a:1");
    let caller = Agent::join(&server, &["--leave-timeout", "1m"]);
    knows(&caller, &server.peer, &["a:1"]);
    let mut talk = caller.connect();
    send(&mut talk, 1, act("a:1"));
    let (number, _) = next_call(&mut program);
    program.done(json!({"do": "withdraw"}));
    for agent in [&server, &caller] {
        let mut other = agent.connect();
        agent.process.signal(Signal::TERM);
        until("it takes no new calls", || {
            let error = other.ask(act("b:2"))["error"].take();
            assert_eq!(error["not_run"], true);
            error["code"] == "stopped"
        });
    }
    // The handler can still make calls.
    let nested = json!({"do": "act", "message": {"b": 2, "default$": [2]}, "for_call": number});
    assert_eq!(program.done(nested)["result"], json!([2]));
    program.done(json!({"do": "reply", "call": number, "result": [1]}));
    assert_eq!(talk.reply()["result"], json!([1]));
}

#[test]
fn calls_that_wait_for_a_job_fail_over() {
    let directory = TempDir::new().unwrap();
    let gate = directory.path().join("gate");
    fs::write(&gate, "").unwrap();
    let command = format!("a:1=while [ -e {} ]; do sleep 0.05; done", quoted(&gate));
    let options = ["--serve-jobs", "1", "--serve-timeout", "1m", "--leave-timeout", "1m"];
    let server = serving(&[&command], &options);
    let caller = calling(&server, &["a:1"]);
    let mut talk = caller.connect();
    let mut operator = server.connect();
    for id in 0..3 {
        send(&mut talk, id, act("a:1"));
    }
    until("they wait", || {
        operator.done(json!({"do": "stats"}))["stats"]["service"]["requests"] == 3
    });
    send(&mut server.connect(), 1, json!({"do": "leave"}));
    for _ in 0..2 {
        let error = talk.reply()["error"].take();
        assert!(error["code"] == "withdrawn" && error["not_run"] == true, "{error}");
    }
    assert_eq!(operator.done(json!({"do": "health"}))["health"], "leaving");
    fs::remove_file(gate).unwrap();
    assert_eq!(talk.reply().get("error"), None);
    assert!(!server.terminate().err.contains("dropped"));
}

#[test]
fn agent_that_follows_its_parent_outlasts_signals() {
    let mut agent = Agent::start(&["--stdio", "--follow-parent"]);
    let others = [Signal::QUIT, Signal::USR1, Signal::USR2];
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::TERM].into_iter().chain(others) {
        agent.process.signal(signal);
        // Signals at nearly the same time would count as one.
        thread::sleep(Duration::from_millis(150));
        agent.stdio.done(json!({"do": "set", "key": "a", "value": 1}));
    }
    agent.stdio.done(json!({"do": "leave"}));
    assert_eq!(agent.process.end().status, Some(0));
}

#[test]
fn agent_stops_waiting_for_its_port_once_its_parent_has_gone() {
    let holder = UdpSocket::bind("127.0.0.1:0").unwrap();
    let bind = holder.local_addr().unwrap().to_string();
    let args = ["agent", "--stdio", "--follow-parent", "--bind", &bind];
    let ended = program(&args).stdout(closed_pipe()).output().unwrap();
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && error.contains("the parent process has ended"), "{error}");
}

#[test]
fn parent_that_dies_of_a_signal_to_both_counts_as_leaving() {
    assert_state_after_parent_dies(Signal::TERM, "left");
}

#[test]
fn parent_that_crashes_after_a_reload_has_failed() {
    // In a terminal, SIGHUP means that it was closed.
    if skip::unless(std::fs::File::open("/dev/tty").is_err(), "a session without a terminal") {
        return;
    }
    assert_state_after_parent_dies(Signal::HUP, "failed");
}

#[test]
fn parent_that_crashes_after_a_signal_of_its_own_has_failed() {
    assert_state_after_parent_dies(Signal::USR1, "failed");
}

fn assert_state_after_parent_dies(signal_to_agent: Signal, state: &str) {
    let other = Agent::start(&[]);
    let script = r#"exec 3<&0; "$@" <&3 & echo $! > "$ID_FILE"; wait"#;
    let folder = TempDir::new().unwrap();
    let id_file = folder.path().join("id");
    let args = ["--stdio", "--follow-parent", "--seed", &other.peer];
    let mut agent = Agent::start_within(&["sh", "-c", script, "sh"], &args, |command| {
        command.env("ID_FILE", &id_file);
    });
    other.sees(&agent.peer, json!({"state": "alive"}));
    until("its id is known", || !lines(&id_file).is_empty());
    signal_to(lines(&id_file)[0].parse().unwrap(), signal_to_agent);
    agent.process.signal(Signal::TERM);
    until("the parent has ended", || !agent.process.runs());
    agent.stdio.close();
    other.sees(&agent.peer, json!({"state": state}));
}

/// Sends requests, closes the sending side, and returns every line that the agent sends.
fn told_after_closing(agent: &Agent, requests: &[Value]) -> Vec<Value> {
    let mut stream = UnixStream::connect(&agent.control).unwrap();
    stream.set_read_timeout(Some(LONG)).unwrap();
    let requests: String = requests.iter().map(|request| format!("{request}\n")).collect();
    stream.write_all(requests.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut received = String::new();
    stream.read_to_string(&mut received).unwrap();
    received.lines().map(|line| line.parse().unwrap()).collect()
}

/// `nc -N` closes its side in this way.
#[test]
fn requests_are_answered_after_the_client_closes_its_side() {
    let agent = serving(&["cmd:slow=sleep 0.3; echo '[\"slow\"]'"], &[]);
    let mut request = act("cmd:slow");
    request["id"] = 7.into();
    let lines = told_after_closing(&agent, &[request, json!({"id": 8, "do": "get", "key": "a"})]);
    assert_eq!((lines.len(), &lines[0]["error"]["code"]), (2, &json!("not_found")), "{lines:?}");
    assert_eq!(lines[1], json!({"id": 7, "ok": true, "result": ["slow"]}));
    let mut late = act("cmd:slow");
    late["timeout_ms"] = 50.into();
    assert_eq!(told_after_closing(&agent, &[late])[0]["error"]["code"], "action_timeout");
    // The client cannot answer this call anymore.
    let mut lines =
        told_after_closing(&agent, &[json!({"do": "serve", "pattern": "a:1"}), act("a:1")]);
    lines.retain(|line| line["event"].is_null());
    assert_eq!((lines.len(), &lines[0]["ok"]), (2, &json!(true)), "{lines:?}");
    assert!(lines[1]["error"]["code"].is_string(), "{lines:?}");
    assert_eq!(
        told_after_closing(&agent, &[json!({"id": 9, "do": "leave"})]),
        [json!({"id": 9, "ok": true})]
    );
    assert_eq!(agent.process.end().status, Some(0));
}

/// The agent does not wait for the calls of these clients.
#[test]
fn disconnected_clients_make_room_for_others() {
    let agent = serving(&["cmd:slow=sleep 60"], &["--serve-timeout", "1m"]);
    for _ in 0..64 {
        let mut stream = UnixStream::connect(&agent.control).unwrap();
        stream.write_all((act("cmd:slow").to_string() + "\n").as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
    }
    let begun = std::time::Instant::now();
    until("there is room for another client", || {
        let mut talk = agent.connect();
        talk.send("{\"do\":\"keys\"}\n");
        talk.raw_line().contains("\"ok\":true")
    });
    assert!(begun.elapsed().as_secs() < 20, "their calls are waited for");
}

/// The worker has closed only its receiving side.
#[test]
fn program_that_cannot_be_written_to_is_disconnected() {
    if skip::unless(cfg!(target_os = "linux"), "Linux, where writing to a half-closed socket fails")
    {
        return;
    }
    let server = serving(&[], &[]);
    let caller = Agent::join(&server, &[]);
    let mut program = Conversation::over_socket(&server.control);
    serve(&mut program, "a:1");
    knows(&caller, &server.peer, &["a:1"]);
    program.read_no_more();
    assert_eq!(failure(&mut caller.connect(), "a:1").0, "connection_lost");
    knows(&caller, &server.peer, &[]);
}

/// This covers `--serve` and `--on-event` commands, and everything they started.
#[test]
fn second_signal_kills_all_commands() {
    let folder = TempDir::new().unwrap();
    let ids = folder.path().join("ids");
    let command = format!("sleep 1000 & echo $! $$ >> {}; wait", quoted(&ids));
    let serve = format!("cmd:slow={command}");
    let server = serving(
        &[&serve],
        &["--serve-timeout", "1h", "--on-event", &command, "--on-event-names", "new_peer"],
    );
    let caller = calling(&server, &["cmd:slow"]);
    caller.connect().send(act("cmd:slow").to_string() + "\n");
    let running = || -> Vec<String> {
        let text = fs::read_to_string(&ids).unwrap_or_default();
        text.split_whitespace().map(str::to_owned).collect()
    };
    until("both run", || running().len() == 4);
    server.process.signal(Signal::TERM);
    server.logs("SIGTERM: leaving");
    // Signals at nearly the same time count as one.
    thread::sleep(Duration::from_millis(400));
    server.process.signal(Signal::INT);
    let ended = server.process.end();
    assert_eq!(ended.status, Some(128 + Signal::INT.as_raw()), "{ended:?}");
    until("all have ended", || !running().iter().any(|id| is_running(id)));
}

#[test]
fn stopping_agent_tells_its_clients_what_to_give_back_and_to_repeat() {
    let agent = Agent::start(&[]);
    let mut worker = agent.connect();
    let mut caller = agent.connect();
    let mut operator = agent.connect();
    serve(&mut worker, "a:1");
    caller.done(json!({"do": "resume", "first": true}));
    send(&mut caller, 1, act("a:1"));
    let (number, _) = next_call(&mut worker);
    send(&mut operator, 1, json!({"do": "drain", "timeout_ms": 60_000}));
    worker.event(json!({"event": "finishing", "calls": [number]}));
    let error = json!({"code": "withdrawn", "message": "not started", "not_run": true});
    worker.done(json!({"do": "reply", "call": number, "error": error}));
    refusal("stopped", &caller.reply());
    assert_eq!(operator.reply()["ok"], true);
    assert_eq!(operator.done(json!({"do": "health"}))["health"], "leaving");
    send(&mut operator, 2, json!({"do": "services"}));
    refusal("stopped", &operator.reply());
    operator.done(json!({"do": "leave"}));
    assert_eq!(caller.rest(), [json!({"event": "goodbye"})]);
}

#[test]
fn attached_client_calls_other_members_while_its_agent_waits_for_a_slow_call() {
    let server = serving(&[], &[]);
    let mut remote = server.connect();
    serve(&mut remote, "at:peer");
    let agent = Agent::join(&server, &["--leave-timeout", "1m"]);
    let [mut slow, mut client, mut operator] = [(); 3].map(|()| agent.connect());
    serve(&mut slow, "at:home");
    client.done(json!({"do": "resume", "first": true}));
    client.done(json!({"do": "wait_for", "message": "at:peer"}));
    client.done(json!({"do": "tell_all", "message": "at:home"}));
    operator.send(json!({"id": 1, "do": "leave"}).to_string() + "\n");
    until("it is leaving", || client.done(json!({"do": "health"}))["health"] == "leaving");

    refusal("stopped", &client.ask(act("at:home")));
    client.send(act("at:peer").to_string() + "\n");
    let call = remote.event(json!({"event": "call"}));
    remote.done(json!({"do": "reply", "call": call["call"], "result": [1]}));
    assert_eq!(client.reply()["result"], json!([1]));
}
