//! Broadcast: every change floods a mesh, as in GossipSub (Vyzovitis et al. 2020) and on the eager
//! links of Plumtree (Leitão, Pereira, Rodrigues 2007).
//!
//! A member's neighbors are its predecessors and successors on two rings. It forwards each change
//! to the neighbors it didn't get it from, so every member receives a change about twice. While
//! changes are rare, they also go to a few random members to speed things up. Anti-entropy repairs
//! whatever is lost.
//!
//! With zones, most neighbors are in the same zone, and only a few links of the mesh connect the
//! zones. An owner therefore also sends its changes straight to one member of each other zone.

mod ids;
mod leave;
mod link;
mod pacer;
mod queue;
mod shortcuts;

use std::time::Duration;

use fastrand::Rng;
use log::Level;

use crate::config::Config;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::output::Output;
use crate::protocol::path::Sender;
use crate::protocol::ring::Ring;
use crate::protocol::state::Members;
use crate::protocol::wire::{Deltas, Message, Rumor, put_ack};
use crate::value::Key;

use ids::RumorIds;
use leave::{Leave, awaits_last_changes};
use link::Link;
use pacer::Pacer;
use queue::Due;
pub(super) use queue::Item;
use shortcuts::Shortcuts;

/// The default time between batches in a busy cluster, unless the interval is short.
const MAX_PERIOD: Duration = Duration::from_millis(100);

/// Passes changes on to other members.
#[derive(Debug)]
pub(super) struct Broadcast {
    rings: [Ring; 2],
    links: Vec<Link>,
    shortcuts: Shortcuts,
    /// The default batch period, which paces records and leave announcements.
    period: Duration,
    /// Records are paced separately, so that frequent writes don't delay them.
    records: Pacer,
    maps: Pacer,
    /// When the send budget will allow another rumor.
    budget_at: Instant,
    ids: RumorIds,
    /// Whether this node is leaving or about to, and might stop before the next batch.
    is_in_a_hurry: bool,
    leave: Option<Leave>,
    warnings: Limiter,
}

impl Broadcast {
    pub(super) fn new(config: &Config, members: &Members, rng: &mut Rng) -> Self {
        let period = MAX_PERIOD.min(config.interval / 4);
        Broadcast {
            rings: Ring::MESH.map(|number| Ring::new(number, members.me(), 1, &[], members)),
            links: Vec::new(),
            shortcuts: Shortcuts::new(members),
            period,
            records: Pacer::new(period),
            maps: Pacer::new(config.batch_period.unwrap_or(period)),
            budget_at: Instant::ZERO,
            ids: RumorIds::after(rng.u16(..)),
            is_in_a_hurry: false,
            leave: None,
            warnings: Limiter::default(),
        }
    }

    /// Handles a change in a peer's state. A new neighbor inherits the changes that the old one
    /// didn't ack.
    pub(super) fn state_changed(&mut self, cx: &Context, peer: PeerAddr) {
        self.shortcuts.state_changed(&cx.members, peer);
        let mut has_changed = false;
        for ring in &mut self.rings {
            has_changed |= ring.update(peer, &cx.members);
        }
        if has_changed {
            self.update_links(cx);
        }
    }

    /// Makes the links match the neighbors on the rings.
    fn update_links(&mut self, cx: &Context) {
        let mut neighbors = Vec::new();
        for ring in &self.rings {
            neighbors.extend(ring.successors());
            neighbors.extend(ring.predecessors());
        }
        let is_old = |link: &mut Link| !neighbors.contains(&link.peer);
        let old_links: Vec<Link> = self.links.extract_if(.., is_old).collect();
        for peer in neighbors {
            if self.link(peer).is_some() {
                continue;
            }
            let mut link = Link::new(cx, peer, self.maps.period());
            for item in old_links.iter().flat_map(Link::items) {
                link.add(&cx.members, item);
            }
            self.links.push(link);
        }
    }

    fn link(&mut self, peer: PeerAddr) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.peer == peer)
    }

    /// Queues a change for all neighbors.
    pub(super) fn add(&mut self, now: Instant, members: &Members, item: Item) {
        if self.links.is_empty() {
            // Any member that joins later will catch up through a comparison.
            return;
        }
        for link in &mut self.links {
            link.add(members, item.clone());
        }
        let is_rare = match item {
            Item::Record(_) => self.records.count_change(now),
            Item::Map(..) | Item::Shared(_) => self.maps.count_change(now),
        };
        if is_rare || self.is_cut_off() {
            self.shortcuts.add_random(item.clone());
        }
        if matches!(item, Item::Map(owner, _) if owner == members.me()) {
            self.shortcuts.add_own(now, item);
        }
    }

    /// Queues a shared key for all neighbors but `source`, which is this node for its own writes.
    pub(super) fn add_shared(
        &mut self,
        now: Instant,
        members: &Members,
        key: Key,
        source: PeerAddr,
    ) {
        self.add(now, members, Item::Shared(key.clone()));
        if let Some(link) = self.link(source) {
            link.queue.skip_shared(&key);
        } else if source == members.me() {
            self.shortcuts.add_own(now, Item::Shared(key));
        }
    }

    /// A neighbor that is answering.
    pub(super) fn neighbor(&self) -> Option<PeerAddr> {
        self.links.iter().find(|link| !link.is_silent()).map(|link| link.peer)
    }

    /// Whether maps change so often that fingerprints rarely match.
    pub(super) fn is_busy(&self, now: Instant) -> bool {
        self.maps.is_busy(now)
    }

    /// Whether the mesh may fail to carry changes to or from this node, or its zone.
    pub(super) fn is_cut_off(&self) -> bool {
        self.most_links(Link::is_silent) || self.has_broken_bridge()
    }

    /// Whether a neighbor in another zone has stopped answering.
    pub(super) fn has_broken_bridge(&self) -> bool {
        self.links.iter().any(Link::is_broken_bridge)
    }

    /// Whether a rumor about a peer may be lost or late.
    pub(super) fn may_miss(&self, now: Instant, peer: PeerAddr) -> bool {
        self.records.is_busy(now)
            || self.links.iter().any(|link| link.peer != peer && link.is_silent())
    }

    /// How long a writer should wait, if most neighbors are behind. A single slow neighbor among
    /// several doesn't hold writers up.
    pub(super) fn retry_after(&self, now: Instant) -> Option<Duration> {
        self.most_links(|link| link.has_backlog(now)).then_some(self.maps.period())
    }

    /// The number of maps with changes that are waiting to be sent.
    pub(super) fn backlog(&self) -> usize {
        self.links.iter().map(|link| link.queue.maps()).max().unwrap_or(0)
    }

    fn most_links(&self, holds: impl Fn(&Link) -> bool) -> bool {
        let count = self.links.iter().filter(|link| holds(link)).count();
        count > self.links.len() / 2
    }

    /// Acks a rumor that was applied, and makes sure that its changes aren't sent back.
    pub(super) fn handle_rumor(&mut self, cx: &mut Context, sender: &Sender, rumor: &Rumor<'_>) {
        if let Some(leave) = &mut self.leave {
            leave.handle_rumor(cx.now, &cx.members, sender.peer, rumor);
        }
        self.skip(&cx.members, sender.peer, rumor.deltas(sender.generation));
        if let Some(link) = self.link(sender.peer) {
            link.handle_rumor(cx, rumor);
            for theirs in rumor.records(sender.generation).flatten() {
                link.queue.skip_record(&cx.members, &theirs);
            }
            for theirs in rumor.shared().flatten() {
                if cx.table.get(theirs.key).is_some_and(|mine| theirs.is(mine)) {
                    link.queue.skip_shared(theirs.key);
                }
            }
        } else if rumor.id != 0 && !awaits_last_changes(&cx.members, sender, rumor) {
            // The sender isn't a neighbor: it is leaving, or its view of the rings differs.
            let mut acks = Vec::new();
            put_ack(&mut acks, rumor.id, Duration::ZERO);
            cx.send(&sender.path, &Message::Rumor(Rumor { acks: &acks, ..Rumor::default() }));
        }
    }

    /// Notes that a peer has these deltas.
    pub(super) fn skip(&mut self, members: &Members, peer: PeerAddr, deltas: Deltas<'_>) {
        let Some(link) = self.link(peer) else { return };
        for part in deltas.flatten() {
            link.queue.skip_entries(members, part.owner, part.delta.progress());
        }
    }

    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let open_links = || self.links.iter().filter(|link| link.is_open());
        let has_records = open_links().any(|link| link.queue.has_records());
        let has_maps = open_links().any(|link| link.queue.has_maps());
        // In a busy cluster, another change is bound to come before the next batch. Planning for it
        // saves waking the thread twice.
        let expects_maps = self.maps.is_busy(now) && now < self.maps.next();

        let records = has_records.then_some(self.records.next());
        let maps = (has_maps || expects_maps).then_some(self.maps.next().max(self.budget_at));
        let leave = self.leave.as_ref().map(Leave::next_deadline);
        let links = self.links.iter().filter_map(Link::next_deadline).min();
        [records, maps, leave, links].into_iter().flatten().min()
    }

    /// Sends everything that is due. `is_behind` tells whether changes are being made faster than
    /// this node can fetch them.
    pub(super) fn flush(&mut self, cx: &mut Context, is_behind: bool) {
        let now = cx.now;
        for link in &mut self.links {
            link.handle_deadline(now, &mut cx.stats);
        }
        let due = self.due(now);
        self.send_batches(cx, due, is_behind);
        if due.maps {
            self.note_backlogs(now);
        }
        for link in &mut self.links {
            link.send_acks(cx, is_behind);
        }
        if let Some(leave) = &mut self.leave {
            leave.announce(cx, now + self.period, &mut self.ids);
        }
        if is_behind || self.retry_after(now).is_some() {
            self.warn_of_overload(now, &mut cx.out);
        }
    }

    /// The kinds of changes that the pacers allow now.
    fn due(&self, now: Instant) -> Due {
        if self.is_in_a_hurry {
            return Due::ALL;
        }
        Due { records: now >= self.records.next(), maps: now >= self.maps.next() }
    }

    /// Sends every change that is due, first to the neighbors and then over shortcuts. Map changes
    /// also have to stay within the send budget.
    fn send_batches(&mut self, cx: &mut Context, mut due: Due, is_behind: bool) {
        let now = cx.now;
        let are_maps_due = due.maps;
        loop {
            due.maps = are_maps_due && now >= self.budget_at;
            let ready_link =
                self.links.iter().position(|link| link.is_open() && link.queue.has_any(due));
            let queue = match ready_link {
                Some(index) => &self.links[index].queue,
                None if self.shortcuts.next().has_any(due) => self.shortcuts.next(),
                None => return,
            };
            let contents = Due { records: queue.has_records(), maps: due.maps && queue.has_maps() };
            self.advance_pacers(now, contents, &mut cx.rng);
            let size = match ready_link {
                Some(index) => self.send_on_link(cx, index, due, is_behind),
                None => self.send_shortcuts(cx),
            };
            self.charge_budget(now, &cx.config, size);
        }
    }

    /// Tells the pacers about a rumor with these contents. Only the first rumor of a batch counts.
    fn advance_pacers(&mut self, now: Instant, contents: Due, rng: &mut Rng) {
        if contents.records && now >= self.records.next() {
            self.records.sent(now, rng.f64());
        }
        if contents.maps && now >= self.maps.next() {
            self.maps.sent(now, rng.f64());
        }
    }

    /// Sends one rumor to a neighbor, and returns its size.
    fn send_on_link(&mut self, cx: &mut Context, index: usize, due: Due, is_behind: bool) -> usize {
        let size = self.links[index].send(cx, self.ids.next(), due, is_behind);
        // Move the link to the back, so that links take turns if the budget doesn't cover them all.
        self.links[index..].rotate_left(1);
        size
    }

    fn send_shortcuts(&mut self, cx: &mut Context) -> usize {
        let neighbors: Vec<PeerAddr> = self.links.iter().map(|link| link.peer).collect();
        self.shortcuts.send(cx, &neighbors, self.is_cut_off())
    }

    /// Charges `size` bytes to the send budget. Both credit and debt are limited to one period.
    fn charge_budget(&mut self, now: Instant, config: &Config, size: usize) {
        let period = config.budget_period();
        let cost = period.mul_f64(size as f64 / config.send_budget as f64);
        let start = self.budget_at.max(now - period);
        self.budget_at = (start + cost).min(now + period);
    }

    /// Records which links still have a backlog after the batch that was just sent.
    fn note_backlogs(&mut self, now: Instant) {
        let is_budget_exhausted = self.budget_at + self.period > now;
        for link in &mut self.links {
            link.end_batch(now, is_budget_exhausted);
        }
    }

    fn warn_of_overload(&mut self, now: Instant, out: &mut Output) {
        if self.warnings.allows_once_a_minute(now) {
            let text = "overloaded: keys are changing faster than this node can pass the changes \
                        on, so updates arrive late and intermediate values are skipped; write \
                        less, or raise `send_budget` and `limits.transfer_datagrams`";
            out.log(Level::Warn, text.to_owned());
        }
    }

    /// From now on, sends changes without waiting for the next batch.
    pub(super) fn hurry(&mut self) {
        self.is_in_a_hurry = true;
    }

    /// Starts announcing that this node is leaving.
    pub(super) fn leave(&mut self, now: Instant, members: &mut Members) {
        self.hurry();
        let status = members.own_record().status;
        members.set_own_status(status.with(MemberState::Left));
        if self.leave.is_none() {
            self.leave = Some(Leave::new(now));
        }
    }

    pub(super) fn has_left(&self) -> bool {
        self.leave.is_some()
    }

    /// Whether enough peers have acknowledged the leave, out of the `listeners` that could.
    pub(super) fn is_leave_confirmed(&self, listeners: usize) -> bool {
        self.leave.as_ref().is_some_and(|leave| leave.is_confirmed(listeners))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::membership;

    #[test]
    fn new_neighbor_gets_what_the_old_one_did_not_ack() {
        let cx = &mut Context::with_peers(50);
        let mut broadcast = Broadcast::new(&cx.config, &cx.members, &mut cx.rng);
        for peer in cx.members.alive() {
            broadcast.state_changed(cx, *peer);
        }
        let item = Item::Record(cx.me());
        broadcast.add(cx.now, &cx.members, item.clone());
        broadcast.flush(cx, false);
        let old = broadcast.links[0].peer;
        membership::report(cx, old, MemberState::Failed, None);
        broadcast.state_changed(cx, old);
        assert_eq!(broadcast.links.len(), 4);
        assert!(
            broadcast.links.iter().all(|link| link.peer != old && link.items().eq([item.clone()]))
        );
    }
}
