//! Counts calls by pattern, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::lock::{Mutex, MutexGuard};
use crate::pattern::Pattern;
use crate::stats::{PatternStats, read};
use crate::sync::AtomicU64;

const MAX_PATTERNS: usize = 1_500;
/// Keeps the metrics of 1,000 patterns under 1 MB, in which each pattern appears seven times.
const MAX_TEXT_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Meters(Mutex<Table>);

/// One pattern's counters.
pub(crate) struct Meter {
    ended: Mutex<PatternStats>,
    pub(crate) calls_in_progress: AtomicU64,
    pub(crate) requests_in_progress: AtomicU64,
}

/// How much of the room for patterns is taken.
#[derive(Default)]
pub(crate) struct Usage {
    patterns: usize,
    text_bytes: usize,
}

/// How a pattern without a provider ranks when room is needed. The lowest goes first, so that jobs
/// can't push out a service, or an outage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Gone {
    /// Whether a call has found it absent.
    is_missed: bool,
    /// For how long it was on offer.
    lifetime: Duration,
}

#[derive(Default)]
struct Table {
    meters: BTreeMap<Pattern, Entry>,
    /// A pattern that has a provider is never dropped.
    droppable: BTreeSet<(Gone, Pattern)>,
    usage: Usage,
}

struct Entry {
    meter: Arc<Meter>,
    gone: Option<Gone>,
}

impl Meter {
    /// Returns the counters of the calls that have ended.
    pub(crate) fn ended(&self) -> MutexGuard<'_, PatternStats> {
        self.ended.lock()
    }
}

impl Usage {
    /// Makes a pattern count, and returns `false` if there is no room for it.
    pub(crate) fn add(&mut self, pattern: &Pattern) -> bool {
        let text_bytes = self.text_bytes + pattern.to_string().len();
        if self.patterns >= MAX_PATTERNS || text_bytes > MAX_TEXT_BYTES {
            return false;
        }
        *self = Usage { patterns: self.patterns + 1, text_bytes };
        true
    }

    fn remove(&mut self, pattern: &Pattern) {
        self.patterns -= 1;
        self.text_bytes -= pattern.to_string().len();
    }
}

impl Gone {
    pub(crate) fn after(lifetime: Duration) -> Gone {
        Gone { is_missed: false, lifetime }
    }
}

impl Meters {
    pub(crate) fn get(&self, pattern: &Pattern) -> Option<Arc<Meter>> {
        self.0.lock().meters.get(pattern).map(|entry| entry.meter.clone())
    }

    /// Gives a pattern a meter, if there is room or another can be dropped.
    pub(crate) fn open(&self, pattern: &Pattern, gone: Option<Gone>) -> Option<Arc<Meter>> {
        let mut table = self.0.lock();
        if let Some(entry) = table.meters.get(pattern) {
            return Some(entry.meter.clone());
        }
        while !table.usage.add(pattern) {
            let (_, dropped) = table.droppable.pop_first()?;
            table.meters.remove(&dropped);
            table.usage.remove(&dropped);
        }
        let meter = Arc::new(Meter {
            ended: Mutex::new(PatternStats::new(pattern.clone())),
            calls_in_progress: AtomicU64::new(0),
            requests_in_progress: AtomicU64::new(0),
        });
        table.meters.insert(pattern.clone(), Entry { meter: meter.clone(), gone: None });
        table.set_gone(pattern, gone);
        Some(meter)
    }

    /// Notes that a call has found a pattern absent.
    pub(crate) fn set_missed(&self, pattern: &Pattern) {
        let mut table = self.0.lock();
        let gone = table.meters.get(pattern).and_then(|entry| entry.gone);
        table.set_gone(pattern, gone.map(|gone| Gone { is_missed: true, ..gone }));
    }

    /// Notes that a pattern has lost its last provider, or with `None`, that it has one.
    pub(crate) fn set_gone(&self, pattern: &Pattern, gone: Option<Gone>) {
        self.0.lock().set_gone(pattern, gone);
    }

    /// Returns the counts. A pattern is marked as absent if a call has missed it since it went.
    pub(crate) fn read(&self) -> BTreeMap<Pattern, PatternStats> {
        let table = self.0.lock();
        let stats = |Entry { meter, gone }: &Entry| PatternStats {
            absent: gone.is_some_and(|gone| gone.is_missed),
            calls_in_progress: read(&meter.calls_in_progress),
            requests_in_progress: read(&meter.requests_in_progress),
            ..meter.ended().clone()
        };
        table.meters.iter().map(|(pattern, entry)| (pattern.clone(), stats(entry))).collect()
    }
}

impl Table {
    fn set_gone(&mut self, pattern: &Pattern, gone: Option<Gone>) {
        let Some(entry) = self.meters.get_mut(pattern) else { return };
        if let Some(before) = std::mem::replace(&mut entry.gone, gone) {
            self.droppable.remove(&(before, pattern.clone()));
        }
        self.droppable.extend(gone.map(|gone| (gone, pattern.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(meters: &Meters, text: &str, gone: Option<Gone>) -> Pattern {
        let pattern = text.parse().unwrap();
        if let Some(meter) = meters.open(&pattern, gone) {
            meter.ended().calls += 1;
        }
        pattern
    }

    #[test]
    fn jobs_push_out_neither_a_service_nor_an_outage() {
        let meters = Meters::default();
        let after = |seconds| Some(Gone::after(Duration::from_secs(seconds)));
        let kept = [
            call(&meters, "cmd:served", None),
            call(&meters, "cmd:restarting", after(60)),
            call(&meters, "cmd:missed", after(0)),
        ];
        meters.set_missed(&kept[2]);
        for number in 0..3 * MAX_PATTERNS {
            let job = call(&meters, &format!("job:{number}"), None);
            meters.set_gone(&job, after(1));
        }
        let latecomer = call(&meters, "cmd:late", None);
        let read = meters.read();
        assert_eq!(read.len(), MAX_PATTERNS);
        assert!(kept.iter().chain([&latecomer]).all(|pattern| read[pattern].calls == 1));
    }

    #[test]
    fn long_patterns_count_by_their_size() {
        let meters = Meters::default();
        for number in 0..MAX_PATTERNS {
            call(&meters, &format!("job:j{number:0>199}"), None);
        }
        assert_eq!(meters.read().len(), MAX_TEXT_BYTES / 204);
    }
}
