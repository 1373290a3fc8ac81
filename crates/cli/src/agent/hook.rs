//! `--on-event`: runs a command of the user for each event.

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded, never};
use grapevine::{EventFilter, EventKind, Node};
use grapevine_service::Service;
use parking_lot::Mutex;

use crate::agent::Agent;
use crate::agent::renewals::Renewals;
use crate::args::AgentArgs;
use crate::events::Events;
use crate::failure::Failure;
use crate::protocol::services::SERVICE_EVENTS;
use crate::protocol::{EventLine, line};
use crate::shell::{self, FINISH_TIME, Groups};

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

/// The events that wait for a command. The threads take turns, because renewals can only be
/// recognized in the order of the events.
struct Queue {
    events: Events,
    renewals: Renewals,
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
        let wants_updates = self.names.contains(&EventKind::Update.as_str());
        let is_needed = |kind: &EventKind| {
            self.names.contains(&kind.as_str()) || (wants_updates && Renewals::ENDS.contains(kind))
        };
        let kinds = EventKind::ALL.iter().copied().filter(is_needed);
        let of_services = SERVICE_EVENTS.iter().any(|name| self.names.contains(name));
        Events::new(node.subscribe(EventFilter::all().kinds(kinds)), of_services.then_some(service))
    }

    /// Runs the command for these events, on `jobs` threads. Events wait in the subscription, which
    /// drops the oldest ones when it is full.
    pub fn start(self, agent: &Arc<Agent>, events: Events, groups: Groups) -> io::Result<Running> {
        let queue = Arc::new(Mutex::new(Queue { events, renewals: Renewals::default() }));
        let (working, ended) = bounded::<()>(0);
        for _ in 0..self.jobs {
            let hook = self.clone();
            let queue = queue.clone();
            let agent = agent.clone();
            let groups = groups.clone();
            let working = working.clone();
            thread::Builder::new().name("on-event".to_owned()).spawn(move || {
                let _working = working;
                hook.work(&queue, &agent, &groups);
            })?;
        }
        Ok(Running { ended, groups })
    }

    fn work(&self, queue: &Mutex<Queue>, agent: &Agent, groups: &Groups) {
        loop {
            let Some(line) = queue.lock().next(&agent.node) else { return };
            if let EventLine::Missed { count } = line {
                log::warn!(
                    "missed {count} events, because the commands for earlier ones take too long"
                );
            }
            // The subscription also has `missed`, `stopped`, and the events that `Renewals` needs.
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

impl Queue {
    /// Waits for the next event that is more than the renewal of a TTL.
    fn next(&mut self, node: &Node) -> Option<EventLine> {
        loop {
            let event = self.events.next(&never())?;
            if !self.renewals.observe(&event, node) {
                return Some(event);
            }
        }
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
