//! Chooses whom to ask. Every member serves every map, but only the owner is sure to have all of
//! it.

use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::path::{Path, is_much_longer};
use crate::protocol::state::{Members, Peer};
use crate::protocol::transfer::running::Transfer;
use crate::protocol::wire::{MAX_SITE, generation_hash, seed_hash};

/// Names the members that share this node's way to `server`: after their zone if that is one local
/// network, and otherwise after the lowest of their addresses. Returns 0 if there are none, or if
/// the server is among them.
pub(super) fn site(cx: &Context, server: PeerAddr) -> u16 {
    if cx.estimate(server).is_local() {
        return 0;
    }
    let Some(lowest) = cx.local_peers().next() else { return 0 };
    let mut paths = cx.estimates.iter();
    let is_zone_local = paths.all(|(peer, path)| !path.is_remote() || !cx.members.is_near(peer));
    let hash = match cx.members.own_zone().filter(|_| is_zone_local) {
        Some(_) if cx.members.is_near(server) => return 0,
        Some(zone) => seed_hash(zone.as_str()),
        None => generation_hash(lowest.min(cx.me()), 0),
    };
    (hash % u32::from(MAX_SITE)) as u16 + 1
}

/// Whether the owner is behind the same slow link as a server. A site gets one copy from each of
/// its servers, so its members should then all ask the owner.
fn shares_slow_link(cx: &Context, server: PeerAddr, owner: PeerAddr) -> bool {
    let path = cx.estimate(server);
    let direct = cx.estimate(owner);
    let is_beside_server = match cx.members.zone(owner) {
        Some(zone) => cx.members.zone(server) == Some(zone),
        None => direct.base() < path.base() * 3 / 2,
    };
    let is_as_good = server != owner && is_beside_server && direct.timeouts() == 0;
    is_as_good && path.was_congested(cx.now) && site(cx, server) != 0
}

/// The member that has announced data, unless it is silent or the owner is much quicker to reach.
pub(super) fn nearest(cx: &Context, source: Path, owner: PeerAddr) -> Path {
    let is_poor =
        cx.estimate(source.peer()).is_silent() || is_much_slower(cx, source.peer(), owner);
    if is_poor && cx.members.is_alive(owner) { cx.path_to(owner) } else { source }
}

/// Whether the path to a peer is much slower than the path to another one, which is in good order.
fn is_much_slower(cx: &Context, peer: PeerAddr, other: PeerAddr) -> bool {
    let other = cx.estimate(other);
    let is_in_order =
        other.current().is_some() && other.timeouts() == 0 && !other.is_congested(cx.now);
    is_in_order && is_much_longer(cx.estimate(peer).round_trip(), other.round_trip())
}

/// Another server for a transfer whose server is slow, distant, busy or silent. Unless it
/// `may_move`, it stays with a server that is only busy or distant.
pub(super) fn other(cx: &mut Context, transfer: &Transfer, may_move: bool) -> Option<Path> {
    let Transfer { server, requests, .. } = transfer;
    let owner = transfer.owner()?;
    let saves_a_copy =
        may_move && !transfer.is_value() && shares_slow_link(cx, server.peer(), owner);
    if cx.members.is_alive(owner) && (saves_a_copy || is_much_slower(cx, server.peer(), owner)) {
        return Some(cx.path_to(owner));
    }
    // A member that has used up its send budget answers too slowly to keep up with the owner.
    let is_trickling = requests.was_queued() && !transfer.is_value() && server.peer() != owner;
    if requests.is_queued() || is_trickling {
        return if may_move { random(cx, server.peer()) } else { None };
    }
    // Other members may be fetching the same entries over the same long way. One of them that is
    // ahead can be asked in a fraction of the time, and then the owner's turn comes again.
    if may_move && !transfer.is_value() && server.peer() == owner && !requests.has_failed() {
        return much_nearer(cx, owner);
    }
    // After unanswered requests, alternate between the owner, which has everything, and random
    // members, so that the owner isn't swamped.
    requests.failures()?;
    let is_owners_turn = is_there(&cx.members, owner) && server.peer() != owner;
    if is_owners_turn { Some(cx.path_to(owner)) } else { random(cx, server.peer()) }
}

/// A random live peer that is much nearer than `owner`.
fn much_nearer(cx: &mut Context, owner: PeerAddr) -> Option<Path> {
    let nearer = cx.estimates.much_nearer_than(cx.estimate(owner).base());
    let nearer: Vec<PeerAddr> = nearer.filter(|peer| cx.members.is_alive(*peer)).collect();
    let peer = cx.rng.choice(nearer)?;
    Some(cx.path_to(peer))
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

/// Whether to ask an owner for the rest of its map after `server` has sent everything it has. This
/// is worthwhile for a map that is arriving for the first time, because under overload, other
/// members' copies may never be complete. It is also worthwhile if the server `is_stand_in` for the
/// owner, which may be busy or far away.
pub(super) fn is_worth_asking(
    members: &Members,
    owner: PeerAddr,
    server: &Path,
    is_stand_in: bool,
) -> bool {
    let is_incomplete = |member: &Peer| {
        member.is_arriving() && member.progress().max_version < member.map().owner_version
    };
    let can_be_asked = server.peer() != owner && members.is_alive(owner);
    can_be_asked && (is_stand_in || members.get(owner).is_some_and(is_incomplete))
}
