//! The latest record of every shared key that this node has seen.

use std::collections::BTreeSet;

use crate::config::Limits;
use crate::instant::Instant;
use crate::protocol::state::{Entry, MapSize, SortedMap};
use crate::shared::record::{PREFIX, Record};
use crate::value::Key;

/// The latest record of every shared key.
///
/// It outlives the copies in the members' maps, so any participant can restore a key whose holders
/// have all crashed.
#[derive(Debug, Default)]
pub(super) struct Table {
    records: SortedMap<Key, Record>,
    /// The size of the records with values.
    values: MapSize,
    /// The values that have a TTL, by deadline.
    expiring: BTreeSet<(Instant, Key)>,
    /// The tombstones, by deadline.
    tombstones: BTreeSet<(Instant, Key)>,
}

/// The part of a map's limits that shared values may take. In a small cluster every member holds
/// all of them, and its application still needs room for its own keys.
#[derive(Clone, Copy, Debug)]
pub(super) enum Share {
    /// The limit for writes.
    Quarter = 4,
    /// The limit for what is received. It is higher because members may write concurrently.
    Half = 2,
}

impl Share {
    fn admits(self, size: MapSize, limits: &Limits) -> bool {
        let parts = self as usize;
        size.keys <= limits.keys.div_ceil(parts) && size.bytes <= limits.map_bytes / parts
    }
}

impl Table {
    pub(super) fn get(&self, key: &str) -> Option<&Record> {
        self.records.get(key)
    }

    /// All records, including tombstones. Cloning them takes constant time.
    pub(super) fn records(&self) -> &SortedMap<Key, Record> {
        &self.records
    }

    pub(super) fn size_of_values(&self) -> MapSize {
        self.values
    }

    pub(super) fn is_within(&self, share: Share, limits: &Limits) -> bool {
        share.admits(self.values, limits)
    }

    /// Whether a record fits. One that is no larger than the value it replaces always does.
    pub(super) fn fits(&self, key: &str, record: &Record, share: Share, limits: &Limits) -> bool {
        if record.is_tombstone() {
            return true;
        }
        let mut size = self.values;
        size.add_entry(bytes_of(key, record));
        if let Some(old) = self.get(key).filter(|old| !old.is_tombstone()) {
            size.remove_entry(bytes_of(key, old));
        }
        size.bytes <= self.values.bytes || share.admits(size, limits)
    }

    pub(super) fn insert(&mut self, key: &Key, record: Record) {
        self.remove(key);
        if !record.is_tombstone() {
            self.values.add_entry(bytes_of(key, &record));
        }
        if let Some(deadline) = record.deadline {
            self.deadlines_for(&record).insert((deadline, key.clone()));
        }
        self.records.insert(key.clone(), record);
    }

    pub(super) fn remove(&mut self, key: &str) {
        let Some((key, record)) = self.records.remove(key) else { return };
        if !record.is_tombstone() {
            self.values.remove_entry(bytes_of(&key, &record));
        }
        if let Some(deadline) = record.deadline {
            self.deadlines_for(&record).remove(&(deadline, key));
        }
    }

    /// The next value to expire or tombstone to drop.
    pub(super) fn next_deadline(&self) -> Option<&(Instant, Key)> {
        self.expiring.first().into_iter().chain(self.tombstones.first()).min()
    }

    /// The oldest tombstone, if values and tombstones together take more than half of a map.
    pub(super) fn excess_tombstone(&self, limits: &Limits) -> Option<Key> {
        let largest_tombstone = limits.key_bytes + Entry::OVERHEAD;
        let size = MapSize {
            keys: self.records.len(),
            bytes: self.values.bytes + self.tombstones.len() * largest_tombstone,
        };
        // The newest tombstone always stays, or a full table would ignore deletions.
        if Share::Half.admits(size, limits) || self.tombstones.len() < 2 {
            return None;
        }
        self.tombstones.first().map(|(_, key)| key.clone())
    }

    fn deadlines_for(&mut self, record: &Record) -> &mut BTreeSet<(Instant, Key)> {
        if record.is_tombstone() { &mut self.tombstones } else { &mut self.expiring }
    }
}

/// The size of a record in a map, as the limits count it.
fn bytes_of(key: &str, record: &Record) -> usize {
    PREFIX.len() + key.len() + record.encoded().as_bytes().len() + Entry::OVERHEAD
}
