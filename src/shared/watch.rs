//! Watches of shared keys.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use crate::event::{Event, EventFilter};
use crate::instant::Instant;
use crate::node::Change;
use crate::node::backend::Backend;
use crate::node::watch::{View, pop_change};
use crate::protocol::layer::{Layer, Maps, News};
use crate::protocol::state::{Members, SharedRecord, SortedMap, Stored, is_listed_under, is_route};
use crate::runtime::subscription::{Subscribers, Subscription};
use crate::shared::conflicts::report_if_lost;
use crate::shared::contests::Contests;
use crate::shared::entry::{Removal, SharedEntry};
use crate::sync::Mutex;
use crate::value::Key;

/// Goes before the key in an event, so that no shared key is hidden for looking like a reserved one.
const PREFIX: &str = "/";

/// The layer that tells the watches which keys to look at again, and looks out for lost writes.
#[derive(Debug)]
pub(super) struct Watches {
    subscribers: Arc<Mutex<Subscribers>>,
    capacity: usize,
    is_table_readable: bool,
    pub(super) contests: Contests,
}

impl Watches {
    pub(super) fn new(maps: &Maps<'_>) -> Watches {
        Watches {
            subscribers: Arc::default(),
            capacity: maps.config().limits.events,
            is_table_readable: maps.is_table_readable(),
            contests: Contests::default(),
        }
    }

    pub(super) fn subscribe(&self, prefix: &str) -> Subscription {
        let filter = EventFilter::all().key_prefix(format!("{PREFIX}{prefix}"));
        Subscribers::subscribe(&self.subscribers, filter, self.capacity)
    }
}

impl Layer for Watches {
    fn update(&mut self, maps: &mut Maps<'_>, news: &News) {
        for stored in &news.shared {
            report_if_lost(maps, stored);
            self.contests.update(stored);
        }
        let was_readable = self.is_table_readable;
        self.is_table_readable = maps.is_table_readable();
        if self.is_table_readable && !was_readable {
            // This makes each watch look at all keys.
            return self.subscribers.lock().publish(&Event::Missed { count: 0 });
        }
        let peer = maps.members().me();
        // Even an old route is better than none, so those don't wait for the join.
        for Stored { key, .. } in news.shared.iter().filter(|it| was_readable || is_route(&it.key))
        {
            // Only the event's key matters.
            let key = format!("{PREFIX}{key}").into();
            let event = Event::Delete { peer, name: peer.into(), generation: 0, key, version: 0 };
            self.subscribers.lock().publish(&event);
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        None
    }

    fn is_ready_to_leave(&self, _: Instant, _: &Members) -> bool {
        true
    }

    fn stop(&mut self) {
        self.subscribers.lock().close();
    }
}

/// What a watch counts as an update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Updates {
    NewValues,
    AllWrites,
}

/// The shared keys as a [`Watch`](crate::node::Watch) has reported them.
pub(super) struct SharedView {
    node: Weak<Backend>,
    prefix: String,
    updates: Updates,
    reported: SortedMap<Key, Found>,
    changes: VecDeque<Change<(Key, Found)>>,
}

/// A record with a value. Unlike an entry, it shares its bytes with the table.
#[derive(Clone)]
struct Found {
    record: SharedRecord,
    at: Instant,
    removal: Option<Removal>,
}

impl Found {
    fn new(now: Instant, record: &SharedRecord) -> Option<Found> {
        record.value(now).map(|_| Found { record: record.clone(), at: now, removal: None })
    }

    fn differs_from(&self, old: &Found, updates: Updates) -> bool {
        match updates {
            Updates::NewValues => self.record.value(self.at) != old.record.value(old.at),
            Updates::AllWrites => self.record.hash() != old.record.hash(),
        }
    }
}

impl SharedView {
    pub(super) fn new(node: Weak<Backend>, prefix: &str, updates: Updates) -> SharedView {
        let prefix = prefix.to_owned();
        SharedView { node, prefix, updates, reported: SortedMap::new(), changes: VecDeque::new() }
    }

    /// Queues the change from what was reported for a key to its current value, if they differ.
    fn compare(&mut self, now: Instant, key: Key, current: Option<&SharedRecord>) {
        if !is_listed_under(&self.prefix, &key) {
            return;
        }
        let Some(new) = current.and_then(|record| Found::new(now, record)) else {
            if let Some((key, mut last)) = self.reported.remove(&key) {
                last.removal = Removal::of(now, &last.record, current);
                self.changes.push_back(Change::Removed((key, last)));
            }
            return;
        };
        let found = (key.clone(), new.clone());
        match self.reported.get(&key) {
            None => self.changes.push_back(Change::Added(found)),
            Some(old) if new.differs_from(old, self.updates) => {
                self.changes.push_back(Change::Updated(found));
            }
            Some(_) => {}
        }
        self.reported.insert(key, new);
    }
}

impl View<SharedEntry> for SharedView {
    fn refresh_all(&mut self) {
        let Some(backend) = self.node.upgrade() else { return };
        if !is_route(&self.prefix) && !backend.read(|core, _| core.is_table_readable()) {
            return;
        }
        let (rows, now) = backend.read(|core, now| (core.table().rows().clone(), now));
        let is_gone = |key: &&Key| rows.get(*key).and_then(|row| row.record.value(now)).is_none();
        let gone: Vec<Key> = self.reported.keys().filter(is_gone).cloned().collect();
        for key in gone {
            let current = rows.get(&key).map(|row| &row.record);
            self.compare(now, key, current);
        }
        let prefix = self.prefix.clone();
        for (key, row) in rows.iter_from(&*prefix).take_while(|(key, _)| key.starts_with(&prefix)) {
            self.compare(now, key.clone(), Some(&row.record));
        }
    }

    fn refresh(&mut self, event: &Event) {
        let key = event.key().and_then(|key| key.strip_prefix(PREFIX));
        let (Some(key), Some(backend)) = (key, self.node.upgrade()) else { return };
        let (current, now) = backend.read(|core, now| (core.table().get(key).cloned(), now));
        self.compare(now, key.into(), current.as_ref());
    }

    fn next_change(&mut self) -> Option<Change<SharedEntry>> {
        let entry = |(key, found): (Key, Found)| {
            let entry = SharedEntry::new(found.at, key, &found.record)?;
            Some(SharedEntry { removal: found.removal, ..entry })
        };
        match pop_change(&mut self.changes)? {
            Change::Added(found) => entry(found).map(Change::Added),
            Change::Updated(found) => entry(found).map(Change::Updated),
            Change::Removed(found) => entry(found).map(Change::Removed),
        }
    }

    fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }
}
