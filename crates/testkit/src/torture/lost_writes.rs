//! Checks that a write is only reported as lost if there was a conflict.
//!
//! What each writer had seen comes from its table before the write, not from the record.

use std::time::UNIX_EPOCH;

use grapevine_cluster::support::PastChange;

use crate::checker::Rule;
use crate::torture::coverage::Operation;
use crate::torture::run::Run;
use crate::torture::shared_keys::{Content, Write};

impl Run<'_> {
    /// Checks a process's counter, and the pairs of writes that its history marks as conflicts.
    pub(super) fn check_lost_writes(&mut self, id: usize) {
        let process = &self.processes[id];
        let Some(user) = &process.shared else { return };
        let mut problem = None;
        for key in self.shared_keys() {
            let changes = user.handle.history(&key).map(|it| it.changes).unwrap_or_default();
            let writes_of = |change| {
                self.writes.iter().filter(|it| it.key == key && it.is_behind(change)).collect()
            };
            for pair in changes.windows(2).filter(|pair| pair[0].lost) {
                let losers: Vec<&Write> = writes_of(&pair[0]);
                let winners: Vec<&Write> = writes_of(&pair[1]);
                if !losers.iter().any(|loser| winners.iter().any(|it| loser.has_lost_to(it))) {
                    problem = Some(format!("{key:.9} had no conflict at {}", pair[0].version));
                }
            }
        }
        let name = process.node.name().to_string();
        let is_own = |write: &&Write| write.rank.as_ref().is_some_and(|rank| rank.2 == name);
        let has_lost = |write: &&Write| self.writes.iter().any(|it| write.has_lost_to(it));
        let reported = process.node.stats().shared_writes_lost as usize;
        let lost = self.writes.iter().filter(is_own).filter(has_lost).take(reported).count();
        if lost < reported {
            problem = Some(format!("it reports {reported} lost writes, but has {lost}"));
        }
        if reported > 0 {
            self.count(Operation::ReportLostWrite);
        }
        self.check(Rule::OnlyConflictsAreReported, id, problem);
    }
}

impl Write {
    fn is_behind(&self, change: &PastChange) -> bool {
        let time = change.written.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let Some((_, written, writer)) = &self.rank else { return false };
        u128::from(*written) == time && change.writer == writer.as_str()
    }

    /// Whether the other write beats this one without having seen it, and has another effect.
    fn has_lost_to(&self, other: &Write) -> bool {
        let contents = [self.content, other.content];
        let has_ttl = |content: &Content| matches!(content, Content::Value { ttl: Some(_), .. });
        self.key == other.key
            && other.replaced < self.rank
            && self.rank < other.rank
            && !contents.iter().any(has_ttl)
            && !matches!(contents, [Content::Tombstone, Content::Tombstone])
    }
}
