//! The link to one peer: rumors in flight, acks and retransmission.
//!
//! Rumors are acknowledged because anti-entropy alone would take seconds to repair a loss.
//!
//! A link is *eager* while it has room, and carries the changes themselves. It turns *lazy* when
//! its path is congested or its peer is behind, and then only announces them, as in Plumtree. The
//! peer fetches one copy of each, instead of getting one from every neighbor.
//!
//! Shared keys are announced one by one, so an import needs flow control. A peer that has enough to
//! pull pauses the announcements, like a closed window in TCP (RFC 9293, section 3.8.6.1).

use std::collections::VecDeque;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::congestion::{Flight, PathState};
use crate::protocol::context::{Context, Urgency};
use crate::protocol::logging::debug;
use crate::protocol::replication::broadcast::ids::RumorIds;
use crate::protocol::replication::broadcast::queue::{Due, Item, Queue};
use crate::protocol::wire::{Message, Rumor, SAFE_DATAGRAM, put_ack};

/// The maximum size of the rumors in flight. It keeps four neighbors within a socket's buffer.
const MAX_WINDOW: usize = 32 * SAFE_DATAGRAM;
/// The maximum number of rumors whose acks are recognized.
const MAX_SENT: usize = 128;
/// Acks go out immediately once this many are pending.
const ACKS: usize = 4;
/// This many consecutive timeouts suggest a broken link rather than random loss.
const BROKEN_AFTER: u32 = 3;
/// Beyond this many consecutive timeouts, the queued changes are left to anti-entropy.
const MAX_TIMEOUTS: u32 = 5;
/// A queue that hasn't drained for this long counts as a backlog. A neighbor that is falling behind
/// says so twice within this time.
const BACKLOG_AFTER: Duration = Duration::from_millis(500);
/// Shared keys get this long instead, because an import fills the queue without being overload.
const SHARED_BACKLOG_AFTER: Duration = Duration::from_secs(15);
/// How long an ack waits for the next batch, unless its rumor allows more. It doesn't shrink with
/// the interval, because hosts that are short of CPU time would then repeat rumors that weren't
/// lost.
const ACK_DELAY: Duration = Duration::from_millis(125);
/// After congestion, a direct link leaves its changes to the mesh for this long. Skipping
/// individual batches instead would leave gaps, which its peer would then fetch.
const PAUSE: Duration = Duration::from_secs(10);
/// The unit of [`Rumor::ack_tenths`].
const TENTH: Duration = Duration::from_millis(100);

/// Why this node has a link to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The peer gets every change.
    Neighbor,
    /// The peer gets only this node's own changes (see `direct`).
    Direct,
    /// The peer also gets every change that someone is waiting for (see `direct`).
    Relay,
}

/// Whether a node is falling behind, as it tells the peer at the other end of a link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lag {
    pub(crate) is_behind: bool,
    /// Whether it is behind on that peer's own map.
    pub(crate) is_behind_receiver: bool,
    /// Whether it has many of that peer's shared keys to pull, and needs no more announcements yet.
    pub(crate) is_pulling: bool,
}

/// A rumor that the neighbor hasn't acked yet.
#[derive(Debug)]
struct Sent {
    id: u16,
    at: Instant,
    size: usize,
    /// How long the neighbor may delay its ack.
    ack_delay: Duration,
    /// The rumors that were in flight, up to this one.
    flight: Flight,
    /// Emptied when the items are queued again. The rest is kept, because a late ack still measures
    /// the round trip.
    items: Vec<Item>,
    was_awaited: bool,
    /// Whether its ack, even a late one, is progress for a node that is leaving.
    is_part_of_handover: bool,
}

impl Sent {
    fn is_in_flight(&self) -> bool {
        !self.items.is_empty()
    }
}

/// A rumor from the neighbor that this node hasn't acked yet.
#[derive(Debug)]
struct Received {
    id: u16,
    at: Instant,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: PeerAddr,
    pub(super) role: Role,
    pub(super) queue: Queue,
    /// Whether someone is waiting for one of the queued changes.
    is_awaited: bool,
    leads_to_another_zone: bool,
    /// This node's batch period for maps. The neighbor's may be different.
    period: Duration,
    sent: VecDeque<Sent>,
    /// The size of the rumors in flight.
    in_flight: usize,
    last_sent: Instant,
    /// Whether the last rumor only announced its changes.
    is_lazy: bool,
    /// When a lazy link may announce changes again.
    next_announcement: Instant,
    /// The path's number of timeouts when the last rumor was acked or lost.
    timeouts: u32,
    unacked: Vec<Received>,
    /// When the first ack for `unacked` is due.
    ack_at: Option<Instant>,
    /// When batches started leaving changes behind in the queue.
    blocked_since: Option<Instant>,
    /// Whether those changes have included shared keys.
    is_blocked_by_shared: bool,
    /// What the neighbor has last said about itself, and until when that counts.
    lag: Lag,
    lag_until: Instant,
    /// Until this time, the neighbor's link counts as full.
    congested_until: Instant,
    /// When to continue an import, in case the neighbor's request to do so is lost.
    resume_at: Option<Instant>,
    /// Whether this node has asked the neighbor to pause an import.
    has_paused_neighbor: bool,
}

impl Link {
    pub(super) fn new(cx: &Context, peer: PeerAddr, role: Role, period: Duration) -> Self {
        Link {
            peer,
            role,
            queue: Queue::default(),
            is_awaited: false,
            leads_to_another_zone: cx.members.own_zone().is_some()
                && !cx.members.is_in_own_zone(peer),
            period,
            sent: VecDeque::new(),
            in_flight: 0,
            last_sent: cx.now,
            is_lazy: false,
            next_announcement: Instant::ZERO,
            timeouts: 0,
            unacked: Vec::new(),
            ack_at: None,
            blocked_since: None,
            is_blocked_by_shared: false,
            lag: Lag::default(),
            lag_until: cx.now,
            congested_until: Instant::ZERO,
            resume_at: None,
            has_paused_neighbor: false,
        }
    }

    /// Queues a change. The only news that the neighbor needs about itself is that it is suspected.
    pub(super) fn add(&mut self, cx: &Context, item: Item, urgency: Urgency) {
        let is_needed = match item {
            Item::Record(peer) if peer == self.peer => {
                cx.members.get(peer).is_some_and(|member| member.is_suspected())
            }
            Item::Record(_) | Item::Shared(_) => true,
            Item::Map(owner, _) => owner != self.peer,
        };
        // The mesh delivers the change anyway, so it isn't worth a place in a queue.
        let is_paused =
            self.role != Role::Neighbor && cx.path_state(self.peer).is_congested(cx.now - PAUSE);
        if !is_needed || is_paused {
            return;
        }
        self.queue.add(cx, item.clone());
        self.is_awaited |= urgency != Urgency::Routine;
        if let (Item::Map(owner, _), Urgency::Rare) = (item, urgency) {
            self.queue.mark_rare(owner);
        }
    }

    /// The changes that the neighbor has not acked.
    pub(super) fn items(&self) -> impl Iterator<Item = Item> + '_ {
        self.queue.items().chain(self.sent.iter().flat_map(|sent| sent.items.iter().cloned()))
    }

    /// Whether the last rumor got no ack.
    pub(super) fn has_missed_ack(&self) -> bool {
        self.timeouts > 0
    }

    pub(super) fn is_direct_to_zone(&self) -> bool {
        self.role == Role::Direct && self.leads_to_another_zone
    }

    /// Whether this is one of the few links between two zones, and it has stopped working.
    pub(super) fn is_broken_bridge(&self) -> bool {
        self.leads_to_another_zone && self.timeouts >= BROKEN_AFTER
    }

    /// Whether changes are being made faster than this neighbor receives them.
    pub(super) fn has_backlog(&self, now: Instant) -> bool {
        // Leftovers from one batch aren't a backlog if the next batch clears them.
        let shortest = if self.is_blocked_by_shared { SHARED_BACKLOG_AFTER } else { BACKLOG_AFTER };
        let timeout = shortest.max(self.period * 2);
        let is_blocked = self.blocked_since.is_some_and(|since| now - since >= timeout);
        let is_queue_stuck = is_blocked && self.queue.has_maps() && !self.has_missed_ack();
        is_queue_stuck || self.lag(now).is_behind
    }

    /// Whether the last batch went out whole, and the neighbor isn't behind.
    pub(super) fn keeps_up(&self, now: Instant) -> bool {
        self.blocked_since.is_none() && !self.lag(now).is_behind
    }

    /// What the neighbor says about itself.
    pub(super) fn lag(&self, now: Instant) -> Lag {
        if now < self.lag_until { self.lag } else { Lag::default() }
    }

    /// Whether someone is waiting for one of the queued changes to maps.
    pub(super) fn is_awaited(&self) -> bool {
        self.is_awaited && self.queue.has_maps()
    }

    /// Whether the window has room for another rumor.
    pub(super) fn is_open(&self, cx: &Context) -> bool {
        let has_id = self.sent.len() < MAX_SENT || !self.sent[0].is_in_flight();
        has_id && self.in_flight < cx.path_state(self.peer).outgoing.size().min(MAX_WINDOW)
    }

    /// The earliest time for changes to maps. A fetch takes a round trip, so a lazy link gains
    /// nothing by announcing them more often than that.
    pub(super) fn next_maps(&self) -> Instant {
        if self.queue.fills_a_rumor() { Instant::ZERO } else { self.next_announcement }
    }

    /// Sends the next rumor, and returns its size.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        ids: &mut RumorIds,
        due: Due,
        lag: Lag,
    ) -> usize {
        let now = cx.now;
        let path_state = cx.path_state(self.peer);
        let is_lazy = self.choose_laziness(cx, &path_state);
        if is_lazy {
            self.next_announcement = now + path_state.rtt() * 2;
            self.queue.skip_around(&mut cx.rng);
        }
        let ack_tenths = self.ack_tenths(path_state.outgoing.size());
        let batch = self.queue.take(cx, due, is_lazy);
        if self.is_direct_to_zone() {
            // A bulk write is left to the mesh, which sends far fewer copies.
            self.queue = Queue::default();
        }
        let was_awaited = self.is_awaited;
        self.is_awaited &= self.queue.has_maps();
        // A direct link needs acks only to notice congestion, which occasional rumors can't cause.
        if self.role != Role::Neighbor && now - self.last_sent >= BACKLOG_AFTER {
            return self.send_with_acks(cx, batch.rumor(), lag);
        }
        let id = ids.next();
        let size = self.send_with_acks(cx, Rumor { id, ack_tenths, ..batch.rumor() }, lag);
        if self.sent.len() == MAX_SENT {
            self.sent.pop_front();
        }
        self.in_flight += size;
        let oldest = self.sent.iter().find(|sent| sent.is_in_flight());
        let span = oldest.map_or(Duration::ZERO, |oldest| now - oldest.at);
        self.sent.push_back(Sent {
            id,
            at: now,
            size,
            ack_delay: ack_delay(ack_tenths),
            flight: Flight { bytes: self.in_flight, span },
            is_part_of_handover: batch.items.iter().any(|item| is_handed_over(cx, item)),
            items: batch.items,
            was_awaited,
        });
        debug_assert!(self.sent.len() <= MAX_SENT);
        size
    }

    /// Returns whether the next rumor only announces its changes.
    fn choose_laziness(&mut self, cx: &mut Context, path: &PathState) -> bool {
        let (is_lazy, decision) = if path.is_congested(cx.now) {
            (true, "lazy, because the path is congested")
        } else if cx.now < self.congested_until {
            (true, "lazy, because that member's link is full")
        } else if self.lag(cx.now).is_behind {
            (true, "lazy, because that member is behind")
        } else {
            (false, "eager again")
        };
        if is_lazy != self.is_lazy {
            self.is_lazy = is_lazy;
            debug!(
                cx,
                Replication,
                "the link to {} is {decision}: {path}",
                cx.members.label(self.peer)
            );
        }
        is_lazy
    }

    /// How long the neighbor may delay its ack of the next rumor. With a long batch period, the ack
    /// can ride on the neighbor's next batch, unless that would hold up records, loss recovery or
    /// the next rumor.
    ///
    /// Each rumor states this delay, because the two nodes may have different batch periods, and
    /// the one with the shorter period would mistake late acks for losses.
    fn ack_tenths(&self, window: usize) -> u8 {
        let is_urgent = self.queue.has_records()
            || self.is_awaited
            || self.has_missed_ack()
            || self.in_flight + SAFE_DATAGRAM >= window;
        // The pacer stretches a period by up to a quarter.
        let longest_gap = self.period * 5 / 4;
        if is_urgent || longest_gap <= ACK_DELAY {
            return 0;
        }
        longest_gap.as_millis().div_ceil(TENTH.as_millis()) as u8
    }

    /// Notes that a batch of maps was due, and whether the send budget is used up.
    pub(super) fn end_batch(&mut self, cx: &Context, is_budget_exhausted: bool) {
        // Changes that only wait for a lazy link's next announcement are no backlog.
        let is_blocked = is_budget_exhausted || (self.queue.has_maps() && !self.is_open(cx));
        self.is_blocked_by_shared =
            is_blocked && (self.is_blocked_by_shared || self.queue.has_shared());
        if !is_blocked {
            self.blocked_since = None;
        } else if self.blocked_since.is_none() {
            self.blocked_since = Some(cx.now);
        }
    }

    /// Sends the acks that can't wait for the next rumor any longer.
    pub(super) fn send_acks(&mut self, cx: &mut Context, lag: Lag) {
        let is_due = self.unacked.len() >= ACKS || self.ack_at.is_some_and(|due| due <= cx.now);
        let needs_reminder = lag.is_behind
            && self.role == Role::Neighbor
            && cx.now - self.last_sent >= BACKLOG_AFTER / 2;
        let wants_more = self.has_paused_neighbor && !lag.is_pulling;
        if is_due || needs_reminder || wants_more {
            self.send_with_acks(cx, Rumor::default(), lag);
        }
    }

    fn send_with_acks(&mut self, cx: &mut Context, rumor: Rumor<'_>, lag: Lag) -> usize {
        let mut acks = Vec::new();
        for received in self.unacked.drain(..) {
            put_ack(&mut acks, received.id, cx.now - received.at);
        }
        self.ack_at = None;
        self.last_sent = cx.now;
        let Lag { is_behind, is_behind_receiver, is_pulling } = lag;
        self.has_paused_neighbor = is_pulling;
        let is_congested = cx.now < cx.downlink_full_until;
        let rumor =
            Rumor { is_behind, is_behind_receiver, is_congested, is_pulling, acks: &acks, ..rumor };
        cx.send(&cx.path_to(self.peer), &Message::Rumor(rumor))
    }

    /// Processes the acks in a rumor from the neighbor, and schedules the ack for the rumor itself.
    pub(super) fn handle_rumor(&mut self, cx: &mut Context, rumor: &Rumor<'_>) {
        let now = cx.now;
        if rumor.id != 0 {
            self.unacked.push(Received { id: rumor.id, at: now });
            let due = now + ack_delay(rumor.ack_tenths);
            self.ack_at = Some(self.ack_at.map_or(due, |earlier| earlier.min(due)));
        }
        let Rumor { is_behind, is_behind_receiver, is_pulling, .. } = *rumor;
        self.lag = Lag { is_behind, is_behind_receiver, is_pulling };
        if is_behind {
            // A neighbor only repeats this when something wakes it, such as an answer.
            self.lag_until = now + BACKLOG_AFTER + cx.path_state(self.peer).min_rtt();
        }
        let cycle = || cx.path_state(self.peer).congestion_cycle();
        self.congested_until = if rumor.is_congested { now + cycle() } else { now };
        self.resume_at = is_pulling.then(|| now + cycle());
        self.queue.is_import_paused = is_pulling;
        for (id, delay) in rumor.acks().flatten() {
            self.handle_ack(cx, id, delay);
        }
    }

    /// Processes an ack that the neighbor held back for `delay`.
    fn handle_ack(&mut self, cx: &mut Context, id: u16, delay: Duration) {
        let now = cx.now;
        let Some(index) = self.sent.iter().position(|sent| sent.id == id) else { return };
        let Some(sent) = self.sent.remove(index) else { return };
        if sent.is_part_of_handover
            && let Some(leave_progress) = &mut cx.leave_progress
        {
            leave_progress.step(now);
        }
        let delays = cx.measure(self.peer, sent.at, delay);
        let path_state = cx.path_state_mut(self.peer);
        path_state.outgoing.adapt(now, sent.flight, delays);
        path_state.outgoing.limit_to(MAX_WINDOW);
        if sent.is_in_flight() {
            self.in_flight -= sent.size;
            path_state.answered_in_time(now);
            path_state.count_losses(0, 1);
            // A timeout may only be a stall. A rumor is lost once a later one has arrived too (RFC
            // 9002, section 6.1).
            self.sent.retain(|other| {
                let is_lost = !other.is_in_flight() && other.at < sent.at;
                if is_lost {
                    path_state.count_lost_rumor(now, other.flight);
                }
                !is_lost
            });
        }
        self.timeouts = 0;
    }

    pub(super) fn next_deadline(&self, cx: &Context) -> Option<Instant> {
        let in_flight = self.sent.iter().filter(|sent| sent.is_in_flight());
        let first = in_flight.min_by_key(|sent| sent.at + sent.ack_delay);
        let timeout_at =
            first.map(|sent| sent.at + cx.path_state(self.peer).timeout(sent.ack_delay, 0));
        [timeout_at, self.ack_at, self.resume_at].into_iter().flatten().min()
    }

    /// Queues changes again if their acks are overdue.
    pub(super) fn handle_deadline(&mut self, cx: &mut Context) {
        let now = cx.now;
        if self.resume_at.take_if(|at| *at <= now).is_some() {
            self.queue.is_import_paused = false;
        }
        // This runs in every step, and no timeout is shorter than that delay.
        if self.sent.front().is_none_or(|oldest| now - oldest.at < ACK_DELAY) {
            return;
        }
        debug_assert_eq!(
            self.in_flight,
            self.sent.iter().filter(|it| it.is_in_flight()).map(|it| it.size).sum::<usize>()
        );
        let before = cx.path_state(self.peer);
        for sent in &mut self.sent {
            let is_lost = sent.is_in_flight() && sent.at + before.timeout(sent.ack_delay, 0) <= now;
            if !is_lost {
                continue;
            }
            cx.stats.retries += 1;
            self.in_flight -= sent.size;
            self.is_awaited |= sent.was_awaited;
            for item in std::mem::take(&mut sent.items) {
                self.queue.add(cx, item);
            }
            let path_state = cx.path_state_mut(self.peer);
            path_state.on_timed_out(now, sent.at);
            self.timeouts = path_state.timeouts();
            if self.timeouts > MAX_TIMEOUTS {
                self.queue = Queue::default();
            }
            if cx.may_log_timeout(self.peer) {
                let is_last = self.timeouts > MAX_TIMEOUTS;
                debug!(
                    cx,
                    Replication,
                    "{} hasn't acked a rumor of {} bytes within {:.1?}, so its changes {}: {}",
                    cx.members.label(self.peer),
                    sent.size,
                    now - sent.at,
                    if is_last { "are left to comparisons" } else { "go out again" },
                    cx.path_state(self.peer)
                );
            }
        }
    }
}

/// Whether a change is among the data that this node passes on before it leaves.
fn is_handed_over(cx: &Context, item: &Item) -> bool {
    match item {
        Item::Record(_) => false,
        Item::Map(owner, _) => *owner == cx.me(),
        Item::Shared(key) => cx.leave_progress.as_ref().is_none_or(|it| it.covers(&cx.table, key)),
    }
}

/// The maximum time that an ack is delayed.
fn ack_delay(ack_tenths: u8) -> Duration {
    ACK_DELAY.max(TENTH * u32::from(ack_tenths))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues 500 records, and sends as many as the window allows. Returns the IDs of the rumors.
    fn fill(cx: &mut Context, link: &mut Link, ids: &mut RumorIds) -> Vec<u16> {
        let mut sent = Vec::new();
        while link.is_open(cx) {
            for peer in cx.members.alive() {
                link.add(cx, Item::Record(*peer), Urgency::Routine);
            }
            link.send(cx, ids, Due::ALL, Lag::default());
            sent.extend(link.sent.back().map(|sent| sent.id));
        }
        sent
    }

    fn link(cx: &Context, period_ms: u64) -> Link {
        Link::new(cx, cx.members.alive()[0], Role::Neighbor, Duration::from_millis(period_ms))
    }

    #[test]
    fn lost_record_is_repeated_promptly_despite_a_long_batch_period() {
        let cx = &mut Context::with_peers(2);
        let link = &mut link(cx, 1_000);
        let mut time_until_retry = |item| {
            link.add(cx, item, Urgency::Routine);
            link.send(cx, &mut RumorIds::after(0), Due::ALL, Lag::default());
            link.next_deadline(cx).unwrap() - cx.now
        };
        let owner = PeerAddr::LOWEST;
        assert_eq!(time_until_retry(Item::Map(owner, 0)).as_millis(), 1_500);
        assert_eq!(time_until_retry(Item::Record(owner)).as_millis(), 325);
    }

    #[test]
    fn window_opens_with_acks_and_closes_with_timeouts() {
        let cx = &mut Context::with_peers(500);
        let link = &mut link(cx, 100);
        let ids = &mut RumorIds::after(0);
        let acked = [(); 2].map(|()| {
            let sent = fill(cx, link, ids);
            for id in &sent {
                link.handle_ack(cx, *id, Duration::ZERO);
            }
            sent.len()
        });
        assert_eq!(acked, [5, 20]);
        let lost = [(); 6].map(|()| {
            let sent = fill(cx, link, ids);
            cx.now = link.next_deadline(cx).unwrap();
            link.handle_deadline(cx);
            sent.len()
        });
        assert_eq!(lost, [37, 37, 19, 10, 5, 3]);
        assert_eq!((link.items().count(), link.next_deadline(cx)), (0, None), "it has given up");
    }
}
