//! Leaving: a node announces it to random members, until some of them have its whole map.

use std::collections::BTreeSet;

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::broadcast::ids::RumorIds;
use crate::protocol::context::Context;
use crate::protocol::path::Sender;
use crate::protocol::state::Members;
use crate::protocol::wire::{Message, Rumor, put_record};

/// A node that leaves may stop after this many acks. Several may come from the same member.
const CONFIRMATIONS: usize = 3;
/// The number of members that are informed first. It is large because many may leave together.
const FIRST_LISTENERS: usize = 16;

/// The progress of a node that leaves.
#[derive(Debug)]
pub(super) struct Leave {
    /// The ids of the announcements that haven't been acked.
    unacked: BTreeSet<u16>,
    confirmed: usize,
    next_announcement: Instant,
    /// The number of peers that get the next announcement.
    next_listeners: usize,
    has_informed_all: bool,
}

impl Leave {
    pub(super) fn new(now: Instant) -> Self {
        Leave {
            unacked: BTreeSet::new(),
            confirmed: 0,
            next_announcement: now,
            next_listeners: FIRST_LISTENERS,
            has_informed_all: false,
        }
    }

    /// Whether enough peers have acknowledged the leave, given that `listeners` of them could.
    /// They inform the others.
    pub(super) fn is_confirmed(&self, listeners: usize) -> bool {
        self.confirmed >= CONFIRMATIONS.min(listeners)
    }

    pub(super) fn next_deadline(&self) -> Instant {
        self.next_announcement
    }

    /// Sends the record of this node if that is due, and schedules the next announcement for
    /// `again`.
    pub(super) fn announce(&mut self, cx: &mut Context, again: Instant, ids: &mut RumorIds) {
        if cx.now < self.next_announcement {
            return;
        }
        let mut receivers = cx.sample(self.next_listeners);
        if receivers.is_empty() {
            // The network may be back, although no datagram has arrived yet.
            let peers = cx.members.ended().filter(|peer| cx.members.is_out_of_reach(*peer));
            receivers = peers.take(self.next_listeners).collect();
        }
        let mut records = Vec::new();
        put_record(&mut records, &cx.members.own_record(), cx.generation());
        for receiver in receivers {
            let rumor = Rumor { id: ids.next(), records: &records, ..Rumor::default() };
            self.unacked.insert(rumor.id);
            cx.send(&cx.path_to(receiver), &Message::Rumor(rumor));
        }
        self.next_announcement = again;
        self.next_listeners = cx.config.fanout;
    }

    /// Counts acks. If the sender is leaving too, all live members are informed, once: when most of
    /// a cluster leaves, a sample may contain no member that stays.
    pub(super) fn handle_rumor(
        &mut self,
        now: Instant,
        members: &Members,
        sender: PeerAddr,
        rumor: &Rumor<'_>,
    ) {
        for (id, _) in rumor.acks().flatten() {
            if self.unacked.remove(&id) {
                self.confirmed += 1;
            }
        }
        let is_leaving_too = members.state(sender) == Some(MemberState::Left);
        if is_leaving_too && !self.has_informed_all {
            self.has_informed_all = true;
            self.next_announcement = now;
            self.next_listeners = usize::MAX;
        }
    }
}

/// Whether the sender of a rumor is leaving, and this node still lacks a part of its map. The rumor
/// is then not acked, so that the sender stays and serves the rest.
pub(super) fn awaits_last_changes(members: &Members, sender: &Sender, rumor: &Rumor<'_>) -> bool {
    let Some(member) = members.get(sender.peer) else { return false };
    if member.state() != MemberState::Left {
        return false;
    }
    let mut records = rumor.records(sender.generation).flatten();
    let Some(record) = records.find(|record| record.peer == sender.peer) else { return false };
    !member.map().has_all_values() || member.progress().is_behind(&record.progress)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::membership;

    #[test]
    fn all_members_are_informed_once_if_another_one_leaves_too() {
        let cx = &mut Context::with_peers(100);
        let mut leave = Leave::new(Instant::ZERO);
        let peer = cx.members.alive()[0];
        membership::report(cx, peer, MemberState::Left, None);
        let mut ids = RumorIds::after(0);
        let sent = [(); 3].map(|()| {
            leave.announce(cx, Instant::MAX, &mut ids);
            leave.handle_rumor(cx.now, &cx.members, peer, &Rumor::default());
            std::mem::take(&mut cx.stats.datagrams_sent)
        });
        assert_eq!(sent, [16, 99, 0]);
    }
}
