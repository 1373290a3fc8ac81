//! A clock that excludes the time this node spent paused, and a rate limiter.

use std::time::Duration;

use crate::instant::{AwakeInstant, Instant};

/// How late a timer must fire to count as a pause. Shorter delays are normal on a busy machine.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// The start of 2020, in milliseconds since 1970. A wall clock that shows an earlier time was never
/// set, and may show the same time at every start.
pub(super) const YEAR_2020_MS: u64 = 1_577_836_800_000;

/// A clock that stops while this node is paused: suspended, swapped out or starved of CPU time.
///
/// Without it, a node would mistake its own pause for the silence of all its peers.
#[derive(Clone, Copy, Debug)]
pub(super) struct AwakeClock {
    last_entry: Instant,
    paused: Duration,
    /// The end of the last long pause, on this clock.
    resumed: Option<AwakeInstant>,
}

impl AwakeClock {
    /// The shortest pause that matters to the application.
    pub(super) const LONG_PAUSE: Duration = Duration::from_secs(1);
    /// The time allowed for reading the datagrams that piled up during a long pause.
    pub(super) const RESUMING: Duration = Duration::from_millis(250);

    pub(super) fn new(now: Instant) -> Self {
        AwakeClock { last_entry: now, paused: Duration::ZERO, resumed: None }
    }

    /// Whether the node ran so recently that it can't have been paused since.
    pub(super) fn has_just_run(&self, now: Instant) -> bool {
        now - self.last_entry < MIN_PAUSE
    }

    /// Notes that the node is running at `now`, and that its next timer was due at `due`. Returns
    /// the length of the pause that just ended, if there was one.
    pub(super) fn enter(&mut self, now: Instant, due: Instant) -> Option<Duration> {
        let late = now - due.max(self.last_entry);
        self.last_entry = self.last_entry.max(now);
        if late < MIN_PAUSE {
            return None;
        }
        self.paused += late;
        if late >= AwakeClock::LONG_PAUSE {
            self.resumed = Some(self.at(now));
        }
        Some(late)
    }

    /// Whether the datagrams that arrive now may have waited in the socket during a long pause.
    pub(super) fn is_resuming(&self) -> bool {
        self.resumed.is_some_and(|at| self.at(self.last_entry) - at < AwakeClock::RESUMING)
    }

    /// The time on this clock.
    pub(super) fn at(&self, now: Instant) -> AwakeInstant {
        AwakeInstant::from_micros(now.as_micros()) - self.paused
    }

    /// When this clock will show `awake`, if there is no further pause.
    pub(super) fn when(&self, awake: AwakeInstant) -> Instant {
        Instant::from_micros(awake.as_micros()) + self.paused
    }
}

/// Adds up short pauses, which only matter if there are many.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Starvation {
    window_ends: Instant,
    lost: Duration,
}

impl Starvation {
    const WINDOW: Duration = Duration::from_secs(60);
    pub(super) const LIMIT: Duration = Duration::from_secs(5);

    /// Counts a pause. Returns true when the pauses of this window reach the limit.
    pub(super) fn add(&mut self, now: Instant, pause: Duration) -> bool {
        if now >= self.window_ends {
            *self = Starvation { window_ends: now + Self::WINDOW, lost: Duration::ZERO };
        }
        let was_below = self.lost < Self::LIMIT;
        self.lost += pause;
        was_below && self.lost >= Self::LIMIT
    }
}

/// A rate limiter that allows a short burst, then one action per period (the generic cell rate
/// algorithm).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limiter {
    next: Instant,
}

impl Limiter {
    /// Returns whether the action is allowed now, and counts it if so. `burst` must be at least 1.
    pub(super) fn allows(&mut self, now: Instant, period: Duration, burst: u32) -> bool {
        let next = self.next.max(now);
        let is_allowed = next - now <= period * (burst - 1);
        if is_allowed {
            self.next = next + period;
        }
        is_allowed
    }

    /// The earliest time at which [`Limiter::allows`] holds with these arguments.
    pub(super) fn next(&self, period: Duration, burst: u32) -> Instant {
        self.next - period * (burst - 1)
    }

    pub(crate) fn allows_once_a_minute(&mut self, now: Instant) -> bool {
        self.allows(now, Duration::from_secs(60), 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    #[test]
    fn clock_stands_still_while_no_timer_runs() {
        let mut clock = AwakeClock::new(at(0));
        assert_eq!(clock.enter(at(1_000), at(1_000)), None);
        assert_eq!(clock.enter(at(5_000), at(2_000)), Some(Duration::from_secs(3)));
        assert_eq!(
            clock.enter(at(5_001), at(2_000)),
            None,
            "a second timer was late for the same reason"
        );
        let awake = clock.at(at(5_001));
        assert_eq!((awake.as_micros(), clock.when(awake)), (2_001_000, at(5_001)));
        assert_eq!(clock.enter(at(6_010), at(6_000)), None, "a busy machine");
    }

    #[test]
    fn limiter_allows_a_burst_and_then_a_rate() {
        let mut limiter = Limiter::default();
        let allowed: Vec<u64> = (0..100)
            .filter(|second| limiter.allows(at(second * 1_000), Duration::from_secs(20), 3))
            .collect();
        assert_eq!(allowed, [0, 1, 2, 20, 40, 60, 80]);
    }
}
