//! The link to one neighbor: rumors in flight, acks and retransmission.

use std::collections::VecDeque;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::broadcast::queue::{Due, Item, Queue};
use crate::protocol::context::Context;
use crate::protocol::path::RoundTrip;
use crate::protocol::state::Members;
use crate::protocol::wire::{Message, Rumor, put_ack};
use crate::stats::Stats;

/// The maximum number of rumors in flight. Each consecutive timeout halves the window.
const WINDOW: usize = 32;
/// Acks go out immediately once this many are pending. This is also the window until the first ack,
/// because the neighbor's address could be forged to point at a victim.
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
/// The unit of [`Rumor::ack_tenths`].
const TENTH: Duration = Duration::from_millis(100);

/// A rumor that the neighbor hasn't acked yet.
#[derive(Debug)]
struct Sent {
    id: u16,
    at: Instant,
    /// When the timeout starts. This is later than `at` if the rumor allowed a longer ack delay.
    timed_from: Instant,
    /// Emptied when the items are queued again. The rest is kept, because a late ack still measures
    /// the round trip.
    items: Vec<Item>,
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
    pub(super) queue: Queue,
    leads_to_another_zone: bool,
    /// This node's batch period for maps. The neighbor's may be different.
    period: Duration,
    round_trip: RoundTrip,
    sent: VecDeque<Sent>,
    last_sent: Instant,
    /// The number of timeouts since the last ack.
    timeouts: u32,
    /// The time of the last ack or timeout. Losing a rumor sent before then doesn't count as
    /// another timeout.
    last_outcome: Instant,
    window: usize,
    unacked: Vec<Received>,
    /// When the first ack for `unacked` is due.
    ack_at: Option<Instant>,
    /// When batches started leaving changes behind in the queue.
    blocked_since: Option<Instant>,
    /// Whether those changes have included shared keys.
    is_blocked_by_shared: bool,
    /// The time until which the neighbor counts as behind.
    behind_until: Instant,
}

impl Link {
    pub(super) fn new(cx: &Context, peer: PeerAddr, period: Duration) -> Self {
        Link {
            peer,
            queue: Queue::default(),
            leads_to_another_zone: cx.members.own_zone().is_some() && !cx.members.is_near(peer),
            period,
            round_trip: cx.round_trip,
            sent: VecDeque::new(),
            last_sent: cx.now,
            timeouts: 0,
            last_outcome: cx.now,
            window: ACKS,
            unacked: Vec::new(),
            ack_at: None,
            blocked_since: None,
            is_blocked_by_shared: false,
            behind_until: cx.now,
        }
    }

    /// Queues a change. The only news that the neighbor needs about itself is that it is suspected.
    pub(super) fn add(&mut self, members: &Members, item: Item) {
        let is_needed = match item {
            Item::Record(peer) if peer == self.peer => {
                members.get(peer).is_some_and(|member| member.is_suspected())
            }
            Item::Record(_) | Item::Shared(_) => true,
            Item::Map(owner, _) => owner != self.peer,
        };
        if is_needed {
            self.queue.add(item);
        }
    }

    /// The changes that the neighbor has not acked.
    pub(super) fn items(&self) -> impl Iterator<Item = Item> + '_ {
        self.queue.items().chain(self.sent.iter().flat_map(|sent| sent.items.iter().cloned()))
    }

    /// Whether the last rumor got no ack.
    pub(super) fn is_silent(&self) -> bool {
        self.timeouts > 0
    }

    /// Whether this is one of the few links between two zones, and it has stopped working.
    pub(super) fn is_broken_bridge(&self) -> bool {
        self.leads_to_another_zone && self.timeouts >= BROKEN_AFTER
    }

    /// Whether changes are being made faster than this neighbor receives them.
    pub(super) fn has_backlog(&self, now: Instant) -> bool {
        // Leftovers from one batch aren't a backlog if the next batch clears them.
        let shortest = if self.is_blocked_by_shared { SHARED_BACKLOG_AFTER } else { BACKLOG_AFTER };
        let patience = shortest.max(self.period * 2);
        let is_blocked = self.blocked_since.is_some_and(|since| now - since >= patience);
        let is_queue_stuck = is_blocked && self.queue.has_maps() && !self.is_silent();
        let is_neighbor_behind = now < self.behind_until;
        is_queue_stuck || is_neighbor_behind
    }

    /// Whether the window has room for another rumor.
    pub(super) fn is_open(&self) -> bool {
        self.in_flight().count() < self.window
    }

    fn in_flight(&self) -> impl Iterator<Item = &Sent> {
        self.sent.iter().filter(|sent| sent.is_in_flight())
    }

    /// Sends the next rumor, and returns its size.
    pub(super) fn send(&mut self, cx: &mut Context, id: u16, due: Due, is_behind: bool) -> usize {
        let ack_tenths = self.ack_tenths();
        let batch = self.queue.take(cx, due);
        let size = self.send_with_acks(cx, Rumor { id, is_behind, ack_tenths, ..batch.rumor() });
        if self.sent.len() == WINDOW {
            // The window is open, so the oldest one has timed out.
            self.sent.pop_front();
        }
        let timed_from = cx.now + (ack_delay(ack_tenths) - ACK_DELAY);
        let items = batch.items;
        let is_part_of_handover = items.iter().any(|item| is_handed_over(cx, item));
        self.sent.push_back(Sent { id, at: cx.now, timed_from, items, is_part_of_handover });
        size
    }

    /// How long the neighbor may delay its ack of the next rumor. With a long batch period, the ack
    /// can ride on the neighbor's next batch, unless that would hold up records or loss recovery.
    fn ack_tenths(&self) -> u8 {
        let is_urgent = self.queue.has_records() || self.window < WINDOW;
        // The pacer stretches a period by up to a quarter.
        let longest_gap = self.period * 5 / 4;
        if is_urgent || longest_gap <= ACK_DELAY {
            return 0;
        }
        longest_gap.as_millis().div_ceil(TENTH.as_millis()) as u8
    }

    /// Notes that a batch of maps was due, and whether the send budget is used up.
    pub(super) fn end_batch(&mut self, now: Instant, is_budget_exhausted: bool) {
        let is_blocked = is_budget_exhausted || self.queue.has_maps();
        self.is_blocked_by_shared =
            is_blocked && (self.is_blocked_by_shared || self.queue.has_shared());
        if !is_blocked {
            self.blocked_since = None;
        } else if self.blocked_since.is_none() {
            self.blocked_since = Some(now);
        }
    }

    /// Sends the acks that can't wait for the next rumor any longer.
    pub(super) fn send_acks(&mut self, cx: &mut Context, is_behind: bool) {
        let is_due = self.unacked.len() >= ACKS || self.ack_at.is_some_and(|due| due <= cx.now);
        let needs_reminder = is_behind && cx.now - self.last_sent >= BACKLOG_AFTER / 2;
        if is_due || needs_reminder {
            self.send_with_acks(cx, Rumor { is_behind, ..Rumor::default() });
        }
    }

    fn send_with_acks(&mut self, cx: &mut Context, rumor: Rumor<'_>) -> usize {
        let mut acks = Vec::new();
        for received in self.unacked.drain(..) {
            put_ack(&mut acks, received.id, cx.now - received.at);
        }
        self.ack_at = None;
        self.last_sent = cx.now;
        cx.send(&cx.path_to(self.peer), &Message::Rumor(Rumor { acks: &acks, ..rumor }))
    }

    /// Processes the acks in a rumor from the neighbor, and schedules the ack for the rumor itself.
    pub(super) fn handle_rumor(&mut self, cx: &mut Context, rumor: &Rumor<'_>) {
        let now = cx.now;
        if rumor.id != 0 {
            self.unacked.push(Received { id: rumor.id, at: now });
            let due = now + ack_delay(rumor.ack_tenths);
            self.ack_at = Some(self.ack_at.map_or(due, |earlier| earlier.min(due)));
        }
        self.behind_until = if rumor.is_behind { now + BACKLOG_AFTER } else { now };
        for (id, delay) in rumor.acks().flatten() {
            if let Some(headway) = &mut cx.headway
                && self.sent.iter().any(|sent| sent.id == id && sent.is_part_of_handover)
            {
                headway.step(now);
            }
            if let Some(round_trip) = self.handle_ack(now, id, delay) {
                cx.note_round_trip(self.peer, round_trip);
            }
        }
    }

    /// Processes an ack that the neighbor held back for `delay`. Returns the round trip, or `None`
    /// if the ID is unknown.
    fn handle_ack(&mut self, now: Instant, id: u16, delay: Duration) -> Option<Duration> {
        let index = self.sent.iter().position(|sent| sent.id == id)?;
        let sent = self.sent.remove(index)?;
        let round_trip = (now - sent.at).saturating_sub(delay);
        self.round_trip.sample(now, round_trip);
        self.timeouts = 0;
        self.window = WINDOW;
        self.last_outcome = now;
        Some(round_trip)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let oldest = self.in_flight().map(|sent| sent.timed_from).min();
        let timeout_at = oldest.map(|from| from + self.timeout());
        [timeout_at, self.ack_at].into_iter().flatten().min()
    }

    /// Queues changes again if their acks are overdue.
    pub(super) fn handle_deadline(&mut self, now: Instant, stats: &mut Stats) {
        let timeout = self.timeout();
        for sent in &mut self.sent {
            let is_lost = sent.is_in_flight() && sent.timed_from + timeout <= now;
            if !is_lost {
                continue;
            }
            stats.retries += 1;
            for item in std::mem::take(&mut sent.items) {
                self.queue.add(item);
            }
            if sent.at >= self.last_outcome {
                self.timeouts = (self.timeouts + 1).min(MAX_TIMEOUTS + 1);
                self.window = self.window.div_ceil(2);
                self.last_outcome = now;
            }
            if self.timeouts > MAX_TIMEOUTS {
                self.queue = Queue::default();
            }
        }
    }

    /// A single timeout is usually a random loss, so the backoff begins with the second.
    fn timeout(&self) -> Duration {
        let doublings = self.timeouts.saturating_sub(1).min(3);
        (self.round_trip.timeout() + ACK_DELAY) * 2_u32.pow(doublings)
    }
}

/// Whether a change is among the data that this node passes on before it leaves.
fn is_handed_over(cx: &Context, item: &Item) -> bool {
    match item {
        Item::Record(_) => false,
        Item::Map(owner, _) => *owner == cx.me(),
        Item::Shared(key) => cx.headway.as_ref().is_none_or(|it| it.covers(&cx.table, key)),
    }
}

/// The maximum time that an ack is delayed.
fn ack_delay(ack_tenths: u8) -> Duration {
    ACK_DELAY.max(TENTH * u32::from(ack_tenths))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues 500 records, and sends as many as the window allows. Returns the number of rumors.
    fn fill(cx: &mut Context, link: &mut Link) -> usize {
        let send = |id: &u16| {
            for peer in cx.members.alive() {
                link.add(&cx.members, Item::Record(*peer));
            }
            link.is_open() && link.send(cx, *id, Due::ALL, false) > 0
        };
        (1..100).take_while(send).count()
    }

    #[test]
    fn lost_record_is_repeated_promptly_despite_a_long_batch_period() {
        let cx = &mut Context::with_peers(2);
        let link = &mut Link::new(cx, cx.members.alive()[0], Duration::from_secs(1));
        link.window = WINDOW;
        let mut time_until_retry = |item| {
            link.add(&cx.members, item);
            link.send(cx, 0, Due::ALL, false);
            link.next_deadline().unwrap() - cx.now
        };
        let owner = PeerAddr::LOWEST;
        assert_eq!(time_until_retry(Item::Map(owner, 0)).as_millis(), 1_500);
        assert_eq!(time_until_retry(Item::Record(owner)).as_millis(), 325);
    }

    #[test]
    fn window_opens_with_an_ack_and_closes_with_timeouts() {
        let cx = &mut Context::with_peers(500);
        let link = &mut Link::new(cx, cx.members.alive()[0], Duration::from_millis(100));
        assert_eq!(fill(cx, link), 4);
        link.handle_rumor(cx, &Rumor { acks: &[1, 0, 2, 0, 3, 0, 4, 0], ..Rumor::default() });
        let rumors = [(); 6].map(|()| {
            let rumors = fill(cx, link);
            cx.now = link.next_deadline().unwrap();
            link.handle_deadline(cx.now, &mut cx.stats);
            rumors
        });
        assert_eq!(rumors, [32, 16, 8, 4, 2, 1]);
        assert_eq!((link.items().count(), link.next_deadline()), (0, None), "it has given up");
    }
}
