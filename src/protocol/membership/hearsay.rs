//! Decides when a record is proof that a member is alive.
//!
//! Records carry no timestamp. A node that was suspended or cut off passes on records of members
//! that are long gone, and may not even know that it was away. So a peer that a record brings to
//! life is *doubted* at first. It takes part in the protocol, but the application isn't told and no
//! rumor is started until fresh evidence confirms it. The detector probes doubted peers, so each
//! one is soon either confirmed or reported as failed.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::{Context, Notice};
use crate::protocol::membership::view;
use crate::protocol::path::Sender;
use crate::protocol::state::{Members, Record};

/// A member that started within this many intervals can't have been gone for long. Believing it
/// avoids n² probes when a whole cluster starts, and a flood when everyone hears of one newcomer.
const YOUNG_INTERVALS: u32 = 5;
const MIN_YOUTH: Duration = Duration::from_secs(5);
/// A large cluster takes longer to start, so its members count as young for longer. Otherwise they
/// would all start probing each other just when they can least afford to.
const START_PER_MEMBER: Duration = Duration::from_millis(250);
const LONGEST_START: Duration = Duration::from_secs(30);
/// A peer that has been alive for this many intervals has caught up, so its rumors are recent.
const ESTABLISHED_INTERVALS: u32 = 3;

/// How a record reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SentAs {
    /// The sender passed it on as news.
    Rumor,
    /// It was part of a comparison or a correction, so it may be of any age.
    Repair,
}

/// Whether a record may be a replay that would bring back a member, because this node has no later
/// record to hold against it. It has either evicted that, or given up on the member while isolated.
///
/// An address token shows that a datagram is at most two hours old.
pub(crate) fn may_be_replay(
    members: &Members,
    sender: &Sender,
    record: &Record,
    sent_as: SentAs,
) -> bool {
    let is_recent = sender.path.is_validated;
    let generation = record.progress.generation;
    let Some(member) = members.get(record.peer) else {
        // If a member that old is alive, a comparison finds it.
        let is_trusted = is_recent && sent_as == SentAs::Repair;
        return !is_trusted && (1..=members.evicted_up_to).contains(&generation);
    };
    let is_known = member.generation() == generation && member.status() == record.status;
    // After an outage, the peers that are back tell of the others before they have new tokens.
    is_known && member.is_out_of_reach() && !is_recent && !members.is_alive(sender.peer)
}

/// Believes a record that was just applied, if it is fresh.
pub(crate) fn weigh(cx: &mut Context, sender: PeerAddr, record: &Record, sent_as: SentAs) {
    let peer = record.peer;
    let Some(member) = cx.members.get(peer) else { return };
    let is_current =
        member.generation() == record.progress.generation && member.status() == record.status;
    let says_alive = is_current && record.status.state() == MemberState::Alive;
    if !says_alive || !cx.members.is_doubted(peer) {
        return;
    }
    let interval = cx.config.interval;
    let is_first_hand = sender == peer;
    let is_recent_rumor =
        sent_as == SentAs::Rumor && is_established(cx.now, &cx.members, interval, sender);
    if is_first_hand
        || is_recent_rumor
        || is_young(cx.unadjusted_wall_ms(), &cx.members, interval, record)
    {
        believe(cx, peer);
    }
}

/// Notes a sign of life from a peer, and starts the rumor that was held back while it was doubted.
pub(crate) fn confirm(cx: &mut Context, peer: PeerAddr) {
    if cx.members.is_doubted(peer) {
        believe(cx, peer);
        // To a joining node every member is new, so that isn't worth a rumor.
        if cx.has_joined() {
            cx.notify(Notice::RecordChanged(peer));
        }
    }
}

/// Whether a peer's record says that it is alive, with only hearsay to back that up.
pub(crate) fn is_unconfirmed(members: &Members, peer: PeerAddr) -> bool {
    members.is_doubted(peer) && members.get(peer).is_some_and(|member| !member.is_suspected())
}

/// After a pause, doubts the peers that haven't been reported alive yet, because whatever this node
/// heard about them is now stale.
pub(crate) fn doubt_unreported(members: &mut Members) {
    let duplicates = members.duplicates().iter().copied().filter(|peer| members.is_alive(*peer));
    let unreported: Vec<PeerAddr> = members.pending().chain(duplicates).collect();
    for peer in unreported {
        members.set_doubted(peer, true);
    }
}

fn believe(cx: &mut Context, peer: PeerAddr) {
    cx.members.set_doubted(peer, false);
    cx.members.change(peer, |member| member.was_confirmed = true);
    view::update(cx, peer, None);
}

/// Whether a member started only recently. Its generation is the wall clock at its start, in
/// milliseconds. If the clocks differ, the member just gets probed.
fn is_young(wall_clock: u64, members: &Members, interval: Duration, record: &Record) -> bool {
    let age = Duration::from_millis(wall_clock.abs_diff(record.progress.generation));
    let cluster_start = (START_PER_MEMBER * members.alive().len() as u32).min(LONGEST_START);
    age <= MIN_YOUTH.max(interval * YOUNG_INTERVALS).max(cluster_start)
}

fn is_established(now: Instant, members: &Members, interval: Duration, peer: PeerAddr) -> bool {
    let alive_for = members.get(peer).map_or(Duration::ZERO, |member| now - member.since());
    members.is_listed_alive(peer) && alive_for >= interval * ESTABLISHED_INTERVALS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_a_large_cluster_count_as_young_for_longer() {
        let is_young_after = |seconds, peers| {
            let mut cx = Context::with_peers(peers);
            cx.now = cx.now + Duration::from_secs(seconds);
            is_young(
                cx.unadjusted_wall_ms(),
                &cx.members,
                cx.config.interval,
                &cx.members.own_record(),
            )
        };
        assert!(!is_young_after(6, 16));
        assert!(is_young_after(20, 100));
        assert!(!is_young_after(31, 1_000));
    }
}
