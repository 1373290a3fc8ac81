//! `--on-event`: runs a command of the user for each event.

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded, never};
use grapevine::{EventFilter, EventKind, Node};
use grapevine_service::Service;

use crate::agent::Agent;
use crate::shell::{self, FINISH_TIME, Groups};
use crate::args::AgentArgs;
use crate::events::Events;
use crate::failure::Failure;
use crate::protocol::services::SERVICE_EVENTS;
use crate::protocol::{EventLine, line};

/// A command, its events and its limits.
#[derive(Clone)]
pub struct Hook {
    command: String,
    /// The names of the events for which the command runs.
    names: Vec<&'static str>,
    jobs: usize,
    limit: Duration,
}

/// The threads that run commands.
pub struct Running {
    /// Closed when the last thread ends.
    ended: Receiver<()>,
    groups: Groups,
}

impl Hook {
    pub fn new(command: &str, args: &AgentArgs) -> Result<Hook, Failure> {
        let (jobs, limit) = (args.on_event_jobs, args.on_event_limit);
        shell::check("--on-event-jobs", jobs, "--on-event-limit", limit)?;
        let known: Vec<&str> =
            EventKind::ALL.iter().map(|kind| kind.as_str()).chain(SERVICE_EVENTS).collect();
        let mut names = Vec::new();
        for name in &args.on_event_names {
            let before = names.len();
            names.extend(known.iter().filter(|known| *known == name || name == "all"));
            if names.len() == before {
                let text = format!(
                    "--on-event-names {name}: unknown event; the names are all, {}",
                    known.join(", ")
                );
                return Err(Failure::Usage(text));
            }
        }
        Ok(Hook { command: command.to_owned(), names, jobs, limit })
    }

    /// Subscribes to the events for which the command runs.
    pub fn subscribe(&self, node: &Node, service: &Service) -> Events {
        let kinds =
            EventKind::ALL.iter().copied().filter(|kind| self.names.contains(&kind.as_str()));
        let of_services = SERVICE_EVENTS.iter().any(|name| self.names.contains(name));
        Events::new(node.subscribe(EventFilter::all().kinds(kinds)), of_services.then_some(service))
    }

    /// Runs the command for these events, on `jobs` threads. Events wait in the subscription, which
    /// drops the oldest ones when it is full.
    pub fn start(self, agent: &Arc<Agent>, events: Events, groups: Groups) -> io::Result<Running> {
        let events = Arc::new(events);
        let (working, ended) = bounded::<()>(0);
        for _ in 0..self.jobs {
            let (hook, events, agent, groups) =
                (self.clone(), events.clone(), agent.clone(), groups.clone());
            let working = working.clone();
            thread::Builder::new().name("on-event".to_owned()).spawn(move || {
                let _working = working;
                hook.work(&events, &agent, &groups);
            })?;
        }
        Ok(Running { ended, groups })
    }

    fn work(&self, events: &Events, agent: &Agent, groups: &Groups) {
        while let Some(line) = events.next(&never()) {
            if let EventLine::Missed { count } = line {
                log::warn!(
                    "missed {count} events, because the commands for earlier ones take too long"
                );
            }
            // Every subscription also receives `missed` and `stopped`.
            if !self.names.contains(&line.name()) {
                continue;
            }
            let started = Instant::now();
            let problem = match self.run(&line, agent, groups) {
                Ok(Some(status)) if status.success() => continue,
                Ok(Some(status)) => format!("it ended with {status}"),
                Ok(None) => format!("it took longer than {:?} and was killed", self.limit),
                Err(error) => format!("it could not be run: {error}"),
            };
            let event = line.name();
            log::warn!("the command for {event} failed after {:?}: {problem}", started.elapsed());
        }
    }

    /// Runs the command for one event. Returns `None` if it exceeded the time limit.
    fn run(
        &self,
        event: &EventLine,
        agent: &Agent,
        groups: &Groups,
    ) -> io::Result<Option<ExitStatus>> {
        let mut command = shell::command(&self.command, agent.control.as_deref());
        // Standard output may carry the line protocol.
        command.stdout(io::stderr());
        command.env("GRAPEVINE_EVENT", event.name());
        if let Some(peer) = event.peer() {
            command.env("GRAPEVINE_EVENT_PEER", peer.to_string());
        }
        if let Some(name) = event.peer_name() {
            command.env("GRAPEVINE_EVENT_PEER_NAME", name.to_string());
        }
        groups.start(command, &line(event))?.wait(self.limit)
    }
}

impl Running {
    /// Waits up to `FINISH_TIME` for running commands, and then kills them.
    pub fn finish(self) {
        if self.ended.recv_timeout(FINISH_TIME) == Err(RecvTimeoutError::Timeout) {
            let killed = self.groups.kill_all();
            log::warn!("killed {killed} commands for events, which did not end in time");
        }
    }
}
