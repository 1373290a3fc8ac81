//! Methods that assign keys to members.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::member::{Name, PeerAddr, weights_for};
use crate::node::Node;
use crate::node::early_reads::Awaited;
use crate::node::filter::MemberFilter;
use crate::zone::Zone;

/// The members that may own a key, as [`Node::candidates`] found them.
///
/// All lookups use the same view, and none of them takes the node's lock. The snapshot never
/// changes, so take a new one when the membership does.
#[derive(Clone, Debug)]
pub struct Candidates(Vec<Candidate>);

#[derive(Clone, Debug)]
struct Candidate {
    peer: PeerAddr,
    name: String,
    zone: Option<Zone>,
}

impl Node {
    /// Assigns `key` to up to `count` of the live members that match `filter`, and returns their
    /// addresses in order of preference. The first one is the owner.
    ///
    /// Use this to divide work or data among members without coordination. Nodes that agree on the
    /// membership get the same result, in every language and release, and when a member joins or
    /// fails, only its share of the keys moves (rendezvous hashing; Thaler and Ravishankar, 1998).
    /// The result depends on member names, so a member that comes back under the same name at a new
    /// address gets its keys back.
    ///
    /// Right after the start, this [waits for the join](Node#reading). A node that hasn't joined
    /// owns nothing, so the result can be empty.
    ///
    /// This is not a lock: nodes may disagree for a few seconds after a membership change, and each
    /// side of a partition assigns all keys. To run jobs, start from the `jobs` example. For many
    /// lookups, use [`Node::candidates`].
    ///
    /// ```
    /// use grapevine_cluster::{MemberFilter, Node};
    ///
    /// let node = Node::builder().initial("role", "cache").start()?;
    /// node.wait_joined(std::time::Duration::from_secs(10))?;
    /// let caches = MemberFilter::alive().with_value("role", "cache");
    /// println!("look for user 17 on {:?}", node.owners("user/17", 1, &caches));
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn owners(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        filter: impl Borrow<MemberFilter>,
    ) -> Vec<PeerAddr> {
        self.candidates(filter).owners(key, count)
    }

    // This is separate from `owners` because it gives the members of a small zone far more than
    // their share of keys, which not every application wants.
    /// Like [`Node::owners`], but spreads the result over [zones](crate::Builder::zone): no
    /// zone gets a second member before every zone has one, and so on. Use it to place replicas.
    /// It returns addresses too, and is not a lock either.
    ///
    /// The first member is the same as with `owners`. Members without a zone count as one zone.
    /// Every zone gets the same share of the replicas, so keep your zones about the same size: with
    /// three replicas in three zones, the only member of a zone holds every key.
    ///
    /// ```
    /// use grapevine_cluster::{MemberFilter, Node};
    ///
    /// let node = Node::builder().zone("eu-west-1a").initial("role", "store").start()?;
    /// node.wait_joined(std::time::Duration::from_secs(10))?;
    /// let stores = MemberFilter::alive().with_value("role", "store");
    /// let replicas = node.spread_owners("user/17", 3, &stores);
    /// assert_eq!(replicas, [node.addr()]);
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn spread_owners(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        filter: impl Borrow<MemberFilter>,
    ) -> Vec<PeerAddr> {
        self.candidates(filter).spread_owners(key, count)
    }

    /// Takes a snapshot of the live members that match `filter`, for looking up many owners.
    ///
    /// ```
    /// use grapevine_cluster::{MemberFilter, Node};
    ///
    /// let node = Node::builder().initial("role", "cache").start()?;
    /// node.wait_joined(std::time::Duration::from_secs(10))?;
    /// let caches = node.candidates(MemberFilter::alive().with_value("role", "cache"));
    /// for key in ["user/17", "user/18"] {
    ///     println!("{key} is on {:?}, one of {} members", caches.owners(key, 1), caches.len());
    /// }
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn candidates(&self, filter: impl Borrow<MemberFilter>) -> Candidates {
        let filter = filter.borrow();
        self.before_read(Awaited::Members);
        let mut candidates = Vec::new();
        self.inner.backend.read_in_turn(|core, now| {
            let members = core.members();
            // On its own, a joining node would claim every key.
            let excluded = (self.guards_early_reads() && !core.has_joined(None)).then(|| core.me());
            let eligible = members.listed_alive().filter(|peer| Some(*peer) != excluded);
            for peer in eligible.filter(|peer| filter.selects(core, now, *peer)) {
                candidates.push((peer, members.name(peer), members.zone(peer).copied()));
            }
        });
        candidates.sort_unstable_by_key(|(peer, ..)| *peer);
        let named =
            |(peer, name, zone): (_, Name, _)| Candidate { peer, name: name.to_string(), zone };
        Candidates(candidates.into_iter().map(named).collect())
    }
}

impl Candidates {
    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if no member matched the filter.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the members' addresses, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.0.iter().map(|candidate| candidate.peer)
    }

    /// Returns the addresses that [`Node::owners`] would have when the snapshot was taken, with the
    /// owner first. This is not a lock.
    pub fn owners(&self, key: impl AsRef<[u8]>, count: usize) -> Vec<PeerAddr> {
        self.best(key.as_ref(), count).iter().map(|candidate| candidate.peer).collect()
    }

    /// Returns the addresses that [`Node::spread_owners`] would have when the snapshot was taken,
    /// with the owner first. This is not a lock.
    pub fn spread_owners(&self, key: impl AsRef<[u8]>, count: usize) -> Vec<PeerAddr> {
        // Round n holds the n-th member of each zone.
        let mut rounds: Vec<Vec<PeerAddr>> = Vec::new();
        let mut next_rounds = BTreeMap::new();
        for Candidate { peer, zone, .. } in self.best(key.as_ref(), usize::MAX) {
            let round = next_rounds.entry(zone).or_insert(0);
            if *round == rounds.len() {
                rounds.push(Vec::new());
            }
            rounds[*round].push(*peer);
            *round += 1;
        }
        rounds.into_iter().flatten().take(count).collect()
    }

    /// The `count` candidates with the highest weights for the key, in descending order.
    fn best(&self, key: &[u8], count: usize) -> Vec<&Candidate> {
        let weight = weights_for(key);
        let mut ranks: Vec<_> =
            self.0.iter().map(|it| Reverse(weight(&it.name))).zip(0..).collect();
        if count < ranks.len() {
            ranks.select_nth_unstable(count);
            ranks.truncate(count);
        }
        ranks.sort_unstable();
        ranks.into_iter().map(|(_, index)| &self.0[index]).collect()
    }
}
