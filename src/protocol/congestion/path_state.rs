//! What this node has measured about the path to each peer. Rumors, transfers, pulls and receipts
//! all feed the same estimate, and take their timeouts and windows from it.

use std::fmt;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{PathStats, PeerAddr};
use crate::protocol::clock::Limiter;
use crate::protocol::congestion::delay::DelayFilter;
use crate::protocol::congestion::distances::LOCAL_RTT;
use crate::protocol::congestion::rtt::{MIN_LATENESS, RttEstimator};
use crate::protocol::congestion::window::{
    CongestionWindow, Delays, Flight, MIN_WINDOW, WINDOW_TTL, target_queue,
};
use crate::protocol::state::insert_sorted;
use crate::protocol::wire::SAFE_DATAGRAM;

/// The first window for rumors. It is small, because a neighbor's address could be forged to point
/// at a victim.
const FIRST_OUTGOING: usize = 4 * SAFE_DATAGRAM;
/// The first window for answers (RFC 9002, section 7.2).
const FIRST_INCOMING: usize = 10 * SAFE_DATAGRAM;
/// The backoff ends here, or at twice the timeout if that is longer.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// No timeout is longer, however late some answers were (RFC 6298, section 2.5).
const MAX_TIMEOUT: Duration = Duration::from_secs(10);
/// A window makes up for at most this much waiting for the lost end of an answer.
const MAX_IDLE_TIME: Duration = Duration::from_millis(500);
/// Random loss rarely takes half of this many datagrams.
const LARGE_ANSWER: usize = 8;
/// The shortest wait for a datagram that has been overtaken.
const MIN_REORDERING: Duration = Duration::from_millis(3);
/// Losing more than this share of the datagrams behind a queue means that the queue is full.
const MUCH_LOSS: f32 = 0.125;
/// Above this share, a second copy of each request costs less than the timeouts that it saves.
const SOME_LOSS: f32 = 0.01;
/// The share of lost datagrams is averaged over about this many.
const LOSS_SAMPLES: usize = 32;
/// This many of a path's timeouts are logged at once, and then one per period.
const LOGGED_TIMEOUTS: u32 = 10;
const TIMEOUT_LOG_PERIOD: Duration = Duration::from_secs(30);
/// The longest run of timeouts that counts toward their average.
const MAX_RANDOM_RUN: u32 = 3;
/// An estimate that hasn't been used for this long is out of date (RFC 7661, section 4.4.3).
const PATH_TTL: Duration = Duration::from_secs(300);
/// A long round trip counts as a peer's distance for this many intervals, because it may date from
/// a spell of congestion. Its estimate is kept for at least as long.
pub(crate) const VALID_INTERVALS: u32 = 120;
/// The maximum number of estimates. Only peers that this node exchanges data with need one.
const MAX_PATHS: usize = 256;

/// The path to one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PathState {
    /// The cluster's estimate stands in until the first sample.
    rtt: RttEstimator,
    delay: Option<DelayFilter>,
    /// The share of the recent datagrams that were lost.
    loss: f32,
    congested_until: Instant,
    /// The number of timeouts since the last timely answer.
    timeouts: u32,
    /// How many timeouts come before a timely answer, on average.
    usual_timeouts: f32,
    /// The time of the last answer or timeout. Losing something that was sent before then doesn't
    /// count as another timeout.
    last_outcome: Instant,
    /// For the rumors that this node sends.
    pub(crate) outgoing: CongestionWindow,
    /// For the answers that this node asks for.
    pub(crate) incoming: CongestionWindow,
    /// The bytes that this node has asked for, and is still waiting for.
    pub(crate) requested: usize,
    /// Counts the datagrams in answers.
    pub(crate) delivered: usize,
}

/// What has become of the answer to one request. All numbers count datagrams.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delivery {
    /// Those that the server is known to have sent, and those that it may have sent.
    pub(crate) sent: usize,
    pub(crate) expected: usize,
    pub(crate) arrived: usize,
    /// Those from earlier answers that have turned up after being presumed lost.
    pub(crate) stragglers: usize,
    /// Those that other requests were waiting for at first, and those that they have got since.
    pub(crate) others_requested: usize,
    pub(crate) others_arrived: usize,
    /// The time that the server has left between them.
    pub(crate) gap: Duration,
    /// The delays of the first and the last one.
    pub(crate) first: Delays,
    pub(crate) last: Delays,
}

impl PathState {
    fn new(guess: RttEstimator, now: Instant) -> Self {
        PathState {
            rtt: guess,
            delay: None,
            loss: 0.0,
            congested_until: Instant::ZERO,
            timeouts: 0,
            usual_timeouts: 0.0,
            last_outcome: now,
            outgoing: CongestionWindow::new(FIRST_OUTGOING),
            incoming: CongestionWindow::new(FIRST_INCOMING),
            requested: 0,
            delivered: 0,
        }
    }

    /// Adds a round trip that ended `now`.
    pub(crate) fn sample(&mut self, now: Instant, sample: Duration) -> Delays {
        // A path's only sample is also its distance, which the detector multiplies.
        let sample = sample.min(MAX_TIMEOUT);
        let is_lossy = self.is_lossy();
        let was_congested = self.is_congested(now);
        let was_quiet = !self.is_fresh(now);
        let delay = self.delay.get_or_insert_with(|| {
            self.rtt = RttEstimator::UNKNOWN;
            DelayFilter::new(now, sample)
        });
        let queued = delay.sample(now, sample);
        let min_rtt = delay.min_rtt();
        if was_quiet {
            // The earlier samples describe a queue that has drained.
            self.rtt.limit_to(now, sample);
        } else if min_rtt <= LOCAL_RTT && !was_congested {
            // Quick answers on a LAN mean that a busy host has recovered. The queue of a full link
            // also drains now and then, but is about to fill again.
            self.rtt.limit_to(now, delay.longest());
        }
        self.rtt.sample(now, sample);

        let is_congested = delay.own_queue() > target_queue(min_rtt);
        // A short queue overflows before it gets long. Unlike random loss, that does come with some
        // delay (TCP Veno: Fu, Liew 2003).
        let may_overflow = is_lossy && delay.own_queue() > MIN_LATENESS;
        let foreign = delay.unloaded() - min_rtt;
        if is_congested || may_overflow {
            self.congested_until = now + self.congestion_cycle();
        }
        Delays { min_rtt, foreign, queued, is_congested }
    }

    /// Goes back to the minimum RTT if the path is idle. Its next request is timed and paced before
    /// any sample could show that an overload is over.
    fn forget_drained_queue(&mut self, now: Instant) {
        let is_idle = self.requested == 0 && !self.is_fresh(now);
        if is_idle && let Some(min_rtt) = self.distance() {
            self.rtt.limit_to(now, min_rtt);
            // A rate that has kept the window this small may only reflect a busy host.
            // Starting over costs no more than a new path does (RFC 5681, section 4.1).
            if self.incoming.size() <= FIRST_INCOMING {
                self.incoming = CongestionWindow::new(FIRST_INCOMING);
            }
        }
    }

    /// Drops the windows and the backoff that earlier trouble has left behind. Pings and small
    /// changes keep an estimate in use, but don't correct those.
    fn forget_old_trouble(&mut self, now: Instant) {
        self.outgoing.restart_if_outdated(now, FIRST_OUTGOING);
        self.incoming.restart_if_outdated(now, FIRST_INCOMING);
        if now - self.last_outcome > WINDOW_TTL {
            self.timeouts = 0;
        }
    }

    /// This outlasts the time that a queue takes to drain and to fill again.
    pub(crate) fn congestion_cycle(&self) -> Duration {
        self.rtt.congestion_cycle()
    }

    /// Notes that some of the datagrams that were `sent` were `lost`.
    pub(crate) fn count_losses(&mut self, lost: usize, sent: usize) {
        let samples = LOSS_SAMPLES.max(sent) as f32;
        self.loss += (lost as f32 - self.loss * sent as f32) / samples;
    }

    /// Notes that the last rumor of a flight was lost. A policer causes no delay, so if much is
    /// being sent to a remote peer and much of it is lost, the path counts as congested.
    pub(crate) fn count_lost_rumor(&mut self, now: Instant, flight: Flight) {
        self.count_losses(1, 1);
        if self.is_remote() && self.is_lossy() && flight.bytes >= MIN_WINDOW {
            self.congested_until = now + self.congestion_cycle();
        }
    }

    /// Whether many of the recent datagrams were lost, for whatever reason.
    fn is_lossy(&self) -> bool {
        self.loss > MUCH_LOSS
    }

    /// The smoothed round trip.
    pub(crate) fn rtt(&self) -> Duration {
        self.rtt.smoothed()
    }

    /// The round trip without any queue, or zero before the first sample.
    pub(crate) fn min_rtt(&self) -> Duration {
        self.distance().unwrap_or_default()
    }

    /// The same, or `None` before the first sample.
    pub(crate) fn distance(&self) -> Option<Duration> {
        self.delay.as_ref().map(DelayFilter::min_rtt)
    }

    /// The round trip that sending less wouldn't shorten, or zero before the first sample.
    pub(crate) fn unloaded(&self) -> Duration {
        self.delay.as_ref().map_or(Duration::ZERO, DelayFilter::unloaded)
    }

    /// The time since the last sample.
    pub(crate) fn age(&self, now: Instant) -> Option<Duration> {
        self.delay.map(|delay| now - delay.last_arrival())
    }

    /// Whether a queue that the last sample found could still be there.
    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        self.age(now).is_some_and(|age| age <= self.congestion_cycle())
    }

    /// What the application gets to see, or `None` before the first sample.
    pub(crate) fn stats(&self, now: Instant) -> Option<PathStats> {
        let age = self.age(now)?;
        let min_rtt = self.min_rtt();
        let rtt = self.rtt().max(min_rtt);
        // Unlike the controller, an operator also cares about a queue that others have filled.
        // Their controllers keep it short, but only stop speeding up at half the target.
        let has_queue = rtt - min_rtt > target_queue(min_rtt) / 2 && self.is_fresh(now);
        Some(PathStats { rtt, min_rtt, congested: has_queue || self.is_congested(now), age })
    }

    /// Whether further samples may show that the peer is much farther away than it was.
    pub(crate) fn may_have_moved(&self) -> bool {
        is_much_longer(self.unloaded(), self.min_rtt())
    }

    /// The round trip of the last few samples, if there were any.
    pub(crate) fn current(&self) -> Option<Duration> {
        self.delay.as_ref().map(DelayFilter::current)
    }

    /// The longest time that any of the last few samples has spent in queues, unless those have
    /// had time to drain.
    fn longest_wait(&self, now: Instant) -> Duration {
        let delay = self.delay.filter(|_| self.is_fresh(now));
        delay.map_or(Duration::ZERO, |delay| delay.longest().saturating_sub(delay.min_rtt()))
    }

    /// Whether the path has recently had a long queue, or loss that suggests a full one.
    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        now < self.congested_until
    }

    /// Whether the path leaves the local network.
    pub(crate) fn is_remote(&self) -> bool {
        self.min_rtt() > LOCAL_RTT
    }

    /// Whether the path is known to stay within the local network.
    pub(crate) fn is_local(&self) -> bool {
        self.delay.is_some() && !self.is_remote()
    }

    /// Whether the path has been congested within the last few minutes.
    pub(crate) fn was_congested(&self, now: Instant) -> bool {
        self.is_congested(now - PATH_TTL)
    }

    /// How much later than usual a datagram has to be to count as lost.
    pub(crate) fn lateness(&self) -> Duration {
        self.rtt.lateness()
    }

    /// How long to wait for a datagram that a later one has overtaken (RFC 8985, section 7.1).
    pub(crate) fn reordering(&self) -> Duration {
        (self.rtt() / 4).max(MIN_REORDERING)
    }

    /// How long to wait for an answer that the peer may hold back for `delay`, if `failures`
    /// earlier attempts have come to nothing (RFC 6298, section 5.5). The backoff begins once
    /// random loss no longer explains them.
    pub(crate) fn timeout(&self, delay: Duration, failures: u32) -> Duration {
        let timeout = self.rtt.timeout() + delay;
        let doublings = self.timeouts.max(failures).saturating_sub(self.random_timeouts()).min(8);
        (timeout * (1 << doublings)).min(MAX_BACKOFF.max(timeout * 2)).min(MAX_TIMEOUT)
    }

    pub(crate) fn timeouts(&self) -> u32 {
        self.timeouts
    }

    /// Whether the peer has stopped answering, as opposed to a random loss.
    pub(crate) fn is_silent(&self) -> bool {
        self.timeouts > self.random_timeouts()
    }

    /// How many timeouts in a row the path's usual loss explains.
    fn random_timeouts(&self) -> u32 {
        1 + (self.usual_timeouts * 6.0) as u32
    }

    /// Ends the backoff. An answer that came after its timeout doesn't do that, because it shows
    /// that the timeout is too short.
    pub(crate) fn answered_in_time(&mut self, now: Instant) {
        // A longer run was an outage, and says little about the usual loss.
        let run = self.timeouts.min(self.random_timeouts() + 1).min(MAX_RANDOM_RUN) as f32;
        self.usual_timeouts += (run - self.usual_timeouts) / 16.0;
        self.timeouts = 0;
        self.last_outcome = now;
    }

    /// Notes that nothing has come back for what was `sent` at that time.
    pub(crate) fn on_timed_out(&mut self, now: Instant, sent: Instant) {
        if sent < self.last_outcome {
            return;
        }
        self.timeouts = self.timeouts.saturating_add(1);
        self.last_outcome = now;
        if self.is_silent() {
            self.outgoing.halve(now);
            self.incoming.halve(now);
        }
    }

    /// The time over which the peer should spread an answer of this size.
    pub(crate) fn span_for(&self, bytes: usize) -> Duration {
        // A traffic shaper is slow, but adds nothing to the shortest round trip.
        let shaped = if self.is_remote() { Duration::ZERO } else { self.rtt() };
        let rtt = self.turnaround().max(shaped);
        self.incoming.span_for(bytes, rtt, self.is_lossy())
    }

    /// How many more bytes this node may ask for.
    pub(crate) fn room(&self) -> usize {
        self.incoming.size().saturating_sub(self.requested)
    }

    /// Adapts the incoming window to an answer.
    pub(crate) fn on_answered(&mut self, now: Instant, answer: &Delivery) {
        let Delivery { sent, expected, arrived, .. } = *answer;
        let mut delays = answer.last;
        let mut span = answer.gap * (sent as u32 - 1);
        let mut others = answer.others_arrived;
        if !delays.is_congested {
            // The smallest window could never grow if it didn't count answers lost at random.
            others = others.max(answer.others_requested.min(MIN_WINDOW / SAFE_DATAGRAM));
        }
        if others >= arrived {
            // Many small answers share the path, and have been arriving for the whole round trip.
            span += self.min_rtt();
        } else {
            others = 0;
        }
        // Assume that this answer has about as many stragglers as the previous one did.
        let delivered = (arrived + answer.stragglers).min(sent);
        // The end of the answer may only have been held up.
        self.count_losses(sent - delivered, sent);
        let has_overflowed = delivered <= expected / 2;
        // Loss is only this answer's fault if the answer has made a queue grow.
        let growth = delays.queued.saturating_sub(answer.first.queued);
        delays.is_congested |= (has_overflowed || self.is_lossy()) && growth > MIN_LATENESS;
        // A policer has no queue at all, but lets hardly anything of a burst through.
        delays.is_congested |= sent >= LARGE_ANSWER && delivered <= sent / 4;
        let carried = if delays.is_congested { delivered.max(2).min(sent) } else { sent };
        let flight = Flight { bytes: (others + carried) * SAFE_DATAGRAM, span };
        let size = self.incoming.size();
        self.incoming.adapt(now, flight, Delays { min_rtt: self.turnaround(), ..delays });
        if has_overflowed && expected >= LARGE_ANSWER {
            self.incoming.limit_to(size / 2);
        }
    }

    /// Whether a request should go out twice. Losing it would leave the path idle until its
    /// timeout, and that may be likely, or take much longer than the `usual` round trip.
    pub(crate) fn needs_spare_request(&self, usual: Duration) -> bool {
        self.loss > SOME_LOSS || is_much_longer(self.rtt(), usual)
    }

    /// How long the path is idle between two answers. Loss makes many of them end with a timeout.
    fn turnaround(&self) -> Duration {
        let timeout = self.lateness().min(MAX_IDLE_TIME);
        if self.is_lossy() { self.min_rtt() + timeout } else { self.min_rtt() }
    }

    /// A generous estimate of the time that it takes to fetch this much.
    pub(crate) fn time_for(&self, bytes: usize) -> Duration {
        self.incoming.sending_time(bytes) * 2
    }

    /// About how many bytes per second this node could fetch, or 0 if it can't tell.
    pub(crate) fn throughput(&self) -> f32 {
        if self.delay.is_none() || self.is_silent() {
            return 0.0;
        }
        let size = self.incoming.size();
        size as f32 / (self.min_rtt() + self.incoming.sending_time(size)).as_secs_f32().max(1e-3)
    }
}

impl fmt::Display for PathState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.distance() {
            Some(min_rtt) => {
                write!(f, "RTT {:.1?} (at best {min_rtt:.1?})", self.rtt().max(min_rtt))?
            }
            None => f.write_str("RTT unknown")?,
        }
        // Loss is measured from answers, so the figure is out of date while there are none.
        match self.timeouts {
            0 => write!(f, ", {}% loss", (self.loss * 100.0) as u32),
            timeouts => write!(f, ", timeouts in a row: {timeouts}"),
        }
    }
}

/// How a path is doing, as the log puts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Condition {
    #[strum(to_string = "clear again")]
    Clear,
    #[strum(to_string = "no longer throttled, but was still slow when last measured")]
    StillSlow,
    Congested,
    Silent,
}

/// Whether one round trip is longer than another by more than chance.
pub(crate) fn is_much_longer(rtt: Duration, other: Duration) -> bool {
    rtt > other * 2 + MIN_LATENESS
}

/// The estimates for all peers, sorted by address.
#[derive(Debug, Default)]
pub(crate) struct PathStates(Vec<Slot>);

#[derive(Debug)]
struct Slot {
    peer: PeerAddr,
    used: Instant,
    logged: Condition,
    timeout_logs: Limiter,
    path_state: PathState,
}

impl PathStates {
    /// The estimate for a peer, or a first one that is based on `guess`.
    pub(crate) fn get(&self, peer: PeerAddr, guess: RttEstimator) -> PathState {
        match self.find(peer) {
            Ok(index) => self.0[index].path_state,
            Err(_) => PathState::new(guess, Instant::ZERO),
        }
    }

    /// Like [`PathStates::get`], but keeps the estimate.
    pub(crate) fn keep(
        &mut self,
        now: Instant,
        peer: PeerAddr,
        guess: RttEstimator,
    ) -> &mut PathState {
        if self.0.len() >= MAX_PATHS && self.find(peer).is_err() {
            let oldest = (0..MAX_PATHS).min_by_key(|index| self.0[*index].used);
            self.0.remove(oldest.unwrap_or(0));
        }
        let index = self.find(peer).unwrap_or_else(|index| {
            let path_state = PathState::new(guess, now);
            let slot = Slot {
                peer,
                used: now,
                logged: Condition::Clear,
                timeout_logs: Limiter::default(),
                path_state,
            };
            self.0.insert(index, slot);
            index
        });
        self.0[index].used = now;
        &mut self.0[index].path_state
    }

    /// The peer with the shortest current round trip, among those that `is_eligible`.
    pub(crate) fn nearest(&self, is_eligible: impl Fn(PeerAddr) -> bool) -> Option<PeerAddr> {
        let eligible = self.0.iter().filter(|slot| is_eligible(slot.peer));
        eligible
            .filter_map(|slot| Some((slot.path_state.current()?, slot.peer)))
            .min()
            .map(|it| it.1)
    }

    /// The estimates that are kept, by address.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PeerAddr, &PathState)> {
        self.0.iter().map(|slot| (slot.peer, &slot.path_state))
    }

    /// The `figure` of each path that has one, in ascending order.
    pub(crate) fn sorted(
        &self,
        figure: &dyn Fn(PeerAddr, &PathState) -> Option<Duration>,
    ) -> Vec<Duration> {
        let mut figures = Vec::new();
        for figure in self.iter().filter_map(|(peer, path)| figure(peer, path)) {
            insert_sorted(&mut figures, figure, |it| *it);
        }
        figures
    }

    /// Whether any path leaves the local network.
    pub(crate) fn has_remote(&self) -> bool {
        self.iter().any(|(_, path)| path.is_remote())
    }

    /// Whether datagrams beyond the local network have just waited for longer than this.
    pub(crate) fn has_wait_above(&self, now: Instant, limit: Duration) -> bool {
        self.iter().any(|(_, path)| path.is_remote() && path.longest_wait(now) > limit)
    }

    /// Returns a path whose condition has changed since it was last returned.
    pub(crate) fn next_change(&mut self, now: Instant) -> Option<(PeerAddr, Condition)> {
        for slot in &mut self.0 {
            let condition = match &slot.path_state {
                path if path.is_silent() => Condition::Silent,
                path if path.is_congested(now) => Condition::Congested,
                _ if slot.logged == Condition::Clear => Condition::Clear,
                // Old timeouts are forgotten even if the peer never answers again.
                path if slot.logged == Condition::Silent && !path.is_fresh(now) => {
                    Condition::Silent
                }
                path if is_much_longer(path.rtt(), path.min_rtt()) => Condition::StillSlow,
                _ => Condition::Clear,
            };
            if condition != slot.logged {
                slot.logged = condition;
                return Some((slot.peer, condition));
            }
        }
        None
    }

    /// Whether a timeout belongs in the log. On a busy path, a little loss causes so many that they
    /// would crowd out the other lines.
    pub(crate) fn may_log_timeout(&mut self, now: Instant, peer: PeerAddr) -> bool {
        let Ok(index) = self.find(peer) else { return true };
        self.0[index].timeout_logs.allows(now, TIMEOUT_LOG_PERIOD, LOGGED_TIMEOUTS)
    }

    /// Forgets what is out of date.
    pub(crate) fn handle_interval(&mut self, now: Instant, interval: Duration) {
        let ttl = PATH_TTL.max(interval * VALID_INTERVALS);
        self.0.retain(|slot| now - slot.used < ttl);
        self.0.shrink_to_fit();
        for slot in &mut self.0 {
            slot.path_state.forget_old_trouble(now);
        }
    }

    pub(crate) fn forget_drained_queues(&mut self, now: Instant) {
        for slot in &mut self.0 {
            slot.path_state.forget_drained_queue(now);
        }
    }

    fn find(&self, peer: PeerAddr) -> Result<usize, usize> {
        self.0.binary_search_by_key(&peer, |slot| slot.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn growing_queue_is_congestion_but_stray_datagrams_and_a_longer_route_are_not() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        let mut now = Instant::ZERO;
        let mut is_congested = |pause, rtt| {
            now = now + ms(pause);
            path_state.sample(now, ms(rtt)).is_congested
        };
        assert_eq!([1, 900, 900, 1].map(|it| is_congested(10, it)), [false; 4]);
        assert_eq!([310, 10, 10, 10].map(|pause| is_congested(pause, 300)), [false; 4]);
        assert_eq!(
            [360, 420, 480, 540].map(|it| is_congested(70, it)),
            [false, false, false, true]
        );
    }

    #[test]
    fn backoff_begins_with_the_second_timeout_and_ends_with_a_timely_answer() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        let mut now = Instant::ZERO;
        let timeouts = [(); 7].map(|()| {
            let timeout = path_state.timeout(Duration::ZERO, 0);
            path_state.on_timed_out(now + timeout, now);
            // Everything that was sent together counts once.
            path_state.on_timed_out(now + timeout, now);
            now = now + timeout;
            timeout.as_millis()
        });
        assert_eq!(timeouts, [200, 200, 400, 800, 1_600, 2_000, 2_000]);
        path_state.answered_in_time(now);
        assert_eq!(path_state.timeout(Duration::ZERO, 0), ms(200));
    }

    #[test]
    fn outage_leaves_no_backoff_or_small_window_behind() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        let outage = Instant::ZERO + WINDOW_TTL * 10;
        for _ in 0..7 {
            path_state.on_timed_out(outage, outage);
        }
        let [soon, later] = [WINDOW_TTL / 2, WINDOW_TTL * 2].map(|time| {
            path_state.forget_old_trouble(outage + time);
            (path_state.timeout(Duration::ZERO, 0), path_state.outgoing.size(), path_state.room())
        });
        assert_eq!(soon, (MAX_BACKOFF, MIN_WINDOW, MIN_WINDOW));
        assert_eq!(later, (ms(200), FIRST_OUTGOING, FIRST_INCOMING));
    }

    #[test]
    fn timeout_follows_three_quicker_answers_in_a_row_on_a_lan() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        let mut now = Instant::ZERO;
        let timeouts = [1, 700, 30, 30, 30, 1, 1, 1].map(|rtt| {
            now = now + ms(100);
            path_state.sample(now, ms(rtt));
            path_state.timeout(Duration::ZERO, 0)
        });
        assert!(timeouts[3] > ms(500), "{timeouts:?}");
        assert_eq!([timeouts[4], timeouts[7]], [ms(90), ms(21)]);
    }

    #[test]
    fn quick_answer_after_a_quiet_spell_counts_alone() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        for (at, rtt) in [(1_000, 60), (10_000, 1)] {
            path_state.sample(Instant::ZERO + ms(at), ms(rtt));
            assert_eq!(path_state.rtt(), ms(rtt));
        }
    }

    #[test]
    fn timeout_of_a_steady_path_settles_even_with_rare_samples() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        for minute in 1..20 {
            path_state.sample(Instant::ZERO + ms(60_000 * minute), ms(100));
        }
        assert_eq!(path_state.timeout(Duration::ZERO, 0), ms(120));
    }

    #[test]
    fn one_very_late_answer_does_not_put_a_peer_minutes_away() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        path_state.sample(Instant::ZERO + ms(90_000), ms(90_000));
        assert_eq!(path_state.distance(), Some(MAX_TIMEOUT));
    }

    #[test]
    fn requests_go_out_twice_only_while_datagrams_are_being_lost() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        path_state.count_losses(1, 20);
        assert!(path_state.needs_spare_request(ms(1)));
        path_state.count_losses(0, 30);
        assert!(!path_state.needs_spare_request(ms(1)));
    }

    #[test]
    fn idle_path_forgets_its_queue() {
        let peer = std::net::SocketAddr::from(([10, 0, 0, 1], 1)).into();
        let mut path_states = PathStates::default();
        for (at, rtt) in [(100, 50), (800, 700), (900, 700)] {
            let now = Instant::ZERO + ms(at);
            path_states.keep(now, peer, RttEstimator::UNKNOWN).sample(now, ms(rtt));
        }
        let [soon, later] = [1_000, 5_000].map(|at| {
            path_states.forget_drained_queues(Instant::ZERO + ms(at));
            path_states.get(peer, RttEstimator::UNKNOWN).timeout(Duration::ZERO, 0)
        });
        assert!(soon > ms(700) && later == ms(150), "{soon:?}, {later:?}");
    }

    #[test]
    fn estimates_are_bounded_and_expire() {
        let mut path_states = PathStates::default();
        for port in 1..1_000 {
            let peer = std::net::SocketAddr::from(([10, 0, 0, 1], port)).into();
            path_states.keep(Instant::from_micros(port.into()), peer, RttEstimator::UNKNOWN);
        }
        assert_eq!(path_states.0.len(), MAX_PATHS);
        path_states.handle_interval(Instant::ZERO + PATH_TTL * 2, ms(1_000));
        assert_eq!(path_states.0.capacity(), 0);
    }

    #[test]
    fn timeout_is_capped_however_late_the_answers_were() {
        let mut path_state = PathState::new(RttEstimator::UNKNOWN, Instant::ZERO);
        for minute in 1..20 {
            path_state.sample(Instant::ZERO + ms(60_000 * minute), ms(50_000));
        }
        assert_eq!(path_state.timeout(Duration::ZERO, 5), MAX_TIMEOUT);
    }
}
