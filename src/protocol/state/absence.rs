//! Tells whether a saved table has missed deletions that other tables have since forgotten.
//!
//! All times are in microseconds since 1970.

use crate::protocol::state::sorted::SortedMap;
use crate::value::Key;

/// After a shorter time, a key that the others lack is more likely to be one that they have missed.
const LONG_ABSENCE: u64 = 10 * 24 * 3600 * 1_000_000;

/// A long time in which a table that came from a disk has seen no writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Absence {
    /// The latest write on the disk.
    pub(crate) from: u64,
    /// When the table was loaded.
    pub(crate) until: u64,
}

impl Absence {
    pub(super) fn if_long(from: u64, until: u64) -> Option<Absence> {
        (until.saturating_sub(from) >= LONG_ABSENCE).then_some(Absence { from, until })
    }

    /// Whether a table with this [horizon](History::horizon) only remembers deletions that are
    /// later than the saved ones, so that those in between may be in neither table.
    pub(crate) fn leaves_gap_before(self, horizon: u64) -> bool {
        self.from < horizon && horizon < self.until
    }
}

/// Which deletions a table may not know of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The oldest deletion that it remembers, if it may have forgotten earlier ones.
    pub(crate) horizon: Option<u64>,
    pub(crate) absence: Option<Absence>,
}

/// A check of a table's old values against the peers that have forgotten what it has missed.
#[derive(Debug)]
pub(super) struct Audit {
    /// Values that were written before this time are in doubt.
    pub(super) horizon: u64,
    /// The keys that such a peer still has.
    pub(super) confirmed: SortedMap<Key, ()>,
}
