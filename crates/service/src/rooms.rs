//! How the routes' share of the table is divided, so that no kind of entry can crowd out another.
//!
//! The rooms add up to 8,192 places of 1 KiB. Members that write at the same time can exceed a room
//! together, and a saved table may be fuller, so a room only decides whether to add an entry.

use grapevine_cluster::SharedEntry;

/// The places for the patterns that hide one action, and have the same keys.
pub(crate) const QUOTA: usize = 1_024;
const PLACE_BYTES: usize = 1_024;
/// Covers the table's overhead for a key, and a note.
const OVERHEAD_BYTES: usize = 400;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Room {
    Records,
    /// The records that only hold for one member.
    MemberRecords,
    Retirements,
    Drains,
}

impl Room {
    pub(crate) const ALL: [Room; 4] =
        [Room::Records, Room::MemberRecords, Room::Retirements, Room::Drains];

    pub(crate) const fn places(self) -> usize {
        match self {
            Room::Records | Room::MemberRecords => 3_072,
            Room::Retirements | Room::Drains => 1_024,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Room::Records => "records",
            Room::MemberRecords => "member_records",
            Room::Retirements => "retirements",
            Room::Drains => "drains",
        }
    }
}

/// Returns how many places an entry takes. Only a very long pattern needs more than one.
pub(crate) fn places_of(entry: &SharedEntry) -> usize {
    (entry.key.len() + entry.value.as_msgpack().len() + OVERHEAD_BYTES).div_ceil(PLACE_BYTES)
}
