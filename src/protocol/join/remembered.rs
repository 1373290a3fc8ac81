//! The peers that a node remembers from one start to the next. They stand in for seeds that are
//! gone.

use std::collections::VecDeque;
use std::fmt::Write;

use crate::member::{Name, ParsePeerAddrError, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::join::contacts::{ANYONE, Contacts};
use crate::protocol::state::Members;
use crate::protocol::wire::{generation_hash, name_hash};

/// How many peers are remembered. At least one of them is likely to be there at the next start.
const MAX_PEERS: usize = 64;

#[derive(Debug)]
pub(super) struct Remembered {
    /// The peers that were alive most recently come first.
    peers: VecDeque<(PeerAddr, Name)>,
    /// The index of the peer whose turn is next.
    turn: usize,
}

impl Remembered {
    /// Parses the output of [`Remembered::to_text`].
    pub(super) fn from_text(text: &str) -> Result<Remembered, ParsePeerAddrError> {
        let mut peers = VecDeque::new();
        for line in text.lines().take(MAX_PEERS) {
            // A peer without a name goes by its address.
            let (address, name) = line.split_once(' ').unwrap_or((line, line));
            peers.push_back((address.parse()?, Name::from(name)));
        }
        Ok(Remembered { peers, turn: 0 })
    }

    /// Formats the list as one line per peer, with its address and name.
    pub(super) fn to_text(&self) -> String {
        let mut text = String::new();
        for (peer, name) in &self.peers {
            let _ = match name.as_addr() {
                Some(_) => writeln!(text, "{peer}"),
                None => writeln!(text, "{peer} {name}"),
            };
        }
        text
    }

    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Moves the live peers to the front. The rest stay as long as there is room, because a peer
    /// that is down now may be the only one running at the next start.
    pub(super) fn refresh(&mut self, members: &Members) {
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
        for peer in alive.into_iter().rev() {
            let name = members.name(peer);
            self.peers.retain(|(other, its_name)| *other != peer && *its_name != name);
            self.peers.push_front((peer, name));
        }
        self.peers.truncate(MAX_PEERS);
    }

    /// Contacts the next `count` peers that aren't alive.
    pub(super) fn contact(&mut self, cx: &mut Context, contacts: &mut Contacts, count: usize) {
        let mut left = count;
        for _ in 0..self.peers.len() {
            if left == 0 {
                return;
            }
            self.turn = (self.turn + 1) % self.peers.len();
            let (peer, name) = &self.peers[self.turn];
            let is_missing = *peer != cx.me() && !cx.members.is_alive(*peer);
            if is_missing && cx.can_reach(*peer) {
                contacts.send(cx, peer.socket_addr(), receiver(&cx.members, *peer, name));
                left -= 1;
            }
        }
    }
}

/// Who should answer at a remembered peer's address. The address may belong to another cluster by
/// now, so a node that already has peers is as specific as it can be.
fn receiver(members: &Members, peer: PeerAddr, name: &Name) -> u32 {
    if members.alive().is_empty() {
        return ANYONE;
    }
    if let Some(name) = name.as_given() {
        return name_hash(name);
    }
    match members.get(peer) {
        Some(last_run) => generation_hash(peer, last_run.generation()),
        None => ANYONE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_addresses_and_names() {
        let text = "10.0.0.1:9000 web-1\n[fd00::1]:9000\n";
        assert_eq!(Remembered::from_text(text).unwrap().to_text(), text);
        assert!(Remembered::from_text("").unwrap().is_empty());
        assert!(Remembered::from_text("10.0.0").is_err());
    }
}
