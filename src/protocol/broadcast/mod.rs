//! Broadcast: every change floods a mesh, as in GossipSub (Vyzovitis et al. 2020) and on the eager
//! links of Plumtree (Leitão, Pereira, Rodrigues 2007).
//!
//! The neighbours of a member are its predecessors and successors on two rings. It passes each
//! change to those that have not sent it, so a change arrives about twice. A rare change also goes
//! to a few random members, which shortens its way. Anti-entropy repairs all that is missed.
//!
//! With zones, most neighbours are in the same zone, and only a few links of the mesh connect the
//! zones. An owner therefore also sends its changes straight to one member of each other zone.

mod leave;
mod link;
mod pacer;
mod queue;
mod shortcuts;

use std::time::Duration;

use log::Level;

use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::path::Sender;
use crate::protocol::ring::Ring;
use crate::protocol::wire::{Deltas, Message, Rumor, put_ack};

use leave::{Leave, awaits_last_changes};
use link::Link;
use pacer::Pacer;
pub(super) use queue::Item;
use queue::Queue;
use shortcuts::Shortcuts;

/// The default time between two batches in a busy cluster, unless the interval is short.
const MAX_PERIOD: Duration = Duration::from_millis(100);

/// Passes changes on to other members.
#[derive(Debug)]
pub(super) struct Broadcast {
    rings: [Ring; 2],
    links: Vec<Link>,
    shortcuts: Shortcuts,
    /// The default batch period. It paces records and the announcements of a leave.
    period: Duration,
    /// Records have a pace of their own, so that they do not wait in a busy cluster.
    records: Pacer,
    maps: Pacer,
    /// The time from which the send budget allows another rumor.
    budget_at: Instant,
    last_id: u16,
    leave: Option<Leave>,
    warnings: Limiter,
}

impl Broadcast {
    pub(super) fn new(cx: &mut Context) -> Self {
        let period = MAX_PERIOD.min(cx.config.interval / 4);
        Broadcast {
            rings: Ring::MESH.map(|number| Ring::new(number, cx.me(), 1, &[], &cx.members)),
            links: Vec::new(),
            shortcuts: Shortcuts::new(cx),
            period,
            records: Pacer::new(period),
            maps: Pacer::new(cx.config.batch_period.unwrap_or(period)),
            budget_at: Instant::ZERO,
            last_id: cx.rng.u16(..),
            leave: None,
            warnings: Limiter::default(),
        }
    }

    /// Follows the state of a peer. A new neighbour gets the changes that the old one did not ack.
    pub(super) fn state_changed(&mut self, cx: &Context, peer: Peer) {
        self.shortcuts.state_changed(cx, peer);
        if self.rings.each_mut().map(|ring| ring.update(peer, &cx.members)) == [false; 2] {
            return;
        }
        let sides = self.rings.iter().flat_map(|ring| ring.successors().chain(ring.predecessors()));
        let neighbours: Vec<Peer> = sides.collect();
        let is_old = |link: &mut Link| !neighbours.contains(&link.peer);
        let old: Vec<Link> = self.links.extract_if(.., is_old).collect();
        for peer in neighbours {
            if self.link(peer).is_none() {
                let mut link = Link::new(cx, peer, self.maps.period());
                old.iter().flat_map(Link::items).for_each(|item| link.add(cx, item));
                self.links.push(link);
            }
        }
    }

    fn link(&mut self, peer: Peer) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.peer == peer)
    }

    /// Queues a change for all neighbours.
    pub(super) fn add(&mut self, cx: &Context, item: Item) {
        if self.links.is_empty() {
            // A member that joins later compares all records.
            return;
        }
        self.links.iter_mut().for_each(|link| link.add(cx, item));
        let pacer = if let Item::Record(_) = item { &mut self.records } else { &mut self.maps };
        if pacer.count_change(cx.now) || self.is_cut_off() {
            self.shortcuts.add_random(item);
        }
        self.shortcuts.add_if_own(cx, item);
    }

    /// Whether maps change so often that the fingerprints of members rarely agree.
    pub(super) fn is_busy(&self, now: Instant) -> bool {
        self.maps.is_busy(now)
    }

    /// Whether the mesh may not get changes to this node or its zone, or out of it.
    pub(super) fn is_cut_off(&self) -> bool {
        self.most_links(Link::is_silent) || self.has_broken_bridge()
    }

    /// Whether a neighbor in another zone doesn't answer.
    pub(super) fn has_broken_bridge(&self) -> bool {
        self.links.iter().any(Link::is_broken_bridge)
    }

    /// Whether a rumor about a peer may be lost or late.
    pub(super) fn may_miss(&self, now: Instant, peer: Peer) -> bool {
        self.records.is_busy(now)
            || self.links.iter().any(|link| link.peer != peer && link.is_silent())
    }

    /// The time that a writer should wait, if most neighbours are behind. A single slow member
    /// holds up no writer.
    pub(super) fn retry_after(&self, now: Instant) -> Option<Duration> {
        self.most_links(|link| link.has_backlog(now)).then_some(self.maps.period())
    }

    /// The number of maps whose changes wait.
    pub(super) fn backlog(&self) -> usize {
        self.links.iter().map(|link| link.queue.maps()).max().unwrap_or(0)
    }

    fn most_links(&self, holds: impl Fn(&Link) -> bool) -> bool {
        2 * self.links.iter().filter(|link| holds(link)).count() > self.links.len()
    }

    /// Acks a rumor that was applied, and does not send its changes back.
    pub(super) fn handle_rumor(&mut self, cx: &mut Context, sender: &Sender, rumor: &Rumor<'_>) {
        self.leave.iter_mut().for_each(|leave| leave.handle_rumor(cx, sender, rumor));
        self.skip(cx, sender.peer, rumor.deltas(sender.generation));
        if let Some(link) = self.link(sender.peer) {
            link.handle_rumor(cx, rumor);
            for theirs in rumor.records(sender.generation).flatten() {
                if cx.members.record(theirs.peer).is_some_and(|mine| !mine.is_later_than(&theirs)) {
                    link.queue.skip_record(theirs.peer);
                }
            }
        } else if rumor.id != 0 && !awaits_last_changes(cx, sender, rumor) {
            // The sender is leaving, or has other members on its rings.
            let mut acks = Vec::new();
            put_ack(&mut acks, rumor.id, Duration::ZERO);
            cx.send(&sender.path, &Message::Rumor(Rumor { acks: &acks, ..Rumor::default() }));
        }
    }

    /// Notes that a peer has these deltas.
    pub(super) fn skip(&mut self, cx: &Context, peer: Peer, deltas: Deltas<'_>) {
        let Some(link) = self.link(peer) else { return };
        for part in deltas.flatten() {
            link.queue.skip_entries(cx, part.owner, part.delta.progress());
        }
    }

    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let open = || self.links.iter().filter(|link| link.is_open());
        let records = open().any(|link| link.queue.has_records()).then(|| self.records.next());
        // In a busy cluster the next change is certain. Expecting it saves waking a thread twice.
        let is_expected = self.maps.is_busy(now) && now < self.maps.next();
        let maps = (is_expected || open().any(|link| link.queue.maps() > 0))
            .then(|| self.maps.next().max(self.budget_at));
        let leave = self.leave.as_ref().map(Leave::next_deadline);
        let links = self.links.iter().map(Link::next_deadline);
        links.chain([records, maps, leave]).flatten().min()
    }

    /// Sends all that is due. `is_behind` if this node cannot fetch changes as fast as they come.
    pub(super) fn flush(&mut self, cx: &mut Context, is_behind: bool) {
        let now = cx.now;
        self.links.iter_mut().for_each(|link| link.handle_deadline(cx));
        // A node that leaves may stop before the next batch.
        let [records_due, maps_due] =
            [&self.records, &self.maps].map(|pacer| now >= pacer.next() || self.has_left());
        loop {
            let with_maps = maps_due && now >= self.budget_at;
            let has_batch =
                |queue: &Queue| records_due && queue.has_records() || with_maps && queue.maps() > 0;
            let ready = self.links.iter().position(|link| link.is_open() && has_batch(&link.queue));
            let queue = ready.map_or(self.shortcuts.next(), |index| &self.links[index].queue);
            if !has_batch(queue) {
                break;
            }
            if queue.has_records() && now >= self.records.next() {
                self.records.sent(now, cx.rng.f64());
            }
            if with_maps && queue.maps() > 0 && now >= self.maps.next() {
                self.maps.sent(now, cx.rng.f64());
            }
            let size = match ready {
                Some(index) => {
                    let head =
                        Rumor { id: next_id(&mut self.last_id), is_behind, ..Rumor::default() };
                    let size = self.links[index].send(cx, head, with_maps);
                    // Links take turns, in case the budget does not last for all.
                    self.links[index..].rotate_left(1);
                    size
                }
                None => self.send_shortcuts(cx),
            };
            let period = cx.config.budget_period();
            let cost = period.mul_f64(size as f64 / cx.config.rumor_bytes as f64);
            self.budget_at = (self.budget_at.max(now - period) + cost).min(now + period);
        }
        for link in &mut self.links {
            if maps_due {
                link.end_batch(now, self.budget_at + self.period > now);
            }
            link.send_acks(cx, is_behind);
        }
        if let Some(leave) = &mut self.leave {
            leave.announce(cx, now + self.period, || next_id(&mut self.last_id));
        }
        if (is_behind || self.retry_after(now).is_some()) && self.warnings.allows_once_a_minute(now)
        {
            let text = "overloaded: changes are made faster than they can be passed on, so they \
                        arrive late and values are skipped; write less, or raise `rumor_bytes` and \
                        `limits.transfer_datagrams`";
            cx.out.log(Level::Warn, text.to_owned());
        }
    }

    fn send_shortcuts(&mut self, cx: &mut Context) -> usize {
        let neighbours: Vec<Peer> = self.links.iter().map(|link| link.peer).collect();
        self.shortcuts.send(cx, &neighbours, self.is_cut_off())
    }

    /// Begins to announce that this node leaves.
    pub(super) fn leave(&mut self, cx: &mut Context) {
        cx.members.set_own_status(cx.members.own_record().status.with(PeerState::Left));
        self.leave.get_or_insert_with(|| Leave::new(cx.now));
    }

    pub(super) fn has_left(&self) -> bool {
        self.leave.is_some()
    }

    /// Whether enough of so many members know that this node leaves.
    pub(super) fn is_leave_confirmed(&self, listeners: usize) -> bool {
        self.leave.as_ref().is_some_and(|leave| leave.is_confirmed(listeners))
    }
}

fn next_id(last: &mut u16) -> u16 {
    *last = last.wrapping_add(1).max(1);
    *last
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::membership;

    #[test]
    fn new_neighbour_gets_what_the_old_one_did_not_ack() {
        let cx = &mut Context::with_peers(50);
        let (mut broadcast, item) = (Broadcast::new(cx), Item::Record(cx.me()));
        cx.members.alive().iter().for_each(|peer| broadcast.state_changed(cx, *peer));
        broadcast.add(cx, item);
        broadcast.flush(cx, false);
        let old = broadcast.links[0].peer;
        membership::report(cx, old, PeerState::Failed, None);
        broadcast.state_changed(cx, old);
        assert_eq!(broadcast.links.len(), 4);
        assert!(broadcast.links.iter().all(|link| link.peer != old && link.items().eq([item])));
    }
}
