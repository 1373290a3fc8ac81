//! Leaving: a node announces it to random members, until some of them have its whole map.

use std::collections::BTreeSet;

use crate::instant::Instant;
use crate::member::PeerState;
use crate::protocol::context::Context;
use crate::protocol::path::Sender;
use crate::protocol::wire::{Message, Rumor, put_record};

/// A node that leaves may stop after this many acks. Several may come from the same member.
const CONFIRMATIONS: usize = 3;
/// The number of members that are informed first. It is large because many may leave together.
const FIRST_LISTENERS: usize = 16;

/// The progress of a node that leaves.
#[derive(Debug)]
pub(super) struct Leave {
    /// The announcements that are not acked.
    ids: BTreeSet<u16>,
    confirmed: usize,
    /// The time of the next announcement, and the number of its receivers.
    next: (Instant, usize),
    has_informed_all: bool,
}

impl Leave {
    pub(super) fn new(now: Instant) -> Self {
        let next = (now, FIRST_LISTENERS);
        Leave { ids: BTreeSet::new(), confirmed: 0, next, has_informed_all: false }
    }

    /// Whether enough of so many members have acked. They inform the others.
    pub(super) fn is_confirmed(&self, listeners: usize) -> bool {
        self.confirmed >= CONFIRMATIONS.min(listeners)
    }

    pub(super) fn next_deadline(&self) -> Instant {
        self.next.0
    }

    /// Sends the record of this node if that is due, and schedules the next time.
    pub(super) fn announce(
        &mut self,
        cx: &mut Context,
        again: Instant,
        mut next_id: impl FnMut() -> u16,
    ) {
        if cx.now < self.next.0 {
            return;
        }
        let (_, listeners) = std::mem::replace(&mut self.next, (again, cx.config.fanout));
        let mut receivers = cx.sample(listeners);
        if receivers.is_empty() {
            // The network may be back, although no datagram has arrived yet.
            let peers = cx.members.ended().filter(|peer| cx.members.is_out_of_reach(*peer));
            receivers = peers.take(listeners).collect();
        }
        let mut records = Vec::new();
        put_record(&mut records, &cx.members.own_record(), cx.generation());
        for receiver in receivers {
            let rumor = Rumor { id: next_id(), records: &records, ..Rumor::default() };
            self.ids.insert(rumor.id);
            cx.send(&cx.path_to(receiver), &Message::Rumor(rumor));
        }
    }

    /// Counts acks. If the sender is leaving too, all live members are informed, once: when most of
    /// a cluster leaves, a sample may contain no member that stays.
    pub(super) fn handle_rumor(&mut self, cx: &Context, sender: &Sender, rumor: &Rumor<'_>) {
        self.confirmed += rumor.acks().flatten().filter(|(id, _)| self.ids.remove(id)).count();
        if !self.has_informed_all && cx.members.state(sender.peer) == Some(PeerState::Left) {
            (self.has_informed_all, self.next) = (true, (cx.now, usize::MAX));
        }
    }
}

/// Whether the sender of a rumor is leaving, and this node still lacks a part of its map. The rumor
/// is then not acked, so that the sender stays and serves the rest.
pub(super) fn awaits_last_changes(cx: &Context, sender: &Sender, rumor: &Rumor<'_>) -> bool {
    let member = cx.members.get(sender.peer).filter(|member| member.state() == PeerState::Left);
    let record = rumor.records(sender.generation).flatten().find(|its| its.peer == sender.peer);
    member.zip(record).is_some_and(|(member, record)| {
        !member.map().has_all_values() || member.progress().is_behind(&record.progress)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::membership;

    #[test]
    fn all_members_are_informed_once_if_another_one_leaves_too() {
        let (cx, mut leave) = (&mut Context::with_peers(100), Leave::new(Instant::ZERO));
        let peer = cx.members.alive()[0];
        membership::report(cx, peer, PeerState::Left, None);
        let (from, path) = (peer.addr(), cx.path_to(peer));
        let sender = Sender { peer, generation: 1, from, path, size: 0, is_stranger: false };
        let sent = [(); 3].map(|()| {
            leave.announce(cx, Instant::MAX, || 1);
            leave.handle_rumor(cx, &sender, &Rumor::default());
            std::mem::take(&mut cx.stats.datagrams_sent)
        });
        assert_eq!(sent, [16, 99, 0]);
    }
}
