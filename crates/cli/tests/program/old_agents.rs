//! The CLI beside an agent that lacks the feature `routes`.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, Sender};
use std::{fs, thread};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::conversation::refusal;
use crate::harness::{Agent, Ended, Process, program, until};

const ADVICE: &str = "upgrade the agent";

#[test]
fn old_agent_gets_nothing_that_has_an_effect() {
    let old = OldAgent::start();
    let commands: [&[&str]; 12] = [
        &["set", "k", "1"],
        &["delete", "k"],
        &["shared", "set", "k", "1"],
        &["publish", "news", "1"],
        &["act", "cmd:a"],
        &["act", "cmd:a", "--timeout", "20s"],
        &["retire", "cmd:a"],
        &["undrain", "web"],
        &["forget", "web"],
        &["join", "127.0.0.1:1"],
        &["keyring", "use", "00000000"],
        &["shared", "withheld"],
    ];
    for command in commands {
        let ended = old.run(&[command, &["--json"]].concat());
        let reply: Value = serde_json::from_slice(&ended.out).expect(&ended.err);
        assert!(refusal("no_agent", &reply).contains(ADVICE), "{ended:?}");
        assert_eq!((ended.status, &reply["error"]["not_run"]), (Some(1), &json!(true)));
        assert_eq!(old.requests(), ["health"], "{command:?}");
    }
}

#[test]
fn reads_and_streams_fail_with_the_advice() {
    let old = OldAgent::start();
    let commands: [&[&str]; 6] = [
        &["members"],
        &["get", "k"],
        &["shared", "list"],
        &["drain", "web"],
        &["events"],
        &["announce", "k", "1"],
    ];
    for command in commands {
        assert!(old.run(command).failed().contains(ADVICE), "{command:?}");
    }
}

#[test]
fn read_does_not_wait_for_the_check() {
    let folder = TempDir::new().unwrap();
    let control = folder.path().join("control");
    let listener = UnixListener::bind(&control).unwrap();
    let command = Process::start(program(&["keys", "--control"]).arg(&control));
    let (mut stream, _) = listener.accept().unwrap();
    assert_eq!(BufReader::new(&stream).lines().take(2).count(), 2);
    writeln!(stream, "{}", json!({"ok": true, "features": ["routes"]})).unwrap();
    writeln!(stream, "{}", json!({"ok": true, "keys": ["k"]})).unwrap();
    assert_eq!(command.end().done(), "k\n");
}

#[test]
fn commands_that_an_upgrade_needs_skip_the_check() {
    let old = OldAgent::start();
    assert_eq!(old.run(&["health"]).done(), "alone\n");
    assert!(old.run(&["shared", "export"]).done().contains("entries"));
    old.run(&["leave"]).done();
    assert_eq!(old.requests(), ["health", "shared_export", "shared_export", "health", "leave"]);
}

#[test]
fn command_that_reconnects_to_an_old_agent_fails_and_restores_nothing() {
    let agent = Agent::start(&[]);
    let control = agent.control.clone();
    let old = OldAgent::start();
    let announce = agent.start_command(&["announce", "k", "1"]);
    until("it is announced", || announce.errors().contains("is announced"));
    let watch = agent.start_command(&["watch"]);
    watch.next_line();
    fs::rename(&old.control, control).unwrap();
    agent.process.signal(Signal::KILL);
    for command in [announce, watch] {
        let ended = command.end();
        assert!(ended.status == Some(1) && ended.err.contains(ADVICE), "{ended:?}");
    }
    assert_eq!(old.requests(), ["health", "health"]);
}

/// A mock that accepts every request.
struct OldAgent {
    control: PathBuf,
    received: Receiver<String>,
    _folder: TempDir,
}

impl OldAgent {
    fn start() -> OldAgent {
        let folder = TempDir::new().unwrap();
        let control = folder.path().join("control");
        let (sender, received) = mpsc::channel();
        listen(&control, sender);
        OldAgent { control, received, _folder: folder }
    }

    fn run(&self, args: &[&str]) -> Ended {
        Process::start(program(args).env("GRAPEVINE_CONTROL", &self.control)).end()
    }

    /// The names of the requests since the previous call.
    fn requests(&self) -> Vec<String> {
        self.received.try_iter().collect()
    }
}

fn listen(control: &Path, received: Sender<String>) {
    let listener = UnixListener::bind(control).unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let received = received.clone();
            thread::spawn(move || converse(&stream, &received));
        }
    });
}

fn converse(mut stream: &UnixStream, received: &Sender<String>) -> io::Result<()> {
    let reply = json!({"ok": true, "health": "alone", "features": ["shared_edits"], "entries": []});
    for line in BufReader::new(stream).lines() {
        let request: Value = serde_json::from_str(&line?)?;
        let name = request["do"].as_str().unwrap();
        let _ = received.send(name.to_owned());
        writeln!(stream, "{reply}")?;
        if name == "leave" {
            break;
        }
    }
    Ok(())
}
