//! What this node has measured about the path to each peer. Rumors, transfers, pulls and receipts
//! all feed the same estimate, and take their timeouts and windows from it.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::path::round_trip::{MIN_LATENESS, RoundTrip};
use crate::protocol::path::window::{
    Delays, Flight, GROWTH, MIN_WINDOW, SLOWEST_RATE, Window, target_queue,
};
use crate::protocol::wire::SAFE_DATAGRAM;

/// The first window for rumors. It is small, because a neighbor's address could be forged to point
/// at a victim.
const FIRST_OUTGOING: usize = 4 * SAFE_DATAGRAM;
/// The first window for answers (RFC 9002, section 7.2).
const FIRST_INCOMING: usize = 10 * SAFE_DATAGRAM;
/// The largest first window that a path inherits from another one.
const MAX_INHERITED: usize = 64 * SAFE_DATAGRAM;
/// A peer that answers within this time is on the local network.
pub(crate) const LOCAL_ROUND_TRIP: Duration = Duration::from_millis(5);
/// However small their windows are, the narrow paths may have this much in flight together.
const SHARED_INCOMING: usize = 6 * SAFE_DATAGRAM;
/// The backoff ends here, or at twice the timeout if that is longer. It is also how long a queue
/// gets to drain, unless [`PATIENCE`] round trips are longer.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// No timeout is longer, however late some answers were (RFC 6298, section 2.5).
const MAX_TIMEOUT: Duration = Duration::from_secs(10);
/// How many round trips a queue gets to drain.
const PATIENCE: u32 = 4;
/// The shortest wait for a datagram that has been overtaken.
const MIN_REORDERING: Duration = Duration::from_millis(3);
/// Losing more than this share of the datagrams behind a queue means that the queue is full.
const MUCH_LOSS: f32 = 0.125;
/// The share of lost datagrams is averaged over about this many.
const LOSS_SAMPLES: usize = 32;
/// The longest run of timeouts that counts toward their average.
const MAX_RANDOM_RUN: u32 = 3;
/// An estimate that hasn't been used for this long is out of date (RFC 7661, section 4.4.3).
const KEPT_FOR: Duration = Duration::from_secs(300);
/// The maximum number of estimates. Only peers that this node exchanges data with need one.
const MAX_KEPT: usize = 256;

/// The path to one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Estimate {
    /// The cluster's estimate stands in until the first sample.
    round_trip: RoundTrip,
    queue: Option<QueueDelay>,
    /// The share of the recent datagrams that were lost.
    loss: f32,
    congested_until: Instant,
    last_long_queue: Option<Instant>,
    /// The number of timeouts since the last timely answer.
    timeouts: u32,
    /// How many timeouts come before a timely answer, on average.
    usual_timeouts: f32,
    /// The time of the last answer or timeout. Losing something that was sent before then doesn't
    /// count as another timeout.
    last_outcome: Instant,
    /// For the rumors that this node sends.
    pub(crate) outgoing: Window,
    /// For the answers that this node asks for.
    pub(crate) incoming: Window,
    /// The bytes that this node has asked for, and is still waiting for.
    pub(crate) requested: usize,
    /// Counts the datagrams in answers.
    pub(crate) delivered: usize,
}

/// Tells the time spent in queues from the rest of a round trip (RFC 6817, section 3.4.2).
#[derive(Clone, Copy, Debug)]
struct QueueDelay {
    base: Duration,
    /// The latest samples, newest first. Their minimum is immune to a stray datagram.
    recent: [Duration; 3],
    /// When a sample last found the queue nearly empty, and the lowest sample since then.
    drained: Instant,
    lowest: Duration,
}

impl Estimate {
    fn new(guess: RoundTrip, now: Instant) -> Self {
        Estimate {
            round_trip: guess,
            queue: None,
            loss: 0.0,
            congested_until: Instant::ZERO,
            last_long_queue: None,
            timeouts: 0,
            usual_timeouts: 0.0,
            last_outcome: now,
            outgoing: Window::new(FIRST_OUTGOING),
            incoming: Window::new(FIRST_INCOMING),
            requested: 0,
            delivered: 0,
        }
    }

    /// Adds a round trip that ended `now`.
    pub(crate) fn sample(&mut self, now: Instant, sample: Duration) -> Delays {
        let queue = self.queue.get_or_insert_with(|| {
            self.round_trip = RoundTrip::UNKNOWN;
            QueueDelay { base: sample, recent: [sample; 3], drained: now, lowest: sample }
        });
        self.round_trip.sample(now, sample);
        queue.sample(now, sample);
        let is_empty = queue.recent.iter().all(|sample| *sample < MIN_LATENESS);
        let is_congested = queue.current() > queue.base + target_queue(queue.base);
        let delays = Delays { base: queue.base, queued: sample - queue.base, is_congested };
        if is_congested {
            self.last_long_queue = Some(now);
        }
        // A short queue overflows before it gets long. Unlike random loss, that does come with some
        // delay (TCP Veno: Fu, Liew 2003).
        let may_overflow = self.is_lossy() && self.has_queue();
        if is_congested || may_overflow {
            self.congested_until = now + self.congestion_cycle();
        }
        if is_empty && !self.is_remote() {
            self.forget_queue(now);
        }
        delays
    }

    /// Starts the smoothed round trip afresh, because the queue that has raised it is gone. It
    /// would otherwise take dozens of samples to come down, and most paths are rarely used.
    fn forget_queue(&mut self, now: Instant) {
        let mut unqueued = RoundTrip::UNKNOWN;
        unqueued.sample(now, self.base());
        if is_much_longer(self.round_trip.timeout(), unqueued.timeout()) {
            self.round_trip = unqueued;
        }
    }

    /// Whether the path has been out of use for long enough to have drained.
    fn has_rested(&self, now: Instant) -> bool {
        let is_idle = self.queue.is_some() && self.timeouts == 0 && self.requested == 0;
        is_idle && self.round_trip.age(now) > self.congestion_cycle()
    }

    /// This outlasts the time that a queue takes to drain and to fill again.
    pub(crate) fn congestion_cycle(&self) -> Duration {
        self.round_trip() * PATIENCE + MAX_BACKOFF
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
    pub(crate) fn is_lossy(&self) -> bool {
        self.loss > MUCH_LOSS
    }

    /// The smoothed round trip.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip.mean()
    }

    /// The round trip without any queue, or zero before the first sample.
    pub(crate) fn base(&self) -> Duration {
        self.queue.map_or(Duration::ZERO, |queue| queue.base)
    }

    /// The round trip of the last few samples, if there were any.
    pub(crate) fn current(&self) -> Option<Duration> {
        self.queue.as_ref().map(QueueDelay::current)
    }

    /// The longest time that any of the last few samples has spent in queues, unless those have
    /// had time to drain.
    pub(crate) fn longest_wait(&self, now: Instant) -> Duration {
        let queue = self.queue.filter(|_| self.round_trip.age(now) <= self.congestion_cycle());
        let longest = queue.and_then(|queue| queue.recent.into_iter().max());
        longest.unwrap_or_default().saturating_sub(self.base())
    }

    /// Whether the last few samples have found a queue, however short.
    pub(crate) fn has_queue(&self) -> bool {
        self.current() > Some(self.base() + MIN_LATENESS)
    }

    /// Whether the path has recently had a long queue, or loss that suggests a full one.
    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        now < self.congested_until
    }

    /// Whether the path leaves the local network.
    pub(crate) fn is_remote(&self) -> bool {
        self.base() > LOCAL_ROUND_TRIP
    }

    /// Whether the path is known to stay within the local network.
    pub(crate) fn is_local(&self) -> bool {
        self.queue.is_some() && !self.is_remote()
    }

    /// Whether the path has been congested within the last few minutes.
    pub(crate) fn was_congested(&self, now: Instant) -> bool {
        self.is_congested(now - KEPT_FOR)
    }

    /// Whether delay, rather than only loss, has shown congestion within the last few minutes.
    pub(crate) fn had_long_queue(&self, now: Instant) -> bool {
        self.last_long_queue.is_some_and(|last| now - last < KEPT_FOR)
    }

    /// How much later than usual a datagram has to be to count as lost.
    pub(crate) fn lateness(&self) -> Duration {
        self.round_trip.lateness()
    }

    /// How long to wait for a datagram that a later one has overtaken (RFC 8985, section 7.1).
    pub(crate) fn reordering(&self) -> Duration {
        (self.round_trip() / 4).max(MIN_REORDERING)
    }

    /// How long to wait for an answer that the peer may hold back for `delay`, if `failures`
    /// earlier attempts have come to nothing (RFC 6298, section 5.5). The backoff begins once
    /// random loss no longer explains them.
    pub(crate) fn timeout(&self, delay: Duration, failures: u32) -> Duration {
        let timeout = self.round_trip.timeout() + delay;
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
    pub(crate) fn timed_out(&mut self, now: Instant, sent: Instant) {
        if sent < self.last_outcome {
            return;
        }
        self.timeouts = self.timeouts.saturating_add(1);
        self.last_outcome = now;
        if self.is_silent() {
            self.outgoing.limit_to(self.outgoing.size() / 2);
            self.incoming.limit_to(self.incoming.size() / 2);
        }
    }

    /// The time over which the peer should spread an answer of this size.
    pub(crate) fn span_for(&self, bytes: usize) -> Duration {
        self.incoming.span_for(bytes, self.turnaround(), self.is_lossy())
    }

    /// Adapts the incoming window to an answer.
    pub(crate) fn answered(&mut self, flight: Flight, delays: Delays) {
        self.incoming.adapt(flight, Delays { base: self.turnaround(), ..delays });
    }

    /// How long the path is idle between two answers. Loss makes many of them end with a timeout.
    fn turnaround(&self) -> Duration {
        let timeout = self.lateness().min(MAX_BACKOFF / 4);
        if self.is_lossy() { self.base() + timeout } else { self.base() }
    }

    /// A generous estimate of the time that it takes to fetch this much.
    pub(crate) fn time_for(&self, bytes: usize) -> Duration {
        self.incoming.sending_time(bytes) * 2
    }

    /// About how many bytes per second this node could fetch, or 0 if it can't tell.
    pub(crate) fn throughput(&self) -> f32 {
        if self.queue.is_none() || self.is_silent() {
            return 0.0;
        }
        let size = self.incoming.size();
        size as f32 / (self.base() + self.incoming.sending_time(size)).as_secs_f32().max(1e-3)
    }

    /// Whether the path is slow, or hasn't been shown to be fast.
    pub(crate) fn is_narrow(&self, now: Instant) -> bool {
        (self.incoming.size() <= FIRST_INCOMING && !self.is_local()) || self.is_congested(now)
    }
}

impl QueueDelay {
    fn sample(&mut self, now: Instant, sample: Duration) {
        self.recent = [sample, self.recent[0], self.recent[1]];
        self.base = self.base.min(sample);
        self.lowest = self.lowest.min(sample);
        // A delay that stays although the windows have shrunk is a longer route, or somebody else's
        // traffic.
        let is_lasting = now - self.drained > MAX_BACKOFF.max(self.lowest * PATIENCE);
        if is_lasting {
            self.base = self.lowest;
        }
        if is_lasting || sample <= self.base + target_queue(self.base) / 2 {
            self.drained = now;
            self.lowest = Duration::MAX;
        }
    }

    fn current(&self) -> Duration {
        self.recent[0].min(self.recent[1]).min(self.recent[2])
    }
}

/// Whether one round trip is longer than another by more than chance.
pub(crate) fn is_much_longer(round_trip: Duration, other: Duration) -> bool {
    round_trip > other * 2 + MIN_LATENESS
}

/// The estimates for all peers, sorted by address.
#[derive(Debug, Default)]
pub(crate) struct Estimates(Vec<Kept>);

#[derive(Debug)]
struct Kept {
    peer: PeerAddr,
    used: Instant,
    estimate: Estimate,
}

impl Estimates {
    /// The estimate for a peer, or a first one that is based on `guess`.
    pub(crate) fn get(&self, peer: PeerAddr, guess: RoundTrip) -> Estimate {
        match self.find(peer) {
            Ok(index) => self.0[index].estimate,
            Err(_) => self.first_estimate(guess, Instant::ZERO),
        }
    }

    /// Like [`Estimates::get`], but keeps the estimate.
    pub(crate) fn keep(&mut self, now: Instant, peer: PeerAddr, guess: RoundTrip) -> &mut Estimate {
        if self.0.len() >= MAX_KEPT && self.find(peer).is_err() {
            let oldest = (0..MAX_KEPT).min_by_key(|index| self.0[*index].used);
            self.0.remove(oldest.unwrap_or(0));
        }
        let index = self.find(peer).unwrap_or_else(|index| {
            let estimate = self.first_estimate(guess, now);
            self.0.insert(index, Kept { peer, used: now, estimate });
            index
        });
        self.0[index].used = now;
        &mut self.0[index].estimate
    }

    /// How many more bytes this node may ask a peer for.
    ///
    /// What limits several narrow paths is probably this node's own link, so they share a window.
    /// It holds at least what the slowest link carries in a round trip.
    pub(crate) fn room(&self, now: Instant, peer: PeerAddr) -> usize {
        let estimate = self.get(peer, RoundTrip::UNKNOWN);
        let room = estimate.incoming.size().saturating_sub(estimate.requested);
        if !estimate.is_narrow(now) {
            return room;
        }
        let busy = self.0.iter().map(|kept| &kept.estimate).filter(|other| other.requested > 0);
        let narrow = busy.filter(|other| other.is_narrow(now) && !other.is_silent());
        let requested = narrow.map(|other| other.requested).sum();
        let slowest = (SLOWEST_RATE * estimate.base().as_secs_f32()) as usize;
        let shared = estimate.incoming.size().max(SHARED_INCOMING).max(slowest);
        let shared = shared.saturating_sub(requested);
        // Without any sign of trouble, a path needn't wait for the others.
        let is_idle = estimate.requested == 0 && !estimate.is_congested(now);
        room.min(shared).max(if is_idle { MIN_WINDOW } else { 0 })
    }

    /// The peer with the longest current round trip, among those that `is_eligible`.
    pub(crate) fn farthest(&self, is_eligible: impl Fn(PeerAddr) -> bool) -> Option<PeerAddr> {
        let eligible = self.0.iter().filter(|kept| is_eligible(kept.peer));
        eligible.max_by_key(|kept| kept.estimate.current()).map(|kept| kept.peer)
    }

    /// The peer with the shortest current round trip, among those that `is_eligible`.
    pub(crate) fn nearest(&self, is_eligible: impl Fn(PeerAddr) -> bool) -> Option<PeerAddr> {
        let eligible = self.0.iter().filter(|kept| is_eligible(kept.peer));
        eligible.filter_map(|kept| Some((kept.estimate.current()?, kept.peer))).min().map(|it| it.1)
    }

    /// The estimates that are kept, by address.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PeerAddr, &Estimate)> {
        self.0.iter().map(|kept| (kept.peer, &kept.estimate))
    }

    /// The peers that are answering in much less than this round trip.
    pub(crate) fn much_nearer_than(&self, round_trip: Duration) -> impl Iterator<Item = PeerAddr> {
        let is_nearer = move |kept: &&Kept| {
            let current = kept.estimate.current().filter(|_| kept.estimate.timeouts == 0);
            current.is_some_and(|current| is_much_longer(round_trip, current))
        };
        self.0.iter().filter(is_nearer).map(|kept| kept.peer)
    }

    /// Forgets what is out of date.
    pub(crate) fn handle_interval(&mut self, now: Instant) {
        self.0.retain(|kept| now - kept.used < KEPT_FOR);
        self.0.shrink_to_fit();
        for kept in self.0.iter_mut().filter(|kept| kept.estimate.has_rested(now)) {
            kept.estimate.forget_queue(now);
        }
    }

    /// A wide path beyond the local network shows that this end is fast, so a new path needn't
    /// begin with the smallest window (RFC 9040, section 7).
    fn first_estimate(&self, guess: RoundTrip, now: Instant) -> Estimate {
        let all = self.0.iter().map(|kept| &kept.estimate);
        let distant = all.filter(|it| it.is_remote() && it.congested_until == Instant::ZERO);
        let proven = distant.map(|it| it.incoming.size() / GROWTH).max().unwrap_or(0);
        let incoming = Window::new(proven.clamp(FIRST_INCOMING, MAX_INHERITED));
        Estimate { incoming, ..Estimate::new(guess, now) }
    }

    fn find(&self, peer: PeerAddr) -> Result<usize, usize> {
        self.0.binary_search_by_key(&peer, |kept| kept.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn stray_datagrams_are_not_congestion_and_a_longer_route_soon_is_not_either() {
        let mut estimate = Estimate::new(RoundTrip::UNKNOWN, Instant::ZERO);
        let mut now = Instant::ZERO;
        let mut is_congested = |millis| {
            now = now + ms(100);
            estimate.sample(now, ms(millis)).is_congested
        };
        assert_eq!([1, 900, 900, 1].map(&mut is_congested), [false; 4]);
        assert_eq!([300; 4].map(&mut is_congested), [false, false, true, true]);
        assert_eq!([300; 20].map(&mut is_congested).last(), Some(&false));
    }

    #[test]
    fn backoff_begins_with_the_second_timeout_and_ends_with_a_timely_answer() {
        let mut estimate = Estimate::new(RoundTrip::UNKNOWN, Instant::ZERO);
        let mut now = Instant::ZERO;
        let timeouts = [(); 7].map(|()| {
            let timeout = estimate.timeout(Duration::ZERO, 0);
            estimate.timed_out(now + timeout, now);
            // Everything that was sent together counts once.
            estimate.timed_out(now + timeout, now);
            now = now + timeout;
            timeout.as_millis()
        });
        assert_eq!(timeouts, [200, 200, 400, 800, 1_600, 2_000, 2_000]);
        estimate.answered_in_time(now);
        assert_eq!(estimate.timeout(Duration::ZERO, 0), ms(200));
    }

    #[test]
    fn timeouts_return_to_normal_once_a_queue_is_gone() {
        let peer = std::net::SocketAddr::from(([10, 0, 0, 1], 1)).into();
        let timeout_after = |samples: &[u64], rest: Duration| {
            let mut estimates = Estimates::default();
            let mut now = Instant::ZERO;
            for millis in samples {
                now = now + ms(100);
                estimates.keep(now, peer, RoundTrip::UNKNOWN).sample(now, ms(*millis));
            }
            estimates.handle_interval(now + rest);
            estimates.get(peer, RoundTrip::UNKNOWN).timeout(Duration::ZERO, 0)
        };
        assert!(timeout_after(&[700, 700, 1, 1], ms(0)) > ms(700));
        assert_eq!(timeout_after(&[700, 700, 1, 1, 1], ms(0)), ms(21));
        assert!(timeout_after(&[50, 700, 700], ms(1_000)) > ms(500));
        assert_eq!(timeout_after(&[50, 700, 700], ms(5_000)), ms(150));
    }

    #[test]
    fn estimates_are_bounded_and_expire() {
        let mut estimates = Estimates::default();
        for port in 1..1_000 {
            let peer = std::net::SocketAddr::from(([10, 0, 0, 1], port)).into();
            estimates.keep(Instant::from_micros(port.into()), peer, RoundTrip::UNKNOWN);
        }
        assert_eq!(estimates.0.len(), MAX_KEPT);
        estimates.handle_interval(Instant::ZERO + KEPT_FOR * 2);
        assert_eq!(estimates.0.capacity(), 0);
    }
}
