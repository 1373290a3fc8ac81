//! The table of all members that a node knows, including itself.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{MemberState, Name, PeerAddr};
use crate::protocol::state::contact::Contact;
use crate::protocol::state::entry::Entry;
use crate::protocol::state::map::Map;
use crate::protocol::state::own::OwnMap;
use crate::protocol::state::peer::Peer;
use crate::protocol::state::progress::Progress;
use crate::protocol::state::record::{Record, Software, Status};
use crate::protocol::state::sorted::SortedMap;
use crate::zone::Zone;

/// A range of addresses, in the order of [`PeerAddr`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first address.
    pub from: PeerAddr,
    /// The exclusive end, or `None` for the end of the address space.
    pub to: Option<PeerAddr>,
}

impl Span {
    /// All addresses.
    pub const ALL: Span = Span { from: PeerAddr::LOWEST, to: None };

    /// Whether the address is within the range.
    pub fn contains(&self, peer: PeerAddr) -> bool {
        peer >= self.from && self.to.is_none_or(|to| peer < to)
    }
}

/// A map as this node can serve it to other members.
#[derive(Clone, Copy, Debug)]
pub struct ServedMap<'a> {
    /// How up to date the map is.
    pub progress: Progress,
    /// The entries.
    pub map: &'a Map,
    /// The highest version that can be served.
    pub last: u64,
}

/// The records and maps of all members.
///
/// The table maintains a fingerprint: the wrapping sum of all live members' record
/// [hashes](Record::hash). Nodes with the same fingerprint agree on who is alive and on what those
/// members' maps contain.
///
/// Peers that have failed or left aren't covered, so they trigger no comparisons, and can be
/// evicted to make room for new members. An occasional review in `anti_entropy` brings a leave or a
/// `forget` to the members that missed it.
#[derive(Clone, Debug)]
pub struct Members {
    me: PeerAddr,
    status: Status,
    own_zone: Option<Zone>,
    own: OwnMap,
    own_hash: u64,
    /// The highest generation among the peers whose records were removed to make room.
    pub(crate) evicted_up_to: u64,
    /// Sorted by address, so that summing a range reads contiguous memory. That happens far more
    /// often than an insertion, which has to move all later slots.
    peers: Vec<Slot>,
    /// The peers by state, in the order in which they entered it. Forgotten peers stay listed, so
    /// that outdated records cannot bring them back.
    lists: [Vec<PeerAddr>; 4],
    /// The live peers whose maps have not arrived.
    arriving: BTreeSet<PeerAddr>,
    /// The live peers that are only known from hearsay so far.
    doubted: BTreeSet<PeerAddr>,
    /// The members whose name is held by another member. This node may be among them.
    duplicates: BTreeSet<PeerAddr>,
    /// The members that were given a name, this node included. Both lists are sorted.
    names: Vec<(PeerAddr, Name)>,
    by_name: Vec<(Name, PeerAddr)>,
    fingerprint: u64,
    /// The next expiry in each copy that has entries with a TTL.
    deadlines: SortedMap<(Instant, PeerAddr), ()>,
    /// The total size of all copies.
    copied_bytes: usize,
    /// The total number of entries in all copies.
    copied_entries: usize,
    /// The peers with large values or transient entries that have not arrived.
    awaiting: BTreeSet<PeerAddr>,
    /// The live peers with entries that this node has skipped.
    over_limit: BTreeSet<PeerAddr>,
}

/// A peer's slot in the sorted table.
#[derive(Clone, Debug)]
struct Slot {
    peer: PeerAddr,
    /// See [`live_hash`].
    hash: u64,
    /// Boxed, because an insertion moves all later slots.
    member: Box<Peer>,
}

/// The part of a member that the indexes depend on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Outline {
    state: MemberState,
    hash: u64,
    deadline: Option<Instant>,
    bytes: usize,
    entries: usize,
    is_awaiting: bool,
    is_arriving: bool,
    is_over_limit: bool,
}

impl Outline {
    fn of(slot: &Slot) -> Outline {
        let map = slot.member.map();
        let is_alive = slot.member.state() == MemberState::Alive;
        Outline {
            state: slot.member.state(),
            hash: slot.hash,
            deadline: map.next_deadline(),
            bytes: map.bytes(),
            entries: map.len(),
            is_awaiting: !map.has_all_values() || map.omitted.is_some(),
            is_arriving: slot.member.is_arriving() && is_alive,
            is_over_limit: slot.member.is_over_limit() && is_alive,
        }
    }
}

impl Members {
    /// Creates a table that contains only this node.
    pub fn new(me: PeerAddr, own_zone: Option<Zone>, own: OwnMap) -> Self {
        let mut members = Members {
            me,
            status: Status::ALIVE,
            own_zone,
            own,
            own_hash: 0,
            evicted_up_to: 0,
            peers: Vec::new(),
            lists: Default::default(),
            arriving: BTreeSet::new(),
            doubted: BTreeSet::new(),
            duplicates: BTreeSet::new(),
            names: Vec::new(),
            by_name: Vec::new(),
            fingerprint: 0,
            deadlines: SortedMap::new(),
            copied_bytes: 0,
            copied_entries: 0,
            awaiting: BTreeSet::new(),
            over_limit: BTreeSet::new(),
        };
        members.on_own_changed();
        members
    }

    /// This node's advertised address.
    pub fn me(&self) -> PeerAddr {
        self.me
    }

    /// This node's zone.
    pub fn own_zone(&self) -> Option<&Zone> {
        self.own_zone.as_ref()
    }

    /// The zone of a member, which may be this node.
    pub fn zone(&self, peer: PeerAddr) -> Option<&Zone> {
        if peer == self.me { self.own_zone() } else { self.get(peer)?.zone() }
    }

    /// Whether this node has a zone, and the member is in the same one.
    pub fn is_in_own_zone(&self, peer: PeerAddr) -> bool {
        self.own_zone.is_some() && self.zone(peer) == self.own_zone()
    }

    /// This node's map.
    pub fn own(&self) -> &OwnMap {
        &self.own
    }

    /// See [`OwnMap::version_before`].
    pub(crate) fn own_version_before(&mut self, now: Instant, period: Duration) -> u64 {
        self.own.version_before(now, period)
    }

    /// Changes this node's map.
    pub fn change_own<R>(&mut self, change: impl FnOnce(&mut OwnMap) -> R) -> R {
        let result = change(&mut self.own);
        self.on_own_changed();
        result
    }

    /// Changes this node's status.
    pub fn set_own_status(&mut self, status: Status) {
        self.status = status;
        self.on_own_changed();
    }

    /// This node's record.
    pub fn own_record(&self) -> Record {
        Record {
            peer: self.me,
            status: self.status,
            software: Software::current(),
            progress: self.own.progress(),
            sum: Some(self.own.map().sum()),
            zone: self.own_zone,
        }
    }

    fn on_own_changed(&mut self) {
        let hash = live_hash(self.status.state(), &self.own_record());
        self.fingerprint = self.fingerprint.wrapping_sub(self.own_hash).wrapping_add(hash);
        self.own_hash = hash;
    }

    /// Looks up a peer.
    pub fn get(&self, peer: PeerAddr) -> Option<&Peer> {
        let index = self.search(peer).ok()?;
        Some(&self.peers[index].member)
    }

    /// A peer's state, as this node reports it.
    pub fn state(&self, peer: PeerAddr) -> Option<MemberState> {
        self.get(peer).map(Peer::state)
    }

    /// Whether this node reports a peer as alive.
    pub fn is_alive(&self, peer: PeerAddr) -> bool {
        self.state(peer) == Some(MemberState::Alive)
    }

    /// Looks up a peer, provided that it has this generation and isn't forgotten.
    pub fn of_generation(&self, peer: PeerAddr, generation: u64) -> Option<&Peer> {
        self.unless_forgotten(peer).filter(|member| member.generation() == generation)
    }

    fn unless_forgotten(&self, peer: PeerAddr) -> Option<&Peer> {
        self.get(peer).filter(|member| member.state() != MemberState::Forgotten)
    }

    /// A peer's index, or the index where it would be inserted.
    fn search(&self, peer: PeerAddr) -> Result<usize, usize> {
        self.peers.binary_search_by_key(&peer, |slot| slot.peer)
    }

    /// All peers in address order, forgotten ones included.
    pub fn iter(&self) -> impl Iterator<Item = (PeerAddr, &Peer)> {
        self.peers.iter().map(|slot| (slot.peer, &*slot.member))
    }

    /// The number of peers, forgotten ones included.
    pub fn len(&self) -> usize {
        self.peers.len()
    }

    /// Whether this node knows no peers.
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// The record of a member, which may be this node.
    pub fn record(&self, peer: PeerAddr) -> Option<Record> {
        if peer == self.me {
            Some(self.own_record())
        } else {
            self.get(peer).map(|member| member.record(peer))
        }
    }

    /// The map of a member, which may be this node.
    pub fn map_to_serve(&self, owner: PeerAddr) -> Option<ServedMap<'_>> {
        if owner == self.me {
            let progress = self.own.progress();
            return Some(ServedMap { progress, map: self.own.map(), last: progress.max_version });
        }
        let member = self.unless_forgotten(owner)?;
        Some(ServedMap {
            progress: member.progress(),
            map: member.map(),
            last: member.last_servable(),
        })
    }

    /// The peers in this state, in the order in which they entered it.
    pub fn in_state(&self, state: MemberState) -> &[PeerAddr] {
        self.lists.get(state as usize).map_or(&[], Vec::as_slice)
    }

    /// The live peers whose map or sign of life is still missing.
    pub fn pending(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        let only_doubted = self.doubted().filter(|peer| !self.arriving.contains(peer));
        self.arriving.iter().copied().chain(only_doubted)
    }

    /// The live peers known only from hearsay. A peer is doubted whenever it comes to life.
    pub fn doubted(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.doubted.iter().copied()
    }

    /// Whether a peer is [doubted](Members::doubted).
    pub fn is_doubted(&self, peer: PeerAddr) -> bool {
        self.doubted.contains(&peer)
    }

    /// Sets whether a live peer is [doubted](Members::doubted).
    pub fn set_doubted(&mut self, peer: PeerAddr, is_doubted: bool) {
        set_membership(&mut self.doubted, peer, is_doubted);
    }

    /// The members whose name is held by another member. This node may be among them.
    pub fn duplicates(&self) -> &BTreeSet<PeerAddr> {
        &self.duplicates
    }

    /// Whether a member is a [duplicate](Members::duplicates).
    pub fn is_duplicate(&self, peer: PeerAddr) -> bool {
        self.duplicates.contains(&peer)
    }

    /// Makes a member a [duplicate](Members::duplicates), or the holder of its name.
    pub fn set_duplicate(&mut self, peer: PeerAddr, is_duplicate: bool) {
        set_membership(&mut self.duplicates, peer, is_duplicate);
    }

    /// Whether the application sees a member as alive under its name. It may be this node.
    pub fn is_listed_alive(&self, peer: PeerAddr) -> bool {
        let listed = self.get(peer).map(Peer::listed_state);
        let is_alive = peer == self.me || listed == Some(MemberState::Alive);
        is_alive && !self.is_duplicate(peer)
    }

    /// The members that are [listed as alive](Members::is_listed_alive), in no particular order.
    pub fn listed_alive(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.alive().iter().copied().chain([self.me]).filter(|peer| self.is_listed_alive(*peer))
    }

    /// A member's name.
    pub fn name(&self, peer: PeerAddr) -> Name {
        match self.names.binary_search_by_key(&peer, |(peer, _)| *peer) {
            Ok(index) => {
                let (_, name) = &self.names[index];
                name.clone()
            }
            Err(_) => peer.into(),
        }
    }

    /// A member's name and address, for the log.
    pub(crate) fn label(&self, peer: PeerAddr) -> String {
        self.name(peer).at(peer)
    }

    /// Changes a member's name.
    pub fn set_name(&mut self, peer: PeerAddr, name: Name) {
        let at = self.names.partition_point(|(other, _)| *other < peer);
        if self.names.get(at).is_some_and(|(other, _)| *other == peer) {
            self.names.remove(at);
            self.by_name.retain(|(_, other)| *other != peer);
        }
        if name.as_addr().is_none() {
            self.names.insert(at, (peer, name.clone()));
            let named = (name, peer);
            let index = self.by_name.partition_point(|other| *other < named);
            self.by_name.insert(index, named);
        }
    }

    /// The members that were given this name and aren't forgotten. This node may be among them.
    pub fn claimants<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = PeerAddr> + 'a {
        let from = self.by_name.partition_point(|(other, _)| other < name);
        let named = self.by_name[from..].iter().take_while(move |(other, _)| other == name);
        named
            .map(|(_, peer)| *peer)
            .filter(|peer| self.state(*peer) != Some(MemberState::Forgotten))
    }

    /// The member that a name or an address refers to.
    pub fn select(&self, name: &Name) -> Option<PeerAddr> {
        name.as_addr().or_else(|| self.claimants(name).find(|peer| !self.is_duplicate(*peer)))
    }

    /// The live peers.
    pub fn alive(&self) -> &[PeerAddr] {
        self.in_state(MemberState::Alive)
    }

    /// The peers that have left or failed.
    pub fn ended(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.in_state(MemberState::Left).iter().chain(self.in_state(MemberState::Failed)).copied()
    }

    /// Whether a peer that is not alive here counts as failed only because this node was isolated.
    pub fn is_out_of_reach(&self, peer: PeerAddr) -> bool {
        self.get(peer).is_some_and(Peer::is_out_of_reach)
    }

    /// Whether a record describes a copy of this node's map with the right versions but the wrong
    /// checksum.
    pub fn is_wrong_copy(&self, record: &Record) -> bool {
        record.peer == self.me
            && record.progress == self.own.progress()
            && record.sum != Some(self.own.map().sum())
    }

    /// The peer to remove when the table is full and a new peer needs the room.
    pub fn replaceable(&self) -> Option<PeerAddr> {
        self.in_state(MemberState::Forgotten).iter().copied().chain(self.ended()).next()
    }

    /// A peer's contact data.
    pub fn contact_mut(&mut self, peer: PeerAddr) -> Option<&mut Contact> {
        let index = self.search(peer).ok()?;
        Some(&mut self.peers[index].member.contact)
    }

    /// Adds the peer that a record describes, unless it is already known.
    pub fn insert(&mut self, now: Instant, record: &Record) {
        let peer = record.peer;
        let Err(index) = self.search(peer) else { return };
        let member = Box::new(Peer::new(now, record));
        let slot = Slot { peer, hash: live_hash(member.state(), &member.record(peer)), member };
        self.add(peer, Outline::of(&slot));
        self.lists[slot.member.state() as usize].push(peer);
        self.peers.insert(index, slot);
        self.doubted.insert(peer);
    }

    /// Removes a peer together with its record.
    pub fn remove(&mut self, peer: PeerAddr) {
        if let Ok(index) = self.search(peer) {
            let slot = self.peers.remove(index);
            self.subtract(peer, Outline::of(&slot));
            self.unlist(peer, slot.member.state());
            self.set_name(peer, peer.into());
            self.doubted.remove(&peer);
            self.duplicates.remove(&peer);
        }
    }

    /// Changes a peer, and updates the fingerprint and the indexes.
    pub fn change<R>(&mut self, peer: PeerAddr, change: impl FnOnce(&mut Peer) -> R) -> Option<R> {
        let index = self.search(peer).ok()?;
        let slot = &mut self.peers[index];
        let before = Outline::of(slot);
        let result = change(&mut slot.member);
        slot.hash = live_hash(slot.member.state(), &slot.member.record(peer));
        let after = Outline::of(slot);
        if before != after {
            self.subtract(peer, before);
            self.add(peer, after);
        }
        if before.state != after.state {
            self.unlist(peer, before.state);
            self.lists[after.state as usize].push(peer);
            self.set_doubted(peer, after.state == MemberState::Alive);
        }
        Some(result)
    }

    fn add(&mut self, peer: PeerAddr, outline: Outline) {
        self.fingerprint = self.fingerprint.wrapping_add(outline.hash);
        self.copied_bytes += outline.bytes;
        self.copied_entries += outline.entries;
        if outline.is_arriving {
            self.arriving.insert(peer);
        }
        if outline.is_over_limit {
            self.over_limit.insert(peer);
        }
        if outline.is_awaiting {
            self.awaiting.insert(peer);
        }
        if let Some(deadline) = outline.deadline {
            self.deadlines.insert((deadline, peer), ());
        }
    }

    fn subtract(&mut self, peer: PeerAddr, outline: Outline) {
        self.fingerprint = self.fingerprint.wrapping_sub(outline.hash);
        self.copied_bytes -= outline.bytes;
        self.copied_entries -= outline.entries;
        self.arriving.remove(&peer);
        self.awaiting.remove(&peer);
        self.over_limit.remove(&peer);
        if let Some(deadline) = outline.deadline {
            self.deadlines.remove(&(deadline, peer));
        }
    }

    fn unlist(&mut self, peer: PeerAddr, state: MemberState) {
        self.lists[state as usize].retain(|other| *other != peer);
    }

    /// The sum of all live members' record hashes, including this node's.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// The sum of the hashes for a range of addresses.
    pub fn sum(&self, span: Span) -> u64 {
        self.live(span).fold(0, |sum, (_, hash)| sum.wrapping_add(hash))
    }

    /// The live members in a range, including this node, with their record hashes.
    pub fn live(&self, span: Span) -> impl Iterator<Item = (PeerAddr, u64)> + Clone + '_ {
        let (_, mut slots) = split_before(&self.peers, span.from);
        if let Some(to) = span.to {
            slots = split_before(slots, to).0;
        }
        // This node has no slot, so it is spliced in at its place in the order.
        let (lower, higher) = split_before(slots, self.me);
        let own = span.contains(self.me).then_some((self.me, self.own_hash));
        let hashed = |slot: &Slot| (slot.peer, slot.hash);
        let all = lower.iter().map(hashed).chain(own).chain(higher.iter().map(hashed));
        all.filter(|(_, hash)| *hash != 0)
    }

    /// The next expiry in any copy, and the owner of that map.
    pub fn next_deadline(&self) -> Option<(Instant, PeerAddr)> {
        self.deadlines.first_key().copied()
    }

    /// The peers with large values or transient entries that have not arrived.
    pub fn awaiting(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.awaiting.iter().copied()
    }

    /// The live peers with entries that this node has skipped because of its limits.
    pub(crate) fn over_limit(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.over_limit.iter().copied()
    }

    /// The total size of all copies in bytes, counted as for [`Limits`](crate::config::Limits).
    pub fn copied_bytes(&self) -> usize {
        self.copied_bytes
    }

    /// Roughly how many bytes it would take to send every map, including this node's.
    pub fn bytes_on_the_wire(&self) -> usize {
        /// An entry's overhead on the wire, including its share of the headers.
        const ENTRY_BYTES: usize = 12;
        let entries = self.copied_entries + self.own.map().len();
        let bytes = self.copied_bytes + self.own.map().bytes();
        bytes.saturating_sub(entries * (Entry::OVERHEAD - ENTRY_BYTES))
    }
}

/// Splits sorted slots just before `peer`.
fn split_before(slots: &[Slot], peer: PeerAddr) -> (&[Slot], &[Slot]) {
    slots.split_at(slots.partition_point(|slot| slot.peer < peer))
}

fn set_membership(set: &mut BTreeSet<PeerAddr>, peer: PeerAddr, is_member: bool) {
    if is_member {
        set.insert(peer);
    } else {
        set.remove(&peer);
    }
}

/// A member's contribution to the fingerprint, which is 0 unless it is alive.
fn live_hash(state: MemberState, record: &Record) -> u64 {
    if state == MemberState::Alive { record.hash().max(1) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(port: u16) -> PeerAddr {
        PeerAddr::from(std::net::SocketAddr::from(([127, 0, 0, 1], port)))
    }

    fn record(port: u16, generation: u64) -> Record {
        let progress = Progress { generation, max_version: 1, gc_version: 0 };
        Record {
            peer: peer(port),
            status: Status::ALIVE,
            software: Software::current(),
            progress,
            sum: Some(0),
            zone: None,
        }
    }

    fn members(me: u16, others: &[u16]) -> Members {
        let mut members = Members::new(peer(me), None, OwnMap::new(1));
        for port in others {
            members.insert(Instant::ZERO, &record(*port, 1));
        }
        members
    }

    fn ports(members: &Members, from: u16, to: Option<u16>) -> Vec<u16> {
        let span = Span { from: peer(from), to: to.map(peer) };
        members.live(span).map(|(peer, _)| peer.port()).collect()
    }

    #[test]
    fn ranges_include_this_node_in_its_place() {
        let members = members(5, &[1, 3, 7, 9]);
        assert_eq!(ports(&members, 0, None), [1, 3, 5, 7, 9]);
        assert_eq!(ports(&members, 3, Some(7)), [3, 5]);
        assert_eq!(ports(&members, 6, None), [7, 9]);
        assert_eq!(ports(&members, 7, Some(7)), [0; 0]);
        assert_eq!(ports(&members, 9, Some(3)), [0; 0], "an inverted range is empty");
    }

    #[test]
    fn only_members_of_the_same_zone_are_near() {
        for (own_zone, expected) in [(Zone::new("a"), [true, false, false]), (None, [false; 3])] {
            let mut members = Members::new(peer(9), own_zone, OwnMap::new(1));
            for (port, zone) in [(1, Zone::new("a")), (2, Zone::new("b")), (3, None)] {
                members.insert(Instant::ZERO, &Record { zone, ..record(port, 1) });
            }
            assert_eq!([1, 2, 3].map(|port| members.is_in_own_zone(peer(port))), expected);
            assert!(!members.is_in_own_zone(peer(4)), "an unknown address is not near");
        }
    }

    #[test]
    fn members_that_agree_have_the_same_fingerprint() {
        let a = members(1, &[2, 3]);
        let mut b = members(2, &[1, 3]);
        assert_eq!(a.fingerprint(), b.fingerprint());
        b.change(peer(3), |member| {
            member.change_state(
                Instant::ZERO,
                Status::new(1, MemberState::Alive),
                MemberState::Alive,
            )
        });
        assert_ne!(a.fingerprint(), b.fingerprint());
    }

    #[test]
    fn indexes_follow_every_change() {
        let mut members = members(5, &[1, 3, 7, 9]);
        let mut rng = fastrand::Rng::with_seed(3);
        for step in 0..3_000 {
            let one = peer(rng.u16(1..20));
            let now = Instant::from_micros(step);
            match rng.u8(0..6) {
                _ if one == members.me() => {
                    members.set_own_status(Status::new(step as u32, MemberState::Alive))
                }
                0 => members.remove(one),
                1 | 2 if members.get(one).is_none() => {
                    members.insert(now, &record(one.port(), step))
                }
                3 => drop(
                    members.change(one, |member| member.restart(now, &record(1, step + 1), |_| ())),
                ),
                _ => {
                    let states = [
                        MemberState::Alive,
                        MemberState::Failed,
                        MemberState::Left,
                        MemberState::Forgotten,
                    ];
                    let status = Status::new(0, states[rng.usize(0..4)]);
                    members.change(one, |member| member.change_state(now, status, status.state()));
                }
            }
            assert_eq!(members.fingerprint(), members.sum(Span::ALL));
            let mut alive = members.alive().to_vec();
            alive.sort_unstable();
            let is_alive = |(_, member): &(PeerAddr, &Peer)| member.state() == MemberState::Alive;
            assert_eq!(
                alive,
                members.iter().filter(is_alive).map(|(peer, _)| peer).collect::<Vec<_>>()
            );
            assert_eq!(members.lists.iter().map(Vec::len).sum::<usize>(), members.len());
        }
    }
}
