//! Shortcuts: rumors without acks to members that aren't neighbours. They only make changes arrive
//! sooner, because the mesh delivers every change anyway.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::broadcast::queue::{Batch, Item, Queue};
use crate::protocol::context::Context;
use crate::protocol::ring::Ring;
use crate::protocol::wire::Message;

/// The most zones to which an owner sends its changes directly.
const MAX_ZONES: usize = 16;
/// An owner looks for members of other zones among this many successors. So no member gets
/// shortcuts from more owners than that, however small its zone is.
const CANDIDATES: usize = 48;
/// To find random members in its zone, a node draws this many times as many as it needs.
const DRAWS: usize = 4;
/// Changes for other zones may use this share of the send budget, and a second's worth at once.
const BUDGET_SHARE: f64 = 0.25;
const BURST: Duration = Duration::from_secs(1);
/// An owner that writes more leaves its changes to the mesh for this time. If it skipped only
/// single batches, every zone would fetch them.
const PAUSE: Duration = Duration::from_secs(10);
/// About how many bytes a rumor takes besides its keys and values.
const RUMOR_OVERHEAD: usize = 80;

/// The changes that wait for a shortcut.
#[derive(Debug)]
pub(super) struct Shortcuts {
    /// Changes for random members.
    random: Queue,
    /// Changes of this node's map, for one member of each other zone. On the mesh they would have
    /// to cross one zone after the other.
    other_zones: Queue,
    /// `None` if this node has no zone.
    candidates: Option<Ring>,
    /// The time by which the budget has covered all changes for other zones.
    paid_at: Instant,
    paused_until: Instant,
}

impl Shortcuts {
    pub(super) fn new(cx: &Context) -> Self {
        let ring = |_| Ring::new(Ring::SHORTCUTS, cx.me(), CANDIDATES, &[], &cx.members);
        Shortcuts {
            random: Queue::default(),
            other_zones: Queue::default(),
            candidates: cx.members.own_zone().map(ring),
            paid_at: Instant::ZERO,
            paused_until: Instant::ZERO,
        }
    }

    pub(super) fn state_changed(&mut self, cx: &Context, peer: Peer) {
        if let Some(ring) = &mut self.candidates {
            ring.update(peer, &cx.members);
        }
    }

    /// Queues a change for random members.
    pub(super) fn add_random(&mut self, item: Item) {
        self.random.add(item);
    }

    /// Queues a change for the other zones, if it is one of this node's map.
    pub(super) fn add_if_own(&mut self, cx: &Context, item: Item) {
        let is_own = matches!(item, Item::Map(owner, _) if owner == cx.me());
        if is_own && self.candidates.is_some() && cx.now >= self.paused_until {
            self.other_zones.add(item);
        }
    }

    /// The changes that [`Shortcuts::send`] sends next.
    pub(super) fn next(&self) -> &Queue {
        if self.random.is_empty() { &self.other_zones } else { &self.random }
    }

    /// Sends one rumor to members that aren't neighbours, and returns the size of all copies.
    /// `is_cut_off` if the neighbours don't answer.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        neighbours: &[Peer],
        is_cut_off: bool,
    ) -> usize {
        if self.random.is_empty() {
            let batch = std::mem::take(&mut self.other_zones).take(cx, true);
            let receivers = self.one_of_each_other_zone(cx);
            self.charge(cx, changed_bytes(cx, &batch).saturating_mul(receivers.len()));
            return send(cx, &batch, receivers, neighbours);
        }
        // Records are urgent everywhere, and a node that is cut off needs any way out.
        let may_go_anywhere = self.candidates.is_none() || self.random.has_records() || is_cut_off;
        let batch = std::mem::take(&mut self.random).take(cx, true);
        let receivers = if may_go_anywhere { cx.sample(cx.config.fanout) } else { sample_near(cx) };
        send(cx, &batch, receivers, neighbours)
    }

    /// Counts bytes that go to other zones, and begins a pause if they are too many.
    fn charge(&mut self, cx: &Context, bytes: usize) {
        let periods = bytes as f64 / (cx.config.rumor_bytes as f64 * BUDGET_SHARE);
        self.paid_at = self.paid_at.max(cx.now) + cx.config.budget_period().mul_f64(periods);
        if self.paid_at - cx.now > BURST {
            self.paid_at = cx.now;
            self.paused_until = cx.now + PAUSE;
        }
    }

    /// The result only changes with the members, so that the receivers see no gaps.
    fn one_of_each_other_zone(&self, cx: &Context) -> Vec<Peer> {
        let mut zones = vec![cx.members.own_zone()];
        let mut chosen = Vec::new();
        for peer in self.candidates.iter().flat_map(Ring::successors) {
            let zone = cx.members.zone(peer);
            if chosen.len() < MAX_ZONES && !zones.contains(&zone) {
                zones.push(zone);
                chosen.push(peer);
            }
        }
        chosen
    }
}

/// The size of the changes of this node's map in a batch, including what a receiver has to fetch.
fn changed_bytes(cx: &Context, batch: &Batch) -> usize {
    let Some(Item::Map(_, from)) = batch.items.first() else { return 0 };
    let mut bytes = RUMOR_OVERHEAD;
    for (key, entry) in cx.members.own().map().after(*from) {
        bytes += key.len() + if entry.is_renewal { 0 } else { entry.content.size() };
        if bytes > cx.config.rumor_bytes {
            break;
        }
    }
    bytes
}

/// Draws up to `fanout` members in the zone of this node.
fn sample_near(cx: &mut Context) -> Vec<Peer> {
    let mut peers = cx.sample(cx.config.fanout * DRAWS);
    peers.retain(|peer| cx.members.is_near(*peer));
    cx.rng.shuffle(&mut peers);
    peers.truncate(cx.config.fanout);
    peers
}

fn send(cx: &mut Context, batch: &Batch, mut receivers: Vec<Peer>, neighbours: &[Peer]) -> usize {
    receivers.retain(|peer| !neighbours.contains(peer));
    let rumor = Message::Rumor(batch.rumor());
    receivers.into_iter().map(|peer| cx.send(&cx.path_to(peer), &rumor)).sum()
}
