//! The link to one neighbour: rumors in flight, acks, and the repair of losses.

use std::collections::VecDeque;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::broadcast::queue::{Item, Queue};
use crate::protocol::context::Context;
use crate::protocol::path::RoundTrip;
use crate::protocol::wire::{Message, Rumor, put_ack};

/// The most rumors in flight. Each time-out in a row halves it.
const WINDOW: usize = 32;
/// This many rumors are acked at once. It is also the window before the first ack, because the
/// address may be that of a victim.
const ACKS: usize = 4;
/// This many timeouts in a row are more than random loss.
const BROKEN_AFTER: u32 = 3;
/// After this many time-outs in a row, the waiting changes are left to anti-entropy.
const MAX_TIMEOUTS: u32 = 5;
/// A queue that has not been empty for this time is a backlog. A neighbour that is behind says so
/// twice in this time.
const BACKLOG_AFTER: Duration = Duration::from_millis(500);
/// How long an ack waits for the next batch, unless its rumor allows more. It doesn't shrink with
/// the interval, because hosts that are short of CPU time would then repeat rumors that weren't
/// lost.
const ACK_DELAY: Duration = Duration::from_millis(125);
/// The unit of [`Rumor::ack_tenths`].
const TENTH: Duration = Duration::from_millis(100);

/// A rumor that is not acked.
#[derive(Debug)]
struct Sent {
    id: u16,
    at: Instant,
    /// The start of the timeout. It is after `at` if the ack may wait for longer than usual.
    timed_from: Instant,
    /// Empty once they are queued again. A late ack still measures the round trip.
    items: Vec<Item>,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: Peer,
    pub(super) queue: Queue,
    leads_to_another_zone: bool,
    /// The batch period of this node's maps. The neighbor may have another one.
    period: Duration,
    round_trip: RoundTrip,
    sent: VecDeque<Sent>,
    last_sent: Instant,
    /// The number of time-outs since the last ack.
    timeouts: u32,
    /// The last ack or time-out. The loss of an earlier rumor is no further time-out.
    last_outcome: Instant,
    window: usize,
    /// The rumors of the neighbour that are not acked yet, with the times of their arrival.
    unacked: Vec<(u16, Instant)>,
    /// The time at which the first of their acks is due.
    ack_at: Option<Instant>,
    /// The first batch in a row that left changes in the queue.
    blocked_since: Option<Instant>,
    /// The time until which the neighbour counts as behind.
    behind_until: Instant,
}

impl Link {
    pub(super) fn new(cx: &Context, peer: Peer, period: Duration) -> Self {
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
            behind_until: cx.now,
        }
    }

    /// Queues a change. Of its own changes, the neighbour needs only the report that it has failed.
    pub(super) fn add(&mut self, cx: &Context, item: Item) {
        let is_needed = match item {
            Item::Record(peer) if peer == self.peer => {
                cx.members.get(peer).is_some_and(|member| member.is_suspected())
            }
            Item::Record(_) => true,
            Item::Map(owner, _) => owner != self.peer,
        };
        if is_needed {
            self.queue.add(item);
        }
    }

    /// The changes that the neighbour has not acked.
    pub(super) fn items(&self) -> impl Iterator<Item = Item> + '_ {
        self.queue.items().chain(self.sent.iter().flat_map(|sent| sent.items.iter().copied()))
    }

    /// Whether the last rumor got no ack.
    pub(super) fn is_silent(&self) -> bool {
        self.timeouts > 0
    }

    /// Whether this is one of the few links between two zones, and it has stopped working.
    pub(super) fn is_broken_bridge(&self) -> bool {
        self.leads_to_another_zone && self.timeouts >= BROKEN_AFTER
    }

    /// Whether changes are made faster than this neighbour gets them.
    pub(super) fn has_backlog(&self, now: Instant) -> bool {
        // What one batch leaves behind is no backlog if the next one takes it.
        let patience = BACKLOG_AFTER.max(self.period * 2);
        let is_blocked = self.blocked_since.is_some_and(|since| now - since >= patience);
        is_blocked && self.queue.maps() > 0 && !self.is_silent() || now < self.behind_until
    }

    /// Whether the window has room for another rumor.
    pub(super) fn is_open(&self) -> bool {
        self.in_flight().count() < self.window
    }

    fn in_flight(&self) -> impl Iterator<Item = &Sent> {
        self.sent.iter().filter(|sent| !sent.items.is_empty())
    }

    /// Sends the next rumor, and returns its size.
    pub(super) fn send(&mut self, cx: &mut Context, head: Rumor<'_>, with_maps: bool) -> usize {
        let Rumor { id, is_behind, .. } = head;
        let ack_tenths = self.ack_tenths();
        let batch = self.queue.take(cx, with_maps);
        let size = self.send_with_acks(cx, Rumor { id, is_behind, ack_tenths, ..batch.rumor() });
        if self.sent.len() == WINDOW {
            // The window is open, so the oldest one has timed out.
            self.sent.pop_front();
        }
        let timed_from = cx.now + (ack_delay(ack_tenths) - ACK_DELAY);
        self.sent.push_back(Sent { id, at: cx.now, timed_from, items: batch.items });
        size
    }

    /// How long the ack of the next rumor may wait. With a long batch period it may wait for a
    /// batch of the neighbor, unless that would hold up records or the repair of a loss.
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
    pub(super) fn end_batch(&mut self, now: Instant, is_exhausted: bool) {
        let is_blocked = is_exhausted || self.queue.maps() > 0;
        self.blocked_since = self.blocked_since.or(Some(now)).filter(|_| is_blocked);
    }

    /// Sends the acks that no rumor has taken along in time.
    pub(super) fn send_acks(&mut self, cx: &mut Context, is_behind: bool) {
        let is_due = self.unacked.len() >= ACKS || self.ack_at.is_some_and(|due| due <= cx.now);
        if is_due || is_behind && cx.now - self.last_sent >= BACKLOG_AFTER / 2 {
            self.send_with_acks(cx, Rumor { is_behind, ..Rumor::default() });
        }
    }

    fn send_with_acks(&mut self, cx: &mut Context, rumor: Rumor<'_>) -> usize {
        let mut acks = Vec::new();
        self.unacked.drain(..).for_each(|(id, at)| put_ack(&mut acks, id, cx.now - at));
        self.ack_at = None;
        self.last_sent = cx.now;
        cx.send(&cx.path_to(self.peer), &Message::Rumor(Rumor { acks: &acks, ..rumor }))
    }

    /// Takes the acks in a rumor of the neighbour, and notes that it needs one itself.
    pub(super) fn handle_rumor(&mut self, cx: &mut Context, rumor: &Rumor<'_>) {
        if rumor.id != 0 {
            self.unacked.push((rumor.id, cx.now));
            let due = cx.now + ack_delay(rumor.ack_tenths);
            self.ack_at = Some(self.ack_at.map_or(due, |earlier| earlier.min(due)));
        }
        self.behind_until = cx.now + BACKLOG_AFTER * u32::from(rumor.is_behind);
        for (id, delay) in rumor.acks().flatten() {
            let index = self.sent.iter().position(|sent| sent.id == id);
            let Some(sent) = index.and_then(|index| self.sent.remove(index)) else { continue };
            let sample = (cx.now - sent.at).saturating_sub(delay);
            self.round_trip.sample(cx.now, sample);
            cx.note_round_trip(self.peer, sample);
            (self.timeouts, self.window, self.last_outcome) = (0, WINDOW, cx.now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let first = self.in_flight().map(|sent| sent.timed_from).min();
        first.map(|from| from + self.timeout()).into_iter().chain(self.ack_at).min()
    }

    /// Queues the changes again whose acks are overdue.
    pub(super) fn handle_deadline(&mut self, cx: &mut Context) {
        let now = cx.now;
        let timeout = self.timeout();
        let is_lost = |sent: &&mut Sent| !sent.items.is_empty() && sent.timed_from + timeout <= now;
        for sent in self.sent.iter_mut().filter(is_lost) {
            cx.stats.retries += 1;
            std::mem::take(&mut sent.items).into_iter().for_each(|item| self.queue.add(item));
            if sent.at >= self.last_outcome {
                self.timeouts = (self.timeouts + 1).min(MAX_TIMEOUTS + 1);
                (self.window, self.last_outcome) = (self.window.div_ceil(2), now);
            }
            if self.timeouts > MAX_TIMEOUTS {
                self.queue = Queue::default();
            }
        }
    }

    /// A single timeout is usually a random loss, so the backoff begins with the second.
    fn timeout(&self) -> Duration {
        let backoff = 1 << self.timeouts.saturating_sub(1).min(3);
        (self.round_trip.timeout() + ACK_DELAY) * backoff
    }
}

/// The longest time for which the ack of a rumor waits.
fn ack_delay(ack_tenths: u8) -> Duration {
    ACK_DELAY.max(TENTH * u32::from(ack_tenths))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues 500 records, and sends as many as the window allows. Returns the number of rumors.
    fn fill(cx: &mut Context, link: &mut Link) -> usize {
        let send = |id: &u16| {
            cx.members.alive().iter().for_each(|peer| link.add(cx, Item::Record(*peer)));
            link.is_open() && link.send(cx, Rumor { id: *id, ..Rumor::default() }, true) > 0
        };
        (1..100).take_while(send).count()
    }

    #[test]
    fn lost_record_is_repeated_promptly_despite_a_long_batch_period() {
        let cx = &mut Context::with_peers(2);
        let link = &mut Link::new(cx, cx.members.alive()[0], Duration::from_secs(1));
        link.window = WINDOW;
        let mut time_until_retry = |item| {
            link.add(cx, item);
            link.send(cx, Rumor::default(), true);
            link.next_deadline().unwrap() - cx.now
        };
        let owner = Peer::LOWEST;
        assert_eq!(time_until_retry(Item::Map(owner, 0)).as_millis(), 1_500);
        assert_eq!(time_until_retry(Item::Record(owner)).as_millis(), 325);
    }

    #[test]
    fn window_opens_with_an_ack_and_closes_with_time_outs() {
        let cx = &mut Context::with_peers(500);
        let link = &mut Link::new(cx, cx.members.alive()[0], Duration::from_millis(100));
        assert_eq!(fill(cx, link), 4);
        link.handle_rumor(cx, &Rumor { acks: &[1, 0, 2, 0, 3, 0, 4, 0], ..Rumor::default() });
        let rumors = [(); 6].map(|()| {
            let rumors = fill(cx, link);
            cx.now = link.next_deadline().unwrap();
            link.handle_deadline(cx);
            rumors
        });
        assert_eq!(rumors, [32, 16, 8, 4, 2, 1]);
        assert_eq!((link.items().count(), link.next_deadline()), (0, None), "it has given up");
    }
}
