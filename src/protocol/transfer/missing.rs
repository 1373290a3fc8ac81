//! The data that is known to be missing, and waits for a transfer.

use crate::instant::Instant;
use crate::protocol::path::Path;
use crate::protocol::state::{Awaited, Map, Progress, is_transient};
use crate::value::Key;

/// This many bytes of transient values may go ahead of each of their owner's other values.
const TRANSIENT_LEAD: usize = 256 << 10;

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
    pub(super) source: Path,
    /// The key that was requested last. Keys take turns too.
    pub(super) last: Key,
    /// The bytes of transient values that have been requested since then.
    pub(super) lead: usize,
    /// When values started waiting to be requested.
    pub(super) since: Option<Instant>,
}

/// The kinds of values that may begin. A value waits only behind those of its own kind.
#[derive(Clone, Copy)]
pub(super) struct Kinds {
    pub(super) transient: bool,
    pub(super) lasting: bool,
}

impl MissingValues {
    /// Chooses the next value to fetch. Transient values go first, oldest first, unless they would
    /// expire before their `arrival`.
    pub(super) fn next<'a>(
        &mut self,
        map: &'a Map,
        kinds: Kinds,
        arrival: &dyn Fn(&Awaited) -> Instant,
        is_running: &dyn Fn(&Key) -> bool,
    ) -> Option<(&'a Key, &'a Awaited)> {
        let transient = map.awaited_transient(Instant::ZERO).take_while(|_| kinds.transient);
        let transient = transient.filter(|(key, awaited)| {
            awaited.entry.deadline > Some(arrival(awaited)) && !is_running(key)
        });
        let oldest = transient.min_by_key(|(_, awaited)| awaited.entry.version);
        let is_lasting = |(key, _): &(&Key, _)| !is_transient(key) && !is_running(key);
        let lasting =
            || map.awaited_after(&self.last).take_while(|_| kinds.lasting).find(is_lasting);
        let (key, awaited) =
            oldest.filter(|_| self.lead < TRANSIENT_LEAD).or_else(lasting).or(oldest)?;
        if is_transient(key) {
            self.lead = self.lead.saturating_add(awaited.entry.value_id().size);
        } else {
            self.last = key.clone();
            self.lead = 0;
        }
        Some((key, awaited))
    }
}
