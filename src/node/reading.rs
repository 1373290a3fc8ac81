//! Methods that read the maps and the state of members.

use crate::instant::Instant;
use crate::member::{Name, Peer, PeerInfo, PeerState};
use crate::node::Node;
use crate::node::entry::{self, MemberSnapshot, PeerEntry};
use crate::protocol::Core;
use crate::value::Value;

impl Node {
    /// Returns the value of a key of a member, whether that is alive or not. The member may be this
    /// node, and is selected by its [`Name`] or its address.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().initial("load", &0.7).start()?;
    /// if let Some(load) = node.get(node.peer(), "load") {
    ///     assert_eq!(load.decode::<f64>()?, 0.7);
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// After a restart of the member, its old values are returned until the new map has arrived.
    /// [`Node::entry`] marks them as `stale`. If the new map is empty at first, they are gone at
    /// once: use [`Builder::initial`](crate::node::builder::Builder::initial) for keys that must
    /// not vanish meanwhile.
    pub fn get(&self, peer: impl Into<Name>, key: &str) -> Option<Value> {
        self.with_member(peer.into(), |node, now, peer| {
            node.map(peer)?.get(key)?.readable(now).cloned()
        })
    }

    /// Returns a key of a member with its value, version and TTL.
    pub fn entry(&self, peer: impl Into<Name>, key: &str) -> Option<PeerEntry> {
        self.with_member(peer.into(), |node, now, peer| PeerEntry::read(node, now, peer, key))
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
    pub fn entries(&self, peer: impl Into<Name>) -> Vec<PeerEntry> {
        let name = peer.into();
        let snapshot = self.inner.backend.read_in_turn(|node, now| {
            MemberSnapshot::of(node, now, node.members().select(&name)?, "")
        });
        snapshot.iter().flat_map(MemberSnapshot::entries).collect()
    }

    /// Returns the entries with this key prefix of all members that are alive, this node included,
    /// in the order of members and keys. A member that has just restarted keeps its old entries
    /// until the new ones have arrived. [Duplicates](PeerInfo::duplicate) are left out.
    ///
    /// Use this call for service discovery: it leaves out the entries of members that have failed.
    /// [`Node::watch`] reports the changes.
    ///
    /// Each member's entries are read at one moment, but different members may be read at slightly
    /// different moments, so that a large search holds up neither writers nor gossip.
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
        entry::find(&self.inner.backend, prefix)
    }

    /// Returns all peers with their states, in the order of their addresses. This node is not among
    /// them.
    ///
    /// ```
    /// # use grapevine::Node;
    /// # let node = Node::builder().start()?;
    /// for info in node.peers() {
    ///     println!("{} is {} and has {} keys", info.name, info.state, info.keys);
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn peers(&self) -> Vec<PeerInfo> {
        let backend = &self.inner.backend;
        let peers: Vec<Peer> =
            backend.read_in_turn(|node, _| node.peers().map(|(peer, _)| peer).collect());
        backend.read_each(&peers, |node, now, peer| node.peer(now, *peer))
    }

    /// Returns all members with their states: this node first, and then [its peers](Node::peers).
    pub fn members(&self) -> Vec<PeerInfo> {
        self.members_having(&[""; 0])
    }

    /// Returns the peers that are alive, in the order of their addresses. This node is not among
    /// them.
    pub fn live_peers(&self) -> Vec<Peer> {
        self.inner.backend.read_in_turn(|node, _| {
            node.peers()
                .filter(|(_, state)| *state == PeerState::Alive)
                .map(|(peer, _)| peer)
                .collect()
        })
    }

    /// Returns the state of one member, which may be this node. `None` if the member is unknown.
    pub fn peer_info(&self, peer: impl Into<Name>) -> Option<PeerInfo> {
        self.with_member(peer.into(), |node, now, peer| node.peer(now, peer))
    }

    fn with_member<R>(
        &self,
        name: Name,
        read: impl FnOnce(&Core, Instant, Peer) -> Option<R>,
    ) -> Option<R> {
        self.with_core(|node, now| read(node, now, node.members().select(&name)?))
    }
}
