//! Checks this node's copy of a map against another member's record of it. The versions reveal
//! missing entries, and the checksum reveals forged ones.
//!
//! This catches accidents and naive forgeries. The checksum is only 32 bits long, so a determined
//! member can craft a collision.

use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};
use crate::protocol::logging::debug;
use crate::protocol::membership::maps::{change_copy, is_short_of_memory};
use crate::protocol::path::Sender;
use crate::protocol::state::{Progress, Record};

/// The largest burst of repairs, and of questions. After that, one of each is allowed per interval.
const BURST: u32 = 4;

/// Finds and repairs differences between two copies of a map.
#[derive(Debug, Default)]
pub(super) struct Checksums {
    /// Limits how often a map is fetched again because it differs from the owner's.
    repairs: Limiter,
    /// Limits how often a record is sent to its owner for correction.
    questions: Limiter,
}

impl Checksums {
    /// Compares this node's copy of a map with a record of it, and fetches what is missing.
    /// `is_recent` tells whether other members may be missing the same entries.
    pub(super) fn check(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        record: &Record,
        is_recent: bool,
    ) {
        let owner = record.peer;
        let progress = record.progress;
        let Some(member) = cx.members.of_generation(owner, progress.generation) else { return };
        let mine = member.record(owner);
        let mut is_missing = mine.progress.is_behind(&progress);
        let are_sums_comparable = mine.progress == progress && record.sum.is_some();
        if progress.gc_version > mine.progress.gc_version {
            self.adopt_gc_version(cx, &mine, record);
        } else if are_sums_comparable && mine.sum != record.sum {
            is_missing |= self.repair(cx, sender, record);
        }
        if is_missing {
            let source = cx.source(sender);
            cx.notify(Notice::MissingEntries { owner, progress, source, is_recent });
        }
    }

    /// Fetches maps again if there is room now for entries that were skipped. This can't wait for a
    /// checksum, because a copy of a busy map is rarely at the same version as a record of it.
    pub(super) fn retry_skipped(&mut self, cx: &mut Context) {
        for owner in cx.members.over_limit().collect::<Vec<_>>() {
            let Some(member) = cx.members.get(owner) else { continue };
            let limits = &cx.config.limits;
            let has_memory = |bytes| !is_short_of_memory(&cx.members, limits, bytes);
            if !member.has_room_for_skipped(limits, has_memory)
                || !self.repairs.allows(cx.now, cx.config.interval, BURST)
            {
                continue;
            }
            let max_version = member.progress().max_version.max(member.map().owner_version);
            let progress = Progress { max_version, ..member.progress() };
            debug!(
                cx,
                Replication,
                "fetching the map of {} again, because there is room now for skipped entries",
                cx.members.label(owner)
            );
            change_copy(cx, owner, |copy, _| copy.refetch(max_version));
            let source = cx.path_to(owner);
            cx.notify(Notice::MissingEntries { owner, progress, source, is_recent: false });
        }
    }

    fn adopt_gc_version(&mut self, cx: &mut Context, mine: &Record, theirs: &Record) {
        let progress = theirs.progress;
        change_copy(cx, theirs.peer, |copy, _| {
            copy.adopt_gc_version(progress.generation, progress.gc_version);
        });
        // A forged GC version leaves the sender's copy stuck in transfer, which only the owner can
        // fix.
        let may_be_forged =
            progress.in_transfer() && progress.gc_version > mine.progress.max_version;
        if may_be_forged && mine.sum.is_some() {
            self.ask_owner(cx, *theirs);
        }
    }

    /// Handles a record with the same versions as this node's copy, but a different checksum.
    /// Returns whether the map has to be fetched again.
    fn repair(&mut self, cx: &mut Context, sender: &Sender, theirs: &Record) -> bool {
        let owner = theirs.peer;
        let version = theirs.progress.max_version;
        let Some(member) = cx.members.get(owner) else { return false };
        if theirs.sum == Some(member.map().sum()) {
            // This copy has every entry, so the version it was waiting for may have been forged.
            change_copy(cx, owner, |copy, changed| copy.complete(changed));
            return false;
        }
        if !member.may_refetch(|bytes| !is_short_of_memory(&cx.members, &cx.config.limits, bytes)) {
            return false;
        }
        let awaited_version = member.map().owner_version;
        if sender.peer != owner || awaited_version > version {
            // Only the owner knows which copy is right, and whether it has ever reached the version
            // that this copy is waiting for.
            let mut mine = member.record(owner);
            mine.progress.max_version = version.max(awaited_version);
            self.ask_owner(cx, mine);
            return false;
        }
        if !self.repairs.allows(cx.now, cx.config.interval, BURST) {
            return false;
        }
        change_copy(cx, owner, |copy, _| copy.refetch(version));
        true
    }

    /// Sends a questionable record to its owner, which replies with a correction if it is wrong.
    fn ask_owner(&mut self, cx: &mut Context, record: Record) {
        if self.questions.allows(cx.now, cx.config.interval, BURST) {
            cx.send_records(&cx.path_to(record.peer), &[record]);
        }
    }
}
