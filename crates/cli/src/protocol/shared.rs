//! Shared keys in the form in which they are exported, imported and listed in a history.
//!
//! Values stay in MessagePack, because JSON can't represent all of them, and can be six times as
//! large.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use grapevine_cluster::support::{Item, Items, KeyHistory, PastChange, SharedSnapshot, read_items};
use grapevine_cluster::{SharedEntry, Value};
use grapevine_embed::{unix_milliseconds, value_from_json, whole_milliseconds};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::Reply;

/// The entries in the reply to `shared_export`.
#[derive(Debug)]
pub struct Exported(pub SharedSnapshot);

/// An entry in the reply to `shared_export`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportedEntry {
    pub key: String,
    pub msgpack: Encoded,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    pub writer: String,
    pub written_ms: u64,
    /// A backup doesn't need it, and `shared export` has to work with any agent.
    #[serde(default)]
    pub version: String,
}

/// An entry in a `shared_import` request.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportedEntry {
    pub key: String,
    pub msgpack: Encoded,
    pub ttl_ms: Option<u64>,
    /// Whether this is only a piece of a value, and the next entry has more of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continued: bool,
}

/// A change in the reply to `shared_history` or `shared_lost`.
#[derive(Debug, Serialize)]
pub struct PastLine {
    #[serde(flatten)]
    change: PastChange,
    /// As in a backup, so that the change can be imported.
    #[serde(skip_serializing_if = "Option::is_none")]
    msgpack: Option<Encoded>,
}

/// A value that is serialized as its exact bytes, in Base64.
#[derive(Clone, Debug, PartialEq)]
pub struct Encoded(pub Value);

impl Serialize for Exported {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.entries().map(ExportedEntry::from))
    }
}

impl From<SharedEntry> for ExportedEntry {
    fn from(entry: SharedEntry) -> ExportedEntry {
        ExportedEntry {
            key: entry.key.to_string(),
            msgpack: Encoded(entry.value),
            ttl_ms: entry.ttl.map(whole_milliseconds),
            writer: entry.writer.to_string(),
            written_ms: unix_milliseconds(entry.written),
            version: entry.version,
        }
    }
}

impl From<KeyHistory> for Reply {
    fn from(history: KeyHistory) -> Reply {
        Reply::History {
            since_ms: unix_milliseconds(history.since),
            changes: history.changes.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<PastChange> for PastLine {
    fn from(change: PastChange) -> PastLine {
        let msgpack = change.value.clone().map(Encoded).and_then(|value| {
            let json = value.to_json();
            value.unless_restored_by(&json)
        });
        PastLine { change, msgpack }
    }
}

impl Encoded {
    /// Returns `None` if this JSON restores the same bytes, even after a tool such as jq has read
    /// and written it.
    pub fn unless_restored_by(self, json: &str) -> Option<Encoded> {
        let is_exact = value_from_json(json).is_ok_and(|restored| restored == self.0);
        (!is_exact || read_items(&self.0, has_fragile_number)).then_some(self)
    }

    /// The value as a client reads it in other replies.
    pub fn to_json(&self) -> String {
        serde_json::to_string(&self.0).unwrap_or_else(|_| "null".to_owned())
    }
}

impl Serialize for Encoded {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self.0.as_msgpack()))
    }
}

impl<'de> Deserialize<'de> for Encoded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Encoded, D::Error> {
        let bytes = STANDARD
            .decode(String::deserialize(deserializer)?)
            .map_err(|_| de::Error::custom("`msgpack` is not valid Base64"))?;
        Ok(Encoded(Value::from_msgpack(bytes)))
    }
}

/// Whether a program that reads every number as a double could write another value back. It would
/// round a large integer, and turn `1.0` into `1`.
fn has_fragile_number(mut items: Items<'_>) -> bool {
    const LARGEST_SAFE_INTEGER: u64 = (1 << 53) - 1;
    let mut left = 1_u64;
    while left > 0 {
        left -= 1;
        match items.read() {
            Item::List(len) => left += u64::from(len),
            Item::Map(len) => left += 2 * u64::from(len),
            Item::Signed(number) if number.unsigned_abs() > LARGEST_SAFE_INTEGER => return true,
            Item::Unsigned(number) if number > LARGEST_SAFE_INTEGER => return true,
            Item::Double(number) if number.fract() == 0.0 => return true,
            _ => {}
        }
    }
    false
}
