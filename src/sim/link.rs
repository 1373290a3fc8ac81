//! A host's uplink and downlink, which all of its traffic shares.

use std::time::Duration;

use crate::instant::Instant;

/// One direction of a host's connection to the network, for
/// [`Sim::set_links`](super::Sim::set_links).
///
/// Datagrams cross a link one after the other, whichever peer they are for, and wait in its queue
/// meanwhile. Their IP and UDP headers count toward the rate.
///
/// ```
/// use grapevine::Node;
/// use grapevine::sim::{Link, Sim};
/// use std::time::Duration;
///
/// let sim = Sim::new(1);
/// let shop = sim.start(Node::builder())?;
/// // A modem with 256 kbit/s up and 1 Mbit/s down, and a round trip of 50 ms.
/// let modem = Link::UNLIMITED.with_delay(Duration::from_millis(25));
/// let uplink = modem.with_bytes_per_second(32_000).with_queue(Duration::from_secs(2));
/// sim.set_links(shop.addr(), uplink, modem.with_bytes_per_second(125_000));
/// # Ok::<(), grapevine::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Link {
    /// The rate, or `None` for no limit.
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
}

impl Link {
    /// A link that neither limits nor delays anything. Every host starts with two of these.
    pub const UNLIMITED: Link = Link {
        bytes_per_second: None,
        queue: Duration::from_secs(1),
        delay: Duration::ZERO,
        is_policed: false,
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
}

impl Queue {
    /// Returns how long `bytes` take to cross the link, or `None` if the queue is full.
    pub(super) fn cross(&mut self, now: Instant, link: &Link, bytes: usize) -> Option<Duration> {
        let Some(rate) = link.bytes_per_second else { return Some(link.delay) };
        if self.empty_at - now > link.queue {
            return None;
        }
        let sending_time = Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        self.empty_at = self.empty_at.max(now) + sending_time;
        let waited = if link.is_policed { Duration::ZERO } else { self.empty_at - now };
        Some(waited.saturating_add(link.delay))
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
        let delays = [(); 4].map(|()| queue.cross(Instant::ZERO, &link, 100));
        let expected = [Some(107), Some(207), Some(307), None];
        assert_eq!(delays.map(|delay| delay.map(|it| it.as_millis())), expected);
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
            server.set("large", &"x".repeat(20_000)).unwrap();
        }
        let start = sim.elapsed();
        assert!(sim.run_until(Duration::from_secs(600), || shop.find("large").len() == 3));
        assert!(sim.elapsed() - start > Duration::from_secs(6));
    }
}
