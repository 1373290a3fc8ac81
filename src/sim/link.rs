//! A host's uplink and downlink, which all of its traffic shares.

use std::time::Duration;

use fastrand::Rng;

use crate::instant::Instant;

/// One direction of a host's connection to the network, for
/// [`Sim::set_links`](super::Sim::set_links).
///
/// Datagrams cross a link one after the other, whichever peer they are for, and wait in its queue
/// meanwhile. Their IP and UDP headers count toward the rate.
///
/// ```
/// use grapevine_cluster::Node;
/// use grapevine_cluster::sim::{Link, Sim};
/// use std::time::Duration;
///
/// let sim = Sim::new(1);
/// let shop = sim.start(Node::builder())?;
/// // A modem with 256 kbit/s up and 1 Mbit/s down, and a round trip of 50 ms.
/// let modem = Link::UNLIMITED.with_delay(Duration::from_millis(25));
/// let uplink = modem.with_bytes_per_second(32_000).with_queue(Duration::from_secs(2));
/// sim.set_links(shop.addr(), uplink, modem.with_bytes_per_second(125_000));
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Link {
    /// The rate, or `None` for no limit. A rate of zero drops every datagram.
    pub bytes_per_second: Option<u64>,
    /// The length of the queue. A datagram that would wait for longer than this is dropped.
    /// Defaults to 1 second.
    pub queue: Duration,
    /// The time from one end of the link to the other, on top of the network's own delay. Defaults
    /// to zero.
    pub delay: Duration,
    /// Whether a policer enforces the rate. Datagrams then pass without waiting, and those that
    /// wouldn't have fit in the [`queue`](Link::queue) are dropped. Default `false`.
    pub is_policed: bool,
    /// Each datagram takes a random time of up to this much longer, but never overtakes another
    /// one. Defaults to zero.
    pub jitter: Duration,
    /// How long the link holds datagrams back between two bursts, like a radio that shares its
    /// channel. Defaults to zero, which means that it delivers all the time.
    pub gap: Duration,
    /// How long the link delivers after each [`gap`](Link::gap). Defaults to zero, which means that
    /// it delivers only what it has held back.
    pub burst: Duration,
}

impl Link {
    /// A link that neither limits nor delays anything. Every host starts with two of these.
    pub const UNLIMITED: Link = Link {
        bytes_per_second: None,
        queue: Duration::from_secs(1),
        delay: Duration::ZERO,
        is_policed: false,
        jitter: Duration::ZERO,
        gap: Duration::ZERO,
        burst: Duration::ZERO,
    };

    /// Sets [`bytes_per_second`](Self::bytes_per_second).
    #[must_use]
    pub const fn with_bytes_per_second(mut self, bytes_per_second: u64) -> Self {
        self.bytes_per_second = Some(bytes_per_second);
        self
    }

    /// Sets [`queue`](Self::queue).
    #[must_use]
    pub const fn with_queue(mut self, queue: Duration) -> Self {
        self.queue = queue;
        self
    }

    /// Sets [`delay`](Self::delay).
    #[must_use]
    pub const fn with_delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Sets [`Link::is_policed`].
    #[must_use]
    pub const fn with_policer(mut self) -> Self {
        self.is_policed = true;
        self
    }

    /// Sets [`jitter`](Self::jitter).
    #[must_use]
    pub const fn with_jitter(mut self, jitter: Duration) -> Self {
        self.jitter = jitter;
        self
    }

    /// Sets [`burst`](Self::burst) and [`gap`](Self::gap).
    #[must_use]
    pub const fn with_bursts(mut self, burst: Duration, gap: Duration) -> Self {
        self.burst = burst;
        self.gap = gap;
        self
    }

    /// How long a datagram that is due at `time` waits for the next burst.
    fn time_to_burst(&self, time: Instant) -> Duration {
        let period = self.gap.saturating_add(self.burst).as_micros();
        let phase = u128::from(time.as_micros()).checked_rem(period).unwrap_or(0);
        self.gap.saturating_sub(Duration::from_micros(phase as u64))
    }
}

impl Default for Link {
    fn default() -> Self {
        Link::UNLIMITED
    }
}

/// The datagrams that are waiting for a link.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// When the last of them will have been sent.
    empty_at: Instant,
    /// When it will have arrived, on a link with jitter.
    last_arrival: Instant,
}

impl Queue {
    /// Returns how long `bytes` take to cross the link, or `None` if the queue is full.
    pub(super) fn cross(
        &mut self,
        now: Instant,
        link: &Link,
        bytes: usize,
        rng: &mut Rng,
    ) -> Option<Duration> {
        let mut time = self.send(now, link, bytes)?.saturating_add(link.delay);
        if !link.jitter.is_zero() {
            time = time.saturating_add(link.jitter.mul_f64(rng.f64())).max(self.last_arrival - now);
            self.last_arrival = now + time;
        }
        Some(time.saturating_add(link.time_to_burst(now + time)))
    }

    /// Returns how long the link's rate holds up `bytes`, or `None` if the queue is full.
    fn send(&mut self, now: Instant, link: &Link, bytes: usize) -> Option<Duration> {
        let Some(rate) = link.bytes_per_second else { return Some(Duration::ZERO) };
        if rate == 0 || self.empty_at - now > link.queue {
            return None;
        }
        let sending_time = Duration::from_secs_f64(bytes as f64 / rate as f64);
        self.empty_at = self.empty_at.max(now) + sending_time;
        Some(if link.is_policed { Duration::ZERO } else { self.empty_at - now })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Node;
    use crate::sim::Sim;

    #[test]
    fn datagrams_wait_in_line_until_the_queue_is_full() {
        let link = Link::UNLIMITED
            .with_bytes_per_second(1_000)
            .with_queue(Duration::from_millis(250))
            .with_delay(Duration::from_millis(7));
        let mut queue = Queue::default();
        let rng = &mut Rng::with_seed(1);
        let delays = [(); 4].map(|()| queue.cross(Instant::ZERO, &link, 100, rng));
        let expected = [Some(107), Some(207), Some(307), None];
        assert_eq!(delays.map(|delay| delay.map(|it| it.as_millis())), expected);
    }

    /// The arrivals of datagrams that are sent every 10 ms, in milliseconds.
    fn arrivals(link: Link, count: u64) -> Vec<u64> {
        let mut queue = Queue::default();
        let rng = &mut Rng::with_seed(1);
        let arrival = |number| {
            let now = Instant::from_micros(number * 10_000);
            (now + queue.cross(now, &link, 100, rng).unwrap()).as_micros() / 1_000
        };
        (0..count).map(arrival).collect()
    }

    #[test]
    fn datagrams_wait_for_the_next_burst() {
        let link =
            Link::UNLIMITED.with_bursts(Duration::from_millis(15), Duration::from_millis(25));
        assert_eq!(arrivals(link, 8), [25, 25, 25, 30, 65, 65, 65, 70]);
    }

    #[test]
    fn jitter_keeps_datagrams_in_order() {
        let arrivals = arrivals(Link::UNLIMITED.with_jitter(Duration::from_millis(100)), 200);
        assert!(arrivals.is_sorted());
        let longest = (0..).zip(arrivals).map(|(number, at)| at - number * 10).max();
        assert!((90..100).contains(&longest.unwrap()));
    }

    #[test]
    fn all_peers_share_a_downlink_and_healing_keeps_it() {
        let sim = Sim::new(1);
        let shop = sim.start(Node::builder()).unwrap();
        let servers = [(); 3].map(|()| sim.start(Node::builder().seed(shop.addr())).unwrap());
        sim.run_for(Duration::from_secs(10));
        sim.set_links(shop.addr(), Link::UNLIMITED, Link::UNLIMITED.with_bytes_per_second(10_000));
        sim.heal();
        for server in &servers {
            server.set("large", "x".repeat(20_000)).unwrap();
        }
        let start = sim.elapsed();
        assert!(sim.run_until(Duration::from_secs(600), || shop.find("large").len() == 3));
        assert!(sim.elapsed() - start > Duration::from_secs(6));
    }
}
