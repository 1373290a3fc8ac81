//! Lets a node that was joined by hand find its cluster again after the other members have
//! restarted.
//!
//! A new process at a member's address only answers nodes with which it has a seed in common. Such
//! a node may have none, so it borrows one from the member that answered its join. The address that
//! it joined through wouldn't do, because that may not be a seed, and another cluster may reuse it.

use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::join::contacts::{Contacts, as_seed};
use crate::protocol::wire::Retry;

/// How many different seeds a node borrows.
const MAX_SEEDS: usize = 8;
/// How many of the latest peers to fail, and to leave, it looks for.
const MAX_SOUGHT: usize = 8;

#[derive(Debug, Default)]
pub(super) struct BorrowedSeeds {
    /// Latest first.
    list: Vec<BorrowedSeed>,
    has_answer: bool,
}

#[derive(Debug)]
struct BorrowedSeed {
    lender: PeerAddr,
    /// The hash of one of its seeds.
    seed: u32,
}

impl BorrowedSeeds {
    /// Asks a peer for a seed. After a restart, this node is found rather than joined, so nobody
    /// has lent it one.
    pub(super) fn ask_if_needed(&self, cx: &mut Context, contacts: &mut Contacts) {
        let is_needed = !cx.config.has_seeds() && !self.has_answer;
        if is_needed && let Some(&peer) = cx.members.alive().last() {
            contacts.try_old_address(cx, peer.socket_addr());
        }
    }

    pub(super) fn on_answered(&mut self, me: PeerAddr, peer: PeerAddr, seed: u32) {
        self.has_answer = true;
        if seed == Retry::NO_SEED || seed == as_seed(me) {
            return;
        }
        self.list.retain(|borrowed| borrowed.seed != seed);
        self.list.insert(0, BorrowedSeed { lender: peer, seed });
        self.list.truncate(MAX_SEEDS);
    }

    pub(super) fn latest_seed(&self) -> Option<u32> {
        self.list.first().map(|borrowed| borrowed.seed)
    }

    /// While the lender of a seed is gone, contacts one of the peers that have departed. That ends
    /// when they are forgotten.
    pub(super) fn look_for_cluster(&self, cx: &mut Context, contacts: &mut Contacts) {
        let Some(borrowed) = cx.rng.choice(&self.list) else { return };
        if cx.members.is_alive(borrowed.lender) {
            return;
        }
        let mut departed = Vec::new();
        for state in [MemberState::Failed, MemberState::Left] {
            let peers = cx.members.in_state(state);
            departed.extend(peers.iter().rev().take(MAX_SOUGHT).copied());
            departed.extend(peers.iter().find(|peer| **peer == borrowed.lender));
        }
        if let Some(peer) = cx.rng.choice(departed) {
            contacts.send(cx, peer.socket_addr(), borrowed.seed);
        }
    }
}
