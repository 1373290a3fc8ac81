//! Paces a publisher, so that its messages spread long before they expire.
//!
//! This is a leaky bucket that only this node's messages fill, so a quiet publisher never waits,
//! however busy the cluster is. It drains at the rate that the send budget sustains. The network
//! or other writers may leave less than that, which shows when its neighbors fall behind.
//!
//! The node's overload flag is no guide, because neighbors set it too, so one busy member would
//! switch topics off for everyone.

use std::time::Duration;

use crate::config::Config;
use crate::instant::Instant;

/// A publisher waits while its backlog would take longer than this to send.
const LIMIT: Duration = Duration::from_secs(4);
/// A publisher needs this long to replace all of its retained messages, apart from a first burst.
const TURNOVER: Duration = Duration::from_secs(8);
/// The number of members that usually get a message directly from its sender.
const RECEIVERS: usize = 4;
/// A publisher stays slow for this long after its neighbors have caught up.
const LAG: Duration = Duration::from_secs(3);
/// While peers are lagging, the backlog drains this many times more slowly.
const SLOWDOWN: u32 = 64;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// How long the messages take to send at the full rate.
    sending_time: Duration,
    updated: Instant,
    lagging_until: Instant,
}

impl Backlog {
    /// How long to wait before trying to add a message, or zero if it may be added now.
    pub(super) fn time_to_wait(&mut self, now: Instant) -> Duration {
        self.drain(now);
        let excess = self.sending_time.saturating_sub(LIMIT);
        (excess * SLOWDOWN).min(excess + (self.lagging_until - now))
    }

    pub(super) fn add(&mut self, cost: Duration) {
        self.sending_time += cost;
    }

    /// Forgets whatever exceeds the cost of the messages that are left, because expired ones are
    /// never sent.
    pub(super) fn limit_to(&mut self, now: Instant, cost: Duration) {
        self.drain(now);
        self.sending_time = self.sending_time.min(cost);
    }

    /// Notes that no neighbor keeps up. While any does, the problem is at the others' end, and must
    /// not keep messages from everyone else.
    pub(super) fn slow_down(&mut self, now: Instant) {
        self.drain(now);
        self.lagging_until = now + LAG;
    }

    fn drain(&mut self, now: Instant) {
        let slow = self.lagging_until.min(now) - self.updated;
        let fast = now - self.lagging_until.max(self.updated);
        self.sending_time = self.sending_time.saturating_sub(fast + slow / SLOWDOWN);
        self.updated = now;
    }
}

/// What a message adds to the backlog. `share` is the part of its sender's room that it takes.
pub(super) fn cost(config: &Config, peers: usize, bytes: usize, share: f64) -> Duration {
    let sent = bytes as f64 * peers.min(RECEIVERS) as f64;
    let sending_time = config.budget_period().mul_f64(sent / config.send_budget as f64);
    sending_time.max(TURNOVER.mul_f64(share.min(1.0)))
}
