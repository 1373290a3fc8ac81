//! Checks the events that tell an application about its own node, such as `Ready` and
//! `ReportedFailed`.

use grapevine_cluster::internals::Instant;
use grapevine_cluster::{Event, EventFilter, EventKind, Node, PeerAddr, Subscription};

use crate::checker::Rule;
use crate::torture::run::{Process, Run};

/// What one process has reported, and has been told.
pub(super) struct OwnEvents {
    ready: Subscription,
    times_ready: usize,
    /// The peers that it had heard of when it became ready.
    early_peers: Vec<PeerAddr>,
    is_joining: bool,
    failures: Vec<Failure>,
    /// Each `ReportedFailed`, with the peer that it names.
    verdicts: Vec<(Instant, PeerAddr)>,
    last_reconnected: Option<Instant>,
}

/// A `PeerFailed`.
#[derive(Debug)]
struct Failure {
    at: Instant,
    peer: PeerAddr,
    generation: u64,
}

impl OwnEvents {
    pub(super) fn new(node: &Node) -> OwnEvents {
        let ready = node.subscribe(EventFilter::all().kinds([EventKind::Ready]));
        OwnEvents {
            ready,
            times_ready: 0,
            early_peers: Vec::new(),
            is_joining: !node.health().is_participating(),
            failures: Vec::new(),
            verdicts: Vec::new(),
            last_reconnected: None,
        }
    }

    pub(super) fn note(&mut self, at: Instant, event: &Event) {
        match *event {
            Event::PeerFailed { peer, generation, .. } => {
                self.failures.push(Failure { at, peer, generation });
            }
            Event::ReportedFailed { peer, .. } => self.verdicts.push((at, peer)),
            Event::NewPeer { peer, .. } if self.is_joining => self.early_peers.push(peer),
            Event::Ready => self.is_joining = false,
            Event::Reconnected => self.last_reconnected = Some(at),
            _ => {}
        }
    }

    /// Whether the process can have got its state from this peer. Its member list doesn't tell,
    /// because the run may only get to look after two clusters have merged.
    pub(super) fn knew_when_ready(&self, peer: PeerAddr) -> bool {
        self.early_peers.contains(&peer)
    }

    pub(super) fn has_reconnected_since(&self, time: Instant) -> bool {
        self.last_reconnected >= Some(time)
    }
}

impl Run<'_> {
    pub(super) fn check_ready_event(&mut self, id: usize) {
        let Process { node, own_events: events, .. } = &mut self.processes[id];
        events.times_ready += events.ready.try_iter().filter(|it| *it == Event::Ready).count();
        let health = node.health();
        let expected = if health.is_participating() { 1 } else { 0 };
        let problem = (events.times_ready != expected)
            .then(|| format!("it is {health:?} after {} `Ready` events", events.times_ready));
        self.check(Rule::ReadinessIsAnnounced, id, problem);
    }

    /// Compares the failures and the verdicts of the whole run. The cluster must be at rest.
    pub(super) fn check_verdicts(&mut self) {
        let mut results = Vec::new();
        for (id, process) in self.processes.iter().enumerate() {
            for &(at, peer) in &process.own_events.verdicts {
                let is_true = self.processes.iter().filter(|it| it.peer == peer).any(|reporter| {
                    let is_cause = |it: &Failure| it.peer == process.peer && it.at <= at;
                    // The run doesn't read the events of another cluster.
                    reporter.is_foreign() || reporter.own_events.failures.iter().any(is_cause)
                });
                results.push((id, (!is_true).then(|| format!("{peer} had never reported it"))));
            }
        }
        for reporter in self.running() {
            for failure in &self.processes[reporter].own_events.failures {
                let is_meant =
                    |id: &usize| self.processes[*id].node.generation() == failure.generation;
                let Some(id) = self.running_at(failure.peer).filter(is_meant) else { continue };
                let last = self.processes[id].own_events.verdicts.last();
                let was_told = last.is_some_and(|(at, _)| *at >= failure.at);
                let problem = format!("process {reporter} has never told it of {failure:?}");
                results.push((id, (!was_told).then_some(problem)));
            }
        }
        for (id, problem) in results {
            self.check(Rule::FailedMembersAreTold, id, problem);
        }
    }
}
