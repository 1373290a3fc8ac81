//! Recent changes to shared keys, for the web page's events.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use grapevine_cluster::{Change, Key, Node, Removal, SharedEntry};
use grapevine_embed::unix_milliseconds;

use crate::http::recorded::Recorded;
use crate::http::values::start_of;

/// How many events are kept.
const EVENTS: usize = 200;
/// A busy key keeps only this many. Its history has the others.
const EVENTS_PER_KEY: usize = 5;
/// Beyond this many events from one writer with one note in `BURST_TIME`, changes are only counted.
const BURST: usize = 20;
const BURST_TIME: Duration = Duration::from_secs(10);

/// Reports each change to the shared keys until the node stops, but not the table that it starts
/// with. `started` is when the agent started.
pub(super) fn watch(node: &Node, started: SystemTime, mut report: impl FnMut(SharedChange)) {
    let shared = node.shared();
    if shared.wait_readable(Duration::MAX).is_err() {
        return;
    }
    let watch = shared.watch("");
    let name = node.name();
    // A client may have written before this thread got here.
    let is_new = |change: &Change<SharedEntry>| match change {
        Change::Added(entry) => entry.writer == name && entry.written >= started,
        _ => true,
    };
    for change in watch.try_iter().filter(is_new).chain(watch.iter()) {
        report(SharedChange::new(&change));
    }
}

/// A change that is ready to be recorded.
pub(super) struct SharedChange {
    pub(super) has_ttl: bool,
    event: Recorded,
}

impl SharedChange {
    fn new(change: &Change<SharedEntry>) -> SharedChange {
        let entry = change.entry();
        let mut event = match (change, &entry.removal) {
            (Change::Added(_) | Change::Updated(_), _) => Recorded {
                written_ms: Some(unix_milliseconds(entry.written)),
                note: entry.note.clone(),
                ..Recorded::new(
                    "shared_set",
                    Some(entry.writer.clone()),
                    start_of(&entry.value.to_string()),
                )
            },
            (_, Some(Removal::Deleted { writer, written, note, .. })) => Recorded {
                written_ms: Some(unix_milliseconds(*written)),
                note: note.clone(),
                ..Recorded::new("shared_deleted", Some(writer.clone()), String::new())
            },
            (_, Some(Removal::Expired)) => Recorded::new("shared_expired", None, String::new()),
            _ => Recorded::new("shared_removed", None, String::new()),
        };
        event.key = Some(entry.key.clone());
        SharedChange { has_ttl: entry.ttl.is_some(), event }
    }
}

/// Events in which neither a busy key nor an import can push out the others.
#[derive(Debug, Default)]
pub(super) struct SharedEvents(pub(super) VecDeque<Recorded>);

impl SharedEvents {
    pub(super) fn push(&mut self, number: u64, change: SharedChange) {
        let mut event = Recorded { number, ..change.event };
        self.make_room_for(event.key.as_ref());
        let is_in_burst = |other: &&mut Recorded| {
            other.name == event.name
                && other.note == event.note
                && event.at.saturating_duration_since(other.at) < BURST_TIME
        };
        let mut burst: Vec<&mut Recorded> = self.0.iter_mut().filter(is_in_burst).collect();
        if burst.len() >= BURST {
            if let Some(count) = burst.iter_mut().find_map(|other| other.count.as_mut()) {
                *count += 1;
                return;
            }
            let summary = Recorded::new("shared_burst", event.name, String::new());
            event = Recorded { number, note: event.note, count: Some(1), ..summary };
        }
        if self.0.len() == EVENTS {
            self.0.pop_front();
        }
        self.0.push_back(event);
    }

    fn make_room_for(&mut self, key: Option<&Key>) {
        let has_key = |event: &Recorded| event.key.as_ref() == key;
        if self.0.iter().filter(|event| has_key(event)).count() >= EVENTS_PER_KEY
            && let Some(oldest) = self.0.iter().position(has_key)
        {
            self.0.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_import_nor_a_busy_key_displaces_a_flag() {
        let event = Recorded::new("shared_set", None, String::new());
        let imported = (0..1_000).map(|n| format!("imported/{n}"));
        let keys = ["flag"].into_iter().chain(["busy"; 1_000]).map(String::from).chain(imported);
        let mut events = SharedEvents::default();
        for (number, key) in (0..).zip(keys) {
            let event = Recorded { key: Some(key.into()), ..event.clone() };
            events.push(number, SharedChange { has_ttl: false, event });
        }
        assert_eq!((events.0.len(), events.0[0].number), (BURST + 1, 0));
        assert_eq!(events.0[BURST].count, Some(1_000 - (BURST - 1 - EVENTS_PER_KEY)));
    }
}
