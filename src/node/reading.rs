//! Reading members and their maps.

use std::borrow::Borrow;

use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::instant::Instant;
use crate::member::{Member, Name, PeerAddr};
use crate::node::Node;
use crate::node::early_reads::Awaited;
use crate::node::entry::{Entry, MemberSnapshot};
use crate::node::filter::MemberFilter;
use crate::protocol::Core;
use crate::value::{RESERVED_PREFIX, Value};

/// # Reading
///
/// Reads are served from this node's copy of the cluster state. If
/// you ask for a member by [`Name`] or address, you get its last known state, even if it has failed
/// or left. If you search for keys, you only get results from live members. Either way, this node
/// is treated like any other member.
///
/// The copy is incomplete until the node has joined, so a read that could miss a key waits for the
/// join, but only until 10 seconds after the node's start. From then on, [`Node::get`] fails for a
/// key that hasn't arrived, and the other reads return what there is and log a warning. Reads of
/// [shared keys](crate::SharedKeys::get) all fail. Once the node has joined, reads never wait for
/// the network.
///
/// Reads of this node's own keys or of reserved keys don't wait, and neither does listing the
/// members by their state. Nor do reads in a simulation, in a [condition](Node::wait_until), or in a
/// logger or transport that runs on the node's threads.
///
/// You get a consistent snapshot of each member, but different members may be read at slightly
/// different times, so that a large search doesn't block writers or gossip. Reserved keys, which
/// start with `grapevine/`, are only listed if you ask for that prefix.
impl Node {
    /// Returns the value of a member's key as a `T`, or `None` if the member or the key is unknown.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// let node = Node::builder().name("web-1").initial("load", 0.7).start()?;
    /// assert_eq!(node.get("web-1", "load")?, Some(0.7));
    /// assert_eq!(node.get::<f64>("web-1", "heat")?, None);
    /// assert!(node.get::<bool>("web-1", "load").is_err());
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// When a member restarts, you keep getting its old values until its new map arrives, and
    /// [`Node::entry`] marks them as `stale`. If the member starts with an empty map, they
    /// disappear immediately, so use [`Builder::initial`](crate::node::builder::Builder::initial)
    /// for keys that must stay visible across a restart.
    ///
    /// # Errors
    /// - [`Error::Decode`] if the value isn't a valid `T`. The error includes the key.
    /// - The errors of [`Node::wait_joined`] if the key is missing, and the node still hasn't
    ///   joined 10 seconds after its start.
    pub fn get<T: DeserializeOwned>(
        &self,
        member: impl Into<Name>,
        key: &str,
    ) -> Result<Option<T>, Error> {
        let name = member.into();
        let is_final = |value: &Option<Value>| value.is_some() || !self.is_for_peer(&name, key);
        let value = self.read_or_fail(Awaited::Members, || self.value(&name, key), is_final)?;
        let decoded = value.map(|value| value.decode());
        decoded.transpose().map_err(|error| error.with_key(key))
    }

    /// The value of [`Node::entry`], without the cost of the rest. Not public API.
    #[doc(hidden)]
    pub fn value(&self, member: impl Into<Name>, key: &str) -> Option<Value> {
        self.read_map(member.into(), key, |core, now, peer| {
            core.map(peer)?.get(key)?.readable(now).cloned()
        })
    }

    /// Like [`Node::get`], but returns the encoded value with its version and TTL.
    pub fn entry(&self, member: impl Into<Name>, key: &str) -> Option<Entry> {
        self.read_map(member.into(), key, |core, now, peer| Entry::read(core, now, peer, key))
    }

    /// Returns all of a member's entries, ordered by key.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// let node = Node::builder().initial("rack", "b7").start()?;
    /// for entry in node.entries(node.addr()) {
    ///     println!("{} = {}, version {}", entry.key, entry.value, entry.version);
    /// }
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn entries(&self, member: impl Into<Name>) -> Vec<Entry> {
        self.first_entries(member.into(), usize::MAX)
    }

    /// Returns the first `limit` entries of [`Node::entries`].
    #[doc(hidden)]
    pub fn first_entries(&self, name: Name, limit: usize) -> Vec<Entry> {
        if !self.check_joined() && self.is_for_peer(&name, "") {
            self.before_read(Awaited::Members);
        }
        let snapshot = self.inner.backend.read_in_turn(|core, now| {
            MemberSnapshot::of(core, now, core.members().select(&name)?, "")
        });
        snapshot.iter().flat_map(MemberSnapshot::entries).take(limit).collect()
    }

    /// Returns every live member's entries whose keys start with `prefix`, ordered by address and
    /// key.
    ///
    /// This is the usual way to discover services. To be notified when the result changes, use
    /// [`Node::watch`].
    ///
    /// A member that has just restarted keeps its old entries until the new ones have arrived.
    /// [Duplicates](Member::duplicate) are left out.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// let node = Node::builder().start()?;
    /// node.set("service/web", "10.0.0.1:80")?;
    /// node.set("load", 0.7)?;
    /// let found = node.find("service/");
    /// assert_eq!(found.len(), 1);
    /// assert_eq!(&*found[0].key, "service/web");
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn find(&self, prefix: &str) -> Vec<Entry> {
        self.before_search(prefix);
        Entry::find(&self.inner.backend, prefix)
    }

    /// Like [`Node::find`], but matches the key exactly, so it returns at most one entry per
    /// member.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// let node = Node::builder().initial("shard/1", "ok").initial("shard/10", "ok").start()?;
    /// assert_eq!(node.find_key("shard/1").len(), 1);
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn find_key(&self, key: &str) -> Vec<Entry> {
        self.before_search(key);
        self.inner.backend.read_each_alive(|core, now, peer| Entry::read(core, now, peer, key))
    }

    /// Returns the state of one member, or `None` if this node doesn't know it.
    pub fn member(&self, member: impl Into<Name>) -> Option<Member> {
        let name = member.into();
        self.with_core(|core, now| core.peer(now, core.members().select(&name)?))
    }

    /// Returns the members that match `filter`. This node comes first, followed by its peers in
    /// address order.
    ///
    /// ```
    /// use grapevine_cluster::{MemberFilter, Node};
    ///
    /// let node = Node::builder().start()?;
    /// for member in node.members(MemberFilter::all()) {
    ///     println!("{} is {} and has {} keys", member.name, member.state, member.keys);
    /// }
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn members(&self, filter: impl Borrow<MemberFilter>) -> Vec<Member> {
        self.read_selected(filter.borrow(), Core::peer)
    }

    /// Like [`Node::members`], but also returns each member's entries with this key prefix.
    ///
    /// A member and its entries are read at the same moment. With separate calls, the member could
    /// fail or restart in between.
    ///
    /// ```
    /// use grapevine_cluster::{MemberFilter, Node};
    ///
    /// let node = Node::builder().initial("shard/7", "ready").start()?;
    /// for (member, shards) in node.members_with_entries(MemberFilter::alive(), "shard/") {
    ///     println!("{} serves {} shards", member.name, shards.len());
    /// }
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn members_with_entries(
        &self,
        filter: impl Borrow<MemberFilter>,
        prefix: &str,
    ) -> Vec<(Member, Vec<Entry>)> {
        self.before_search(prefix);
        let snapshots = self.read_selected(filter.borrow(), |core, now, peer| {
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
        if filter.is_search() {
            self.before_read(Awaited::Members);
        }
        let backend = &self.inner.backend;
        let all: Vec<PeerAddr> = backend.read_in_turn(|core, _| {
            std::iter::once(core.me()).chain(core.peers().map(|(peer, _)| peer)).collect()
        });
        backend.read_each(&all, |core, now, &peer| {
            if filter.selects(core, now, peer) { read(core, now, peer) } else { None }
        })
    }

    fn read_map<R>(
        &self,
        name: Name,
        key: &str,
        read: impl Fn(&Core, Instant, PeerAddr) -> Option<R>,
    ) -> Option<R> {
        let attempt = || self.with_core(|core, now| read(core, now, core.members().select(&name)?));
        if self.check_joined() {
            return attempt();
        }
        let found = attempt();
        if found.is_some() || !self.is_for_peer(&name, key) {
            return found;
        }
        self.before_read(Awaited::Members);
        attempt()
    }

    fn before_search(&self, prefix: &str) {
        if !prefix.starts_with(RESERVED_PREFIX) {
            self.before_read(Awaited::Members);
        }
    }

    /// Whether a key is an application's key on another member. Extensions read their reserved keys
    /// as the members arrive.
    fn is_for_peer(&self, name: &Name, key: &str) -> bool {
        !key.starts_with(RESERVED_PREFIX)
            && self.with_core(|core, _| core.members().select(name) != Some(core.me()))
    }
}
