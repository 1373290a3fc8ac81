//! What applications see of a shared key's record.

use std::hash::Hasher;
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use siphasher::sip::SipHasher13;

use crate::error::Error;
use crate::instant::Instant;
use crate::member::{Name, milliseconds_if_any};
use crate::protocol::Core;
use crate::protocol::state::SharedRecord;
use crate::value::{Key, Value};

/// A shared key and its value.
///
/// When serialized, the TTL becomes a `ttl_ms` field in whole milliseconds, and the time of the
/// write becomes `written_ms`, in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SharedEntry {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
    /// The TTL that remained when the entry was read, or `None` if it never expires.
    #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
    /// The member that wrote the value. It may have left long ago.
    pub writer: Name,
    /// When the value was written, by the writer's clock. If clocks differ, that can be earlier
    /// than the write that it has replaced.
    #[serde(rename = "written_ms", serialize_with = "unix_milliseconds")]
    pub written: SystemTime,
    /// Identifies the write, for [`SharedEdit::if_version`](crate::SharedEdit::if_version). It is
    /// the same on every member, and every write changes it, even one that only renews a TTL.
    /// Versions have no order, so only compare them for equality.
    pub version: String,
    /// The [note](crate::SharedEdit::note) of the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Why the key is gone, if a watch reports it as [removed](crate::Change::Removed) and can tell.
    /// The other fields then describe its last value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removal: Option<Removal>,
}

/// Why a shared key is gone.
///
/// When serialized, it has a `cause` of `deleted` or `expired`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "cause", rename_all = "lowercase")]
#[non_exhaustive]
pub enum Removal {
    /// A member has deleted the key.
    #[non_exhaustive]
    Deleted {
        /// That member.
        writer: Name,
        /// When it did so, as for [`SharedEntry::written`].
        #[serde(rename = "written_ms", serialize_with = "unix_milliseconds")]
        written: SystemTime,
        /// The [note](crate::SharedEdit::note) of the deletion.
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<String>,
    },
    /// The key's TTL has run out.
    Expired,
}

impl SharedEntry {
    /// Decodes the value as a `T`.
    ///
    /// # Errors
    /// Returns [`Error::Decode`] if the value isn't a valid `T`. The error includes the key.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.value.decode().map_err(|error| error.with_key(&self.key))
    }

    pub(super) fn new(now: Instant, key: Key, record: &SharedRecord) -> Option<SharedEntry> {
        Some(SharedEntry {
            key,
            value: Value::from_msgpack(record.value(now)?),
            ttl: record.ttl(now),
            writer: record.stamp().writer.into(),
            written: time_of(record.stamp().written()),
            version: version_of(record),
            note: note_of(record),
            removal: None,
        })
    }

    pub(super) fn read(core: &Core, now: Instant, key: &str) -> Option<SharedEntry> {
        SharedEntry::new(now, key.into(), core.table().get(key)?)
    }
}

impl Removal {
    /// Works out what has become of `last`, given the key's record now.
    pub(super) fn of(
        now: Instant,
        last: &SharedRecord,
        current: Option<&SharedRecord>,
    ) -> Option<Removal> {
        let Some(current) = current else {
            return last.has_expired(now).then_some(Removal::Expired);
        };
        if current.is_same_write(last) {
            return last.deadline().map(|_| Removal::Expired);
        }
        if current.is_deletion() {
            let writer = current.stamp().writer.into();
            let written = time_of(current.stamp().written());
            return Some(Removal::Deleted { writer, written, note: note_of(current) });
        }
        (!current.is_tombstone() || last.has_expired(now)).then_some(Removal::Expired)
    }
}

/// Derives a version from what makes a write unique. The record's hash won't do, because members
/// may change its `keep`.
pub(super) fn version_of(record: &SharedRecord) -> String {
    let stamp = record.stamp();
    let mut hasher = SipHasher13::new();
    hasher.write(&stamp.timestamp.to_le_bytes());
    hasher.write(&stamp.lead.to_le_bytes());
    hasher.write(stamp.writer.as_bytes());
    // The letter keeps shells and YAML from taking it for a number.
    format!("v{:016x}", hasher.finish())
}

pub(super) fn note_of(record: &SharedRecord) -> Option<String> {
    record.remarks().note.map(str::to_owned)
}

pub(super) fn time_of(unix_micros: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(unix_micros)
}

pub(super) fn unix_milliseconds<S: Serializer>(
    time: &SystemTime,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    serializer.serialize_u64(since_epoch.as_millis() as u64)
}
