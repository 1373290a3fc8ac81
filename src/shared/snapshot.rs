//! The shared keys under a prefix, as they were at one moment.

use serde::{Serialize, Serializer};

use crate::instant::Instant;
use crate::node::backend::Backend;
use crate::protocol::state::{SharedRecord, is_listed_under};
use crate::shared::SharedEntry;
use crate::value::Key;

/// A list that shares its values with the table, and only copies one when its entry is read. So an
/// agent can send a large table to many clients without a copy for each.
#[derive(Debug)]
pub struct SharedSnapshot {
    records: Vec<(Key, SharedRecord)>,
    now: Instant,
}

impl SharedSnapshot {
    pub(super) fn read(backend: &Backend, prefix: &str) -> SharedSnapshot {
        // The list is built from a snapshot, without the node's lock.
        let (rows, now) = backend.read(|core, now| (core.table().rows().clone(), now));
        let records = rows
            .iter_from(prefix)
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter(|(key, row)| is_listed_under(prefix, key) && row.record.value(now).is_some())
            .map(|(key, row)| (key.clone(), row.record.clone()));
        SharedSnapshot { records: records.collect(), now }
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        self.records.len()
    }

    /// The memory that the list keeps in use, even if the table changes meanwhile.
    pub fn bytes(&self) -> usize {
        let content = self.records.iter().map(|(key, record)| key.len() + record.encoded().len());
        size_of_val(&*self.records) + content.sum::<usize>()
    }

    /// Keeps only the keys that pass a test.
    pub fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.records.retain(|(key, _)| is_kept(key));
    }

    /// The entries, ordered by key.
    pub fn entries(&self) -> impl Iterator<Item = SharedEntry> {
        let records = self.records.iter();
        records.filter_map(|(key, record)| SharedEntry::new(self.now, key.clone(), record))
    }
}

impl Serialize for SharedSnapshot {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.entries())
    }
}
