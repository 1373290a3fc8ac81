//! Output in terminals and in pipes: help, completions, colors and escapes.

use std::fs::File;
use std::io::{BufRead, BufReader, Write, pipe};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::thread;

use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::closing::closed_pipe;
use crate::harness::{Agent, Conversation, Process, all_alive, program, run, skip_without, until};

const COMMANDS: &[&str] = &[
    "health",
    "join",
    "wait-joined",
    "ping",
    "owners",
    "update",
    "agent",
    "members",
    "get",
    "find",
    "keys",
    "set",
    "delete",
    "announce",
    "watch",
    "events",
    "shared",
    "publish",
    "subscribe",
    "services",
    "act",
    "act-all",
    "tell-all",
    "stats",
    "forget",
    "leave",
    "completions",
];

#[test]
fn help_and_version_are_printed() {
    let version = format!("grapevine {}\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(run(&["--version"]).done(), version);
    assert_eq!(run(&["-V"]).done(), version);
    let help = run(&["--help"]).done();
    assert!(
        help.starts_with("Cluster membership, failure detection and shared state")
            && help.contains("Exit status"),
        "{help}"
    );
    for command in COMMANDS {
        let line = |line: &&str| line.starts_with(&format!("  {command} "));
        assert!(help.lines().find(line).is_some_and(|line| line.len() > 20), "{command}\n{help}");
        let own = run(&[command, "--help"]).done();
        assert!(own.contains(&format!("Usage: grapevine {command}")), "{own}");
        assert_eq!(run(&["help", command]).done(), own);
        assert!(run(&[command, "-h"]).done().contains("Usage: "));
    }
    let agent = run(&["agent", "--help"]).done();
    let agent = agent.split_whitespace().collect::<Vec<_>>().join(" ");
    for variable in [
        "BIND",
        "ADVERTISE",
        "SEED",
        "CLUSTER",
        "INTERVAL",
        "CONTROL",
        "DATA_DIR",
        "ON_EVENT",
        "LISTEN",
        "PIN",
        "CLIENT",
        "SERVE",
    ] {
        assert!(agent.contains(&format!("[env: GRAPEVINE_{variable}")), "{variable}\n{agent}");
    }
    assert!(!agent.contains('\u{1b}') && !help.contains('\u{1b}'));
}

#[test]
fn help_lists_every_command_in_a_group() {
    let help = run(&["--help"]).done();
    assert!(help.contains("\nMembership:\n  agent "), "{help}");
    let script = run(&["completions", "bash"]).done();
    let commands = script.lines().filter_map(|line| line.trim().strip_prefix("grapevine,"));
    let commands: Vec<&str> = commands.map(|command| command.trim_end_matches(')')).collect();
    assert!(commands.len() > COMMANDS.len());
    for command in commands {
        assert!(command == "help" || help.contains(&format!("\n  {command} ")), "{command}");
    }
}

#[test]
fn options_of_the_agent_are_grouped_and_short_help_omits_tuning() {
    let options = |help: &str| help.lines().filter(|line| line.starts_with("      --")).count();
    let short = run(&["agent", "-h"]).done();
    assert!(options(&short) <= 25 && short.contains("--seed"), "{short}");
    assert!(!short.contains("--fanout") && !short.contains("Limits:"), "{short}");
    let long = run(&["agent", "--help"]).done();
    assert!(long.contains("--fanout") && long.contains("\nLimits:\n"), "{long}");
    let (ungrouped, _) = long.split_once("\nNode:\n").unwrap();
    assert_eq!(options(ungrouped), 0, "add these options to a topic:\n{ungrouped}");
}

#[test]
fn completions_contain_every_command() {
    for (shell, mark) in [
        ("bash", "complete -F _grapevine"),
        ("zsh", "#compdef grapevine"),
        ("fish", "complete -c grapevine"),
        ("elvish", "edit:completion:arg-completer[grapevine]"),
        ("powershell", "Register-ArgumentCompleter"),
    ] {
        let script = run(&["completions", shell]).done();
        assert!(script.contains(mark), "{shell}");
        for word in COMMANDS.iter().chain(&[
            "--on-event",
            "--ttl",
            "--exec",
            "--listen",
            "--serve-jobs",
            "--idempotent",
        ]) {
            let word = if shell == "fish" { word.trim_start_matches('-') } else { word };
            assert!(script.contains(word), "{shell}: {word}");
        }
    }
    if skip_without(&["bash", "--version"]) {
        return;
    }
    let mut bash = Command::new("bash");
    let mut bash = bash.arg("-n").stdin(Stdio::piped()).spawn().unwrap();
    let script = run(&["completions", "bash"]).done();
    bash.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    assert!(bash.wait().unwrap().success());
}

/// For example with `| head -1`.
#[test]
fn closed_output_is_not_a_failure() {
    let agent = Agent::start(&["--set", "a=1"]);
    let control = agent.control.to_str().unwrap();
    let commands: [&[&str]; 10] = [
        &["--help"],
        &["--version"],
        &["completions", "bash"],
        &["completions", "zsh"],
        &["members", "--control", control],
        &["get", "a", "--control", control],
        &["keys", "--json", "--control", control],
        &["stats", "--control", control],
        &["set", "a", "2", "--control", control],
        &["events", "--control", control],
    ];
    let mut talk = agent.connect();
    for args in commands {
        let mut process = Process::start(program(args).stdout(closed_pipe()));
        let mut value = 0;
        until("it ends", || {
            value += 1;
            talk.done(json!({"do": "set", "key": "a", "value": value}));
            !process.runs()
        });
        let ended = process.end();
        assert_eq!((ended.status, &*ended.err), (Some(0), ""), "{args:?}");
    }
    // The exit status is the same if standard error is closed.
    let mut command = program(&["get", "nothing", "--control", control]);
    let process = Process::start(command.stderr(closed_pipe()));
    assert_eq!(process.end().status, Some(1));
}

#[test]
fn closed_output_does_not_hide_a_failed_handler() {
    let agent = Agent::start(&["--serve", "a:1=exit 3"]);
    for name in ["act", "act-all"] {
        let mut command = program(&[name, "a:1", "--control", agent.control.to_str().unwrap()]);
        let process = Process::start(command.stdout(closed_pipe()));
        assert_eq!(process.end().status, Some(1), "{name}");
    }
}

/// Otherwise `grapevine watch | head -1` would go on until the next event.
#[test]
fn watch_ends_with_its_reader() {
    let agent = Agent::start(&[]);
    let (reader, writer) = pipe().unwrap();
    let mut command = program(&["watch", "--control", agent.control.to_str().unwrap()]);
    let process = Process::start(command.stdout(writer));
    drop((command, reader));
    assert_eq!(process.end().status, Some(0));
}

/// Runs a command in a terminal that supports colors, and returns its output.
pub fn in_terminal(command: &mut Command) -> String {
    in_terminal_until(command, |_| false)
}

/// Like `in_terminal`, but kills the command once it has printed the last line that is needed.
fn in_terminal_until(command: &mut Command, is_last: fn(&str) -> bool) -> String {
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&terminal).unwrap();
    unlockpt(&terminal).unwrap();
    let path = ptsname(&terminal, Vec::new()).unwrap();
    let side = || {
        Stdio::from(
            rustix::fs::open(&path, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())
                .unwrap(),
        )
    };
    if command.get_envs().all(|(name, _)| name != "TERM") {
        command.env("TERM", "xterm-256color");
    }
    command.stdin(side()).stdout(side()).stderr(side());
    let mut process = Process::start(command);
    // Close these copies, so that the output closes when the process exits.
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut terminal = BufReader::new(File::from(terminal));
    let output = thread::spawn(move || {
        let mut output = Vec::new();
        let mut start = 0;
        // Reading returns an error after the other side was closed.
        while terminal.read_until(b'\n', &mut output).is_ok_and(|count| count > 0)
            && !is_last(&String::from_utf8_lossy(&output[start..]))
        {
            start = output.len();
        }
        output
    });
    until("it ends", || output.is_finished() || !process.runs());
    String::from_utf8(output.join().unwrap()).unwrap().replace("\r\n", "\n")
}

#[test]
fn colors_appear_only_in_terminals() {
    let agent = Agent::start(&[]);
    let other = Agent::join(&agent, &[]);
    all_alive(&[&agent, &other]);
    let control = agent.control.to_str().unwrap();
    let members = ["members", "--control", control];
    let colored = in_terminal(&mut program(&members));
    assert_eq!(colored.matches("\u{1b}[32malive\u{1b}[0m").count(), 2, "{colored:?}");
    assert!(colored.starts_with("\u{1b}[1mPEER"), "{colored:?}");
    for plain in [
        in_terminal(program(&members).env("NO_COLOR", "1")),
        in_terminal(program(&members).env("TERM", "dumb")),
        in_terminal(program(&["members", "--json", "--control", control]).env("NO_COLOR", "1")),
        agent.run(&["members"]).done(),
        agent.run(&["stats"]).done(),
    ] {
        assert!(plain.contains("alive") && !plain.contains('\u{1b}'), "{plain:?}");
    }
}

/// Text that would clear the screen, ring the bell, turn red, and be read from right to left. It
/// contains one-byte and two-byte control characters.
const EVIL: &str = "a\u{1b}[2J\u{7}\u{9b}31m\u{7f}\u{202e}\nb";

/// In terminals, control characters are printed as escapes. In pipes, they are unchanged.
#[test]
fn values_are_escaped_in_terminals() {
    let agent = Agent::start(&[]);
    let control = agent.control.to_str().unwrap();
    let mut talk = agent.connect();
    for (key, value) in [("text", json!(EVIL)), ("object", json!({EVIL: [EVIL]})), (EVIL, json!(1))]
    {
        talk.done(json!({"do": "set", "key": key, "value": value}));
    }
    let shown = |args: &[&str]| {
        let out = in_terminal(&mut program(&[args, &["--control", control]].concat()));
        let has_tricks = out.chars().any(|c| c.is_control() && c != '\n');
        assert!(!has_tricks, "{args:?}: {out:?}");
        out
    };
    let as_escapes = "a\\u{1b}[2J\\u{7}\\u{9b}31m\\u{7f}\\u{202e}\\nb";
    assert_eq!(shown(&["get", "text"]), format!("{as_escapes}\n"));
    assert!(shown(&["keys"]).contains(as_escapes));
    assert!(shown(&["get", "nothing\u{1b}[2J"]).contains("nothing\\u{1b}[2J"));
    // Escaped JSON still has the same value.
    let read = |text: &str| -> Value { serde_json::from_str(text).unwrap() };
    assert_eq!(read(&shown(&["get", "object"])), json!({EVIL: [EVIL]}));
    assert_eq!(read(&shown(&["get", "text", "--json"]))["value"], EVIL);
    assert_eq!(read(&shown(&["keys", "--json"]))["keys"][0], EVIL);

    assert_eq!(agent.run(&["get", "text"]).done(), format!("{EVIL}\n"));
    assert_eq!(agent.run(&["keys"]).done(), format!("{as_escapes}\nobject\ntext\n"));
    assert_eq!(read(&agent.run(&["get", "object"]).done()), json!({EVIL: [EVIL]}));
    assert_eq!(read(&agent.run(&["get", "text", "--json"]).done())["value"], EVIL);
}

/// `events` and the agent both print them.
#[test]
fn events_are_escaped_in_terminals() {
    let other = Agent::start(&["--set", &format!("text={EVIL}"), "--set", &format!("{EVIL}:=1")]);
    for json in [false, true] {
        let folder = TempDir::new().unwrap();
        let control = folder.path().join("control");
        let mut command = program(&[
            "agent",
            "--bind",
            "127.0.0.1:0",
            "--interval",
            "50ms",
            "--seed",
            &other.peer,
        ]);
        command.args(json.then_some("--json")).arg("--control").arg(&control);
        let printed = thread::spawn(move || in_terminal(&mut command));
        let watch = thread::spawn({
            let control = control.clone();
            move || {
                until("it serves", || UnixStream::connect(&control).is_ok());
                in_terminal_until(
                    program(&["events", "--control", control.to_str().unwrap()])
                        .args(json.then_some("--json")),
                    |line| line.contains("stopped"),
                )
            }
        });
        until("it serves", || UnixStream::connect(&control).is_ok());
        let mut talk = Conversation::over_socket(&control);
        let request = json!({"do": "get", "peer": other.peer, "key": EVIL});
        until("the keys have come", || talk.ask(request.clone())["value"] == 1);
        // Repeat, because `events` may not have subscribed yet.
        for n in 0..20 {
            talk.done(json!({"do": "set", "key": EVIL, "value": format!("{n}{EVIL}")}));
            run(&["keys", "--control", control.to_str().unwrap()]).done();
        }
        talk.done(json!({"do": "leave"}));
        for out in [printed.join().unwrap(), watch.join().unwrap()] {
            assert!(out.contains("update") && out.contains("stopped"), "{out}");
            assert!(!out.chars().any(|c| c.is_control() && c != '\n'), "{out:?}");
        }
    }
}
