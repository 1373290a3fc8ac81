//! Methods that select members: by their entries, and as the owners of a key.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::instant::Instant;
use crate::member::{Name, Peer, PeerInfo};
use crate::node::Node;
use crate::protocol::Core;
use crate::zone::Zone;

/// A member that may own a key.
struct Candidate {
    peer: Peer,
    name: Name,
    zone: Option<Zone>,
}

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
        let ranked = self.ranked_for(key.as_ref(), entries);
        ranked.iter().take(count).map(|candidate| candidate.peer).collect()
    }

    /// Like [`Node::owners`], but spreads the result over [zones](crate::config::Config::zone): no
    /// zone gets a second member before every zone has one, and so on. Use it to place replicas.
    ///
    /// `owners` returns the same first member. Members without a zone count as one zone.
    /// Every zone gets the same share of the replicas, so keep your zones about equally large: with
    /// three replicas in three zones, the only member of a zone holds every key.
    ///
    /// ```
    /// let node = grapevine::Node::builder().zone("eu-west-1a").start()?;
    /// let replicas = node.spread_owners("user/17", 3);
    /// assert_eq!(replicas, [node.peer()]);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn spread_owners(&self, key: impl AsRef<[u8]>, count: usize) -> Vec<Peer> {
        self.spread_owners_having(key, count, &[""; 0])
    }

    /// [`Node::spread_owners`] among the members that have all of these entries; see
    /// [`Node::members_having`].
    pub fn spread_owners_having(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        entries: &[impl AsRef<str>],
    ) -> Vec<Peer> {
        // Round n has the n-th member of each zone.
        let mut rounds: Vec<Vec<Peer>> = Vec::new();
        let mut next_rounds = BTreeMap::new();
        for Candidate { peer, zone, .. } in self.ranked_for(key.as_ref(), entries) {
            let round = next_rounds.entry(zone).or_insert(0);
            if *round == rounds.len() {
                rounds.push(Vec::new());
            }
            rounds[*round].push(peer);
            *round += 1;
        }
        rounds.into_iter().flatten().take(count).collect()
    }

    /// The live members with these entries, the one with the highest weight for the key first.
    fn ranked_for(&self, key: &[u8], entries: &[impl AsRef<str>]) -> Vec<Candidate> {
        let mut candidates: Vec<Candidate> = self.inner.backend.read_in_turn(|node, now| {
            let members = node.members();
            let live = members.listed_alive().filter(|peer| has(node, now, *peer, entries));
            let zone = |peer| members.zone(peer).copied();
            live.map(|peer| Candidate { peer, name: members.name(peer), zone: zone(peer) })
                .collect()
        });
        candidates.sort_by_cached_key(|it| (Reverse(it.name.weight(key)), it.peer));
        candidates
    }

    /// Returns the [members](Node::members) that have all of these entries, whatever their states.
    ///
    /// An entry is `KEY` for any value, or `KEY=VALUE`. The value is a string, or any value as
    /// compact JSON.
    ///
    /// ```
    /// let node = grapevine::Node::builder().initial("role", "web").initial("port", &80).start()?;
    /// assert_eq!(node.members_having(&["role=web", "port=80"]).len(), 1);
    /// assert_eq!(node.members_having(&["rack"]).len(), 0);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn members_having(&self, entries: &[impl AsRef<str>]) -> Vec<PeerInfo> {
        let backend = &self.inner.backend;
        let all: Vec<Peer> = backend.read_in_turn(|node, _| {
            std::iter::once(node.me()).chain(node.peers().map(|(peer, _)| peer)).collect()
        });
        backend.read_each(&all, |node, now, peer| {
            has(node, now, *peer, entries).then(|| node.peer(now, *peer)).flatten()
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
