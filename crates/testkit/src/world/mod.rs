//! A simulated cluster that counts what its members report about each other. Times are in seconds.
//!
//! A *wrong failure* is a `PeerFailed` at a healthy member, about a healthy member that it can
//! reach. A *flap* is a failure of one sick member, as one other member reports it.

mod reader;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Engine, Faults, Instant, Scope};
use grapevine_cluster::{Config, Event, MemberState, PeerAddr, Value};

use crate::checker::Checks;
use crate::{checked_engine, seeded_rng, unchecked_engine};
use reader::Reader;
pub use verdict::{Verdict, check};

/// The invariant checker would take too long in a cluster that starts with more members.
const MAX_CHECKED: usize = 40;

/// A settled cluster with default settings, on a good network.
pub fn lan(seed: u64, size: usize) -> World {
    on(seed, size, Faults::NONE)
}

/// A settled cluster with default settings, on this network.
pub fn on(seed: u64, size: usize, network: Faults) -> World {
    World::with(seed, size, Config::default(), network)
}

pub fn secs(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

pub fn lossy(loss: f64) -> Faults {
    Faults::NONE.with_loss(loss)
}

/// A network with this mean round trip; each way varies by a quarter.
pub fn distant(round_trip: f64, loss: f64) -> Faults {
    Faults::NONE.with_loss(loss).with_delay(secs(round_trip * 0.375)..secs(round_trip * 0.625))
}

pub fn shown(time: Option<f64>) -> String {
    time.map_or("NEVER".to_owned(), |time| format!("{time:.1} s"))
}

#[derive(Default)]
pub struct Tally {
    /// `PeerFailed` at a healthy member, about a healthy one that it can reach.
    pub wrong: u64,
    /// The members that these were about.
    pub victims: BTreeSet<PeerAddr>,
    /// The longest time until such a report was taken back.
    pub longest: f64,
    /// `Isolated` at healthy members.
    pub isolated: u64,
    /// `PeerFailed` at a healthy member, about a sick one or one on the other side.
    pub flaps: u64,
    /// `PeerFailed` at a sick member, about a healthy one.
    pub at_sick: u64,
    /// `Isolated` at sick members.
    pub sick_isolated: u64,
}

pub struct World {
    pub sim: Engine,
    pub rng: Rng,
    /// The first node is every member's seed.
    pub nodes: Vec<PeerAddr>,
    pub sick: BTreeSet<PeerAddr>,
    /// The members on the far side of a cut.
    pub far: BTreeSet<PeerAddr>,
    pub tally: Tally,
    /// The first fault that a reader saw.
    pub misread: Option<String>,
    pub config: Config,
    readers: BTreeMap<PeerAddr, Reader>,
    paused: BTreeSet<PeerAddr>,
    wrong_since: BTreeMap<(PeerAddr, PeerAddr), Instant>,
    rules: u64,
}

impl World {
    /// A cluster that has formed, and has then run for 30 intervals on this network.
    pub fn with(seed: u64, size: usize, config: Config, network: Faults) -> World {
        let mut world = World::starting(seed, size, config);
        world.agree(60.0).expect("the cluster forms");
        *world.sim.faults() = network;
        world.run(30.0 * world.config.interval.as_secs_f64());
        world.tally = Tally::default();
        world
    }

    /// Members that have just started, each with one key.
    pub fn starting(seed: u64, size: usize, mut config: Config) -> World {
        config.initial.push(("service".to_owned(), Value::encode("here").unwrap()));
        let mut world = World {
            sim: if size <= MAX_CHECKED { checked_engine(seed) } else { unchecked_engine(seed) },
            rng: seeded_rng(seed),
            nodes: Vec::new(),
            sick: BTreeSet::new(),
            far: BTreeSet::new(),
            tally: Tally::default(),
            misread: None,
            config,
            readers: BTreeMap::new(),
            paused: BTreeSet::new(),
            wrong_since: BTreeMap::new(),
            rules: 0,
        };
        for _ in 0..size {
            world.add();
        }
        world.follow(&[world.nodes[0], world.nodes[size - 1]]);
        world
    }

    /// Starts a member. Its port is random, so that each seed produces a different ring.
    pub fn add(&mut self) -> PeerAddr {
        let [high, low] = (self.nodes.len() as u16).to_be_bytes();
        let addr = SocketAddr::from(([10, 0, high, low], self.rng.u16(1024..)));
        if self.nodes.is_empty() {
            self.config.seeds = vec![addr.to_string()];
        }
        let peer = self.sim.start_at(addr, self.config.clone(), 0).unwrap();
        self.nodes.push(peer);
        peer
    }

    /// Checks what applications on these members read.
    pub fn follow(&mut self, peers: &[PeerAddr]) {
        self.readers.extend(peers.iter().map(|peer| (*peer, Reader::default())));
    }

    /// Splits off the last `count` members.
    pub fn split(&self, count: usize) -> (Vec<PeerAddr>, Vec<PeerAddr>) {
        let (first, last) = self.nodes.split_at(self.nodes.len() - count);
        (first.to_vec(), last.to_vec())
    }

    /// Like `split`, and marks the last members as sick.
    pub fn sicken(&mut self, count: usize) -> (Vec<PeerAddr>, Vec<PeerAddr>) {
        let (healthy, sick) = self.split(count);
        self.sick.extend(&sick);
        (healthy, sick)
    }

    pub fn impair(&mut self, from: &[PeerAddr], to: &[PeerAddr], faults: &Faults) {
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))) {
            self.rules += 1;
            self.sim.faults_in(self.rules, Scope::Link(from, to), faults.clone());
        }
    }

    pub fn pause(&mut self, peers: &[PeerAddr], seconds: f64) {
        self.paused.extend(peers);
        peers.iter().for_each(|peer| self.sim.pause(*peer));
        self.run(seconds);
        peers.iter().for_each(|peer| self.sim.resume(*peer));
        self.paused.clear();
    }

    pub fn restart(&mut self, peer: PeerAddr, clock_error_ms: i64) {
        self.sim.restart_with_clock(peer, clock_error_ms).unwrap();
        self.sim.take_events(peer);
        self.readers.entry(peer).and_modify(|reader| *reader = Reader::default());
    }

    pub fn run(&mut self, seconds: f64) {
        let end = self.sim.now() + secs(seconds);
        while self.sim.now() < end {
            self.sim.run_for((end - self.sim.now()).min(secs(1.0))).unwrap();
            (0..self.nodes.len()).for_each(|index| self.read(self.nodes[index]));
        }
    }

    fn read(&mut self, at: PeerAddr) {
        if self.paused.contains(&at) {
            return;
        }
        let events = self.sim.take_events(at);
        if let Some(reader) = self.readers.get_mut(&at)
            && let Some(view) = self.sim.snapshot(at)
            && let Some(problem) = reader.check(&events, view)
        {
            self.misread.get_or_insert(format!("at {at}, {problem}"));
        }
        let is_sick = self.sick.contains(&at);
        let tally = &mut self.tally;
        for (time, event) in events {
            match event {
                Event::Isolated if is_sick => tally.sick_isolated += 1,
                Event::Isolated => tally.isolated += 1,
                Event::PeerFailed { peer, .. } => {
                    let is_apart = self.far.contains(&at) != self.far.contains(&peer);
                    match (is_sick, is_apart || self.sick.contains(&peer)) {
                        (true, true) => {}
                        (true, false) => tally.at_sick += 1,
                        (false, true) => tally.flaps += 1,
                        (false, false) => {
                            tally.wrong += 1;
                            tally.victims.insert(peer);
                            self.wrong_since.insert((at, peer), time);
                        }
                    }
                }
                Event::PeerAlive { peer, .. } => {
                    if let Some(since) = self.wrong_since.remove(&(at, peer)) {
                        tally.longest = tally.longest.max((time - since).as_secs_f64());
                    }
                }
                _ => {}
            }
        }
    }

    /// The seconds until the condition holds, in steps of 0.1.
    pub fn until(&mut self, limit: f64, holds: impl Fn(&Engine) -> bool) -> Option<f64> {
        for step in 0..=(limit * 10.0) as u32 {
            if holds(&self.sim) {
                return Some(f64::from(step) / 10.0);
            }
            self.run(0.1);
        }
        None
    }

    /// The seconds until every node lists exactly the running members as alive, and has their maps.
    pub fn agree(&mut self, limit: f64) -> Option<f64> {
        self.until(limit, |sim| sim.disagreement().is_none())
    }

    /// The seconds until none of `at` lists one of `gone` as alive.
    pub fn all_know(&mut self, at: &[PeerAddr], gone: &[PeerAddr]) -> Option<f64> {
        let gone: BTreeSet<_> = gone.iter().collect();
        self.until(120.0, |sim| {
            at.iter().flat_map(|at| sim.listed(*at, MemberState::Alive)).all(|p| !gone.contains(&p))
        })
    }

    /// The kB that a running member sends in a second of `phase`, on average.
    pub fn traffic(&mut self, phase: impl FnOnce(&mut World)) -> f64 {
        let start = self.sim.now();
        let running = self.sim.running();
        let sent = |sim: &Engine| -> f64 {
            running.iter().filter_map(|p| sim.core(*p)).map(|n| n.stats().bytes_sent as f64).sum()
        };
        let before = sent(&self.sim);
        phase(self);
        let seconds = (self.sim.now() - start).as_secs_f64();
        (sent(&self.sim) - before) / 1e3 / seconds / running.len() as f64
    }

    /// Failures of each sick member that each healthy one has reported.
    pub fn flaps(&self) -> f64 {
        self.tally.flaps as f64 / (self.sick.len() * (self.nodes.len() - self.sick.len())) as f64
    }

    /// Ends all faults. Passes if `holds`, no healthy member was reported, and all agree again.
    pub fn verdict(mut self, holds: bool, seen: String) -> Verdict {
        self.sim.calm();
        let agreed = self.agree(120.0);
        self.run(5.0);
        let Tally { wrong, victims, longest, isolated, .. } = &self.tally;
        let mut text = format!("{wrong} wrong failures");
        if *wrong > 0 {
            text += &format!(" (of {} members, for up to {longest:.2} s)", victims.len());
        }
        if *isolated > 0 {
            text += &format!(", {isolated} Isolated");
        }
        text += &format!("; {seen}");
        if agreed != Some(0.0) {
            text += &format!("; all agree {} after the end", shown(agreed));
        }
        text.extend(self.misread.iter().map(|problem| format!("; MISREAD {problem}")));
        let passed = holds && *wrong == 0 && agreed.is_some() && self.misread.is_none();
        Verdict { passed, seen: text }
    }
}
