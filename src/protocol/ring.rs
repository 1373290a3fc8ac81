//! Hash rings of the live members. All nodes compute the same ones, so nothing is negotiated.

use siphasher::sip::SipHasher13;

use crate::member::Peer;
use crate::protocol::state::Members;

/// The bits of a position that the zone decides.
const ZONE_BITS: u64 = u64::MAX << 32;

/// The members next to one member on a ring.
#[derive(Debug)]
pub(super) struct Ring {
    number: u64,
    position: u64,
    count: usize,
    /// The successors and the predecessors with their distances, the nearest first.
    sides: [Vec<(u64, Peer)>; 2],
}

impl Ring {
    /// The ring of the observers. It ignores zones, so that most observers of a member outlive the
    /// loss of its zone.
    pub(super) const OBSERVERS: u64 = 0;
    /// The rings of the mesh. The members of a zone follow each other on them, so each of these
    /// rings enters and leaves a zone only once.
    pub(super) const MESH: [u64; 2] = [1, 2];
    /// The ring on which an owner finds members of other zones. It ignores zones too.
    pub(super) const SHORTCUTS: u64 = 3;

    /// Finds the `count` nearest of `peers` on each side of `center`, on the ring with this number.
    pub(super) fn new(
        number: u64,
        center: Peer,
        count: usize,
        peers: &[Peer],
        members: &Members,
    ) -> Self {
        let position = position(number, center, members);
        let mut ring = Ring { number, position, count, sides: Default::default() };
        for peer in peers.iter().filter(|peer| **peer != center) {
            ring.place(*peer, members);
        }
        ring
    }

    /// Follows the state of a peer on a ring around this node. Returns whether the nearest members
    /// have changed.
    pub(super) fn update(&mut self, peer: Peer, members: &Members) -> bool {
        let is_alive = members.is_alive(peer);
        // A peer moves when it restarts in another zone.
        let has_gone = self.sides.iter().zip(self.distances(peer, members)).any(|(side, now)| {
            side.iter().any(|(before, other)| *other == peer && (!is_alive || *before != now))
        });
        if has_gone {
            *self = Ring::new(self.number, members.me(), self.count, members.alive(), members);
            return true;
        }
        is_alive && self.place(peer, members)
    }

    pub(super) fn successors(&self) -> impl Iterator<Item = Peer> + '_ {
        self.sides[0].iter().map(|(_, peer)| *peer)
    }

    pub(super) fn predecessors(&self) -> impl Iterator<Item = Peer> + '_ {
        self.sides[1].iter().map(|(_, peer)| *peer)
    }

    /// The distance to a peer as a successor, and as a predecessor.
    fn distances(&self, peer: Peer, members: &Members) -> [u64; 2] {
        let distance = position(self.number, peer, members).wrapping_sub(self.position);
        [distance, distance.wrapping_neg()]
    }

    fn place(&mut self, peer: Peer, members: &Members) -> bool {
        let distances = self.distances(peer, members);
        let mut is_near = false;
        for (side, distance) in self.sides.iter_mut().zip(distances) {
            if let Err(index) = side.binary_search(&(distance, peer))
                && index < self.count
            {
                side.truncate(self.count - 1);
                side.insert(index, (distance, peer));
                is_near = true;
            }
        }
        is_near
    }
}

/// SipHash-1-3 over the address as in datagrams, with the number of the ring as the key. On the
/// rings of the mesh, the upper bits come from the same hash over the zone.
fn position(ring: u64, peer: Peer, members: &Members) -> u64 {
    let hasher = SipHasher13::new_with_keys(ring, 0);
    let of_address = hasher.hash(&peer.to_wire());
    if Ring::MESH.contains(&ring)
        && let Some(zone) = members.zone(peer)
    {
        return (hasher.hash(zone.as_str().as_bytes()) & ZONE_BITS) | (of_address & !ZONE_BITS);
    }
    of_address
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::PeerState;
    use crate::protocol::context::Context;
    use crate::protocol::state::Record;
    use crate::zone::Zone;

    #[test]
    fn nearest_members_follow_every_change() {
        let Context { mut members, mut rng, now, .. } = Context::with_peers(12);
        let (all, me) = (members.alive().to_vec(), members.me());
        let mut ring = Ring::new(1, me, 3, &all, &members);
        for _ in 0..2_000 {
            // Several members may change before the ring learns of the first.
            let changed = [(); 3].map(|()| all[rng.usize(..all.len())]);
            for peer in changed {
                let state = if rng.bool() { PeerState::Alive } else { PeerState::Failed };
                let zone = Zone::new(["", "a", "b"][rng.usize(..3)]);
                let record = Record { zone, ..members.record(peer).unwrap() };
                members.change(peer, |member| {
                    member.restart(now, &record, |_| ());
                    member.change_state(now, member.status(), state);
                });
            }
            changed.into_iter().for_each(|peer| _ = ring.update(peer, &members));
            let mut sorted = members.alive().to_vec();
            sorted.sort_by_key(|peer| ring.distances(*peer, &members)[0]);
            assert!(ring.successors().eq(sorted.iter().copied().take(3)));
            assert!(ring.predecessors().eq(sorted.iter().copied().rev().take(3)));
        }
    }
}
