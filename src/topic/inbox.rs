//! The receiving side: turns the entries in the senders' maps into messages, once each and in
//! order.
//!
//! The entries of a map arrive in the order in which they were written, so most of the work is
//! already done. What remains is to hold messages back while an earlier one may still arrive, to
//! skip old and repeated ones, and to report gaps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{Name, PeerAddr};
use crate::protocol::context::departures::{COUNT_TTL, RETENTION};
use crate::protocol::context::symptoms::Symptom;
use crate::protocol::layer::{Maps, News};
use crate::protocol::state::{ServedMap, Status, ValueKind};
use crate::protocol::wire::Departure;
use crate::runtime::subscription::{Subscribers, Subscription};
use crate::stats::Refusal;
use crate::sync::Mutex;
use crate::topic::losses::{Losses, log_loss};
use crate::topic::outbox::Room;
use crate::topic::record::{Body, Record};
use crate::topic::{Delivery, TopicMessage};
use crate::value::{Key, MESSAGE_PREFIX};

/// How often to check whether the messages that hold others back have expired or are gone.
const RECHECK: Duration = Duration::from_secs(1);
/// A node that is in touch with its peers hears of a suspicion within this many intervals.
const REFUTATION_INTERVALS: u32 = 60;
/// The maximum number of streams to track. Beyond that, the least recently active are dropped.
const MAX_STREAMS: usize = 1 << 18;

#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// When this node began to listen, which is no earlier than its join. Whatever was published
    /// before is old.
    listening_since: Option<Instant>,
    /// This node's status at that time.
    first_status: Option<Status>,
    /// When a message was last skipped because of its age, if that has happened since then.
    relied_on_clock: Option<Instant>,
    streams: BTreeMap<(PeerAddr, u32), Position>,
    /// The address under which this node's own streams are filed.
    me: Option<PeerAddr>,
    /// The number of streams at which to drop those that have ended.
    prune_at: usize,
    /// Undelivered messages for each sender, ordered by generation and version.
    held: BTreeMap<PeerAddr, BTreeMap<(u64, u64), Received>>,
    next_recheck: Instant,
    losses: Losses,
    subscribers: BTreeMap<Key, Arc<Mutex<Subscribers<Delivery>>>>,
    /// The limits of each subscriber's queue.
    room: Room,
    is_stopped: bool,
}

/// This node's position in a stream.
#[derive(Debug, Default)]
struct Position {
    next_sequence: u64,
    /// The generation and version of the latest count that wasn't held back. Every message before
    /// it was old, or has been delivered or reported as a gap.
    counted: (u64, u64),
    /// Whether the stream has had a message that wasn't old. Later ones can't be old then, although
    /// they may seem so after this node's clock has stood still.
    is_current: bool,
    /// From this time on, no entry that this node has seen can arrive again.
    ends: Instant,
}

#[derive(Debug)]
struct Received {
    record: Record,
    sender: Name,
    is_old: bool,
    /// Whether the previous message in the stream is old.
    follows_old: bool,
    /// By this time, all earlier messages have expired.
    held_until: Instant,
}

impl Inbox {
    /// Creates an inbox that skips the messages that are already in the maps.
    pub(super) fn new(maps: &mut Maps<'_>) -> Inbox {
        let mut news = News::default();
        for (peer, _) in maps.members().iter() {
            news.changes.extend(maps.keys(peer, MESSAGE_PREFIX).into_iter().map(|key| (peer, key)));
        }
        let mut inbox = Inbox { room: Room::of_queue(&maps.config().limits), ..Inbox::default() };
        inbox.update(maps, &news);
        inbox
    }

    pub(super) fn subscribe(&mut self, topic: &Key) -> Subscription<Delivery> {
        self.subscribers.retain(|_, subscribers| !subscribers.lock().is_empty());
        let new = || Arc::new(Mutex::new(Subscribers::with_max_bytes(self.room.bytes)));
        let subscribers = self.subscribers.entry(topic.clone()).or_insert_with(new);
        if self.is_stopped {
            subscribers.lock().close();
        }
        Subscribers::subscribe(subscribers, (), self.room.slots)
    }

    pub(super) fn update(&mut self, maps: &mut Maps<'_>, news: &News) {
        self.follow_own_address(maps.members().me());
        let mut senders = Vec::new();
        for (sender, key) in news.changes.iter().filter(|(_, key)| key.starts_with(MESSAGE_PREFIX))
        {
            self.receive(maps, *sender, key);
            senders.push(*sender);
        }
        if self.next_recheck <= maps.now() {
            self.next_recheck = maps.now() + RECHECK;
            senders = self.held.keys().copied().collect();
        }
        senders.dedup();
        for sender in senders {
            self.release(maps, sender);
        }
        // This comes last, because the step that ends the join may still bring old messages.
        if maps.has_joined() {
            self.check_for_losses(maps, news);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let recheck = (!self.held.is_empty()).then_some(self.next_recheck);
        recheck.into_iter().chain(self.losses.next_deadline()).min()
    }

    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
        for subscribers in self.subscribers.values() {
            subscribers.lock().close();
        }
    }

    /// A node can only change its address before it meets a peer, so all streams are its own then.
    fn follow_own_address(&mut self, me: PeerAddr) {
        if self.me.replace(me).is_some_and(|old| old != me) {
            for ((_, stream), position) in std::mem::take(&mut self.streams) {
                self.streams.insert((me, stream), position);
            }
        }
    }

    /// Starts listening if this node has just joined, and reports losses that leave no gap.
    fn check_for_losses(&mut self, maps: &mut Maps<'_>, news: &News) {
        let since = *self.listening_since.get_or_insert(maps.now());
        let has_all = |&Departure { peer, generation, version, .. }: &Departure| {
            counted(&self.streams, peer, generation) >= version
        };
        let has_lost = self.losses.update(maps, since, has_all);

        // A clock that stands still, as in a paused virtual machine, makes new messages look old.
        // The only sign of it is that the other members have suspected this node, which it
        // learns soon after it is back in touch. If they have forgotten it, there is nothing to
        // refute.
        let status = maps.members().own_record().status;
        let was_suspected = *self.first_status.get_or_insert(status) != status
            || news.reported_failed > Some(since);
        let soon = RETENTION.max(maps.config().interval * REFUTATION_INTERVALS);
        let relied = self.relied_on_clock.take_if(|_| was_suspected);
        let may_have_misjudged = relied.is_some_and(|time| maps.now() - time < soon);
        if may_have_misjudged {
            log_loss(maps, format_args!("this node was suspected, and its clock may have stopped"));
        }
        if has_lost || may_have_misjudged {
            self.report_loss(maps);
        }
    }

    /// Tells every subscriber, because the topic of a lost message is lost with it.
    fn report_loss(&self, maps: &mut Maps<'_>) {
        maps.stats().message_losses += 1;
        for subscribers in self.subscribers.values() {
            subscribers.lock().publish(&Delivery::Missed { count: None });
        }
    }

    /// Takes the record under a key, unless it has just been removed.
    fn receive(&mut self, maps: &mut Maps<'_>, sender: PeerAddr, key: &str) {
        let Some((entry, value)) = maps.read(sender, key) else { return };
        let (Ok(record), Some(deadline)) = (Record::decode(value.as_msgpack()), entry.deadline)
        else {
            return maps.refuse(Refusal::Malformed, sender);
        };
        let Some(record) = record else { return };
        let place = (generation_of(maps, sender), entry.version);
        self.losses.note_arrival(maps.now(), sender, place.0);
        self.prune(maps.now());
        let position = self.streams.entry((sender, record.stream)).or_default();
        position.ends = maps.now() + COUNT_TTL * 2;
        // A TTL is sent as the time remaining, so it gives us the age without a wall clock.
        let (ttl, gap) = match &record.body {
            Some(body) => (RETENTION, Duration::from_millis(body.gap_ms.into())),
            None => (COUNT_TTL, Duration::ZERO),
        };
        let was_old = |earlier: Duration| {
            let predates = |since| deadline < since + ttl + earlier;
            !position.is_current && self.listening_since.is_none_or(predates)
        };
        let is_old = was_old(Duration::ZERO);
        let follows_old = was_old(gap);
        let skips_unseen = follows_old && record.sequence > position.next_sequence;
        if skips_unseen && self.listening_since.is_some() {
            self.relied_on_clock = Some(maps.now());
        }
        let name = maps.members().name(sender);
        let held_until = maps.now() + RETENTION;
        let received = Received { record, sender: name, is_old, follows_old, held_until };
        self.held.entry(sender).or_default().insert(place, received);
    }

    /// Delivers a sender's messages, up to the first one that may still arrive.
    fn release(&mut self, maps: &mut Maps<'_>, sender: PeerAddr) {
        let Some(mut held) = self.held.remove(&sender) else { return };
        let barrier = self.complete_up_to(maps, sender);
        let capacity = maps.config().limits.keys;
        while let Some((place, first)) = held.first_key_value() {
            let has_to_wait =
                barrier.is_some_and(|barrier| barrier < *place) && maps.now() < first.held_until;
            if has_to_wait && held.len() <= capacity {
                self.held.insert(sender, held);
                return;
            }
            if let Some((place, received)) = held.pop_first() {
                self.deliver(maps, sender, place, received);
            }
        }
    }

    /// The generation and version beyond which a sender's messages may still arrive. It falls back
    /// when the map is transferred again, because the copy then forgets what it was missing.
    /// Messages from before this node began to listen aren't worth waiting for.
    fn complete_up_to(&self, maps: &Maps<'_>, sender: PeerAddr) -> Option<(u64, u64)> {
        self.listening_since?;
        let ServedMap { progress, map, .. } = maps.members().map_to_serve(sender)?;
        let counted = counted(&self.streams, sender, progress.generation);
        let mut awaited = map.awaited_values().by_age(ValueKind::Transient, counted);
        let first = awaited.find(|(_, it)| it.entry.deadline > Some(maps.now()));
        let reached = map.omitted().missing_after.unwrap_or(progress.max_version);
        let version = first.map_or(reached, |(_, it)| it.entry.version.min(reached));
        Some((progress.generation, version))
    }

    fn deliver(
        &mut self,
        maps: &mut Maps<'_>,
        peer: PeerAddr,
        place: (u64, u64),
        received: Received,
    ) {
        let Received { record, sender, is_old, follows_old, .. } = received;
        let position = self.streams.entry((peer, record.stream)).or_default();
        if record.body.is_none() && place.1 > 0 {
            position.counted = position.counted.max(place);
        }
        // A map may be transferred again.
        let Some(skipped) = record.sequence.checked_sub(position.next_sequence) else { return };
        position.next_sequence = match record.body {
            Some(_) => record.sequence.saturating_add(1),
            None => record.sequence,
        };
        position.is_current |= !is_old;
        if skipped > 0 && !follows_old {
            log_loss(maps, format_args!("{skipped} from {sender} expired before they got here"));
            self.report_loss(maps);
        }
        let Some(Body { topic, payload, .. }) = record.body else { return };
        if is_old {
            if self.listening_since.is_some() {
                self.relied_on_clock = Some(maps.now());
            }
            return;
        }
        maps.stats().messages_received += 1;
        if let Some((name, subscribers)) = self.subscribers.get_key_value(&topic) {
            let message = TopicMessage { topic, peer, name: sender, value: payload };
            let mut subscribers = subscribers.lock();
            subscribers.publish(&Delivery::Message(message));
            if let Some(overflow) = subscribers.take_overflow() {
                maps.stats().message_losses += 1;
                let text = format_args!("a subscriber to {name:?} is losing messages: {overflow}");
                maps.log(Symptom::MessageOverflow, text);
            }
        }
    }

    /// Drops finished streams whenever the number of streams has doubled.
    fn prune(&mut self, now: Instant) {
        if self.streams.len() < self.prune_at {
            return;
        }
        let mut cutoff = now;
        if self.streams.len() >= MAX_STREAMS {
            let mut ends: Vec<Instant> = self.streams.values().map(|it| it.ends).collect();
            let (_, median, _) = ends.select_nth_unstable(MAX_STREAMS / 2);
            cutoff = cutoff.max(*median);
        }
        self.streams.retain(|_, position| position.ends > cutoff);
        self.prune_at = (self.streams.len() * 2).clamp(64, MAX_STREAMS);
    }
}

fn generation_of(maps: &Maps<'_>, member: PeerAddr) -> u64 {
    maps.members().map_to_serve(member).map_or(0, |served| served.progress.generation)
}

/// The version up to which the messages of a sender's generation are accounted for.
fn counted(
    streams: &BTreeMap<(PeerAddr, u32), Position>,
    sender: PeerAddr,
    generation: u64,
) -> u64 {
    let counts = streams.range((sender, 0)..=(sender, u32::MAX)).map(|(_, it)| it.counted);
    counts.filter(|(of, _)| *of == generation).map(|(_, version)| version).max().unwrap_or(0)
}
