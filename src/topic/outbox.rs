//! The sending side: messages stay in numbered slots of this node's map until they expire.
//!
//! Slots are reused, so the map stops growing at the number of messages that are retained at once.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use crate::config::Limits;
use crate::error::Error;
use crate::instant::Instant;
use crate::protocol::departures::{COUNT_KEY, COUNT_TTL, RETENTION};
use crate::protocol::layer::Maps;
use crate::protocol::state::Entry;
use crate::topic::backlog::Backlog;
use crate::topic::record::{Body, Record};
use crate::value::{Key, MESSAGE_PREFIX, Value};

/// Messages may use a map's limits divided by this number.
const PARTS_OF_A_MAP: usize = 4;
/// The room for this many messages is handed out gradually, which is about one per second.
const RATIONED: usize = 64;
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
    /// The messages that haven't expired, oldest first.
    retained: VecDeque<Retained>,
    retained_bytes: usize,
    free_slots: BTreeSet<usize>,
    backlog: Backlog,
    /// Whether the last attempt to publish was told to wait.
    is_throttled: bool,
    spread_by: Instant,
}

#[derive(Debug)]
struct Retained {
    published: Instant,
    version: u64,
    slot: usize,
    bytes: usize,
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
        self.check_pace(maps, bytes)?;

        if maps.read(maps.members().me(), COUNT_KEY).is_none() {
            // This reserves the room, so that nothing can fail once the message is written.
            self.write_count(maps)?;
        }
        let slot = self.free_slots.first().copied().unwrap_or(self.retained.len());
        maps.set(&format!("{MESSAGE_PREFIX}{slot}"), encoded, Some(now + RETENTION))?;
        let version = maps.members().own().progress().max_version;
        self.free_slots.remove(&slot);
        self.retained.push_back(Retained { published: now, version, slot, bytes });
        self.retained_bytes += bytes;
        self.count += 1;
        self.last_published = now;
        self.backlog.add(maps.config(), maps.members().alive().len(), wire_bytes);
        self.allow_time_to_spread(maps);
        maps.stats().messages_published += 1;
        self.write_count(maps)
    }

    pub(super) fn update(&mut self, maps: &mut Maps<'_>) {
        let now = maps.now();
        self.expire(now);
        maps.stats().messages_retained = self.retained.len();
        let Some((peer, version)) = maps.take_requested_version() else { return };
        let index = self.retained.partition_point(|message| message.version < version);
        if let Some(message) = self.retained.get(index) {
            let peers = maps.members().alive().len();
            self.backlog.note_request(now, peer, now - message.published, peers);
            self.allow_time_to_spread(maps);
        }
    }

    /// The time by which the messages should have reached the other members.
    pub(super) fn spread_by(&self) -> Instant {
        self.spread_by
    }

    fn allow_time_to_spread(&mut self, maps: &Maps<'_>) {
        self.spread_by = maps.now() + SPREADING_TIME + maps.round_trip() * SPREADING_ROUND_TRIPS;
    }

    fn encode(&self, body: Option<Body>) -> Value {
        Record { stream: self.stream, sequence: self.count, body }.encode()
    }

    fn write_count(&self, maps: &mut Maps<'_>) -> Result<(), Error> {
        maps.set(COUNT_KEY, self.encode(None), Some(maps.now() + COUNT_TTL))
    }

    /// Frees the slots of expired messages. Their TTLs remove them from the map.
    fn expire(&mut self, now: Instant) {
        while self.next_expiry().is_some_and(|due| due <= now)
            && let Some(message) = self.retained.pop_front()
        {
            self.retained_bytes -= message.bytes;
            self.free_slots.insert(message.slot);
        }
    }

    fn check_pace(&mut self, maps: &mut Maps<'_>, bytes: usize) -> Result<(), Error> {
        let now = maps.now();
        let wire_bytes = self.retained_bytes - self.retained.len() * Entry::OVERHEAD;
        self.backlog.limit_to(now, maps.config(), wire_bytes);
        let until_room = self.room_at(&maps.config().limits, bytes) - now;
        let retry_after = self.backlog.time_to_wait(now).max(until_room);
        let was_throttled = std::mem::replace(&mut self.is_throttled, !retry_after.is_zero());
        if !self.is_throttled {
            return Ok(());
        }
        if !was_throttled {
            maps.stats().publish_waits += 1;
        }
        Err(Error::Overloaded { retry_after })
    }

    /// When there is room for a message. The last of the room is rationed until the next expiry, so
    /// that a fast publisher waits briefly many times instead of running into its timeout once.
    fn room_at(&self, limits: &Limits, bytes: usize) -> Instant {
        let Some(expiry) = self.next_expiry() else { return Instant::ZERO };
        let free_slots = limits.keys.div_ceil(PARTS_OF_A_MAP).saturating_sub(self.retained.len());
        let free_bytes = (limits.map_bytes / PARTS_OF_A_MAP).saturating_sub(self.retained_bytes);
        let is_nearly_full =
            free_slots < self.retained.len() / 8 || free_bytes < self.retained_bytes / 8;
        match free_slots.min(free_bytes / bytes) {
            0 => expiry,
            room if is_nearly_full && room < RATIONED => {
                self.last_published + (expiry - self.last_published) / (room as u32 + 1)
            }
            _ => Instant::ZERO,
        }
    }

    fn next_expiry(&self) -> Option<Instant> {
        self.retained.front().map(|message| message.published + RETENTION)
    }
}
