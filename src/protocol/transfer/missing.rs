//! The data that is known to be missing, and waits for a transfer.

use crate::instant::Instant;
use crate::protocol::path::Path;
use crate::protocol::state::{Awaited, Map, Progress};
use crate::protocol::transfer::value::Kind;
use crate::value::Key;

/// This many bytes of values with a TTL may go ahead of each of their owner's other values.
const EXPIRING_LEAD: usize = 256 << 10;

/// A map with missing entries that haven't been requested yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingEntries {
    pub(super) source: Path,
    /// The source's progress.
    pub(super) progress: Progress,
    pub(super) is_recent: bool,
    pub(super) since: Instant,
}

impl MissingEntries {
    /// Whether both can be fetched with one request.
    pub(super) fn is_like(&self, other: &MissingEntries) -> bool {
        self.source.to == other.source.to && self.is_recent == other.is_recent
    }
}

/// A map with large values that have not arrived.
#[derive(Debug)]
pub(super) struct MissingValues {
    /// The member that announced the latest of them first. It knew of that one before this node
    /// did, so following the sources rarely leads in a circle, and their promises are worth a wait.
    /// A referral replaces it, and so does the owner while it is sending a value.
    pub(super) source: Path,
    /// The key that was requested last. Keys take turns too.
    pub(super) last: Key,
    /// The bytes of values with a TTL that have been requested since then.
    pub(super) lead: usize,
    /// When values started waiting to be requested.
    pub(super) since: Option<Instant>,
}

impl MissingValues {
    /// Chooses the next value to fetch among those that `may_begin`. The one that expires first
    /// goes first.
    pub(super) fn next<'a>(
        &mut self,
        map: &'a Map,
        may_begin: &dyn Fn(&Key, &Awaited) -> bool,
    ) -> Option<(&'a Key, &'a Awaited)> {
        let expiring = map.awaited_after("").filter(|(_, it)| it.entry.deadline.is_some());
        let expiring = expiring.filter(|(key, awaited)| may_begin(key, awaited));
        let first = expiring.min_by_key(|(_, it)| (it.entry.deadline, it.entry.version));
        if let Some((_, awaited)) = first
            && self.lead < EXPIRING_LEAD
        {
            self.lead = self.lead.saturating_add(awaited.entry.value_id().size);
            return first;
        }
        let has_turn = |(key, awaited): &(&Key, &Awaited)| {
            Kind::of(key, awaited) != Kind::Transient && may_begin(key, awaited)
        };
        let next = map.awaited_after(&self.last).find(has_turn);
        if let Some((key, _)) = next {
            self.last = key.clone();
            self.lead = 0;
        }
        next.or(first)
    }
}
