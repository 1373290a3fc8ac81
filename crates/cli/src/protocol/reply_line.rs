//! The line that answers a request, and the memory that it takes until it is written.

use std::io::{self, Write};

use grapevine_cluster::Entry;
use serde::Serialize;
use serde_json::value::RawValue;

use super::shared::Exported;
use super::{Reply, ReplyError};

#[derive(Serialize)]
#[serde(untagged)]
pub enum ReplyLine<'a> {
    Ok {
        id: &'a RawValue,
        ok: bool,
        /// Whether the reply covers only the members that a joining agent knows so far.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        joining: bool,
        #[serde(flatten)]
        reply: Reply,
    },
    Error {
        id: &'a RawValue,
        error: ReplyError,
    },
}

impl<'a> ReplyLine<'a> {
    pub fn new(id: &'a RawValue, outcome: Result<Reply, ReplyError>) -> ReplyLine<'a> {
        match outcome {
            Ok(reply) => ReplyLine::Ok { id, ok: true, joining: false, reply },
            Err(error) => ReplyLine::Error { id, error },
        }
    }

    pub fn partial(id: &'a RawValue, reply: Reply) -> ReplyLine<'a> {
        ReplyLine::Ok { id, ok: true, joining: true, reply }
    }

    /// Estimates the memory that the reply keeps in use while its client doesn't read it.
    pub fn bytes(&self) -> usize {
        let ReplyLine::Ok { reply, .. } = self else { return json_length(self) };
        // Formatting values and long lists twice would be slow.
        match reply {
            Reply::Entry(entry) => entry_bytes(entry),
            Reply::Found { found } => found.iter().map(entry_bytes).sum(),
            Reply::SharedEntry(entry) => entry.value.as_msgpack().len(),
            Reply::SharedEntries { entries } | Reply::Exported { entries: Exported(entries) } => {
                entries.bytes()
            }
            _ => json_length(self),
        }
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.key.len() + entry.value.as_msgpack().len()
}

fn json_length(line: &ReplyLine<'_>) -> usize {
    let mut length = Length(0);
    let _ = serde_json::to_writer(&mut length, line);
    length.0
}

/// Counts the bytes that are written to it.
struct Length(usize);

impl Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
