//! Methods that select members: by their entries, and as the owners of a key.

use std::cmp::Reverse;

use crate::instant::Instant;
use crate::member::{Name, Peer, PeerInfo};
use crate::node::Node;
use crate::protocol::Core;

impl Node {
    /// Returns the first `count` live members for a key, the owner first. This node may be among
    /// them.
    ///
    /// Nodes that agree on the members get the same result, in every language and release. When a
    /// member joins or fails, only its share of the keys moves (rendezvous hashing; Thaler,
    /// Ravishankar 1998). The result depends on the names of the members, so one that returns with
    /// its name at another address gets its keys back. Nodes may disagree for some seconds: this
    /// is no lock.
    ///
    /// ```
    /// let node = grapevine::Node::builder().start()?;
    /// if node.owners("job/import", 1) == [node.peer()] {
    ///     println!("it is my job");
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn owners(&self, key: impl AsRef<[u8]>, count: usize) -> Vec<Peer> {
        self.owners_having(key, count, &[""; 0])
    }

    /// [`Node::owners`] among the members that have all of these entries; see
    /// [`Node::members_having`].
    pub fn owners_having(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        entries: &[impl AsRef<str>],
    ) -> Vec<Peer> {
        let named: Vec<_> = self.with_core(|node, now| {
            let members = node.members();
            let live = members.listed_alive().filter(|peer| has(node, now, *peer, entries));
            live.map(|peer| (members.name(peer), peer)).collect()
        });
        let weigh = |(name, peer): (Name, Peer)| (Reverse(name.weight(key.as_ref())), peer);
        let mut weighed: Vec<_> = named.into_iter().map(weigh).collect();
        weighed.sort_unstable();
        weighed.into_iter().take(count).map(|(_, peer)| peer).collect()
    }

    /// Returns the [members](Node::members) that have all of these entries, whatever their states.
    ///
    /// An entry is `KEY` for any value, or `KEY=VALUE`. The value is a string, or any value as
    /// compact JSON.
    ///
    /// ```
    /// let node = grapevine::Node::builder().initial("role", "web").initial("port", &80).start()?;
    /// assert_eq!(node.members_having(&["role=web", "port=80"]).len(), 1);
    /// assert_eq!(node.members_having(&["zone"]).len(), 0);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn members_having(&self, entries: &[impl AsRef<str>]) -> Vec<PeerInfo> {
        self.with_core(|node, now| {
            let all = std::iter::once(node.me()).chain(node.peers().map(|(peer, _)| peer));
            let selected = all.filter(|peer| has(node, now, *peer, entries));
            selected.filter_map(|peer| node.peer(now, peer)).collect()
        })
    }
}

fn has(node: &Core, now: Instant, peer: Peer, entries: &[impl AsRef<str>]) -> bool {
    entries.iter().map(AsRef::as_ref).all(|entry| {
        let (key, text) = entry.split_once('=').map_or((entry, None), |(key, it)| (key, Some(it)));
        let value = node.map(peer).and_then(|map| map.get(key)?.readable(now));
        value.is_some_and(|value| {
            text.is_none_or(|text| value.as_str() == Some(text) || value.to_string() == text)
        })
    })
}
