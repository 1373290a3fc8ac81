//! The peers that a node remembers from one start to the next. They stand in for seeds that are
//! gone.

use std::collections::VecDeque;
use std::fmt::Write;

use crate::member::{Name, ParsePeerAddrError, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::join::contacts::{Contacts, as_seed, is_own_seed};
use crate::protocol::state::Members;

/// How many peers are remembered. At least one of them is likely to be there at the next start.
const MAX_PEERS: usize = 64;
/// Begins the line of a peer that [was joined by hand](Remembered::was_joined_by_hand).
const JOINED_BY_HAND: &str = "seed ";
/// Begins the line with a [`Loan`].
const BORROWED: &str = "borrowed ";

#[derive(Debug)]
pub(super) struct Remembered {
    /// The peers that were alive most recently come first.
    peers: VecDeque<RememberedPeer>,
    /// The index of the peer whose turn is next.
    turn: usize,
    loan: Option<Loan>,
}

/// A seed that a node without seeds has [borrowed](super::borrowed_seeds).
#[derive(Clone, Copy, Debug)]
struct Loan {
    /// The hash of that node's address. A copy of its disk on another host must not use the seed.
    borrower: u32,
    seed: u32,
}

impl Loan {
    fn parse(line: &str) -> Option<Loan> {
        let (borrower, seed) = line.strip_prefix(BORROWED)?.split_once(' ')?;
        Some(Loan { borrower: borrower.parse().ok()?, seed: seed.parse().ok()? })
    }
}

#[derive(Debug)]
struct RememberedPeer {
    address: PeerAddr,
    name: Name,
    was_joined_by_hand: bool,
}

impl Remembered {
    /// Parses the output of [`Remembered::to_text`].
    pub(super) fn from_text(text: &str) -> Result<Remembered, ParsePeerAddrError> {
        let mut peers = VecDeque::new();
        let loan = text.lines().find_map(Loan::parse);
        for line in text.lines().filter(|line| Loan::parse(line).is_none()).take(MAX_PEERS) {
            let was_joined_by_hand = line.starts_with(JOINED_BY_HAND);
            let line = line.strip_prefix(JOINED_BY_HAND).unwrap_or(line);
            // A peer without a name goes by its address.
            let (address, name) = line.split_once(' ').unwrap_or((line, line));
            peers.push_back(RememberedPeer {
                address: address.parse()?,
                name: Name::from(name),
                was_joined_by_hand,
            });
        }
        Ok(Remembered { peers, turn: 0, loan })
    }

    /// Formats the list as one line per peer, with its address and name.
    pub(super) fn to_text(&self) -> String {
        let mut text = String::new();
        for RememberedPeer { address, name, was_joined_by_hand } in &self.peers {
            if *was_joined_by_hand {
                text += JOINED_BY_HAND;
            }
            let _ = match name.as_addr() {
                Some(_) => writeln!(text, "{address}"),
                None => writeln!(text, "{address} {name}"),
            };
        }
        if let Some(Loan { borrower, seed }) = self.loan {
            let _ = writeln!(text, "{BORROWED}{borrower} {seed}");
        }
        text
    }

    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    pub(super) fn latest(&self) -> Option<PeerAddr> {
        self.peers.front().map(|peer| peer.address)
    }

    /// Removes a peer, and returns whether it was there.
    pub(super) fn forget(&mut self, address: PeerAddr) -> bool {
        let before = self.peers.len();
        self.peers.retain(|peer| peer.address != address);
        self.peers.len() < before
    }

    /// Whether neither this node nor the peer at this address had any seeds.
    pub(super) fn was_joined_by_hand(&self, address: PeerAddr) -> bool {
        self.peers.iter().any(|peer| peer.address == address && peer.was_joined_by_hand)
    }

    /// Moves the live peers to the front. The rest stay as long as there is room, because a peer
    /// that is down now may be the only one running at the next start.
    pub(super) fn refresh(&mut self, members: &Members, borrowed: Option<u32>) {
        let loan = borrowed.map(|seed| Loan { borrower: as_seed(members.me()), seed });
        self.loan = loan.or(self.loan).filter(|_| is_own_seed(members, members.me()));
        // In a large cluster each node takes the peers that follow its own address, so that the
        // nodes remember different ones.
        let me = members.me();
        let later = members.iter().filter(|(peer, _)| *peer > me);
        let earlier = members.iter().take_while(|(peer, _)| *peer < me);
        let alive: Vec<PeerAddr> = later
            .chain(earlier)
            .map(|(peer, _)| peer)
            .filter(|peer| members.is_listed_alive(*peer))
            .take(MAX_PEERS)
            .collect();
        for address in alive.into_iter().rev() {
            let name = members.name(address);
            let was_joined_by_hand = is_own_seed(members, me) && is_own_seed(members, address);
            self.peers.retain(|old| old.address != address && old.name != name);
            self.peers.push_front(RememberedPeer { address, name, was_joined_by_hand });
        }
        self.peers.truncate(MAX_PEERS);
    }

    /// Contacts the next `count` peers that aren't alive.
    pub(super) fn contact(&mut self, cx: &mut Context, contacts: &mut Contacts, count: usize) {
        let loan = self.loan.filter(|it| !cx.config.has_seeds() && it.borrower == as_seed(cx.me()));
        let mut left = count;
        for _ in 0..self.peers.len() {
            if left == 0 {
                return;
            }
            self.turn = (self.turn + 1) % self.peers.len();
            let peer = self.peers[self.turn].address;
            let is_missing = peer != cx.me() && !cx.members.is_alive(peer);
            if is_missing && cx.can_reach(peer) {
                contacts.try_old_address(cx, peer.socket_addr());
                if let Some(loan) = loan {
                    contacts.send(cx, peer.socket_addr(), loan.seed);
                }
                left -= 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_addresses_and_names() {
        let text = "10.0.0.1:9000 web-1\n[fd00::1]:9000\nseed 10.0.0.2:9000 seed\nborrowed 1 2\n";
        assert_eq!(Remembered::from_text(text).unwrap().to_text(), text);
        assert!(Remembered::from_text("").unwrap().is_empty());
        assert!(Remembered::from_text("10.0.0").is_err());
    }
}
