//! Cores of nodes on virtual time. `grapevine::internals::Engine` does the same, but it formats
//! every event as text, which would hide the CPU time of the nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::SocketAddr;
use std::ops::Range;

use grapevine::internals::Instant;
use grapevine::internals::{Core, Message, Output};
use grapevine::{Config, Event, PeerAddr};
use grapevine_lab::Regions;

use crate::Settings;

/// Times are microseconds.
pub const MS: u64 = 1_000;
pub const SECOND: u64 = 1_000_000;
pub const WALL_CLOCK_MS: u64 = 1_760_000_000_000;

pub fn addr(node: usize) -> SocketAddr {
    SocketAddr::from(([127, 1, (node >> 8) as u8, node as u8], 9_000))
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
    /// These two are counted only with the setting `kinds`.
    pub bytes_by_kind: BTreeMap<&'static str, u64>,
    pub entries: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Timer,
    Datagram { from: usize, bytes: Vec<u8> },
}

pub struct Net {
    pub now: u64,
    pub nodes: Vec<Option<Core>>,
    pub traffic: Traffic,
    /// Each with its time and the node that reported it.
    pub events: Vec<(u64, usize, Event)>,
    pub warnings: u64,
    pub rng: fastrand::Rng,
    /// With the setting `regions` or `zones`, these decide the delay and the loss.
    pub regions: Option<Regions>,
    /// A site that is cut off from all others.
    pub cut_off: Option<usize>,
    /// Whether nodes are told their zone.
    sets_zones: bool,
    delay: Range<u64>,
    loss: f64,
    late: u64,
    counts_kinds: bool,
    steps: BinaryHeap<Reverse<(u64, usize, Step)>>,
    timers: Vec<u64>,
    out: Output,
}

impl Net {
    pub fn new(settings: Settings) -> Net {
        let is_wan = settings.has("wan");
        let delay = settings.number("delay", if is_wan { 50 } else { 0 }) * MS;
        let regions = match (settings.number("regions", 0), settings.number("zones", 0)) {
            (0, 0) => None,
            (0, zones) => Some(Regions::zones_of_one(zones as usize)),
            (regions, _) => Some(Regions::around_the_world(regions as usize)),
        };
        Net {
            regions,
            cut_off: None,
            sets_zones: !settings.has("unaware"),
            now: 0,
            nodes: Vec::new(),
            traffic: Traffic::default(),
            events: Vec::new(),
            warnings: 0,
            rng: fastrand::Rng::with_seed(settings.number("seed", 1)),
            delay: delay + 100..delay + 500,
            loss: settings.number("loss", if is_wan { 2 } else { 0 }) as f64 / 100.0,
            late: settings.number("late", 0) * MS,
            counts_kinds: settings.has("kinds"),
            steps: BinaryHeap::new(),
            timers: Vec::new(),
            out: Output::new(),
        }
    }

    /// The region or zone of a node. Nodes are dealt out to them in turn.
    pub fn site(&self, node: usize) -> usize {
        node % self.regions.as_ref().map_or(1, Regions::count)
    }

    /// The range of the delay from one node to another, and the share that is lost.
    fn link(&self, from: usize, to: usize) -> (Range<u64>, f64) {
        let Some(regions) = &self.regions else { return (self.delay.clone(), self.loss) };
        let mut faults = regions.faults(self.site(from), self.site(to));
        if self.cut_off.is_some_and(|site| (self.site(from) == site) != (self.site(to) == site)) {
            faults.loss = 1.0;
        }
        (faults.delay.start.as_micros() as u64..faults.delay.end.as_micros() as u64, faults.loss)
    }

    /// Starts the next node or restarts one. Node 0 is the seed.
    pub fn start(&mut self, node: usize, mut config: Config) {
        if node == self.nodes.len() {
            self.nodes.push(None);
            self.timers.push(u64::MAX);
        }
        config.seeds = vec![addr(0).to_string()];
        if let Some(regions) = self.regions.as_ref().filter(|_| self.sets_zones) {
            config.zone = Some(regions.name(self.site(node)).to_owned());
        }
        let (now, wall) = (Instant::from_micros(self.now), WALL_CLOCK_MS + self.now / MS);
        let core = Core::new(config, addr(node).into(), now, wall, self.rng.u64(..));
        self.nodes[node] = Some(core.expect("valid settings"));
        self.call(node, |core, now, out| core.gossip(now, out));
    }

    pub fn call<R>(
        &mut self,
        node: usize,
        call: impl FnOnce(&mut Core, Instant, &mut Output) -> R,
    ) -> Option<R> {
        let core = self.nodes[node].as_mut()?;
        self.out.clear();
        let result = call(core, Instant::from_micros(self.now), &mut self.out);
        let due = core.next_gossip().min(core.next_detect()).as_micros().max(self.now);
        if due.saturating_add(self.late) < self.timers[node] {
            self.timers[node] = due + self.rng.u64(..=self.late);
            self.steps.push(Reverse((self.timers[node], node, Step::Timer)));
        }
        for (to, bytes) in self.out.datagrams() {
            let to = index(to.into());
            self.traffic.count(bytes, node == 0 || to == 0, self.counts_kinds);
            if self.site(node) != self.site(to) {
                self.traffic.crossing_bytes += bytes.len() as u64;
            }
            let (delay, loss) = self.link(node, to);
            if self.rng.f64() >= loss {
                let step = Step::Datagram { from: node, bytes: bytes.to_vec() };
                self.steps.push(Reverse((self.now + self.rng.u64(delay), to, step)));
            }
        }
        let warnings = self.out.log.iter().filter(|line| line.level.as_str() == "WARN");
        self.warnings += warnings.count() as u64;
        self.events.extend(self.out.events.drain(..).map(|event| (self.now, node, event)));
        Some(result)
    }

    pub fn run_for(&mut self, time: u64) {
        let end = self.now + time;
        while self.steps.peek().is_some_and(|step| step.0.0 <= end) {
            let Reverse((at, node, step)) = self.steps.pop().unwrap();
            self.now = at;
            match step {
                Step::Datagram { from, bytes } => {
                    self.call(node, |core, now, out| {
                        core.handle_datagram(now, addr(from), &bytes, out)
                    });
                }
                Step::Timer if self.timers[node] == at => {
                    self.timers[node] = u64::MAX;
                    self.call(node, |core, now, out| {
                        if core.next_detect() <= now {
                            core.detect(now, out);
                        } else if core.next_gossip() <= now {
                            core.gossip(now, out);
                        }
                    });
                }
                Step::Timer => {}
            }
        }
        self.now = end;
    }

    /// Whether all running nodes have the same members and maps.
    pub fn agrees(&self) -> bool {
        let mut all = self.nodes.iter().flatten().map(|core| core.members().fingerprint());
        let first = all.next();
        all.all(|other| Some(other) == first)
    }

    /// Runs until all agree, for at most two minutes. Returns the seconds that it took.
    pub fn settle(&mut self) -> f64 {
        let start = self.now;
        while !self.agrees() && self.now - start < 120 * SECOND {
            self.run_for(20 * MS);
            self.events.retain(|(.., event)| matches!(event, Event::PeerFailed { .. }));
        }
        (self.now - start) as f64 / 1e6
    }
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
