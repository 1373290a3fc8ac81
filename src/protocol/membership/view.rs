//! The application's view of the members, and the events that keep it up to date.
//!
//! The protocol knows members by address and generation, but applications think in names. Names
//! outlive restarts, move between addresses, and are sometimes claimed twice. Every event about a
//! member is published here, so that the events for each name tell one consistent story:
//!
//! - A peer is reported alive only when its map has arrived and it has shown a sign of life.
//! - A restart under the same name leaves no gap. The old entries stay until the new ones arrive.
//! - One member holds each name. Any other claimant is a *duplicate*, and the events keep quiet
//!   about it until the name passes to it.
//!
//! Waiting for the map lets an application read a peer's role as soon as it is reported alive.

use std::cmp::Reverse;

use crate::event::Event;
use crate::instant::Instant;
use crate::member::{MemberState, Name, PeerAddr};
use crate::protocol::context::incidents::Incident;
use crate::protocol::context::{Context, Notice};
use crate::protocol::logging::log_at;
use crate::protocol::state::{Change, Listed, Members, Peer, ServedMap};

/// A newcomer can take a name from a live member only after this many intervals. If it merely seems
/// older because its clock is behind, it will have found that out by then.
const HANDOVER_INTERVALS: u32 = 3;

/// Reports a peer's new generation. Call this before the old generation's entries change.
pub(crate) fn begin_generation(
    members: &mut Members,
    peer: PeerAddr,
    generation: u64,
    events: &mut Vec<Event>,
) {
    events.push(Event::NewPeer { peer, generation });
    let listed = if members.is_listed_alive(peer) { Listed::Restarting } else { Listed::Joining };
    members.change(peer, |member| {
        member.had_left = member.listed == Listed::Left;
        member.listed = listed;
    });
}

/// Brings a peer's listing up to date with its state. `phi` goes into a failure event.
pub(crate) fn update(cx: &mut Context, peer: PeerAddr, phi: Option<f64>) {
    let Some(member) = cx.members.get(peer) else { return };
    // The application never relied on such a peer, so there is no failure or leave to report.
    let is_stranger = !member.was_confirmed || cx.members.is_duplicate(peer);
    if is_stranger && has_ended(member) {
        forget(cx, peer);
        return;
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

/// The listing that a peer should have now.
fn due_listing(member: &Peer, is_doubted: bool) -> Listed {
    match (member.state(), member.listed) {
        (MemberState::Failed, _) => Listed::Failed,
        (MemberState::Left, _) => Listed::Left,
        (MemberState::Forgotten, _) => Listed::Forgotten,
        _ if !member.is_arriving() && !is_doubted => Listed::Alive,
        // It failed or left before its map arrived, and is now back.
        (_, Listed::Failed | Listed::Left) if member.is_arriving() => Listed::Joining,
        (_, unchanged) => unchanged,
    }
}

/// Publishes the event for a peer's current listing.
fn announce(cx: &mut Context, peer: PeerAddr, phi: Option<f64>) {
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
        count_failure(cx, peer, &name);
        cx.notify(Notice::ReportedFailed { peer, generation });
    }
    match listed {
        Listed::Alive => log_at!(
            cx.out,
            Info,
            Membership,
            "{} is alive{}",
            name.at(peer),
            in_zone(&cx.members, peer)
        ),
        Listed::Failed => log_at!(cx.out, Info, Membership, "{} has failed", name.at(peer)),
        Listed::Left => log_at!(cx.out, Info, Membership, "{} has left", name.at(peer)),
        _ => {}
    }
    let event = match listed {
        Listed::Joining | Listed::Restarting => Event::NewPeer { peer, generation },
        Listed::Alive => Event::PeerAlive { peer, name, generation },
        Listed::Failed => Event::PeerFailed { peer, name, generation, phi },
        Listed::Left => Event::PeerLeft { peer, name, generation },
        Listed::Forgotten => Event::PeerForgotten { peer, name, generation },
    };
    cx.out.events.push(event);
}

fn in_zone(members: &Members, peer: PeerAddr) -> String {
    match members.zone(peer) {
        Some(zone) => format!(", in the zone {}", zone.as_str()),
        None if members.zone(members.me()).is_some() => ", without a zone".to_owned(),
        None => String::new(),
    }
}

fn forget(cx: &mut Context, peer: PeerAddr) {
    let now = cx.now;
    cx.members.change(peer, |member| {
        cx.departures.changing(now, peer, member, MemberState::Forgotten);
        member.change_state(now, member.status(), MemberState::Forgotten);
    });
    cx.notify(Notice::StateChanged(peer));
    update(cx, peer, None);
}

fn count_failure(cx: &mut Context, peer: PeerAddr, name: &Name) {
    cx.stats.failures += 1;
    // A node that loses all its peers at the same time is probably at fault itself.
    let peers = cx.members.alive().len() + cx.members.in_state(MemberState::Failed).len();
    let was_isolated = cx.members.is_out_of_reach(peer) && peers > 1;
    if !was_isolated {
        cx.incidents.count(cx.now, name, Incident::Failure, &mut cx.out);
    }
}

/// A restart after a leave is no incident, or a few rollouts would look like a crash loop.
fn count_restart(cx: &mut Context, name: &Name, had_left: bool) {
    cx.stats.restarts += 1;
    if !had_left {
        cx.incidents.count(cx.now, name, Incident::Restart, &mut cx.out);
    }
}

fn has_ended(member: &Peer) -> bool {
    matches!(member.state(), MemberState::Failed | MemberState::Left)
}

// Entries.

/// Publishes a change in this node's map.
pub(crate) fn own_map_changed(cx: &mut Context, change: Change) {
    let me = cx.me();
    if !cx.members.is_duplicate(me) {
        cx.out.events.push(event_of(me, &cx.members.name(me), cx.generation(), cx.now, change));
    }
}

/// Reviews the events starting at index `first`, which report changes to a peer's map under its
/// current name. Those changes may have revealed that it now has a different name.
pub(crate) fn review_changes(
    cx: &mut Context,
    peer: PeerAddr,
    first: usize,
    is_name_affected: bool,
) {
    if cx.members.is_duplicate(peer) {
        cx.out.events.truncate(first);
    }
    let Some(member) = cx.members.get(peer) else { return };
    let named_in = member.named_in;
    let had_left = member.had_left;
    let generation = member.generation();
    if named_in == generation && !is_name_affected {
        return;
    }
    let Some(name) = member.name_in_map(peer) else { return };
    cx.members.change(peer, |member| member.named_in = generation);
    let was_named = named_in != 0;
    if name == cx.members.name(peer) {
        if was_named && named_in != generation {
            if !had_left {
                log_at!(
                    cx.out,
                    Info,
                    Membership,
                    "{} has restarted without leaving",
                    name.at(peer)
                );
            }
            count_restart(cx, &name, had_left);
        }
        return;
    }
    cx.out.events.truncate(first);
    if was_named {
        end_name(cx, peer, named_in);
    }
    rename(cx, peer, name);
}

/// Gives a peer a new name. It starts out as a duplicate, until the name is settled in its favor.
fn rename(cx: &mut Context, peer: PeerAddr, name: Name) {
    let old_name = cx.members.name(peer);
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
fn end_name(cx: &mut Context, peer: PeerAddr, generation: u64) {
    let name = cx.members.name(peer);
    if cx.members.is_listed_alive(peer) {
        count_failure(cx, peer, &name);
        log_at!(
            cx.out,
            Info,
            Membership,
            "{} has failed: a member with another name has started at its address",
            name.at(peer)
        );
        cx.out.events.push(Event::PeerFailed { peer, name, generation, phi: None });
    }
    if !cx.members.is_duplicate(peer) {
        withdraw(&cx.members, peer, generation, &mut cx.out.events);
    }
    cx.members.change(peer, |member| {
        member.listed = Listed::Joining;
        member.change_copy(|copy| copy.drop_old_generation());
    });
}

/// Takes back everything that the events have said about a member under its name.
fn withdraw(members: &Members, peer: PeerAddr, generation: u64, events: &mut Vec<Event>) {
    events.push(Event::PeerForgotten { peer, name: members.name(peer), generation });
    if let Some(member) = members.get(peer) {
        events.push(Event::NewPeer { peer, generation: member.generation() });
    }
}

/// Reports every entry of this node as deleted, without changing the map.
pub(crate) fn report_own_entries_as_deleted(
    members: &Members,
    now: Instant,
    events: &mut Vec<Event>,
) {
    let me = members.me();
    let name = members.name(me);
    let generation = members.own().progress().generation;
    for (key, entry, _) in members.own().map().readable("", Instant::ZERO) {
        let change = Change::Delete { key: key.clone(), version: entry.version };
        events.push(event_of(me, &name, generation, now, change));
    }
}

/// Reports each of a member's entries as set. That includes values that have just expired, because
/// their expiry events are still to come.
pub(crate) fn report_entries(
    members: &Members,
    now: Instant,
    peer: PeerAddr,
    events: &mut Vec<Event>,
) {
    let Some(ServedMap { progress, map, .. }) = members.map_to_serve(peer) else { return };
    let name = members.name(peer);
    for (key, entry, value) in map.readable("", Instant::ZERO) {
        let change = Change::Update {
            key: key.clone(),
            value: value.clone(),
            version: entry.version,
            deadline: entry.deadline,
        };
        events.push(event_of(peer, &name, progress.generation, now, change));
    }
}

/// The event that reports a change in a member's map.
pub(crate) fn event_of(
    peer: PeerAddr,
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

/// The strength of a member's claim to its name. Ties go to the member that started first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// It has failed or left, or has shown no sign of life.
    Weak,
    Joining,
    Alive,
}

fn claim_of(members: &Members, peer: PeerAddr) -> Claim {
    let is_doubted = members.is_doubted(peer);
    if is_doubted && members.is_duplicate(peer) {
        return Claim::Weak;
    }
    // The only claimant that isn't a peer is this node.
    let Some(member) = members.get(peer) else { return Claim::Alive };
    match member.listed {
        Listed::Alive | Listed::Restarting => Claim::Alive,
        Listed::Joining if !is_doubted => Claim::Joining,
        _ => Claim::Weak,
    }
}

/// Reviews every name that has a duplicate, because some handovers only wait for time to pass.
pub(crate) fn settle_names(cx: &mut Context) {
    for peer in cx.members.duplicates().clone() {
        settle(cx, &cx.members.name(peer));
    }
}

/// Gives a name to the member with the best claim.
fn settle(cx: &mut Context, name: &Name) {
    let Some(best) = best_claimant(&cx.members, name, cx.has_joined()) else { return };
    match cx.members.select(name) {
        None => show(cx, best),
        Some(holder) => {
            if holder != best && is_handover_due(cx, holder, best) {
                hand_over(cx, name, holder, best);
            }
        }
    }
}

/// The member with the best claim to a name. `has_joined` refers to this node.
fn best_claimant(members: &Members, name: &Name, has_joined: bool) -> Option<PeerAddr> {
    let started = |peer: PeerAddr| match members.get(peer) {
        Some(member) => member.generation(),
        None if has_joined => members.own().progress().generation,
        // Whatever the clocks say, the members that this node finds were there before it.
        None => u64::MAX,
    };
    // The strongest claim wins, then the earliest start, and then the lowest address.
    let rank =
        |peer: &PeerAddr| (claim_of(members, *peer), Reverse(started(*peer)), Reverse(*peer));
    members.claimants(name).max_by_key(rank)
}

/// Whether the best claimant of a name may take it from its holder now.
fn is_handover_due(cx: &Context, holder: PeerAddr, best: PeerAddr) -> bool {
    let claim = claim_of(&cx.members, best);
    if claim != claim_of(&cx.members, holder) {
        return true;
    }
    // Among equals, the name only passes to a live member whose seniority is no longer in doubt.
    if claim != Claim::Alive {
        return false;
    }
    // This node doesn't need to wait for itself, and doesn't wait at all while it is joining.
    let Some(claimant) = cx.members.get(best) else { return true };
    if !cx.has_joined() {
        return true;
    }
    let came_first =
        cx.members.get(holder).is_some_and(|holder| claimant.since() <= holder.since());
    let has_waited = cx.now - claimant.since() >= cx.config.interval * HANDOVER_INTERVALS;
    came_first || has_waited
}

/// Takes a name from its holder, and gives it to `successor`.
fn hand_over(cx: &mut Context, name: &Name, holder: PeerAddr, successor: PeerAddr) {
    if cx.members.get(holder).is_some_and(has_ended) {
        if successor != cx.me() {
            let had_left = cx.members.get(holder).map(Peer::state) == Some(MemberState::Left);
            count_restart(cx, name, had_left);
        }
        // This settles the name once more, without the holder.
        forget(cx, holder);
        return;
    }
    let generation = cx.members.get(holder).map_or(cx.generation(), Peer::generation);
    withdraw(&cx.members, holder, generation, &mut cx.out.events);
    cx.members.set_duplicate(holder, true);
    cx.members.change(holder, |member| {
        // The events now say that it is joining, and `show` only repeats that it is alive.
        if member.listed != Listed::Alive {
            member.listed = Listed::Joining;
        }
    });
    show(cx, successor);
}

/// Makes a duplicate the holder of its name, and publishes the events that were held back.
fn show(cx: &mut Context, peer: PeerAddr) {
    cx.members.set_duplicate(peer, false);
    let is_doubted = cx.members.is_doubted(peer);
    cx.members.change(peer, |member| {
        member.change_copy(|copy| copy.drop_old_generation());
        // It is reported alive when it shows a sign of life.
        if is_doubted && member.listed == Listed::Alive {
            member.listed = Listed::Joining;
        }
    });
    report_entries(&cx.members, cx.now, peer, &mut cx.out.events);
    if cx.members.get(peer).is_some_and(|member| member.listed == Listed::Alive) {
        announce(cx, peer, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returning_member_that_loses_its_name_is_no_longer_listed_as_failed() {
        let cx = &mut Context::with_peers(2);
        let [holder, successor] = [0, 1].map(|index| cx.members.alive()[index]);
        cx.members.change(holder, |member| member.listed = Listed::Failed);
        hand_over(cx, &cx.members.name(holder), holder, successor);
        assert_eq!(cx.members.get(holder).unwrap().listed, Listed::Joining);
    }
}
