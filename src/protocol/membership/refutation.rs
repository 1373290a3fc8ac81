//! Refutes false claims about this node by raising its incarnation or its generation.

use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;

use crate::event::Event;
use crate::member::MemberState;
use crate::protocol::clock::{Limiter, YEAR_2020_MS};
use crate::protocol::context::{Context, Notice, Urgency};
use crate::protocol::logging::log_at;
use crate::protocol::state::{OwnMap, Progress, Status, is_transient};
use crate::protocol::wire::{OwnerDelta, WireEntry};
use crate::stats::Refusal;

/// A generation that has to exceed another is picked at random from a range this wide, so that two
/// runs rarely pick the same one.
const GENERATION_SPREAD: u64 = 32_768;
/// How far a generation may be ahead of the wall clock, in milliseconds. This dwarfs the error of
/// any clock, and still keeps generations exact in JavaScript.
const MAX_GENERATION_AHEAD: u64 = 1 << 52;

/// The generation of a node that starts now.
pub(crate) fn first_generation(unix_ms: u64, rng: &mut Rng) -> u64 {
    let is_clock_set = unix_ms >= YEAR_2020_MS;
    if is_clock_set { unix_ms } else { unix_ms.max(1) + rng.u64(..GENERATION_SPREAD) }
}

/// Refuses a generation that is too high. The limit rises with the clock, so a member can soon
/// exceed any generation that was accepted, and newcomers apply the same limit as everyone else.
///
/// A fixed maximum would let one lie win forever. A limit relative to the last value would let lies
/// add up, until newcomers refuse what the members have come to accept. The timestamps of shared
/// keys are limited in the same way.
pub(super) fn check_generation(generation: u64, wall_clock_micros: u64) -> Result<(), Refusal> {
    let limit = wall_clock_micros / 1_000 + MAX_GENERATION_AHEAD;
    if generation <= limit { Ok(()) } else { Err(Refusal::FarFuture) }
}

/// Refutes false claims, at a limited rate. Members repeat a claim until it is refuted.
#[derive(Debug, Default)]
pub(crate) struct Refutation {
    incarnations: Limiter,
    generations: Limiter,
    /// The rate of new generations that restarts can explain. Anything more suggests an address
    /// conflict.
    expected_generations: Limiter,
    conflict_events: Limiter,
}

impl Refutation {
    /// Checks a claim about this node. A claim that is ahead of the node's real state either
    /// predates a restart with the clock set back, comes from another node with the same address,
    /// or is forged.
    pub(crate) fn check(
        &mut self,
        cx: &mut Context,
        from: SocketAddr,
        claim: Progress,
        status: Status,
    ) {
        let own = cx.members.own_record();
        let mine = own.progress;
        if own.status.state() == MemberState::Left || claim.generation < mine.generation {
            return;
        }
        let is_ahead = claim.generation > mine.generation
            || claim.max_version > mine.max_version
            || claim.gc_version > mine.gc_version;
        if !is_ahead && status <= own.status {
            return;
        }
        // A higher incarnation only refutes a wrong status, and only until incarnations run out.
        if !is_ahead && let Some(refuted) = status.refuted() {
            self.raise_incarnation(cx, from, status.state(), refuted);
        } else if let Err(reason) = check_generation(claim.generation, cx.adjusted_wall_micros()) {
            cx.refuse(reason, from);
        } else {
            self.raise_generation(cx, from, claim.generation);
        }
    }

    /// Checks that a delta of this node's map contains only changes that it has made.
    pub(crate) fn check_delta(
        &mut self,
        cx: &mut Context,
        from: SocketAddr,
        part: &OwnerDelta<'_>,
    ) {
        if has_foreign_changes(cx.members.own(), part) {
            cx.refuse(Refusal::OwnState, from);
            self.check(cx, from, part.delta.owner_progress(), Status::ALIVE);
        }
    }

    /// Switches to the status `refuted`, which overrides the claim that this node isn't alive.
    fn raise_incarnation(
        &mut self,
        cx: &mut Context,
        from: SocketAddr,
        claimed: MemberState,
        refuted: Status,
    ) {
        if !self.incarnations.allows(cx.now, cx.config.interval / 10, 10) {
            return;
        }
        cx.members.set_own_status(refuted);
        cx.notify(Notice::RecordChanged(cx.me()));
        cx.notify(Notice::Returned(cx.me()));
        log_at!(
            cx.out,
            Info,
            Membership,
            "refuted a record from {from} that listed this node as {claimed}"
        );
    }

    /// Switches to a generation above `claimed`. Peers then fetch the whole map again.
    fn raise_generation(&mut self, cx: &mut Context, from: SocketAddr, claimed: u64) {
        let now = cx.now;
        let is_conflict = !self.expected_generations.allows(now, Duration::from_secs(30), 3);
        if is_conflict && self.conflict_events.allows_once_a_minute(now) {
            let me = cx.me();
            cx.out.events.push(Event::AddressConflict { addr: from, generation: claimed });
            log_at!(
                cx.out,
                Warn,
                Membership,
                "another node seems to be using the address {me} (reported by {from}); give one of \
                 them a different `advertise` address"
            );
        }
        if !self.generations.allows(now, Duration::from_secs(2), 3) {
            return;
        }
        let generation = take_generation_above(cx, claimed);
        log_at!(
            cx.out,
            Info,
            Membership,
            "{from} knows of a later generation of this node, either from before a restart or from \
             another node with the same address; switched to generation {generation}"
        );
    }
}

/// Whether a delta of this node's map claims changes that this node hasn't made.
fn has_foreign_changes(own: &OwnMap, part: &OwnerDelta<'_>) -> bool {
    let mine = own.progress();
    let claim = part.delta.owner_progress();
    if claim.generation != mine.generation {
        return claim.generation > mine.generation;
    }
    let is_foreign = |entry: WireEntry<'_>| {
        let own_version = own.map().get(entry.key).map_or(0, |own_entry| own_entry.version);
        // A transient entry expires without a trace, and a little later in the copies.
        entry.version > own_version.max(mine.gc_version) && !is_transient(entry.key)
    };
    claim.max_version > mine.max_version || part.entries.clone().flatten().any(is_foreign)
}

/// Starts a new generation of this node, and returns it.
pub(super) fn take_generation_above(cx: &mut Context, other: u64) -> u64 {
    // Don't simply add 1, because an earlier run may have done the same.
    let generation = other.saturating_add(cx.rng.u64(1..=GENERATION_SPREAD));
    cx.members.change_own(|own| own.start_generation(generation));
    cx.members.set_own_status(Status::ALIVE);
    cx.notify(Notice::RecordChanged(cx.me()));
    cx.notify(Notice::MapChanged(cx.me(), 0, Urgency::Routine));
    generation
}
