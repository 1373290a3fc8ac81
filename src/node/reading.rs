//! Methods that read the maps and the state of members.

use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::member::{Peer, PeerInfo, PeerState};
use crate::node::Node;
use crate::node::entry::PeerEntry;
use crate::value::{Value, is_listed};

impl Node {
    /// Reads a key of a member as a `T`. `None` if there is no such member or key.
    ///
    /// ```
    /// # use grapevine::Node;
    /// # let node = Node::builder().start()?;
    /// node.set("load", &0.7)?;
    /// for peer in node.live_peers().into_iter().chain([node.peer()]) {
    ///     if let Some(load) = node.read::<f64>(peer, "load")? {
    ///         println!("{peer} has a load of {load:.1}");
    ///     }
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Decode`] if the value has another type.
    pub fn read<T: DeserializeOwned>(&self, peer: Peer, key: &str) -> Result<Option<T>, Error> {
        let Some(value) = self.get_from(peer, key) else { return Ok(None) };
        value.decode().map(Some).map_err(|error| match error {
            Error::Decode { requested, found, problem, .. } => {
                Error::Decode { key: Some(key.to_owned()), requested, found, problem }
            }
            other => other,
        })
    }

    /// Returns the value of a key of this node.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().start()?;
    /// node.set("load", &0.7)?;
    /// assert_eq!(node.get("load").map(|value| value.to_string()).as_deref(), Some("0.7"));
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn get(&self, key: &str) -> Option<Value> {
        self.get_from(self.peer(), key)
    }

    /// Returns the value of a key of a member, whether that is alive or not.
    ///
    /// After a restart of the member, its old values are returned until the new map has arrived.
    /// [`Node::entry`] marks them as `stale`. If the new map is empty at first, they are gone at
    /// once: use [`Builder::initial`](crate::node::builder::Builder::initial) for keys that must not
    /// vanish meanwhile.
    pub fn get_from(&self, peer: Peer, key: &str) -> Option<Value> {
        self.with_core(|node, now| node.map(peer)?.get(key)?.readable(now).cloned())
    }

    /// Returns a key of a member with its value, version and deadline.
    pub fn entry(&self, peer: Peer, key: &str) -> Option<PeerEntry> {
        self.with_core(|node, now| {
            let map = node.map(peer)?;
            let entry = map.readable(key, now).next().filter(|(found, ..)| &***found == key)?;
            Some(PeerEntry::new(peer, entry))
        })
    }

    /// Returns all entries of one member, whether that is alive or not, in the order of their keys.
    /// The keys of this library, which start with `grapevine/`, are left out.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().initial("zone", "eu-1").start()?;
    /// for entry in node.entries(node.peer()) {
    ///     println!("{} = {}, version {}", entry.key, entry.value, entry.version);
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn entries(&self, peer: Peer) -> Vec<PeerEntry> {
        self.with_core(|node, now| {
            let entries = node.map(peer).into_iter().flat_map(|map| map.readable("", now));
            let entries = entries.filter(|(key, ..)| is_listed(key, ""));
            entries.map(|entry| PeerEntry::new(peer, entry)).collect()
        })
    }

    /// Returns the entries with this key prefix of all members that are alive, this node included,
    /// in the order of members and keys. Entries from before a restart are left out.
    ///
    /// Use this call for service discovery: it leaves out the entries of members that have failed.
    /// [`Node::watch`] reports the changes.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().start()?;
    /// node.set("service/web", "10.0.0.1:80")?;
    /// node.set("load", &0.7)?;
    /// let found = node.find("service/");
    /// assert_eq!((found.len(), &*found[0].key), (1, "service/web"));
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn find(&self, prefix: &str) -> Vec<PeerEntry> {
        self.with_core(|node, now| PeerEntry::live(node, now, prefix))
    }

    /// Returns all peers with their states, in the order of their addresses. This node is not among
    /// them.
    ///
    /// ```
    /// # use grapevine::Node;
    /// # let node = Node::builder().start()?;
    /// for info in node.peers() {
    ///     println!("{} is {} and has {} keys", info.peer, info.state, info.keys);
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn peers(&self) -> Vec<PeerInfo> {
        self.with_core(|node, now| {
            node.peers().filter_map(|(peer, _)| node.peer(now, peer)).collect()
        })
    }

    /// Returns the peers that are alive, in the order of their addresses. This node is not among
    /// them.
    pub fn live_peers(&self) -> Vec<Peer> {
        self.with_core(|node, _| {
            node.peers()
                .filter(|(_, state)| *state == PeerState::Alive)
                .map(|(peer, _)| peer)
                .collect()
        })
    }

    /// Returns the state of one member, which may be this node. `None` if the member is unknown.
    pub fn peer_info(&self, peer: Peer) -> Option<PeerInfo> {
        self.with_core(|node, now| node.peer(now, peer))
    }
}
