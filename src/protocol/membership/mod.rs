//! Membership: the effects of member records on the states of peers.

pub(super) mod hearsay;
mod names;
mod refutation;

use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::context::{Context, Notice};
use crate::protocol::listing;
use crate::protocol::maps::{change_member, is_short_of_memory};
use crate::protocol::path::Sender;
use crate::protocol::state::{Record, Status};
use crate::stats::Refusal;

pub(super) use names::{NameConflicts, yield_name};
use refutation::MAX_GENERATION_JUMP;
pub(super) use refutation::{Refutation, first_generation};

/// Applies the record of a peer. Returns whether it introduced the peer, or a restart of it.
pub(super) fn apply(cx: &mut Context, record: &Record) -> Result<bool, Refusal> {
    let (peer, status, generation) = (record.peer, record.status, record.progress.generation);
    let (member, is_alive) = (cx.members.get(peer), status.state() == PeerState::Alive);
    let known = member.map_or(0, |member| member.generation());
    if generation > known.max(cx.generation()).saturating_add(MAX_GENERATION_JUMP) {
        return Err(Refusal::FutureGeneration);
    }
    let Some(member) = member else {
        // Only members that are alive are added.
        return if is_alive { add(cx, record).map(|()| true) } else { Ok(false) };
    };
    let is_forgotten = member.state() == PeerState::Forgotten;
    if is_forgotten && generation > known && !is_alive {
        // There is nothing to report, but the record keeps an older one from bringing the peer back.
        let now = cx.now;
        cx.members.change(peer, |member| {
            member.restart(now, record, |_| ());
            member.change_state(now, status, PeerState::Forgotten);
        });
        return Ok(false);
    }
    let is_back = is_alive && is_forgotten && member.is_changed_by(status);
    let is_new = generation > known || generation == known && is_back;
    if is_new {
        restart(cx, record);
    } else if generation == known {
        set_status(cx, peer, status);
    }
    Ok(is_new)
}

/// Applies the status in a heartbeat. Returns whether the heartbeat counts as a sign of life.
pub(super) fn heartbeat(cx: &mut Context, sender: &Sender, status: Status) -> bool {
    match cx.members.get(sender.peer).filter(|_| !sender.is_stranger) {
        Some(member) if status < member.status() => {
            // The sender does not know that it was reported as failed.
            cx.send_records(&sender.path, &[member.record(sender.peer)]);
        }
        Some(member) if member.state() != PeerState::Forgotten => {
            set_status(cx, sender.peer, status);
            return status.state() == PeerState::Alive;
        }
        _ => cx.notify(Notice::Compare(sender.from.into())),
    }
    false
}

/// Answers outdated records: the sender missed a change of status or the last entries of a member
/// that has ended, or has a wrong copy of this node's map.
pub(super) fn correct(cx: &mut Context, sender: &Sender, records: &[Record]) {
    let later = records.iter().filter_map(|theirs| {
        let mine = cx.members.record(theirs.peer)?;
        let has_more =
            matches!(cx.members.state(mine.peer), Some(PeerState::Failed | PeerState::Left))
                && mine.status == theirs.status
                && mine.progress.max_version > theirs.progress.max_version
                && theirs.progress.is_behind(&mine.progress);
        (mine.is_later_than(theirs) || has_more || cx.members.is_wrong_copy(theirs)).then_some(mine)
    });
    cx.send_records(&sender.path, &later.collect::<Vec<_>>());
}

fn add(cx: &mut Context, record: &Record) -> Result<(), Refusal> {
    if !cx.can_reach(record.peer) {
        return Err(Refusal::BadAddress);
    }
    if cx.members.len() >= cx.config.limits.peers {
        let replaced = cx.members.replaceable().ok_or(Refusal::TooManyPeers)?;
        report(cx, replaced, PeerState::Forgotten, None);
        cx.members.remove(replaced);
    }
    cx.members.insert(cx.now, record);
    let peer = record.peer;
    listing::begin_generation(cx, peer, record.progress.generation);
    // An empty map shows at once that the peer has no name.
    listing::review_changes(cx, peer, cx.out.events.len(), false);
    cx.notify(Notice::StateChanged(peer));
    check_arrival(cx, peer);
    if cx.members.alive().len() == 1 {
        // No other member has received what this node wrote while it was joining.
        cx.notify(Notice::RecordChanged(cx.me()));
    }
    Ok(())
}

/// Starts a later generation of a peer, or restores a peer that was forgotten by mistake.
fn restart(cx: &mut Context, record: &Record) {
    let peer = record.peer;
    let generation = record.progress.generation;
    let state = state_after(cx, peer, record.status);
    if cx.members.state(peer) == Some(PeerState::Forgotten) {
        // Its old name has been reported gone already.
        cx.members.set_name(peer, peer.into());
    }
    listing::begin_generation(cx, peer, generation);
    cx.members.set_doubted(peer, state == PeerState::Alive);
    let now = cx.now;
    change_member(cx, peer, Some(generation), |member, changed| {
        // If the new map is empty, the old entries disappear at once.
        member.restart(now, record, changed);
        member.change_state(now, record.status, state);
    });
    check_arrival(cx, peer);
    publish(cx, peer, None);
    cx.notify(Notice::Restarted(peer));
}

/// Updates the listing of a peer if its map has arrived.
pub(super) fn check_arrival(cx: &mut Context, peer: Peer) {
    if cx.members.change(peer, |member| member.finish_arrival()) == Some(true) {
        listing::update(cx, peer, None);
    }
}

/// Changes the status of a peer if the new one is higher, or confirms that it is alive.
pub(super) fn set_status(cx: &mut Context, peer: Peer, status: Status) {
    let member = cx.members.get(peer).filter(|member| member.is_changed_by(status));
    let Some((old, before)) = member.map(|member| (member.status(), member.state())) else {
        return;
    };
    let state = match before {
        // Its status still rises, so that no record with a lower one brings it back.
        PeerState::Forgotten => before,
        _ => state_after(cx, peer, status),
    };
    cx.members.change(peer, |member| member.change_state(cx.now, status, state));
    if state != before {
        publish(cx, peer, None);
    }
    if status != old {
        cx.notify(Notice::RecordChanged(peer));
    }
    if status.state() == PeerState::Alive {
        cx.notify(Notice::Returned(peer));
    }
}

/// The state to report for a new status. *Failed* and *forgotten* are claims of other members, so
/// they only begin the suspicion of a live peer.
fn state_after(cx: &mut Context, peer: Peer, status: Status) -> PeerState {
    match status.state() {
        PeerState::Failed | PeerState::Forgotten if cx.members.is_alive(peer) => {
            cx.notify(Notice::Suspected(peer));
            PeerState::Alive
        }
        state => state,
    }
}

/// Reports a state to the program. The status that other members receive stays as it is.
pub(super) fn report(cx: &mut Context, peer: Peer, state: PeerState, phi: Option<f64>) {
    if cx.members.state(peer) != Some(state) {
        cx.members.change(peer, |member| member.change_state(cx.now, member.status(), state));
        publish(cx, peer, phi);
    }
}

fn publish(cx: &mut Context, peer: Peer, phi: Option<f64>) {
    cx.notify(Notice::StateChanged(peer));
    listing::update(cx, peer, phi);
}

/// The next peer whose grace period ends, and when.
pub(super) fn next_forgotten(cx: &Context) -> Option<(Instant, Peer)> {
    let oldest =
        [PeerState::Failed, PeerState::Left].map(|state| cx.members.in_state(state).first());
    let due = |peer: &Peer| Some((cx.members.get(*peer)?.since() + cx.config.grace, *peer));
    oldest.into_iter().flatten().filter_map(due).min()
}

/// Forgets the peers whose grace period has ended.
pub(super) fn forget_old_peers(cx: &mut Context) {
    while let Some((_, peer)) = next_forgotten(cx).filter(|(due, _)| *due <= cx.now) {
        report(cx, peer, PeerState::Forgotten, None);
    }
}

/// Forgets peers that left or failed while memory is short, so that there is some for the maps of
/// live peers.
pub(super) fn free_memory(cx: &mut Context) {
    while is_short_of_memory(cx, 0) {
        let Some(peer) = cx.members.ended().find(|peer| !cx.members.is_out_of_reach(*peer)) else {
            return;
        };
        report(cx, peer, PeerState::Forgotten, None);
    }
}
