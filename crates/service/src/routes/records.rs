//! The records and retirements that the table holds, and the room that they take.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use grapevine_cluster::{Key, SharedEntry};

use crate::pattern::Pattern;
use crate::rooms::{QUOTA, Room, places_of};
use crate::routes::record::{Family, Record, Slot};

#[derive(Default)]
pub(super) struct Records {
    stored: BTreeMap<Slot, Stored>,
    /// A key can be overwritten with anything, so its last value doesn't say what it has held.
    slots: BTreeMap<Key, Slot>,
    used: BTreeMap<Room, usize>,
    used_by_family: BTreeMap<(Room, Family), usize>,
    /// The retirements whose pattern has no provider, the oldest first.
    evictable: BTreeSet<(SystemTime, Pattern)>,
}

/// A record, and what the table says about it.
#[derive(Clone)]
pub(super) struct Stored {
    pub(super) record: Record,
    pub(super) version: String,
    written: SystemTime,
    places: usize,
}

/// Why there is no room for a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortage {
    Room,
    Quota,
}

impl Stored {
    pub(super) fn of(entry: &SharedEntry) -> Option<Stored> {
        Some(Stored {
            record: Record::of(entry)?,
            version: entry.version.clone(),
            written: entry.written,
            places: places_of(entry),
        })
    }
}

impl Records {
    /// Adds what a key holds now. Remove what it has held before.
    pub(super) fn insert(&mut self, key: Key, stored: Stored) {
        let room = stored.record.room();
        *self.used.entry(room).or_default() += stored.places;
        *self.used_by_family.entry((room, stored.record.family())).or_default() += stored.places;
        self.slots.insert(key, stored.record.slot());
        self.stored.insert(stored.record.slot(), stored);
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Record> {
        let slot = self.slots.remove(key)?;
        let Stored { record, written, places, .. } = self.stored.remove(&slot)?;
        let room = record.room();
        release(&mut self.used, &room, places);
        release(&mut self.used_by_family, &(room, record.family()), places);
        if room == Room::Retirements {
            self.evictable.remove(&(written, record.pattern.clone()));
        }
        Some(record)
    }

    /// Says whether a pattern's retirement, if it has one, may make way for another.
    pub(super) fn set_evictable(&mut self, pattern: &Pattern, is_evictable: bool) {
        let Some(retirement) = self.retirement(pattern) else { return };
        let rank = (retirement.written, pattern.clone());
        if is_evictable {
            self.evictable.insert(rank);
        } else {
            self.evictable.remove(&rank);
        }
    }

    pub(super) fn oldest_evictable(&self) -> Option<&Pattern> {
        self.evictable.first().map(|(_, pattern)| pattern)
    }

    pub(super) fn contains(&self, slot: &Slot) -> bool {
        self.stored.contains_key(slot)
    }

    pub(super) fn retirement(&self, pattern: &Pattern) -> Option<&Stored> {
        self.stored.get(&(pattern.clone(), None)).filter(|it| it.record.retired)
    }

    /// Returns a pattern's entry for the cluster, if any, and then its entries for members.
    pub(super) fn of<'a>(&'a self, pattern: &'a Pattern) -> impl Iterator<Item = &'a Stored> {
        let from_first = self.stored.range((pattern.clone(), None)..);
        from_first.map(|(_, it)| it).take_while(move |it| it.record.pattern == *pattern)
    }

    /// Returns all entries, sorted by pattern.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.stored.values().map(|it| &it.record)
    }

    /// Returns the number of places that are taken.
    pub(super) fn used(&self, room: Room) -> usize {
        self.used.get(&room).copied().unwrap_or(0)
    }

    pub(super) fn shortage(&self, room: Room, family: &Family) -> Option<Shortage> {
        if self.used(room) >= room.places() {
            return Some(Shortage::Room);
        }
        let used = self.used_by_family.get(&(room, family.clone()));
        used.is_some_and(|used| *used >= QUOTA).then_some(Shortage::Quota)
    }
}

fn release<K: Ord>(used: &mut BTreeMap<K, usize>, key: &K, places: usize) {
    let Some(count) = used.get_mut(key) else { return };
    *count -= places;
    if *count == 0 {
        used.remove(key);
    }
}
