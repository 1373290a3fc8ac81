//! Recent events, for the web page.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use crossbeam_channel::never;
use grapevine_cluster::{Event, EventFilter, EventKind, Name};
use grapevine_service::{Service, ServiceEvent};
use parking_lot::Mutex;
use serde::Serialize;

use crate::events::Events;
use crate::http::spawn;
use crate::protocol::EventLine;

/// How many member events are kept, and separately, how many key events.
const EVENTS: usize = 1_000;
/// The maximum length of a value, in characters. Longer values are truncated.
const VALUE_CHARS: usize = 200;

/// One event, as the web page shows it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Recorded {
    number: u64,
    /// Milliseconds since the Unix epoch.
    time: u64,
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<Name>,
    /// The key with its value, the actions, or other details.
    text: String,
}

/// Recent events. Member events and key events have separate queues, so that a busy key can't push
/// out a failure.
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
        let (events, recording) = (
            Events::new(service.node().subscribe(EventFilter::all()), Some(service)),
            history.clone(),
        );
        spawn("history", move || {
            while let Some(event) = events.next(&never()) {
                if let Some(text) = details(&event) {
                    let text = text.chars().take(VALUE_CHARS).collect();
                    recording.lock().push((event.name(), event.peer_name(), text));
                }
            }
        })?;
        Ok(history)
    }

    fn push(&mut self, (event, name, text): (&'static str, Option<Name>, String)) {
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
            time: UNIX_EPOCH.elapsed().map_or(0, grapevine_embed::whole_milliseconds),
            event,
            name,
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

    #[test]
    fn busy_key_does_not_displace_a_failure() {
        let mut history = History::default();
        history.push(("peer_failed", None, String::new()));
        (0..2 * EVENTS).for_each(|_| history.push(("update", None, String::new())));
        let (events, last) = history.after(0);
        assert_eq!((events.len(), events[0].event, last), (EVENTS + 1, "peer_failed", 2_001));
        assert_eq!(history.after(2_000).0.len(), 1);
    }

    #[test]
    fn lost_events_are_shown() {
        assert_eq!(details(&EventLine::Missed { count: 7 }).as_deref(), Some("7 events"));
    }
}
