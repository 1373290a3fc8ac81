//! An entry of a map: a value or a tombstone, with its version.

use std::hash::Hasher;
use std::time::Duration;

use siphasher::sip::SipHasher13;

use crate::instant::Instant;
use crate::value::{Key, Value};

/// Identifies a value without its bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ValueId {
    /// The size of the value in bytes.
    pub size: usize,
    /// SipHash-1-3 with a zero key over the bytes.
    pub hash: u64,
}

impl ValueId {
    /// The id of these bytes.
    pub fn of(bytes: &[u8]) -> ValueId {
        ValueId { size: bytes.len(), hash: SipHasher13::new().hash(bytes) }
    }
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Content {
    /// A value.
    Value(Value),
    /// A value that has not arrived yet. It is fetched separately, so that later entries do not
    /// wait for it.
    Awaited(ValueId),
    /// A tombstone: the owner deleted the key.
    Deleted,
    /// The TTL has ended: a tombstone of the owner, or an entry whose deadline has passed here.
    Expired,
}

impl Content {
    /// The size of the value in bytes. 0 without a value.
    pub fn size(&self) -> usize {
        match self {
            Content::Value(value) => value.as_bytes().len(),
            Content::Awaited(id) => id.size,
            Content::Deleted | Content::Expired => 0,
        }
    }
}

/// An entry of a map.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The version that the owner gave to this write.
    pub version: u64,
    /// The value or tombstone.
    pub content: Content,
    /// The end of the TTL on this node's clock. `None` without a TTL.
    pub deadline: Option<Instant>,
    /// Whether the entry is stale: it is from before a transfer of the whole map that has not
    /// confirmed it yet. It is readable, but not offered to other members.
    pub stale: bool,
    /// Whether the previous entry of the key had or announced the same value. Rumors then carry
    /// only the value's id, even after it has expired here, because resending whole values would
    /// keep an overloaded cluster overloaded.
    pub(crate) is_renewal: bool,
    /// Whether the entry with the next version belongs to the same update. No delta ends between
    /// the two, so readers get both at once.
    pub(crate) continues: bool,
    pub(super) value_hash: u64,
}

impl Entry {
    /// The bytes that an entry counts toward the limits, in addition to its key and value.
    pub const OVERHEAD: usize = 200;

    /// Creates a confirmed entry.
    pub fn new(version: u64, content: Content, deadline: Option<Instant>) -> Self {
        let value_hash = match &content {
            Content::Value(value) => ValueId::of(value.as_bytes()).hash,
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

    /// The id of the value, whether it has arrived or not. Its size is 0 without a value.
    pub fn value_id(&self) -> ValueId {
        ValueId { size: self.content.size(), hash: self.value_hash }
    }

    /// The value, if it has arrived and its TTL has not ended. The TTL has ended at the deadline
    /// itself.
    pub fn readable(&self, now: Instant) -> Option<&Value> {
        match &self.content {
            Content::Value(value) if self.deadline.is_none_or(|deadline| now < deadline) => {
                Some(value)
            }
            _ => None,
        }
    }

    /// The time until the TTL ends. `None` without a TTL. It is rounded up to milliseconds, as in
    /// datagrams, so that it is 0 only when the TTL has ended.
    pub fn ttl(&self, now: Instant) -> Option<Duration> {
        self.deadline.map(|deadline| {
            let left = (deadline - now).as_micros().div_ceil(1000);
            Duration::from_millis(u64::try_from(left).unwrap_or(u64::MAX))
        })
    }

    /// Whether it is a tombstone of the owner, and not an entry that expired by this node's clock.
    pub(super) fn is_tombstone(&self) -> bool {
        match self.content {
            Content::Value(_) | Content::Awaited(_) => false,
            Content::Deleted => true,
            Content::Expired => self.deadline.is_none(),
        }
    }

    /// The hash of the entry as the owner wrote it. It does not depend on whether the TTL has ended
    /// here, or the value has arrived.
    pub(super) fn hash(&self, key: &Key) -> u64 {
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
            // The value is left out, because it is gone once the TTL has ended.
            hasher.write_u8(2);
        }
        hasher.finish()
    }

    /// Whether the entry holds a value, even one whose TTL has ended.
    pub(super) fn has_value(&self) -> bool {
        matches!(self.content, Content::Value(_))
    }

    /// The size of the entry, as the limits count it.
    pub(super) fn bytes(&self, key: &str) -> usize {
        key.len() + self.content.size() + Entry::OVERHEAD
    }
}
