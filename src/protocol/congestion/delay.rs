//! Splits a round trip into distance, delay that others cause, and the queue that this node causes.
//!
//! The distance is the minimum of the recent round trips (RFC 6817, section 3.4.2). Only part of
//! the rest is a reason to slow down. While a datagram waits behind this node's own traffic, that
//! traffic keeps arriving. So a wait during which nothing arrives has another cause: a radio that
//! is away, a longer route, a busy CPU or another program's traffic. Packet trains measure a link
//! in the same way (Dovrolis, Ramanathan, Moore 2004).
//!
//! LEDBAT yields to any delay, which suits background downloads, but would make a join over busy
//! Wi-Fi take minutes. The price of ignoring foreign delay is that paths through one bottleneck
//! each keep a short queue there.

use std::mem;
use std::time::Duration;

use crate::instant::Instant;

/// The shortest queue that counts as congestion (RFC 6817, section 2.5).
pub(super) const TARGET_QUEUE: Duration = Duration::from_millis(100);
/// The minimum rises only after samples from this many different seconds have all exceeded it.
const SECONDS_PER_PERIOD: u8 = 5;

#[derive(Clone, Copy, Debug)]
pub(super) struct DelayFilter {
    min_rtt: WindowedMin,
    /// The latest samples, newest first. Their minimum is immune to a stray datagram.
    recent: [Duration; 3],
    last_arrival: Instant,
    /// The time between the last two arrivals.
    last_silence: Duration,
    /// The part of the latest sample that is neither distance nor this node's own queue.
    foreign: Duration,
}

impl DelayFilter {
    pub(super) fn new(arrival: Instant, sample: Duration) -> Self {
        DelayFilter {
            min_rtt: WindowedMin::new(sample),
            recent: [sample; 3],
            last_arrival: arrival,
            last_silence: Duration::ZERO,
            foreign: Duration::ZERO,
        }
    }

    /// Adds a round trip, and returns how much of it was spent behind this node's own traffic.
    pub(super) fn sample(&mut self, arrival: Instant, sample: Duration) -> Duration {
        self.min_rtt.sample(arrival, sample);
        self.recent = [sample, self.recent[0], self.recent[1]];
        let silence = arrival - self.last_arrival;
        self.last_arrival = self.last_arrival.max(arrival);
        // One datagram between two long silences is no queue. Otherwise, the two datagrams of the
        // smallest window could keep a longer route looking congested.
        let earlier = mem::replace(&mut self.last_silence, silence);
        let silence = if earlier.min(silence) > TARGET_QUEUE { earlier + silence } else { silence };
        // What a silence has added to the delay stays foreign until the delay falls again.
        let excess = sample - self.min_rtt();
        self.foreign = self.foreign.max(silence).min(excess);
        excess - self.foreign
    }

    /// The round trip without any queue.
    pub(super) fn min_rtt(&self) -> Duration {
        self.min_rtt.current.min(self.min_rtt.previous)
    }

    /// The round trip without this node's own queue.
    pub(super) fn unloaded(&self) -> Duration {
        self.min_rtt() + self.foreign
    }

    /// The shortest of the last few round trips.
    pub(super) fn current(&self) -> Duration {
        self.recent[0].min(self.recent[1]).min(self.recent[2])
    }

    /// The longest of them.
    pub(super) fn longest(&self) -> Duration {
        self.recent[0].max(self.recent[1]).max(self.recent[2])
    }

    /// How long all of them have waited behind this node's own traffic.
    pub(super) fn own_queue(&self) -> Duration {
        self.current().saturating_sub(self.unloaded())
    }

    pub(super) fn last_arrival(&self) -> Instant {
        self.last_arrival
    }
}

/// The lowest samples of this period and the one before. Seconds without a sample don't count
/// toward a period, or one slow answer after a quiet minute would make a peer distant.
#[derive(Clone, Copy, Debug)]
struct WindowedMin {
    current: Duration,
    previous: Duration,
    seconds: u8,
    next_second: Instant,
}

impl WindowedMin {
    fn new(sample: Duration) -> Self {
        WindowedMin { current: sample, previous: sample, seconds: 0, next_second: Instant::ZERO }
    }

    fn sample(&mut self, now: Instant, sample: Duration) {
        if now >= self.next_second {
            if self.seconds == SECONDS_PER_PERIOD {
                *self = WindowedMin { previous: self.current, ..WindowedMin::new(sample) };
            }
            self.seconds += 1;
            self.next_second = now + Duration::from_secs(1);
        }
        self.current = self.current.min(sample);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// The own queue of datagrams that are sent together, and take this long on a path of 10 ms.
    fn own_queues(round_trips: [u64; 4]) -> [u128; 4] {
        let mut filter = DelayFilter::new(Instant::ZERO, ms(10));
        round_trips.map(|time| filter.sample(Instant::ZERO + ms(time), ms(time)).as_millis())
    }

    #[test]
    fn only_the_wait_behind_arriving_datagrams_is_an_own_queue() {
        assert_eq!(own_queues([50, 90, 130, 170]), [0, 40, 80, 120]);
        assert_eq!(own_queues([300, 301, 302, 303]), [0, 1, 2, 3]);
        assert_eq!(own_queues([10, 11, 300, 301]), [0, 0, 1, 2]);
    }

    #[test]
    fn datagrams_that_take_turns_on_a_longer_route_are_no_queue() {
        let mut filter = DelayFilter::new(Instant::ZERO, ms(10));
        let queues = [150, 300, 450].map(|at| filter.sample(Instant::ZERO + ms(at), ms(300)));
        assert_eq!(queues, [ms(140), ms(0), ms(0)]);
    }

    #[test]
    fn distance_rises_only_if_the_delay_lasts() {
        let mut filter = DelayFilter::new(Instant::ZERO, ms(1));
        filter.sample(Instant::ZERO, ms(1));
        let mut now = Instant::ZERO + ms(60_000);
        let minimums = [4_000, 6_000].map(|time| {
            for _ in 0..time {
                now = now + ms(1);
                filter.sample(now, ms(80));
            }
            filter.min_rtt()
        });
        assert_eq!(minimums, [ms(1), ms(80)]);
    }
}
