//! Chooses whom to ask. Every member serves every map, but only the owner is sure to have all of
//! it.

use crate::member::{MemberState, PeerAddr};
use crate::protocol::congestion::is_much_longer;
use crate::protocol::context::Context;
use crate::protocol::logging::debug;
use crate::protocol::path::Path;
use crate::protocol::replication::transfer::join_sources::{JoinSources, path_without_delay};
use crate::protocol::replication::transfer::outcome::{Ended, Outcome, Queued};
use crate::protocol::replication::transfer::requests::{Requests, site};
use crate::protocol::replication::transfer::running::Transfer;

/// A transfer stops relying on promises after this many in a row. On a LAN, their timeouts add up
/// to several seconds, which a large value needs to leave an owner on a slow link. If everyone
/// turned to that owner any sooner, their copies would only hold up the first one.
const MAX_PROMISES: u32 = 7;

/// Who gets a transfer's next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    Same,
    /// The member that a busy server has named, because it is getting the same data.
    Referral,
    Owner,
    /// The member that has most recently announced the owner's values.
    Source,
    NextJoinSource,
    /// The member that the join sources have been standing in for.
    Announcer,
    Random,
}

/// What the choice depends on, apart from the last request.
#[derive(Clone, Copy, Debug, Default)]
struct Facts {
    has_referral: bool,
    is_value: bool,
    has_source: bool,
    is_at_source: bool,
    is_at_owner: bool,
    uses_join_sources: bool,
    /// Only the server that has begun to send a snapshot has the rest of it.
    is_in_snapshot: bool,
    is_server_gone: bool,
    owner: Option<MemberState>,
    /// Whether the owner is much quicker to reach, or would save a copy on a slow link.
    is_owner_better: bool,
}

/// The server for a transfer's next request, if it should change. A value has a `source`, and a
/// joining node has `join_sources`.
pub(super) fn next(
    cx: &mut Context,
    transfer: &mut Transfer,
    ended: Ended,
    source: Option<&mut Path>,
    join_sources: Option<&mut JoinSources>,
) -> Option<Path> {
    let owner = transfer.owner()?;
    let server = transfer.server.peer();
    let referral = transfer.referral.take().filter(|it| is_answering(cx, *it));
    let is_in_snapshot = transfer.is_outpaced() && transfer.requests.is_served_by(server);
    let saves_a_copy =
        !is_in_snapshot && !transfer.is_value() && shares_slow_link(cx, server, owner);
    let facts = Facts {
        has_referral: referral.is_some(),
        is_value: transfer.is_value(),
        has_source: source.is_some(),
        is_at_source: source.as_ref().is_some_and(|source| source.peer() == server),
        is_at_owner: server == owner,
        uses_join_sources: transfer.announcer.is_some(),
        is_in_snapshot,
        is_server_gone: !cx.members.is_alive(server),
        owner: cx.members.state(owner),
        is_owner_better: saves_a_copy || is_much_slower(cx, server, owner),
    };
    match choose(ended, facts) {
        Choice::Same => None,
        Choice::Referral => {
            let path = cx.path_to(referral?);
            if let Some(source) = source {
                *source = path;
            }
            Some(path)
        }
        Choice::Owner => Some(cx.path_to(owner)),
        Choice::Source => Some(nearest(cx, *source?, owner)),
        Choice::NextJoinSource => {
            let join_sources = join_sources.filter(|_| !transfer.is_outpaced())?;
            let join_source = join_sources.next(cx, transfer.announcer?.peer())?;
            path_without_delay(cx, join_source)
        }
        Choice::Announcer => {
            if let Some(join_sources) = join_sources.filter(|_| ended.failures > 0) {
                join_sources.remove(server);
            }
            transfer.announcer.take()
        }
        Choice::Random => random(cx, server),
    }
}

fn choose(ended: Ended, facts: Facts) -> Choice {
    let is_owner_alive = facts.owner == Some(MemberState::Alive);
    // An owner that is leaving stays until its peers have its map.
    let may_owner_answer = is_owner_alive || facts.owner == Some(MemberState::Left);
    let has_waited_in_vain = facts.has_source && ended.promises >= MAX_PROMISES;
    let less_busy = if facts.is_in_snapshot { Choice::Same } else { Choice::Random };
    match (ended.outcome, ended.queued, ended.failures) {
        // The server may be busy for good, so even a snapshot isn't worth the wait.
        (_, Queued::Still, _) if facts.has_referral => Choice::Referral,

        // The members that have promised a value may be waiting for each other.
        (Outcome::Promised, ..) if has_waited_in_vain && is_owner_alive => Choice::Owner,
        // A member that is waiting itself, or busy, is no better than the source.
        (Outcome::Promised, ..) if facts.has_source => Choice::Source,
        (_, Queued::Still, _) if facts.has_source && !facts.is_at_source => Choice::Source,

        // A joining node asks its join sources in turn, until one of them can't help.
        (Outcome::Complete | Outcome::Refused, ..) | (.., 2..) if facts.uses_join_sources => {
            Choice::Announcer
        }
        _ if facts.uses_join_sources => Choice::NextJoinSource,

        _ if is_owner_alive && facts.is_owner_better => Choice::Owner,
        (_, Queued::Still, _) => less_busy,
        // A member that has used up its send budget answers too slowly to keep up with the owner.
        (_, Queued::Earlier, _) if !facts.is_value && !facts.is_at_owner => less_busy,

        // One failure is usually a random loss. After that, the owner, which has everything,
        // alternates with random members, so that it isn't swamped.
        (.., 1..) if facts.is_server_gone && !is_owner_alive => Choice::Random,
        (.., 0 | 1) => Choice::Same,
        _ if may_owner_answer && !facts.is_at_owner => Choice::Owner,
        _ => Choice::Random,
    }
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
        debug!(
            cx,
            Replication,
            "the transfer of {} moves to {}, because the path is silent",
            transfer.describe(&cx.members),
            cx.members.label(other.peer())
        );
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

/// A random live peer, other than `avoided` if there is a choice.
pub(super) fn random(cx: &mut Context, avoided: PeerAddr) -> Option<Path> {
    let mut peers = cx.sample(2);
    cx.rng.shuffle(&mut peers);
    let peer = peers.into_iter().min_by_key(|peer| *peer == avoided)?;
    Some(cx.path_to(peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_server_follows_from_the_outcome() {
        let ended = |outcome, failures| Ended {
            outcome,
            queued: Queued::No,
            has_progressed: false,
            failures,
            promises: 0,
        };
        let partial = ended(Outcome::Partial, 0);
        let promised = ended(Outcome::Promised, 0);
        let stalled = Ended { promises: MAX_PROMISES, ..promised };
        let busy = Ended { queued: Queued::Still, ..ended(Outcome::Busy, 0) };
        let trickle = Ended { queued: Queued::Earlier, ..partial };
        let silent = |failures| ended(Outcome::Silent, failures);

        let entries = Facts { owner: Some(MemberState::Alive), ..Facts::default() };
        let value = Facts { is_value: true, has_source: true, ..entries };
        let at_owner = Facts { is_at_owner: true, ..entries };
        let snapshot = Facts { is_in_snapshot: true, ..entries };
        let joining = Facts { uses_join_sources: true, ..entries };
        let orphan = Facts { owner: Some(MemberState::Failed), ..value };

        for (ended, facts, choice) in [
            (partial, entries, Choice::Same),
            (partial, Facts { has_referral: true, ..entries }, Choice::Same),
            (partial, Facts { is_owner_better: true, ..entries }, Choice::Owner),
            (partial, Facts { is_owner_better: true, ..orphan }, Choice::Same),
            (promised, value, Choice::Source),
            (stalled, value, Choice::Owner),
            (stalled, orphan, Choice::Source),
            (busy, entries, Choice::Random),
            (busy, snapshot, Choice::Same),
            (busy, Facts { has_referral: true, ..snapshot }, Choice::Referral),
            (busy, value, Choice::Source),
            (busy, Facts { is_at_source: true, ..value }, Choice::Random),
            (trickle, entries, Choice::Random),
            (trickle, at_owner, Choice::Same),
            (trickle, value, Choice::Same),
            (partial, joining, Choice::NextJoinSource),
            (silent(1), joining, Choice::NextJoinSource),
            (silent(2), joining, Choice::Announcer),
            (ended(Outcome::Complete, 0), joining, Choice::Announcer),
            (ended(Outcome::Refused, 1), joining, Choice::Announcer),
            (silent(1), entries, Choice::Same),
            (silent(1), Facts { is_server_gone: true, ..orphan }, Choice::Random),
            (silent(2), entries, Choice::Owner),
            (silent(2), Facts { owner: Some(MemberState::Left), ..entries }, Choice::Owner),
            (silent(2), at_owner, Choice::Random),
            (silent(2), orphan, Choice::Random),
        ] {
            assert_eq!(choose(ended, facts), choice, "{ended:?}, {facts:?}");
        }
    }
}
