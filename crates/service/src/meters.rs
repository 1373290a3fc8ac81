//! Counts calls by pattern, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::lock::Mutex;
use crate::pattern::Pattern;
use crate::stats::PatternStats;

const MAX_PATTERNS: usize = 1_500;
/// Keeps the metrics of 1,000 patterns under 1 MB, in which each pattern appears seven times.
const MAX_TEXT_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Meters(Mutex<Table>);

/// A call that has ended.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) side: Side,
    pub(crate) time: Duration,
    pub(crate) ending: Ending,
}

#[derive(Clone, Copy)]
pub(crate) enum Side {
    Caller,
    Provider,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Succeeded,
    Failed,
    /// It failed because its pattern has no provider.
    Absent,
    /// It has gone on to a fallback, and counts as that pattern's call.
    Moved,
}

/// How a pattern without a provider ranks when room is needed. The lowest goes first, so that jobs
/// can't push out a service, or an outage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Gone {
    /// Whether a call has failed for its absence.
    is_missed: bool,
    /// For how long it was on offer.
    lifetime: Duration,
}

#[derive(Default)]
struct Table {
    meters: BTreeMap<Pattern, Meter>,
    /// A pattern that has a provider is never dropped.
    droppable: BTreeSet<(Gone, Pattern)>,
    text_bytes: usize,
}

struct Meter {
    stats: PatternStats,
    gone: Option<Gone>,
}

impl Ending {
    pub(crate) fn of<T, E>(outcome: &Result<T, E>) -> Ending {
        if outcome.is_ok() { Ending::Succeeded } else { Ending::Failed }
    }
}

impl Gone {
    pub(crate) fn after(lifetime: Duration) -> Gone {
        Gone { is_missed: false, lifetime }
    }
}

impl Meters {
    /// Counts a call, and returns whether its pattern has a meter.
    pub(crate) fn add(&self, pattern: &Pattern, sample: Sample) -> bool {
        let mut table = self.0.lock();
        let Some(Meter { stats, gone }) = table.meters.get_mut(pattern) else { return false };
        if sample.ending == Ending::Moved {
            stats.moved_calls += 1;
            return true;
        }
        let (count, errors, time) = match sample.side {
            Side::Caller => (&mut stats.calls, &mut stats.call_errors, &mut stats.call_time),
            Side::Provider => {
                (&mut stats.requests, &mut stats.request_errors, &mut stats.request_time)
            }
        };
        *count += 1;
        *time = time.saturating_add(sample.time);
        if sample.ending != Ending::Succeeded {
            *errors += 1;
        }
        if sample.ending == Ending::Absent {
            stats.absent_calls += 1;
            let missed = gone.map(|gone| Gone { is_missed: true, ..gone });
            table.set_gone(pattern, missed);
        }
        true
    }

    /// Gives a pattern a meter, if there is room or another can be dropped.
    pub(crate) fn open(&self, pattern: &Pattern, gone: Option<Gone>) {
        let mut table = self.0.lock();
        if table.meters.contains_key(pattern) {
            return;
        }
        let bytes = pattern.to_string().len();
        while table.meters.len() >= MAX_PATTERNS || table.text_bytes + bytes > MAX_TEXT_BYTES {
            let Some((_, dropped)) = table.droppable.pop_first() else { return };
            table.meters.remove(&dropped);
            table.text_bytes -= dropped.to_string().len();
        }
        table.text_bytes += bytes;
        let meter = Meter { stats: PatternStats::new(pattern.clone()), gone: None };
        table.meters.insert(pattern.clone(), meter);
        table.set_gone(pattern, gone);
    }

    /// Notes that a pattern has lost its last provider, or with `None`, that it has one.
    pub(crate) fn set_gone(&self, pattern: &Pattern, gone: Option<Gone>) {
        self.0.lock().set_gone(pattern, gone);
    }

    /// Returns the counts. A pattern is marked as absent if a call has missed it since it went.
    pub(crate) fn read(&self) -> BTreeMap<Pattern, PatternStats> {
        let table = self.0.lock();
        let stats = |meter: &Meter| PatternStats {
            absent: meter.gone.is_some_and(|gone| gone.is_missed),
            ..meter.stats.clone()
        };
        table.meters.iter().map(|(pattern, meter)| (pattern.clone(), stats(meter))).collect()
    }
}

impl Table {
    fn set_gone(&mut self, pattern: &Pattern, gone: Option<Gone>) {
        let Some(meter) = self.meters.get_mut(pattern) else { return };
        if let Some(before) = std::mem::replace(&mut meter.gone, gone) {
            self.droppable.remove(&(before, pattern.clone()));
        }
        self.droppable.extend(gone.map(|gone| (gone, pattern.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(meters: &Meters, text: &str, gone: Option<Gone>, ending: Ending) -> Pattern {
        let pattern = text.parse().unwrap();
        meters.open(&pattern, gone);
        meters.add(&pattern, Sample { side: Side::Caller, time: Duration::ZERO, ending });
        pattern
    }

    #[test]
    fn jobs_push_out_neither_a_service_nor_an_outage() {
        let meters = Meters::default();
        let after = |seconds| Some(Gone::after(Duration::from_secs(seconds)));
        let kept = [
            call(&meters, "cmd:served", None, Ending::Succeeded),
            call(&meters, "cmd:restarting", after(60), Ending::Succeeded),
            call(&meters, "cmd:missed", after(0), Ending::Absent),
        ];
        for number in 0..3 * MAX_PATTERNS {
            let job = call(&meters, &format!("job:{number}"), None, Ending::Succeeded);
            meters.set_gone(&job, after(1));
        }
        let latecomer = call(&meters, "cmd:late", None, Ending::Succeeded);
        let read = meters.read();
        assert_eq!(read.len(), MAX_PATTERNS);
        assert!(kept.iter().chain([&latecomer]).all(|pattern| read[pattern].calls == 1));
    }

    #[test]
    fn long_patterns_count_by_their_size() {
        let meters = Meters::default();
        for number in 0..MAX_PATTERNS {
            call(&meters, &format!("job:j{number:0>199}"), None, Ending::Succeeded);
        }
        assert_eq!(meters.read().len(), MAX_TEXT_BYTES / 204);
    }
}
