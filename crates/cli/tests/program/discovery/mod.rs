//! Discovery without code: `announce`, `watch --exec`, and the recipes that combine them.

mod announcing;
mod draining;
mod exec;
mod random;
mod recipes;
mod streams;

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::agent::free_address;
use crate::harness::{Agent, Conversation, Process, lines, program, until};

/// A machine whose agent keeps its name, address and control socket when it restarts.
struct Host {
    agent: Option<Agent>,
    options: Vec<String>,
    peer: String,
    control: String,
    folder: TempDir,
}

impl Host {
    /// Prepares a host whose agent isn't running yet.
    fn new(name: &str, seed: Option<&Host>) -> Host {
        let folder = TempDir::new().unwrap();
        let control = folder.path().join("control").to_str().unwrap().to_owned();
        let peer = free_address();
        let mut options = vec!["--name", name, "--bind", &peer, "--control", &control];
        // Some tests stop an agent while nobody can confirm its leave.
        options.extend(["--leave-timeout", "500ms"]);
        if let Some(seed) = seed {
            options.extend(["--seed", &seed.peer]);
        }
        let options = options.into_iter().map(str::to_owned).collect();
        Host { agent: None, options, peer, control, folder }
    }

    fn running(name: &str, seed: Option<&Host>) -> Host {
        let mut host = Host::new(name, seed);
        host.start_agent();
        host
    }

    fn start_agent(&mut self) {
        let options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        self.agent = Some(Agent::start(&options));
    }

    fn stop_agent(&mut self, signal: Signal) {
        let agent = self.agent.take().unwrap();
        agent.process.signal(signal);
        agent.process.end();
    }

    fn restart_agent(&mut self, signal: Signal) {
        self.stop_agent(signal);
        self.start_agent();
    }

    fn connect(&self) -> Conversation {
        Conversation::over_socket(self.control.as_ref())
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Starts a CLI command in this host's directory.
    fn start(&self, args: &[&str]) -> Process {
        let mut command = program(args);
        Process::start(command.args(["--control", &self.control]).current_dir(self.folder.path()))
    }

    /// Waits until the agent finds exactly these values under a prefix, in any order.
    fn finds(&self, prefix: &str, values: &[&str]) {
        let mut talk = self.connect();
        until(&format!("{prefix} has {values:?}"), || {
            let reply = talk.done(json!({"do": "find", "prefix": prefix}));
            is_same_set(&values_of(&reply["found"]), values)
        });
    }
}

/// `watch k/ --exec` with a command that records its runs. While the file `slow` exists in the
/// host's directory, a run hangs, and while `broken` exists, it fails.
struct Watcher {
    process: Process,
    log: PathBuf,
}

#[derive(Debug)]
struct Run {
    input: Value,
    /// `None` if it is still running, or was killed.
    has_succeeded: Option<bool>,
}

impl Watcher {
    const COMMAND: &str = "cat >> runs
        while [ -e slow ] && [ -e runs ]; do sleep 0.02; done
        if [ -e broken ]; then echo false >> runs; exit 1; fi
        echo true >> runs";

    fn start(host: &Host, options: &[&str]) -> Watcher {
        let args = [&["watch", "k/", "--exec", Watcher::COMMAND], options].concat();
        Watcher { process: host.start(&args), log: host.file("runs") }
    }

    fn runs(&self) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for line in lines(&self.log) {
            match serde_json::from_str(&line).unwrap() {
                Value::Bool(result) => runs.last_mut().unwrap().has_succeeded = Some(result),
                input => runs.push(Run { input, has_succeeded: None }),
            }
        }
        runs
    }

    /// Waits until the latest run has succeeded with exactly these values. Returns the number of
    /// runs.
    fn applies(&self, values: &[&str]) -> usize {
        let mut runs = Vec::new();
        until(&format!("the command has applied {values:?}"), || {
            runs = self.runs();
            let applied = runs.last().filter(|run| run.has_succeeded == Some(true));
            applied.is_some_and(|run| is_same_set(&values_of(&run.input), values))
        });
        runs.len()
    }
}

fn values_of(entries: &Value) -> Vec<&str> {
    entries.as_array().unwrap().iter().map(|entry| entry["value"].as_str().unwrap()).collect()
}

fn is_same_set(found: &[&str], wanted: &[&str]) -> bool {
    found.len() == wanted.len() && wanted.iter().all(|value| found.contains(value))
}

/// Creates or removes an empty file.
fn switch(file: PathBuf, is_on: bool) {
    if is_on {
        fs::write(file, "").unwrap();
    } else if file.exists() {
        fs::remove_file(file).unwrap();
    }
}

fn says(process: &Process, text: &str) {
    until(text, || process.errors().contains(text));
}
