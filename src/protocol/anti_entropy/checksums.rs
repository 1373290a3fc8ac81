//! Compares the copy of a map with a record of it. Versions reveal missing entries, and the
//! checksum reveals forged ones.

use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};
use crate::protocol::maps::{change_copy, is_short_of_memory};
use crate::protocol::path::Sender;
use crate::protocol::state::Record;

/// The most repairs and questions at once. One more of each is allowed in each interval.
const BURST: u32 = 4;

/// Finds and repairs differences between two copies of a map.
#[derive(Debug, Default)]
pub(super) struct Checksums {
    /// Maps that are fetched again, because they differ from those of their owners.
    repairs: Limiter,
    /// Records that are sent to their owners, which correct them.
    questions: Limiter,
}

impl Checksums {
    /// `is_recent` if other members may lack the same entries as this node.
    pub(super) fn check(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        record: &Record,
        is_recent: bool,
    ) {
        let (owner, progress, interval) = (record.peer, record.progress, cx.config.interval);
        let Some(member) = cx.members.of_generation(owner, progress.generation) else { return };
        let (mut mine, expected) = (member.record(owner), member.map().owner_version);
        let mut is_missing = mine.progress.is_behind(&progress);
        let mut question = None;
        if progress.gc_version > mine.progress.gc_version {
            // A forged GC version keeps the sender's copy in transfer. Only the owner can end that.
            let is_beyond =
                progress.in_transfer() && progress.gc_version > mine.progress.max_version;
            question = (is_beyond && mine.sum.is_some()).then_some(*record);
            change_copy(cx, owner, |copy, _| {
                copy.adopt_gc_version(progress.generation, progress.gc_version)
            });
        } else if mine.progress != progress || record.sum.is_none() || mine.sum == record.sum {
            // The checksums cannot be compared, or are equal.
        } else if record.sum == Some(member.map().sum()) {
            // This copy has all entries. It may have waited for a version that was forged.
            change_copy(cx, owner, |copy, changed| copy.complete(changed));
        } else if member.may_refetch(|bytes| !is_short_of_memory(cx, bytes)) {
            if sender.peer != owner || expected > progress.max_version {
                // Only the owner knows which copy is right, and whether it has ever reached the
                // version that this one waits for. It answers with its own record.
                mine.progress.max_version = progress.max_version.max(expected);
                question = Some(mine);
            } else if self.repairs.allows(cx.now, interval, BURST) {
                change_copy(cx, owner, |copy, _| copy.refetch(progress.max_version));
                is_missing = true;
            }
        }
        if question.is_some() && self.questions.allows(cx.now, interval, BURST) {
            cx.send_records(&cx.path_to(owner), question.as_slice());
        }
        if is_missing {
            let source = cx.source(sender);
            cx.notify(Notice::MissingEntries { owner, progress, source, is_recent });
        }
    }
}
