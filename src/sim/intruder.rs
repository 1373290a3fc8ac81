//! Attackers and other programs on the simulated network that aren't nodes.

use std::net::SocketAddr;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::sim::Engine;
use crate::sim::network::Datagram;

/// An attacker with its own address, which receives and sends datagrams. Times are on the
/// simulator's clock.
pub trait Intruder: Send {
    /// Receives a datagram.
    fn receive(&mut self, now: Instant, from: SocketAddr, datagram: &[u8], outbox: &mut Outbox);

    /// Overhears a datagram that a node sends, whether it arrives or not.
    fn overhear(&mut self, _now: Instant, _from: SocketAddr, _to: SocketAddr, _datagram: &[u8]) {}

    /// Called at the time that [`Intruder::next`] returned.
    fn act(&mut self, now: Instant, outbox: &mut Outbox);

    /// Returns the time of the next action; `Instant::MAX` for never.
    fn next(&self) -> Instant;
}

/// Sends the datagrams of an [`Intruder`].
#[derive(Debug)]
pub struct Outbox {
    addr: SocketAddr,
    now: Instant,
    datagrams: Vec<Datagram>,
}

impl Outbox {
    /// Returns the address of the intruder.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sends a datagram.
    pub fn send(&mut self, to: SocketAddr, datagram: Vec<u8>) {
        self.send_as(self.addr, to, datagram);
    }

    /// Sends a datagram with a forged sender address. Responses go to that address.
    pub fn send_as(&mut self, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) {
        self.resend(self.now, from, to, datagram);
    }

    /// Replays a datagram that was first sent at `sent`.
    pub fn resend(&mut self, sent: Instant, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) {
        self.datagrams.push(Datagram { from, to, bytes: datagram, sent });
    }
}

/// An intruder at its address.
pub(super) struct Attacker {
    number: u64,
    sent: u64,
    pub(super) intruder: Box<dyn Intruder>,
}

/// The number of the first attacker. Nodes count from 0. Random draws depend on these numbers.
const FIRST_ATTACKER: u64 = 1 << 32;

impl Engine {
    /// Adds an intruder at an address. It replaces a node at this address.
    pub fn intrude(&mut self, addr: SocketAddr, intruder: impl Intruder + 'static) {
        let peer = PeerAddr::from(addr);
        self.crash(peer);
        let number = FIRST_ATTACKER + self.attackers_added;
        self.attackers_added += 1;
        self.wakes.set(peer, self.due(intruder.next()));
        self.attackers.insert(peer, Attacker { number, sent: 0, intruder: Box::new(intruder) });
    }

    /// Removes an intruder.
    pub fn expel(&mut self, addr: SocketAddr) {
        let peer = PeerAddr::from(addr);
        if self.attackers.remove(&peer).is_some() {
            self.wakes.set(peer, None);
        }
    }

    pub(super) fn attacker_acts(&mut self, peer: PeerAddr, received: Option<Datagram>) {
        let now = self.now;
        let Some(attacker) = self.attackers.get_mut(&peer) else { return };
        let mut outbox = Outbox { addr: peer.socket_addr(), now, datagrams: Vec::new() };
        match received {
            Some(Datagram { from, bytes, .. }) => {
                attacker.intruder.receive(now, from, &bytes, &mut outbox);
            }
            None => attacker.intruder.act(now, &mut outbox),
        }
        for datagram in outbox.datagrams {
            attacker.sent += 1;
            if datagram.sent < now {
                self.statistics.recorded += 1;
            } else {
                self.statistics.lies += 1;
            }
            self.network.send(datagram, attacker.number, attacker.sent, &mut self.statistics);
        }
        let next = attacker.intruder.next();
        self.wakes.set(peer, self.due(next));
    }

    fn due(&self, next: Instant) -> Option<Instant> {
        (next != Instant::MAX).then(|| next.max(self.now))
    }
}
