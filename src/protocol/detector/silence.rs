//! What an observer knows about one member's silence, and when that calls for a probe or a report.

use std::fmt::{self, Write};
use std::time::Duration;

use crate::config::Config;
use crate::instant::AwakeInstant;
use crate::member::PeerAddr;
use crate::protocol::congestion::ACCESS_LINK_RTT;
use crate::protocol::detector::phi::{Detector, Parameters};
use crate::protocol::detector::suspicion::shortest_suspicion;
use crate::protocol::detector::tuning::Tuning;
use crate::protocol::state::Members;
use crate::protocol::wire::Report;

/// A silent member is reported after this many unanswered probes, or earlier if another observer
/// confirms the silence.
const UNANSWERED: u8 = 3;
/// How many of the members that were asked go into the evidence. That covers the first round.
const MAX_OPINIONS: usize = 7;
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

/// What an observer knows about a member's silence.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// When this node began to observe the current generation.
    since: AwakeInstant,
    /// The counter in the last heartbeat. 0 before the first one.
    counter: u64,
    detector: Detector,
    probes: Probes,
    /// The members that were asked during those probes.
    opinions: Vec<(PeerAddr, Opinion)>,
    /// Extra silence to tolerate, because earlier reports were refuted.
    extra_timeout: Duration,
    /// The round trip to the member without any queue, if this node has any idea of it.
    distance: Option<Duration>,
    is_observer_joining: bool,
}

/// A heartbeat that this node has received, or that another member has reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct SignOfLife {
    pub(super) counter: u64,
    pub(super) at: AwakeInstant,
    pub(super) kind: Sign,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sign {
    /// Only these say anything about the rhythm of the heartbeats.
    Regular,
    Answer,
    Keepalive,
    RelayedBy(PeerAddr),
}

/// What another member has said about a silent one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opinion {
    Outstanding,
    NoHeartbeat,
    SilentFor(Duration),
}

impl Opinion {
    pub(super) fn of(report: &Report) -> Self {
        if report.counter == 0 { Opinion::NoHeartbeat } else { Opinion::SilentFor(report.age) }
    }
}

impl fmt::Display for Opinion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Opinion::Outstanding => f.write_str("didn't answer"),
            Opinion::NoHeartbeat => f.write_str("knew nothing, and was left to probe it"),
            Opinion::SilentFor(age) => write!(f, "last heard from it {age:.1?} earlier"),
        }
    }
}

/// Who gets a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Member,
    OthersToo,
}

/// What a silence means so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Undecided,
    Failed,
    /// Everyone else is silent too.
    Isolated,
}

impl Silence {
    pub(super) fn begin(since: AwakeInstant, extra_timeout: Duration) -> Self {
        Silence { since, extra_timeout, ..Silence::default() }
    }

    /// Bases the timeouts on a new estimate of the distance.
    pub(super) fn on_measured(&mut self, distance: Option<Duration>) {
        self.distance = distance;
    }

    /// Counts a probe. The first goes only to the member itself. `last_heard` is when this node
    /// last heard from anyone.
    pub(super) fn on_probed(
        &mut self,
        timeouts: &Timeouts,
        awake: AwakeInstant,
        last_heard: Option<AwakeInstant>,
        is_observer_joining: bool,
    ) -> (Audience, Verdict) {
        self.is_observer_joining = is_observer_joining;
        let earlier = self.probes.count;
        let has_heard_anyone = earlier == 0 || last_heard >= Some(self.probes.last);
        self.probes.unheard =
            if has_heard_anyone { 0 } else { self.probes.unheard.saturating_add(1) };
        self.probes.last = awake;
        self.probes.count = earlier.saturating_add(1);
        let mut audience = Audience::Member;
        if earlier == 0 {
            self.probes.first = awake;
            self.opinions.clear();
        } else if awake >= timeouts.asks_others_from(self) {
            self.probes.asked_others.get_or_insert(awake);
            audience = Audience::OthersToo;
        }

        let is_proven = self.probes.is_confirmed || earlier >= UNANSWERED;
        let verdict = if self.probes.unheard >= UNANSWERED && awake >= timeouts.fails_at(self) {
            Verdict::Isolated
        } else if is_proven && has_heard_anyone && awake >= timeouts.reports_at(self) {
            Verdict::Failed
        } else {
            Verdict::Undecided
        };
        (audience, verdict)
    }

    /// Notes that another member has been asked for a second opinion.
    pub(super) fn on_asked(&mut self, other: PeerAddr) {
        if self.opinions.len() < MAX_OPINIONS && self.opinions.iter().all(|(it, _)| *it != other) {
            self.opinions.push((other, Opinion::Outstanding));
        }
    }

    /// Notes another member's answer to a probe, and returns the heartbeat that it vouches for.
    /// Unless that [ends](Silence::is_ended_by) the silence, it confirms it.
    pub(super) fn second_opinion(
        &mut self,
        awake: AwakeInstant,
        from: PeerAddr,
        report: &Report,
    ) -> Option<SignOfLife> {
        if self.probes.count == 0 {
            return None;
        }
        if let Some((_, opinion)) = self.opinions.iter_mut().find(|(it, _)| *it == from) {
            *opinion = Opinion::of(report);
        }
        self.probes.is_way_open |= awake - self.probes.last > ACCESS_LINK_RTT / 2;
        self.probes.others_answered.get_or_insert(awake);
        if report.counter == 0 {
            return None;
        }
        self.probes.is_confirmed = true;
        let sign = SignOfLife {
            counter: report.counter,
            at: awake - report.age,
            kind: Sign::RelayedBy(from),
        };
        // A heartbeat from before `since` belongs to an earlier generation.
        (sign.at > self.since).then_some(sign)
    }

    /// Ends the silence with a new sign of life.
    pub(super) fn on_heard(
        &mut self,
        timeouts: &Timeouts,
        sign: SignOfLife,
        extra_timeout: Duration,
    ) {
        debug_assert!(self.is_ended_by(sign));
        match sign.kind {
            // The answer to a probe comes between two regular heartbeats.
            Sign::Regular if self.probes.count == 0 => {
                self.detector.heartbeat(sign.at, &timeouts.failure)
            }
            Sign::Keepalive => {
                // It may stand in for a lost heartbeat, and that gap is no part of the rhythm.
                self.detector.skip_interval();
                self.detector.alive(sign.at);
            }
            _ => self.detector.alive(sign.at),
        }
        self.probes = Probes::default();
        self.counter = sign.counter;
        self.extra_timeout = extra_timeout;
    }

    /// Ends the silence because the member has refuted a report.
    pub(super) fn on_refuted(&mut self, awake: AwakeInstant, extra_timeout: Duration) {
        self.detector.alive(awake);
        self.extra_timeout = extra_timeout;
        self.on_excused();
    }

    /// Discards the probes so far, because this node may have missed the answers.
    pub(super) fn on_excused(&mut self) {
        self.probes = Probes::default();
        self.detector.skip_interval();
    }

    /// Describes the silence so far, for the log.
    pub(super) fn evidence(&self, awake: AwakeInstant, members: &Members) -> String {
        let mut text =
            format!("silent for {:.1?} despite {} probes", self.length(awake), self.probes.count);
        if self.opinions.is_empty() {
            text += "; nobody else was asked";
        }
        for (other, opinion) in &self.opinions {
            let _ = write!(text, "; {} {opinion}", members.name(*other));
        }
        text
    }

    /// Says why the next probe is due, for the log.
    pub(super) fn reason_to_probe(&self, awake: AwakeInstant) -> String {
        let Probes { count, last, .. } = self.probes;
        if count == 0 {
            return format!("no heartbeat for {:.1?}", self.length(awake));
        }
        let rtt =
            self.distance.map_or("an unknown RTT".to_owned(), |rtt| format!("an RTT of {rtt:.1?}"));
        format!("no answer to probe {count} within {:.1?}, which allows for {rtt}", awake - last)
    }

    pub(super) fn length(&self, awake: AwakeInstant) -> Duration {
        awake - self.detector.last().unwrap_or(self.since)
    }

    /// Whether the probe with this number belongs in the log. A member's very first one is routine,
    /// and more probes during a long outage say nothing new.
    pub(super) fn is_notable(&self, probe: u8) -> bool {
        let first = if self.counter == 0 { 2 } else { 1 };
        (first..=2 * UNANSWERED).contains(&probe)
    }

    /// Whether this member has been asked about the current silence, and hasn't answered yet.
    pub(super) fn awaits_opinion_of(&self, other: PeerAddr) -> bool {
        self.probes.count > 0 && self.opinions.contains(&(other, Opinion::Outstanding))
    }

    pub(super) fn is_ended_by(&self, sign: SignOfLife) -> bool {
        sign.counter > self.counter
    }

    pub(super) fn counter(&self) -> u64 {
        self.counter
    }

    pub(super) fn detector(&self) -> &Detector {
        &self.detector
    }

    pub(super) fn probes(&self) -> u8 {
        self.probes.count
    }

    pub(super) fn distance(&self) -> Option<Duration> {
        self.distance
    }

    pub(super) fn asked_others(&self) -> Option<AwakeInstant> {
        self.probes.asked_others
    }
}

/// The probes sent to a member since its last sign of life.
#[derive(Clone, Copy, Debug, Default)]
struct Probes {
    first: AwakeInstant,
    last: AwakeInstant,
    count: u8,
    /// The number of consecutive probes after which this node heard from no one at all.
    unheard: u8,
    /// Whether another observer has confirmed the silence.
    is_confirmed: bool,
    /// Whether another member has answered from afar, so that the way out of this network is open.
    is_way_open: bool,
    /// When other members were first asked, and when the first of them answered.
    asked_others: Option<AwakeInstant>,
    others_answered: Option<AwakeInstant>,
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
    pub(super) fn due(&self, silence: &Silence) -> AwakeInstant {
        let Probes { last, count, is_confirmed, .. } = silence.probes;
        if count == 0 {
            // Heartbeats that were read all at once suggest a rhythm of zero. Probing at that pace
            // would never end, because a heartbeat during a probe doesn't correct the rhythm.
            let timeout = silence.detector.timeout(&self.probe).max(self.interval);
            return silence.detector.last().map_or(silence.since, |heard| heard + timeout);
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
    fn asks_others_from(&self, silence: &Silence) -> AwakeInstant {
        let head_start = self.first / 3 + self.first_delay(silence);
        if silence.counter == 0 { silence.since + head_start } else { silence.since }
    }

    /// When to report a member. A confirmed silence is reported early, so that the suspicion ends
    /// just as φ reaches the threshold. But a distant member needs time to answer its probes, or a
    /// single lost heartbeat would make it fail. If only nearby members answer, a queue may be
    /// holding up the rest, so it gets another interval. The wait for a first heartbeat is longer
    /// anyway.
    pub(super) fn reports_at(&self, silence: &Silence) -> AwakeInstant {
        let Probes { first, is_confirmed, is_way_open, .. } = silence.probes;
        let distance = silence.distance.unwrap_or_default();
        let may_be_queued = silence.counter > 0 && distance > ACCESS_LINK_RTT && !is_way_open;
        let queue = if may_be_queued { self.interval } else { Duration::ZERO };
        let deadline = self.fails_at(silence) + silence.extra_timeout + queue;
        let lead = if is_confirmed { shortest_suspicion(self.interval) } else { Duration::ZERO };
        let own_delay = silence.probes.own_delay().min(self.interval * QUEUE_INTERVALS);
        let rtt = if distance > ACCESS_LINK_RTT { distance.max(own_delay) } else { distance };
        (deadline - lead).max(first + rtt * 2)
    }

    /// When φ reaches the threshold, or the first heartbeat is overdue.
    pub(super) fn fails_at(&self, silence: &Silence) -> AwakeInstant {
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
        let mut last = AwakeInstant::ZERO;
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

        let last = AwakeInstant::ZERO + Duration::from_secs(9);
        let unanswered = Probes { asked_others: Some(AwakeInstant::ZERO), last, ..alone };
        assert_eq!([1, 80].map(|it| time_to_report(it, unanswered)), [2_280, 5_154]);
    }
}
