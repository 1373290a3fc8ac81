//! Shared keys: one last-writer-wins table, of which every node has a copy.
//!
//! This file writes to the table, merges other members' records into it, and expires them. Each
//! change spreads as a rumor. `repair` fetches what the rumors have missed or couldn't carry, and
//! `receipts` finds out whether a peer has everything that this node has.

mod pull;
mod receipts;
mod repair;

use std::time::Duration;

use log::Level;

use crate::error::Error;
use crate::instant::Instant;
use crate::protocol::clock::{Limiter, YEAR_2020_MS};
use crate::protocol::context::{Context, Notice};
use crate::protocol::maps;
use crate::protocol::state::{MAX_TOMBSTONES, SharedRecord, Stamp};
use crate::protocol::wire::{SharedContent, SharedItem};
use crate::stats::Refusal;
use crate::value::{Key, Value};

pub(super) use receipts::Receipts;
pub(super) use repair::Repair;

/// For how many seconds a deletion has priority over the tombstones of expired keys: a year.
const KEEP_DELETION: u64 = 365 * 24 * 3600;
/// A deletion loses that priority if it was made more seconds in the future than this: a day.
const MAX_DELETION_AHEAD: u64 = 24 * 3600;
/// Dropping a deletion that is fewer seconds old than this gets a warning: ten days.
const RECENT_DELETION: u64 = 10 * 24 * 3600;
/// Even in a full table, a new tombstone gets this many intervals to reach the other members.
const SPREADING_INTERVALS: u32 = 60;
/// With this many tombstones, deletions are rejected until some have spread.
const CROWDED_TOMBSTONES: usize = 3 * MAX_TOMBSTONES;
/// With this many, new tombstones get no time to spread.
const MOST_TOMBSTONES: usize = 4 * MAX_TOMBSTONES;
/// Wall clocks that differ by more seconds than this get a warning.
const MAX_SKEW: u64 = 600;
/// Timestamps that are further ahead (about 285 years) are refused, so that there is always room
/// for a later one.
const MAX_MICROS_AHEAD: u64 = 1 << 53;

/// A change that the application has asked for.
#[derive(Debug)]
pub struct SharedChange {
    /// The shared key.
    pub key: Key,
    /// The new value, or `None` to delete the key.
    pub value: Option<Value>,
    /// The value's TTL, if it has one.
    pub ttl: Option<Duration>,
}

/// Writes changes to distinct keys. If any exceeds a limit, nothing is changed. `wall_clock` is in
/// microseconds since 1970.
pub(super) fn write(
    cx: &mut Context,
    changes: &[SharedChange],
    wall_clock: u64,
) -> Result<(), Error> {
    expire(cx);
    let limits = cx.config.limits;
    let writer = cx.members.name(cx.me()).to_string();
    let before = cx.table.size();
    let mut after = before;
    let mut records = Vec::with_capacity(changes.len());
    for change in changes {
        let len = change.value.as_ref().map_or(0, |value| value.as_msgpack().len());
        // Whatever another member has stored can be deleted.
        let deletes_known_key = change.value.is_none() && cx.table.get(&change.key).is_some();
        if !deletes_known_key {
            maps::check_entry(&limits, &change.key, len)?;
        }
        let record = new_record(cx, change, &writer, wall_clock);
        if record.is_tombstone() && cx.table.tombstones() >= CROWDED_TOMBSTONES {
            return Err(Error::Overloaded { retry_after: cx.config.interval });
        }
        cx.table.count_replacement(&mut after, &change.key, &record);
        records.push(record);
    }
    // Concurrent writers can exceed the quota together. The table may then change, but not grow.
    let most_keys = limits.keys.div_ceil(4).max(before.keys);
    let most_bytes = (limits.map_bytes / 4).min(limits.total_bytes).max(before.bytes);
    if after.keys > most_keys || after.bytes > most_bytes {
        return Err(Error::SharedKeysFull { keys: before.keys, bytes: before.bytes });
    }
    for (SharedChange { key, .. }, record) in changes.iter().zip(records) {
        store(cx, key, record);
        cx.notify(Notice::SharedChanged { key: key.clone(), source: cx.me() });
    }
    Ok(())
}

/// Creates a record that supersedes the one in the table.
fn new_record(cx: &Context, change: &SharedChange, writer: &str, wall_clock: u64) -> SharedRecord {
    let old = cx.table.get(&change.key);
    let time = time_after(old.map(SharedRecord::stamp).unwrap_or_default(), wall_clock);
    let value = change.value.as_ref().filter(|_| change.ttl != Some(Duration::ZERO));
    let keep = match (value, change.ttl) {
        (None, _) => KEEP_DELETION,
        (Some(_), None) => 0,
        // Once this value has expired, its tombstone must still hide whatever it has replaced.
        (Some(_), Some(ttl)) => {
            ttl.as_secs().max(old.map_or(0, |old| keep_for(old, time.written())))
        }
    };
    let stamp = Stamp { writer, keep, ..time };
    let deadline = match value {
        Some(_) => change.ttl.map(|ttl| cx.now + ttl),
        None => spreading_deadline(cx),
    };
    SharedRecord::new(&change.key, &stamp.encode(value.map(Value::as_msgpack)), deadline)
}

/// The timestamp and lead for a write that follows `old`.
fn time_after(old: Stamp<'_>, wall_clock: u64) -> Stamp<'static> {
    let mut written = wall_clock.max(old.written().saturating_add(1));
    let mut timestamp = old.timestamp.max(written);
    if written - wall_clock > MAX_SKEW * 1_000_000 {
        // One of the two clocks is wrong. Everyone who replaces `old` picks the same timestamp, so
        // that their own clocks decide among them.
        written = wall_clock;
        timestamp = old.timestamp.saturating_add(1);
    }
    Stamp { timestamp, lead: timestamp - written, ..Stamp::default() }
}

/// For how many seconds after `written` this record, or a value that it hides, may turn up.
fn keep_for(old: &SharedRecord, written: u64) -> u64 {
    let is_permanent = !old.is_tombstone() && old.deadline().is_none();
    if is_permanent {
        return KEEP_DELETION;
    }
    old.stamp().keep_until().saturating_sub(written / 1_000_000).min(KEEP_DELETION)
}

/// Merges an item that a peer encoded `age` ago. Returns its key if that has changed the table.
fn merge(cx: &mut Context, item: &SharedItem<'_>, age: Duration) -> Result<Option<Key>, Refusal> {
    if is_too_far_ahead(item, cx.wall_clock_micros()) {
        return Err(Refusal::FarFuture);
    }
    restore(cx, item, age)
}

fn is_too_far_ahead(item: &SharedItem<'_>, wall_clock: u64) -> bool {
    item.timestamp.saturating_sub(wall_clock) >= MAX_MICROS_AHEAD
}

/// Like [`merge`], for an item that this node has accepted before, perhaps with another clock.
pub(super) fn restore(
    cx: &mut Context,
    item: &SharedItem<'_>,
    age: Duration,
) -> Result<Option<Key>, Refusal> {
    let SharedContent::Record(encoded, ttl) = item.content else { return Ok(None) };
    if cx.table.get(item.key).is_some_and(|old| item.is(old)) {
        // Most changes arrive twice.
        return Ok(None);
    }
    let key = Key::from(item.key);
    let deadline = ttl.map(|ttl| cx.now + ttl.saturating_sub(age));
    let mut record = SharedRecord::new(&key, encoded, deadline);
    if is_too_far_ahead(item, cx.wall_clock_micros()) {
        // Peers would refuse it, along with every write that this node based on it.
        record = record.backdated(&key);
    }
    if record.is_tombstone() {
        record.set_deadline(deadline.min(spreading_deadline(cx)));
    } else if record.has_expired(cx.now) {
        record = record.to_tombstone(&key, spreading_deadline(cx));
    }
    if !cx.table.is_news(cx.now, &key, &record, horizon(cx.wall_clock_micros())) {
        return Ok(None);
    }
    // Only memory limits what a node accepts. A key outlives its writer, so a value beyond one of
    // the other limits would keep this node from joining for good.
    let mut size = cx.table.size();
    cx.table.count_replacement(&mut size, &key, &record);
    if size.bytes > cx.config.limits.total_bytes {
        return Err(Refusal::MemoryFull);
    }
    warn_if_ahead(cx, &key, &record);
    warn_if_cut_short(cx, &key, &record);
    store(cx, &key, record);
    Ok(Some(key))
}

/// Replaces expired values with tombstones. Every member does so by itself, so this causes no
/// rumors.
pub(super) fn expire(cx: &mut Context) {
    while let Some((key, record)) = cx.table.next_expired(cx.now) {
        store(cx, &key, record.to_tombstone(&key, spreading_deadline(cx)));
    }
    drop_excess_tombstones(cx);
}

fn store(cx: &mut Context, key: &Key, record: SharedRecord) {
    cx.table.insert(key, record);
    cx.note_shared_change(key);
    drop_excess_tombstones(cx);
}

fn spreading_deadline(cx: &Context) -> Option<Instant> {
    let time = cx.config.interval.max(Duration::from_secs(1)) * SPREADING_INTERVALS;
    (cx.table.tombstones() < MOST_TOMBSTONES).then_some(cx.now + time)
}

/// The latest time until which a tombstone may ask to be kept, in seconds since 1970.
fn horizon(wall_clock: u64) -> u64 {
    let is_clock_set = wall_clock / 1_000 >= YEAR_2020_MS;
    if is_clock_set {
        wall_clock / 1_000_000 + MAX_DELETION_AHEAD + KEEP_DELETION
    } else {
        u64::MAX
    }
}

fn drop_excess_tombstones(cx: &mut Context) {
    let wall_clock = cx.wall_clock_micros();
    while let Some(tombstone) = cx.table.drop_excess_tombstone(horizon(wall_clock)) {
        let stamp = tombstone.stamp();
        if stamp.keep_until() > horizon(wall_clock) {
            continue;
        }
        let age = wall_clock.saturating_sub(stamp.written()) / 1_000_000;
        let is_early = age + MAX_SKEW < stamp.keep.min(RECENT_DELETION);
        if is_early && allows_once_an_hour(&mut cx.tombstone_warnings, cx.now) {
            let text = format!(
                "more than {MAX_TOMBSTONES} different shared keys were deleted within ten days, so \
                 the oldest deletions are being forgotten, and a member that has been away since \
                 then could bring those keys back; give short-lived keys a TTL instead"
            );
            cx.out.log(Level::Warn, text);
        }
    }
}

fn allows_once_an_hour(limiter: &mut Limiter, now: Instant) -> bool {
    limiter.allows(now, Duration::from_secs(3600), 1)
}

fn warn_if_ahead(cx: &mut Context, key: &str, record: &SharedRecord) {
    let stamp = record.stamp();
    let seconds = stamp.written().saturating_sub(cx.wall_clock_micros()) / 1_000_000;
    if seconds > MAX_SKEW && cx.timestamp_warnings.allows_once_a_minute(cx.now) {
        let writer = stamp.writer;
        let text = format!(
            "the shared key {key:?} was written {seconds} s in the future, so that write wins over \
             concurrent ones even if they are later; check the clocks of this host and of {writer}"
        );
        cx.out.log(Level::Warn, text);
    }
}

/// Warns if another member has let a value expire long before this node would have.
fn warn_if_cut_short(cx: &mut Context, key: &str, new: &SharedRecord) {
    let same_write = cx.table.get(key).filter(|old| old.stamp() == new.stamp());
    let seconds = same_write.and_then(|old| old.ttl(cx.now)).unwrap_or_default().as_secs();
    if seconds > MAX_SKEW && cx.timestamp_warnings.allows_once_a_minute(cx.now) {
        let text = format!(
            "the shared key {key:?} has expired on another member, although it had {seconds} s left \
             here; check the clocks of the hosts that have just started, and set it again if needed"
        );
        cx.out.log(Level::Warn, text);
    }
}
