//! `--on-event`: runs a user-supplied command for each event about members or services.

mod turns;

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded, never};
use grapevine_cluster::support::{Published, Subscribers};
use grapevine_cluster::{EventFilter, EventKind, Node};
use grapevine_service::Service;
use parking_lot::Mutex;

use crate::agent::hook::turns::Turns;
use crate::agent::running::Agent;
use crate::args::AgentArgs;
use crate::events::Events;
use crate::failure::Failure;
use crate::protocol::services::SERVICE_EVENTS;
use crate::protocol::{EventLine, line};
use crate::shell::{self, FINISH_TIME, Groups};

/// The number of events that can wait for a command.
const QUEUE_LENGTH: usize = 512;
/// No command runs for these. They are too frequent, and they don't tell it which keys are live.
const KEY_EVENTS: [EventKind; 3] = [EventKind::Update, EventKind::Delete, EventKind::Expire];

/// A command, its events and its limits.
#[derive(Clone)]
pub struct Hook {
    command: String,
    /// The names of the events for which the command runs.
    names: Vec<&'static str>,
    jobs: usize,
    timeout: Duration,
}

/// The threads that run commands.
pub struct Running {
    /// Closed when the last thread exits.
    ended: Receiver<()>,
    groups: Groups,
}

/// An event that waits for a command.
#[derive(Clone)]
struct Queued(Arc<EventLine>);

impl Hook {
    pub fn new(command: &str, args: &AgentArgs) -> Result<Hook, Failure> {
        let jobs = args.on_event_jobs;
        let timeout = args.on_event_timeout;
        shell::check("--on-event-jobs", jobs, "--on-event-timeout", timeout)?;
        let kinds = EventKind::ALL.iter().filter(|kind| !KEY_EVENTS.contains(kind));
        let known: Vec<&str> = kinds.map(|kind| kind.as_str()).chain(SERVICE_EVENTS).collect();
        let mut names = Vec::new();
        for name in &args.on_event_names {
            if KEY_EVENTS.iter().any(|kind| kind.as_str() == name) {
                return Err(Failure::Usage(format!(
                    "--on-event-names {name}: --on-event doesn't run for changes to keys; use \
                     `grapevine watch PREFIX --exec COMMAND` instead"
                )));
            }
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
        Ok(Hook { command: command.to_owned(), names, jobs, timeout })
    }

    /// Subscribes to the events for which the command runs.
    pub fn subscribe(&self, node: &Node, service: &Service) -> Events {
        let is_needed = |kind: &EventKind| self.names.contains(&kind.as_str());
        let kinds = EventKind::ALL.iter().copied().filter(is_needed);
        let of_services = SERVICE_EVENTS.iter().any(|name| self.names.contains(name));
        Events::new(node.subscribe(EventFilter::all().kinds(kinds)), of_services.then_some(service))
    }

    /// Runs the command for these events, on `jobs` threads. Another thread queues the events as
    /// they happen, so that node and service events stay in order behind a slow command.
    pub fn start(self, agent: &Arc<Agent>, events: Events, groups: Groups) -> io::Result<Running> {
        let sender = Arc::default();
        let queue = Arc::new(Subscribers::subscribe(&sender, (), QUEUE_LENGTH));
        let (working, ended) = bounded::<()>(0);
        let turns = Arc::new(Turns::default());
        for _ in 0..self.jobs {
            let turns = turns.clone();
            let hook = self.clone();
            let queue = queue.clone();
            let agent = agent.clone();
            let groups = groups.clone();
            let working = working.clone();
            thread::Builder::new().name("on-event".to_owned()).spawn(move || {
                let _working = working;
                let read = || queue.recv().map(|Queued(event)| event);
                turns.work(read, |event| hook.handle(event, &agent, &groups));
            })?;
        }
        let select = move || self.select(&events, &sender);
        thread::Builder::new().name("select-events".to_owned()).spawn(select)?;
        Ok(Running { ended, groups })
    }

    fn select(&self, events: &Events, sender: &Mutex<Subscribers<Queued>>) {
        while let Some(event) = events.next(&never()) {
            // The subscription also delivers `stopped`.
            let is_selected = self.names.contains(&event.name());
            if is_selected || matches!(event, EventLine::Missed { .. }) {
                sender.lock().publish(&Queued(Arc::new(event)));
            }
        }
    }

    fn handle(&self, event: &EventLine, agent: &Agent, groups: &Groups) {
        if let EventLine::Missed { count } = event {
            log::warn!("missed {count} events, because the --on-event commands can't keep up");
        }
        let name = event.name();
        // `missed` is queued for the log even if it isn't selected.
        if !self.names.contains(&name) {
            return;
        }
        let started = Instant::now();
        let problem = match self.run(event, agent, groups) {
            Ok(Some(status)) if status.success() => return,
            Ok(Some(status)) => format!("it ended with {status}"),
            Ok(None) => format!("it took longer than {:?} and was killed", self.timeout),
            Err(error) => format!("it could not be run: {error}"),
        };
        log::warn!("the command for {name} failed after {:?}: {problem}", started.elapsed());
    }

    /// Runs the command for one event. Returns `None` if it exceeded the timeout.
    fn run(
        &self,
        event: &EventLine,
        agent: &Agent,
        groups: &Groups,
    ) -> io::Result<Option<ExitStatus>> {
        let mut command = shell::command_of_agent(&self.command, agent.control.as_deref());
        // Standard output may carry the line protocol.
        command.stdout(io::stderr());
        command.env("GRAPEVINE_EVENT", event.name());
        if let Some(peer) = event.peer() {
            command.env("GRAPEVINE_EVENT_PEER", peer.to_string());
        }
        if let Some(name) = event.peer_name() {
            command.env("GRAPEVINE_EVENT_PEER_NAME", name.to_string());
        }
        groups.start(command, &line(event))?.wait(self.timeout)
    }
}

impl Published for Queued {
    type Filter = ();

    fn passes(&self, (): &()) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        false
    }

    fn missed(count: u64) -> Self {
        Queued(Arc::new(EventLine::Missed { count }))
    }

    fn count(&self) -> u64 {
        if let EventLine::Missed { count } = *self.0 { count } else { 1 }
    }

    fn bytes(&self) -> usize {
        if let EventLine::Service(event) = &*self.0 { event.bytes() } else { 0 }
    }
}

impl Running {
    /// Waits up to `FINISH_TIME` for running commands, and then kills them.
    pub fn finish(self) {
        if self.ended.recv_timeout(FINISH_TIME) == Err(RecvTimeoutError::Timeout) {
            let killed = self.groups.kill_all();
            log::warn!("killed {killed} --on-event commands that did not finish in time");
        }
    }
}
