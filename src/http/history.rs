//! The last events, for the page.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::Serialize;

use crate::event::{Event, EventKind};
use crate::runtime::subscription::Subscription;
use crate::service::{Service, ServiceEvent, threads};
use crate::sync::{self, Mutex, select};

/// The maximum number of events about members, and of those about keys.
const EVENTS: usize = 1_000;
/// The maximum length of a value, in characters. Longer ones are cut.
const VALUE_CHARS: usize = 200;

/// One event, as the page shows it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Recorded {
    number: u64,
    /// Milliseconds since 1970.
    time: u64,
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<String>,
    /// The key with its value, the actions, or other details.
    text: String,
}

/// The last events. Those about members and those about keys have separate queues, so that a busy
/// key does not displace a failure.
#[derive(Debug, Default)]
pub(super) struct History {
    last: u64,
    members: VecDeque<Recorded>,
    keys: VecDeque<Recorded>,
}

impl History {
    /// Records the events of a service and its node, until the node stops.
    pub(super) fn record(service: &Service) -> std::io::Result<Arc<Mutex<History>>> {
        let history = Arc::new(Mutex::new(History::default()));
        let (events, offers, recording) =
            (service.node().subscribe(), service.subscribe(), Arc::downgrade(&history));
        threads::spawn("history", move || {
            while let Some(recorded) = next(&events, &offers) {
                let Some(history) = recording.upgrade() else { return };
                history.lock().push(recorded);
            }
        })?;
        Ok(history)
    }

    fn push(&mut self, (event, peer, text): (&'static str, Option<String>, String)) {
        self.last += 1;
        let is_key = [EventKind::Update, EventKind::Delete, EventKind::Expire]
            .iter()
            .any(|kind| kind.as_str() == event);
        let queue = if is_key { &mut self.keys } else { &mut self.members };
        if queue.len() == EVENTS {
            queue.pop_front();
        }
        queue.push_back(Recorded {
            number: self.last,
            time: sync::wall_clock(),
            event,
            peer,
            text,
        });
    }

    /// Returns the events after this number, in order, and the number of the last one.
    pub(super) fn after(&self, number: u64) -> (Vec<Recorded>, u64) {
        let mut events: Vec<Recorded> = self
            .members
            .iter()
            .chain(&self.keys)
            .filter(|event| event.number > number)
            .cloned()
            .collect();
        events.sort_unstable_by_key(|event| event.number);
        (events, self.last)
    }
}

/// Returns the name, peer and details of the next event. `None` when the node has stopped.
fn next(
    events: &Subscription,
    offers: &Subscription<ServiceEvent>,
) -> Option<(&'static str, Option<String>, String)> {
    loop {
        // The channels do not report the events that were lost.
        let count = events.missed() + offers.missed();
        if count > 0 {
            return of_node(&Event::Missed { count });
        }
        let recorded = select! {
            recv(events.receiver()) -> event => of_node(&event.ok()?),
            recv(offers.receiver()) -> event => match event {
                Ok(event) => of_service(&event),
                // The service was closed. The node may continue.
                Err(_) => of_node(&events.recv()?),
            },
        };
        if recorded.is_some() {
            return recorded;
        }
    }
}

fn of_node(event: &Event) -> Option<(&'static str, Option<String>, String)> {
    let text = match event {
        // `PeerAlive` follows.
        Event::NewPeer { .. } => return None,
        Event::Update { key, value, .. } => format!("{key} = {value}"),
        Event::Delete { key, .. } | Event::Expire { key, .. } => key.to_string(),
        Event::PeerFailed { phi: Some(phi), .. } => format!("suspicion level {phi:.1}"),
        Event::AddressConflict { addr, .. } => {
            format!("{addr} reports another node with this address")
        }
        Event::WrongCluster { addr, cluster } => {
            format!("{addr} belongs to the cluster {cluster:?}")
        }
        Event::Paused { duration } => format!("for {duration:.1?}"),
        Event::Missed { count } => format!("{count} events"),
        _ => String::new(),
    };
    Some((
        event.kind().as_str(),
        event.peer().map(|peer| peer.to_string()),
        text.chars().take(VALUE_CHARS).collect(),
    ))
}

fn of_service(event: &ServiceEvent) -> Option<(&'static str, Option<String>, String)> {
    let (name, info) = match event {
        ServiceEvent::Offered(info) => ("service_offered", info),
        ServiceEvent::Changed(info) => ("service_changed", info),
        ServiceEvent::Withdrawn(info) => ("service_withdrawn", info),
        _ => return None,
    };
    let patterns: Vec<String> = info.patterns.iter().map(ToString::to_string).collect();
    Some((
        name,
        info.peer.map(|peer| peer.to_string()),
        patterns.join(" · ").chars().take(VALUE_CHARS).collect(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::EventFilter;
    use crate::runtime::subscription::Subscribers;

    #[test]
    fn lost_events_are_recorded() {
        let (node, service) = (Arc::default(), Arc::default());
        let events = Subscribers::subscribe(&node, EventFilter::all(), 1);
        let offers = Subscribers::subscribe(&service, (), 1);
        let paused = Event::Paused { duration: std::time::Duration::from_secs(1) };
        (0..3).for_each(|_| node.lock().publish(&paused));
        let missed = next(&events, &offers).unwrap();
        assert_eq!((missed.0, &*missed.2), ("missed", "2 events"));
        assert_eq!(next(&events, &offers).unwrap().0, "paused");
    }

    #[test]
    fn keys_do_not_displace_failures() {
        let mut history = History::default();
        history.push(("peer_failed", None, String::new()));
        (0..2 * EVENTS).for_each(|_| history.push(("update", None, String::new())));
        let (events, last) = history.after(0);
        assert_eq!((events.len(), last), (EVENTS + 1, 2 * EVENTS as u64 + 1));
        assert_eq!((events[0].event, events[0].number), ("peer_failed", 1));
        assert_eq!(history.after(last).0.len(), 0);
    }
}
