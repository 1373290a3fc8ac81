//! Deltas: for each owner a head and its entries, one after the other in a `bin`.

use std::time::Duration;

use crate::instant::Instant;
use crate::msgpack::{Malformed, Reader, Write};
use crate::peer::Peer;
use crate::protocol::state::{Content, Delta, Entry};
use crate::protocol::wire::records::{put_owner, read_owner, reads};
use crate::value::Key;

/// Appends the delta of one owner. `entries` was filled by [`put_entry`]. `base` is the generation
/// in the header of the message.
pub fn put_delta(out: &mut Vec<u8>, owner: Peer, delta: &Delta, entries: &[u8], base: u64) {
    put_owner(out, owner, delta.generation, base);
    out.put_uint(delta.from);
    out.put_uint(delta.to - delta.from);
    out.put_uint(delta.owner_version - delta.to);
    out.put_uint(delta.gc_version);
    out.put_bin(entries);
}

/// The largest size of a delta without its entries.
pub(crate) const DELTA_HEAD_BYTES: usize = 20 + 9 + 4 * 9 + 3;

/// Appends an entry to those of one owner. `previous` is the version of the entry before it, or the
/// `from` of the delta for the first one. Without `is_whole`, only the size of the value is sent.
pub fn put_entry(
    out: &mut Vec<u8>,
    key: &Key,
    entry: &Entry,
    previous: u64,
    now: Instant,
    is_whole: bool,
) {
    out.put_str(key);
    out.put_uint(entry.version.saturating_sub(previous));
    match entry.ttl(now) {
        Some(ttl) => out.put_uint(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        None => out.put_nil(),
    }
    match (&entry.content, entry.deadline) {
        (Content::Value(_) | Content::Awaited(_), Some(deadline)) if deadline <= now => {
            out.put_bool(true)
        }
        (Content::Value(value), _) if is_whole => out.put_bin(value.as_bytes()),
        (content @ (Content::Value(_) | Content::Awaited(_)), _) => {
            out.put_uint(content.size() as u64)
        }
        (Content::Deleted, _) => out.put_nil(),
        (Content::Expired, _) => out.put_bool(true),
    }
}

/// The largest size of an entry without key and value: lengths 3 + 5, version and TTL 9 each.
pub(crate) const ENTRY_HEAD_BYTES: usize = 26;

/// The delta of one owner, as received.
#[derive(Clone, Debug)]
pub struct OwnerDelta<'a> {
    /// The owner.
    pub owner: Peer,
    /// The head.
    pub delta: Delta,
    /// The entries.
    pub entries: Entries<'a>,
}

/// Reads deltas, and ends after the first malformed one.
#[derive(Clone, Debug)]
pub struct Deltas<'a> {
    reader: Reader<'a>,
    base: u64,
}

impl<'a> Deltas<'a> {
    pub(crate) fn new(bytes: &'a [u8], base: u64) -> Self {
        Deltas { reader: Reader::new(bytes), base }
    }

    /// Whether all deltas and entries can be read.
    pub fn are_well_formed(&self) -> bool {
        self.clone().all(|part| part.is_ok_and(|mut part| part.entries.all(|entry| entry.is_ok())))
    }

    fn read(&mut self) -> Result<OwnerDelta<'a>, Malformed> {
        let (owner, generation) = read_owner(&mut self.reader, self.base)?;
        let from: u64 = self.reader.uint()?;
        let to: u64 = from.checked_add(self.reader.uint()?).ok_or(Malformed)?;
        let owner_version = to.checked_add(self.reader.uint()?).ok_or(Malformed)?;
        let gc_version = self.reader.uint()?;
        let entries = Entries::new(self.reader.bin()?, from);
        Ok(OwnerDelta {
            owner,
            delta: Delta { generation, from, to, gc_version, owner_version },
            entries,
        })
    }
}

reads!(Deltas, OwnerDelta<'a>);

/// An entry, as received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireEntry<'a> {
    /// The key.
    pub key: &'a str,
    /// The version.
    pub version: u64,
    /// The time until the TTL ends. `None` without a TTL.
    pub ttl: Option<Duration>,
    /// The value or tombstone.
    pub content: WireContent<'a>,
}

/// The content of an entry, as received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireContent<'a> {
    /// A whole value.
    Value(&'a [u8]),
    /// A tombstone.
    Deleted,
    /// A value whose TTL has ended.
    Expired,
    /// The size of a value that is fetched separately.
    Awaited(usize),
}

/// Reads the entries of one owner, and ends after the first malformed one.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    reader: Reader<'a>,
    previous: u64,
}

impl<'a> Entries<'a> {
    /// Reads entries that follow version `from`.
    pub(crate) fn new(bytes: &'a [u8], from: u64) -> Self {
        Entries { reader: Reader::new(bytes), previous: from }
    }

    /// The bytes that are left.
    pub(crate) fn as_bytes(&self) -> &'a [u8] {
        self.reader.as_bytes()
    }

    fn read(&mut self) -> Result<WireEntry<'a>, Malformed> {
        let reader = &mut self.reader;
        let key = reader.str()?;
        let step = reader.uint()?;
        let version = self.previous.checked_add(step).filter(|_| step > 0).ok_or(Malformed)?;
        self.previous = version;
        let ttl = if reader.nil() { None } else { Some(Duration::from_millis(reader.uint()?)) };
        let content = if reader.nil() {
            WireContent::Deleted
        } else if reader.true_() {
            WireContent::Expired
        } else if reader.at_bin() {
            WireContent::Value(reader.bin()?)
        } else {
            WireContent::Awaited(Some(reader.uint()?).filter(|size| *size > 0).ok_or(Malformed)?)
        };
        Ok(WireEntry { key, version, ttl, content })
    }
}

reads!(Entries, WireEntry<'a>);
