//! A wrapper around the simulator for tests. Errors and violated invariants panic.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use grapevine_cluster::internals::{
    Core, DeltaMessage, Engine, Fragment, Header, Instant, Message, Output, Piece, Status,
    generation_hash,
};
use grapevine_cluster::{Config, Error, Event, PeerAddr};

use super::forge::{Forger, digests};
use super::keyed::{opened, sealed};
use crate::checker::Checks;
use crate::{checked_engine, secs};

/// The address that makes nodes request entries.
const STRANGER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7)), 9);

/// A watched [`Engine`] that also notes the requests of nodes, so that tests can answer them.
pub struct Net(Engine, BTreeMap<PeerAddr, Requests>);

/// The ids of the last requests that a node sent in response to an injected datagram. It refuses
/// answers to any other request.
#[derive(Clone, Copy, Default)]
struct Requests {
    digest: u32,
    fetch: u32,
}

impl Deref for Net {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        &self.0
    }
}

impl DerefMut for Net {
    fn deref_mut(&mut self) -> &mut Engine {
        &mut self.0
    }
}

impl Net {
    pub fn new(seed: u64) -> Net {
        Net(checked_engine(seed), BTreeMap::new())
    }

    /// Starts a cluster with default settings, and runs it until it is idle.
    pub fn settled(seed: u64, size: usize) -> (Net, Vec<PeerAddr>) {
        let mut net = Net::new(seed);
        let nodes = net.cluster(size, Config::default());
        assert!(net.settle() <= secs(30));
        net.run_for(secs(20));
        (net, nodes)
    }

    pub fn start(&mut self, config: Config) -> PeerAddr {
        self.0.start(config).unwrap()
    }

    pub fn join(&mut self, config: Config, seeds: &[PeerAddr]) -> PeerAddr {
        self.0.join(config, seeds).unwrap()
    }

    pub fn cluster(&mut self, n: usize, config: Config) -> Vec<PeerAddr> {
        self.0.cluster(n, config).unwrap()
    }

    pub fn start_at(&mut self, peer: PeerAddr, config: Config, wall_ms: i64) -> PeerAddr {
        self.0.start_at(peer.socket_addr(), config, wall_ms).unwrap()
    }

    pub fn restart(&mut self, peer: PeerAddr) {
        self.0.restart(peer).unwrap();
    }

    pub fn restart_with_clock(&mut self, peer: PeerAddr, wall_ms: i64) {
        self.0.restart_with_clock(peer, wall_ms).unwrap();
    }

    pub fn leave(&mut self, peer: PeerAddr) {
        self.0.leave(peer).unwrap();
    }

    pub fn run_for(&mut self, duration: Duration) {
        self.0.run_for(duration).unwrap_or_else(|violation| panic!("{violation}"));
    }

    pub fn run_until(
        &mut self,
        limit: Duration,
        mut holds: impl FnMut(&Net) -> bool,
    ) -> Option<Duration> {
        let start = self.now();
        let end = self.now() + limit;
        while !holds(self) {
            if !self.step(end) {
                return holds(self).then(|| self.now() - start);
            }
        }
        Some(self.now() - start)
    }

    pub fn step(&mut self, end: Instant) -> bool {
        self.0.step(end).unwrap_or_else(|violation| panic!("{violation}"))
    }

    /// Ends all faults and runs until all nodes agree.
    pub fn settle(&mut self) -> Duration {
        self.0.settle(Duration::from_secs(300)).unwrap_or_else(|violation| panic!("{violation}"))
    }

    pub fn disagreement(&self) -> Option<String> {
        self.0.disagreement()
    }

    pub fn expect_lies(&mut self) {
        self.0.expect_lies();
    }

    pub fn agrees(&self) -> bool {
        self.disagreement().is_none()
    }

    /// The core of a node that must be running.
    pub fn core(&self, peer: PeerAddr) -> &Core {
        self.0.core(peer).expect("the node is running")
    }

    /// The members that a node knows, and the number of datagrams that it has refused.
    pub fn summary(&self, peer: PeerAddr) -> (u64, u64) {
        (self.core(peer).members().fingerprint(), self.core(peer).stats().refused.total())
    }

    pub fn local(&self, peer: PeerAddr) -> Instant {
        self.0.local(peer).expect("the machine exists")
    }

    pub fn act<R>(
        &mut self,
        at: PeerAddr,
        call: impl FnOnce(&mut Core, Instant, &mut Output) -> R,
    ) -> R {
        self.0.act(at, call).unwrap()
    }

    pub fn set<T: serde::Serialize + ?Sized>(&mut self, at: PeerAddr, key: &str, value: &T) -> u64 {
        self.0.set(at, key, value).unwrap()
    }

    pub fn set_with_ttl<T: serde::Serialize + ?Sized>(
        &mut self,
        at: PeerAddr,
        key: &str,
        value: &T,
        ttl: Duration,
    ) -> u64 {
        self.0.set_with_ttl(at, key, value, ttl).unwrap()
    }

    pub fn delete(&mut self, at: PeerAddr, key: &str) -> Option<u64> {
        self.0.delete(at, key).unwrap()
    }

    pub fn forget(&mut self, at: PeerAddr, peer: PeerAddr) -> Result<(), Error> {
        self.0.forget(at, peer)
    }

    /// Hands a forged datagram to a node, and returns the datagrams that the node sends in
    /// response. It is first [addressed](Net::addressed) to the node.
    pub fn inject(
        &mut self,
        at: PeerAddr,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Vec<(SocketAddr, Vec<u8>)> {
        let datagram = self.addressed(at, from, datagram);
        self.hand_as_it_is(at, from, &datagram)
    }

    /// Addresses a datagram to the current run of a node, with a valid token, unless it names a
    /// run. A delta or piece becomes an answer to the last request of the node. For a delta, the
    /// node is first made to request entries.
    pub fn addressed(&mut self, at: PeerAddr, from: SocketAddr, datagram: &[u8]) -> Vec<u8> {
        let Ok((header, message)) = Message::decode(datagram) else { return datagram.to_vec() };
        let message = match message {
            Message::Delta(delta) => {
                let owner = delta.deltas(header.generation).flatten().next().map(|part| part.owner);
                let fragment = Fragment { id: self.draw_request_id(at, owner), ..delta.fragment };
                Message::Delta(DeltaMessage { fragment, ..delta })
            }
            Message::Piece(piece) => {
                let id = self.1.get(&at).map_or(0, |requests| requests.fetch);
                Message::Piece(Piece { fragment: Fragment { id, ..piece.fragment }, ..piece })
            }
            other => other,
        };
        let header = match header.receiver {
            0 => {
                let echo = header.echo.or_else(|| self.token(at, from));
                Header { receiver: self.generation_hash(at), echo, ..header }
            }
            _ => header,
        };
        let mut out = Vec::new();
        message.encode(&header, &mut out);
        out
    }

    fn generation_hash(&self, at: PeerAddr) -> u32 {
        generation_hash(at, self.core(at).generation())
    }

    /// Returns the token that a node gives to an address. It comes with the refusal of a request.
    pub fn token(&mut self, at: PeerAddr, from: SocketAddr) -> Option<NonZeroU32> {
        let request = self.forger(at, from).digest(1, 0, &[]);
        let sent = self.hand_as_it_is(at, from, &request);
        sent.iter().find_map(|(_, datagram)| Message::decode(datagram).ok()?.0.token)
    }

    /// Makes a node request entries, by a rumor that claims newer versions of `owner`, or else of
    /// any peer. Returns the id of the last request.
    fn draw_request_id(&mut self, at: PeerAddr, owner: Option<PeerAddr>) -> u32 {
        let mut known: Vec<_> =
            self.core(at).members().iter().map(|(peer, member)| member.record(peer)).collect();
        known.sort_by_key(|record| Some(record.peer) != owner);
        let echo = self.token(at, STRANGER);
        let receiver = self.generation_hash(at);
        for mut record in known {
            record.status = Status::ALIVE;
            record.sum = None;
            record.progress.max_version =
                record.progress.max_version.max(record.progress.gc_version).saturating_add(1_000);
            let claim = Forger { receiver, echo, ..self.forger(at, STRANGER) }.rumor(&[record]);
            let drawn = self.hand_as_it_is(at, STRANGER, &claim);
            if drawn.iter().any(|(_, datagram)| digests(datagram).is_some()) {
                break;
            }
        }
        self.1.get(&at).map_or(0, |requests| requests.digest)
    }

    fn forger(&self, at: PeerAddr, from: SocketAddr) -> Forger<'static> {
        assert_eq!(self.core(at).config().cluster, "grapevine");
        Forger { sender: PeerAddr::from(from), ..Forger::new() }
    }

    /// Hands a datagram to a node without changing it.
    pub fn hand_as_it_is(
        &mut self,
        at: PeerAddr,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Vec<(SocketAddr, Vec<u8>)> {
        self.expect_lies();
        let cluster = self.core(at).config().cluster.clone();
        let is_keyed = self.core(at).keyring().is_some();
        let datagram = if is_keyed { sealed(datagram) } else { datagram.to_vec() };
        let mut sent = self.0.inject(at, from, &datagram).unwrap();
        for (_, datagram) in &mut sent {
            *datagram = opened(datagram, &cluster);
        }
        sent.iter().for_each(|(_, datagram)| self.note_request(at, datagram));
        sent
    }

    /// Notes the request in a datagram that a node has sent.
    pub fn note_request(&mut self, at: PeerAddr, datagram: &[u8]) {
        let requests = self.1.entry(at).or_default();
        match Message::decode(datagram) {
            Ok((_, Message::Digest(digest))) => requests.digest = digest.id,
            Ok((_, Message::Fetch(fetch))) => requests.fetch = fetch.id,
            Ok((_, Message::Pull(pull))) => requests.fetch = pull.id,
            _ => {}
        }
    }

    /// The plain datagrams that nodes of the default cluster sent since [`Engine::tap`].
    pub fn tapped(&mut self) -> Vec<(PeerAddr, SocketAddr, Vec<u8>)> {
        let tapped = self.0.tapped();
        tapped
            .into_iter()
            .map(|(from, to, datagram)| (from, to, opened(&datagram, "grapevine")))
            .collect()
    }

    /// Returns the events since the last call.
    pub fn take_events(&mut self, at: PeerAddr) -> Vec<Event> {
        self.0.take_events(at).into_iter().map(|(_, event)| event).collect()
    }

    /// Returns the events of a node that are about this key.
    pub fn events_of_key(&self, at: PeerAddr, key: &str) -> impl Iterator<Item = &Event> {
        let events = self.events(at).iter().map(|(_, event)| event);
        events.filter(move |event| event.key() == Some(key))
    }

    pub fn count(&self, at: PeerAddr, which: impl Fn(&Event) -> bool) -> usize {
        self.events(at).iter().filter(|(_, event)| which(event)).count()
    }
}
