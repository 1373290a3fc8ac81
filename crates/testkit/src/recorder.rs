//! An attacker without keys that replays datagrams: later, to other members, or to their senders.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::PeerAddr;
use grapevine_cluster::internals::{Draws, Instant, Intruder, Outbox, Purpose};
use grapevine_cluster::sim::Sim;

/// The time between replays.
const EVERY: Duration = Duration::from_millis(100);
/// The size of the recording. It is a uniform random sample of all datagrams.
const MAX_RECORDED: usize = 2_000;

/// An [`Intruder`] without keys that records datagrams, and sends them again.
pub struct Recorder {
    rng: Rng,
    next: Instant,
    recorded: Vec<Recorded>,
    heard: usize,
    everyone: BTreeSet<SocketAddr>,
}

struct Recorded {
    at: Instant,
    from: SocketAddr,
    to: SocketAddr,
    datagram: Vec<u8>,
}

impl Recorder {
    /// Creates a recorder whose random choices depend on `seed`.
    pub fn new(seed: u64) -> Recorder {
        Recorder {
            rng: Draws::new(seed, [0, 0]).rng(Purpose::Recording),
            next: Instant::ZERO,
            recorded: Vec::new(),
            heard: 0,
            everyone: BTreeSet::new(),
        }
    }
}

impl Intruder for Recorder {
    fn receive(&mut self, _: Instant, _: SocketAddr, _: &[u8], _: &mut Outbox) {}

    fn overhear(&mut self, now: Instant, from: SocketAddr, to: SocketAddr, datagram: &[u8]) {
        self.everyone.insert(from);
        self.heard += 1;
        let recorded = Recorded { at: now, from, to, datagram: datagram.to_vec() };
        if self.recorded.len() < MAX_RECORDED {
            self.recorded.push(recorded);
        } else if let Some(slot) = self.recorded.get_mut(self.rng.usize(..self.heard)) {
            *slot = recorded;
        }
    }

    fn act(&mut self, now: Instant, outbox: &mut Outbox) {
        self.next = now + EVERY;
        let Some(Recorded { at, from, to, datagram }) = self.rng.choice(&self.recorded) else {
            return;
        };
        let other = self.rng.choice(&self.everyone).copied();
        let to = match self.rng.u8(0..4) {
            0 | 1 => *to,
            2 => *from,
            _ => other.unwrap_or(*to),
        };
        let from = match self.rng.u8(0..4) {
            0 => outbox.addr(),
            1 => self.rng.choice(&self.everyone).copied().unwrap_or(*from),
            _ => *from,
        };
        outbox.resend(*at, from, to, datagram.clone());
    }

    fn next(&self) -> Instant {
        self.next
    }
}

/// Hands a [tapped](grapevine_cluster::internals::Engine::tapped) recording to the receivers that
/// are still running, in its order and from the original addresses.
pub fn replay(sim: &Sim, recording: &[(PeerAddr, SocketAddr, Vec<u8>)]) {
    for (from, to, datagram) in recording {
        let _ = sim.engine().inject((*to).into(), from.socket_addr(), datagram);
    }
}
