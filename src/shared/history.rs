//! The recent changes to each shared key, as this node has seen them. Not public API.
//!
//! The table has each key's latest record, so a key only takes room here once it has changed.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;

use serde::Serialize;

use crate::error::Error;
use crate::instant::Instant;
use crate::member::Name;
use crate::protocol::layer::{Layer, Maps, News};
use crate::protocol::state::{Members, SharedRecord, Stored};
use crate::shared::conflicts::is_lost;
use crate::shared::entry::{note_of, time_of, unix_milliseconds, version_of};
use crate::shared::keys::SharedKeys;
use crate::value::{Key, Value};

/// The memory for keys without a TTL. It holds the previous values of a full table.
const LASTING_BYTES: usize = 32 << 20;
/// Keys with a TTL have memory of their own, so that they can't crowd the others out.
const FLEETING_BYTES: usize = 1 << 20;
/// This node's lost writes have memory of their own too, so that only other losses displace them.
const LOST_BYTES: usize = 8 << 20;
/// No key takes more than this many changes, or more than an eighth of the memory.
const CHANGES_PER_KEY: usize = 100;
/// An estimate of what a change takes besides its key and record.
const OVERHEAD_BYTES: usize = 300;

/// The changes to one shared key, or the writes that this node has lost.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct KeyHistory {
    /// Every change that has reached this node since then is listed. Earlier ones may be missing.
    #[serde(rename = "since_ms", serialize_with = "unix_milliseconds")]
    pub since: SystemTime,
    /// The oldest comes first.
    pub changes: Vec<PastChange>,
}

/// One change to a shared key.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PastChange {
    /// The key.
    pub key: Key,
    /// What has happened.
    pub change: PastKind,
    /// The value that was set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// Whether that value had a TTL.
    pub has_ttl: bool,
    /// Who made the write. An expiry has the writer, time and version of the value that expired.
    pub writer: Name,
    /// When the write was made.
    #[serde(rename = "written_ms", serialize_with = "unix_milliseconds")]
    pub written: SystemTime,
    /// The version of the write.
    pub version: String,
    /// The note of the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Whether the next change was provably made without having seen this one.
    pub lost: bool,
}

/// The kinds of [`PastChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PastKind {
    /// A value was set.
    Set,
    /// The writer has deleted the key.
    Deleted,
    /// The previous value's TTL has run out.
    Expired,
    /// The key is gone, but the records don't show why.
    Removed,
}

impl SharedKeys {
    /// Starts to record changes for [`SharedKeys::history`]. Not public API.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    #[doc(hidden)]
    pub fn keep_history(&self) -> Result<(), Error> {
        self.node.add_layer(|maps| {
            let now = maps.wall_micros();
            Ok(History {
                lasting: Pool::new(LASTING_BYTES, now),
                fleeting: Pool::new(FLEETING_BYTES, now),
                lost: Pool::new(LOST_BYTES, now),
                count: 0,
            })
        })
    }

    /// Returns the changes to a key, or `None` without [`SharedKeys::keep_history`]. Writes that
    /// only renew a TTL are left out. Not public API.
    #[doc(hidden)]
    pub fn history(&self, key: &str) -> Option<KeyHistory> {
        let (since, rows) = self.node.with_core(|core, _| {
            core.layer::<History>().map(|history| history.of(key, core.table().get(key)))
        })?;
        let change = |index: usize| {
            let (kind, record) = &rows[index];
            let lost = rows.get(index + 1).is_some_and(|(_, next)| is_lost(record, next));
            PastChange { lost, ..PastChange::new(key.into(), *kind, record) }
        };
        Some(KeyHistory { since: time_of(since), changes: (0..rows.len()).map(change).collect() })
    }

    /// Returns this node's writes under a prefix that have provably lost, or `None` without
    /// [`SharedKeys::keep_history`]. Not public API.
    #[doc(hidden)]
    pub fn lost_writes(&self, prefix: &str) -> Option<KeyHistory> {
        self.node.with_core(|core, _| core.layer::<History>().map(|it| it.lost_under(prefix)))
    }
}

impl PastKind {
    fn of(replaced: Option<&SharedRecord>, record: &SharedRecord) -> PastKind {
        match replaced.filter(|replaced| replaced.is_same_write(record)) {
            _ if !record.is_tombstone() => PastKind::Set,
            Some(value) if has_ttl(value) => PastKind::Expired,
            Some(value) if !value.is_tombstone() => PastKind::Removed,
            _ if record.is_deletion() => PastKind::Deleted,
            _ => PastKind::Removed,
        }
    }
}

impl PastChange {
    fn new(key: Key, change: PastKind, record: &SharedRecord) -> PastChange {
        PastChange {
            key,
            change,
            value: record.content().map(Value::from_msgpack),
            has_ttl: has_ttl(record),
            writer: record.stamp().writer.into(),
            written: time_of(record.stamp().written()),
            version: version_of(record),
            note: note_of(record),
            lost: false,
        }
    }
}

/// The layer that records the changes.
#[derive(Debug)]
struct History {
    lasting: Pool,
    fleeting: Pool,
    lost: Pool,
    /// Numbers the changes across all pools.
    count: u64,
}

#[derive(Debug)]
struct Row {
    number: u64,
    /// When it was recorded, in microseconds since 1970.
    recorded: u64,
    kind: PastKind,
    record: SharedRecord,
}

impl History {
    fn record(&mut self, Stored { key, replaced, record }: &Stored, now: u64) {
        if replaced.is_none() && self.latest(key).is_none() {
            return;
        }
        if let Some(replaced) = replaced {
            self.add(key, None, replaced, now);
        }
        self.add(key, replaced.as_ref(), record, now);
        if replaced.iter().chain([record]).any(|it| !is_lasting(None, it))
            && let Some(kept) = self.lasting.keys.get_mut(key)
        {
            kept.has_had_ttl = true;
        }
    }

    fn add(&mut self, key: &Key, replaced: Option<&SharedRecord>, record: &SharedRecord, now: u64) {
        if self.latest(key).is_some_and(|latest| is_same_change(&latest.record, record)) {
            return;
        }
        self.count += 1;
        let kind = PastKind::of(replaced, record);
        let row = Row { number: self.count, recorded: now, kind, record: record.clone() };
        let pool =
            if is_lasting(replaced, record) { &mut self.lasting } else { &mut self.fleeting };
        pool.push(key, row);
    }

    fn record_loss(&mut self, key: &Key, loser: &SharedRecord, now: u64) {
        self.count += 1;
        let kind = PastKind::of(None, loser);
        self.lost.push(key, Row { number: self.count, recorded: now, kind, record: loser.clone() });
    }

    fn lost_under(&self, prefix: &str) -> KeyHistory {
        let mut since = self.lost.complete_since;
        let mut changes = Vec::new();
        for (key, kept) in self.lost.keys.iter().filter(|(key, _)| key.starts_with(prefix)) {
            since = since.max(kept.complete_since);
            for row in &kept.rows {
                let change = PastChange::new(key.clone(), row.kind, &row.record);
                changes.push(PastChange { lost: true, ..change });
            }
        }
        changes.sort_by_key(|change| change.written);
        KeyHistory { since: time_of(since), changes }
    }

    fn latest(&self, key: &str) -> Option<&Row> {
        let rows = [&self.lasting, &self.fleeting].map(|pool| pool.keys.get(key)?.rows.back());
        rows.into_iter().flatten().max_by_key(|row| row.number)
    }

    /// Returns how far back a key's history is complete, and its records.
    fn of(
        &self,
        key: &str,
        current: Option<&SharedRecord>,
    ) -> (u64, Vec<(PastKind, SharedRecord)>) {
        let kept = [&self.lasting, &self.fleeting].map(|pool| pool.keys.get(key));
        let mut rows: Vec<&Row> = kept.iter().flatten().flat_map(|it| &it.rows).collect();
        rows.sort_by_key(|row| row.number);
        let mut changes = Vec::from_iter(rows.iter().map(|row| (row.kind, row.record.clone())));
        if let Some(current) = current
            && !rows.last().is_some_and(|last| is_same_change(&last.record, current))
        {
            changes.push((PastKind::of(None, current), current.clone()));
        }
        let mut since = self.lasting.complete_since(key);
        let has_had_ttl = kept[0].is_some_and(|kept| kept.has_had_ttl);
        if has_had_ttl || !current.is_some_and(|current| is_lasting(None, current)) {
            since = since.max(self.fleeting.complete_since(key));
        }
        (since, changes)
    }
}

impl Layer for History {
    fn update(&mut self, maps: &mut Maps<'_>, news: &News) {
        for stored in &news.shared {
            self.record(stored, maps.wall_micros());
            let members = maps.members();
            if let Some(loser) = &stored.replaced
                && members.name(members.me()) == loser.stamp().writer
                && is_lost(loser, &stored.record)
            {
                self.record_loss(&stored.key, loser, maps.wall_micros());
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        None
    }

    fn is_ready_to_leave(&self, _: Instant, _: &Members) -> bool {
        true
    }

    fn stop(&mut self) {}
}

/// Changes within a memory limit, beyond which the oldest are dropped.
#[derive(Debug)]
struct Pool {
    keys: BTreeMap<Key, Kept>,
    /// The key of each row, by its number.
    order: BTreeMap<u64, Key>,
    bytes: usize,
    limit: usize,
    /// A key that has no rows has had no change since then, apart from being added.
    complete_since: u64,
}

/// The rows of one key.
#[derive(Debug)]
struct Kept {
    rows: VecDeque<Row>,
    bytes: usize,
    complete_since: u64,
    /// Whether the key has had changes that belong in the pool for keys with a TTL.
    has_had_ttl: bool,
}

impl Pool {
    fn new(limit: usize, now: u64) -> Pool {
        Pool { keys: BTreeMap::new(), order: BTreeMap::new(), bytes: 0, limit, complete_since: now }
    }

    fn complete_since(&self, key: &str) -> u64 {
        self.keys.get(key).map_or(self.complete_since, |kept| kept.complete_since)
    }

    fn push(&mut self, key: &Key, row: Row) {
        let complete_since = self.complete_since;
        let empty = Kept { rows: VecDeque::new(), bytes: 0, complete_since, has_had_ttl: false };
        let kept = self.keys.entry(key.clone()).or_insert(empty);
        kept.bytes += bytes_of(key, &row.record);
        self.bytes += bytes_of(key, &row.record);
        self.order.insert(row.number, key.clone());
        kept.rows.push_back(row);
        // However large its values are, a key keeps the one to roll back to.
        let most_bytes = self.limit / 8;
        let has_too_much = |kept: &Kept| {
            kept.rows.len() > CHANGES_PER_KEY || (kept.bytes > most_bytes && kept.rows.len() > 2)
        };
        while self.keys.get(key).is_some_and(has_too_much) {
            self.drop_oldest_of(key);
        }
        while self.bytes > self.limit
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.drop_oldest_of(&oldest);
        }
    }

    fn drop_oldest_of(&mut self, key: &str) {
        let Some(kept) = self.keys.get_mut(key) else { return };
        let Some(row) = kept.rows.pop_front() else { return };
        self.order.remove(&row.number);
        self.bytes -= bytes_of(key, &row.record);
        kept.bytes -= bytes_of(key, &row.record);
        kept.complete_since = kept.complete_since.max(row.recorded);
        if kept.rows.is_empty() {
            self.complete_since = self.complete_since.max(kept.complete_since);
            self.keys.remove(key);
        }
    }
}

fn bytes_of(key: &str, record: &SharedRecord) -> usize {
    key.len() + record.encoded().len() + OVERHEAD_BYTES
}

fn has_ttl(record: &SharedRecord) -> bool {
    !record.is_tombstone() && record.deadline().is_some()
}

/// Whether a record is a value without a TTL, or the deletion of one.
fn is_lasting(replaced: Option<&SharedRecord>, record: &SharedRecord) -> bool {
    if record.is_tombstone() {
        record.is_deletion() && record.is_permanent() && !replaced.is_some_and(has_ttl)
    } else {
        !has_ttl(record)
    }
}

/// Whether the later record is another copy of the earlier one, or the same writer only renews it.
fn is_same_change(earlier: &SharedRecord, later: &SharedRecord) -> bool {
    let is_renewal = has_ttl(earlier)
        && has_ttl(later)
        && earlier.stamp().writer == later.stamp().writer
        && earlier.remarks().note == later.remarks().note;
    (is_renewal || earlier.is_same_write(later)) && earlier.content() == later.content()
}
