//! Watches of shared keys.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use crate::event::{Event, EventFilter};
use crate::instant::Instant;
use crate::node::Change;
use crate::node::backend::Backend;
use crate::node::watch::View;
use crate::protocol::layer::{Layer, Maps, News};
use crate::protocol::state::Members;
use crate::runtime::subscription::{Subscribers, Subscription};
use crate::shared::SharedEntry;
use crate::sync::Mutex;
use crate::value::Key;

/// Goes before the key in an event, so that no shared key is hidden for looking like a reserved one.
const PREFIX: &str = "/";

/// The layer that tells the watches which keys to look at again.
#[derive(Debug)]
pub(super) struct Watches {
    subscribers: Arc<Mutex<Subscribers>>,
    capacity: usize,
    is_table_readable: bool,
}

impl Watches {
    pub(super) fn new(maps: &Maps<'_>) -> Watches {
        Watches {
            subscribers: Arc::default(),
            capacity: maps.config().limits.events,
            is_table_readable: maps.is_table_readable(),
        }
    }

    pub(super) fn subscribe(&self, prefix: &str) -> Subscription {
        let filter = EventFilter::all().key_prefix(format!("{PREFIX}{prefix}"));
        Subscribers::subscribe(&self.subscribers, filter, self.capacity)
    }
}

impl Layer for Watches {
    fn update(&mut self, maps: &mut Maps<'_>, news: &News) {
        if !self.is_table_readable {
            self.is_table_readable = maps.is_table_readable();
            if self.is_table_readable {
                // This makes each watch look at all keys.
                self.subscribers.lock().publish(&Event::Missed { count: 0 });
            }
            return;
        }
        let peer = maps.members().me();
        for key in &news.shared {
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

/// The shared keys as a [`Watch`](crate::node::Watch) has reported them.
pub(super) struct SharedView {
    node: Weak<Backend>,
    prefix: String,
    reported: BTreeMap<Key, SharedEntry>,
}

impl SharedView {
    pub(super) fn new(node: Weak<Backend>, prefix: &str) -> SharedView {
        SharedView { node, prefix: prefix.to_owned(), reported: BTreeMap::new() }
    }

    /// The change from what was reported for a key to its current entry, if they differ.
    fn compare(&mut self, key: &str, current: Option<SharedEntry>) -> Option<Change<SharedEntry>> {
        let Some(entry) = current else { return self.reported.remove(key).map(Change::Removed) };
        match self.reported.insert(entry.key.clone(), entry.clone()) {
            None => Some(Change::Added(entry)),
            Some(old) => (old.value != entry.value).then_some(Change::Updated(entry)),
        }
    }
}

impl View<SharedEntry> for SharedView {
    fn refresh_all(&mut self) -> VecDeque<Change<SharedEntry>> {
        let Some(backend) = self.node.upgrade() else { return VecDeque::new() };
        if !backend.read(|core, _| core.is_table_readable()) {
            return VecDeque::new();
        }
        let current = SharedEntry::list(&backend, &self.prefix);
        let is_gone = |key: &&Key| current.binary_search_by(|entry| entry.key.cmp(key)).is_err();
        let gone: Vec<Key> = self.reported.keys().filter(is_gone).cloned().collect();
        let mut changes = VecDeque::new();
        for key in gone {
            changes.extend(self.compare(&key, None));
        }
        for entry in current {
            changes.extend(self.compare(&entry.key.clone(), Some(entry)));
        }
        changes
    }

    fn refresh(&mut self, event: &Event) -> VecDeque<Change<SharedEntry>> {
        let key = event.key().and_then(|key| key.strip_prefix(PREFIX));
        let (Some(key), Some(backend)) = (key, self.node.upgrade()) else { return VecDeque::new() };
        let current = backend.read(|core, now| SharedEntry::read(core, now, key));
        self.compare(key, current).into_iter().collect()
    }
}
