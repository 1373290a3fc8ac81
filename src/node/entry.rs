//! Map entries as the application sees them.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::instant::Instant;
use crate::member::{Name, PeerAddr, milliseconds_if_any};
use crate::node::backend::Backend;
use crate::protocol::Core;
use crate::protocol::state::{self, MapSnapshot, ServedMap};
use crate::value::{Key, Value, is_listed};

/// A key and value from a member's map, along with their metadata.
///
/// When serialized, the TTL becomes a `ttl_ms` field in whole milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Entry {
    /// The member that owns the key.
    pub peer: PeerAddr,
    /// The owner's name.
    pub name: Name,
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
    /// The value's version. Versions increase with every change to the owner's map.
    pub version: u64,
    /// The TTL that remained when the entry was read, or `None` if it never expires.
    #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
    /// Whether the entry may be out of date because the member restarted, its map is being
    /// transferred again, or a large new value is on its way. The version is 0 if the value is from
    /// before the restart.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
}

impl Entry {
    /// Decodes the value as a `T`.
    ///
    /// # Errors
    /// Returns [`Error::Decode`] if the value isn't a valid `T`. The error includes the key.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.value.decode().map_err(|error| error.with_key(&self.key))
    }

    /// Collects the entries under `prefix` from all live members, ordered by member and key.
    pub(super) fn find(backend: &Backend, prefix: &str) -> Vec<Entry> {
        let members = MemberSnapshot::all_alive(backend, prefix);
        members.iter().flat_map(MemberSnapshot::entries).collect()
    }

    /// Reads one of a member's entries, even if the member isn't alive.
    pub(super) fn read(core: &Core, now: Instant, peer: PeerAddr, key: &str) -> Option<Entry> {
        let first = core.map(peer)?.readable(key, now).next();
        let entry = first.filter(|(found, ..)| found.as_ref() == key)?;
        Some(Entry::new(peer, core.members().name(peer), now, entry))
    }

    pub(crate) fn new(
        peer: PeerAddr,
        name: Name,
        now: Instant,
        (key, entry, value): (&Key, &state::Entry, &Value),
    ) -> Self {
        Entry {
            peer,
            name,
            key: key.clone(),
            value: value.clone(),
            version: entry.version,
            ttl: entry.ttl(now),
            stale: entry.stale,
        }
    }
}

/// A point-in-time copy of a member and its entries under one key prefix.
///
/// Taking a snapshot is quick. Building the entries is not, so do that without the node's lock.
pub(super) struct MemberSnapshot<'a> {
    pub(super) peer: PeerAddr,
    pub(super) name: Name,
    pub(super) generation: u64,
    pub(super) map: MapSnapshot<'a>,
    prefix: &'a str,
    pub(super) now: Instant,
}

impl<'a> MemberSnapshot<'a> {
    /// Takes a snapshot of a member, even if it isn't alive.
    pub(super) fn of(core: &Core, now: Instant, peer: PeerAddr, prefix: &'a str) -> Option<Self> {
        let ServedMap { progress, map, .. } = core.members().map_to_serve(peer)?;
        Some(MemberSnapshot {
            peer,
            name: core.members().name(peer),
            generation: progress.generation,
            map: map.snapshot(prefix, now),
            prefix,
            now,
        })
    }

    /// Takes a snapshot of a member if it is alive and holds its name.
    pub(super) fn if_alive(
        core: &Core,
        now: Instant,
        peer: PeerAddr,
        prefix: &'a str,
    ) -> Option<Self> {
        if !core.members().is_listed_alive(peer) {
            return None;
        }
        MemberSnapshot::of(core, now, peer, prefix)
    }

    /// Takes a snapshot of each live member, including this node, in address order.
    pub(super) fn all_alive(backend: &Backend, prefix: &'a str) -> Vec<Self> {
        backend.read_each_alive(|core, now, peer| MemberSnapshot::of(core, now, peer, prefix))
    }

    /// The entries in key order.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        let listed = self.map.readable().filter(|(key, ..)| is_listed(key, self.prefix));
        listed.map(|entry| Entry::new(self.peer, self.name.clone(), self.now, entry))
    }
}
