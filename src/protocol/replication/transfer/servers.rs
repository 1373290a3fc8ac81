//! Chooses whom to ask. Every member serves every map, but only the owner is sure to have all of
//! it.

use crate::member::{MemberState, PeerAddr};
use crate::protocol::congestion::is_much_longer;
use crate::protocol::context::Context;
use crate::protocol::path::Path;
use crate::protocol::replication::transfer::join_sources::{JoinSources, path_without_delay};
use crate::protocol::replication::transfer::requests::{Requests, site};
use crate::protocol::replication::transfer::running::Transfer;
use crate::protocol::state::Members;

/// The server for a transfer's next request, if it should change. A value has a `source`, and a
/// joining node has `join_sources`. The first rule that applies decides.
pub(super) fn next(
    cx: &mut Context,
    transfer: &mut Transfer,
    source: Option<&mut Path>,
    join_sources: Option<&mut JoinSources>,
) -> Option<Path> {
    let owner = transfer.owner()?;
    let server = transfer.server.peer();
    let requests = &transfer.requests;
    // Only the server that has begun to send a snapshot has the rest of it.
    let may_move = !transfer.is_outpaced() || !requests.is_served_by(server);

    // A busy server names the member that is getting the same data. That may go on for good, so
    // even a snapshot isn't worth the wait.
    let referral = transfer.referral.take().filter(|it| is_answering(cx, *it));
    if let Some(peer) = referral.filter(|_| requests.is_queued()) {
        if let Some(source) = source {
            *source = cx.path_to(peer);
        }
        return Some(cx.path_to(peer));
    }

    if let Some(source) = source {
        if requests.has_waited_in_vain() && cx.members.is_alive(owner) {
            // The members that have promised the value may be waiting for each other.
            return Some(cx.path_to(owner));
        }
        // A member that is busy, or waiting itself, is no better than the source.
        if requests.is_promised() || (requests.is_queued() && source.peer() != server) {
            return Some(nearest(cx, *source, owner));
        }
    }

    // A joining node asks its join sources in turn, until one of them can't help.
    if let Some(announcer) = transfer.announcer {
        if requests.failures().is_some() || requests.has_no_more() {
            if let Some(join_sources) = join_sources.filter(|_| requests.has_failed()) {
                join_sources.remove(server);
            }
            return transfer.announcer.take();
        }
        let join_source =
            join_sources.filter(|_| !transfer.is_outpaced())?.next(cx, announcer.peer())?;
        return path_without_delay(cx, join_source);
    }

    let saves_a_copy = may_move && !transfer.is_value() && shares_slow_link(cx, server, owner);
    if cx.members.is_alive(owner) && (saves_a_copy || is_much_slower(cx, server, owner)) {
        return Some(cx.path_to(owner));
    }

    // A member that has used up its send budget answers too slowly to keep up with the owner.
    let is_trickling = requests.was_queued() && !transfer.is_value() && server != owner;
    if requests.is_queued() || is_trickling {
        return if may_move { random(cx, server) } else { None };
    }

    // After unanswered requests, alternate between the owner, which has everything, and random
    // members, so that the owner isn't swamped. If it is gone, a server that is gone too gets no
    // second chance.
    if requests.has_failed() && !cx.members.is_alive(server) && !cx.members.is_alive(owner) {
        return random(cx, server);
    }
    requests.failures()?;
    let is_owners_turn = is_there(&cx.members, owner) && server != owner;
    if is_owners_turn { Some(cx.path_to(owner)) } else { random(cx, server) }
}

/// Turns to someone else rather than wait for room at a server that has stopped answering, where
/// the transfers would time out one after the other.
pub(super) fn avoid_silent(cx: &mut Context, transfer: &mut Transfer) {
    let server = transfer.server.peer();
    if !cx.path_state(server).is_silent() || Requests::room(cx, server) > 0 {
        return;
    }
    let other = match transfer.owner() {
        Some(owner) if is_answering(cx, owner) => Some(cx.path_to(owner)),
        _ if !cx.members.is_alive(server) => random(cx, server),
        _ => None,
    };
    if let Some(other) = other {
        transfer.server = other;
    }
}

fn is_answering(cx: &Context, peer: PeerAddr) -> bool {
    cx.members.is_alive(peer) && !cx.path_state(peer).is_silent()
}

/// Whether the owner is behind the same slow link as a server. A site gets one copy from each of
/// its servers, so its members should then all ask the owner.
fn shares_slow_link(cx: &Context, server: PeerAddr, owner: PeerAddr) -> bool {
    let path = cx.path_state(server);
    let direct = cx.path_state(owner);
    let is_beside_server = match cx.members.zone(owner) {
        Some(zone) => cx.members.zone(server) == Some(zone),
        None => direct.min_rtt() < path.min_rtt() * 3 / 2,
    };
    let is_as_good = server != owner && is_beside_server && direct.timeouts() == 0;
    is_as_good && path.was_congested(cx.now) && site(cx, server) != 0
}

/// The member that has announced data, unless it is silent or the owner is much quicker to reach.
pub(super) fn nearest(cx: &Context, source: Path, owner: PeerAddr) -> Path {
    let is_poor =
        cx.path_state(source.peer()).is_silent() || is_much_slower(cx, source.peer(), owner);
    if is_poor && cx.members.is_alive(owner) { cx.path_to(owner) } else { source }
}

/// Whether the path to a peer is much slower than the path to another one, which is in good order.
fn is_much_slower(cx: &Context, peer: PeerAddr, other: PeerAddr) -> bool {
    let other = cx.path_state(other);
    let is_in_order =
        other.current().is_some() && other.timeouts() == 0 && !other.is_congested(cx.now);
    is_in_order && is_much_longer(cx.path_state(peer).rtt(), other.rtt())
}

/// Whether an owner may answer. One that is leaving stays until its peers have its map.
fn is_there(members: &Members, owner: PeerAddr) -> bool {
    matches!(members.state(owner), Some(MemberState::Alive | MemberState::Left))
}

/// A random live peer, other than `avoided` if there is a choice.
pub(super) fn random(cx: &mut Context, avoided: PeerAddr) -> Option<Path> {
    let mut peers = cx.sample(2);
    cx.rng.shuffle(&mut peers);
    let peer = peers.into_iter().min_by_key(|peer| *peer == avoided)?;
    Some(cx.path_to(peer))
}
