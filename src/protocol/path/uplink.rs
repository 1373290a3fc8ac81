//! Keeps what this node sends to many members within what its own uplink carries.
//!
//! Each member paces the answers that it asks for, but it can't know how many others are asking,
//! and each link knows only its own rumors. So a ping follows them all. It waits in the same queue,
//! and its return shows that they have left, and how long that took. If it is late, the queue may
//! be at the other end, so the next pings go to several peers, and only the quickest counts.
//!
//! A ping that is lost or has far to go is no reason to stop, so the node may always keep sending
//! at the rate that the uplink is known to carry.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::path::estimate::{Estimate, MAX_BACKOFF};
use crate::protocol::path::window::{
    Delays, Flight, MIN_WINDOW, SLOWEST_RATE, Window, target_queue,
};
use crate::protocol::wire::SAFE_DATAGRAM;

/// The maximum number of peers that are pinged together.
const WITNESSES: usize = 4;
/// The maximum number of attempts whose answers are recognized.
const MAX_PINGS: usize = 16;
/// The first window takes 0.6 s at 256 kbit/s, which delays no heartbeat for too long.
const FIRST_WINDOW: usize = 16 * SAFE_DATAGRAM;
/// An uplink counts as saturated for as long as it needs to send this much, within limits.
const SATURATED_BYTES: usize = 256 * SAFE_DATAGRAM;
const LONGEST_SATURATION: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Uplink {
    window: Window,
    /// The round trip to the nearest peer while this node was sending little. A path's own estimate
    /// won't do, because it gets used to a queue that stays.
    base: Option<Duration>,
    /// The peer that `base` was measured with.
    nearest: PeerAddr,
    /// The bytes that may still be in the queue.
    unconfirmed: usize,
    /// When they will have left, at the known rate.
    drained_at: Instant,
    /// When the first and the last of them were sent, and who got the last.
    first_sent: Instant,
    last_sent: Instant,
    last_receiver: PeerAddr,
    /// The pings that haven't come back, oldest first.
    pings: Vec<Pinged>,
    next_ping: Instant,
    /// Whether the last ping was late.
    is_suspect: bool,
    saturated_until: Instant,
}

#[derive(Debug)]
struct Pinged {
    id: u32,
    at: Instant,
    /// What was sent before it.
    flight: Flight,
}

impl Default for Uplink {
    fn default() -> Self {
        Uplink {
            window: Window::new(FIRST_WINDOW),
            base: None,
            nearest: PeerAddr::LOWEST,
            unconfirmed: 0,
            drained_at: Instant::ZERO,
            first_sent: Instant::ZERO,
            last_sent: Instant::ZERO,
            last_receiver: PeerAddr::LOWEST,
            pings: Vec::new(),
            next_ping: Instant::ZERO,
            is_suspect: false,
            saturated_until: Instant::ZERO,
        }
    }
}

impl Uplink {
    pub(crate) fn has_room(&self, now: Instant) -> bool {
        !self.is_window_full() || now >= self.drained_at
    }

    fn is_window_full(&self) -> bool {
        self.unconfirmed >= self.window.size()
    }

    /// How long the uplink takes to send this much, at most.
    pub(crate) fn sending_time(&self, now: Instant, bytes: usize) -> Duration {
        let measured = self.window.sending_time(bytes);
        let slowest = Duration::from_secs_f32(bytes as f32 / SLOWEST_RATE);
        if measured.is_zero() {
            slowest
        } else if self.is_saturated(now) {
            measured
        } else {
            measured.min(slowest)
        }
    }

    /// Whether the uplink has recently had a long queue.
    pub(crate) fn is_saturated(&self, now: Instant) -> bool {
        now < self.saturated_until
    }

    /// Notes that data was sent.
    pub(crate) fn sent(&mut self, now: Instant, receiver: PeerAddr, bytes: usize) {
        if self.unconfirmed == 0 {
            self.first_sent = now;
        }
        self.unconfirmed = self.unconfirmed.saturating_add(bytes);
        self.drained_at = self.drained_at.max(now) + self.sending_time(now, bytes);
        self.last_sent = now;
        self.last_receiver = receiver;
    }

    /// Notes that a rumor was sent. One that finds the uplink nearly idle isn't worth a ping.
    pub(crate) fn sent_rumor(&mut self, now: Instant, receiver: PeerAddr, bytes: usize) {
        if self.drained_at > now + target_queue(Duration::ZERO) {
            return self.sent(now, receiver, bytes);
        }
        self.drained_at = self.drained_at.max(now) + self.sending_time(now, bytes);
    }

    /// Forgets what must have left by now, whether or not a ping has come back.
    pub(crate) fn expire(&mut self, now: Instant) {
        if now >= self.expires() {
            // The next burst starts with a small window again (RFC 5681, section 4.1).
            self.window.limit_to(FIRST_WINDOW);
            self.base = None;
            // Rumors that aren't worth a ping one by one must still add up.
            if std::mem::take(&mut self.unconfirmed) > 0 {
                self.drained_at = now;
            }
            self.pings = Vec::new();
        }
    }

    pub(crate) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        (!self.has_room(now)).then(|| self.next_ping.min(self.drained_at).min(self.expires()))
    }

    fn expires(&self) -> Instant {
        self.last_sent + (MAX_BACKOFF + self.base.unwrap_or_default()) * 2
    }

    /// A ping is due once the window is half full, and more of them while it is full.
    pub(crate) fn is_ping_due(&self, now: Instant) -> bool {
        if self.pings.is_empty() {
            self.unconfirmed * 2 >= self.window.size()
        } else {
            self.is_window_full() && now >= self.next_ping
        }
    }

    /// Chooses the receivers of the next ping among `nearest`, which has the quickest peer first.
    pub(crate) fn witnesses(&self, mut nearest: Vec<PeerAddr>) -> Vec<PeerAddr> {
        nearest.truncate(if self.pings.is_empty() && !self.is_suspect { 1 } else { WITNESSES });
        if nearest.is_empty() || (self.pings.len() > 1 && !nearest.contains(&self.last_receiver)) {
            nearest.push(self.last_receiver);
        }
        nearest
    }

    /// Notes that a ping was sent. `nearest` is the path to the first of its receivers.
    pub(crate) fn pinged(&mut self, now: Instant, id: u32, nearest: &Estimate) {
        let flight = Flight { bytes: self.unconfirmed, span: self.last_sent - self.first_sent };
        self.pings.truncate(MAX_PINGS - 1);
        self.pings.push(Pinged { id, at: now, flight });
        self.next_ping = now + nearest.timeout(Duration::ZERO, self.pings.len() as u32);
    }

    /// Handles the answer to a ping that took this `path` to `peer`. Returns its round trip if it
    /// is the first.
    pub(crate) fn handle_answer(
        &mut self,
        now: Instant,
        id: u32,
        peer: PeerAddr,
        path: &Estimate,
    ) -> Option<Duration> {
        let &Pinged { at, flight, .. } = self.pings.iter().find(|pinged| pinged.id == id)?;
        self.pings.clear();
        self.unconfirmed -= flight.bytes;
        self.first_sent = at;
        let sample = now - at;
        let base = self.base.or(path.current().map(|_| path.base())).unwrap_or(sample);
        // If the nearest peer hasn't answered, the way to a farther one is not a queue.
        let is_farther = peer != self.nearest && path.base() > base;
        let base = if is_farther { path.base() } else { base };
        let delays = Delays::new(base.min(sample), sample);
        let was_saturated = self.is_saturated(now);
        let is_congested = (self.is_suspect || was_saturated) && delays.is_congested;
        self.is_suspect = delays.is_congested;
        // Whatever still delays the smallest window isn't this node's doing.
        let is_smallest = is_congested && self.window.size() == MIN_WINDOW;
        if !is_farther {
            self.base = Some(if is_smallest { sample } else { delays.base });
            self.nearest = peer;
        }
        let size = self.window.size();
        self.window.adapt(flight, Delays { is_congested, ..delays });
        self.drained_at = now + self.sending_time(now, self.unconfirmed);
        if is_congested {
            self.window.limit_to(flight.bytes / 2);
            let memory = self.window.sending_time(SATURATED_BYTES);
            self.saturated_until = now + sample + memory.clamp(MAX_BACKOFF, LONGEST_SATURATION);
        } else if was_saturated {
            // The limit is near, so this is congestion avoidance (RFC 9002, section 7.3.3).
            self.window.limit_to(size + MIN_WINDOW);
        }
        Some(sample)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::context::Context;

    #[test]
    fn way_to_a_farther_witness_is_not_a_queue() {
        let cx = &mut Context::with_peers(2);
        let peers = cx.members.alive().to_vec();
        let mut uplink = Uplink::default();
        let mut now = cx.now;
        let mut is_saturated_after = |(index, millis): (usize, u64)| {
            let peer = peers[index];
            let round_trip = Duration::from_millis(millis);
            cx.estimate_mut(peer).sample(now, round_trip);
            uplink.pinged(now, 1, &cx.estimate(peer));
            now = now + round_trip;
            uplink.handle_answer(now, 1, peer, &cx.estimate(peer));
            uplink.is_saturated(now)
        };
        assert_eq!([(0, 300), (1, 600), (1, 600)].map(&mut is_saturated_after), [false; 3]);
        assert_eq!([(0, 600), (0, 600)].map(&mut is_saturated_after), [false, true]);
    }

    #[test]
    fn burst_of_small_writes_fills_the_window_of_an_idle_uplink() {
        let mut uplink = Uplink::default();
        let now = Instant::ZERO + Duration::from_secs(60);
        for _ in 0..100 {
            uplink.expire(now);
            uplink.sent_rumor(now, PeerAddr::LOWEST, 300);
        }
        assert!(!uplink.has_room(now));
    }
}
