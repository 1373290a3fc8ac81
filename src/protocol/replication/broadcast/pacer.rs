//! Adaptive batching: rare changes are sent immediately, and frequent ones are grouped together.

use std::time::Duration;

use crate::instant::Instant;

/// How many times the gap between batches doubles before it reaches a full period.
const STEPS: u32 = 7;
/// Changes count as rare up to a rate of one every this many periods. This is also the burst size.
const RARE: u32 = 3;

/// Decides when the next batch may be sent. The gap doubles with each batch, up to one period, and
/// halves with each idle period.
#[derive(Debug)]
pub(super) struct Pacer {
    period: Duration,
    /// How many times the gap has doubled, from 0 to [`STEPS`].
    step: u32,
    next: Instant,
    /// Runs ahead of the clock while changes are frequent.
    busy_until: Instant,
}

impl Pacer {
    pub(super) fn new(period: Duration) -> Self {
        Pacer { period, step: 0, next: Instant::ZERO, busy_until: Instant::ZERO }
    }

    pub(super) fn period(&self) -> Duration {
        self.period
    }

    /// The earliest time for the next batch.
    pub(super) fn next(&self) -> Instant {
        self.next
    }

    /// Records that a batch was sent. `jitter`, from 0 to 1, randomizes the gap; without it,
    /// neighbors would send in lockstep and each hop would take a full period.
    pub(super) fn on_sent(&mut self, now: Instant, jitter: f64) {
        let idle_periods = (now - self.next).div_duration_f64(self.period) as u32;
        self.step = (self.step + 1).saturating_sub(idle_periods).min(STEPS);
        let longest_gap = self.period.mul_f64(0.75 + jitter / 2.0);
        self.next = now + longest_gap / 2_u32.pow(STEPS - self.step);
    }

    /// Counts a change, and returns whether it is a rare one.
    pub(super) fn count_change(&mut self, now: Instant) -> bool {
        let is_rare = !self.is_busy(now);
        let cost = self.period * RARE;
        // The limit lets the pacer calm down soon after a long burst.
        let limit = now + cost * 2 * RARE;
        self.busy_until = (self.busy_until.max(now) + cost).min(limit);
        is_rare
    }

    pub(super) fn is_busy(&self, now: Instant) -> bool {
        self.busy_until - now >= self.period * RARE * RARE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_grow_under_load_and_shrink_after_it() {
        let mut pacer = Pacer::new(Duration::from_millis(128));
        let mut now = Instant::ZERO;
        for _ in 0..2 {
            now = now + Duration::from_secs(2);
            let gaps = [(); 10].map(|()| {
                pacer.on_sent(now, 0.5);
                (pacer.next() - std::mem::replace(&mut now, pacer.next())).as_millis()
            });
            assert_eq!(gaps, [1, 2, 4, 8, 16, 32, 64, 128, 128, 128]);
        }
    }

    #[test]
    fn only_the_first_of_frequent_changes_are_rare() {
        let rare = |gap_ms: u64| {
            let mut pacer = Pacer::new(Duration::from_millis(100));
            (0..100)
                .filter(|n| pacer.count_change(Instant::from_micros(n * gap_ms * 1_000)))
                .count()
        };
        assert_eq!([rare(0), rare(100), rare(500)], [3, 5, 100]);
    }
}
