//! The members that an operator has taken out of service. Each is a shared key among the routes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::support::milliseconds_if_any;
use grapevine_cluster::{Error, Key, Name, Node, SetOptions, SharedEntry, SharedKeys, SharedWrite};
use serde::{Deserialize, Serialize};

use crate::client::directory::Directory;
use crate::lock::Mutex;
use crate::rooms::Room;
use crate::route_keys::key_for;
use crate::sync::{AtomicBool, Ordering};

/// Writes drains, and tells the directory which members are drained.
pub(crate) struct Drains {
    node: Node,
    shared: SharedKeys,
    directory: Arc<Directory>,
    /// A key can be overwritten with anything, so its last value doesn't say whose drain it was.
    names: Mutex<BTreeMap<Key, Name>>,
    is_drained: AtomicBool,
}

/// A member's drain. Not public API.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Drained {
    /// Who has drained the member, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// How long the drain lasts from now on, if it ends by itself.
    #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    drained: String,
}

impl Drained {
    /// Returns the drain of the member with this name, as far as a node knows.
    pub fn of(node: &Node, name: &Name) -> Option<Drained> {
        let entry = node.shared().entry_so_far(&key_of(name))?;
        Drained::name_in(&entry).map(|_| Drained { note: entry.note, ttl: entry.ttl })
    }

    /// Returns every drain that a node knows, by the member's name.
    pub fn all(node: &Node) -> BTreeMap<Name, Drained> {
        let snapshot = node.shared().snapshot_so_far(&Drained::key_prefix());
        let drain = |entry: SharedEntry| {
            Some((Drained::name_in(&entry)?, Drained { note: entry.note, ttl: entry.ttl }))
        };
        snapshot.entries().filter_map(drain).collect()
    }

    /// Returns the member that a shared entry drains, if it is a drain.
    pub fn name_in(entry: &SharedEntry) -> Option<Name> {
        let name = Name::from(entry.decode::<Stored>().ok()?.drained.as_str());
        (key_of(&name) == *entry.key).then_some(name)
    }

    /// Returns a prefix that the keys of all drains have, even if a long name has been hashed.
    pub fn key_prefix() -> String {
        key_for("#")
    }
}

impl Drains {
    pub(crate) fn new(node: &Node, directory: Arc<Directory>) -> Drains {
        let is_drained = AtomicBool::new(false);
        Drains {
            node: node.clone(),
            shared: node.shared(),
            directory,
            names: Mutex::default(),
            is_drained,
        }
    }

    /// Whether an operator has taken this member out of service.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Returns the number of drained members. Each takes one place, because names are short.
    pub(crate) fn count(&self) -> usize {
        self.names.lock().len()
    }

    /// Takes note of what a key among the routes holds now, if it is or was a drain.
    pub(crate) fn apply(&self, key: &Key, entry: Option<&SharedEntry>) {
        let drained = entry.and_then(Drained::name_in);
        let before = match &drained {
            Some(name) => self.names.lock().insert(key.clone(), name.clone()),
            None => self.names.lock().remove(key),
        };
        if let Some(name) = drained.as_ref().or(before.as_ref()) {
            self.directory.set_drained(name, drained.is_some());
            self.read_own();
        }
    }

    /// Call this when this member's name may have changed, but not during [`Drains::apply`].
    pub(crate) fn read_own(&self) {
        self.is_drained.store(self.directory.is_drained(&self.node.name()), Ordering::Relaxed);
    }

    /// Drains a member, and returns its name and the write to confirm. Call it after the join.
    pub(crate) fn begin(
        &self,
        member: Name,
        Drained { note, ttl }: Drained,
    ) -> Result<(Name, SharedWrite), Error> {
        let name = self.node.member(&member).ok_or(Error::unknown_peer(member))?.name;
        let key = key_of(&name);
        let places = Room::Drains.places();
        if self.count() >= places && !self.directory.is_drained(&name) {
            return Err(Error::routes_full(format!(
                "{name} was not drained, because the room for {places} drains is full; use \
                 `grapevine undrain` on members that are gone, which `grapevine members` lists"
            )));
        }
        let mut edit = self.shared.edit_route(&key);
        if let Some(note) = &note {
            edit = edit.note(note);
        }
        let stored = Stored { drained: name.to_string() };
        Ok((name, edit.set_with(&stored, SetOptions::new().ttl(ttl))?))
    }

    /// Ends a drain, even if its member has been forgotten. Otherwise like [`Drains::begin`].
    pub(crate) fn end(&self, member: Name) -> Result<(Name, SharedWrite), Error> {
        let name = match self.node.member(&member) {
            _ if Drained::of(&self.node, &member).is_some() => member,
            Some(known) => known.name,
            None => return Err(Error::unknown_peer(member)),
        };
        let write = self.shared.delete(&key_of(&name))?;
        Ok((name, write))
    }
}

/// No pattern is written with a `#` outside quotes.
fn key_of(name: &Name) -> String {
    key_for(&format!("#drain/{name}"))
}
