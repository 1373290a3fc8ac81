//! First contacts: comparisons sent to addresses where this node knows no live member.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::path::Path;
use crate::protocol::replication::anti_entropy;
use crate::protocol::state::Members;
use crate::protocol::wire::seed_hash;
use crate::value::SEED_KEY;

/// The maximum number of unanswered contacts. Beyond that, the oldest is considered lost.
const MAX_PENDING: usize = 1_024;
/// Answers that take longer than this are ignored, because the contact may have been replayed to an
/// address that now belongs to another cluster.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// The [receiver](crate::protocol::wire::Header::receiver) of a contact that any node answers,
/// whichever cluster it has joined.
pub(super) const ANYONE: u32 = 0;

/// Sends contacts, and matches the answers to them.
#[derive(Debug)]
pub(super) struct Contacts {
    /// The hashes of the configured seeds.
    seeds: Vec<u32>,
    pending: VecDeque<FirstContact>,
}

#[derive(Debug)]
pub(super) struct FirstContact {
    id: u32,
    pub(super) to: SocketAddr,
    pub(super) sent: Instant,
}

impl FirstContact {
    fn has_expired(&self, now: Instant) -> bool {
        now - self.sent > MAX_DELAY
    }
}

impl Contacts {
    pub(super) fn new<'a>(seeds: impl Iterator<Item = &'a str>) -> Contacts {
        Contacts { seeds: seeds.map(seed_hash).collect(), pending: VecDeque::new() }
    }

    pub(super) fn first_seed(&self) -> Option<u32> {
        self.seeds.first().copied()
    }

    /// Whether this is the hash of one of this node's seeds. A node without seeds is its own.
    pub(super) fn has_seed(&self, me: PeerAddr, hash: u32) -> bool {
        self.seeds.contains(&hash) || self.seeds.is_empty() && hash == as_seed(me)
    }

    /// Contacts an address where a member used to be. It may belong to another cluster by now, so
    /// the node there answers only if it has a seed in common with this one.
    pub(super) fn try_old_address(&mut self, cx: &mut Context, to: SocketAddr) {
        let seed = cx.rng.choice(&self.seeds).copied().unwrap_or_else(|| as_seed(cx.me()));
        self.send(cx, to, seed);
    }

    /// Contacts an address. The node there answers with a retry if `receiver` matches it.
    pub(super) fn send(&mut self, cx: &mut Context, to: SocketAddr, receiver: u32) {
        let token = Some(cx.tokens.give(cx.now, to));
        let path = Path { to, receiver, echo: None, token, is_validated: false };
        if self.pending.len() == MAX_PENDING {
            self.pending.pop_front();
        }
        while self.pending.front().is_some_and(|oldest| oldest.has_expired(cx.now)) {
            self.pending.pop_front();
        }
        let id = anti_entropy::send_comparison(cx, &path);
        self.pending.push_back(FirstContact { id, to, sent: cx.now });
    }

    /// Removes and returns the contact with this ID, so that only the first answer counts.
    pub(super) fn take(&mut self, now: Instant, id: u32) -> Option<FirstContact> {
        let index = self.pending.iter().rposition(|contact| contact.id == id)?;
        self.pending.remove(index).filter(|contact| !contact.has_expired(now))
    }
}

/// The hash of a member's address as a seed.
pub(super) fn as_seed(member: PeerAddr) -> u32 {
    seed_hash(&member.to_string())
}

/// Whether a member has no seeds, which makes it a seed itself.
pub(super) fn is_own_seed(members: &Members, member: PeerAddr) -> bool {
    let own = (member == members.me()).then(|| members.own().map());
    let map = own.or_else(|| Some(members.get(member)?.map()));
    map.is_some_and(|map| map.get(SEED_KEY).is_some())
}
