//! Entries of maps, as the program reads them.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::instant::Instant;
use crate::member::{Name, Peer, milliseconds_if_any};
use crate::protocol::Core;
use crate::protocol::state::Entry;
use crate::value::{Key, Value, is_listed};

/// A key of a member with its value, and what the node knows about them.
///
/// With serde, the TTL is in whole milliseconds in the field `ttl_ms`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PeerEntry {
    /// The member that owns the key.
    pub peer: Peer,
    /// The name of that member.
    pub name: Name,
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
    /// The version of the value. Versions rise with every change of the member's map.
    pub version: u64,
    /// The rest of the TTL when the entry was read. `None` if the value has no TTL.
    #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
    /// Whether the entry may be outdated: the member restarted, its map is being transferred
    /// again, or a large new value is on its way. The version is 0 if the value is from before
    /// the restart.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
}

impl PeerEntry {
    /// Decodes the value as a `T`.
    ///
    /// # Errors
    /// [`Error::Decode`], which names the key, if the value has another type.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.value.decode().map_err(|error| match error {
            Error::Decode { requested, found, problem, .. } => {
                Error::Decode { key: Some(self.key.to_string()), requested, found, problem }
            }
            other => other,
        })
    }

    pub(crate) fn new(
        node: &Core,
        peer: Peer,
        now: Instant,
        (key, entry, value): (&Key, &Entry, &Value),
    ) -> Self {
        PeerEntry {
            peer,
            name: node.members().name(peer),
            key: key.clone(),
            value: value.clone(),
            version: entry.version,
            ttl: entry.ttl(now),
            stale: entry.stale,
        }
    }

    /// The entries with this key prefix of the members that are alive, this node included, by
    /// member and key.
    pub(crate) fn live(node: &Core, now: Instant, prefix: &str) -> Vec<PeerEntry> {
        let mut live: Vec<Peer> = node.members().listed_alive().collect();
        live.sort_unstable();
        live.into_iter().flat_map(|peer| PeerEntry::live_of(node, now, peer, prefix)).collect()
    }

    /// The entries with this key prefix of one member, in the order of their keys. There are none
    /// unless the member is alive and holds its name.
    pub(crate) fn live_of<'a>(
        node: &'a Core,
        now: Instant,
        peer: Peer,
        prefix: &'a str,
    ) -> impl Iterator<Item = PeerEntry> + use<'a> {
        let map = node.map(peer).filter(|_| node.members().is_listed_alive(peer));
        let entries = map.into_iter().flat_map(move |map| map.readable(prefix, now));
        let listed = entries.filter(|(key, ..)| is_listed(key, prefix));
        listed.map(move |entry| PeerEntry::new(node, peer, now, entry))
    }
}
