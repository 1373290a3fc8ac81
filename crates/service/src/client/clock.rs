//! Translates deadlines to a provider's clock, so that no delay on the way can extend them.
//!
//! A timeout alone wouldn't say how long the request was on its way, and wall clocks differ. There
//! is no request that asks for the clock, because the other side may be a Seneca server. A caller
//! without a reading sends its call with a deadline of zero instead. Seneca ignores that, whereas a
//! Grapevine provider refuses the call, and its refusal contains a reading.

use std::time::{Duration, Instant};

/// We assume that two clocks drift apart by at most one part in this many.
const DRIFT: u32 = 2_000;
/// An older reading isn't used, because the allowance for drift would shorten calls noticeably.
const MAX_AGE: Duration = Duration::from_secs(60);

/// A lower bound on the provider's clock for one connection, which starts at zero.
///
/// The provider took each reading before we received it, so its clock shows at least that reading
/// plus the time since. A delayed reading can therefore only make a deadline earlier.
#[derive(Default)]
pub(crate) struct ProviderClock {
    best: Option<Reading>,
}

#[derive(Clone, Copy)]
struct Reading {
    shown: Duration,
    received: Instant,
}

impl ProviderClock {
    /// Records a reading, unless a recent one gives a tighter bound.
    pub(crate) fn observe(&mut self, shown: Duration, received: Instant) {
        let is_tighter =
            |best: Reading| received - best.received < MAX_AGE / 2 && best.at(received) > shown;
        if !self.best.is_some_and(is_tighter) {
            self.best = Some(Reading { shown, received });
        }
    }

    /// Returns `deadline` on the provider's clock. Without a recent reading this is zero, which
    /// makes the provider refuse the request and send a reading.
    pub(crate) fn translate(&self, deadline: Instant, now: Instant) -> Duration {
        let recent = self.best.filter(|best| now - best.received < MAX_AGE);
        recent.map_or(Duration::ZERO, |best| best.at(deadline))
    }
}

impl Reading {
    fn at(self, time: Instant) -> Duration {
        let elapsed = time.saturating_duration_since(self.received);
        self.shown.saturating_add(elapsed - elapsed / DRIFT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn deadlines_follow_the_fastest_recent_reading() {
        let start = sync::now();
        let at = |seconds: u32| start + seconds * SECOND;
        let mut clock = ProviderClock::default();
        assert_eq!(clock.translate(at(10), at(0)), Duration::ZERO);
        clock.observe(100 * SECOND, at(0));
        // This reading took four seconds to arrive.
        clock.observe(101 * SECOND, at(5));
        assert_eq!(clock.translate(at(10), at(5)), Duration::from_millis(109_995));
        assert_eq!(clock.translate(at(80), at(70)), Duration::ZERO);
    }
}
