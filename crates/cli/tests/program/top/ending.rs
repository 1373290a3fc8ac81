//! The terminal is restored when `top` ends.

use std::fs;

use rustix::process::Signal;

use super::terminal::{self, Terminal};
use super::{cluster, top};
use crate::harness::process::signal_to;
use crate::harness::{Agent, skip, until};

/// Starts `top` in a terminal that is wide enough for any error on one line.
fn top_of(agent: &Agent, alive: usize) -> Terminal {
    let terminal = top(160, 24, agent, alive);
    assert!(!terminal.is("cursor_flag") && terminal.is("alternate_on"));
    terminal
}

/// Checks the screen of the shell, the cursor, and the terminal's line editing and echo.
fn is_restored(terminal: &Terminal, said: &[String], status: u8) {
    let ran = "$ \"$G\" top --every 100ms".to_owned();
    let expected = [&[ran][..], said, &["$".to_owned()]].concat();
    terminal.shows("what there was before", |screen| {
        let lines: Vec<&String> = screen.iter().filter(|line| !line.is_empty()).collect();
        lines.iter().copied().eq(&expected)
    });
    assert!(terminal.is("cursor_flag") && !terminal.is("alternate_on"));
    terminal.run("echo status $?; stty -a");
    // Systems print the settings in different orders. A setting that is off begins with `-`.
    let screen = terminal.shows("its settings", |screen| {
        let lines = screen.iter().skip_while(|line| !line.starts_with("status "));
        let settings = lines.flat_map(|line| line.split_whitespace());
        let is_on = |name: &&str| settings.clone().any(|word| word == *name);
        ["isig", "icanon", "iexten", "echo", "opost"].iter().all(is_on)
    });
    assert!(screen.contains(&"$ echo status $?; stty -a".to_owned()), "{screen:#?}");
    assert!(screen.contains(&format!("status {status}")), "{screen:#?}");
}

/// The process that runs in the foreground of a terminal.
fn process_in(terminal: &Terminal) -> u32 {
    let shell = terminal.shell();
    fs::read_to_string(format!("/proc/{shell}/task/{shell}/children"))
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}

#[test]
fn keys_and_signals_end_top() {
    if terminal::skip_without_tmux() {
        return;
    }
    let agents = cluster(2);
    for key in ["q", "C-c", "Escape"] {
        let terminal = top_of(&agents[0], 2);
        terminal.press(key);
        is_restored(&terminal, &[], 0);
    }
    if skip::without_proc() {
        return;
    }
    for signal in [Signal::TERM, Signal::INT] {
        let terminal = top_of(&agents[0], 2);
        signal_to(process_in(&terminal), signal);
        is_restored(&terminal, &[], 0);
    }
}

#[test]
fn end_of_the_agent_is_reported() {
    if terminal::skip_without_tmux() {
        return;
    }
    for signal in [Signal::TERM, Signal::KILL] {
        let agent = Agent::start(&[]);
        let terminal = top_of(&agent, 1);
        agent.process.signal(signal);
        let said = format!("grapevine: the agent at {} has ended", agent.control.display());
        is_restored(&terminal, &[said], 1);
    }
}

#[test]
fn slow_agent_does_not_delay_keys() {
    if terminal::skip_without_tmux() {
        return;
    }
    let agent = Agent::start(&[]);
    let terminal = top_of(&agent, 1);
    agent.process.pause();
    terminal.shows("that it does not answer", |screen| {
        screen[2].starts_with("the agent has not answered for ")
    });
    agent.process.signal(Signal::CONT);
    terminal.shows("that it answers again", |screen| screen[2].is_empty());
    agent.process.pause();
    terminal.press("q");
    is_restored(&terminal, &[], 0);
    agent.process.signal(Signal::CONT);
}

#[test]
fn top_ends_with_its_terminal() {
    if terminal::skip_without_tmux() || skip::without_proc() {
        return;
    }
    let agent = Agent::start(&[]);
    let terminal = top_of(&agent, 1);
    let process = process_in(&terminal);
    drop(terminal);
    until("it has ended", || fs::metadata(format!("/proc/{process}")).is_err());
}
