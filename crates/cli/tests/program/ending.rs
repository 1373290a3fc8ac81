//! Stopping an agent with a signal, by closing its input, or with a request. Its peers find out,
//! and no files are left behind.

use std::io::{PipeReader, PipeWriter, Read, Write, pipe};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::agent::{agent_command, agent_command_within, free_address};
use crate::harness::closing::{close_reader, closed_pipe};
use crate::harness::{
    Agent, Conversation, Ended, Process, all_alive, has, program, run, skip, until,
};

/// Two agents that see each other. The test stops the second one.
fn pair(args: &[&str]) -> (Agent, Agent) {
    let watching = Agent::start(&[]);
    let ending = Agent::join(&watching, args);
    all_alive(&[&watching, &ending]);
    (watching, ending)
}

/// The last event that an agent printed.
fn last_line(ended: &Ended) -> Value {
    let out = String::from_utf8(ended.out.clone()).unwrap();
    serde_json::from_str(out.lines().last().unwrap()).unwrap()
}

#[test]
fn signals_make_the_agent_leave() {
    for (signal, name) in [(Signal::INT, "SIGINT"), (Signal::TERM, "SIGTERM")] {
        let (mut watching, ending) = pair(&[]);
        let Agent { process, peer, folder, .. } = ending;
        process.signal(signal);
        let ended = process.end();
        assert_eq!(ended.status, Some(0), "{ended:?}");
        assert_eq!(last_line(&ended), json!({"event": "stopped"}));
        assert!(ended.err.contains(&format!("{name}: leaving")), "{}", ended.err);
        assert_eq!(folder.path().read_dir().unwrap().count(), 0, "the socket is gone");
        watching.stdio.event(json!({"event": "peer_left", "peer": peer}));
        watching.sees(&peer, json!({"state": "left"}));
    }
}

/// The peer is paused, so the agent would wait five seconds for its confirmation.
#[test]
fn second_signal_ends_the_agent_at_once() {
    let (watching, mut ending) = pair(&[]);
    watching.process.pause();
    ending.process.signal(Signal::TERM);
    ending.logs("SIGTERM: leaving");
    // A signal at nearly the same time does not count as a second one.
    ending.process.signal(Signal::INT);
    thread::sleep(Duration::from_millis(400));
    assert!(ending.process.runs());
    ending.process.signal(Signal::INT);
    let ended = ending.process.end();
    assert_eq!((ended.status, ended.signal), (Some(128 + Signal::INT.as_raw()), None), "{ended:?}");
}

#[test]
#[ignore = "slow"]
fn agent_ends_without_confirmations() {
    let (watching, ending) = pair(&[]);
    watching.process.pause();
    let ended = ending.terminate();
    assert_eq!(ended.status, Some(0), "{ended:?}");
    assert!(ended.err.contains("too few peers confirmed the leave within 5s"), "{}", ended.err);
}

#[test]
fn end_of_input_makes_the_agent_leave() {
    let (mut watching, mut ending) = pair(&["--stdio"]);
    ending.stdio.done(json!({"do": "set", "key": "a", "value": 1}));
    ending.stdio.close();
    assert_eq!(ending.stdio.rest().last(), Some(&json!({"event": "stopped"})));
    assert_eq!(ending.process.end().status, Some(0));
    watching.stdio.event(json!({"event": "peer_left", "peer": ending.peer}));
}

#[test]
fn end_of_input_is_ignored_without_stdio() {
    let mut agent = Agent::start(&[]);
    agent.stdio.close();
    agent.connect().done(json!({"do": "set", "key": "a", "value": 1}));
    agent.stdio.event(json!({"event": "update", "key": "a"}));
    assert!(agent.process.runs());
}

#[test]
fn requests_before_the_end_of_the_input_are_answered() {
    let mut agent = Agent::start(&["--stdio"]);
    let requests =
        (0..100).map(|n| json!({"id": n, "do": "set", "key": "a", "value": n}).to_string() + "\n");
    agent.stdio.send(requests.collect::<String>());
    agent.stdio.close();
    for n in 0..100 {
        assert!(has(&agent.stdio.reply(), &json!({"id": n, "ok": true})));
    }
    assert_eq!(agent.stdio.rest().last(), Some(&json!({"event": "stopped"})));
    assert_eq!(agent.process.end().status, Some(0));
}

/// Over both kinds of connection, the reply comes before the agent exits.
#[test]
fn leave_request_ends_the_agent() {
    for over_stdio in [true, false] {
        let (mut watching, mut ending) = pair(&["--stdio"]);
        let (mut asking, mut following) = (ending.connect(), ending.connect());
        following.done(json!({"do": "events"}));
        if over_stdio {
            assert_eq!(
                ending.stdio.ask(json!({"id": 7, "do": "leave"})),
                json!({"id": 7, "ok": true})
            );
        } else {
            assert_eq!(asking.ask(json!({"id": 7, "do": "leave"})), json!({"id": 7, "ok": true}));
        }
        watching.stdio.event(json!({"event": "peer_left", "peer": ending.peer}));
        assert_eq!(asking.next_event(), None, "the end");
        assert_eq!(following.rest().last(), Some(&json!({"event": "stopped"})));
        assert_eq!(ending.stdio.rest().last(), Some(&json!({"event": "stopped"})));
        assert_eq!(ending.process.end().status, Some(0));
    }
}

/// Each request that was read before shutdown is answered.
#[test]
fn concurrent_leave_requests_are_answered() {
    let (_watching, ending) = pair(&[]);
    let mut streams: Vec<UnixStream> =
        (0..10).map(|_| UnixStream::connect(&ending.control).unwrap()).collect();
    for stream in &mut streams {
        // The agent may have exited before the last requests.
        let _ = stream.write_all(b"{\"do\":\"leave\"}\n");
    }
    let replies = streams.iter_mut().map(|stream| {
        let mut reply = String::new();
        let _ = stream.read_to_string(&mut reply);
        reply
    });
    let replies: Vec<Value> =
        replies.filter(|reply| !reply.is_empty()).map(|reply| reply.parse().unwrap()).collect();
    assert!(replies.iter().any(|reply| reply["ok"] == true), "{replies:?}");
    assert!(
        replies.iter().all(|reply| reply["ok"] == true || reply["error"]["code"] == "stopped"),
        "{replies:?}"
    );
    assert_eq!(ending.process.end().status, Some(0));
}

/// For example `grapevine agent --json | head -1`.
#[test]
fn agent_continues_without_standard_output() {
    for args in [&["--json"][..], &[]] {
        let watching = Agent::start(&[]);
        let control = watching.folder.path().join("other");
        let mut command = agent_command(&["--seed", &watching.peer]);
        let mut process =
            Process::start(command.args(args).arg("--control").arg(&control).stdout(closed_pipe()));
        until("it serves", || UnixStream::connect(&control).is_ok());
        let mut talk = Conversation::over_socket(&control);
        for n in 0..10 {
            talk.done(json!({"do": "set", "key": "a", "value": n}));
        }
        let peer = talk.members()[0]["peer"].as_str().unwrap().to_owned();
        watching.sees(&peer, json!({"state": "alive"}));
        assert!(process.runs());
        process.signal(Signal::TERM);
        let ended = process.end();
        assert_eq!(ended.status, Some(0), "{ended:?}");
        assert!(ended.err.contains("cannot print events"), "{}", ended.err);
        watching.sees(&peer, json!({"state": "left"}));
    }
}

/// The input is still open.
#[test]
fn agent_leaves_when_its_program_stops_reading() {
    let mut watching = Agent::start(&[]);
    let (reader, writer) = pipe().unwrap();
    let mut command = agent_command(&["--seed", &watching.peer, "--stdio"]);
    let process = Process::start(command.stdout(writer.try_clone().unwrap()));
    let peer = watching.stdio.event(json!({"event": "peer_alive"}))["peer"].clone();
    close_reader(reader, &writer);
    // The agent notices the closed pipe when it writes an event.
    watching.connect().done(json!({"do": "set", "key": "a", "value": 1}));
    watching.stdio.event(json!({"event": "peer_left", "peer": peer}));
    assert_eq!(process.end().status, Some(0));
}

#[test]
fn agent_continues_without_standard_error() {
    let folder = tempfile::TempDir::new().unwrap();
    let control = folder.path().join("control");
    let mut command = agent_command(&["--json"]);
    let process = Process::start(
        command.arg("--control").arg(&control).stderr(closed_pipe()).env("RUST_LOG", "trace"),
    );
    until("it serves", || UnixStream::connect(&control).is_ok());
    let mut talk = Conversation::over_socket(&control);
    talk.done(json!({"do": "set", "key": "a", "value": 1}));
    assert_eq!(talk.done(json!({"do": "leave"})), json!({}));
    assert_eq!(process.end().status, Some(0));
}

#[test]
#[ignore = "slow"]
fn unread_events_do_not_delay_the_end() {
    for args in [&[][..], &["--stdio"]] {
        let folder = tempfile::TempDir::new().unwrap();
        let control = folder.path().join("control");
        let mut command = agent_command(args);
        command.arg("--control").arg(&control).arg("--json");
        // A pipe that stays open and is not read.
        let (reader, writer) = pipe().unwrap();
        let mut agent = Process::start(command.stdout(writer));
        drop(command);
        until("it listens", || control.exists());
        let control = control.to_str().unwrap();
        for n in 0..60 {
            run(&["set", "k", &format!("{n}{}", "v".repeat(4_000)), "--control", control]).done();
        }
        run(&["leave", "--control", control]).done();
        until("it has ended", || !agent.runs());
        drop(reader);
    }
}

/// A pipe that is full and not read.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    for size in [4_096, 1] {
        while writer.write(&vec![b'x'; size]).is_ok() {}
    }
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

#[test]
fn unread_log_delays_nothing() {
    let (_reader, log) = full_pipe();
    let first = Agent::start(&[]);
    let agent = Agent::start_after(&["--seed", &first.peer], |command| {
        command.stderr(log);
    });
    all_alive(&[&first, &agent]);
    agent.process.signal(Signal::TERM);
    assert_eq!(agent.process.end().status, Some(0));
}

#[test]
fn second_signal_leaves_a_slow_reader_time_for_the_log() {
    let (reader, log) = full_pipe();
    let peer = Agent::start(&[]);
    let agent = Agent::start_after(&["--seed", &peer.peer], |command| {
        command.stderr(log);
    });
    all_alive(&[&peer, &agent]);
    peer.process.pause();
    agent.process.signal(Signal::TERM);
    until("it is leaving", || !agent.control.exists());
    thread::sleep(Duration::from_millis(300));
    agent.process.signal(Signal::INT);
    thread::sleep(Duration::from_millis(100));
    assert!(std::io::read_to_string(reader).unwrap().contains("SIGTERM: leaving"));
}

#[test]
fn unread_error_does_not_delay_the_end() {
    let (_reader, log) = full_pipe();
    let mut command = agent_command(&["--leave-timeout", "2h"]);
    assert_eq!(Process::start(command.stderr(log)).end().status, Some(2));
}

#[test]
fn signal_ends_an_announcer_with_unread_notes() {
    let (_reader, log) = full_pipe();
    let mut agent = Agent::start(&[]);
    let mut command = program(&["announce", "k", "v"]);
    let announcer = Process::start(command.env("GRAPEVINE_CONTROL", &agent.control).stderr(log));
    agent.stdio.event(json!({"event": "update", "key": "k"}));
    announcer.signal(Signal::TERM);
    assert_eq!(announcer.end().status, Some(0));
}

/// The agent's input closes too, but a crash is not a request to leave.
#[test]
fn crash_of_the_parent_is_a_failure() {
    let watching = Agent::start(&[]);
    let parent = ["sh", "-c", "\"$@\"; true", "sh"];
    let agent = Agent::start_within(&parent, &["--stdio", "--seed", &watching.peer], |_| ());
    all_alive(&[&watching, &agent]);
    agent.process.signal(Signal::KILL);
    let Agent { stdio, peer, .. } = agent;
    drop(stdio);
    watching.sees(&peer, json!({"state": "failed"}));
}

/// Another process holds the input open.
#[test]
fn crash_is_detected_while_the_input_stays_open() {
    let mut watching = Agent::start(&[]);
    let (reader, writer) = pipe().unwrap();
    let parent = ["sh", "-c", "\"$@\"; true", "sh"];
    let mut command = agent_command_within(&parent, &["--stdio", "--seed", &watching.peer]);
    let process = Process::start(command.stdout(writer));
    drop(command);
    let joined = watching.stdio.event(json!({"event": "peer_alive"}));
    process.signal(Signal::KILL);
    drop(reader);
    watching.sees(joined["peer"].as_str().unwrap(), json!({"state": "failed"}));
}

/// Not even the `started` event can be written.
#[test]
fn signal_ends_an_agent_with_full_output() {
    let folder = tempfile::TempDir::new().unwrap();
    let control = folder.path().join("control");
    let (_reader, writer) = full_pipe();
    let mut command = agent_command(&["--stdio"]);
    let process = Process::start(command.arg("--control").arg(&control).stdout(writer));
    until("it listens", || control.exists());
    process.signal(Signal::TERM);
    assert_eq!(process.end().status, Some(0));
}

#[test]
fn address_is_free_after_leave() {
    let addr = free_address();
    for _ in 0..5 {
        let agent =
            Agent::start(&["--bind", &addr, "--on-event", "sleep 0.2", "--on-event-names", "all"]);
        agent.run(&["set", "a", "1"]).done();
        agent.run(&["leave"]).done();
    }
}

#[test]
fn leave_time_can_be_set() {
    // A paused peer confirms nothing.
    let paused = Agent::start(&[]);
    let agent = Agent::join(&paused, &["--leave-timeout", "100ms"]);
    agent.sees(&paused.peer, json!({"state": "alive"}));
    paused.process.pause();
    let error = agent.run(&["leave"]).failed();
    assert!(
        error.contains("too few peers confirmed the leave within 100ms")
            && error.ends_with("--leave-timeout"),
        "{error}"
    );
}

#[test]
fn agent_continues_after_sighup_under_nohup() {
    // An agent with a terminal learns from /proc that the signal is ignored.
    if std::fs::File::open("/dev/tty").is_ok() && skip::without_proc() {
        return;
    }
    let folder = tempfile::TempDir::new().unwrap();
    let control = folder.path().join("control");
    let agent =
        Process::start(agent_command_within(&["nohup"], &[]).arg("--control").arg(&control));
    until("it listens", || control.exists());
    agent.signal(Signal::HUP);
    run(&["set", "still", "here", "--control", control.to_str().unwrap()]).done();
    run(&["leave", "--control", control.to_str().unwrap()]).done();
    assert_eq!(agent.end().status, Some(0));
}
