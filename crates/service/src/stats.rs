//! Service statistics.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::Name;
use grapevine_cluster::support::milliseconds;
use serde::{Serialize, Serializer};

use crate::lock::Mutex;
use crate::logging::{Recent, WARNING_PERIOD};
use crate::pattern::Pattern;
use crate::sync::{AtomicBool, AtomicU64, Ordering};

/// A snapshot of a [`Service`](crate::Service)'s statistics. Counters are totals since it started.
///
/// When serialized, the latencies are named `call_us` and `request_us`, and are given in whole
/// microseconds.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ServiceStats {
    /// The number of completed calls made by this service, including one-way messages. A call to
    /// all counts once.
    pub calls: u64,
    /// How many of those calls failed. A call to all fails if any of its handlers does.
    pub call_errors: u64,
    /// How many of `call_errors` matched no action, and so appear under no pattern.
    pub unmatched_calls: u64,
    /// The number of times that a call failed over to another provider.
    pub failovers: u64,
    /// The number of times that a provider was ejected as an outlier.
    pub ejections: u64,
    /// How long this service's calls took.
    #[serde(rename = "call_us")]
    pub call_time: Latency,
    /// The number of calls received from other nodes, and of one-way messages from this one.
    pub requests: u64,
    /// The number of received calls that failed, or ended after their deadline.
    pub request_errors: u64,
    /// The number of received calls that were not run, because they had timed out.
    pub requests_expired: u64,
    /// How long received calls took, from arrival to result.
    #[serde(rename = "request_us")]
    pub request_time: Latency,
    /// The number of calls currently waiting for a thread, including local calls.
    pub queue: usize,
    /// The number of patterns that hide one of this member's actions, but that it hasn't been able
    /// to [record](crate::Service::retire) yet.
    pub unrecorded_patterns: usize,
    /// The number of open incoming connections.
    pub connections: usize,
    /// The number of refused messages, connections and published patterns, by reason.
    pub refused: BTreeMap<&'static str, u64>,
    /// Statistics for each provider.
    pub providers: Vec<ProviderStats>,
    /// Statistics for each pattern that has had calls or is absent, in sorted order.
    pub patterns: Vec<PatternStats>,
}

/// Statistics about the calls for one action's pattern.
///
/// A service measures up to 1,500 patterns. To make room, it drops those that have no provider,
/// starting with the shortest-lived, and their counters start from zero if they come back.
///
/// When serialized, the times are named `call_total_us` and `request_total_us`, and are given in
/// whole microseconds.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PatternStats {
    /// The pattern that the calls were routed by.
    pub pattern: Pattern,
    /// The number of completed calls from this service.
    pub calls: u64,
    /// How many of those failed.
    pub call_errors: u64,
    /// Their total time.
    #[serde(rename = "call_total_us", serialize_with = "microseconds")]
    pub call_time: Duration,
    /// The number of calls from this service that haven't ended yet.
    pub calls_in_progress: u64,
    /// The number of completed calls among those that were [received](ServiceStats::requests).
    pub requests: u64,
    /// How many of those failed.
    pub request_errors: u64,
    /// Their total time, from arrival to result.
    #[serde(rename = "request_total_us", serialize_with = "microseconds")]
    pub request_time: Duration,
    /// The number of calls that this service's action is running or has queued, including local
    /// calls.
    pub requests_in_progress: u64,
    /// Whether the pattern has no provider although it is wanted: it is
    /// [recorded](crate::Service::absent), or a call has missed it since it lost the last one.
    /// This is `false` while a fallback takes its calls.
    pub absent: bool,
    /// How many of `calls` found the pattern absent, and so failed or returned their default.
    pub absent_calls: u64,
    /// How many calls went on to a [fallback](crate::Service::add_fallback) although the pattern had
    /// a provider in service. If they succeed, they count among the fallback's `calls`.
    pub moved_calls: u64,
    /// If the pattern has no provider, the member that offered it last, if this one saw that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_provider: Option<Name>,
}

impl PatternStats {
    pub(crate) fn new(pattern: Pattern) -> PatternStats {
        PatternStats {
            pattern,
            calls: 0,
            call_errors: 0,
            call_time: Duration::ZERO,
            calls_in_progress: 0,
            requests: 0,
            request_errors: 0,
            request_time: Duration::ZERO,
            requests_in_progress: 0,
            absent: false,
            absent_calls: 0,
            moved_calls: 0,
            last_provider: None,
        }
    }
}

/// Statistics about this service's calls to one provider.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ProviderStats {
    /// The provider's address, as `HOST:PORT`.
    pub addr: String,
    /// The number of calls sent to the provider.
    pub calls: u64,
    /// The number of calls that couldn't connect or got no answer.
    pub unanswered: u64,
    /// The number of calls currently waiting for a result.
    pub in_flight: usize,
    /// The number of open connections.
    pub connections: usize,
    /// The remaining backoff after failed calls.
    #[serde(rename = "backoff_ms", serialize_with = "milliseconds")]
    pub backoff: Duration,
    /// The patterns for which the provider is ejected, because it hangs or fails far more often
    /// than the others.
    pub ejected: Vec<Pattern>,
}

/// A latency histogram. Percentiles are interpolated within its buckets, as in
/// Prometheus.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
#[allow(missing_docs)]
pub struct Latency {
    #[serde(serialize_with = "microseconds")]
    pub p50: Duration,
    #[serde(serialize_with = "microseconds")]
    pub p90: Duration,
    #[serde(serialize_with = "microseconds")]
    pub p99: Duration,
    #[serde(serialize_with = "microseconds")]
    pub max: Duration,
    /// The number of samples.
    #[serde(skip)]
    pub count: u64,
    /// The sum of all samples.
    #[serde(skip)]
    pub sum: Duration,
    /// The number of samples at or below each of [`Latency::BOUNDS`].
    #[serde(skip)]
    counts: [u64; Latency::BOUNDS.len()],
}

impl Latency {
    /// The upper bounds of the buckets in `counts`.
    const BOUNDS: [Duration; 13] = [
        Duration::from_micros(100),
        Duration::from_micros(250),
        Duration::from_micros(500),
        Duration::from_millis(1),
        Duration::from_micros(2_500),
        Duration::from_millis(5),
        Duration::from_millis(10),
        Duration::from_millis(25),
        Duration::from_millis(50),
        Duration::from_millis(100),
        Duration::from_millis(500),
        Duration::from_millis(2_500),
        Duration::from_secs(10),
    ];

    /// Returns each bucket's upper bound in ascending order, with the number of samples at or below
    /// it. Later versions may use other bounds.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> + use<> {
        Latency::BOUNDS.into_iter().zip(self.counts)
    }

    /// Estimates a percentile, given as a fraction from 0 to 1.
    fn percentile(&self, share: f64) -> Duration {
        let rank = share * self.count as f64;
        let mut lower_bound = Duration::ZERO;
        let mut count_below = 0;
        let last_bucket = (self.max, self.count);
        for (bound, count) in self.buckets().chain([last_bucket]) {
            let contains_rank = count as f64 >= rank && count > count_below;
            if contains_rank {
                let position = (rank - count_below as f64) / (count - count_below) as f64;
                let width = bound.min(self.max) - lower_bound;
                return lower_bound + width.mul_f64(position);
            }
            lower_bound = bound;
            count_below = count;
        }
        Duration::ZERO
    }
}

fn microseconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { p50, p90, p99, max, .. } = self;
        write!(f, "p50 {p50:.1?}, p90 {p90:.1?}, p99 {p99:.1?}, max {max:.1?}")
    }
}

/// The counters of a running service.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) calls: AtomicU64,
    pub(super) call_errors: AtomicU64,
    pub(super) unmatched_calls: AtomicU64,
    pub(super) failovers: AtomicU64,
    pub(super) ejections: AtomicU64,
    pub(super) call_time: Times,
    pub(super) requests: AtomicU64,
    pub(super) request_errors: AtomicU64,
    pub(super) requests_expired: AtomicU64,
    pub(super) request_time: Times,
    /// Whether another node has ever sent a call.
    pub(super) has_had_callers: AtomicBool,
    refused: Mutex<BTreeMap<&'static str, Refusals>>,
}

#[derive(Default)]
struct Refusals {
    count: u64,
    logged: Recent,
}

impl Counters {
    /// Counts a refusal, and logs it at most once a minute for each reason.
    pub(super) fn refuse(
        &self,
        reason: &'static str,
        from: Option<SocketAddr>,
        problem: &dyn fmt::Display,
    ) {
        let mut refused = self.refused.lock();
        let refusals = refused.entry(reason).or_default();
        refusals.count += 1;
        let Some(note) = refusals.logged.admit(reason, WARNING_PERIOD) else { return };
        drop(refused);
        match from {
            Some(from) => log::warn!("{reason} from {from}: {problem}{note}"),
            None => log::warn!("{reason}: {problem}{note}"),
        }
    }

    pub(super) fn refused(&self) -> BTreeMap<&'static str, u64> {
        self.refused.lock().iter().map(|(reason, refusals)| (*reason, refusals.count)).collect()
    }
}

pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(super) fn uncount(counter: &AtomicU64) {
    counter.fetch_sub(1, Ordering::Relaxed);
}

pub(super) fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

/// A histogram of durations.
#[derive(Default)]
pub(super) struct Times(Mutex<Latency>);

impl Times {
    pub(super) fn add(&self, time: Duration) {
        let mut all = self.0.lock();
        all.count += 1;
        all.sum = all.sum.saturating_add(time);
        all.max = all.max.max(time);
        // The buckets are cumulative, so the duration counts in every bucket from this one on.
        let first = Latency::BOUNDS.partition_point(|bound| *bound < time);
        for count in &mut all.counts[first..] {
            *count += 1;
        }
    }

    pub(super) fn latency(&self) -> Latency {
        let all = *self.0.lock();
        Latency {
            p50: all.percentile(0.5),
            p90: all.percentile(0.9),
            p99: all.percentile(0.99),
            ..all
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_of_even_durations_are_exact() {
        let times = Times::default();
        assert_eq!(times.latency(), Latency::default());
        (1..=1_000).for_each(|millis| times.add(Duration::from_millis(millis)));
        let Latency { p50, p90, p99, max, count, sum, counts } = times.latency();
        let millis = [p50, p90, p99, max, sum].map(|time| (time.as_secs_f64() * 1e3).round());
        assert_eq!(millis, [500.0, 900.0, 990.0, 1_000.0, 500_500.0]);
        assert_eq!((count, counts[3], counts[9], counts[12]), (1_000, 1, 100, 1_000));
    }
}
