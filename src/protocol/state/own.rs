//! A node's own map: the only place where entries are written.

use std::collections::VecDeque;
use std::time::Duration;

use crate::config::{Limits, MAX_KEY_BYTES};
use crate::instant::Instant;
use crate::protocol::state::entry::{Content, Entry};
use crate::protocol::state::map::Map;
use crate::protocol::state::progress::Progress;
use crate::protocol::state::transient::is_transient;
use crate::value::{Key, Value};

/// A change to a key, as reported by [`Event`](crate::event::Event).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key has a new value.
    Update {
        /// The key.
        key: Key,
        /// The new value.
        value: Value,
        /// The version of the value.
        version: u64,
        /// When the value expires, if it has a TTL.
        deadline: Option<Instant>,
    },
    /// The key was deleted.
    Delete {
        /// The key.
        key: Key,
        /// The version of the deletion.
        version: u64,
    },
    /// The key has expired.
    Expire {
        /// The key.
        key: Key,
        /// The expired value.
        value: Value,
        /// The version of the expired value.
        version: u64,
    },
}

impl Change {
    /// The change for an entry that has just expired, or `None` if readers never saw its value.
    pub(super) fn expiry(key: Key, entry: Entry) -> Option<Change> {
        match entry.content {
            Content::Value(value) => Some(Change::Expire { key, value, version: entry.version }),
            _ => None,
        }
    }

    /// The key that changed.
    pub fn key(&self) -> &Key {
        match self {
            Change::Update { key, .. }
            | Change::Delete { key, .. }
            | Change::Expire { key, .. } => key,
        }
    }
}

/// The map that this node owns, with its version counter and tombstones.
///
/// Every write takes the next version, so that later entries have higher versions (van Renesse et
/// al. 2008, section 3).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OwnMap {
    generation: u64,
    version: u64,
    gc_version: u64,
    map: Map,
    /// The time and version of each tombstone, oldest first. Some may have been overwritten since.
    tombstones: VecDeque<(Instant, u64)>,
    /// The versions that the map had reached about once a second, oldest first.
    recent_versions: VecDeque<(Instant, u64)>,
}

impl OwnMap {
    /// Creates an empty map for this generation. It starts at version 1, so that peers can
    /// distinguish an empty map from one that has not arrived.
    pub fn new(generation: u64) -> Self {
        OwnMap {
            generation,
            version: 1,
            gc_version: 0,
            map: Map::default(),
            tombstones: VecDeque::new(),
            recent_versions: VecDeque::new(),
        }
    }

    /// This map's progress, which no copy can be ahead of.
    pub fn progress(&self) -> Progress {
        Progress {
            generation: self.generation,
            max_version: self.version,
            gc_version: self.gc_version,
        }
    }

    /// The entries.
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// Starts a new generation. Peers then fetch the whole map again, so tombstones are no longer
    /// needed.
    pub fn start_generation(&mut self, generation: u64) {
        self.generation = generation;
        self.map.drop_tombstones(0, u64::MAX);
        self.tombstones.clear();
    }

    /// The version that the map had about `period` ago. It also takes note of the current one, so
    /// call it before every write, with the same period.
    pub(super) fn version_before(&mut self, now: Instant, period: Duration) -> u64 {
        const PRECISION: Duration = Duration::from_secs(1);
        let recent = &mut self.recent_versions;
        while recent.front().is_some_and(|(time, _)| now - *time > period) {
            recent.pop_front();
        }
        if recent.back().is_none_or(|(time, _)| now - *time >= PRECISION) {
            recent.push_back((now, self.version));
        }
        recent.front().map_or(self.version, |(_, version)| *version)
    }

    /// Sets a key. Returns `None` if it already has this value and deadline.
    pub fn set(&mut self, key: &Key, value: Value, deadline: Option<Instant>) -> Option<Change> {
        if let Some(old) = self.map.get(key)
            && let Content::Value(old_value) = &old.content
            && *old_value == value
            && old.deadline == deadline
        {
            return None;
        }
        let version = self.write(key, Content::Value(value.clone()), deadline);
        Some(Change::Update { key: key.clone(), value, version, deadline })
    }

    /// Deletes a key. Returns `None` if it doesn't exist.
    pub fn delete(&mut self, now: Instant, key: &str) -> Option<Change> {
        let entry = self.map.get(key)?;
        entry.readable(now)?;
        let key = Key::from(key);
        let version = self.bury(now, &key, Content::Deleted);
        Some(Change::Delete { key, version })
    }

    /// Groups the changes after version `from` into one update of `keys`. Unchanged keys get new
    /// versions too, or a copy could receive them long before the rest.
    pub fn bind_together(
        &mut self,
        now: Instant,
        from: u64,
        keys: &[&str],
        limits: &Limits,
        mut changed: impl FnMut(Change),
    ) {
        let mut deleted = Vec::new();
        for key in keys {
            let key = Key::from(*key);
            let Some(entry) = self.map.get(&key) else {
                // A copy may still hold the key, for example from before a restart.
                deleted.push((key, Content::Deleted));
                continue;
            };
            if entry.version > from {
                continue;
            }
            match entry.content.clone() {
                Content::Value(value) => {
                    let version = self.write(&key, Content::Value(value.clone()), None);
                    changed(Change::Update { key, value, version, deadline: None });
                }
                tombstone => deleted.push((key, tombstone)),
            }
        }
        // These come last, so that the values stay consecutive when tombstones are collected.
        for (key, tombstone) in deleted {
            if self.has_room_for_tombstone(&key, limits) {
                self.bury(now, &key, tombstone);
            }
        }
        self.map.bind_together(from, self.version);
    }

    /// Expires one entry that is due. Call this until it returns `None`.
    ///
    /// The entry becomes a tombstone with a new version. The usual exchange of entries then
    /// corrects members whose clock is slow, or that never received the entry. A transient entry
    /// just disappears.
    pub fn expire_next(&mut self, now: Instant) -> Option<Change> {
        let (key, old) = self.map.expire_next(now)?;
        if !is_transient(&key) {
            self.bury(now, &key, Content::Expired);
        }
        Change::expiry(key, old)
    }

    /// Drops the tombstones made at or before `before`. The highest of their versions becomes the
    /// GC version.
    pub fn collect(&mut self, before: Instant) {
        let old_gc_version = self.gc_version;
        while let Some((made, version)) = self.tombstones.front() {
            if *made > before {
                break;
            }
            self.gc_version = *version;
            self.tombstones.pop_front();
        }
        self.map.drop_tombstones(old_gc_version, self.gc_version);
    }

    /// Drops the older half of the tombstones, to make room for new keys. Returns whether there
    /// were any.
    pub fn collect_half(&mut self) -> bool {
        let middle = self.tombstones.len() / 2;
        let Some(&(made, _)) = self.tombstones.get(middle) else { return false };
        self.collect(made);
        true
    }

    /// Whether one more entry would exceed the space for keys and tombstones. Tombstones may take
    /// as much space as the keys.
    pub fn is_full_with(&self, key: &str, value_bytes: usize, limits: &Limits) -> bool {
        let held = self.map.get(key);
        self.map.size_with(key, held, value_bytes).exceeds_maps(2, limits)
    }

    /// When the oldest tombstone was made.
    pub fn oldest_tombstone(&self) -> Option<Instant> {
        self.tombstones.front().map(|(made, _)| *made)
    }

    fn has_room_for_tombstone(&self, key: &str, limits: &Limits) -> bool {
        key.len() <= MAX_KEY_BYTES && !self.is_full_with(key, 0, limits)
    }

    /// Writes a tombstone, and returns its version.
    fn bury(&mut self, now: Instant, key: &Key, content: Content) -> u64 {
        let version = self.write(key, content, None);
        self.tombstones.push_back((now, version));
        // Repeatedly setting and deleting a key leaves outdated items in this list, so prune them
        // once they are in the majority.
        if self.tombstones.len() > 2 * self.map.len() + 16 {
            self.tombstones.retain(|(_, version)| self.map.at(*version).is_some());
        }
        version
    }

    fn write(&mut self, key: &Key, content: Content, deadline: Option<Instant>) -> u64 {
        // With one write per nanosecond, this takes 584 years to saturate.
        self.version = self.version.saturating_add(1);
        self.map.insert(key, Entry::new(self.version, content, deadline));
        self.version
    }
}
