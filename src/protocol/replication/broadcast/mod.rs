//! Broadcast: every change floods a mesh, as in GossipSub (Vyzovitis et al. 2020) and on the eager
//! links of Plumtree (Leitão, Pereira, Rodrigues 2007).
//!
//! A member's neighbors are its predecessors and successors on two rings. It forwards each change
//! to the neighbors it didn't get it from, so every member receives a routine change about twice,
//! and an urgent one up to nearly three times. While changes are rare, they also go to a few random
//! members to speed things up. Anti-entropy repairs whatever is lost.
//!
//! Routine changes wait for the next batch. Changes that someone is waiting for leave early, on
//! every link that has room. Extra links serve the members that the mesh would reach only by a
//! detour (see `direct`).
//!
//! New maps are flooded too, even when many nodes start together. Forwarding only the member
//! records would save some traffic, but it would be no faster, and would put much more load on the
//! seed.

mod ids;
mod leave;
mod pacer;
mod queue;
mod link;
mod direct;
mod shortcuts;

use std::time::Duration;

use fastrand::Rng;

use crate::config::Config;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Urgency};
use crate::protocol::logging::log_at;
use crate::protocol::membership::ring::Ring;
use crate::protocol::path::Sender;
use crate::protocol::state::Members;
use crate::protocol::wire::{Deltas, Message, Ping, Rumor, put_ack};
use crate::value::Key;

use direct::Direct;
use ids::RumorIds;
use leave::{Leave, awaits_last_changes};
pub(crate) use link::Lag;
use link::{Link, Role};
use pacer::Pacer;
pub(crate) use queue::Item;
use queue::{Due, Queue};

/// The default time between batches in a busy cluster, unless the interval is short.
const MAX_PERIOD: Duration = Duration::from_millis(100);
/// How many early batches may be sent per batch period, and in a burst.
const EARLY_PER_PERIOD: u32 = 25;
/// Changes to members' keys stop counting as rare if the cluster makes more than one every this
/// many batch periods, after a burst of [`RARE_BURST`].
const RARE_PERIODS: u32 = 3;
const RARE_BURST: u32 = 10;
/// A node may be overloaded in this many intervals out of 60 without a warning.
const BRIEF_OVERLOAD: u32 = 4;

/// Passes changes on to other members.
#[derive(Debug)]
pub(crate) struct Broadcast {
    rings: [Ring; 2],
    links: Vec<Link>,
    direct: Direct,
    /// The changes for random members.
    shortcuts: Queue,
    /// The default batch period, which paces records and leave announcements.
    period: Duration,
    /// Records are paced separately, so that frequent writes don't delay them.
    records: Pacer,
    maps: Pacer,
    early_batches: Limiter,
    rare_changes: Limiter,
    /// When the send budget will allow another rumor.
    budget_at: Instant,
    budget_period: Duration,
    ids: RumorIds,
    /// Whether this node is leaving or about to, and might stop before the next batch.
    flushes_at_once: bool,
    leave: Option<Leave>,
    overloads: Limiter,
    warnings: Limiter,
}

impl Broadcast {
    pub(crate) fn new(config: &Config, members: &Members, rng: &mut Rng) -> Self {
        let period = MAX_PERIOD.min(config.interval / 4);
        Broadcast {
            rings: Ring::MESH.map(|number| Ring::new(number, members.me(), 1, &[], members)),
            links: Vec::new(),
            direct: Direct::new(members),
            shortcuts: Queue::default(),
            period,
            records: Pacer::new(period),
            maps: Pacer::new(config.batch_period.unwrap_or(period)),
            early_batches: Limiter::default(),
            rare_changes: Limiter::default(),
            budget_at: Instant::ZERO,
            budget_period: config.budget_period(),
            ids: RumorIds::after(rng.u16(..)),
            flushes_at_once: false,
            leave: None,
            overloads: Limiter::default(),
            warnings: Limiter::default(),
        }
    }

    /// Handles a change in a peer's state. A new neighbor inherits the changes that the old one
    /// didn't ack.
    pub(crate) fn on_state_changed(&mut self, cx: &Context, peer: PeerAddr) {
        let mut has_changed = self.direct.on_state_changed(cx, peer);
        for ring in &mut self.rings {
            has_changed |= ring.update(peer, &cx.members);
        }
        if has_changed {
            self.update_links(cx);
        }
    }

    /// Looks for members on the local network if the neighbors are slow.
    pub(crate) fn handle_interval(&mut self, cx: &mut Context) {
        let links = self.links.iter().filter(|link| link.role == Role::Neighbor);
        let neighbors = links.map(|link| link.peer);
        if let Direct::Local(search) = &mut self.direct
            && search.has_work(cx, neighbors.clone())
        {
            search.handle_interval(cx, &neighbors.collect::<Vec<_>>());
            self.update_links(cx);
        }
    }

    pub(crate) fn handle_ping(&mut self, cx: &mut Context, sender: &Sender, ping: Ping) {
        if !ping.is_answer {
            if ping.wants_relay
                && let Direct::Local(search) = &mut self.direct
            {
                search.relay_to(cx, sender.peer);
                self.update_links(cx);
            }
            return;
        }
        if let Direct::Local(search) = &mut self.direct
            && search.handle_answer(cx, sender.peer, ping.id)
        {
            self.update_links(cx);
        }
    }

    /// Makes the links match the neighbors on the rings, and the peers that get direct changes.
    fn update_links(&mut self, cx: &Context) {
        let mut wanted = Vec::new();
        for ring in &self.rings {
            let neighbors = ring.successors().chain(ring.predecessors());
            wanted.extend(neighbors.map(|peer| (peer, Role::Neighbor)));
        }
        wanted.extend(self.direct.links(&cx.members));
        let is_old = |link: &mut Link| {
            wanted.iter().find(|(peer, _)| *peer == link.peer) != Some(&(link.peer, link.role))
        };
        let mut old_links: Vec<Link> = self.links.extract_if(.., is_old).collect();
        old_links.retain(|link| link.role == Role::Neighbor);
        for link in &old_links {
            self.direct.lost_neighbor(cx, link.peer);
        }
        for (peer, role) in wanted {
            if self.link(peer).is_some() {
                continue;
            }
            let mut link = Link::new(cx, peer, role, self.maps.period());
            if role == Role::Neighbor {
                for item in old_links.iter().flat_map(Link::items) {
                    link.add(cx, item, Urgency::Routine);
                }
            }
            self.links.push(link);
        }
    }

    fn link(&mut self, peer: PeerAddr) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.peer == peer)
    }

    fn neighbors(&self) -> impl Iterator<Item = &Link> + Clone {
        self.links.iter().filter(|link| link.role == Role::Neighbor)
    }

    /// Queues a changed record for all neighbors.
    pub(crate) fn add_record(&mut self, cx: &Context, peer: PeerAddr) {
        self.add(cx, Item::Record(peer), Urgency::Routine, None);
    }

    /// Queues the entries of a map after version `from` for all neighbors.
    pub(crate) fn add_map(
        &mut self,
        cx: &Context,
        owner: PeerAddr,
        from: u64,
        mut urgency: Urgency,
    ) {
        if urgency == Urgency::Rare {
            // Every member sees every rare change, so together they keep to the limit.
            let is_allowed =
                self.rare_changes.allows(cx.now, self.maps.period() * RARE_PERIODS, RARE_BURST);
            if !is_allowed && owner == cx.me() {
                urgency = Urgency::Routine;
            }
        }
        self.add(cx, Item::Map(owner, from), urgency, Some(owner));
    }

    /// Queues a shared key for all neighbors but `source`, which is this node for its own writes.
    pub(crate) fn add_shared(
        &mut self,
        cx: &Context,
        key: Key,
        source: PeerAddr,
        urgency: Urgency,
    ) {
        self.add(cx, Item::Shared(key.clone()), urgency, Some(source));
        if let Some(link) = self.link(source) {
            link.queue.skip_shared(&key);
        }
    }

    fn add(&mut self, cx: &Context, item: Item, urgency: Urgency, origin: Option<PeerAddr>) {
        if self.links.is_empty() {
            // Any member that joins later will catch up through a comparison.
            return;
        }
        let is_own = origin == Some(cx.me());
        if is_own {
            self.direct.note_own_change();
        }
        for link in &mut self.links {
            let is_relayed = link.role == Role::Relay && urgency != Urgency::Routine;
            if link.role == Role::Neighbor || is_own || is_relayed {
                link.add(cx, item.clone(), urgency);
            }
        }
        let is_quiet = match item {
            Item::Record(_) => self.records.count_change(cx.now),
            Item::Map(..) | Item::Shared(_) => self.maps.count_change(cx.now),
        };
        if is_quiet || self.is_cut_off() {
            self.shortcuts.add(cx, item.clone());
            if let (Item::Map(owner, _), Urgency::Rare) = (item, urgency) {
                self.shortcuts.mark_rare(owner);
            }
        }
    }

    /// The linked peer that is quickest to reach, among those that are answering.
    pub(crate) fn nearest_peer(&self, cx: &Context) -> Option<PeerAddr> {
        let answering = self.links.iter().filter(|link| !link.has_missed_ack());
        answering.map(|link| link.peer).min_by_key(|peer| cx.path_state(*peer).rtt())
    }

    /// Whether maps change so often that fingerprints rarely match.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        self.maps.is_busy(now)
    }

    /// Whether the mesh may fail to carry changes to or from this node, or its zone.
    pub(crate) fn is_cut_off(&self) -> bool {
        let silent = self.neighbors().filter(|link| link.has_missed_ack()).count();
        silent > self.neighbors().count() / 2 || self.has_broken_bridge()
    }

    /// Whether a neighbor in another zone has stopped answering.
    pub(crate) fn has_broken_bridge(&self) -> bool {
        self.neighbors().any(Link::is_broken_bridge)
    }

    /// Whether a rumor about a peer may be lost or late.
    pub(crate) fn may_miss(&self, now: Instant, peer: PeerAddr) -> bool {
        self.records.is_busy(now)
            || self.neighbors().any(|link| link.peer != peer && link.has_missed_ack())
    }

    /// How long a writer should wait, if no link keeps up. Slow members don't hold writers up as
    /// long as there is a fast one.
    pub(crate) fn retry_after(&self, now: Instant) -> Option<Duration> {
        let has_backlog = self.neighbors().any(|link| link.has_backlog(now));
        (has_backlog && self.all_links(|link| !link.keeps_up(now))).then_some(self.maps.period())
    }

    /// The number of maps with changes that are waiting to be sent.
    pub(crate) fn backlog(&self) -> usize {
        self.links.iter().map(|link| link.queue.maps()).max().unwrap_or(0)
    }

    /// Whether something holds for all links that are answering, and there are some. Direct links
    /// to other zones don't count, because they may pause.
    fn all_links(&self, holds: impl Fn(&Link) -> bool) -> bool {
        let counts = |link: &&Link| !link.has_missed_ack() && !link.is_direct_to_zone();
        let mut links = self.links.iter().filter(counts).peekable();
        links.peek().is_some() && links.all(holds)
    }

    /// Acks a rumor that was applied, and makes sure that its changes aren't sent back.
    pub(crate) fn handle_rumor(&mut self, cx: &mut Context, sender: &Sender, rumor: &Rumor<'_>) {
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
    pub(crate) fn skip(&mut self, members: &Members, peer: PeerAddr, deltas: Deltas<'_>) {
        let Some(link) = self.link(peer) else { return };
        for part in deltas.flatten() {
            link.queue.skip_entries(members, part.owner, part.delta.progress());
        }
    }

    pub(crate) fn next_deadline(&self, cx: &Context) -> Option<Instant> {
        // In a busy cluster, another change is bound to come before the next batch. Planning for it
        // saves waking the thread twice.
        let expects_maps = self.maps.is_busy(cx.now) && cx.now < self.maps.next();
        let batch = expects_maps.then_some(self.maps.next().max(self.budget_at));
        let leave = self.leave.as_ref().map(Leave::next_deadline);
        let mut next = batch.unwrap_or(Instant::MAX).min(leave.unwrap_or(Instant::MAX));
        for link in &self.links {
            next = next.min(link.next_deadline(cx).unwrap_or(Instant::MAX));
            if link.queue.has_any(Due::ALL) && link.is_open(cx) {
                next = next.min(self.next_records(link)).min(self.next_maps(link));
            }
        }
        Some(next)
    }

    /// When a link's records are due.
    fn next_records(&self, link: &Link) -> Instant {
        if !link.queue.has_records() {
            return Instant::MAX;
        }
        if self.flushes_at_once { Instant::ZERO } else { self.records.next() }
    }

    /// When a link's changes to maps and shared keys are due.
    fn next_maps(&self, link: &Link) -> Instant {
        if !link.queue.has_maps() {
            return Instant::MAX;
        }
        if self.flushes_at_once {
            return self.budget_at;
        }
        let early = if link.is_awaited() { self.next_early_batch() } else { Instant::MAX };
        self.maps.next().min(early).max(self.budget_at).max(link.next_maps())
    }

    /// Early batches are small, and waste bytes on headers, so they need a budget that is half
    /// full.
    fn next_early_batch(&self) -> Instant {
        let gap = self.maps.period() / EARLY_PER_PERIOD;
        self.early_batches.next(gap, EARLY_PER_PERIOD).max(self.budget_at + self.budget_period / 2)
    }

    /// Sends everything that is due. `lag` tells how this node is keeping up with each peer.
    pub(crate) fn flush(&mut self, cx: &mut Context, lag: &dyn Fn(&Context, PeerAddr) -> Lag) {
        let now = cx.now;
        for link in &mut self.links {
            link.handle_deadline(cx);
        }
        let is_batch_due = self.flushes_at_once || now >= self.maps.next();
        self.send_batches(cx, lag);
        if is_batch_due {
            self.note_backlogs(cx);
        }
        for link in &mut self.links {
            link.send_acks(cx, lag(cx, link.peer));
        }
        if let Some(leave) = &mut self.leave {
            leave.announce(cx, now + self.period, &mut self.ids);
        }
        cx.is_ahead_of_neighbors = self.all_links(|link| link.lag(now).is_behind_receiver);
    }

    /// Sends every change that is due, first over the links and then to random members. Map changes
    /// also have to stay within the send budget.
    fn send_batches(&mut self, cx: &mut Context, lag: &dyn Fn(&Context, PeerAddr) -> Lag) {
        let now = cx.now;
        // Sending moves the pacers on, so this is decided first.
        let are_records_due = self.flushes_at_once || now >= self.records.next();
        let is_batch_due = self.flushes_at_once || now >= self.maps.next();
        let may_send_early = now >= self.next_early_batch();
        let mut has_sent_early = false;
        loop {
            let has_budget = now >= self.budget_at;
            let due_on = |link: &Link| {
                let is_wanted = is_batch_due || (may_send_early && link.is_awaited());
                let is_allowed = has_budget && (self.flushes_at_once || now >= link.next_maps());
                Due { records: are_records_due, maps: is_wanted && is_allowed }
            };
            let is_ready = |link: &Link| link.queue.has_any(due_on(link)) && link.is_open(cx);
            let Some(index) = self.links.iter().position(is_ready) else { break };
            let link = &self.links[index];
            let due = due_on(link);
            has_sent_early |= due.maps && !is_batch_due;
            self.advance_pacers(now, link.queue.contents(due), &mut cx.rng);
            let link = &mut self.links[index];
            let size = link.send(cx, &mut self.ids, due, lag(cx, link.peer));
            self.charge_budget(now, &cx.config, size);
            // Move the link to the back, so that links take turns if the budget doesn't cover them
            // all.
            self.links[index..].rotate_left(1);
        }
        if has_sent_early {
            self.early_batches.allows(now, self.maps.period() / EARLY_PER_PERIOD, EARLY_PER_PERIOD);
        }
        let maps = (is_batch_due || has_sent_early) && now >= self.budget_at;
        self.send_shortcuts(cx, Due { records: are_records_due, maps });
    }

    fn send_shortcuts(&mut self, cx: &mut Context, due: Due) {
        if !self.shortcuts.has_any(due) {
            return;
        }
        let queue = std::mem::take(&mut self.shortcuts);
        self.advance_pacers(cx.now, queue.contents(due), &mut cx.rng);
        let neighbors: Vec<PeerAddr> = self.neighbors().map(|link| link.peer).collect();
        let size = shortcuts::send_to_random(cx, queue, &neighbors, self.is_cut_off());
        self.charge_budget(cx.now, &cx.config, size);
    }

    /// Tells the pacers about a rumor with these contents. Only the first rumor of a batch counts.
    fn advance_pacers(&mut self, now: Instant, contents: Due, rng: &mut Rng) {
        if contents.records && now >= self.records.next() {
            self.records.on_sent(now, rng.f64());
        }
        if contents.maps && now >= self.maps.next() {
            self.maps.on_sent(now, rng.f64());
        }
    }

    /// Charges `size` bytes to the send budget. Both credit and debt are limited to one period.
    fn charge_budget(&mut self, now: Instant, config: &Config, size: usize) {
        let period = self.budget_period;
        let cost = period.mul_f64(size as f64 / config.send_budget as f64);
        let start = self.budget_at.max(now - period);
        self.budget_at = (start + cost).min(now + period);
    }

    /// Records which links still have a backlog after the batch that was just sent.
    fn note_backlogs(&mut self, cx: &Context) {
        let is_budget_exhausted = self.budget_at + self.period > cx.now;
        for link in &mut self.links {
            link.end_batch(cx, is_budget_exhausted);
        }
    }

    /// Warns if overloads add up. Catching up for a few seconds is no reason to write less.
    pub(crate) fn count_overloaded_interval(&mut self, cx: &mut Context) {
        let is_brief =
            self.overloads.allows(cx.now, cx.config.interval * 60 / BRIEF_OVERLOAD, BRIEF_OVERLOAD);
        if !is_brief && self.warnings.allows_once_a_minute(cx.now) {
            log_at!(
                cx.out,
                Warn,
                Replication,
                "overloaded: keys are changing faster than this node can fetch the changes or pass \
                 them on, so updates arrive late and intermediate values are skipped; have the \
                 members write less or, if the network can carry more, raise `send_budget` and \
                 `limits.transfer_datagrams`"
            );
        }
    }

    /// From now on, sends changes without waiting for the next batch.
    pub(crate) fn flush_at_once(&mut self) {
        self.flushes_at_once = true;
    }

    /// Starts announcing that this node is leaving.
    pub(crate) fn leave(&mut self, now: Instant, members: &mut Members) {
        self.flush_at_once();
        let status = members.own_record().status;
        members.set_own_status(status.with(MemberState::Left));
        if self.leave.is_none() {
            self.leave = Some(Leave::new(now));
        }
    }

    /// Whether enough peers have acknowledged the leave, out of the `listeners` that could.
    pub(crate) fn is_leave_confirmed(&self, listeners: usize) -> bool {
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
            broadcast.on_state_changed(cx, *peer);
        }
        let item = Item::Record(cx.me());
        broadcast.add_record(cx, cx.me());
        broadcast.flush(cx, &|_, _| Lag::default());
        let old = broadcast.links[0].peer;
        membership::report(cx, old, MemberState::Failed, None);
        broadcast.on_state_changed(cx, old);
        assert_eq!(broadcast.links.len(), 4);
        assert!(
            broadcast.links.iter().all(|link| link.peer != old && link.items().eq([item.clone()]))
        );
    }
}
