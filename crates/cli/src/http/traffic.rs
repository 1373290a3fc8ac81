//! Turns the service's counters into the recent traffic of each pattern, for the web page.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_service::{Pattern, PatternStats, Service, ServiceStats};
use parking_lot::Mutex;
use serde::Serialize;

use crate::http::spawn;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The oldest of these samples is 30 to 35 seconds old.
const SAMPLES: usize = 7;

/// Earlier readings of the counters. They are taken even while nobody looks, so that a page shows
/// rates as soon as it opens.
pub(super) struct Samples(Mutex<VecDeque<Arc<Sample>>>);

pub(super) struct Sample {
    pub(super) taken: Instant,
    counters: BTreeMap<Pattern, Traffic>,
    failures: Failures,
}

/// The failed calls in some period, including those that no pattern accounts for.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Failures {
    /// Both made and received calls count.
    failed_calls: u64,
    /// How many of them matched no pattern.
    unmatched_calls: u64,
}

/// A pattern's calls in some period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Traffic {
    /// The calls made through this agent.
    #[serde(skip_serializing_if = "Calls::is_empty")]
    pub(super) made: Calls,
    /// The calls received from other members.
    #[serde(skip_serializing_if = "Calls::is_empty")]
    pub(super) received: Calls,
    /// The calls that went on to a fallback, although the pattern had a provider in service.
    pub(super) moved: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Calls {
    count: u64,
    errors: u64,
    total_us: u128,
}

impl Samples {
    /// Reads the counters regularly, until the service is closed.
    pub(super) fn record(service: &Service) -> std::io::Result<Arc<Samples>> {
        let start = Sample::new(BTreeMap::new(), Failures::default());
        let samples = Arc::new(Samples(Mutex::new([Arc::new(start)].into())));
        let recording = samples.clone();
        let service = service.clone();
        spawn("http-traffic", move || {
            while !service.is_closed() {
                std::thread::sleep(SAMPLE_INTERVAL);
                let stats = service.stats();
                let counters = stats.patterns.iter().map(|it| (it.pattern.clone(), it.into()));
                recording.add(Sample::new(counters.collect(), Failures::from(&stats)));
            }
        })?;
        Ok(samples)
    }

    /// Returns the sample at the start of the period that counts as recent.
    pub(super) fn oldest(&self) -> Arc<Sample> {
        self.0.lock()[0].clone()
    }

    /// Returns the sample that is 5 to 10 seconds old.
    pub(super) fn recent(&self) -> Arc<Sample> {
        let samples = self.0.lock();
        samples[samples.len().saturating_sub(2)].clone()
    }

    fn add(&self, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(Arc::new(sample));
    }
}

impl Sample {
    fn new(counters: BTreeMap<Pattern, Traffic>, failures: Failures) -> Sample {
        Sample { taken: Instant::now(), counters, failures }
    }

    /// Returns the failures since this sample.
    pub(super) fn failures_until(&self, now: &ServiceStats) -> Failures {
        let now = Failures::from(now);
        Failures {
            failed_calls: now.failed_calls.saturating_sub(self.failures.failed_calls),
            unmatched_calls: now.unmatched_calls.saturating_sub(self.failures.unmatched_calls),
        }
    }

    /// Returns what a pattern's counters have gained since this sample.
    pub(super) fn until(&self, pattern: &Pattern, now: Traffic) -> Traffic {
        // The counters restart from zero if the service evicts the pattern, and it comes back.
        self.counters.get(pattern).and_then(|earlier| now.minus(earlier)).unwrap_or(now)
    }
}

impl Traffic {
    /// Returns the higher of the two shares of failed calls, rounded up to a whole percentage.
    pub(super) fn error_percent(&self) -> u64 {
        self.made.error_percent().max(self.received.error_percent())
    }

    /// Returns the higher of the two mean latencies in microseconds, if there were any calls.
    pub(super) fn latency_us(&self) -> Option<u128> {
        self.made.mean_us().max(self.received.mean_us())
    }

    fn minus(&self, earlier: &Traffic) -> Option<Traffic> {
        Some(Traffic {
            made: self.made.minus(&earlier.made)?,
            received: self.received.minus(&earlier.received)?,
            moved: self.moved.checked_sub(earlier.moved)?,
        })
    }
}

impl From<&PatternStats> for Traffic {
    fn from(stats: &PatternStats) -> Traffic {
        let calls =
            |count, errors, time: Duration| Calls { count, errors, total_us: time.as_micros() };
        Traffic {
            made: calls(stats.calls, stats.call_errors, stats.call_time),
            received: calls(stats.requests, stats.request_errors, stats.request_time),
            moved: stats.moved_calls,
        }
    }
}

impl From<&ServiceStats> for Failures {
    fn from(stats: &ServiceStats) -> Failures {
        Failures {
            failed_calls: stats.call_errors.saturating_add(stats.request_errors),
            unmatched_calls: stats.unmatched_calls,
        }
    }
}

impl Calls {
    fn error_percent(&self) -> u64 {
        self.errors.saturating_mul(100).div_ceil(self.count.max(1))
    }

    fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn mean_us(&self) -> Option<u128> {
        self.total_us.checked_div(self.count.into())
    }

    fn minus(&self, earlier: &Calls) -> Option<Calls> {
        Some(Calls {
            count: self.count.checked_sub(earlier.count)?,
            errors: self.errors.checked_sub(earlier.errors)?,
            total_us: self.total_us.checked_sub(earlier.total_us)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn made(count: u64, errors: u64, total_us: u128) -> Traffic {
        Traffic { made: Calls { count, errors, total_us }, ..Traffic::default() }
    }

    #[test]
    fn only_calls_since_the_oldest_sample_count() {
        let pattern: Pattern = "cmd:pdf".parse().unwrap();
        let samples = Samples(Mutex::default());
        samples.add(Sample::new(BTreeMap::new(), Failures::default()));
        let earlier = made(100, 7, 500);
        let since_oldest = |now| samples.oldest().until(&pattern, now);
        for _ in 0..SAMPLES {
            assert_eq!(since_oldest(earlier), earlier);
            samples.add(Sample::new([(pattern.clone(), earlier)].into(), Failures::default()));
        }
        assert_eq!(since_oldest(earlier).latency_us(), None);
        assert_eq!(since_oldest(made(102, 7, 2_100)), made(2, 0, 1_600));
        assert_eq!(since_oldest(made(3, 1, 900)), made(3, 1, 900), "the counters have restarted");
    }
}
