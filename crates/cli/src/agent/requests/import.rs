//! Imports of shared keys. An import can be longer than a line, so it arrives in parts, and is
//! written once it is complete.

use std::time::Duration;

use grapevine_cluster::{Error, SharedKeys, SharedWrite, Value};
use serde::Deserialize;

use crate::agent::state::quota::{Client, Quota, Share};
use crate::agent::state::write_log::Lifetime;
use crate::protocol::ReplyError;
use crate::protocol::shared::{Encoded, ImportedEntry};

/// The fields of `shared_import`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Import {
    entries: Vec<ImportedEntry>,
    /// The number of entries in the earlier parts. It keeps a client that doesn't wait for replies
    /// from completing an import after one of its parts was refused.
    #[serde(default)]
    offset: usize,
    #[serde(default)]
    more: bool,
    pub note: Option<String>,
    pub wait: Option<bool>,
    pub timeout_ms: Option<u64>,
    pub deadline_ms: Option<u64>,
}

/// The parts that one connection has sent so far.
#[derive(Default)]
pub struct PendingImport {
    entries: Vec<ImportedEntry>,
    memory: Vec<Share>,
}

impl PendingImport {
    /// Adds a part, and returns the whole import if that was the last one. An error discards the
    /// earlier parts.
    pub fn add(
        &mut self,
        mut part: Import,
        memory: &Quota,
        client: Client,
    ) -> Result<Option<Import>, ReplyError> {
        if part.offset == 0 {
            *self = PendingImport::default();
        }
        let mut pending = std::mem::take(self);
        if part.offset != pending.entries.len() {
            let text = format!(
                "shared_import: `offset` is {}, but {} entries have arrived; start again at 0",
                part.offset,
                pending.entries.len()
            );
            return Err(ReplyError::new("bad_request", text));
        }
        let share = memory.take(client, part.bytes()).map_err(|_| {
            ReplyError::overloaded(
                "the agent has no memory left for this import; split it into smaller ones",
            )
        })?;
        pending.memory.push(share);
        pending.entries.append(&mut part.entries);
        if part.more {
            *self = pending;
            return Ok(None);
        }
        Ok(Some(Import { entries: join_pieces(pending.entries)?, ..part }))
    }
}

impl Import {
    /// Estimates the memory that the entries take.
    pub fn bytes(&self) -> usize {
        self.data_bytes() + 128 * (self.entries.len() + 1)
    }

    pub fn keys(&self) -> impl Iterator<Item = (&str, Lifetime)> {
        self.entries.iter().map(|entry| {
            let lifetime = entry.ttl_ms.map_or(Lifetime::Lasting, |_| Lifetime::Fleeting);
            (entry.key.as_str(), lifetime)
        })
    }

    /// Writes all entries, or none.
    pub fn write(
        &self,
        shared: &SharedKeys,
        note: Option<&str>,
    ) -> Result<SharedWrite, ReplyError> {
        let writes = self.entries.iter().map(|entry| {
            (&entry.key, entry.msgpack.0.clone(), entry.ttl_ms.map(Duration::from_millis))
        });
        shared.import_with_note(writes, note).map_err(|error| {
            ReplyError::new(error.code(), format!("nothing was imported: {}", self.explain(&error)))
        })
    }

    /// Adds the entry that caused an error, or else the size of the import.
    fn explain(&self, error: &Error) -> String {
        if let Error::SharedKeysFull { keys, .. } = error {
            return format!(
                "{} keys ({} bytes plus overhead) don't fit beside the {keys} existing ones; shared \
                 keys may use a quarter of `limits.keys` and `limits.map_bytes`, so import fewer, \
                 or raise these limits on every node",
                self.entries.len(),
                self.data_bytes()
            );
        }
        let is_cause = |entry: &ImportedEntry| match error {
            Error::KeyTooLong { limit, .. } => entry.key.len() > *limit,
            Error::ValueTooLarge { limit, .. } => entry.msgpack.0.as_msgpack().len() > *limit,
            _ => false,
        };
        match self.entries.iter().position(is_cause) {
            Some(index) => {
                format!("entry {} (`{:.256}`): {error}", index + 1, self.entries[index].key)
            }
            None => error.to_string(),
        }
    }

    fn data_bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.key.len() + entry.msgpack.0.as_msgpack().len()).sum()
    }
}

/// Puts the values together that were too long for a line.
fn join_pieces(pieces: Vec<ImportedEntry>) -> Result<Vec<ImportedEntry>, ReplyError> {
    let mut entries = Vec::with_capacity(pieces.len());
    let mut pieces = pieces.into_iter();
    while let Some(mut entry) = pieces.next() {
        if entry.continued {
            let mut bytes = entry.msgpack.0.as_msgpack().to_vec();
            while entry.continued {
                entry = pieces.next().filter(|next| next.key == entry.key).ok_or_else(|| {
                    let text = "shared_import: an entry with `continued` must be followed by one \
                                with the same key";
                    ReplyError::new("bad_request", text)
                })?;
                bytes.extend_from_slice(entry.msgpack.0.as_msgpack());
            }
            entry.msgpack = Encoded(Value::from_msgpack(bytes));
        }
        entries.push(entry);
    }
    Ok(entries)
}
