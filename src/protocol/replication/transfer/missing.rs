//! The data that is known to be missing, and waits for a transfer.

use crate::instant::Instant;
use crate::protocol::path::Path;
use crate::protocol::state::{Awaited, AwaitedValues, Progress, ValueKind};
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
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingValues {
    /// The member that announced the latest of them first. It knew of that one before this node
    /// did, so following the sources rarely leads in a circle, and their promises are worth a wait.
    /// A referral replaces it, and so does the owner while it is sending a value.
    pub(super) source: Path,
    /// The bytes of values with a TTL that have been requested ahead of the others.
    pub(super) lead: usize,
    /// When values started waiting to be requested.
    pub(super) since: Option<Instant>,
}

impl MissingValues {
    /// Chooses the next value to fetch among those that `may_begin`, and whose kind isn't
    /// `waiting`. The one that expires first goes first, but a transient one has to outlast
    /// `earliest_arrival`.
    pub(super) fn next<'a>(
        &mut self,
        values: &'a AwaitedValues,
        waiting: &[ValueKind],
        earliest_arrival: Instant,
        may_begin: &dyn Fn(&Key, &Awaited) -> bool,
    ) -> Option<(&'a Key, &'a Awaited)> {
        let may_begin = |(key, awaited): &(&Key, &Awaited)| may_begin(key, awaited);
        let first_of = |kind| match kind {
            _ if waiting.contains(&kind) => None,
            ValueKind::Transient => values.by_deadline(kind, earliest_arrival).find(may_begin),
            ValueKind::Expiring => values.by_deadline(kind, Instant::ZERO).find(may_begin),
            ValueKind::Permanent => values.by_age(kind, 0).find(may_begin),
        };
        let expiring = first_of(ValueKind::Expiring);
        let with_ttl = first_of(ValueKind::Transient).into_iter().chain(expiring);
        let urgent = with_ttl.min_by_key(|(_, it)| (it.entry.deadline, it.entry.version));
        if let Some((_, awaited)) = urgent
            && self.lead < EXPIRING_LEAD
        {
            self.lead = self.lead.saturating_add(awaited.entry.value_id().size);
            return urgent;
        }
        let lasting = first_of(ValueKind::Permanent).into_iter().chain(expiring);
        let oldest = lasting.min_by_key(|(_, awaited)| awaited.after);
        if oldest.is_some() {
            self.lead = 0;
        }
        oldest.or(urgent)
    }
}
