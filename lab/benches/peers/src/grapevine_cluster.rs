//! A cluster of Grapevine nodes.

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, iter};

use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::transport::{Transport, UdpTransport};
use grapevine_cluster::{
    Builder, Config, Event, EventFilter, EventKind, Limits, MemberFilter, MemberState, Node,
    PeerAddr, Subscription, Value,
};

use crate::scenarios::{Cluster, Content};
use crate::{IS_NETWORK_DOWN, Outcome, Settings};

/// The size of the event queues. They are allocated up front, and an application without
/// subscriptions has none, so the default size would distort the memory figures.
const EVENTS: usize = 16;

pub struct GrapevineCluster {
    interval: Duration,
    batch_period: Option<Duration>,
    loss: f64,
    is_alone: bool,
    keyring: Option<Keyring>,
    nodes: Vec<Member>,
    /// The runs that were stopped on purpose.
    stopped: HashSet<(PeerAddr, u64)>,
    false_failures: u64,
    /// The new values that each node receives.
    updates: Vec<Subscription>,
    /// The nodes that have not yet received the last value.
    waiting: Vec<usize>,
    /// The owner and the version of the last value.
    last_value: Option<(PeerAddr, u64)>,
}

struct Member {
    node: Node,
    /// Events catch brief failures that polling would miss.
    failures: Subscription,
}

impl GrapevineCluster {
    pub fn new(settings: &Settings) -> Outcome<GrapevineCluster> {
        Ok(GrapevineCluster {
            interval: settings.interval(),
            batch_period: settings.batch_ms.map(Duration::from_millis),
            loss: settings.loss / 100.0,
            is_alone: settings.alone,
            keyring: if settings.keyed { Some(Keyring::new(SecretKey::generate()?)) } else { None },
            nodes: Vec::new(),
            stopped: HashSet::new(),
            false_failures: 0,
            updates: Vec::new(),
            waiting: Vec::new(),
            last_value: None,
        })
    }

    fn start_at(&mut self, bind: SocketAddr, content: Content) -> Outcome<()> {
        let seed = self.nodes.first().filter(|_| !self.is_alone);
        let initial = content.iter().map(|(key, value)| Ok((key.clone(), Value::encode(value)?)));
        let mut config = Config::default();
        config.bind = bind;
        config.seeds = seed.into_iter().map(|seed| seed.node.addr().to_string()).collect();
        config.interval = self.interval;
        config.batch_period = self.batch_period;
        config.limits = {
            let mut limits = Limits::default();
            limits.events = EVENTS;
            limits
        };
        config.initial = initial.collect::<Outcome<_>>()?;
        config.keyring = self.keyring.clone();
        let udp = UdpTransport::bind(bind)?;
        // A custom transport sends its datagrams one by one.
        let transport: Arc<dyn Transport> =
            if self.loss > 0.0 { Arc::new(Lossy { udp, loss: self.loss }) } else { Arc::new(udp) };
        let node = Builder::from(config).transport(transport).start()?;
        let failures = node.subscribe(EventFilter::all().kinds([EventKind::PeerFailed]));
        self.nodes.push(Member { node, failures });
        Ok(())
    }
}

impl Cluster for GrapevineCluster {
    type Run = PeerAddr;

    fn start(&mut self, content: Content) -> Outcome<()> {
        self.start_at((Ipv4Addr::LOCALHOST, 0).into(), content)
    }

    fn stop(&mut self, node: usize) -> Outcome<PeerAddr> {
        let peer = self.nodes[node].node.addr();
        self.stopped.insert((peer, self.nodes[node].node.generation()));
        self.nodes[node].node.stop();
        // Count the failures that the node reported before it stopped.
        self.false_failures();
        self.nodes.remove(node);
        Ok(peer)
    }

    fn restart(&mut self, stopped: PeerAddr, content: Content) -> Outcome<()> {
        self.start_at(stopped.socket_addr(), content)
    }

    fn sees_all(&self, node: usize) -> bool {
        self.nodes[node].node.members(MemberFilter::alive()).len() == self.nodes.len()
    }

    fn anyone_lists(&self, run: &PeerAddr) -> bool {
        self.nodes.iter().any(|member| {
            member.node.member(*run).is_some_and(|info| info.state == MemberState::Alive)
        })
    }

    fn write(&self, node: usize, key: &str, value: &str) -> Outcome<()> {
        Ok(self.nodes[node].node.set(key, value).map(drop)?)
    }

    fn read(&self, node: usize, owner: usize, key: &str) -> Option<String> {
        self.nodes[node].node.get(self.nodes[owner].node.addr(), key).ok()?
    }

    fn set(&mut self, node: usize, key: &str, value: &str) -> Outcome<()> {
        if self.updates.is_empty() {
            let updates = EventFilter::all().kinds([EventKind::Update]);
            let subscribe = |member: &Member| member.node.subscribe(updates.clone());
            self.updates = self.nodes.iter().map(subscribe).collect();
        }
        self.waiting = (0..self.nodes.len()).collect();
        let writer = &self.nodes[node].node;
        self.last_value = Some((writer.addr(), writer.set(key, value)?));
        Ok(())
    }

    fn all_have_value(&mut self) -> bool {
        let last_value = self.last_value;
        let is_last = |event: Event| match event {
            Event::Update { peer, version, .. } => Some((peer, version)) == last_value,
            _ => false,
        };
        let received =
            |node: usize| iter::from_fn(|| self.updates[node].try_recv().ok()).any(is_last);
        self.waiting.retain(|node| !received(*node));
        self.waiting.is_empty()
    }

    fn has_keys_of_first(&self, node: usize, keys: usize) -> bool {
        let first = self.nodes[0].node.addr();
        self.nodes[node].node.member(first).is_some_and(|info| info.keys >= keys)
    }

    /// Missed events count as false failures.
    fn false_failures(&mut self) -> u64 {
        for member in &self.nodes {
            while let Ok(event) = member.failures.try_recv() {
                self.false_failures += match event {
                    Event::PeerFailed { peer, generation, .. } => {
                        u64::from(!self.stopped.contains(&(peer, generation)))
                    }
                    Event::Missed { count, .. } => count,
                    _ => 0,
                };
            }
        }
        self.false_failures
    }

    fn sent(&self) -> (u64, u64) {
        self.nodes
            .iter()
            .map(|member| member.node.stats())
            .fold((0, 0), |sum, stats| (sum.0 + stats.datagrams_sent, sum.1 + stats.bytes_sent))
    }

    fn dropped_by_kernel(&self) -> Option<u64> {
        self.nodes.iter().map(|member| member.node.stats().dropped_by_kernel).sum()
    }
}

/// A UDP transport that drops received datagrams at random.
struct Lossy {
    udp: UdpTransport,
    /// The probability that a datagram is lost.
    loss: f64,
}

impl Transport for Lossy {
    fn has_fixed_port(&self) -> bool {
        false
    }

    fn local_addr(&self) -> SocketAddr {
        self.udp.local_addr()
    }

    fn can_reach(&self, addr: SocketAddr) -> bool {
        self.udp.can_reach(addr)
    }

    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        if IS_NETWORK_DOWN.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.udp.send(to, datagram)
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
        loop {
            // `None` is an interruption, which is never lost.
            match self.udp.receive(buffer)? {
                Some(_) if fastrand::f64() < self.loss => {}
                received => return Ok(received),
            }
        }
    }

    fn interrupt(&self) {
        self.udp.interrupt();
    }

    fn dropped(&self) -> Option<u64> {
        self.udp.dropped()
    }
}
