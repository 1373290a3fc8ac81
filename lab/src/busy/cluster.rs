//! A simulated cluster with numbered nodes and traffic counters.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::internals::{Core, Engine, Faults, Instant, Message, Output};
use grapevine_cluster::{Config, Event, PeerAddr};
use grapevine_lab::Regions;

use crate::Settings;

/// Times are in microseconds.
pub const MS: u64 = 1_000;
pub const SECOND: u64 = 1_000_000;

/// These aren't loopback addresses, because nodes never take those to be far away.
pub fn addr(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 1, (node >> 8) as u8, node as u8], 9_000))
}

pub fn index(peer: PeerAddr) -> usize {
    let SocketAddr::V4(addr) = peer.socket_addr() else { unreachable!() };
    addr.ip().to_bits() as usize & 0xffff
}

#[derive(Default)]
pub struct Traffic {
    pub bytes: u64,
    pub datagrams: u64,
    /// Bytes to and from node 0.
    pub seed_bytes: u64,
    /// Bytes from one site to another.
    pub crossing_bytes: u64,
    /// These two are counted only with the `kinds` setting.
    pub bytes_by_kind: BTreeMap<&'static str, u64>,
    pub entries: u64,
}

pub struct Cluster {
    pub traffic: Traffic,
    /// Each with its time and the node that reported it.
    pub events: Vec<(u64, usize, Event)>,
    /// With the setting `regions` or `zones`, these decide the delay and the loss.
    pub regions: Option<Regions>,
    engine: Engine,
    /// Whether nodes are told their zone.
    sets_zones: bool,
    counts_kinds: bool,
}

impl Cluster {
    pub fn new(settings: Settings, seed: u64) -> Cluster {
        let regions = match (settings.number("regions", 0), settings.number("zones", 0)) {
            (0, 0) => None,
            (0, zones) => Some(Regions::zones_of_one(zones as usize)),
            (regions, _) => Some(Regions::around_the_world(regions as usize)),
        };
        let mut engine = Engine::new(seed);
        match &regions {
            Some(regions) => regions.connect(&mut engine),
            None => *engine.faults() = network(settings),
        }
        engine.tap();
        Cluster {
            traffic: Traffic::default(),
            events: Vec::new(),
            regions,
            engine,
            sets_zones: !settings.has("unaware"),
            counts_kinds: settings.has("kinds"),
        }
    }

    pub fn now(&self) -> u64 {
        self.engine.now().as_micros()
    }

    /// Returns a node's region or zone. Nodes are assigned round-robin.
    pub fn site(&self, node: usize) -> usize {
        node % self.regions.as_ref().map_or(1, Regions::count)
    }

    /// Starts or restarts a node. Node 0 is the seed.
    pub fn start(&mut self, node: usize, mut config: Config) {
        config.seeds = vec![addr(0).to_string()];
        if let Some(regions) = &self.regions {
            let site = self.site(node);
            self.engine.place(addr(node).into(), site);
            config.zone = self.sets_zones.then(|| regions.name(site).to_owned());
        }
        self.engine.start_at(addr(node), config, 0).expect("valid settings");
    }

    pub fn crash(&mut self, node: usize) {
        self.engine.crash(addr(node).into());
    }

    /// Cuts a site off from every other site until [`Cluster::heal`].
    pub fn cut_off(&mut self, site: usize) {
        let running = self.engine.running().into_iter();
        let (inside, outside): (Vec<PeerAddr>, Vec<PeerAddr>) =
            running.partition(|peer| self.site(index(*peer)) == site);
        self.engine.cut(&inside, &outside);
    }

    pub fn heal(&mut self) {
        self.engine.heal();
    }

    pub fn is_running(&self, node: usize) -> bool {
        self.engine.core(addr(node).into()).is_some()
    }

    /// The cores of the running nodes.
    pub fn cores(&self) -> impl Iterator<Item = &Core> {
        self.engine.running().into_iter().filter_map(|peer| self.engine.core(peer))
    }

    /// Calls a method of a node's core. Returns `None` if the node is not running.
    pub fn call<R>(
        &mut self,
        node: usize,
        call: impl FnOnce(&mut Core, Instant, &mut Output) -> R,
    ) -> Option<R> {
        self.engine.act(addr(node).into(), call).ok()
    }

    pub fn run_for(&mut self, time: u64) {
        self.engine.run_for(Duration::from_micros(time)).expect("time passes");
        self.count_traffic();
        self.collect_events();
    }

    fn count_traffic(&mut self) {
        for (from, to, bytes) in self.engine.tapped() {
            let from = index(from);
            let to = index(to.into());
            self.traffic.count(&bytes, from == 0 || to == 0, self.counts_kinds);
            if self.site(from) != self.site(to) {
                self.traffic.crossing_bytes += bytes.len() as u64;
            }
        }
        self.engine.tap();
    }

    fn collect_events(&mut self) {
        for peer in self.engine.take_nodes_with_news() {
            for (time, event) in self.engine.take_events(peer) {
                self.events.push((time.as_micros(), index(peer), event));
            }
        }
    }

    /// Whether all running nodes have the same members and maps.
    pub fn agrees(&self) -> bool {
        let mut all = self.cores().map(|core| core.members().fingerprint());
        let first = all.next();
        all.all(|other| Some(other) == first)
    }

    /// Runs until the nodes agree, for at most two minutes, and returns the elapsed seconds.
    pub fn settle(&mut self) -> f64 {
        let start = self.now();
        while !self.agrees() && self.now() - start < 120 * SECOND {
            self.run_for(20 * MS);
            self.events.retain(|(.., event)| matches!(event, Event::PeerFailed { .. }));
        }
        (self.now() - start) as f64 / 1e6
    }
}

/// The delay and the loss of a network without regions.
fn network(settings: Settings) -> Faults {
    let is_wan = settings.has("wan");
    let default_delay = if is_wan { 50 } else { 0 };
    let default_loss = if is_wan { 2 } else { 0 };
    let delay = Duration::from_millis(settings.number("delay", default_delay));
    let loss = settings.number("loss", default_loss) as f64 / 100.0;
    let local = Faults::NONE.delay;
    Faults::NONE.with_delay(local.start + delay..local.end + delay).with_loss(loss)
}

impl Traffic {
    fn count(&mut self, bytes: &[u8], is_of_seed: bool, counts_kinds: bool) {
        let size = bytes.len() as u64;
        self.bytes += size;
        self.datagrams += 1;
        self.seed_bytes += if is_of_seed { size } else { 0 };
        if counts_kinds && let Ok((header, message)) = Message::decode(bytes) {
            *self.bytes_by_kind.entry(message.name()).or_default() += size;
            let deltas = match message {
                Message::Rumor(rumor) => rumor.deltas(header.generation),
                Message::Delta(delta) => delta.deltas(header.generation),
                _ => return,
            };
            self.entries += deltas.flatten().map(|part| part.entries.count() as u64).sum::<u64>();
        }
    }

    /// The share of each kind of message.
    pub fn shares(&self) -> String {
        let shares = self.bytes_by_kind.iter().map(|(kind, n)| (kind, n * 100 / self.bytes));
        shares.filter(|(_, n)| *n > 0).map(|(kind, n)| format!(" {kind} {n}%")).collect()
    }
}
