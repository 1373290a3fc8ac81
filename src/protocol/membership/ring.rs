//! Hash rings of the live members. All nodes compute the same ones, so nothing is negotiated.

use siphasher::sip::SipHasher13;

use crate::member::PeerAddr;
use crate::protocol::state::Members;

/// The bits of a position that are determined by the zone.
const ZONE_BITS: u64 = u64::MAX << 32;

/// One member's view of a ring: the nearest members on either side of that member, the *center*.
#[derive(Debug)]
pub(crate) struct Ring {
    number: u64,
    /// The position of the center.
    position: u64,
    /// How many members are kept on each side.
    count: usize,
    successors: Side,
    predecessors: Side,
}

impl Ring {
    /// The ring that assigns observers. It ignores zones, so that most of a member's observers
    /// survive the loss of its zone.
    pub(crate) const OBSERVERS: u64 = 0;
    /// The rings that form the mesh. They keep each zone's members together, so each ring enters
    /// and leaves a zone only once.
    pub(crate) const MESH: [u64; 2] = [1, 2];
    /// The ring on which an owner finds members of other zones. It ignores zones too.
    pub(crate) const SHORTCUTS: u64 = 3;

    /// Finds the `count` nearest of `peers` on each side of `center`, on the ring with this number.
    pub(crate) fn new(
        number: u64,
        center: PeerAddr,
        count: usize,
        peers: &[PeerAddr],
        members: &Members,
    ) -> Self {
        let position = position(number, center, members);
        let mut ring = Ring {
            number,
            position,
            count,
            successors: Side::default(),
            predecessors: Side::default(),
        };
        for peer in peers.iter().filter(|peer| **peer != center) {
            ring.place(*peer, members);
        }
        ring
    }

    /// Updates a ring centered on this node after a peer's state has changed. Returns whether the
    /// nearest members have changed.
    pub(crate) fn update(&mut self, peer: PeerAddr, members: &Members) -> bool {
        if self.is_out_of_place(peer, members) {
            *self = Ring::new(self.number, members.me(), self.count, members.alive(), members);
            return true;
        }
        if !members.is_alive(peer) {
            return false;
        }
        self.place(peer, members)
    }

    pub(crate) fn successors(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.successors.peers()
    }

    pub(crate) fn predecessors(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.predecessors.peers()
    }

    /// The distance from the center forward to a peer. Its negation is the distance backward.
    fn distance(&self, peer: PeerAddr, members: &Members) -> u64 {
        position(self.number, peer, members).wrapping_sub(self.position)
    }

    /// Whether one of the nearest members is no longer alive, or has moved. A peer moves when it
    /// restarts in another zone.
    fn is_out_of_place(&self, peer: PeerAddr, members: &Members) -> bool {
        if !members.is_alive(peer) {
            return self.successors().chain(self.predecessors()).any(|other| other == peer);
        }
        let distance = self.distance(peer, members);
        self.successors.has_elsewhere(peer, distance)
            || self.predecessors.has_elsewhere(peer, distance.wrapping_neg())
    }

    /// Adds a peer to each side on which it is among the nearest. Returns whether it was added.
    fn place(&mut self, peer: PeerAddr, members: &Members) -> bool {
        let distance = self.distance(peer, members);
        let is_successor = self.successors.insert(peer, distance, self.count);
        let is_predecessor = self.predecessors.insert(peer, distance.wrapping_neg(), self.count);
        is_successor || is_predecessor
    }
}

/// The members on one side of the center, nearest first.
#[derive(Debug, Default)]
struct Side(Vec<Placed>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Placed {
    distance: u64,
    peer: PeerAddr,
}

impl Side {
    fn peers(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.0.iter().map(|placed| placed.peer)
    }

    /// Whether the peer is on this side at some other distance.
    fn has_elsewhere(&self, peer: PeerAddr, distance: u64) -> bool {
        self.0.iter().any(|placed| placed.peer == peer && placed.distance != distance)
    }

    /// Adds a peer if it is new and among the `count` nearest. Returns whether it was added.
    fn insert(&mut self, peer: PeerAddr, distance: u64, count: usize) -> bool {
        let placed = Placed { distance, peer };
        match self.0.binary_search(&placed) {
            Err(index) if index < count => {
                self.0.truncate(count - 1);
                self.0.insert(index, placed);
                true
            }
            _ => false,
        }
    }
}

/// A member's position: the SipHash-1-3 of its wire-format address, keyed with the ring number. On
/// the mesh rings, the upper bits come from the same hash of its zone.
fn position(ring: u64, peer: PeerAddr, members: &Members) -> u64 {
    let hasher = SipHasher13::new_with_keys(ring, 0);
    let of_address = hasher.hash(&peer.to_wire());
    if Ring::MESH.contains(&ring)
        && let Some(zone) = members.zone(peer)
    {
        let of_zone = hasher.hash(zone.as_str().as_bytes());
        return (of_zone & ZONE_BITS) | (of_address & !ZONE_BITS);
    }
    of_address
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::MemberState;
    use crate::protocol::context::Context;
    use crate::protocol::state::Record;
    use crate::zone::Zone;

    #[test]
    fn nearest_members_follow_every_change() {
        let Context { mut members, mut rng, now, .. } = Context::with_peers(12);
        let all = members.alive().to_vec();
        let mut ring = Ring::new(1, members.me(), 3, &all, &members);
        for _ in 0..2_000 {
            // Several members may change before the ring learns of the first.
            let changed = [(); 3].map(|()| all[rng.usize(..all.len())]);
            for peer in changed {
                let state = if rng.bool() { MemberState::Alive } else { MemberState::Failed };
                let zone = Zone::new(["", "a", "b"][rng.usize(..3)]);
                let record = Record { zone, ..members.record(peer).unwrap() };
                members.change(peer, |member| {
                    member.restart(now, &record, |_| ());
                    member.change_state(now, member.status(), state);
                });
            }
            for peer in changed {
                ring.update(peer, &members);
            }
            let mut sorted = members.alive().to_vec();
            sorted.sort_by_key(|peer| ring.distance(*peer, &members));
            assert!(ring.successors().eq(sorted.iter().copied().take(3)));
            assert!(ring.predecessors().eq(sorted.iter().copied().rev().take(3)));
        }
    }

    #[test]
    #[cfg(not(shuttle))]
    fn positions_match_the_test_vectors() {
        use crate::protocol::state::OwnMap;

        let zoned = "127.0.0.1:9000".parse().unwrap();
        let members = Members::new(zoned, Zone::new("eu-west-1a"), OwnMap::new(1));
        for (name, peer) in [("A", zoned), ("B", "[2001:db8::1]:9001".parse().unwrap())] {
            for ring in 0..4 {
                let position = position(ring, peer, &members).to_be_bytes();
                crate::test_support::assert_specified(&format!("{name} on ring {ring}"), &position);
            }
        }
    }
}
