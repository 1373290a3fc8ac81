//! The simulated network: loss, duplication, delay, reordering, corruption and cuts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::sim::draws::{Draws, Purpose};
use crate::sim::link::{Link, Queue};
use crate::sim::statistics::Statistics;

/// The time after which a replayed datagram arrives again.
pub const REPLAY_AFTER: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(90);

/// Faults to inject into the simulated network.
///
/// Probabilities apply to each datagram and range from 0 (never) to 1 (always), so 10% is `0.1`.
///
/// Start from [`Faults::NONE`], which is the default:
/// ```
/// use grapevine_cluster::sim::{Faults, Sim};
/// use std::time::Duration;
///
/// let delay = Duration::from_millis(40)..Duration::from_millis(50);
/// Sim::new(1).set_faults(Faults::NONE.with_loss(0.1).with_delay(delay));
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Faults {
    /// The probability that a datagram is lost.
    pub loss: f64,
    /// The probability that a datagram arrives twice.
    pub duplication: f64,
    /// The range that each datagram's delay is drawn from, so datagrams may overtake each other.
    /// Defaults to 0.1 to 0.5 ms.
    pub delay: Range<Duration>,
    /// The probability that a datagram gets an extra delay of up to `reordering_delay`.
    pub reordering: f64,
    /// The maximum extra delay for a reordered datagram. Defaults to 2 seconds.
    pub reordering_delay: Duration,
    /// The probability that one to four bits are flipped.
    pub corruption: f64,
    /// The probability that a datagram is truncated.
    pub truncation: f64,
    /// The probability that a datagram arrives again 5 to 90 seconds later.
    pub replay: f64,
    /// The size limit for datagrams in bytes, or `None` for no limit. Larger datagrams are dropped,
    /// as on a path with a small MTU.
    pub largest: Option<usize>,
    /// The bandwidth from each node to each other node, or `None` for no limit. Datagrams that
    /// would be queued for more than a second are dropped. To limit all of a host's traffic
    /// together, use a [`Link`].
    pub bytes_per_second: Option<u64>,
}

impl Faults {
    /// A local network: a delay of 0.1 to 0.5 ms, and no faults.
    pub const NONE: Faults = Faults {
        loss: 0.0,
        duplication: 0.0,
        delay: Duration::from_micros(100)..Duration::from_micros(500),
        reordering: 0.0,
        reordering_delay: Duration::from_secs(2),
        corruption: 0.0,
        truncation: 0.0,
        replay: 0.0,
        largest: None,
        bytes_per_second: None,
    };

    /// Sets [`loss`](Self::loss).
    #[must_use]
    pub const fn with_loss(mut self, loss: f64) -> Self {
        self.loss = loss;
        self
    }

    /// Sets [`duplication`](Self::duplication).
    #[must_use]
    pub const fn with_duplication(mut self, duplication: f64) -> Self {
        self.duplication = duplication;
        self
    }

    /// Sets [`delay`](Self::delay).
    #[must_use]
    pub const fn with_delay(mut self, delay: Range<Duration>) -> Self {
        self.delay = delay;
        self
    }

    /// Sets [`reordering`](Self::reordering).
    #[must_use]
    pub const fn with_reordering(mut self, reordering: f64) -> Self {
        self.reordering = reordering;
        self
    }

    /// Sets [`reordering_delay`](Self::reordering_delay).
    #[must_use]
    pub const fn with_reordering_delay(mut self, reordering_delay: Duration) -> Self {
        self.reordering_delay = reordering_delay;
        self
    }

    /// Sets [`corruption`](Self::corruption).
    #[must_use]
    pub const fn with_corruption(mut self, corruption: f64) -> Self {
        self.corruption = corruption;
        self
    }

    /// Sets [`truncation`](Self::truncation).
    #[must_use]
    pub const fn with_truncation(mut self, truncation: f64) -> Self {
        self.truncation = truncation;
        self
    }

    /// Sets [`replay`](Self::replay).
    #[must_use]
    pub const fn with_replay(mut self, replay: f64) -> Self {
        self.replay = replay;
        self
    }

    /// Sets [`largest`](Self::largest).
    #[must_use]
    pub const fn with_largest(mut self, largest: usize) -> Self {
        self.largest = Some(largest);
        self
    }

    /// Sets [`bytes_per_second`](Self::bytes_per_second).
    #[must_use]
    pub const fn with_bytes_per_second(mut self, bytes_per_second: u64) -> Self {
        self.bytes_per_second = Some(bytes_per_second);
        self
    }

    /// Combines two sets of faults: the larger probabilities and delays, the lower limits.
    fn and(&self, other: &Faults) -> Faults {
        Faults {
            loss: self.loss.max(other.loss),
            duplication: self.duplication.max(other.duplication),
            delay: self.delay.start.max(other.delay.start)..self.delay.end.max(other.delay.end),
            reordering: self.reordering.max(other.reordering),
            reordering_delay: self.longest_reordering().max(other.longest_reordering()),
            corruption: self.corruption.max(other.corruption),
            truncation: self.truncation.max(other.truncation),
            replay: self.replay.max(other.replay),
            largest: least(self.largest, other.largest),
            bytes_per_second: least(self.bytes_per_second, other.bytes_per_second),
        }
    }

    fn longest_reordering(&self) -> Duration {
        if self.reordering > 0.0 { self.reordering_delay } else { Duration::ZERO }
    }
}

fn least<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    one.into_iter().chain(other).min()
}

impl Default for Faults {
    fn default() -> Self {
        Faults::NONE
    }
}

/// Selects the datagrams that a set of faults applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// All datagrams.
    Everywhere,
    /// Datagrams to and from this node.
    Node(PeerAddr),
    /// Datagrams from the first node to the second, but not back.
    Link(PeerAddr, PeerAddr),
}

impl Scope {
    fn covers(&self, from: PeerAddr, to: PeerAddr) -> bool {
        match *self {
            Scope::Everywhere => true,
            Scope::Node(peer) => peer == from || peer == to,
            Scope::Link(start, end) => start == from && end == to,
        }
    }
}

/// A datagram in transit.
#[derive(Clone, Debug)]
pub(super) struct Datagram {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) bytes: Vec<u8>,
    pub(super) sent: Instant,
}

impl Datagram {
    /// The size of the IP packet.
    fn packet_size(&self) -> usize {
        self.bytes.len() + if self.to.is_ipv4() { 28 } else { 48 }
    }
}

/// Where a datagram in transit arrives next.
#[derive(Clone, Copy)]
enum Stop {
    Downlink,
    Host,
}

pub(super) struct Network {
    seed: u64,
    pub(super) faults: Faults,
    pub(super) scoped: BTreeMap<u64, (Scope, Faults)>,
    /// The site of each address that was placed at one.
    pub(super) sites: BTreeMap<PeerAddr, usize>,
    /// The delay and the other lasting faults from one site to another.
    pub(super) between_sites: BTreeMap<(usize, usize), Faults>,
    /// The `(sender, receiver)` pairs whose datagrams are dropped.
    pub(super) cuts: BTreeSet<(PeerAddr, PeerAddr)>,
    /// The nodes that are cut off from each new host too.
    pub(super) isolated: BTreeSet<PeerAddr>,
    /// The links of the hosts that have been given any.
    pub(super) uplinks: BTreeMap<PeerAddr, (Link, Queue)>,
    pub(super) downlinks: BTreeMap<PeerAddr, (Link, Queue)>,
    /// The hosts that use another host's links, and reach each other without them.
    pub(super) gateways: BTreeMap<PeerAddr, PeerAddr>,
    flying: BTreeMap<(Instant, u64), (Datagram, Stop)>,
    sent: u64,
    /// The queues for [`Faults::bytes_per_second`], by sender and receiver.
    queues: BTreeMap<(PeerAddr, PeerAddr), Queue>,
    /// Only links with jitter draw from it.
    jitter: Rng,
}

impl Network {
    pub(super) fn new(seed: u64) -> Network {
        Network {
            seed,
            faults: Faults::NONE,
            scoped: BTreeMap::new(),
            sites: BTreeMap::new(),
            between_sites: BTreeMap::new(),
            cuts: BTreeSet::new(),
            isolated: BTreeSet::new(),
            uplinks: BTreeMap::new(),
            downlinks: BTreeMap::new(),
            gateways: BTreeMap::new(),
            flying: BTreeMap::new(),
            sent: 0,
            queues: BTreeMap::new(),
            jitter: Rng::with_seed(seed),
        }
    }

    /// The time at which the next datagram arrives.
    pub(super) fn next_arrival(&self) -> Option<Instant> {
        self.flying.first_key_value().map(|((at, _), _)| *at)
    }

    /// Takes the next datagram, unless it has only got as far as its receiver's downlink.
    pub(super) fn take_next(&mut self, statistics: &mut Statistics) -> Option<Datagram> {
        let ((now, _), (datagram, stop)) = self.flying.pop_first()?;
        let downlink = self.crossing(&datagram).and_then(|(_, to)| self.downlinks.get_mut(&to));
        let (Stop::Downlink, Some((link, queue))) = (stop, downlink) else { return Some(datagram) };
        let delay = queue.cross(now, link, datagram.packet_size(), &mut self.jitter);
        let delay = counted(delay, link, statistics)?;
        self.fly(now + delay, datagram, Stop::Host);
        None
    }

    /// Sends a datagram, applying faults that are drawn from the machine and datagram numbers.
    pub(super) fn send(
        &mut self,
        mut datagram: Datagram,
        sender: u64,
        number: u64,
        statistics: &mut Statistics,
    ) {
        let from = PeerAddr::from(datagram.from);
        let to = PeerAddr::from(datagram.to);
        statistics.datagrams += 1;
        let now = datagram.sent;
        let mut queued = Duration::ZERO;
        // A datagram takes up room on the uplink, even if it is lost later.
        let uplink = self.crossing(&datagram).and_then(|(from, _)| self.uplinks.get_mut(&from));
        if let Some((link, queue)) = uplink {
            let delay = queue.cross(now, link, datagram.packet_size(), &mut self.jitter);
            let Some(delay) = counted(delay, link, statistics) else { return };
            queued += delay;
        }
        if self.cuts.contains(&(from, to)) {
            if self.cuts.contains(&(to, from)) {
                statistics.cut += 1;
            } else {
                statistics.cut_one_way += 1;
            }
            return;
        }
        let draws = Draws::new(self.seed, [sender, number]);
        let faults = self.faults_between(from, to);
        let is_too_large = faults.largest.is_some_and(|largest| datagram.bytes.len() > largest);
        if is_too_large || draws.happens(Purpose::Loss, faults.loss).is_some() {
            statistics.lost += 1;
            return;
        }
        if let Some(rate) = faults.bytes_per_second {
            let link = Link::UNLIMITED.with_bytes_per_second(rate);
            let queue = self.queues.entry((from, to)).or_default();
            let delay = queue.cross(now + queued, &link, datagram.bytes.len(), &mut self.jitter);
            let Some(delay) = counted(delay, &link, statistics) else { return };
            queued += delay;
        }
        if let Some(mut rng) = draws.happens(Purpose::Replay, faults.replay) {
            statistics.replayed += 1;
            self.fly(now + between(&REPLAY_AFTER, rng.f64()), datagram.clone(), Stop::Downlink);
        }
        let is_duplicated = draws.happens(Purpose::Duplication, faults.duplication).is_some();
        let duplicate = is_duplicated.then(|| datagram.clone());

        let mut delays = draws.rng(Purpose::Delay);
        let mut delay = queued + between(&faults.delay, delays.f64());
        if let Some(mut rng) = draws.happens(Purpose::Reordering, faults.reordering) {
            statistics.reordered += 1;
            delay += faults.reordering_delay.mul_f64(rng.f64());
        }
        damage(&mut datagram.bytes, draws, &faults, statistics);
        self.fly_for(delay, datagram, statistics);

        // A duplicate has its own delay, but is neither held up nor damaged.
        if let Some(duplicate) = duplicate {
            statistics.duplicated += 1;
            let delay = queued + between(&faults.delay, delays.f64());
            self.fly_for(delay, duplicate, statistics);
        }
    }

    /// The hosts whose uplink and downlink a datagram crosses, unless it stays behind one gateway.
    fn crossing(&self, datagram: &Datagram) -> Option<(PeerAddr, PeerAddr)> {
        let gateway = |host: PeerAddr| self.gateways.get(&host).copied().unwrap_or(host);
        let from = gateway(datagram.from.into());
        let to = gateway(datagram.to.into());
        (from != to).then_some((from, to))
    }

    fn fly_for(&mut self, delay: Duration, datagram: Datagram, statistics: &mut Statistics) {
        if delay > Faults::NONE.delay.end {
            statistics.delayed += 1;
        }
        self.fly(datagram.sent + delay, datagram, Stop::Downlink);
    }

    fn fly(&mut self, arrival: Instant, datagram: Datagram, stop: Stop) {
        self.sent += 1;
        self.flying.insert((arrival, self.sent), (datagram, stop));
    }

    fn faults_between(&self, from: PeerAddr, to: PeerAddr) -> Faults {
        let mut faults = self.faults.clone();
        for (scope, scoped) in self.scoped.values() {
            if scope.covers(from, to) {
                faults = faults.and(scoped);
            }
        }
        if let Some(&from_site) = self.sites.get(&from)
            && let Some(&to_site) = self.sites.get(&to)
            && let Some(distance) = self.between_sites.get(&(from_site, to_site))
        {
            faults = faults.and(distance);
        }
        faults
    }
}

/// Counts the result of [`Queue::cross`], and returns it.
fn counted(delay: Option<Duration>, link: &Link, statistics: &mut Statistics) -> Option<Duration> {
    if delay.is_none() {
        statistics.overflowed += 1;
    } else if link.bytes_per_second.is_some() {
        statistics.slowed += 1;
    }
    delay
}

fn damage(bytes: &mut Vec<u8>, draws: Draws, faults: &Faults, statistics: &mut Statistics) {
    if let Some(mut rng) = draws.happens(Purpose::Corruption, faults.corruption) {
        statistics.corrupted += 1;
        for _ in 0..rng.u8(1..=4) {
            let at = rng.usize(..bytes.len().max(1));
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << rng.u8(..8);
            }
        }
    }
    if let Some(mut rng) = draws.happens(Purpose::Truncation, faults.truncation) {
        statistics.truncated += 1;
        bytes.truncate(rng.usize(..bytes.len().max(1)));
    }
}

fn between(range: &Range<Duration>, fraction: f64) -> Duration {
    range.start + range.end.saturating_sub(range.start).mul_f64(fraction)
}
