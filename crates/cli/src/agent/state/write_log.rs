//! Logs which shared keys the agent's clients change. Values may be secret, so they stay out.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::agent::state::quota::Client;

/// The number of lines that can be logged at once.
const BURST: u32 = 100;
/// After a burst, this is the time between lines.
const PERIOD: Duration = Duration::from_secs(1);

/// Each kind of write has its own budget, so that a busy writer or an import can't hide a deletion,
/// and keys with a TTL can't hide a change to a setting.
#[derive(Default)]
pub struct WriteLog(Mutex<BTreeMap<(&'static str, Lifetime), Budget>>);

/// Whether a write concerns a value without a TTL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lifetime {
    Lasting,
    Fleeting,
}

/// A token bucket.
struct Budget {
    full_at: Instant,
    skipped: u64,
}

impl WriteLog {
    /// `verb` is in the past tense. The note still says who the client was once its process is gone.
    pub fn record(
        &self,
        client: Client,
        verb: &'static str,
        key: &str,
        lifetime: Lifetime,
        note: Option<&str>,
    ) {
        let now = Instant::now();
        let mut budgets = self.0.lock();
        if budgets.entry((verb, lifetime)).or_insert(Budget { full_at: now, skipped: 0 }).spend(now)
        {
            drop(budgets);
            self.report_skipped();
            let note = note.map(|note| format!(" with the note {note:?}")).unwrap_or_default();
            log::info!("{client} {verb} the shared key {key:?}{note}");
        }
    }

    pub fn report_skipped(&self) {
        for ((verb, _), budget) in self.0.lock().iter_mut().filter(|(_, it)| it.skipped > 0) {
            let count = std::mem::take(&mut budget.skipped);
            log::info!("clients {verb} {count} more shared keys, which were too many to log");
        }
    }
}

impl Budget {
    fn spend(&mut self, now: Instant) -> bool {
        let full_at = self.full_at.max(now) + PERIOD;
        if full_at > now + PERIOD * BURST {
            self.skipped += 1;
            return false;
        }
        self.full_at = full_at;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_followed_by_one_line_a_second() {
        let start = Instant::now();
        let mut budget = Budget { full_at: start, skipped: 0 };
        let lines = [0, 1, 3_600]
            .map(|second| (0..200).filter(|_| budget.spend(start + PERIOD * second)).count());
        assert_eq!((lines, budget.skipped), ([100, 1, 100], 399));
    }
}
