//! The shared keys as a [`Watch`](crate::node::Watch) has reported them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Weak;

use crate::event::Event;
use crate::node::Change;
use crate::node::backend::Backend;
use crate::node::watch::View;
use crate::shared::SharedEntry;
use crate::shared::record::PREFIX;
use crate::value::Key;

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
