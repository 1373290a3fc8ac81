//! Methods that read the maps and the state of members.

use crate::instant::Instant;
use crate::member::{Member, Name, PeerAddr};
use crate::node::Node;
use crate::node::entry::{Entry, MemberSnapshot};
use crate::node::filter::MemberFilter;
use crate::protocol::Core;
use crate::value::Value;

/// # Reading
///
/// All reads follow one rule. If you name a member, by its [`Name`] or its address, you get what
/// this node knows about it, even if it has failed or left. If you search for keys, only live
/// members count. Either way, this node is a member like any other.
///
/// Each member is read at one moment, but different members may be read at slightly different
/// moments, so that a large search holds up neither writers nor gossip. The keys of this library,
/// which start with `grapevine/`, are only listed if you ask for that prefix.
impl Node {
    /// Returns the value of a member's key.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().name("web-1").initial("load", &0.7).start()?;
    /// if let Some(load) = node.get("web-1", "load") {
    ///     assert_eq!(load.decode::<f64>()?, 0.7);
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// After a restart of the member, its old values are returned until the new map has arrived.
    /// [`Node::entry`] marks them as `stale`. If the new map is empty at first, they are gone at
    /// once: use [`Builder::initial`](crate::node::builder::Builder::initial) for keys that must
    /// not vanish meanwhile.
    pub fn get(&self, member: impl Into<Name>, key: &str) -> Option<Value> {
        self.with_member(member.into(), |core, now, peer| {
            core.map(peer)?.get(key)?.readable(now).cloned()
        })
    }

    /// Like [`Node::get`], but also returns the version and the TTL.
    pub fn entry(&self, member: impl Into<Name>, key: &str) -> Option<Entry> {
        self.with_member(member.into(), |core, now, peer| Entry::read(core, now, peer, key))
    }

    /// Returns all entries of one member, ordered by key.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().initial("rack", "b7").start()?;
    /// for entry in node.entries(node.addr()) {
    ///     println!("{} = {}, version {}", entry.key, entry.value, entry.version);
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn entries(&self, member: impl Into<Name>) -> Vec<Entry> {
        let name = member.into();
        let snapshot = self.inner.backend.read_in_turn(|core, now| {
            MemberSnapshot::of(core, now, core.members().select(&name)?, "")
        });
        snapshot.iter().flat_map(MemberSnapshot::entries).collect()
    }

    /// Searches all live members for keys with this prefix, and returns the entries ordered by
    /// address and key. Use it for service discovery, or [`Node::watch`] to follow the changes.
    ///
    /// A member that has just restarted keeps its old entries until the new ones have arrived.
    /// [Duplicates](Member::duplicate) are left out.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().start()?;
    /// node.set("service/web", "10.0.0.1:80")?;
    /// node.set("load", &0.7)?;
    /// let found = node.find("service/");
    /// assert_eq!(found.len(), 1);
    /// assert_eq!(&*found[0].key, "service/web");
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn find(&self, prefix: &str) -> Vec<Entry> {
        Entry::find(&self.inner.backend, prefix)
    }

    /// Like [`Node::find`], but for exactly this key, so it returns at most one entry per member.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().initial("shard/1", "ok").initial("shard/10", "ok").start()?;
    /// assert_eq!(node.find_key("shard/1").len(), 1);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn find_key(&self, key: &str) -> Vec<Entry> {
        self.inner.backend.read_each_alive(|core, now, peer| Entry::read(core, now, peer, key))
    }

    /// Returns the state of one member, or `None` if this node doesn't know it.
    pub fn member(&self, member: impl Into<Name>) -> Option<Member> {
        self.with_member(member.into(), Core::peer)
    }

    /// Returns the members that `filter` selects: this node first, and then its peers, ordered by
    /// address.
    ///
    /// ```
    /// use grapevine::{MemberFilter, Node};
    ///
    /// let node = Node::builder().start()?;
    /// for member in node.members(&MemberFilter::all()) {
    ///     println!("{} is {} and has {} keys", member.name, member.state, member.keys);
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn members(&self, filter: &MemberFilter) -> Vec<Member> {
        self.read_selected(filter, Core::peer)
    }

    /// Like [`Node::members`], but also returns each member's entries with this key prefix.
    ///
    /// A member and its entries are read at the same moment. With separate calls, the member could
    /// fail or restart in between.
    ///
    /// ```
    /// use grapevine::{MemberFilter, Node};
    ///
    /// let node = Node::builder().initial("shard/7", "ready").start()?;
    /// for (member, shards) in node.members_with_entries(&MemberFilter::alive(), "shard/") {
    ///     println!("{} serves {} shards", member.name, shards.len());
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn members_with_entries(
        &self,
        filter: &MemberFilter,
        prefix: &str,
    ) -> Vec<(Member, Vec<Entry>)> {
        let snapshots = self.read_selected(filter, |core, now, peer| {
            Some((core.peer(now, peer)?, MemberSnapshot::of(core, now, peer, prefix)))
        });
        let mut members = Vec::with_capacity(snapshots.len());
        for (member, snapshot) in snapshots {
            members.push((member, snapshot.iter().flat_map(MemberSnapshot::entries).collect()));
        }
        members
    }

    fn read_selected<R>(
        &self,
        filter: &MemberFilter,
        read: impl Fn(&Core, Instant, PeerAddr) -> Option<R>,
    ) -> Vec<R> {
        let backend = &self.inner.backend;
        let all: Vec<PeerAddr> = backend.read_in_turn(|core, _| {
            std::iter::once(core.me()).chain(core.peers().map(|(peer, _)| peer)).collect()
        });
        backend.read_each(&all, |core, now, &peer| {
            if filter.selects(core, now, peer) { read(core, now, peer) } else { None }
        })
    }

    fn with_member<R>(
        &self,
        name: Name,
        read: impl FnOnce(&Core, Instant, PeerAddr) -> Option<R>,
    ) -> Option<R> {
        self.with_core(|core, now| read(core, now, core.members().select(&name)?))
    }
}
