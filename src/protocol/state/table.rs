//! The table of shared keys: the latest record of each, with the sums that members compare.

use std::time::Duration;

use siphasher::sip::SipHasher13;

use crate::instant::Instant;
use crate::protocol::state::map::MapSize;
use crate::protocol::state::shared_record::SharedRecord;
use crate::protocol::state::sorted::SortedMap;
use crate::value::Key;

/// The number of buckets that keys are hashed into. Their sums fit in one datagram.
pub const BUCKETS: usize = 128;
/// The number of tombstones that a table keeps once they have spread. It is not a setting, because
/// tables can only be equal if they all drop the same ones.
pub const MAX_TOMBSTONES: usize = 32_768;
/// A full table doesn't take a tombstone that it would drop within this time. A deadline gets later
/// with each hop, so the members could otherwise pass it around forever.
const FADING: Duration = Duration::from_secs(5);

/// A record in a table.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) record: SharedRecord,
    /// The value of [`Table::changes`] after the record was stored.
    pub(crate) change: u64,
    pub(crate) bucket: u8,
}

/// A table's records at one moment.
#[derive(Clone, Debug)]
pub struct TableSnapshot(pub(crate) SortedMap<Key, Row>);

/// This node's copy of the shared keys.
#[derive(Debug, Default)]
pub struct Table {
    rows: SortedMap<Key, Row>,
    /// The sum of the record hashes in each bucket. Empty until the first record arrives.
    sums: Vec<u64>,
    values: MapSize,
    /// When each value with a TTL expires, and when each new tombstone has had time to spread.
    timers: Ranking,
    /// The other tombstones, in the order in which they are dropped.
    settled: Ranking,
    changes: u64,
    last_dropped: u64,
}

/// Keys in the order of a number.
type Ranking = SortedMap<Rank, ()>;
type Rank = (u64, Key);

impl Table {
    /// The latest record of a key, which may be a tombstone.
    pub fn get(&self, key: &str) -> Option<&SharedRecord> {
        self.rows.get(key).map(|row| &row.record)
    }

    /// The sum of all record hashes. It is 0 for an empty table.
    pub fn sum(&self) -> u64 {
        self.sums.iter().fold(0, |total, sum| total.wrapping_add(*sum))
    }

    /// The number of records that this node has stored so far.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The latest change whose tombstone has been dropped.
    pub fn last_dropped(&self) -> u64 {
        self.last_dropped
    }

    /// The number of tombstones.
    pub fn tombstones(&self) -> usize {
        self.rows.len() - self.values.keys
    }

    /// Takes a snapshot in constant time.
    pub fn snapshot(&self) -> TableSnapshot {
        TableSnapshot(self.rows.clone())
    }

    pub(crate) fn rows(&self) -> &SortedMap<Key, Row> {
        &self.rows
    }

    pub(crate) fn bucket_sums(&self) -> &[u64] {
        &self.sums
    }

    /// The number and size of the values.
    pub(crate) fn size(&self) -> MapSize {
        self.values
    }

    /// Updates `size` as if this record were stored.
    pub(crate) fn count_replacement(&self, size: &mut MapSize, key: &str, record: &SharedRecord) {
        if let Some(bytes) = record.bytes(key) {
            size.add_entry(bytes);
        }
        if let Some(bytes) = self.get(key).and_then(|old| old.bytes(key)) {
            size.remove_entry(bytes);
        }
    }

    /// Whether a record is later than this table's, and wouldn't be dropped right away.
    pub(crate) fn is_news(
        &self,
        now: Instant,
        key: &Key,
        record: &SharedRecord,
        horizon: u64,
    ) -> bool {
        if let Some(old) = self.get(key) {
            return record.supersedes(old);
        }
        let is_spreading = record.ttl(now) > Some(FADING);
        if !record.is_tombstone() || is_spreading || self.settled.len() < MAX_TOMBSTONES {
            return true;
        }
        let new = &rank(key, record);
        let lowest = self.settled.first_key().map_or(new, |first| first.min(new));
        let highest = self.settled.last_key().map_or(new, |last| last.max(new));
        least_important(lowest, highest, horizon) != new
    }

    pub(crate) fn insert(&mut self, key: &Key, record: SharedRecord) {
        self.remove(key);
        if let Some(bytes) = record.bytes(key) {
            self.values.add_entry(bytes);
        }
        if let Some(due) = record.deadline() {
            self.timers.insert((due.as_micros(), key.clone()), ());
        } else if record.is_tombstone() {
            self.settled.insert(rank(key, &record), ());
        }
        let bucket = bucket_of(key);
        self.sums.resize(BUCKETS, 0);
        self.sums[bucket] = self.sums[bucket].wrapping_add(record.hash());
        self.changes += 1;
        let row = Row { record, change: self.changes, bucket: bucket as u8 };
        self.rows.insert(key.clone(), row);
    }

    /// When [`Table::next_expired`] next has work to do.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.timers.first_key().map(|(due, _)| Instant::from_micros(*due))
    }

    /// Brings forward the deadlines of the values that were stored up to this change.
    pub(crate) fn shorten_ttls(&mut self, now: Instant, last_change: u64, by: Duration) {
        for (key, row) in self.rows.clone().iter().filter(|(_, row)| row.change <= last_change) {
            let Some(old) = row.record.deadline() else { continue };
            // A deadline in the past would look as if this node had been paused.
            let new = (old - by).max(now.min(old));
            self.timers.remove(&(old.as_micros(), key.clone()));
            self.timers.insert((new.as_micros(), key.clone()), ());
            let record = SharedRecord::new(key, row.record.encoded(), Some(new));
            self.rows.insert(key.clone(), Row { record, ..*row });
        }
    }

    /// Returns a value that has expired, which the caller must replace. On the way, it settles the
    /// tombstones that have had time to spread.
    pub(crate) fn next_expired(&mut self, now: Instant) -> Option<(Key, SharedRecord)> {
        while self.next_deadline()? <= now {
            let first = self.timers.first_key()?.clone();
            let ((_, key), ()) = self.timers.remove(&first)?;
            let record = &mut self.rows.get_mut(&key)?.record;
            if !record.is_tombstone() {
                return Some((key, record.clone()));
            }
            record.set_deadline(None);
            self.settled.insert(rank(&key, record), ());
        }
        None
    }

    /// Drops the least important of the settled tombstones, if there are too many.
    pub(crate) fn drop_excess_tombstone(&mut self, horizon: u64) -> Option<SharedRecord> {
        if self.settled.len() <= MAX_TOMBSTONES {
            return None;
        }
        let (_, key) =
            least_important(self.settled.first_key()?, self.settled.last_key()?, horizon).clone();
        let row = self.remove(&key)?;
        self.last_dropped = self.last_dropped.max(row.change);
        Some(row.record)
    }

    fn remove(&mut self, key: &str) -> Option<Row> {
        let (key, row) = self.rows.remove(key)?;
        let record = &row.record;
        if let Some(bytes) = record.bytes(&key) {
            self.values.remove_entry(bytes);
        }
        match record.deadline() {
            Some(due) => self.timers.remove(&(due.as_micros(), key)),
            None => self.settled.remove(&rank(&key, record)),
        };
        let sum = &mut self.sums[usize::from(row.bucket)];
        *sum = sum.wrapping_sub(record.hash());
        Some(row)
    }
}

pub(crate) fn bucket_of(key: &str) -> usize {
    SipHasher13::new().hash(key.as_bytes()) as usize % BUCKETS
}

/// Picks the tombstone to drop, which is normally the lowest. But one that asks to be kept beyond
/// `horizon` (in seconds since 1970) comes from a faulty member or clock, and enough of those would
/// displace every real deletion for years.
fn least_important<'a>(lowest: &'a Rank, highest: &'a Rank, horizon: u64) -> &'a Rank {
    let (keep_until, _) = highest;
    if *keep_until > horizon { highest } else { lowest }
}

fn rank(key: &Key, tombstone: &SharedRecord) -> Rank {
    (tombstone.stamp().keep_until(), key.clone())
}
