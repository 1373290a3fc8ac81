//! Hash rings of the live members. All nodes compute the same ones, so nothing is negotiated.

use siphasher::sip::SipHasher13;

use crate::member::Peer;
use crate::protocol::state::Members;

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
    /// Finds the `count` nearest of `peers` on each side of `center`, on the ring with this number.
    pub(super) fn new(number: u64, center: Peer, count: usize, peers: &[Peer]) -> Self {
        let position = position(number, center);
        let mut ring = Ring { number, position, count, sides: Default::default() };
        for peer in peers.iter().filter(|peer| **peer != center) {
            ring.place(*peer);
        }
        ring
    }

    /// Follows the state of a peer on a ring around this node. Returns whether the nearest members
    /// have changed.
    pub(super) fn update(&mut self, peer: Peer, members: &Members) -> bool {
        if members.is_alive(peer) {
            return self.place(peer);
        }
        let was_near = self.successors().chain(self.predecessors()).any(|near| near == peer);
        if was_near {
            *self = Ring::new(self.number, members.me(), self.count, members.alive());
        }
        was_near
    }

    pub(super) fn successors(&self) -> impl Iterator<Item = Peer> + '_ {
        self.sides[0].iter().map(|(_, peer)| *peer)
    }

    pub(super) fn predecessors(&self) -> impl Iterator<Item = Peer> + '_ {
        self.sides[1].iter().map(|(_, peer)| *peer)
    }

    fn place(&mut self, peer: Peer) -> bool {
        let distance = position(self.number, peer).wrapping_sub(self.position);
        let mut is_near = false;
        for (side, distance) in self.sides.iter_mut().zip([distance, distance.wrapping_neg()]) {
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

/// SipHash-1-3 over the address as in datagrams, with the number of the ring as the key.
fn position(ring: u64, peer: Peer) -> u64 {
    SipHasher13::new_with_keys(ring, 0).hash(&peer.to_wire())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::PeerState;
    use crate::protocol::context::Context;

    #[test]
    fn nearest_members_follow_every_change() {
        let Context { mut members, mut rng, now, .. } = Context::with_peers(12);
        let (all, me) = (members.alive().to_vec(), members.me());
        let mut ring = Ring::new(1, me, 3, &all);
        for _ in 0..2_000 {
            // Several members may change before the ring learns of the first.
            let changed = [(); 3].map(|()| all[rng.usize(..all.len())]);
            for peer in changed {
                let state = if rng.bool() { PeerState::Alive } else { PeerState::Failed };
                members.change(peer, |member| member.change_state(now, member.status(), state));
            }
            changed.into_iter().for_each(|peer| _ = ring.update(peer, &members));
            let mut sorted = members.alive().to_vec();
            sorted.sort_by_key(|peer| position(1, *peer).wrapping_sub(position(1, me)));
            assert!(ring.successors().eq(sorted.iter().copied().take(3)));
            assert!(ring.predecessors().eq(sorted.iter().copied().rev().take(3)));
        }
    }
}
