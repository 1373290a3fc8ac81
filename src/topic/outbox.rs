//! The sending side: messages stay in numbered slots of this node's map until they expire, or
//! until newer ones need their room. A subscriber that still lacks one then sees a gap.
//!
//! Slots are reused, so the map stops growing at the number of messages that are retained at once.
//!
//! Keeping every message for its full TTL would amount to a quota, and a publisher that had used it
//! up would stall until the oldest expired. The price is that a busy publisher's messages are
//! retained for less time.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use crate::config::Limits;
use crate::error::Error;
use crate::instant::Instant;
use crate::protocol::context::departures::{COUNT_TTL, RETENTION};
use crate::protocol::context::symptoms::{LONG_WAIT, Symptom};
use crate::protocol::layer::Maps;
use crate::protocol::state::Entry;
use crate::topic::backlog::{self, Backlog};
use crate::topic::record::{Body, Record};
use crate::value::{COUNT_KEY, Key, MESSAGE_PREFIX, Value};

/// Messages may use a map's limits divided by this number.
const PARTS_OF_A_MAP: usize = 4;
/// No message makes way before this time. Pacing sees to that, unless few messages fill the room.
const MIN_RETENTION: Duration = Duration::from_secs(3);
/// The least time that a message is given to reach everyone before its sender leaves.
const SPREADING_TIME: Duration = Duration::from_millis(500);
/// On a slow network, a message also gets this many round trips.
const SPREADING_ROUND_TRIPS: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    stream: u32,
    /// The number of messages so far.
    count: u64,
    last_published: Instant,
    count_written: Instant,
    /// The messages that haven't expired, oldest first.
    retained: VecDeque<Retained>,
    retained_bytes: usize,
    retained_cost: Duration,
    free_slots: BTreeSet<usize>,
    backlog: Backlog,
    /// Whether the last attempt to publish was told to wait.
    is_throttled: bool,
    spread_by: Instant,
}

#[derive(Debug)]
struct Retained {
    published: Instant,
    slot: usize,
    bytes: usize,
    cost: Duration,
}

/// The part of this node's map that messages may use.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Room {
    pub(super) slots: usize,
    pub(super) bytes: usize,
}

impl Room {
    fn new(limits: &Limits) -> Room {
        Room {
            slots: limits.keys.div_ceil(PARTS_OF_A_MAP),
            bytes: limits.map_bytes.div_ceil(PARTS_OF_A_MAP),
        }
    }

    /// The room in a subscriber's queue. A sender's whole backlog arrives at once when a partition
    /// heals. Lower limits don't shrink it, because there may be many senders.
    pub(super) fn of_queue(limits: &Limits) -> Room {
        let room = Room::new(limits);
        let usual = Room::new(&Limits::default());
        Room { slots: room.slots.max(usual.slots), bytes: room.bytes.max(usual.bytes) }
    }

    fn share_of(self, bytes: usize) -> f64 {
        (1.0 / self.slots as f64).max(bytes as f64 / self.bytes as f64)
    }
}

impl Outbox {
    pub(super) fn new(stream: u32) -> Outbox {
        Outbox { stream, ..Outbox::default() }
    }

    /// Publishes a message, or returns [`Error::Overloaded`] if it has to wait.
    pub(super) fn publish(
        &mut self,
        maps: &mut Maps<'_>,
        topic: &Key,
        payload: &Value,
    ) -> Result<(), Error> {
        maps.check_size(payload)?;
        let now = maps.now();
        self.expire(now);
        let gap_ms = u32::try_from((now - self.last_published).as_millis()).unwrap_or(u32::MAX);
        let body = Body { gap_ms, topic: topic.clone(), payload: payload.clone() };
        let encoded = self.encode(Some(body));
        let wire_bytes = MESSAGE_PREFIX.len() + encoded.as_msgpack().len();
        let bytes = wire_bytes + Entry::OVERHEAD;
        let room = Room::new(&maps.config().limits);
        let displaced = self.count_displaced(room, bytes);
        self.check_pace(maps, displaced)?;

        if maps.read(maps.members().me(), COUNT_KEY).is_none() {
            // This reserves the room, so that nothing can fail once the message is written.
            self.write_count(maps)?;
        }
        for _ in 0..displaced {
            if let Some(slot) = self.free_oldest() {
                maps.delete(&key_of(slot));
            }
        }
        let slot = self.free_slots.first().copied().unwrap_or(self.retained.len());
        maps.set(&key_of(slot), encoded, Some(now + RETENTION))?;
        self.free_slots.remove(&slot);
        let peers = maps.members().alive().len();
        let cost = backlog::cost(maps.config(), peers, wire_bytes, room.share_of(bytes));
        self.retained.push_back(Retained { published: now, slot, bytes, cost });
        self.retained_bytes += bytes;
        self.retained_cost += cost;
        self.count += 1;
        self.last_published = now;
        self.backlog.add(cost);
        self.allow_time_to_spread(maps);
        maps.stats().messages_published += 1;
        self.write_count(maps)
    }

    pub(super) fn update(&mut self, maps: &mut Maps<'_>) {
        let now = maps.now();
        self.expire(now);
        if self.count > 0 && now - self.count_written >= COUNT_TTL / 2 {
            // Without its count, this node would pass for one that has never published. This can
            // only fail if the count has expired already.
            let _ = self.write_count(maps);
        }
        maps.stats().messages_retained = self.retained.len();
        if maps.is_ahead_of_neighbors() && !self.retained.is_empty() {
            self.backlog.slow_down(now);
            self.allow_time_to_spread(maps);
        }
    }

    /// The time by which the messages should have reached the other members.
    pub(super) fn spread_by(&self) -> Instant {
        self.spread_by
    }

    fn allow_time_to_spread(&mut self, maps: &Maps<'_>) {
        self.spread_by = maps.now() + SPREADING_TIME + maps.rtt() * SPREADING_ROUND_TRIPS;
    }

    fn encode(&self, body: Option<Body>) -> Value {
        Record { stream: self.stream, sequence: self.count, body }.encode()
    }

    fn write_count(&mut self, maps: &mut Maps<'_>) -> Result<(), Error> {
        self.count_written = maps.now();
        maps.set(COUNT_KEY, self.encode(None), Some(maps.now() + COUNT_TTL))
    }

    /// Frees the slots of expired messages. Their TTLs remove them from the map.
    fn expire(&mut self, now: Instant) {
        while self.retained.front().is_some_and(|oldest| oldest.published + RETENTION <= now) {
            self.free_oldest();
        }
    }

    /// Returns the slot that has become free.
    fn free_oldest(&mut self) -> Option<usize> {
        let message = self.retained.pop_front()?;
        self.retained_bytes -= message.bytes;
        self.retained_cost -= message.cost;
        self.free_slots.insert(message.slot);
        Some(message.slot)
    }

    /// How many of the oldest messages have to make way for one of this size.
    fn count_displaced(&self, room: Room, bytes: usize) -> usize {
        let mut total = self.retained_bytes + bytes;
        for (count, message) in self.retained.iter().enumerate() {
            if self.retained.len() - count < room.slots && total <= room.bytes {
                return count;
            }
            total -= message.bytes;
        }
        self.retained.len()
    }

    fn check_pace(&mut self, maps: &mut Maps<'_>, displaced: usize) -> Result<(), Error> {
        let now = maps.now();
        self.backlog.limit_to(now, self.retained_cost);
        let youngest = self.retained.range(..displaced).next_back();
        let room_at = youngest.map_or(now, |message| message.published + MIN_RETENTION);
        let retry_after = self.backlog.time_to_wait(now).max(room_at - now);
        let was_throttled = std::mem::replace(&mut self.is_throttled, !retry_after.is_zero());
        if !self.is_throttled {
            return Ok(());
        }
        if !was_throttled {
            maps.stats().publish_waits += 1;
            let cause = if room_at - now == retry_after {
                "recent messages fill their quarter of `limits.keys` or `limits.map_bytes`"
            } else if maps.is_ahead_of_neighbors() {
                "its neighbors have fallen behind"
            } else {
                "it publishes faster than `send_budget`, `limits` or its neighbors allow"
            };
            let symptom =
                if retry_after >= LONG_WAIT { Symptom::PublishStall } else { Symptom::PublishWait };
            let count = self.retained.len();
            let bytes = self.retained_bytes;
            let text = format_args!(
                "this node can't publish for {retry_after:.1?}, because {cause} ({count} messages \
                 of {bytes} bytes in all are retained)"
            );
            maps.log(symptom, text);
        }
        Err(Error::Overloaded { retry_after })
    }
}

fn key_of(slot: usize) -> String {
    format!("{MESSAGE_PREFIX}{slot}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_of_a_subscriber_follows_the_limits_upward_only() {
        let slots = |keys| Room::of_queue(&Limits { keys, ..Limits::default() }).slots;
        assert_eq!([100, 65_536, 400_000].map(slots), [16_384, 16_384, 100_000]);
    }
}
