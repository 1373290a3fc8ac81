//! Transient entries: short-lived entries that only matter to the members who are there at the
//! time. Topics keep their messages in them.
//!
//! They share their map's versions and spread like any other entry, but they aren't part of its
//! state. They don't count toward the checksum, they expire without a tombstone, and a delta may
//! omit them. That lets a newcomer skip them, and lets the lasting entries overtake them on a link
//! that can't carry both.
//!
//! A separate stream for messages would need its own rumors, transfers and repair. The price of
//! keeping them in the map is that its checksum can't cover them, which is why their TTL is short.

use std::time::Duration;

use crate::instant::Instant;
use crate::value::{COUNT_KEY, MESSAGE_PREFIX};

/// The longest TTL of a transient entry.
pub(crate) const TRANSIENT_TTL: Duration = Duration::from_secs(60);

/// Whether the entries for this key are transient.
pub fn is_transient(key: &str) -> bool {
    key.starts_with(MESSAGE_PREFIX) && key != COUNT_KEY
}

/// When to remove a value, which can't be read after its `deadline` in any case. Transient ones go
/// together once a second, or each would wake a thread on every member.
pub(super) fn removal_time(key: &str, deadline: Instant) -> Instant {
    if !is_transient(key) {
        return deadline;
    }
    Instant::ZERO + Duration::from_secs(deadline.as_micros().div_ceil(1_000_000))
}

/// The transient entries that a copy lacks, although it has reached their versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Omitted {
    /// This node didn't want the ones up to this version.
    pub declined_up_to: u64,
    /// This node has yet to fetch the ones after this version.
    pub missing_after: Option<u64>,
    /// When all of them will have expired, which makes the copy complete again.
    pub expires: Instant,
}
