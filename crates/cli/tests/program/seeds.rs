//! `--seed-command`, and lists of seeds that are blank.

use std::fs;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::harness::agent::agent_command;
use crate::harness::process::is_running;
use crate::harness::{Agent, Process, all_alive, lines, program, quoted, skip, until};

#[test]
fn command_can_be_an_option_a_variable_or_a_key_in_the_file() {
    let seed = Agent::start(&[]);
    let command = format!("echo {}", seed.peer);
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("settings");
    fs::write(&file, format!("seed_command = '{command}'")).unwrap();
    let by_option = Agent::start(&["--seed-command", &command]);
    let by_file = Agent::start(&["--config", file.to_str().unwrap()]);
    let by_variable = Agent::start_after(&[], |agent| {
        agent.env("GRAPEVINE_SEED_COMMAND", &command);
    });
    all_alive(&[&seed, &by_option, &by_file, &by_variable]);
}

#[test]
fn failure_is_explained_without_showing_the_command() {
    let command = "TOKEN=hunter2; echo 127.0.0.1:1; echo token expired >&2; exit 7";
    let agent = Agent::start(&["--seed-command", command, "--log", "trace"]);
    let explanation = "the seed command has failed (it ended with exit status: 7: token expired)";
    agent.logs(explanation);
    let error = agent.run(&["wait-joined", "--timeout", "10ms"]).failed();
    assert!(error.contains(explanation), "{error}");

    let mut help = program(&["agent", "--help"]);
    let help = Process::start(help.env("GRAPEVINE_SEED_COMMAND", command)).end().done();
    for text in [error, help, agent.terminate().err] {
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[test]
fn command_ends_with_the_agent() {
    if skip::without_proc() {
        return;
    }
    for signal in [Signal::TERM, Signal::KILL] {
        let folder = TempDir::new().unwrap();
        let note = folder.path().join("process");
        let command = format!("sleep 600 & echo $! > {}; wait", quoted(&note));
        let agent = Agent::start(&["--seed-command", &command]);
        until("the command runs", || !lines(&note).is_empty());
        agent.process.signal(signal);
        until("the command has ended", || !is_running(&lines(&note)[0]));
    }
}

#[test]
fn blank_seeds_are_refused_unless_the_variable_is_empty() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("settings");
    fs::write(&file, "seed = ['']").unwrap();
    for (args, variable) in [
        (&["--seed", " "][..], ""),
        (&["--seed-command", " "], ""),
        (&["--config", file.to_str().unwrap()], ""),
        (&[], ","),
        (&[], " "),
    ] {
        let mut agent = agent_command(args);
        let ended = Process::start(agent.env("GRAPEVINE_SEED", variable)).end();
        assert_eq!(ended.status, Some(2), "{args:?}, {variable:?}: {ended:?}");
        assert!(ended.err.contains("is blank"), "{args:?}, {variable:?}: {ended:?}");
    }
    let agent = Agent::start_after(&[], |agent| {
        agent.env("GRAPEVINE_SEED", "").env("GRAPEVINE_SEED_COMMAND", "");
    });
    agent.run(&["wait-joined"]).done();
}
