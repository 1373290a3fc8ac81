//! What the application sees of the members, and the events that tell it so.
//!
//! The protocol knows members by address and generation, but applications think in names. Names
//! outlive restarts, move between addresses, and are sometimes claimed twice. Every event about a
//! member is published here, so that the events for each name tell one consistent story:
//!
//! - A peer is reported alive only when its map has arrived and it has shown a sign of life.
//! - A restart under the same name isn't a gap. The old entries stay until the new ones are there.
//! - One member holds each name. Any other claimant is a *duplicate*, and the events keep quiet
//!   about it until the name passes to it.

use std::cmp::Reverse;

use crate::event::Event;
use crate::instant::Instant;
use crate::member::{Name, Peer, PeerState};
use crate::protocol::context::{Context, Notice};
use crate::protocol::incidents::Incident;
use crate::protocol::state::{Change, Listed, Member, Members, ServedMap};

/// A newcomer takes its name from a live member only after this many intervals. If it merely seems
/// older because its clock is behind, it has found that out by then.
const HANDOVER_INTERVALS: u32 = 3;

/// Reports a new generation of a peer. Call it before the entries of the old one change.
pub(super) fn begin_generation(cx: &mut Context, peer: Peer, generation: u64) {
    cx.out.events.push(Event::NewPeer { peer, generation });
    let was_shown_alive = cx.members.is_listed_alive(peer);
    let listed = if was_shown_alive { Listed::Restarting } else { Listed::Joining };
    cx.members.change(peer, |member| member.listed = listed);
}

/// Brings the listing of a peer up to date with its state. `phi` goes into a failure event.
pub(super) fn update(cx: &mut Context, peer: Peer, phi: Option<f64>) {
    let Some(member) = cx.members.get(peer) else { return };
    // The application has never counted on such a peer, so its end is no news.
    let is_stranger = !member.was_confirmed || cx.members.is_duplicate(peer);
    if is_stranger && has_ended(member) {
        return forget(cx, peer);
    }
    let listed = due_listing(member, cx.members.is_doubted(peer));
    if listed != member.listed {
        cx.members.change(peer, |member| member.listed = listed);
        announce(cx, peer, phi);
    }
    if !cx.members.duplicates().is_empty() {
        settle(cx, &cx.members.name(peer));
    }
}

fn due_listing(member: &Member, is_doubted: bool) -> Listed {
    match (member.state(), member.listed) {
        (PeerState::Failed, _) => Listed::Failed,
        (PeerState::Left, _) => Listed::Left,
        (PeerState::Forgotten, _) => Listed::Forgotten,
        _ if !member.is_arriving() && !is_doubted => Listed::Alive,
        // It had ended before its map arrived, and is back.
        (_, Listed::Failed | Listed::Left) if member.is_arriving() => Listed::Joining,
        (_, unchanged) => unchanged,
    }
}

/// Publishes the event for the current listing of a peer.
fn announce(cx: &mut Context, peer: Peer, phi: Option<f64>) {
    let Some(member) = cx.members.get(peer) else { return };
    let generation = member.generation();
    let listed = member.listed;
    let mut name = cx.members.name(peer);
    if cx.members.is_duplicate(peer) {
        if listed != Listed::Forgotten {
            return;
        }
        // `NewPeer` has reported it by its address, and its name belongs to another member.
        cx.members.set_duplicate(peer, false);
        name = peer.into();
    }
    if listed == Listed::Failed {
        count(cx, peer, &name, Incident::Failure);
    }
    cx.out.events.push(match listed {
        Listed::Joining | Listed::Restarting => Event::NewPeer { peer, generation },
        Listed::Alive => Event::PeerAlive { peer, name, generation },
        Listed::Failed => Event::PeerFailed { peer, name, generation, phi },
        Listed::Left => Event::PeerLeft { peer, name, generation },
        Listed::Forgotten => Event::PeerForgotten { peer, name, generation },
    });
}

fn forget(cx: &mut Context, peer: Peer) {
    let now = cx.now;
    cx.members.change(peer, |it| it.change_state(now, it.status(), PeerState::Forgotten));
    cx.notify(Notice::StateChanged(peer));
    update(cx, peer, None);
}

fn count(cx: &mut Context, peer: Peer, name: &Name, incident: Incident) {
    match incident {
        Incident::Failure => cx.stats.failures += 1,
        Incident::Restart => cx.stats.restarts += 1,
    }
    // When a node loses all of its peers at once, it is the one to blame.
    let peers = cx.members.alive().len() + cx.members.in_state(PeerState::Failed).len();
    if incident == Incident::Failure && cx.members.is_out_of_reach(peer) && peers > 1 {
        return;
    }
    cx.incidents.count(cx.now, name, incident, &mut cx.out);
}

fn has_ended(member: &Member) -> bool {
    matches!(member.state(), PeerState::Failed | PeerState::Left)
}

// Entries.

/// Publishes a change in the map of this node.
pub(super) fn own_map_changed(cx: &mut Context, change: Change) {
    let me = cx.me();
    if !cx.members.is_duplicate(me) {
        cx.out.events.push(event_of(me, &cx.members.name(me), cx.generation(), cx.now, change));
    }
}

/// Reviews the events from index `first` on, which report changes in the map of a peer under the
/// name that it had so far. These changes may have revealed that it has another name now.
pub(super) fn review_changes(cx: &mut Context, peer: Peer, first: usize, is_name_affected: bool) {
    if cx.members.is_duplicate(peer) {
        cx.out.events.truncate(first);
    }
    let Some(member) = cx.members.get(peer) else { return };
    let named_in = member.named_in;
    let generation = member.generation();
    if named_in == generation && !is_name_affected {
        return;
    }
    let Some(name) = member.name_in_map(peer) else { return };
    let old_name = cx.members.name(peer);
    cx.members.change(peer, |member| member.named_in = generation);
    let was_named = named_in != 0;
    if name == old_name {
        if was_named && named_in != generation {
            count(cx, peer, &name, Incident::Restart);
        }
        return;
    }
    cx.out.events.truncate(first);
    if was_named {
        end_name(cx, peer, named_in);
    }
    cx.members.set_name(peer, name.clone());
    cx.members.set_duplicate(peer, true);
    settle(cx, &old_name);
    if name.as_given().is_some() {
        settle(cx, &name);
    } else {
        show(cx, peer);
    }
    update(cx, peer, None);
}

/// Reports that the member who was at this address in `generation` is gone, and that someone else
/// is joining there.
fn end_name(cx: &mut Context, peer: Peer, generation: u64) {
    let name = cx.members.name(peer);
    if cx.members.is_listed_alive(peer) {
        count(cx, peer, &name, Incident::Failure);
        cx.out.events.push(Event::PeerFailed { peer, name, generation, phi: None });
    }
    if !cx.members.is_duplicate(peer) {
        withdraw(cx, peer, generation);
    }
    cx.members.change(peer, |member| {
        member.listed = Listed::Joining;
        member.change_copy(|copy| copy.drop_old_generation());
    });
}

/// Takes back everything that the events have said about a member under its name.
fn withdraw(cx: &mut Context, peer: Peer, generation: u64) {
    cx.out.events.push(Event::PeerForgotten { peer, name: cx.members.name(peer), generation });
    if let Some(generation) = cx.members.get(peer).map(Member::generation) {
        cx.out.events.push(Event::NewPeer { peer, generation });
    }
}

/// Reports every entry of this node as deleted, without changing the map.
pub(super) fn report_own_entries_as_deleted(cx: &mut Context) {
    let me = cx.me();
    let name = cx.members.name(me);
    for (key, entry, _) in cx.members.own().map().readable("", Instant::ZERO) {
        let change = Change::Delete { key: key.clone(), version: entry.version };
        cx.out.events.push(event_of(me, &name, cx.generation(), cx.now, change));
    }
}

/// Reports every entry of a member as set. That includes values whose TTL has just ended, because
/// the event for that is still to come.
pub(super) fn report_entries(cx: &mut Context, peer: Peer) {
    let Some(ServedMap { progress, map, .. }) = cx.members.map_to_serve(peer) else { return };
    let name = cx.members.name(peer);
    for (key, entry, value) in map.readable("", Instant::ZERO) {
        let change = Change::Update {
            key: key.clone(),
            value: value.clone(),
            version: entry.version,
            deadline: entry.deadline,
        };
        cx.out.events.push(event_of(peer, &name, progress.generation, cx.now, change));
    }
}

/// The event that reports a change in the map of a member.
pub(super) fn event_of(
    peer: Peer,
    name: &Name,
    generation: u64,
    now: Instant,
    change: Change,
) -> Event {
    let name = name.clone();
    match change {
        Change::Update { key, value, version, deadline } => {
            let ttl = deadline.map(|deadline| deadline - now);
            Event::Update { peer, name, generation, key, value, version, ttl }
        }
        Change::Delete { key, version } => Event::Delete { peer, name, generation, key, version },
        Change::Expire { key, value, version } => {
            Event::Expire { peer, name, generation, key, value, version }
        }
    }
}

// Names.

/// How good a member's claim to its name is. Among equals, the one that started first wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// It has ended, or has shown no sign of life.
    Weak,
    Joining,
    Alive,
}

fn claim_of(members: &Members, peer: Peer) -> Claim {
    match members.get(peer).map(|member| member.listed) {
        _ if members.is_duplicate(peer) && members.is_doubted(peer) => Claim::Weak,
        None | Some(Listed::Alive | Listed::Restarting) => Claim::Alive,
        Some(Listed::Joining) if !members.is_doubted(peer) => Claim::Joining,
        _ => Claim::Weak,
    }
}

/// Reviews every name that has a duplicate, because some handovers only wait for time to pass.
pub(super) fn settle_names(cx: &mut Context) {
    for peer in cx.members.duplicates().clone() {
        settle(cx, &cx.members.name(peer));
    }
}

/// Gives a name to the member with the best claim.
fn settle(cx: &mut Context, name: &Name) {
    let members = &cx.members;
    let started = |peer: Peer| match members.get(peer) {
        Some(member) => member.generation(),
        None if cx.has_joined => cx.generation(),
        // Whatever the clocks say, the members that this node finds were there before it.
        None => u64::MAX,
    };
    let rank = |peer: &Peer| (claim_of(members, *peer), Reverse(started(*peer)), Reverse(*peer));
    let Some(best) = members.claimants(name).max_by_key(rank) else { return };
    let Some(holder) = members.select(name) else { return show(cx, best) };
    if holder == best {
        return;
    }
    let since = |peer: Peer| members.get(peer).map(Member::since);
    let is_settled = since(best).is_none_or(|time| {
        Some(time) <= since(holder) || cx.now - time >= cx.config.interval * HANDOVER_INTERVALS
    });
    let is_senior = claim_of(members, best) == Claim::Alive && (is_settled || !cx.has_joined);
    if claim_of(members, best) == claim_of(members, holder) && !is_senior {
        return;
    }
    if members.get(holder).is_some_and(has_ended) {
        if best != cx.me() {
            count(cx, best, name, Incident::Restart);
        }
        // This settles the name once more, without the holder.
        return forget(cx, holder);
    }
    let generation = members.get(holder).map_or(cx.generation(), Member::generation);
    withdraw(cx, holder, generation);
    cx.members.set_duplicate(holder, true);
    cx.members.change(holder, |member| {
        if member.listed == Listed::Restarting {
            member.listed = Listed::Joining;
        }
    });
    show(cx, best);
}

/// Makes a duplicate the holder of its name, and reports what the events have left out.
fn show(cx: &mut Context, peer: Peer) {
    cx.members.set_duplicate(peer, false);
    let is_doubted = cx.members.is_doubted(peer);
    cx.members.change(peer, |member| {
        member.change_copy(|copy| copy.drop_old_generation());
        // It is reported alive when it shows a sign of life.
        if is_doubted && member.listed == Listed::Alive {
            member.listed = Listed::Joining;
        }
    });
    report_entries(cx, peer);
    if cx.members.get(peer).is_some_and(|member| member.listed == Listed::Alive) {
        announce(cx, peer, None);
    }
}
