//! Answers to false claims about this node: a higher incarnation, or a higher generation.

use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use log::Level;

use crate::event::Event;
use crate::member::PeerState;
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};
use crate::protocol::state::{Progress, Status};
use crate::protocol::wire::{OwnerDelta, WireEntry};
use crate::stats::Refusal;

/// A wall clock before 2020 was never set, and may show the same time at each start. In
/// milliseconds since 1970.
const YEAR_2020_MS: u64 = 1_577_836_800_000;
/// A generation that has to exceed another one is drawn at random from this many above it, so that
/// two starts rarely draw the same.
const GENERATION_SPREAD: u64 = 32_768;
/// The largest plausible distance between two generations: 278 years. Clocks may be years off.
pub(super) const MAX_GENERATION_JUMP: u64 = 1 << 43;

/// The generation of a node that starts now.
pub(crate) fn first_generation(unix_ms: u64, rng: &mut Rng) -> u64 {
    unix_ms.max(1) + if unix_ms < YEAR_2020_MS { rng.u64(..GENERATION_SPREAD) } else { 0 }
}

/// Refutes false claims, at a limited rate. Members repeat a claim until it is refuted.
#[derive(Debug, Default)]
pub(crate) struct Refutation {
    incarnations: Limiter,
    /// The average rate at which this node takes new generations.
    generations: Limiter,
    /// The shortest time between two new generations.
    generations_at_once: Limiter,
    /// The new generations that restarts explain. More of them indicate an address conflict.
    expected_generations: Limiter,
    conflict_events: Limiter,
}

impl Refutation {
    /// Checks a claim about this node. One that is ahead of it comes from before a restart with a
    /// clock set back, from another node with the same address, or is forged.
    pub(crate) fn check(
        &mut self,
        cx: &mut Context,
        from: SocketAddr,
        claim: Progress,
        status: Status,
    ) {
        let own = cx.members.own_record();
        let mine = own.progress;
        if own.status.state() == PeerState::Left || claim.generation < mine.generation {
            return;
        }
        let is_ahead = claim.generation > mine.generation
            || claim.max_version > mine.max_version
            || claim.gc_version > mine.gc_version;
        if !is_ahead && status <= own.status {
            return;
        }
        let Some(refuted) = status.refuted().filter(|_| !is_ahead) else {
            // Members refuse a generation that is too far ahead, so the jump is limited. If the
            // claim is still higher, members repeat it, and this node jumps again.
            let reachable = mine.generation.saturating_add(MAX_GENERATION_JUMP / 2);
            return self.raise_generation(cx, from, claim.generation.min(reachable));
        };
        if self.incarnations.allows(cx.now, cx.config.interval / 10, 10) {
            cx.members.set_own_status(refuted);
            cx.notify(Notice::RecordChanged(own.peer));
            cx.notify(Notice::Returned(own.peer));
            let state = status.state();
            let text = format!("refuted a record of {from} that lists this node as {state}");
            cx.out.log(Level::Info, text);
        }
    }

    /// Checks that a delta of this node's map contains only changes that it has made.
    pub(crate) fn check_delta(
        &mut self,
        cx: &mut Context,
        from: SocketAddr,
        part: &OwnerDelta<'_>,
    ) {
        let (own, map) = (cx.members.own().progress(), cx.members.own().map());
        let is_own = |entry: WireEntry<'_>| {
            entry.version <= map.get(entry.key).map_or(0, |own| own.version).max(own.gc_version)
        };
        let claim = part.delta.owner_progress();
        if (claim.generation, claim.max_version) > (own.generation, own.max_version)
            || claim.generation == own.generation && !part.entries.clone().flatten().all(is_own)
        {
            cx.refuse(Refusal::OwnState, from);
            self.check(cx, from, claim, Status::ALIVE);
        }
    }

    /// Takes a generation above `claimed`. Peers then fetch the whole map again.
    fn raise_generation(&mut self, cx: &mut Context, from: SocketAddr, claimed: u64) {
        let (me, now) = (cx.me(), cx.now);
        if !self.expected_generations.allows(now, Duration::from_secs(30), 3)
            && self.conflict_events.allows_once_a_minute(now)
        {
            cx.out.events.push(Event::AddressConflict { addr: from, generation: claimed });
            let text = format!(
                "another node seems to use the address {me} (reported by {from}); give one of them \
                 another `advertise`"
            );
            cx.out.log(Level::Warn, text);
        }
        // The members have to learn each generation: they would refuse several jumps at once.
        if !self.generations_at_once.allows(now, Duration::from_millis(500), 1)
            || !self.generations.allows(now, Duration::from_secs(2), 3)
        {
            return;
        }
        let generation = take_generation_above(cx, claimed);
        let text = format!(
            "{from} knows a later generation of this node, from before a restart or of another \
             node with this address; took generation {generation}"
        );
        cx.out.log(Level::Info, text);
    }
}

/// Starts a new generation of this node, and returns it.
pub(super) fn take_generation_above(cx: &mut Context, other: u64) -> u64 {
    // Not just the next one: an earlier start may have taken that for the same reason.
    let generation = other.saturating_add(cx.rng.u64(1..=GENERATION_SPREAD));
    cx.members.change_own(|own| own.start_generation(generation));
    cx.members.set_own_status(Status::ALIVE);
    cx.notify(Notice::RecordChanged(cx.me()));
    cx.notify(Notice::MapChanged(cx.me(), 0));
    generation
}
