//! Decides when a record is proof that a member is alive.
//!
//! A record has no age. A node that was suspended or cut off passes on records of members that are
//! long gone, and may not even know that it was away. So a peer that a record brings to life is
//! *doubted* at first. It takes part in the protocol, but the application isn't told and no rumor
//! is started until something fresh confirms it. The detector probes doubted peers, so each one is
//! soon either confirmed or reported as failed.

use std::time::Duration;

use crate::member::{Peer, PeerState};
use crate::protocol::context::{Context, Notice};
use crate::protocol::listing;
use crate::protocol::state::{Members, Record};

/// A member that started within this many intervals can't have been gone for long. This spares the
/// probes when a whole cluster starts, or when every member hears of one newcomer.
const YOUNG_INTERVALS: u32 = 5;
const MIN_YOUTH: Duration = Duration::from_secs(5);
/// A large cluster takes longer to start, so its members count as young for longer. Otherwise each
/// would begin to probe all others at the moment when it can least afford to.
const START_PER_MEMBER: Duration = Duration::from_millis(250);
const LONGEST_START: Duration = Duration::from_secs(30);
/// A peer that has been alive for this many intervals has caught up, so its rumors are recent.
const ESTABLISHED_INTERVALS: u32 = 3;

/// Believes a record that was just applied, if it is fresh. `is_rumor` tells whether the sender
/// passed it on as news, rather than as part of everything that it knows.
pub(crate) fn weigh(cx: &mut Context, sender: Peer, record: &Record, is_rumor: bool) {
    let peer = record.peer;
    let current = cx.members.get(peer).map(|member| (member.generation(), member.status()));
    let says_alive = record.status.state() == PeerState::Alive
        && current == Some((record.progress.generation, record.status));
    if !says_alive || !cx.members.is_doubted(peer) {
        return;
    }
    if sender == peer || is_young(cx, record) || is_rumor && is_established(cx, sender) {
        believe(cx, peer);
    }
}

/// Notes a sign of life of a peer, and starts the rumor that was held back while it was doubted.
pub(crate) fn confirm(cx: &mut Context, peer: Peer) {
    if cx.members.is_doubted(peer) {
        believe(cx, peer);
        // To a node that is joining, everyone is news.
        if cx.has_joined {
            cx.notify(Notice::RecordChanged(peer));
        }
    }
}

/// Whether the record of a peer says that it is alive, and there is only hearsay for that.
pub(crate) fn is_all_there_is(members: &Members, peer: Peer) -> bool {
    members.is_doubted(peer) && members.get(peer).is_some_and(|member| !member.is_suspected())
}

/// Doubts the peers that haven't been reported alive yet, because this node was paused. What it
/// heard of them before is old now.
pub(crate) fn doubt_unreported(members: &mut Members) {
    let duplicates = members.duplicates().iter().copied().filter(|peer| members.is_alive(*peer));
    for peer in members.pending().chain(duplicates).collect::<Vec<Peer>>() {
        members.set_doubted(peer, true);
    }
}

fn believe(cx: &mut Context, peer: Peer) {
    cx.members.set_doubted(peer, false);
    cx.members.change(peer, |member| member.was_confirmed = true);
    listing::update(cx, peer, None);
}

/// A generation is the time of a start. If the clocks differ, the member just gets probed.
fn is_young(cx: &Context, record: &Record) -> bool {
    let age = Duration::from_millis(cx.wall_clock().abs_diff(record.progress.generation));
    let cluster_start = (START_PER_MEMBER * cx.members.alive().len() as u32).min(LONGEST_START);
    age <= MIN_YOUTH.max(cx.config.interval * YOUNG_INTERVALS).max(cluster_start)
}

fn is_established(cx: &Context, peer: Peer) -> bool {
    let alive_for = cx.members.get(peer).map_or(Duration::ZERO, |member| cx.now - member.since());
    cx.members.is_listed_alive(peer) && alive_for >= cx.config.interval * ESTABLISHED_INTERVALS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_a_large_cluster_count_as_young_for_longer() {
        let is_young_after = |seconds, peers| {
            let mut cx = Context::with_peers(peers);
            cx.now = cx.now + Duration::from_secs(seconds);
            is_young(&cx, &cx.members.own_record())
        };
        assert!(!is_young_after(6, 16));
        assert!(is_young_after(20, 100));
        assert!(!is_young_after(31, 1_000));
    }
}
