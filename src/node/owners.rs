//! Methods that assign keys to members.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::member::{Name, PeerAddr};
use crate::node::Node;
use crate::node::filter::MemberFilter;
use crate::zone::Zone;

/// A member that may own a key.
struct Candidate {
    peer: PeerAddr,
    name: Name,
    zone: Option<Zone>,
}

impl Node {
    /// Assigns `key` to up to `count` of the live members that match `filter`, and returns them in
    /// order of preference. The first one is the owner.
    ///
    /// Use this to divide work or data among members without coordination. Nodes that agree on the
    /// membership get the same result, in every language and release, and when a member joins or
    /// fails, only its share of the keys moves (rendezvous hashing; Thaler and Ravishankar, 1998).
    /// The result depends on member names, so a member that comes back under the same name at a new
    /// address gets its keys back.
    ///
    /// This is not a lock: nodes may disagree for a few seconds after a membership change.
    ///
    /// ```
    /// use grapevine::{MemberFilter, Node};
    ///
    /// let node = Node::builder().initial("role", "worker").start()?;
    /// node.wait_joined(std::time::Duration::from_secs(10))?;
    /// let workers = MemberFilter::alive().with_value("role", "worker");
    /// if node.owners("job/import", 1, &workers) == [node.addr()] {
    ///     println!("it is my job");
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn owners(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        filter: &MemberFilter,
    ) -> Vec<PeerAddr> {
        let ranked = self.ranked_for(key.as_ref(), filter);
        ranked.iter().take(count).map(|candidate| candidate.peer).collect()
    }

    /// Like [`Node::owners`], but spreads the result over [zones](crate::config::Config::zone): no
    /// zone gets a second member before every zone has one, and so on. Use it to place replicas.
    ///
    /// The first member is the same as with `owners`. Members without a zone count as one zone.
    /// Every zone gets the same share of the replicas, so keep your zones about the same size: with
    /// three replicas in three zones, the only member of a zone holds every key.
    ///
    /// ```
    /// use grapevine::{MemberFilter, Node};
    ///
    /// let node = Node::builder().zone("eu-west-1a").initial("role", "store").start()?;
    /// node.wait_joined(std::time::Duration::from_secs(10))?;
    /// let stores = MemberFilter::alive().with_value("role", "store");
    /// let replicas = node.spread_owners("user/17", 3, &stores);
    /// assert_eq!(replicas, [node.addr()]);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn spread_owners(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        filter: &MemberFilter,
    ) -> Vec<PeerAddr> {
        // Round n holds the n-th member of each zone.
        let mut rounds: Vec<Vec<PeerAddr>> = Vec::new();
        let mut next_rounds = BTreeMap::new();
        for Candidate { peer, zone, .. } in self.ranked_for(key.as_ref(), filter) {
            let round = next_rounds.entry(zone).or_insert(0);
            if *round == rounds.len() {
                rounds.push(Vec::new());
            }
            rounds[*round].push(peer);
            *round += 1;
        }
        rounds.into_iter().flatten().take(count).collect()
    }

    /// The candidates in descending order of their weight for the key.
    fn ranked_for(&self, key: &[u8], filter: &MemberFilter) -> Vec<Candidate> {
        self.warn_if_joining();
        let mut candidates = Vec::new();
        self.inner.backend.read_in_turn(|core, now| {
            let members = core.members();
            for peer in members.listed_alive().filter(|peer| filter.selects(core, now, *peer)) {
                let zone = members.zone(peer).copied();
                candidates.push(Candidate { peer, name: members.name(peer), zone });
            }
        });
        candidates
            .sort_by_cached_key(|candidate| (Reverse(candidate.name.weight(key)), candidate.peer));
        candidates
    }
}
