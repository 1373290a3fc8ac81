//! Shortcuts: rumors for members that aren't neighbors. They only reduce latency, since the mesh
//! delivers every change anyway.

use std::time::Duration;

use fastrand::Rng;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::broadcast::queue::{Due, Item, Queue};
use crate::protocol::context::{Context, sample};
use crate::protocol::state::Members;
use crate::protocol::wire::Message;

/// The oversampling factor for picking random members from this node's zone.
const DRAWS: usize = 4;
/// The share of the send budget available for other zones, in bursts of up to a second's worth.
const BUDGET_SHARE: f64 = 0.25;
const BURST: Duration = Duration::from_secs(1);
/// An owner that exceeds its share or a link's capacity leaves its changes to the mesh for this
/// long. Skipping individual batches instead would leave gaps, which every zone would then fetch.
pub(super) const PAUSE: Duration = Duration::from_secs(10);
/// The approximate size of a rumor in bytes, excluding its keys and values.
const RUMOR_OVERHEAD: usize = 80;

/// Limits what an owner's links to other zones may cost.
#[derive(Debug, Default)]
pub(super) struct ZoneBudget {
    /// When the budget will have paid for everything sent to other zones so far.
    paid_at: Instant,
    paused_until: Instant,
}

impl ZoneBudget {
    pub(super) fn is_paused(&self, now: Instant) -> bool {
        now < self.paused_until
    }

    /// Charges a rumor with these changes, including anything that its receiver has to fetch.
    pub(super) fn charge(&mut self, cx: &Context, queue: &Queue) {
        let Context { now, ref config, .. } = *cx;
        let size = |item: Item| match item {
            Item::Record(_) => 0,
            Item::Map(_, from) => own_bytes_after(&cx.members, from, config.send_budget),
            Item::Shared(key) => key.len() + cx.table.get(&key).map_or(0, |it| it.encoded().len()),
        };
        let bytes = queue.items().map(size).fold(RUMOR_OVERHEAD, usize::saturating_add);
        let periods = bytes as f64 / (config.send_budget as f64 * BUDGET_SHARE);
        self.paid_at = self.paid_at.max(now) + config.budget_period().mul_f64(periods);
        if self.paid_at - now > BURST {
            self.paid_at = now;
            self.paused_until = now + PAUSE;
        }
    }
}

/// Sends one rumor from a queue to random members other than `linked`, without asking for acks, and
/// drops the rest. Returns the size of all copies. `is_cut_off` tells whether the neighbors have
/// stopped answering.
pub(super) fn send_to_random(
    cx: &mut Context,
    mut queue: Queue,
    linked: &[PeerAddr],
    is_cut_off: bool,
) -> usize {
    // Records are urgent everywhere, and a node that is cut off needs any way out.
    let may_go_anywhere = cx.members.own_zone().is_none() || queue.has_records() || is_cut_off;
    let batch = queue.take(cx, Due::ALL, false);
    let fanout = cx.config.fanout;
    let receivers = if may_go_anywhere {
        cx.sample(fanout)
    } else {
        sample_near(&cx.members, fanout, &mut cx.rng)
    };
    let rumor = Message::Rumor(batch.rumor());
    let mut bytes = 0;
    for peer in receivers {
        if !linked.contains(&peer) {
            bytes += cx.send(&cx.path_to(peer), &rumor);
        }
    }
    bytes
}

/// The size of this node's entries after a version. Counting stops once it exceeds `limit`.
fn own_bytes_after(members: &Members, from: u64, limit: usize) -> usize {
    let mut bytes = 0;
    for (key, entry) in members.own().map().after(from) {
        bytes += key.len();
        if !entry.is_renewal {
            bytes += entry.content.size();
        }
        if bytes > limit {
            break;
        }
    }
    bytes
}

/// Picks up to `count` random live peers from this node's zone.
fn sample_near(members: &Members, count: usize, rng: &mut Rng) -> Vec<PeerAddr> {
    let mut peers = sample(members.alive(), count * DRAWS, rng);
    peers.retain(|peer| members.is_near(*peer));
    rng.shuffle(&mut peers);
    peers.truncate(count);
    peers
}
