//! Membership: how member records change the state of each peer, with SWIM's incarnations and
//! refutations (Das, Gupta, Motivala 2002, section 4.2).
//!
//! `maps` keeps each member's map up to date, and `view` decides what the application sees.

pub(super) mod view;
pub(super) mod maps;
pub(super) mod ring;
pub(super) mod hearsay;
mod refutation;
mod names;

use std::time::Duration;

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::{Context, Notice};
use crate::protocol::membership::maps::{change_member, is_short_of_memory};
use crate::protocol::path::Sender;
use crate::protocol::state::{Members, Record, Status};
use crate::stats::Refusal;

pub(super) use names::{NameConflicts, yield_name};
pub(super) use refutation::{Refutation, first_generation};

/// Applies a peer's record. Returns whether the peer is new or has restarted.
pub(super) fn apply(cx: &mut Context, record: &Record) -> Result<bool, Refusal> {
    let Record { peer, status, .. } = *record;
    let generation = record.progress.generation;
    if generation == 0 {
        return Err(Refusal::Malformed);
    }
    let says_alive = status.state() == MemberState::Alive;
    let member = cx.members.get(peer);
    let known_generation = member.map_or(0, |member| member.generation());
    if generation > known_generation {
        refutation::check_generation(generation, cx.adjusted_wall_micros())?;
    }
    let Some(member) = member else {
        // Only members that are alive are added.
        if !says_alive {
            return Ok(false);
        }
        add(cx, record)?;
        return Ok(true);
    };
    if generation < known_generation {
        return Ok(false);
    }
    let has_restarted = generation > known_generation;
    let is_forgotten = member.state() == MemberState::Forgotten;
    if is_forgotten && has_restarted && !says_alive {
        // There is nothing to report, but the record keeps an older one from bringing the peer
        // back.
        let now = cx.now;
        cx.members.change(peer, |member| {
            member.restart(now, record, |_| ());
            member.change_state(now, status, MemberState::Forgotten);
        });
        return Ok(false);
    }
    let is_back = is_forgotten && says_alive && member.is_changed_by(status);
    if has_restarted {
        cx.departures.restarting(cx.now, peer, member);
    } else if is_back {
        cx.departures.changing(cx.now, peer, member, MemberState::Alive);
    }
    if has_restarted || is_back {
        restart(cx, record);
        return Ok(true);
    }
    set_status(cx, peer, status);
    Ok(false)
}

/// Applies the status in a heartbeat. Returns whether the heartbeat counts as a sign of life.
pub(super) fn heartbeat(cx: &mut Context, sender: &Sender, status: Status) -> bool {
    let member = if sender.is_stranger { None } else { cx.members.get(sender.peer) };
    match member {
        Some(member) if status < member.status() => {
            // The sender does not know that it was reported as failed.
            cx.send_record_of(&sender.path, sender.peer);
            false
        }
        Some(member) if member.state() != MemberState::Forgotten => {
            set_status(cx, sender.peer, status);
            status.state() == MemberState::Alive
        }
        _ => {
            // This node doesn't list the sender, so it needs the sender's record first.
            cx.notify(Notice::Compare(sender.from.into()));
            false
        }
    }
}

/// Sends corrections for outdated records. The sender may have missed a status change or a departed
/// member's last entries, or may have a bad copy of this node's map.
pub(super) fn correct(cx: &mut Context, sender: &Sender, records: &[Record]) {
    let mut corrections = Vec::new();
    for theirs in records {
        if let Some(mine) = cx.members.record(theirs.peer)
            && needs_correction(&cx.members, &mine, theirs)
        {
            corrections.push(mine);
        }
    }
    cx.send_records(&sender.path, &corrections);
}

fn needs_correction(members: &Members, mine: &Record, theirs: &Record) -> bool {
    let has_ended =
        matches!(members.state(mine.peer), Some(MemberState::Failed | MemberState::Left));
    let lacks_last_entries = has_ended
        && mine.status == theirs.status
        && mine.progress.max_version > theirs.progress.max_version
        && theirs.progress.is_behind(&mine.progress);
    mine.is_later_than(theirs) || lacks_last_entries || members.is_wrong_copy(theirs)
}

fn add(cx: &mut Context, record: &Record) -> Result<(), Refusal> {
    if !cx.can_reach(record.peer) {
        return Err(Refusal::BadAddress);
    }
    if cx.members.len() >= cx.config.limits.peers {
        let replaced = cx.members.replaceable().ok_or(Refusal::TooManyPeers)?;
        evict(cx, replaced);
    }
    cx.members.insert(cx.now, record);
    let peer = record.peer;
    view::begin_generation(&mut cx.members, peer, record.progress.generation, &mut cx.out.events);
    // If the map is empty, it is already clear that the peer has no name.
    let is_name_affected = false;
    view::review_changes(cx, peer, cx.out.events.len(), is_name_affected);
    cx.notify(Notice::StateChanged(peer));
    check_arrival(cx, peer);
    if cx.members.alive().len() == 1 {
        // No other member has received what this node wrote while it was joining.
        cx.notify(Notice::RecordChanged(cx.me()));
    }
    Ok(())
}

/// Drops even the record of a peer that has ended.
fn evict(cx: &mut Context, peer: PeerAddr) {
    report(cx, peer, MemberState::Forgotten, None);
    let generation = cx.members.get(peer).map_or(0, |member| member.generation());
    // A generation from the future must not cast doubt on every newcomer.
    let started = generation.min(cx.adjusted_wall_micros() / 1_000);
    cx.members.evicted_up_to = cx.members.evicted_up_to.max(started);
    cx.members.remove(peer);
}

/// Starts a later generation of a peer, or restores a peer that was forgotten by mistake.
fn restart(cx: &mut Context, record: &Record) {
    let peer = record.peer;
    let generation = record.progress.generation;
    let state = state_after(cx, peer, record.status);
    if cx.members.state(peer) == Some(MemberState::Forgotten) {
        // Its old name has already been reported as gone.
        cx.members.set_name(peer, peer.into());
    }
    view::begin_generation(&mut cx.members, peer, generation, &mut cx.out.events);
    cx.members.set_doubted(peer, state == MemberState::Alive);
    let now = cx.now;
    change_member(cx, peer, Some(generation), |member, changed| {
        // If the new map is empty, the old entries disappear immediately.
        member.restart(now, record, changed);
        member.change_state(now, record.status, state);
    });
    check_arrival(cx, peer);
    publish(cx, peer, None);
    cx.notify(Notice::Restarted(peer));
}

/// Updates a peer's listing if its map has arrived.
pub(super) fn check_arrival(cx: &mut Context, peer: PeerAddr) {
    let has_arrived = cx.members.change(peer, |member| member.finish_arrival()).unwrap_or(false);
    if has_arrived {
        view::update(cx, peer, None);
    }
}

/// Changes a peer's status if the new one is higher, or confirms that it is alive.
pub(super) fn set_status(cx: &mut Context, peer: PeerAddr, status: Status) {
    let Some(member) = cx.members.get(peer) else { return };
    if !member.is_changed_by(status) {
        return;
    }
    let old_status = member.status();
    let old_state = member.state();
    let state = match old_state {
        // Its status is still raised, so that an older record can't bring it back.
        MemberState::Forgotten => MemberState::Forgotten,
        _ => state_after(cx, peer, status),
    };
    cx.members.change(peer, |member| {
        cx.departures.changing(cx.now, peer, member, state);
        member.change_state(cx.now, status, state);
    });
    if state != old_state {
        publish(cx, peer, None);
    }
    if status != old_status {
        cx.notify(Notice::RecordChanged(peer));
    }
    if status.state() == MemberState::Alive {
        cx.notify(Notice::Returned(peer));
    }
}

/// The state to report for a new status. *Failed* and *forgotten* are only claims by other members,
/// so for a live peer they merely start a suspicion.
fn state_after(cx: &mut Context, peer: PeerAddr, status: Status) -> MemberState {
    match status.state() {
        MemberState::Failed | MemberState::Forgotten if cx.members.is_alive(peer) => {
            cx.notify(Notice::Suspected(peer));
            MemberState::Alive
        }
        state => state,
    }
}

/// Reports a state to the application, without changing the status that other members receive.
pub(super) fn report(cx: &mut Context, peer: PeerAddr, state: MemberState, phi: Option<f64>) {
    if cx.members.state(peer) != Some(state) {
        cx.members.change(peer, |member| {
            cx.departures.changing(cx.now, peer, member, state);
            member.change_state(cx.now, member.status(), state);
        });
        publish(cx, peer, phi);
    }
}

fn publish(cx: &mut Context, peer: PeerAddr, phi: Option<f64>) {
    cx.notify(Notice::StateChanged(peer));
    view::update(cx, peer, phi);
}

/// When the next grace period ends, and for which peer.
pub(super) fn next_forgotten(members: &Members, grace: Duration) -> Option<(Instant, PeerAddr)> {
    let oldest_in = |state| {
        let peer = *members.in_state(state).first()?;
        let due = members.get(peer)?.since() + grace;
        Some((due, peer))
    };
    [MemberState::Failed, MemberState::Left].into_iter().filter_map(oldest_in).min()
}

/// Forgets the peers whose grace period has ended.
pub(super) fn forget_old_peers(cx: &mut Context) {
    while let Some((due, peer)) = next_forgotten(&cx.members, cx.config.grace)
        && due <= cx.now
    {
        report(cx, peer, MemberState::Forgotten, None);
    }
}

/// While memory is short, forgets peers that have left or failed to make room for live peers' maps.
pub(super) fn free_memory(cx: &mut Context) {
    while is_short_of_memory(&cx.members, &cx.config.limits, 0) {
        let Some(peer) = cx.members.ended().find(|peer| !cx.members.is_out_of_reach(*peer)) else {
            return;
        };
        report(cx, peer, MemberState::Forgotten, None);
    }
}
