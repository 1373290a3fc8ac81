//! One owner's entries, indexed by key, version and deadline.

use crate::config::Limits;
use crate::instant::Instant;
use crate::protocol::state::awaited::{Awaited, AwaitedValues, ValueKind};
use crate::protocol::state::entry::{Content, Entry};
use crate::protocol::state::sorted::SortedMap;
use crate::protocol::state::transient::{Omitted, is_transient, removal_time};
use crate::value::{Key, MESSAGE_PREFIX, RESERVED_PREFIX, Value};

/// The space taken by a set of entries, for the purpose of the limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct MapSize {
    pub(crate) keys: usize,
    pub(crate) bytes: usize,
}

impl MapSize {
    const ZERO: MapSize = MapSize { keys: 0, bytes: 0 };

    /// The size of this many full maps.
    pub(super) fn of_maps(maps: usize, limits: &Limits) -> MapSize {
        MapSize { keys: limits.keys * maps, bytes: limits.map_bytes.saturating_mul(maps) }
    }

    /// Counts an entry of this size.
    pub(crate) fn add_entry(&mut self, bytes: usize) {
        self.keys += 1;
        self.bytes += bytes;
    }

    /// Stops counting an entry of this size.
    pub(crate) fn remove_entry(&mut self, bytes: usize) {
        self.keys -= 1;
        self.bytes -= bytes;
    }

    /// Whether the entries are too many or too large for one map.
    pub(crate) fn exceeds(self, limits: &Limits) -> bool {
        self.exceeds_maps(1, limits)
    }

    /// Whether the entries are too many or too large for this number of full maps.
    pub(super) fn exceeds_maps(self, maps: usize, limits: &Limits) -> bool {
        let room = MapSize::of_maps(maps, limits);
        self.keys > room.keys || self.bytes > room.bytes
    }

    fn without(self, part: MapSize) -> MapSize {
        MapSize { keys: self.keys - part.keys, bytes: self.bytes - part.bytes }
    }
}

/// One owner's entries and their indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Map {
    entries: SortedMap<Key, Entry>,
    /// The entries whose values have not arrived. Their old values stay in `entries` as stale
    /// entries.
    awaited: AwaitedValues,
    /// The number of old values being kept until their replacements arrive.
    replaced_later: usize,
    /// All entries that aren't stale, including awaited entries.
    by_version: SortedMap<u64, Key>,
    /// All values with a deadline, by their [`removal_time`].
    by_deadline: SortedMap<(Instant, Key), ()>,
    bytes: usize,
    /// The number of entries with a value.
    values: usize,
    tombstones: MapSize,
    /// The number of stale entries.
    stale: usize,
    /// The wrapping sum of the hashes of all entries that aren't stale.
    sum: u64,
    /// Whether any stale entries may belong to the current generation.
    has_stale_of_this_generation: bool,
    /// A version that the owner is known to have reached. Until the copy reaches it too, keys may
    /// be missing, because the owner has overwritten their earlier entries.
    pub(crate) owner_version: u64,
    /// Boxed, because few copies ever omit anything.
    pub(crate) omitted: Option<Box<Omitted>>,
    /// The latest transient entry that has expired here. It stands in for their tombstones.
    expired_up_to: u64,
}

impl Map {
    /// An empty map whose owner is at version 1.
    pub(crate) const EMPTY: Map = Map {
        entries: SortedMap::new(),
        awaited: AwaitedValues::EMPTY,
        replaced_later: 0,
        by_version: SortedMap::new(),
        by_deadline: SortedMap::new(),
        bytes: 0,
        values: 0,
        tombstones: MapSize::ZERO,
        stale: 0,
        sum: 0,
        has_stale_of_this_generation: false,
        owner_version: 1,
        omitted: None,
        expired_up_to: 0,
    };

    /// The entry for a key, whether or not it is readable.
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    /// All entries, tombstones included, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Entry)> {
        self.entries.iter()
    }

    /// The readable values whose key starts with `prefix`, in key order.
    pub fn readable<'a>(
        &'a self,
        prefix: &'a str,
        now: Instant,
    ) -> impl Iterator<Item = (&'a Key, &'a Entry, &'a Value)> {
        readable(&self.entries, prefix, now)
    }

    /// Captures what [`Map::readable`] returns now, unaffected by later changes to the map. This
    /// takes constant time.
    pub fn snapshot<'a>(&self, prefix: &'a str, now: Instant) -> MapSnapshot<'a> {
        MapSnapshot { entries: self.entries.clone(), prefix, now }
    }

    /// The number of readable values, not counting reserved keys. It avoids a pass over the map,
    /// because applications ask for it often, and for every member.
    pub fn listed_len(&self, now: Instant) -> usize {
        let overdue = self.by_deadline.keys().take_while(|(deadline, _)| *deadline <= now);
        let overdue = overdue.filter(|(_, key)| !key.starts_with(RESERVED_PREFIX));
        let later = self.entries.iter_from(RESERVED_PREFIX);
        let reserved = later.take_while(|(key, _)| key.starts_with(RESERVED_PREFIX));
        self.values - overdue.count() - reserved.filter(|(_, entry)| entry.has_value()).count()
    }

    /// Confirmed entries with a version above `version`, in version order.
    pub fn after(&self, version: u64) -> impl Iterator<Item = (&Key, &Entry)> {
        self.by_version.iter_after(&version).filter_map(|(_, key)| Some((key, self.latest(key)?)))
    }

    /// The confirmed entry with this version.
    pub fn at(&self, version: u64) -> Option<&Entry> {
        self.latest(self.by_version.get(&version)?)
    }

    fn latest(&self, key: &str) -> Option<&Entry> {
        self.awaits(key).map(|awaited| &awaited.entry).or_else(|| self.get(key))
    }

    /// The entries whose values have not arrived yet, in key order.
    #[cfg(any(test, feature = "sim"))]
    pub fn awaited(&self) -> impl Iterator<Item = (&Key, &Entry)> {
        self.awaited.iter().map(|(key, awaited)| (key, &awaited.entry))
    }

    pub(crate) fn awaited_values(&self) -> &AwaitedValues {
        &self.awaited
    }

    /// The entry for a key, if its value hasn't arrived yet.
    pub fn awaits(&self, key: &str) -> Option<&Awaited> {
        self.awaited.get(key)
    }

    /// Whether all values have arrived.
    pub fn has_all_values(&self) -> bool {
        self.awaited.len() == 0
    }

    /// Whether any key that had a large value at this version has yet to receive either that value
    /// or a later one. Transient entries don't count.
    pub fn lacks_values_up_to(&self, version: u64) -> bool {
        let oldest = |kind| self.awaited.by_age(kind, 0).next();
        let lasting = [ValueKind::Expiring, ValueKind::Permanent];
        lasting.into_iter().filter_map(oldest).any(|(_, awaited)| awaited.after < version)
    }

    /// The transient entries that this copy lacks.
    pub fn omitted(&self) -> Omitted {
        self.omitted.as_deref().copied().unwrap_or_default()
    }

    /// Whether a transient entry has expired here already. It may live a little longer elsewhere.
    pub(crate) fn has_expired(&self, key: &str, version: u64) -> bool {
        version <= self.expired_up_to && is_transient(key) && self.get(key).is_none()
    }

    /// Whether the owner is known to write transient entries.
    pub(crate) fn has_transient(&self) -> bool {
        let first = self.entries.iter_after(MESSAGE_PREFIX).next();
        self.omitted.is_some() || first.is_some_and(|(key, _)| key.starts_with(MESSAGE_PREFIX))
    }

    /// Stops waiting for transient entries and values that have expired by now.
    pub(crate) fn give_up_on_expired(&mut self, now: Instant) {
        self.omitted.take_if(|omitted| omitted.expires <= now);
        let awaited = self.awaited.by_deadline(ValueKind::Transient, Instant::ZERO);
        let expired = awaited.take_while(|(_, awaited)| awaited.entry.deadline <= Some(now));
        for key in expired.map(|(key, _)| key.clone()).collect::<Vec<Key>>() {
            // An older value in the same slot has expired even earlier.
            if self.get(&key).is_none() {
                self.remove(&key);
            }
        }
    }

    /// Drops the entries left over from before the owner restarted.
    pub(crate) fn drop_old_generation(&mut self) {
        if self.stale == 0 {
            return;
        }
        for key in self.keys_where(|_, entry| entry.version == 0) {
            self.take(&key);
        }
    }

    /// The number of keys, tombstones included.
    pub fn len(&self) -> usize {
        self.entries.len() + self.awaited.len()
    }

    /// Whether there are no keys.
    #[cfg(feature = "sim")]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size in bytes: key + value + [`Entry::OVERHEAD`] for each entry. Of an awaited entry and
    /// the value that it replaces, only the larger counts, because the map never holds both values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// A checksum for comparing two copies with the same progress: the lower half of the wrapping
    /// sum of the hashes of all entries that aren't transient.
    ///
    /// Each hash is SipHash-1-3 with a zero key. It covers the version (8 bytes, little-endian),
    /// the key and the byte 255, followed by 0 for a tombstone, 1 and the value's hash for a value
    /// without a TTL, or 2 for a value with a TTL.
    pub fn sum(&self) -> u32 {
        self.sum as u32
    }

    /// Whether there are stale entries.
    #[cfg(feature = "sim")]
    pub fn has_stale(&self) -> bool {
        self.stale > 0
    }

    /// Whether there are stale entries other than the old values of awaited entries.
    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.stale > self.replaced_later
    }

    /// When `expire_next` next has work to do.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.by_deadline.first_key().map(|(deadline, _)| *deadline)
    }

    /// The size that the map would have after a write to `key`. `held` is the result of
    /// [`Map::get`].
    pub(crate) fn size_with(&self, key: &str, held: Option<&Entry>, value_bytes: usize) -> MapSize {
        let mut size = self.size();
        size.bytes += self.overlap(key);
        size.add_entry(key.len() + value_bytes + Entry::OVERHEAD);
        if let Some(held) = held {
            size.remove_entry(held.bytes(key));
        }
        if let Some(awaited) = self.awaits(key) {
            size.remove_entry(awaited.entry.bytes(key));
        }
        size
    }

    /// The size of the map without its tombstones.
    pub(crate) fn live_size(&self) -> MapSize {
        self.size().without(self.tombstones)
    }

    /// The [`Map::live_size`] that the map would have after a write to `key`.
    pub(crate) fn live_size_with(&self, key: &str, value_bytes: usize) -> MapSize {
        let held = self.get(key);
        let mut tombstones = self.tombstones;
        if let Some(held) = held
            && held.is_tombstone()
        {
            tombstones.remove_entry(held.bytes(key));
        }
        self.size_with(key, held, value_bytes).without(tombstones)
    }

    fn size(&self) -> MapSize {
        MapSize { keys: self.len(), bytes: self.bytes }
    }

    /// The bytes that an awaited entry will take over from the value that it replaces.
    fn overlap(&self, key: &str) -> usize {
        let Some(awaited) = self.awaits(key) else { return 0 };
        self.get(key).map_or(0, |old| old.bytes(key).min(awaited.entry.bytes(key)))
    }

    /// Inserts an entry, and returns the entry it replaces.
    pub(crate) fn insert(&mut self, key: &Key, mut entry: Entry) -> Option<Entry> {
        entry.is_renewal = self.latest(key).is_some_and(|old| old.value_id() == entry.value_id());
        let old = self.remove(key);
        self.put(key, entry);
        old
    }

    /// Groups the entries with versions in (from, to] into one update.
    pub(crate) fn bind_together(&mut self, from: u64, to: u64) {
        for (version, key) in self.by_version.iter_after(&from) {
            if *version >= to {
                break;
            }
            if let Some(entry) = self.entries.get_mut(key) {
                entry.continues = true;
            }
        }
    }

    /// Adds an entry whose value has not arrived. The old value stays readable until then.
    pub(crate) fn insert_awaited(&mut self, key: &Key, entry: Entry) {
        let after = self.awaits(key).map_or(entry.version.saturating_sub(1), |old| old.after);
        if let Some(old) = self.remove(key)
            && old.has_value()
        {
            self.put(key, Entry { stale: true, ..old });
            self.replaced_later += 1;
        }
        self.bytes += entry.bytes(key);
        self.by_version.insert(entry.version, key.clone());
        self.sum = self.sum.wrapping_add(entry.hash(key));
        self.awaited.insert(key, Awaited { entry, after });
        self.bytes -= self.overlap(key);
    }

    /// Replaces an awaited key's old value with a newer value that still isn't the latest.
    pub(crate) fn insert_interim(&mut self, key: &Key, entry: Entry) {
        let Some((_, awaited)) = self.awaited.remove(key) else { return };
        self.awaited.insert(key, Awaited { after: entry.version, ..awaited });
        self.take(key);
        self.put(key, Entry { stale: true, ..entry });
        self.replaced_later += 1;
    }

    /// Removes a key, and returns its entry. An awaited entry is removed but not returned.
    pub(crate) fn remove(&mut self, key: &str) -> Option<Entry> {
        self.bytes += self.overlap(key);
        if let Some((key, Awaited { entry, .. })) = self.awaited.remove(key) {
            self.bytes -= entry.bytes(&key);
            self.by_version.remove(&entry.version);
            self.sum = self.sum.wrapping_sub(entry.hash(&key));
            if self.get(&key).is_some() {
                self.replaced_later -= 1;
            }
        }
        self.take(key)
    }

    fn put(&mut self, key: &Key, entry: Entry) {
        self.bytes += entry.bytes(key);
        self.index(key, &entry);
        self.entries.insert(key.clone(), entry);
        self.bytes -= self.overlap(key);
    }

    fn take(&mut self, key: &str) -> Option<Entry> {
        self.bytes += self.overlap(key);
        let (key, entry) = self.entries.remove(key)?;
        self.unindex(&key, &entry);
        self.bytes -= entry.bytes(&key);
        if self.awaits(&key).is_some() {
            self.replaced_later -= 1;
        }
        Some(entry)
    }

    /// Expires the first entry whose [`removal_time`] has come. Returns the entry as it was before.
    pub(crate) fn expire_next(&mut self, now: Instant) -> Option<(Key, Entry)> {
        let (deadline, key) = self.by_deadline.first_key()?;
        if *deadline > now {
            return None;
        }
        let key = key.clone();
        let old = self.take(&key)?;
        if is_transient(&key) {
            self.expired_up_to = self.expired_up_to.max(old.version);
        } else if self.awaits(&key).is_none() {
            self.put(&key, Entry { content: Content::Expired, value_hash: 0, ..old });
        }
        Some((key, old))
    }

    /// Marks all entries as stale, for a transfer within the same generation. Expired entries are
    /// kept, so that the transfer does not restore their values.
    ///
    /// This visits only confirmed entries. Otherwise an attacker could force a pass over the whole
    /// map with every forged delta, just by raising the GC version.
    pub(crate) fn mark_stale(&mut self) {
        self.sum = 0;
        self.owner_version = 0;
        self.omitted = None;
        for (_, key) in std::mem::take(&mut self.by_version).iter() {
            if let Some(entry) = self.entries.get_mut(key) {
                entry.stale = true;
                self.has_stale_of_this_generation = true;
            }
        }
        self.drop_awaited();
        self.stale = self.entries.len();
    }

    /// Marks all values as stale entries from an older generation. Their versions are set to 0,
    /// which no owner uses, so they can't be mistaken for entries of the new generation.
    ///
    /// This skips entries that are already marked. Otherwise an attacker could force a pass over
    /// the whole map with every forged record, just by raising the generation.
    pub(crate) fn mark_old_generation_stale(&mut self) {
        self.owner_version = 0;
        self.omitted = None;
        self.expired_up_to = 0;
        let confirmed = std::mem::take(&mut self.by_version);
        let mut keys: Vec<Key> = confirmed.iter().map(|(_, key)| key.clone()).collect();
        if std::mem::take(&mut self.has_stale_of_this_generation) {
            keys = self.entries.keys().cloned().collect();
        }
        for key in keys {
            match self.entries.get_mut(&key) {
                Some(entry) if entry.has_value() => {
                    entry.version = 0;
                    entry.stale = true;
                }
                _ => {
                    self.remove(&key);
                }
            }
        }
        self.drop_awaited();
        self.sum = 0;
        self.stale = self.entries.len();
    }

    fn drop_awaited(&mut self) {
        for (key, Awaited { entry, .. }) in self.awaited.iter() {
            self.bytes -= entry.bytes(key) - self.overlap(key);
        }
        self.awaited = AwaitedValues::EMPTY;
        self.replaced_later = 0;
    }

    /// Drops the stale entries, calling `dropped` for each. If `only_kept` is given, just that key
    /// is spared; otherwise the old values of awaited entries are.
    pub(crate) fn drop_stale(
        &mut self,
        only_kept: Option<&str>,
        mut dropped: impl FnMut(&Key, &Entry),
    ) {
        if self.stale == 0 {
            return;
        }
        let is_kept = |key: &Key| match only_kept {
            Some(kept) => **key == *kept,
            None => self.awaits(key).is_some(),
        };
        for key in self.keys_where(|key, entry| entry.stale && !is_kept(key)) {
            if let Some(entry) = self.take(&key) {
                dropped(&key, &entry);
            }
        }
    }

    /// Confirms the stale transient entries that a transfer up to version `to` has omitted. That
    /// transfer says nothing about them, and they would come back if they were dropped.
    pub(crate) fn keep_omitted(&mut self, to: u64) {
        let Some(after) = self.omitted().missing_after else { return };
        let is_omitted = |key: &Key, entry: &Entry| {
            let is_in_range = after < entry.version && entry.version <= to;
            entry.stale && is_in_range && is_transient(key) && self.awaits(key).is_none()
        };
        for key in self.keys_where(is_omitted) {
            let is_free = self.get(&key).is_some_and(|entry| self.at(entry.version).is_none());
            if is_free && let Some(entry) = self.take(&key) {
                self.put(&key, Entry { stale: false, ..entry });
            }
        }
    }

    /// Drops the tombstones that a transfer hasn't confirmed yet. This is invisible to readers.
    pub(crate) fn drop_stale_tombstones(&mut self) {
        if self.stale == 0 {
            return;
        }
        for key in self.keys_where(|_, entry| entry.stale && entry.is_tombstone()) {
            self.take(&key);
        }
    }

    /// Drops the tombstones with versions above `from` and up to `gc_version`. Entries that expired
    /// only by this node's clock are kept, so that a transfer does not restore their values.
    pub(crate) fn drop_tombstones(&mut self, from: u64, gc_version: u64) {
        let tombstones: Vec<Key> = self
            .by_version
            .iter_after(&from)
            .take_while(|(version, _)| **version <= gc_version)
            .filter(|(_, key)| self.entries.get(*key).is_some_and(Entry::is_tombstone))
            .map(|(_, key)| key.clone())
            .collect();
        for key in tombstones {
            self.remove(&key);
        }
    }

    fn keys_where(&self, is_selected: impl Fn(&Key, &Entry) -> bool) -> Vec<Key> {
        let selected = self.entries.iter().filter(|(key, entry)| is_selected(key, entry));
        selected.map(|(key, _)| key.clone()).collect()
    }

    fn index(&mut self, key: &Key, entry: &Entry) {
        if entry.has_value() {
            self.values += 1;
            if let Some(deadline) = entry.deadline {
                self.by_deadline.insert((removal_time(key, deadline), key.clone()), ());
            }
        }
        if entry.stale {
            self.stale += 1;
            if entry.version > 0 {
                self.has_stale_of_this_generation = true;
            }
        } else {
            self.by_version.insert(entry.version, key.clone());
            self.sum = self.sum.wrapping_add(entry.hash(key));
        }
        if entry.is_tombstone() {
            self.tombstones.add_entry(entry.bytes(key));
        }
    }

    fn unindex(&mut self, key: &Key, entry: &Entry) {
        if entry.has_value() {
            self.values -= 1;
            if let Some(deadline) = entry.deadline {
                self.by_deadline.remove(&(removal_time(key, deadline), key.clone()));
            }
        }
        if entry.stale {
            self.stale -= 1;
            if self.stale == 0 {
                self.has_stale_of_this_generation = false;
            }
        } else {
            self.by_version.remove(&entry.version);
            self.sum = self.sum.wrapping_sub(entry.hash(key));
        }
        if entry.is_tombstone() {
            self.tombstones.remove_entry(entry.bytes(key));
        }
    }
}

/// A point-in-time view of the entries under one key prefix.
#[derive(Debug)]
pub struct MapSnapshot<'a> {
    entries: SortedMap<Key, Entry>,
    prefix: &'a str,
    now: Instant,
}

impl MapSnapshot<'_> {
    /// All entries of the map, whatever their prefix.
    pub(crate) fn entries(&self) -> &SortedMap<Key, Entry> {
        &self.entries
    }

    /// The values that were readable, in key order.
    pub fn readable(&self) -> impl Iterator<Item = (&Key, &Entry, &Value)> {
        readable(&self.entries, self.prefix, self.now)
    }
}

fn readable<'a>(
    entries: &'a SortedMap<Key, Entry>,
    prefix: &'a str,
    now: Instant,
) -> impl Iterator<Item = (&'a Key, &'a Entry, &'a Value)> {
    entries
        .iter_from(prefix)
        .take_while(move |(key, _)| key.starts_with(prefix))
        .filter_map(move |(key, entry)| Some((key, entry, entry.readable(now)?)))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use fastrand::Rng;

    use super::*;
    use crate::protocol::state::ValueId;
    use crate::value::is_listed;

    impl Map {
        /// Checks the indexes and sums against the entries.
        fn check(&self) {
            let confirmed = || self.entries.iter().filter(|(_, entry)| !entry.stale);
            let sum = confirmed()
                .chain(self.awaited())
                .fold(0u64, |sum, (key, entry)| sum.wrapping_add(entry.hash(key)));
            assert_eq!(self.sum, sum);
            assert_eq!(self.stale, self.entries.len() - confirmed().count());
            let tombstones = self.entries.iter().filter(|(_, entry)| entry.is_tombstone());
            let sizes = tombstones.map(|(key, entry)| entry.bytes(key));
            let sizes: Vec<usize> = sizes.collect();
            assert_eq!(self.tombstones, MapSize { keys: sizes.len(), bytes: sizes.iter().sum() });
            let replaced = self.awaited.iter().filter(|(key, _)| self.get(key).is_some());
            assert_eq!(self.replaced_later, replaced.count());
            assert_eq!(self.awaited.by_age(ValueKind::Permanent, 0).count(), self.awaited.len());

            let all = self.entries.iter().chain(self.awaited());
            let bytes: usize = all.map(|(key, entry)| entry.bytes(key)).sum();
            let overlap: usize = self.awaited().map(|(key, _)| self.overlap(key)).sum();
            assert_eq!(self.bytes, bytes - overlap);
            let by_version =
                confirmed().chain(self.awaited()).map(|(key, entry)| (entry.version, key.clone()));
            assert!(self.by_version.iter().eq(&by_version.collect::<BTreeMap<_, _>>()));
            let values =
                self.entries.iter().filter(|(_, entry)| matches!(entry.content, Content::Value(_)));
            let by_deadline = values
                .filter_map(|(key, entry)| Some((removal_time(key, entry.deadline?), key.clone())));
            assert!(self.by_deadline.keys().eq(&by_deadline.collect::<BTreeSet<_>>()));
            let of_this_run =
                self.entries.iter().any(|(_, entry)| entry.stale && entry.version > 0);
            assert!(self.has_stale_of_this_generation || !of_this_run);
            assert!(
                self.awaited
                    .iter()
                    .all(|(key, _)| self.entries.get(key).is_none_or(|entry| entry.stale))
            );
        }
    }

    #[test]
    fn hash_includes_the_end_of_the_key() {
        let sum = |key: &str, content, deadline| {
            let mut map = Map::default();
            map.insert(&Key::from(key), Entry::new(5, content, deadline));
            map.sum()
        };
        let value = |bytes: &[u8]| Content::Value(Value::from_msgpack(bytes));
        assert_ne!(sum("k", value(&[0]), None), sum("k\u{1}", Content::Deleted, None));
        assert_ne!(sum("k", value(&[2]), None), sum("k\u{1}", value(&[9]), Some(Instant::ZERO)));
        assert_ne!(sum("k", value(b"\x01v"), None), sum("k\u{1}", value(b"v"), None));
    }

    #[test]
    fn indexes_follow_every_change() {
        let mut rng = Rng::with_seed(7);
        let mut map = Map::default();
        let mut version = 0u64;
        for _ in 0..3_000 {
            let key = Key::from(["a", "b", "c", "d", "e", "grapevine/f"][rng.usize(..6)]);
            match rng.u8(..20) {
                0 => map.mark_stale(),
                1 => map.mark_old_generation_stale(),
                2 => map.drop_stale(rng.bool().then_some(&*key), |_, _| ()),
                3 => map.drop_tombstones(0, version.saturating_sub(rng.u64(..5))),
                4 => drop(map.remove(&key)),
                5 => drop(map.expire_next(Instant::from_micros(version))),
                7 | 8 => {
                    let value = Content::Value(Value::from_msgpack([rng.u8(..)]));
                    map.insert_interim(&key, Entry::new(version, value, None));
                }
                6 => {
                    version += 1;
                    map.insert_awaited(
                        &key,
                        Entry::new(
                            version,
                            Content::Awaited(ValueId { size: rng.usize(..9), hash: 1 }),
                            None,
                        ),
                    );
                }
                _ => {
                    version += 1;
                    let content = match rng.u8(..4) {
                        0 => Content::Deleted,
                        1 => Content::Expired,
                        _ => Content::Value(Value::from_msgpack([rng.u8(..)])),
                    };
                    let deadline =
                        rng.bool().then(|| Instant::from_micros(version + rng.u64(..10)));
                    map.insert(&key, Entry::new(version, content, deadline));
                }
            }
            map.check();
            let now = Instant::from_micros(version);
            let listed = map.readable("", now).filter(|(key, ..)| is_listed(key, ""));
            assert_eq!(map.listed_len(now), listed.count());
        }
    }
}
