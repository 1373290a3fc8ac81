//! Shortcuts: unacknowledged rumors sent to members that aren't neighbors. They only reduce
//! latency, since the mesh delivers every change anyway.

use std::time::Duration;

use fastrand::Rng;

use crate::config::Config;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::broadcast::queue::{Batch, Due, Item, Queue};
use crate::protocol::context::{Context, sample};
use crate::protocol::ring::Ring;
use crate::protocol::state::Members;
use crate::protocol::wire::Message;

/// The maximum number of zones to which an owner sends its changes directly.
const MAX_ZONES: usize = 16;
/// An owner looks for members of other zones among this many successors. This also caps how many
/// owners send shortcuts to any one member, however small its zone is.
const CANDIDATES: usize = 48;
/// The oversampling factor for picking random members from this node's zone.
const DRAWS: usize = 4;
/// The share of the send budget available for other zones, in bursts of up to a second's worth.
const BUDGET_SHARE: f64 = 0.25;
const BURST: Duration = Duration::from_secs(1);
/// An owner that exceeds its share leaves its changes to the mesh for this long. Skipping
/// individual batches instead would leave gaps, which every zone would then fetch.
const PAUSE: Duration = Duration::from_secs(10);
/// The approximate size of a rumor in bytes, excluding its keys and values.
const RUMOR_OVERHEAD: usize = 80;

/// The changes waiting to be sent over shortcuts.
#[derive(Debug)]
pub(super) struct Shortcuts {
    /// Changes for random members.
    random: Queue,
    /// This node's own writes, bound for one member of each other zone. Over the mesh, they
    /// would have to cross the zones one by one.
    other_zones: Queue,
    /// `None` if this node has no zone.
    candidates: Option<Ring>,
    /// When the budget will have paid for everything sent to other zones so far.
    paid_at: Instant,
    paused_until: Instant,
}

impl Shortcuts {
    pub(super) fn new(members: &Members) -> Self {
        let has_zone = members.own_zone().is_some();
        let new_ring = || Ring::new(Ring::SHORTCUTS, members.me(), CANDIDATES, &[], members);
        Shortcuts {
            random: Queue::default(),
            other_zones: Queue::default(),
            candidates: has_zone.then(new_ring),
            paid_at: Instant::ZERO,
            paused_until: Instant::ZERO,
        }
    }

    pub(super) fn state_changed(&mut self, members: &Members, peer: PeerAddr) {
        if let Some(ring) = &mut self.candidates {
            ring.update(peer, members);
        }
    }

    /// Queues a change for random members.
    pub(super) fn add_random(&mut self, item: Item) {
        self.random.add(item);
    }

    /// Queues one of this node's own writes for the other zones.
    pub(super) fn add_own(&mut self, now: Instant, item: Item) {
        let has_zone = self.candidates.is_some();
        if has_zone && now >= self.paused_until {
            self.other_zones.add(item);
        }
    }

    /// The changes that [`Shortcuts::send`] sends next.
    pub(super) fn next(&self) -> &Queue {
        if self.random.is_empty() { &self.other_zones } else { &self.random }
    }

    /// Sends one rumor to members that aren't neighbors, and returns the size of all copies.
    /// `is_cut_off` tells whether the neighbors have stopped answering.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        neighbors: &[PeerAddr],
        is_cut_off: bool,
    ) -> usize {
        if self.random.is_empty() {
            let batch = only_batch(cx, &mut self.other_zones);
            let receivers = self.one_of_each_other_zone(&cx.members);
            let bytes = changed_bytes(cx, &batch);
            self.charge(cx.now, &cx.config, bytes.saturating_mul(receivers.len()));
            return send(cx, &batch, receivers, neighbors);
        }
        // Records are urgent everywhere, and a node that is cut off needs any way out.
        let may_go_anywhere = self.candidates.is_none() || self.random.has_records() || is_cut_off;
        let batch = only_batch(cx, &mut self.random);
        let fanout = cx.config.fanout;
        let receivers = if may_go_anywhere {
            cx.sample(fanout)
        } else {
            sample_near(&cx.members, fanout, &mut cx.rng)
        };
        send(cx, &batch, receivers, neighbors)
    }

    /// Charges bytes sent to other zones, and pauses these shortcuts if they are over budget.
    fn charge(&mut self, now: Instant, config: &Config, bytes: usize) {
        let periods = bytes as f64 / (config.send_budget as f64 * BUDGET_SHARE);
        self.paid_at = self.paid_at.max(now) + config.budget_period().mul_f64(periods);
        if self.paid_at - now > BURST {
            self.paid_at = now;
            self.paused_until = now + PAUSE;
        }
    }

    /// The choice only changes when the membership does, so that the receivers see no gaps.
    fn one_of_each_other_zone(&self, members: &Members) -> Vec<PeerAddr> {
        let mut zones = vec![members.own_zone()];
        let mut chosen = Vec::new();
        for peer in self.candidates.iter().flat_map(Ring::successors) {
            let zone = members.zone(peer);
            if chosen.len() < MAX_ZONES && !zones.contains(&zone) {
                zones.push(zone);
                chosen.push(peer);
            }
        }
        chosen
    }
}

/// Takes one batch from a queue and drops the rest, which the mesh delivers anyway.
fn only_batch(cx: &Context, queue: &mut Queue) -> Batch {
    let batch = queue.take(cx, Due::ALL);
    *queue = Queue::default();
    batch
}

/// The size of a batch of this node's writes, including anything that a receiver has to fetch.
fn changed_bytes(cx: &Context, batch: &Batch) -> usize {
    let size = |item: &Item| match item {
        Item::Record(_) => 0,
        Item::Map(_, from) => own_bytes_after(&cx.members, *from, cx.config.send_budget),
        Item::Shared(key) => key.len() + cx.table.get(key).map_or(0, |it| it.encoded().len()),
    };
    batch.items.iter().map(size).fold(RUMOR_OVERHEAD, usize::saturating_add)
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

/// Sends a batch to the receivers that aren't neighbors, and returns the size of all copies.
fn send(
    cx: &mut Context,
    batch: &Batch,
    receivers: Vec<PeerAddr>,
    neighbors: &[PeerAddr],
) -> usize {
    let rumor = Message::Rumor(batch.rumor());
    let mut bytes = 0;
    for peer in receivers {
        if !neighbors.contains(&peer) {
            bytes += cx.send(&cx.path_to(peer), &rumor);
        }
    }
    bytes
}
