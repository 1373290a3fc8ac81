//! The transfer of one large value. Its pieces arrive in any order.

use std::net::SocketAddr;

use crate::config::Limits;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::membership::maps;
use crate::protocol::path::Path;
use crate::protocol::replication::transfer::assembly::Assembly;
use crate::protocol::state::{Awaited, Content, Entry, ValueId, ValueKind};
use crate::protocol::wire::{AnswerLimit, Fetch, Message, Piece};
use crate::value::{Key, Value};

/// Identifies a key in a particular generation of a member's map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ValueKey {
    pub(crate) owner: PeerAddr,
    pub(crate) generation: u64,
    pub(crate) key: Key,
}

/// Fetches a key's value. The server chooses which version to send, and the transfer then sticks
/// with it, even if the owner overwrites it.
#[derive(Debug)]
pub(super) struct ValueTransfer {
    pub(super) name: ValueKey,
    pub(super) kind: ValueKind,
    value: ValueId,
    /// The version of the value. Before the first piece, the version that it has to exceed.
    version: u64,
    deadline: Option<Instant>,
    assembly: Assembly,
}

impl ValueTransfer {
    pub(super) fn new(name: ValueKey, kind: ValueKind, value: ValueId, version: u64) -> Self {
        let assembly = Assembly::new(value.size);
        ValueTransfer { name, kind, value, version, deadline: None, assembly }
    }

    /// The number of datagrams needed for the missing bytes, if each holds `room` bytes.
    pub(super) fn needed(&self, room: usize) -> usize {
        self.assembly.missing().iter().map(|range| range.len().div_ceil(room)).sum()
    }

    pub(super) fn request(&self, cx: &mut Context, path: &Path, id: u32, limit: AnswerLimit) {
        let ValueKey { owner, generation, ref key } = self.name;
        let ranges = self.assembly.encode_missing(cx.room().saturating_sub(key.len()));
        let fetch = Fetch {
            id,
            limit,
            owner,
            generation,
            key,
            value: self.value,
            after: self.version,
            ranges: &ranges,
        };
        cx.send_request(path, &Message::Fetch(fetch));
    }

    /// Adds a piece. Returns whether it filled in any missing bytes.
    pub(super) fn put(&mut self, now: Instant, limits: &Limits, piece: &Piece<'_>) -> bool {
        let end = piece.offset.saturating_add(piece.bytes.len());
        let is_usable = piece.value == self.value || piece.version > self.version;
        let largest = limits.largest_value_of(&self.name.key);
        let fits = end <= piece.value.size && piece.value.size <= largest;
        if !is_usable || !fits {
            return false;
        }
        if piece.value != self.value || !self.assembly.has_begun() {
            *self = ValueTransfer::new(self.name.clone(), self.kind, piece.value, piece.version);
            self.deadline = piece.ttl.map(|ttl| now + ttl);
        }
        self.assembly.put(piece.offset, piece.bytes)
    }

    /// The version of the value, once all of it has arrived.
    pub(super) fn complete_version(&self) -> Option<u64> {
        self.assembly.is_complete().then_some(self.version)
    }

    /// Stores the value if possible, and returns whether the transfer is finished. A value that is
    /// newer than its local entry has to wait, so that readers don't see it ahead of earlier
    /// changes.
    pub(super) fn finish(&mut self, cx: &mut Context, from: SocketAddr) -> bool {
        let member = cx.members.of_generation(self.name.owner, self.name.generation);
        let awaited = member.and_then(|member| member.map().awaits(&self.name.key));
        let Some(Awaited { entry, .. }) = awaited else { return true };
        let is_due = self.value == entry.value_id() || self.version <= entry.version;
        if !is_due || !self.assembly.is_complete() {
            return false;
        }
        let value = Content::Value(Value::from_msgpack(self.assembly.take_bytes()));
        let entry = Entry::new(self.version, value, self.deadline);
        maps::store_value(cx, from, self.name.owner, &self.name.key, entry);
        true
    }
}
