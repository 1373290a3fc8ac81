//! Round-trip time estimation.

use std::time::Duration;

use crate::instant::Instant;

/// An answer must be at least this late to count as lost, however steady the round trips are.
pub(crate) const MIN_LATENESS: Duration = Duration::from_millis(20);
/// Samples are capped at this, or at twice the previous one, because an answer may have sat in the
/// socket during a pause.
const MAX_SAMPLE: Duration = Duration::from_secs(1);
/// Answers that arrive within this time count as one sample. When a pause ends, at either end of
/// the path, all the answers that it held up arrive together. Ignoring late answers altogether
/// would hide a network that has become slow.
const MIN_SAMPLE_GAP: Duration = Duration::from_millis(20);
/// A queue gets this long to drain, plus a few round trips.
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// The smoothed round-trip time and its mean deviation (RFC 6298, section 2).
#[derive(Clone, Copy, Debug)]
pub(crate) struct RttEstimator {
    smoothed: Duration,
    deviation: Duration,
    previous: Duration,
    next_sample: Instant,
}

impl RttEstimator {
    /// Before the first sample.
    pub(crate) const UNKNOWN: RttEstimator = RttEstimator {
        smoothed: Duration::ZERO,
        deviation: Duration::from_millis(50),
        previous: Duration::ZERO,
        next_sample: Instant::ZERO,
    };

    /// Adds the round trip of an answer that arrived `now`.
    pub(crate) fn sample(&mut self, now: Instant, sample: Duration) {
        if now < self.next_sample {
            return;
        }
        self.next_sample = now + MIN_SAMPLE_GAP;
        let sample = sample.min(MAX_SAMPLE.max(self.previous * 2));
        self.previous = sample;
        if self.smoothed.is_zero() {
            self.smoothed = sample;
            self.deviation = sample / 2;
            return;
        }
        self.deviation = (self.deviation * 3 + self.smoothed.abs_diff(sample)) / 4;
        self.smoothed = (self.smoothed * 7 + sample) / 8;
    }

    /// Starts afresh from the `longest` round trip that still counts, if that shortens the timeout.
    /// After an overload, the average needs dozens of samples to come down, and most paths get few.
    /// QUIC resets its estimate after persistent congestion for the same reason (RFC 9002, section
    /// 5.2).
    pub(crate) fn limit_to(&mut self, now: Instant, longest: Duration) {
        let mut fresh = RttEstimator::UNKNOWN;
        fresh.sample(now, longest);
        // A longer sample has been capped, so its timeout would be too short.
        if longest < MAX_SAMPLE && fresh.timeout() < self.timeout() {
            *self = fresh;
        }
    }

    pub(super) fn congestion_cycle(&self) -> Duration {
        self.smoothed * 4 + DRAIN_TIME
    }

    /// Whether any queue that the samples have seen has had time to drain.
    pub(crate) fn is_outdated(&self, now: Instant) -> bool {
        now - self.next_sample > self.congestion_cycle()
    }

    pub(crate) fn smoothed(&self) -> Duration {
        self.smoothed
    }

    /// The time after which an answer counts as lost.
    pub(crate) fn timeout(&self) -> Duration {
        self.smoothed + self.lateness()
    }

    /// How much later than the smoothed RTT that is.
    pub(crate) fn lateness(&self) -> Duration {
        (self.deviation * 4).clamp(MIN_LATENESS, self.previous.max(MAX_SAMPLE / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_does_not_count_as_a_round_trip() {
        let mut rtt = RttEstimator::UNKNOWN;
        rtt.sample(Instant::ZERO, Duration::from_secs(3_600));
        for second in 1..=40 {
            let now = Instant::ZERO + Duration::from_secs(second);
            rtt.sample(now, Duration::from_millis(100));
        }
        assert!((120..150).contains(&rtt.timeout().as_millis()), "{rtt:?}");
    }
}
