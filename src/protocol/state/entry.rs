//! A map entry: a value or a tombstone, with its version.

use std::hash::Hasher;
use std::time::Duration;

use siphasher::sip::SipHasher13;

use crate::instant::Instant;
use crate::protocol::state::transient::is_transient;
use crate::value::{Key, Value};

/// Identifies a value without its bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ValueId {
    /// The size of the value in bytes.
    pub size: usize,
    /// The SipHash-1-3 of the bytes, with a zero key.
    pub hash: u64,
}

impl ValueId {
    /// The ID of these bytes.
    pub fn of(bytes: &[u8]) -> ValueId {
        ValueId { size: bytes.len(), hash: SipHasher13::new().hash(bytes) }
    }
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Content {
    /// A value.
    Value(Value),
    /// A value that hasn't arrived yet. It is fetched separately so that it doesn't hold up later
    /// entries.
    Awaited(ValueId),
    /// A tombstone: the owner deleted the key.
    Deleted,
    /// The TTL has expired. This is either the owner's tombstone, or an entry whose deadline has
    /// passed on this node.
    Expired,
}

impl Content {
    /// The size of the value in bytes, or 0 if there is no value.
    pub fn size(&self) -> usize {
        match self {
            Content::Value(value) => value.as_msgpack().len(),
            Content::Awaited(id) => id.size,
            Content::Deleted | Content::Expired => 0,
        }
    }
}

/// An entry in a map.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The version that the owner assigned to this write.
    pub version: u64,
    /// The value or tombstone.
    pub content: Content,
    /// When the entry expires on this node's clock, if it has a TTL.
    pub deadline: Option<Instant>,
    /// Whether the entry predates a full transfer that hasn't confirmed it yet. A stale entry is
    /// readable, but isn't offered to other members.
    pub stale: bool,
    /// Whether the key's previous entry had the same value ID. Rumors then carry only the ID, even
    /// if the value has expired here, because resending whole values would keep an overloaded
    /// cluster overloaded.
    pub(crate) is_renewal: bool,
    /// Whether the entry with the next version belongs to the same update. A delta never ends
    /// between the two, so readers see them together.
    pub(crate) continues: bool,
    pub(super) value_hash: u64,
}

impl Entry {
    /// The bytes that each entry counts toward the limits, on top of its key and value.
    pub const OVERHEAD: usize = 200;

    /// Creates a confirmed entry.
    pub fn new(version: u64, content: Content, deadline: Option<Instant>) -> Self {
        let value_hash = match &content {
            Content::Value(value) => ValueId::of(value.as_msgpack()).hash,
            Content::Awaited(id) => id.hash,
            Content::Deleted | Content::Expired => 0,
        };
        Entry {
            version,
            content,
            deadline,
            stale: false,
            is_renewal: false,
            continues: false,
            value_hash,
        }
    }

    /// The value's ID, whether or not the value has arrived. The size is 0 if there is no value.
    pub fn value_id(&self) -> ValueId {
        ValueId { size: self.content.size(), hash: self.value_hash }
    }

    /// The value, if it has arrived and hasn't expired. At the deadline itself, it counts as
    /// expired.
    pub fn readable(&self, now: Instant) -> Option<&Value> {
        match &self.content {
            Content::Value(value) if self.deadline.is_none_or(|deadline| now < deadline) => {
                Some(value)
            }
            _ => None,
        }
    }

    /// The remaining TTL, if there is one. It is rounded up to whole milliseconds, as on the wire,
    /// so it is 0 only once the entry has expired.
    pub fn ttl(&self, now: Instant) -> Option<Duration> {
        self.deadline.map(|deadline| {
            let left = (deadline - now).as_micros().div_ceil(1000);
            Duration::from_millis(u64::try_from(left).unwrap_or(u64::MAX))
        })
    }

    /// Whether this is a tombstone written by the owner, as opposed to an entry that has only
    /// expired by this node's clock.
    pub(super) fn is_tombstone(&self) -> bool {
        match self.content {
            Content::Value(_) | Content::Awaited(_) => false,
            Content::Deleted => true,
            Content::Expired => self.deadline.is_none(),
        }
    }

    /// Hashes the entry as the owner wrote it, regardless of whether the value has arrived or
    /// expired here. A transient entry counts as 0, because a copy may not have it.
    pub(super) fn hash(&self, key: &Key) -> u64 {
        if is_transient(key) {
            return 0;
        }
        let mut hasher = SipHasher13::new();
        hasher.write(&self.version.to_le_bytes());
        hasher.write(key.as_bytes());
        // No key contains this byte, so it marks the end of the key.
        hasher.write_u8(0xff);
        if self.is_tombstone() {
            hasher.write_u8(0);
        } else if self.deadline.is_none() {
            hasher.write_u8(1);
            hasher.write(&self.value_hash.to_le_bytes());
        } else {
            // The value is left out, because it is gone once the TTL has expired.
            hasher.write_u8(2);
        }
        hasher.finish()
    }

    /// Whether the entry holds a value, even one that is past its deadline.
    pub(crate) fn has_value(&self) -> bool {
        matches!(self.content, Content::Value(_))
    }

    /// The entry's size for the purpose of the limits.
    pub(super) fn bytes(&self, key: &str) -> usize {
        key.len() + self.content.size() + Entry::OVERHEAD
    }
}
