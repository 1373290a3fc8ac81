//! Graceful leave: a node announces its departure to random members until a few of them confirm
//! that they have its whole map.

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::context::departures::own_leave;
use crate::protocol::path::Sender;
use crate::protocol::replication::broadcast::ids::RumorIds;
use crate::protocol::state::Members;
use crate::protocol::wire::{Message, Rumor, put_departure, put_record};

/// A leaving node may stop after this many acks. Several can come from the same member.
const CONFIRMATIONS: usize = 3;
/// The number of peers that get the first announcement. It is large because many of them may be
/// leaving too.
const FIRST_LISTENERS: usize = 16;

/// Tracks the progress of this node's leave.
#[derive(Debug)]
pub(super) struct Leave {
    /// The IDs of the announcements that haven't been acked, sorted.
    unacked: Vec<u16>,
    confirmed: usize,
    next_announcement: Instant,
    /// The number of peers that get the next announcement.
    next_listeners: usize,
    has_informed_all: bool,
}

impl Leave {
    pub(super) fn new(now: Instant) -> Self {
        Leave {
            unacked: Vec::new(),
            confirmed: 0,
            next_announcement: now,
            next_listeners: FIRST_LISTENERS,
            has_informed_all: false,
        }
    }

    /// Whether enough peers have acknowledged the leave, out of the `listeners` that could. They
    /// will tell the rest of the cluster.
    pub(super) fn is_confirmed(&self, listeners: usize) -> bool {
        self.confirmed >= CONFIRMATIONS.min(listeners)
    }

    pub(super) fn next_deadline(&self) -> Instant {
        self.next_announcement
    }

    /// Sends this node's record if an announcement is due, and schedules the next one for `again`.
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
        // Without this, a peer that lacks the last messages would take its copy for complete.
        let departure = own_leave(cx.now, &cx.members);
        let mut departures = Vec::new();
        if departure.has_published() {
            put_departure(&mut departures, &departure, cx.generation());
        }
        let news = Rumor { records: &records, departures: &departures, ..Rumor::default() };
        for receiver in receivers {
            let rumor = Rumor { id: ids.next(), ..news };
            if let Err(index) = self.unacked.binary_search(&rumor.id) {
                self.unacked.insert(index, rumor.id);
            }
            cx.send(&cx.path_to(receiver), &Message::Rumor(rumor));
        }
        self.next_announcement = again;
        self.next_listeners = cx.config.fanout;
    }

    /// Counts the acks in a rumor. If the sender is leaving too, this node tells all live members,
    /// once, because when most of a cluster leaves, a random sample may not include anyone who
    /// stays.
    pub(super) fn handle_rumor(
        &mut self,
        now: Instant,
        members: &Members,
        sender: PeerAddr,
        rumor: &Rumor<'_>,
    ) {
        for (id, _) in rumor.acks().flatten() {
            if let Ok(index) = self.unacked.binary_search(&id) {
                self.unacked.remove(index);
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

/// Whether a rumor's sender is leaving while this node is still missing part of its map. If so, the
/// ack is withheld, so that the sender stays long enough to serve the rest.
pub(super) fn awaits_last_changes(members: &Members, sender: &Sender, rumor: &Rumor<'_>) -> bool {
    let Some(member) = members.get(sender.peer) else { return false };
    if member.state() != MemberState::Left {
        return false;
    }
    let mut records = rumor.records(sender.generation).flatten();
    let Some(record) = records.find(|record| record.peer == sender.peer) else { return false };
    !member.map().has_all_values() || member.full_progress().is_behind(&record.progress)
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
