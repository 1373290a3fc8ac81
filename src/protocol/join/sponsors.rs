//! Lets a node that was joined by hand find its cluster again after the other members have
//! restarted.
//!
//! A new process at a member's address only answers nodes with which it has a seed in common. Such
//! a node may have none, so it borrows one from its *sponsor*, the member that answered its join.

use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::join::contacts::Contacts;

/// How many different seeds a node borrows.
const MAX_SPONSORS: usize = 8;
/// How many of the latest peers to fail, and to leave, it looks for.
const MAX_SOUGHT: usize = 8;

/// Latest first.
#[derive(Debug, Default)]
pub(super) struct Sponsors(Vec<Sponsor>);

#[derive(Debug)]
struct Sponsor {
    peer: PeerAddr,
    /// The hash of one of its seeds.
    seed: u32,
}

impl Sponsors {
    pub(super) fn add(&mut self, peer: PeerAddr, seed: u32) {
        self.0.retain(|sponsor| sponsor.seed != seed);
        self.0.insert(0, Sponsor { peer, seed });
        self.0.truncate(MAX_SPONSORS);
    }

    pub(super) fn latest_seed(&self) -> Option<u32> {
        self.0.first().map(|sponsor| sponsor.seed)
    }

    /// While a sponsor is gone, contacts one of the peers that have departed. That ends when they
    /// are forgotten.
    pub(super) fn look_for_cluster(&self, cx: &mut Context, contacts: &mut Contacts) {
        let Some(sponsor) = cx.rng.choice(&self.0) else { return };
        if cx.members.is_alive(sponsor.peer) {
            return;
        }
        let mut departed = Vec::new();
        for state in [MemberState::Failed, MemberState::Left] {
            let peers = cx.members.in_state(state);
            departed.extend(peers.iter().rev().take(MAX_SOUGHT).copied());
            departed.extend(peers.iter().find(|peer| **peer == sponsor.peer));
        }
        if let Some(peer) = cx.rng.choice(departed) {
            contacts.send(cx, peer.socket_addr(), sponsor.seed);
        }
    }
}
