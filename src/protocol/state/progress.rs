//! Tracks how up to date a copy of a map is, and decides which deltas one copy can offer another.
//! This implements the ordering rule (van Renesse et al. 2008, section 3.1) and the rules for
//! collected tombstones. [`Replica::apply`](crate::protocol::state::Replica::apply) is the
//! receiving side.

use std::time::Duration;

use crate::protocol::state::entry::{Content, Entry};
use crate::protocol::state::map::Map;
use crate::value::Key;

/// How up to date a copy of a map is (van Renesse et al. 2008, section 3). Every member record
/// includes this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Progress {
    /// The owner's generation, or 0 if there is no copy.
    pub generation: u64,
    /// The copy has all entries up to this version. While `max_version < gc_version`, the whole map
    /// is being transferred.
    pub max_version: u64,
    /// The GC version: the owner has dropped the tombstones up to this version. A copy with a
    /// lower `max_version` may have missed deletions, so it needs the whole map.
    pub gc_version: u64,
}

impl Progress {
    /// Whether the whole map is being transferred, because deletions up to the GC version may have
    /// been missed.
    pub fn in_transfer(&self) -> bool {
        self.max_version < self.gc_version
    }

    /// The version after which an answer to `asker` starts. `None` if this copy has nothing to
    /// offer. These rules keep deleted keys from coming back:
    ///
    /// 1. Both sides state their `max_version` and `gc_version`, and both numbers matter.
    /// 2. The whole map is sent, from version 0, only if the asker's `max_version` *and*
    ///    `gc_version` are below this `gc_version`. An asker that has adopted the `gc_version` is
    ///    in the middle of the transfer, and continues from its `max_version`.
    /// 3. An asker in transfer is served only by a copy whose `max_version` has reached the asker's
    ///    `gc_version`. [`Replica::apply`](crate::protocol::state::Replica::apply) checks this too.
    /// 4. A copy in transfer offers nothing, because it does not know which keys were deleted.
    pub fn answer_from(&self, asker: &Progress) -> Option<u64> {
        if self.in_transfer() || asker.generation > self.generation {
            return None;
        }
        if asker.generation < self.generation {
            return (self.max_version > 0).then_some(0);
        }
        if asker.in_transfer() && self.max_version < asker.gc_version {
            return None;
        }
        if asker.needs_whole_map(self.gc_version) {
            return Some(0);
        }
        (self.max_version > asker.max_version).then_some(asker.max_version)
    }

    /// Whether this copy may have missed deletions up to `gc_version`, and hasn't begun the
    /// transfer that makes up for them (rule 2 of [`Progress::answer_from`]).
    pub(super) fn needs_whole_map(&self, gc_version: u64) -> bool {
        self.max_version < gc_version && self.gc_version < gc_version
    }

    /// Whether a copy with the progress `other` has anything that this one is missing.
    pub fn is_behind(&self, other: &Progress) -> bool {
        other.answer_from(self).is_some()
    }
}

/// The head of a delta, which contains one owner's entries with versions in (from, to]. Only
/// transient ones may be omitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Delta {
    /// The owner's generation.
    pub generation: u64,
    /// The delta applies only to a copy that has all entries up to this version.
    pub from: u64,
    /// After applying the delta, the copy has all entries up to this version.
    pub to: u64,
    /// The sender's GC version, or the asker's if that is higher and the sender has reached it.
    pub gc_version: u64,
    /// A version that the owner is known to have reached. If it is above `to`, there are more
    /// entries to request. Until they arrive, keys may be missing, because the owner has
    /// overwritten their earlier entries.
    pub owner_version: u64,
    /// Whether [transient](crate::protocol::state::is_transient) entries may have been left out.
    pub omits_transient: bool,
    /// Whether it contains a rare change, which should be passed on at once.
    pub is_rare: bool,
}

impl Delta {
    /// The progress that the owner is known to have reached.
    pub fn owner_progress(&self) -> Progress {
        Progress { max_version: self.owner_version, ..self.progress() }
    }

    /// The progress of a copy after this delta.
    pub fn progress(&self) -> Progress {
        Progress { generation: self.generation, max_version: self.to, gc_version: self.gc_version }
    }
}

/// An entry in a delta.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeltaEntry {
    /// The key.
    pub key: Key,
    /// The version.
    pub version: u64,
    /// The value or tombstone.
    pub content: Content,
    /// The remaining TTL, if there is one.
    pub ttl: Option<Duration>,
    /// Whether the entry with the next version belongs to the same update.
    pub continues: bool,
}

/// The result of [`Progress::offer`].
#[derive(Clone, Copy, Debug)]
pub struct Offer {
    /// The head of the delta.
    pub delta: Delta,
    /// The version of the first entry that did not fit.
    pub cut: Option<u64>,
}

impl Progress {
    /// The version that this copy has reached as far as `delta` is concerned. That is 0 if the
    /// delta belongs to a full transfer that hasn't started here.
    pub fn start_for(&self, delta: &Delta) -> u64 {
        if self.needs_whole_map(delta.gc_version) { 0 } else { self.max_version }
    }

    /// Like [`Progress::answer_from`], for a copy that can only serve versions up to `last`.
    pub fn answer_up_to(&self, last: u64, asker: &Progress) -> Option<u64> {
        Progress { max_version: last, ..*self }.answer_from(asker)
    }

    /// Builds the delta for `asker` from `map`, the copy that this progress describes. `put`
    /// receives the entries in version order, and returns `false` when one doesn't fit. The delta
    /// has to stop there, even if a later entry would fit: this is the ordering rule (section 3.1).
    ///
    /// `last` is the highest version that can be served. It is below `max_version` only if an entry
    /// was over a limit here.
    pub fn offer(
        &self,
        map: &Map,
        last: u64,
        asker: &Progress,
        mut put: impl FnMut(&Key, &Entry) -> bool,
    ) -> Option<Offer> {
        let from = self.answer_up_to(last, asker)?;
        let owner_version = last.max(map.owner_version);
        // Rule 3: this copy has reached the asker's GC version, and the asker will ignore the delta
        // unless it says so.
        let same_generation = asker.generation == self.generation;
        let gc_version =
            if same_generation { self.gc_version.max(asker.gc_version) } else { self.gc_version };
        let generation = self.generation;
        let mut delta =
            Delta { generation, from, to: from, gc_version, owner_version, ..Delta::default() };
        for (key, entry) in map.after(from) {
            if entry.version > last {
                break;
            }
            if !put(key, entry) {
                return Some(Offer { delta, cut: Some(entry.version) });
            }
            delta.to = entry.version;
        }
        delta.to = last;
        Some(Offer { delta, cut: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(max_version: u64, gc_version: u64) -> Progress {
        Progress { generation: 1, max_version, gc_version }
    }

    #[test]
    fn answer_starts_after_the_last_version_of_the_asker() {
        assert_eq!(at(10, 0).answer_from(&at(4, 0)), Some(4));
        assert_eq!(at(10, 0).answer_from(&at(10, 0)), None);
        assert_eq!(at(10, 0).answer_from(&at(11, 0)), None);
        assert_eq!(
            at(10, 0).answer_from(&Progress::default()),
            Some(0),
            "a new peer is fetched from version 0"
        );
    }

    #[test]
    fn generations_come_before_versions() {
        let old = Progress { generation: 1, max_version: 99, gc_version: 50 };
        let new = Progress { generation: 2, max_version: 3, gc_version: 0 };
        assert_eq!(new.answer_from(&old), Some(0));
        assert_eq!(old.answer_from(&new), None);
    }

    #[test]
    fn whole_map_is_sent_only_below_the_gc_version() {
        assert_eq!(at(60, 50).answer_from(&at(40, 0)), Some(0));
        assert_eq!(at(60, 50).answer_from(&at(50, 0)), Some(50));
        assert_eq!(at(60, 50).answer_from(&at(7, 50)), Some(7), "has adopted the GC version");
        assert_eq!(
            at(60, 50).answer_from(&at(0, 40)),
            Some(0),
            "in transfer to an older GC version: starts again"
        );
    }

    #[test]
    fn delta_has_the_higher_gc_version_of_both_sides() {
        let map = Map::default();
        let gc_version = |asker: Progress| {
            at(60, 20).offer(&map, 60, &asker, |_, _| true).map(|offer| offer.delta.gc_version)
        };
        assert_eq!(gc_version(at(30, 10)), Some(20));
        assert_eq!(gc_version(at(30, 50)), Some(50));
        assert_eq!(gc_version(at(30, 70)), None);
        assert_eq!(
            gc_version(Progress { generation: 0, max_version: 99, gc_version: 50 }),
            Some(20),
            "a GC version of another generation"
        );
    }

    #[test]
    fn copy_in_transfer_is_served_only_from_beyond_its_gc_version() {
        assert_eq!(at(45, 0).answer_from(&at(7, 50)), None);
        assert_eq!(at(50, 0).answer_from(&at(7, 50)), Some(7));
        assert_eq!(at(20, 50).answer_from(&at(7, 0)), None, "in transfer itself");
    }
}
