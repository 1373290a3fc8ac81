//! The encoding of deltas: a head and its entries for each owner, back to back in a `bin`.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::msgpack::{Malformed, Reader, Write};
use crate::protocol::state::{Content, Delta, DeltaEntry, Entry, KeyCache, ValueId};
use crate::protocol::wire::records::{flag, millis, read_peer, reads};
use crate::value::{Key, Value};

/// The entry flag that says the next entry belongs to the same update.
const CONTINUES: u64 = 1;
// Delta flags.
const OMITS_TRANSIENT: u64 = 1;
const RARE: u64 = 2;

/// Appends one owner's delta. `previous` is the owner of the preceding delta, `entries` was filled
/// by [`put_entry`], and `base` is the generation in the message header.
pub fn put_delta(
    out: &mut Vec<u8>,
    previous: Option<PeerAddr>,
    owner: PeerAddr,
    delta: &Delta,
    entries: &[u8],
    base: u64,
) {
    let flags = flag(OMITS_TRANSIENT, delta.omits_transient) | flag(RARE, delta.is_rare);
    let optional = [delta.to - delta.from, delta.gc_version, delta.owner_version - delta.to, flags];
    let optional = without_defaults(&optional, &[1, 0, 0, 0]);
    out.put_array(4 + optional.len());
    match previous.and_then(|previous| previous.difference(owner)) {
        Some(difference) => out.put_uint(difference.into()),
        None => out.put_bin(&owner.to_wire()),
    }
    out.put_int(delta.generation.wrapping_sub(base).cast_signed());
    out.put_uint(delta.from);
    out.put_bin(entries);
    out.put_uints(optional);
}

/// Omits trailing fields that have their default values.
fn without_defaults<'a, T: PartialEq>(fields: &'a [T], defaults: &[T]) -> &'a [T] {
    match fields.iter().zip(defaults).rposition(|(field, default)| field != default) {
        Some(last) => &fields[..=last],
        None => &[],
    }
}

/// The maximum size of a delta without its entries.
pub(crate) const DELTA_HEAD_BYTES: usize = 1 + 20 + 9 + 4 * 9 + 3 + 1;

/// Appends an entry to a delta's entries. `previous` is the version of the preceding entry, or the
/// delta's `from` for the first entry. Unless `is_whole` is set, only the value's ID is sent.
pub fn put_entry(
    out: &mut Vec<u8>,
    key: &Key,
    entry: &Entry,
    previous: u64,
    now: Instant,
    is_whole: bool,
) {
    let content = match &entry.content {
        Content::Deleted => WireContent::Deleted,
        Content::Expired => WireContent::Expired,
        _ if entry.deadline.is_some_and(|deadline| deadline <= now) => WireContent::Expired,
        Content::Value(value) if is_whole => WireContent::Value(value.as_msgpack()),
        _ => WireContent::Awaited(entry.value_id()),
    };
    let step = entry.version.saturating_sub(previous);
    let ttl = entry.ttl(now).map(millis);
    let hash = match content {
        WireContent::Awaited(id) => Some(id.hash),
        _ => None,
    };
    let flags = entry.continues.then_some(CONTINUES);
    let optional = [Some(step), ttl, hash, flags];
    let optional = without_defaults(&optional, &[Some(1), None, None, None]);
    out.put_array(2 + optional.len());
    out.put_str(key);
    match content {
        WireContent::Value(bytes) => out.put_bin(bytes),
        WireContent::Awaited(id) => out.put_uint(id.size as u64),
        WireContent::Deleted => out.put_nil(),
        WireContent::Expired => out.put_bool(true),
    }
    for field in optional {
        out.put_optional(*field);
    }
}

/// The maximum size of an entry, excluding its key and value: array 1, lengths 3 each, version and
/// TTL 9 each.
pub(super) const ENTRY_HEAD_BYTES: usize = 25;

/// One owner's delta, as received.
#[derive(Clone, Debug)]
pub struct OwnerDelta<'a> {
    /// The owner.
    pub owner: PeerAddr,
    /// The head.
    pub delta: Delta,
    /// The entries.
    pub entries: Entries<'a>,
}

/// Reads deltas, stopping after the first malformed one.
#[derive(Clone, Debug)]
pub struct Deltas<'a> {
    reader: Reader<'a>,
    base: u64,
    previous: Option<PeerAddr>,
}

impl<'a> Deltas<'a> {
    pub(crate) fn new(bytes: &'a [u8], base: u64) -> Self {
        Deltas { reader: Reader::new(bytes), base, previous: None }
    }

    /// Whether all deltas and entries can be read.
    pub fn are_well_formed(&self) -> bool {
        self.clone().all(|part| match part {
            Ok(mut part) => part.entries.all(|entry| entry.is_ok()),
            Err(Malformed) => false,
        })
    }

    fn read(&mut self) -> Result<OwnerDelta<'a>, Malformed> {
        self.reader.array(4..=8, |reader, fields| {
            let owner = match self.previous {
                Some(previous) if !reader.at_bin() => previous.with_difference(reader.uint()?),
                _ => read_peer(reader)?,
            };
            self.previous = Some(owner);
            let generation = self.base.wrapping_add(reader.int()?.cast_unsigned());
            let from: u64 = reader.uint()?;
            let entries = Entries::new(reader.bin()?, from);
            let versions = if fields > 4 { reader.uint()? } else { 1 };
            let gc_version = if fields > 5 { reader.uint()? } else { 0 };
            let versions_ahead = if fields > 6 { reader.uint()? } else { 0 };
            let to = from.checked_add(versions).ok_or(Malformed)?;
            let owner_version = to.checked_add(versions_ahead).ok_or(Malformed)?;
            let flags: u64 = if fields > 7 { reader.uint()? } else { 0 };
            let omits_transient = flags & OMITS_TRANSIENT != 0;
            let is_rare = flags & RARE != 0;
            let delta =
                Delta { generation, from, to, gc_version, owner_version, omits_transient, is_rare };
            Ok(OwnerDelta { owner, delta, entries })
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
    /// The remaining TTL, if there is one.
    pub ttl: Option<Duration>,
    /// The value or tombstone.
    pub content: WireContent<'a>,
    /// Whether the entry with the next version belongs to the same update.
    pub continues: bool,
}

impl WireEntry<'_> {
    /// Copies the entry out of its datagram, which arrived `age` ago.
    pub fn to_entry(self, age: Duration, keys: &mut KeyCache) -> DeltaEntry {
        let content = match self.content {
            WireContent::Value(bytes) => Content::Value(Value::from_msgpack(bytes)),
            WireContent::Awaited(id) => Content::Awaited(id),
            WireContent::Deleted => Content::Deleted,
            WireContent::Expired => Content::Expired,
        };
        let ttl = self.ttl.map(|ttl| ttl.saturating_sub(age));
        let WireEntry { key, version, continues, .. } = self;
        DeltaEntry { key: keys.get(key), version, content, ttl, continues }
    }
}

/// The content of an entry, as received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireContent<'a> {
    /// A whole value.
    Value(&'a [u8]),
    /// A tombstone.
    Deleted,
    /// A value whose TTL has expired.
    Expired,
    /// A value that the receiver either already has or fetches separately.
    Awaited(ValueId),
}

/// Reads one owner's entries, stopping after the first malformed one.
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
        self.reader.array(2..=6, |reader, fields| {
            let key = reader.str()?;
            let mut content = if reader.nil() {
                WireContent::Deleted
            } else if reader.true_() {
                WireContent::Expired
            } else if reader.at_bin() {
                WireContent::Value(reader.bin()?)
            } else {
                WireContent::Awaited(ValueId { size: reader.uint()?, hash: 0 })
            };
            let mut field =
                |index| if index < fields { reader.optional::<u64>() } else { Ok(None) };
            let step = field(2)?.unwrap_or(1);
            let ttl = field(3)?.map(Duration::from_millis);
            let hash = field(4)?;
            let flags = field(5)?.unwrap_or(0);
            if let WireContent::Awaited(id) = &mut content {
                if id.size == 0 {
                    return Err(Malformed);
                }
                id.hash = hash.ok_or(Malformed)?;
            }
            if step == 0 {
                return Err(Malformed);
            }
            let version = self.previous.checked_add(step).ok_or(Malformed)?;
            self.previous = version;
            Ok(WireEntry { key, version, ttl, content, continues: flags & CONTINUES != 0 })
        })
    }
}

reads!(Entries, WireEntry<'a>);
