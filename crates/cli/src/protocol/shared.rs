//! Shared keys in the form in which they are exported and imported.
//!
//! Values stay in MessagePack, because JSON can't represent all of them, and can be six times as
//! large.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use grapevine_cluster::{SharedEntry, Value};
use grapevine_embed::{unix_milliseconds, whole_milliseconds};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// An entry in the reply to `shared_export`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportedEntry {
    pub key: String,
    pub msgpack: Encoded,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    pub writer: String,
    pub written_ms: u64,
}

/// An entry in a `shared_import` request.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportedEntry {
    pub key: String,
    pub msgpack: Encoded,
    pub ttl_ms: Option<u64>,
}

/// A value that is serialized as its exact bytes, in Base64.
#[derive(Clone, Debug, PartialEq)]
pub struct Encoded(pub Value);

impl From<SharedEntry> for ExportedEntry {
    fn from(entry: SharedEntry) -> ExportedEntry {
        ExportedEntry {
            key: entry.key.to_string(),
            msgpack: Encoded(entry.value),
            ttl_ms: entry.ttl.map(whole_milliseconds),
            writer: entry.writer.to_string(),
            written_ms: unix_milliseconds(entry.written),
        }
    }
}

impl Encoded {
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
