//! Recent changes to shared keys, for the web page's events.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use grapevine_cluster::{Change, Key, Node, Removal, SharedEntry, SharedKeys, Watch};
use grapevine_embed::unix_milliseconds;

use crate::http::recorded::Recorded;
use crate::http::values::start_of;

/// How many events are kept.
const EVENTS: usize = 200;
/// A busy key keeps only this many. Its history has the others.
const EVENTS_PER_KEY: usize = 5;
/// Beyond this many events from one writer with one note in `BURST_TIME`, changes are only counted.
/// The latest one is still listed, and so is any change that outdates a listed value.
const BURST: usize = 20;
const BURST_TIME: Duration = Duration::from_secs(10);

/// Reports each change that a watch sees until the node stops, but not the table that it starts
/// with. `started` is when the agent started.
pub(super) fn follow(
    node: &Node,
    watch: impl FnOnce(&SharedKeys) -> Watch<SharedEntry>,
    started: SystemTime,
    mut report: impl FnMut(&Change<SharedEntry>),
) {
    let shared = node.shared();
    if shared.wait_readable(Duration::MAX).is_err() {
        return;
    }
    let watch = watch(&shared);
    let name = node.name();
    // A client may have written before this thread got here.
    let is_new = |change: &Change<SharedEntry>| match change {
        Change::Added(entry) => entry.writer == name && entry.written >= started,
        _ => true,
    };
    for change in watch.try_iter().filter(is_new).chain(watch.iter()) {
        report(&change);
    }
}

/// A change that is ready to be recorded.
pub(super) struct SharedChange {
    pub(super) has_ttl: bool,
    event: Recorded,
}

impl SharedChange {
    pub(super) fn new(change: &Change<SharedEntry>) -> SharedChange {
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
        self.fold_previous(&event);
        let is_listed = self.0.iter().any(|other| other.key == event.key);
        let burst = self.0.iter().filter(|other| is_same_burst(other, &event)).count();
        event.is_provisional = burst >= BURST && !is_listed;
        if self.0.len() == EVENTS {
            self.0.pop_front();
        }
        self.0.push_back(event);
    }

    /// Turns the provisional event of this event's burst, if there is one, into part of a count.
    fn fold_previous(&mut self, event: &Recorded) {
        let is_previous = |other: &Recorded| other.is_provisional && is_same_burst(other, event);
        let Some(index) = self.0.iter().position(is_previous) else { return };
        let mut burst = self.0.iter_mut().filter(|other| is_same_burst(other, event));
        if let Some(count) = burst.find_map(|other| other.count.as_mut()) {
            *count += 1;
            self.0.remove(index);
        } else {
            let Recorded { number, time, .. } = self.0[index];
            let summary = Recorded::new("shared_burst", event.name.clone(), String::new());
            let note = event.note.clone();
            self.0[index] = Recorded { number, time, note, count: Some(1), ..summary };
        }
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

fn is_same_burst(earlier: &Recorded, event: &Recorded) -> bool {
    earlier.name == event.name
        && earlier.note == event.note
        && event.at.saturating_duration_since(earlier.at) < BURST_TIME
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_setting(keys: impl Iterator<Item = String>) -> VecDeque<Recorded> {
        let event = Recorded::new("shared_set", None, String::new());
        let mut events = SharedEvents::default();
        for (number, key) in (0..).zip(keys) {
            let event = Recorded { key: Some(key.into()), ..event.clone() };
            events.push(number, SharedChange { has_ttl: false, event });
        }
        events.0
    }

    #[test]
    fn neither_an_import_nor_a_busy_key_displaces_a_flag() {
        let imported = (0..1_000).map(|n| format!("imported/{n}"));
        let keys = ["flag"].into_iter().chain(["busy"; 1_000]).map(String::from).chain(imported);
        let events = after_setting(keys);
        assert_eq!((events.len(), events[0].number), (BURST + 2, 0));
        assert_eq!(events[BURST].count, Some(1_000 - (BURST - EVENTS_PER_KEY)));
    }

    #[test]
    fn burst_hides_neither_its_last_change_nor_a_change_to_a_listed_key() {
        let events = after_setting((0..25).chain([3, 30, 22]).map(|n| n.to_string()));
        let latest = events.iter().skip(BURST).map(|event| (event.key.as_deref(), event.count));
        assert_eq!(
            Vec::from_iter(latest),
            [(None, Some(6)), (Some("3"), None), (Some("22"), None)]
        );
    }
}
