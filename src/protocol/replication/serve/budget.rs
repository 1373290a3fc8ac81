//! The send budget for answering requests, implemented as a token bucket.
//!
//! The budget has to tell a bulk write from a write loop. A bulk write is over once every receiver
//! has the data, so the bucket is large enough to send each of them a copy of all maps. A loop
//! never stops, so it drains the bucket and is then held to the refill rate.
//!
//! Rumors draw on the same budget, and joins are exempt. A separate rate for transfers would have
//! to be high enough for bulk writes and joins, and would then barely limit a write loop.

use std::time::Duration;

use crate::instant::Instant;
use crate::protocol::context::Context;

/// How many members may fetch a change from this node, in addition to the `fanout` random ones: its
/// four neighbors, plus one to make up for losses.
const RECEIVERS: usize = 5;
/// In a cluster with zones, a member of each other zone may fetch it too.
const OTHER_ZONES: usize = 16;
/// Even a node with small maps may send this much time's worth of budget in one burst.
const BURST: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Budget {
    /// The bytes sent, minus what the budget has paid off since.
    debt: f64,
    /// The debt at which answers have to wait.
    allowance: f64,
    bytes_per_second: f64,
    updated: Instant,
}

impl Budget {
    /// Brings the budget up to date. Call it before the other methods.
    pub(super) fn refill(&mut self, cx: &Context) {
        let Context { now, ref config, ref members, .. } = *cx;
        self.bytes_per_second = config.send_budget as f64 / config.budget_period().as_secs_f64();
        let repaid = self.bytes_per_second * (now - self.updated).as_secs_f64();
        self.debt = (self.debt - repaid).max(0.0);
        let zones = if config.zone.is_some() { OTHER_ZONES } else { 0 };
        let copies = (RECEIVERS + config.fanout + zones).min(members.alive().len() + 1);
        let held = cx.bytes_on_the_wire();
        let allowance = held as f64 * copies as f64 + self.bytes_per_second * BURST.as_secs_f64();
        // Deleting a map must not leave a debt that blocks all answers until it is repaid.
        self.allowance = if self.debt > 0.0 { self.allowance.max(allowance) } else { allowance };
        self.updated = now;
    }

    /// The bytes that may be sent now.
    pub(super) fn available(&self) -> usize {
        (self.allowance - self.debt) as usize
    }

    /// When some bytes are available again.
    pub(super) fn available_at(&self) -> Instant {
        let seconds = (self.debt - self.allowance).max(0.0) / self.bytes_per_second.max(1.0);
        self.updated + Duration::from_secs_f64(seconds) + Duration::from_millis(1)
    }

    pub(super) fn spend_on_answer(&mut self, bytes: u64) {
        self.debt += bytes as f64;
    }

    /// Rumors don't wait for this budget, but they do draw on it. They count at three quarters of
    /// their size, so that answers keep flowing even if rumors use all of `send_budget`.
    pub(super) fn spend_on_rumors(&mut self, bytes: u64) {
        let most = self.debt.max(self.allowance + self.bytes_per_second);
        self.debt = (self.debt + bytes as f64 * 0.75).min(most);
    }
}
