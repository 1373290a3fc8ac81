//! When an observer probes a silent member, and when it reports it. These are pure functions of
//! what the observer knows about that one member.

use std::time::Duration;

use crate::config::Config;
use crate::instant::Instant;
use crate::protocol::detector::phi::{Detector, Parameters};
use crate::protocol::detector::suspicion::shortest_suspicion;
use crate::protocol::detector::tuning::Tuning;

/// The φ at which an observer sends the first probe.
const FIRST_PROBE_PHI: f64 = 3.0;
/// The minimum that `DetectorConfig::tolerance` adds to a timeout, however short the interval. A
/// busy machine can delay a thread for about this long.
const MIN_TOLERANCE: Duration = Duration::from_millis(250);
/// The shortest time between probes of a member.
const MIN_PROBE_GAP: Duration = Duration::from_millis(10);
/// How much longer a distant newcomer waits for a member's first heartbeat.
const NEWCOMER_INTERVALS: u32 = 10;
/// The longest queue on its own link that an observer allows for.
const QUEUE_INTERVALS: u32 = 2;
/// A longer round trip may cross an access link, whose queue can hold up heartbeats.
pub(super) const DISTANT: Duration = Duration::from_millis(20);

/// What an observer knows about a member's silence.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// When this node began to observe the current generation.
    pub(super) since: Instant,
    /// The counter in the last heartbeat. 0 before the first one.
    pub(super) counter: u64,
    pub(super) detector: Detector,
    pub(super) probes: Probes,
    /// Extra silence to tolerate, because earlier reports were refuted.
    pub(super) extra_timeout: Duration,
    /// The round trip to the member without any queue, if this node has any idea of it.
    pub(super) distance: Option<Duration>,
    pub(super) is_observer_joining: bool,
}

/// The probes sent to a member since its last sign of life.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Probes {
    pub(super) first: Instant,
    pub(super) last: Instant,
    pub(super) count: u8,
    /// The number of consecutive probes after which this node heard from no one at all.
    pub(super) unheard: u8,
    /// Whether another observer has confirmed the silence.
    pub(super) is_confirmed: bool,
    /// Whether another member has answered from afar, so that the way out of this network is open.
    pub(super) is_way_open: bool,
    /// When other members were first asked, and when the first of them answered.
    pub(super) asked_others: Option<Instant>,
    pub(super) others_answered: Option<Instant>,
}

impl Probes {
    /// How long even the quickest of the other members has taken to answer, so far. That delay is
    /// probably on the observer's own link (Lifeguard: Dadgar, Phillips, Currey 2018, section IV).
    fn own_delay(&self) -> Duration {
        self.asked_others
            .map_or(Duration::ZERO, |asked| self.others_answered.unwrap_or(self.last) - asked)
    }
}

#[derive(Debug)]
pub(super) struct Timeouts {
    pub(super) interval: Duration,
    probe: Parameters,
    pub(super) failure: Parameters,
    /// The failure timeout for a nearby member that hasn't sent a heartbeat yet.
    pub(super) first: Duration,
}

impl Timeouts {
    pub(super) fn new(config: &Config) -> Self {
        let interval = config.interval;
        let threshold = config.detector.threshold;
        let tolerance = config.detector.tolerance.max(MIN_TOLERANCE.div_duration_f64(interval));
        let probe = Tuning {
            threshold: FIRST_PROBE_PHI.min(threshold),
            tolerance: 0.0,
            ..Tuning::default()
        };
        let failure = Tuning { threshold, tolerance, ..Tuning::default() };
        Timeouts {
            interval,
            probe: Parameters::new(&probe, interval),
            failure: Parameters::new(&failure, interval),
            first: interval.mul_f64(1.5 + tolerance.max(1.0)),
        }
    }

    /// When the next probe or the report is due.
    pub(super) fn due(&self, silence: &Silence) -> Instant {
        let Probes { last, count, is_confirmed, .. } = silence.probes;
        if count == 0 {
            return silence.detector.suspect_at(&self.probe).unwrap_or(silence.since);
        }
        let gap = if count == 1 { self.interval / 10 } else { self.interval / 4 };
        let shortest_gap =
            if silence.counter == 0 { self.first_delay(silence) / 8 } else { Duration::ZERO };
        let next_probe = last + gap.max(shortest_gap).max(MIN_PROBE_GAP);
        // The report does not have to wait for the next probe.
        let report = self.reports_at(silence);
        if is_confirmed && report > last { next_probe.min(report) } else { next_probe }
    }

    /// When to start asking other members about a silent member.
    ///
    /// A member that has never answered gets a head start. While a cluster is starting, observers
    /// change constantly and answers are slow, and indirect probes would only add to the load.
    pub(super) fn asks_others_from(&self, silence: &Silence) -> Instant {
        let head_start = self.first / 3 + self.first_delay(silence);
        if silence.counter == 0 { silence.since + head_start } else { silence.since }
    }

    /// When to report a member. A confirmed silence is reported early, so that the suspicion ends
    /// just as φ reaches the threshold. But a distant member needs time to answer its probes, or a
    /// single lost heartbeat would make it fail. If only nearby members answer, a queue may be
    /// holding up the rest, so it gets another interval. The wait for a first heartbeat is longer
    /// anyway.
    pub(super) fn reports_at(&self, silence: &Silence) -> Instant {
        let Probes { first, is_confirmed, is_way_open, .. } = silence.probes;
        let distance = silence.distance.unwrap_or_default();
        let may_be_queued = silence.counter > 0 && distance > DISTANT && !is_way_open;
        let queue = if may_be_queued { self.interval } else { Duration::ZERO };
        let deadline = self.fails_at(silence) + silence.extra_timeout + queue;
        let lead = if is_confirmed { shortest_suspicion(self.interval) } else { Duration::ZERO };
        let own_delay = silence.probes.own_delay().min(self.interval * QUEUE_INTERVALS);
        let rtt = if distance > DISTANT { distance.max(own_delay) } else { distance };
        (deadline - lead).max(first + rtt * 2)
    }

    /// When φ reaches the threshold, or the first heartbeat is overdue.
    pub(super) fn fails_at(&self, silence: &Silence) -> Instant {
        let first = || silence.since + self.first + self.first_delay(silence);
        silence.detector.suspect_at(&self.failure).unwrap_or_else(first)
    }

    /// What a long round trip adds to the wait for the first heartbeat. A newcomer is still more
    /// patient then, because its join fills its link before it has measured much.
    fn first_delay(&self, silence: &Silence) -> Duration {
        // Until the first sample, it could be that long (RFC 6298, section 2.1).
        let distance = silence.distance.unwrap_or(self.interval);
        let delay = distance.saturating_sub(self.interval / 4) * 3;
        if silence.is_observer_joining && !delay.is_zero() {
            return delay + self.interval * NEWCOMER_INTERVALS;
        }
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds from the last of many punctual heartbeats to the report.
    fn time_to_report(distance_ms: u64, probes: Probes) -> u128 {
        let timeouts = Timeouts::new(&Config::default());
        let distance = Some(Duration::from_millis(distance_ms));
        let mut silence = Silence { distance, counter: 200, ..Silence::default() };
        let mut last = Instant::ZERO;
        for _ in 0..silence.counter {
            last = last + timeouts.interval;
            silence.detector.heartbeat(last, &timeouts.failure);
        }
        silence.probes = Probes { first: timeouts.due(&silence), ..probes };
        (timeouts.reports_at(&silence) - last).as_millis()
    }

    #[test]
    fn report_depends_on_the_distance_and_on_who_else_answers() {
        let alone = Probes::default();
        let confirmed = Probes { is_confirmed: true, ..alone };
        let from_afar = Probes { is_way_open: true, ..confirmed };
        let times = |distance| [alone, confirmed, from_afar].map(|it| time_to_report(distance, it));
        assert_eq!(times(1), [2_280, 1_980, 1_980]);
        assert_eq!(times(80), [3_280, 2_980, 1_980]);
        assert_eq!(times(1_500), [4_154; 3]);

        let last = Instant::ZERO + Duration::from_secs(9);
        let unanswered = Probes { asked_others: Some(Instant::ZERO), last, ..alone };
        assert_eq!([1, 80].map(|it| time_to_report(it, unanswered)), [2_280, 5_154]);
    }
}
