//! Recent events, for the web page.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::never;
use grapevine_cluster::{Event, EventFilter, EventKind, PeerAddr, Subscription};
use grapevine_embed::whole_milliseconds;
use grapevine_service::{Pattern, Service, ServiceEvent};
use parking_lot::Mutex;
use serde::Serialize;

use crate::events::Events;
use crate::http::drains;
use crate::http::recorded::Recorded;
use crate::http::shared_events::{self, SharedChange, SharedEvents};
use crate::http::spawn;
use crate::http::values::start_of;
use crate::protocol::EventLine;

/// How many member events are kept, and separately, how many key events.
const EVENTS: usize = 1_000;
/// How many events of each queue a response has.
const SHOWN: usize = 200;
/// The longest period that is counted.
const PERIOD: Duration = Duration::from_secs(3_600);
const KEY_EVENTS: [EventKind; 3] = [EventKind::Update, EventKind::Delete, EventKind::Expire];

/// Recent events. Each kind has its own subscription and its own queue, so that keys can't push out
/// a failure.
#[derive(Debug)]
pub(super) struct History {
    last: u64,
    members: Queue,
    keys: Queue,
    shared: SharedEvents,
    shared_with_ttl: SharedEvents,
    /// The generations of the live peers.
    alive: BTreeMap<PeerAddr, u64>,
    /// What each member offered before it stopped offering anything, until it is forgotten.
    withdrawn: BTreeMap<PeerAddr, Vec<Pattern>>,
    /// The number of the event `Ready`. Earlier members were only news to this node.
    ready: Option<u64>,
}

#[derive(Debug)]
struct Queue {
    events: VecDeque<Recorded>,
    /// No later event is missing.
    complete_since: Instant,
}

/// How often each event has happened in a period that ends now.
#[derive(Debug, Serialize)]
pub(super) struct Counts {
    period_ms: u64,
    events: BTreeMap<&'static str, usize>,
}

impl History {
    /// Records the events of a service and its node, until the node stops.
    pub(super) fn record(service: &Service) -> std::io::Result<Arc<Mutex<History>>> {
        let history = Arc::new(Mutex::new(History::new()));
        let node = service.node();
        let kinds = EventKind::ALL.iter().copied().filter(|kind| !KEY_EVENTS.contains(kind));
        let events = Events::new(node.subscribe(EventFilter::all().kinds(kinds)), Some(service));
        let recording = history.clone();
        spawn("history", move || {
            while let Some(event) = events.next(&never()) {
                if let Some(text) = details(&event) {
                    recording.lock().add(&event, start_of(&text));
                }
            }
        })?;

        let keys = node.subscribe(EventFilter::all().kinds(KEY_EVENTS).kinds([EventKind::Ready]));
        let recording = history.clone();
        spawn("history-keys", move || record_keys(&keys, &recording))?;

        let started = SystemTime::now();
        let watched = node.clone();
        let recording = history.clone();
        spawn("history-shared", move || {
            let report = |change: &_| recording.lock().add_shared(SharedChange::new(change));
            shared_events::follow(&watched, |shared| shared.watch(""), started, report);
        })?;

        let watched = node.clone();
        let recording = history.clone();
        spawn("history-drains", move || {
            shared_events::follow(&watched, drains::watch, started, |change| {
                if let Some(event) = drains::event(change) {
                    recording.lock().push_member_event(event);
                }
            });
        })?;
        Ok(history)
    }

    /// Returns the latest events of a kind that follow the number `after`, in order. The kinds are
    /// `members`, `keys` and `shared`, and anything else selects them all.
    pub(super) fn latest(&self, kind: &str, after: u64) -> Vec<Recorded> {
        let members = &self.members.events;
        let queues = match kind {
            "members" => vec![members],
            "keys" => vec![&self.keys.events],
            "shared" => vec![&self.shared.0, &self.shared_with_ttl.0],
            _ => vec![members, &self.keys.events, &self.shared.0, &self.shared_with_ttl.0],
        };
        let latest = queues.into_iter().flat_map(|queue| queue.iter().rev().take(SHOWN));
        let mut events: Vec<Recorded> = latest.filter(|it| it.number > after).cloned().collect();
        events.sort_unstable_by_key(|event| event.number);
        events
    }

    /// Returns the number of the last event.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Returns the last actions of a member that no longer offers any, if this agent saw them.
    pub(super) fn withdrawn_by(&self, peer: PeerAddr) -> Vec<Pattern> {
        self.withdrawn.get(&peer).cloned().unwrap_or_default()
    }

    /// Counts the member events of the last hour, or of as much of it as is known.
    pub(super) fn counts(&self) -> Counts {
        let period = self.members.complete_since.elapsed().min(PERIOD);
        let now = Instant::now();
        let mut events = BTreeMap::new();
        for event in &self.members.events {
            let is_from_join = self.ready.is_none_or(|ready| event.number < ready)
                && event.event == EventKind::PeerAlive.as_str();
            let is_in_period = event.at >= self.members.complete_since && now - event.at <= PERIOD;
            if is_in_period && !is_from_join {
                *events.entry(event.event).or_default() += 1;
            }
        }
        Counts { period_ms: whole_milliseconds(period), events }
    }

    fn new() -> History {
        let queue = || Queue { events: VecDeque::new(), complete_since: Instant::now() };
        History {
            last: 0,
            members: queue(),
            keys: queue(),
            shared: SharedEvents::default(),
            shared_with_ttl: SharedEvents::default(),
            alive: BTreeMap::new(),
            withdrawn: BTreeMap::new(),
            ready: None,
        }
    }

    fn add(&mut self, event: &EventLine, text: String) {
        self.track_withdrawals(event);
        let mut recorded = Recorded::new(event.name(), event.peer_name(), text);
        match event {
            EventLine::Node(Event::PeerAlive { peer, generation, .. }) => {
                let earlier = self.alive.insert(*peer, *generation);
                if earlier.is_some_and(|old| old != *generation) {
                    recorded.event = "peer_restarted";
                }
            }
            EventLine::Node(
                Event::PeerFailed { peer, .. }
                | Event::PeerLeft { peer, .. }
                | Event::PeerForgotten { peer, .. },
            ) => {
                self.alive.remove(peer);
            }
            EventLine::Node(Event::Ready) => self.ready = Some(self.last + 1),
            EventLine::Missed { .. } => {
                // One of them may have been a leave or a failure.
                self.alive.clear();
                self.members.complete_since = recorded.at;
                self.ready.get_or_insert(self.last + 1);
            }
            _ => {}
        }
        self.push_member_event(recorded);
    }

    fn track_withdrawals(&mut self, event: &EventLine) {
        match event {
            EventLine::Service(ServiceEvent::Withdrawn(info)) => {
                if let Some(peer) = info.peer {
                    self.withdrawn.insert(peer, info.patterns.clone());
                }
            }
            EventLine::Node(Event::PeerAlive { peer, .. } | Event::PeerForgotten { peer, .. }) => {
                self.withdrawn.remove(peer);
            }
            EventLine::Missed { .. } => self.withdrawn.clear(),
            _ => {}
        }
    }

    fn add_shared(&mut self, change: SharedChange) {
        self.last += 1;
        let queue = if change.has_ttl { &mut self.shared_with_ttl } else { &mut self.shared };
        queue.push(self.last, change);
    }

    fn push_member_event(&mut self, event: Recorded) {
        self.last += 1;
        self.members.push(Recorded { number: self.last, ..event });
    }

    fn push_key_event(&mut self, event: Recorded) {
        self.last += 1;
        self.keys.push(Recorded { number: self.last, ..event });
    }
}

impl Queue {
    fn push(&mut self, event: Recorded) {
        if self.events.len() == EVENTS
            && let Some(dropped) = self.events.pop_front()
        {
            self.complete_since = self.complete_since.max(dropped.at);
        }
        self.events.push_back(event);
    }
}

/// Records the changes to members' keys until the node stops, but not the keys that the join finds.
fn record_keys(events: &Subscription, history: &Mutex<History>) {
    let mut is_ready = false;
    while let Some(event) = events.recv() {
        // `Ready` may be among the missed events.
        is_ready |= matches!(event, Event::Ready | Event::Missed { .. });
        if !is_ready || matches!(event, Event::Ready | Event::Stopped { .. }) {
            continue;
        }
        let event = EventLine::of_node(event);
        let text = match event {
            EventLine::Missed { count } => format!("{count} changes to members' keys"),
            _ => start_of(&details(&event).unwrap_or_default()),
        };
        history.lock().push_key_event(Recorded::new(event.name(), event.peer_name(), text));
    }
}

/// Returns the text to show next to an event, or `None` if the event is hidden.
fn details(event: &EventLine) -> Option<String> {
    Some(match event {
        EventLine::Missed { count } => format!("{count} events"),
        EventLine::Service(
            ServiceEvent::Offered(info)
            | ServiceEvent::Changed(info)
            | ServiceEvent::Withdrawn(info),
        ) => info.patterns.iter().map(ToString::to_string).collect::<Vec<_>>().join(" · "),
        EventLine::Node(event) => match event {
            // `PeerAlive` follows.
            Event::NewPeer { .. } => return None,
            Event::Update { key, value, .. } => format!("{key} = {value}"),
            Event::Delete { key, .. } | Event::Expire { key, .. } => key.to_string(),
            Event::PeerFailed { phi: Some(phi), .. } => format!("suspicion level {phi:.1}"),
            Event::AddressConflict { addr, .. } => {
                format!("{addr} reports another node with this address")
            }
            Event::NameConflict { peer, .. } => format!("at {peer}"),
            Event::WrongCluster { addr, cluster, .. } => {
                format!("{addr} belongs to the cluster {cluster:?}")
            }
            Event::Paused { duration, .. } => format!("for {duration:.1?}"),
            _ => String::new(),
        },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(history: &mut History, event: &'static str, count: usize) {
        for _ in 0..count {
            history.push_member_event(Recorded::new(event, None, String::new()));
        }
    }

    #[test]
    fn busy_key_does_not_displace_a_failure() {
        let mut history = History::new();
        push(&mut history, "peer_failed", 1);
        for _ in 0..2 * EVENTS {
            history.push_key_event(Recorded::new("update", None, String::new()));
        }
        let events = history.latest("all", 0);
        assert_eq!((events.len(), events[0].event), (SHOWN + 1, "peer_failed"));
        assert_eq!(history.latest("all", 2_000).len(), 1);
    }

    #[test]
    fn counted_period_starts_after_the_events_that_were_dropped_or_missed() {
        let mut history = History::new();
        push(&mut history, "peer_failed", 1);
        let dropped = history.members.events[0].at;
        push(&mut history, "peer_left", EVENTS);
        assert_eq!(history.members.complete_since, dropped);
        assert_eq!(history.counts().events, BTreeMap::from([("peer_left", EVENTS)]));
        history.add(&EventLine::Missed { count: 1 }, String::new());
        assert_eq!(history.members.complete_since, history.members.events[EVENTS - 1].at);
    }

    #[test]
    fn lost_events_are_shown() {
        assert_eq!(details(&EventLine::Missed { count: 7 }).as_deref(), Some("7 events"));
    }
}
