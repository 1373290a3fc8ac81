//! Congestion control for one direction of a path.
//!
//! Random loss says nothing about a link's capacity, so the window follows the delay instead, as in
//! TCP Vegas (Brakmo, Peterson 1995) and LEDBAT (RFC 6817). Each flight of data shows a rate that
//! the link can carry, as in BBR (Cardwell et al. 2016). The window grows until this node causes a
//! queue (see `delay`), and then shrinks far enough to drain it.
//!
//! A window that followed loss would stay at its minimum on the lossy networks that gossip has to
//! tolerate. Loss also comes too late: a modem's queue can hold seconds of data, so by the time it
//! overflows, heartbeats are already overdue.

use std::time::Duration;

use crate::instant::Instant;
use crate::protocol::congestion::delay::TARGET_QUEUE;
use crate::protocol::congestion::rtt::MIN_LATENESS;
use crate::protocol::wire::SAFE_DATAGRAM;

/// The smallest window in bytes (RFC 9002, section 7.2).
pub(crate) const MIN_WINDOW: usize = 2 * SAFE_DATAGRAM;
/// A window grows to at most this many times what has been seen to get through.
const GROWTH: usize = 4;
/// The share of a link's rate that is used while its queue drains.
const DRAIN: f32 = 0.75;
/// How much faster than the last flight the next one is paced, if there was no queue at all.
const PROBING_GAIN: f32 = 0.5;
/// The same, while the rate is far below [`ASSUMED_RATE`].
const RECOVERY_GAIN: f32 = 2.0;
/// The bytes per second that a link is assumed to carry, until it turns out to be slower.
const ASSUMED_RATE: f32 = 24_000.0;
/// A window is outdated if no flight has put it to the test for this long.
pub(super) const WINDOW_TTL: Duration = Duration::from_secs(60);

/// Data that was on its way at the same time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Flight {
    pub(crate) bytes: usize,
    /// The time from sending the first of it to sending the last.
    pub(crate) span: Duration,
}

/// The delays of a path when a flight arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delays {
    /// The round trip without any queue. For answers on a lossy path, it includes a timeout.
    pub(super) min_rtt: Duration,
    /// The delay that sending less wouldn't shorten.
    pub(super) foreign: Duration,
    /// How long the end of the flight has waited behind this node's own traffic.
    pub(super) queued: Duration,
    /// Whether the queue is too long, and not just for one stray datagram.
    pub(super) is_congested: bool,
}

/// How much may be in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CongestionWindow {
    size: usize,
    /// The link's rate in bytes per second, or infinity until it is known.
    rate: f32,
    /// When a flight or a timeout last said anything about the size or the rate.
    validated: Instant,
}

impl CongestionWindow {
    pub(super) const fn new(size: usize) -> Self {
        CongestionWindow { size, rate: f32::INFINITY, validated: Instant::ZERO }
    }

    /// The size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Learns from a flight that has arrived. Each flight is judged by its own size, so it does no
    /// harm to hear about the same queue many times.
    pub(crate) fn adapt(&mut self, now: Instant, flight: Flight, delays: Delays) {
        if flight.bytes < MIN_WINDOW {
            // Any delay is due to other traffic, and says nothing about the rate.
            return;
        }
        // The queue shows the sending time of every datagram but the first, which passes for
        // foreign.
        let train = flight.span + delays.queued;
        let first = train / (flight.bytes / SAFE_DATAGRAM - 1) as u32;
        let rate = flight.bytes as f32 / (train + first.min(delays.foreign)).as_secs_f32();
        // An underused window must not grow (RFC 9002, section 7.8).
        let most = flight.bytes.saturating_mul(GROWTH);
        // The window is twice what the path holds, because a receiver that asks for one answer at a
        // time leaves the link idle for a round trip in between.
        let size_for = |rate: f32, time: Duration| (rate * time.as_secs_f32() * 2.0) as usize;
        if !delays.is_congested && most >= self.size {
            // Without a queue, the link may be faster than this. But a burst is a fair first guess.
            let is_first_guess = self.rate.is_infinite() && flight.span.is_zero();
            // The emptier the queue, the more the next flight may try (RFC 6817, section 2.4.2).
            let emptiness =
                1.0 - 2.0 * delays.queued.div_duration_f32(target_queue(delays.min_rtt));
            // Such a low rate is more likely due to somebody else's burst than to the link.
            let gain = if rate < ASSUMED_RATE / 2.0 { RECOVERY_GAIN } else { PROBING_GAIN };
            let higher = rate * (1.0 + gain * emptiness.max(0.0));
            self.rate = if is_first_guess { rate } else { self.rate.max(higher) };
            // Foreign delay makes the path longer, but the link may have been at work meanwhile.
            let proven = flight.bytes as f32 / (train + delays.foreign).as_secs_f32();
            let time = delays.min_rtt + delays.foreign + target_queue(delays.min_rtt);
            self.size = size_for(proven, time).clamp(self.size, most);
            self.validated = now;
        } else if delays.is_congested {
            self.rate = rate * DRAIN;
            // A short path holds next to nothing, but may keep an acceptable queue.
            let time = delays.min_rtt.max(TARGET_QUEUE / 2);
            self.size = size_for(self.rate, time).clamp(MIN_WINDOW, most);
            self.validated = now;
        }
    }

    /// Halves the window after a timeout.
    pub(super) fn halve(&mut self, now: Instant) {
        self.limit_to(self.size / 2);
        self.validated = now;
    }

    /// Starts over like a new path, if the window is outdated and worse than the `first` one. Light
    /// traffic would never show that the trouble is over (RFC 7661, section 4.3). A good window
    /// stays, because it would take several round trips to grow again.
    pub(super) fn restart_if_outdated(&mut self, now: Instant, first: usize) {
        let is_worse = self.size < first || self.sending_time(first) > MIN_LATENESS;
        if is_worse && now - self.validated > WINDOW_TTL {
            *self = CongestionWindow::new(first);
        }
    }

    /// Shrinks the window to `size` bytes, or to the minimum.
    pub(crate) fn limit_to(&mut self, size: usize) {
        self.size = self.size.min(size).max(MIN_WINDOW);
    }

    /// The time that the link needs for this much, or zero until its rate is known.
    pub(super) fn sending_time(&self, bytes: usize) -> Duration {
        Duration::from_secs_f32(bytes as f32 / self.rate.max(1.0))
    }

    /// The time over which a flight of this size should be spread, so that it doesn't fill a queue
    /// (RFC 9002, section 7.7). It is a little too short, or the rate could never turn out higher.
    /// If datagrams are being lost, the queue may be too short even for that.
    pub(super) fn span_for(&self, bytes: usize, rtt: Duration, is_lossy: bool) -> Duration {
        let sending_time = self.sending_time(bytes);
        let lead = if is_lossy { sending_time / 16 } else { target_queue(rtt) / 2 };
        sending_time.saturating_sub(lead).min(rtt * 2)
    }
}

/// The longest acceptable wait in a queue. A long path needs more slack, or its window would take
/// minutes to grow.
pub(super) fn target_queue(min_rtt: Duration) -> Duration {
    TARGET_QUEUE.max(min_rtt / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a full window at a time over a link with this rate. Returns the longest wait in its
    /// queue and the share of the time that it was busy, after a few flights to settle.
    fn fill(bytes_per_second: f32, min_rtt_ms: u64) -> (Duration, f32) {
        let min_rtt = Duration::from_millis(min_rtt_ms);
        let mut window = CongestionWindow::new(16 * SAFE_DATAGRAM);
        let mut longest = Duration::ZERO;
        let mut busy = Duration::ZERO;
        for round in 0..24 {
            let bytes = window.size();
            let span = window.span_for(bytes, min_rtt, false);
            let sending_time = Duration::from_secs_f32(bytes as f32 / bytes_per_second);
            let queued = sending_time.saturating_sub(span);
            let is_congested = queued > target_queue(min_rtt);
            window.adapt(
                Instant::ZERO,
                Flight { bytes, span },
                Delays { min_rtt, foreign: Duration::ZERO, queued, is_congested },
            );
            if round >= 4 {
                longest = longest.max(queued);
                busy += sending_time;
            }
        }
        (longest, busy.div_duration_f32(busy + min_rtt * 20))
    }

    #[test]
    fn any_link_is_mostly_busy_and_its_queue_stays_short() {
        for bytes_per_second in [32e3, 125e3, 1.25e6, 12.5e6] {
            for min_rtt_ms in [1, 50, 300, 1_500] {
                let (queued, busy) = fill(bytes_per_second, min_rtt_ms);
                let most = target_queue(Duration::from_millis(min_rtt_ms)).mul_f32(2.01);
                assert!(queued <= most && busy > 0.6, "{min_rtt_ms} ms: {queued:?}, {busy}");
            }
        }
    }
}
