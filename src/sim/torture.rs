//! Random runs: nodes write all the time, faults occur as planned, and all nodes agree in the end.
//! A failing run can be shrunk to the faults that it needs.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use crate::config::{Config, Limits};
use crate::error::Error;
use crate::event::{Event, EventFilter};
use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::runtime::subscription::Subscription;
use crate::sim::Engine;
use crate::sim::checker::{Rule, Violation};
use crate::sim::draws::{Draws, Purpose};
use crate::sim::liar::Liar;
use crate::sim::network::{Faults, Scope};
use crate::sim::plan::{Comeback, Fault, Plan, Planned};
use crate::sim::recorder::Recorder;
use crate::sim::statistics::Statistics;
use crate::value::Value;

/// A run of a [`Plan`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Torture {
    /// The faults.
    pub plan: Plan,
    /// The settings of every node.
    pub config: Config,
    /// The number of writes of each node per second. Default 0.5.
    pub writes_per_second: f64,
    /// Whether each node also changes a key and renews a TTL four times a second. Default: in one
    /// of three runs.
    pub steady_writes: bool,
    /// The number of intervals within which all nodes must agree after the last fault. Default
    /// 150.
    pub settle_within: u32,
    /// Whether to record the run as text. Default `false`.
    pub record: bool,
}

/// The result of a run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The faults that occurred.
    pub statistics: Statistics,
    /// The virtual time of the run.
    pub simulated: Duration,
    /// The number of steps.
    pub steps: u64,
    /// The time until all nodes agreed, after the last fault.
    pub settled: Duration,
    /// A hash of the whole run. Equal runs have equal hashes.
    pub trace_hash: u64,
    /// The run as text, if it was recorded.
    pub record: String,
    /// The broken invariant, if any.
    pub violation: Option<Violation>,
}

impl Torture {
    /// Creates a run with random settings that depend on the seed of the plan.
    pub fn new(plan: Plan) -> Torture {
        let mut rng = Draws::new(plan.seed, [u64::MAX, 1]).rng(Purpose::Plan);
        let max_datagram = rng.choice([576, 1_400, 1_400, 8_192]).unwrap_or(1_400);
        let config = Config {
            fanout: rng.usize(1..=3),
            max_datagram,
            rumor_bytes: rng.choice([3 * max_datagram, 262_144]).unwrap_or(262_144),
            grace: Duration::from_secs(30),
            // Small limits, so that runs reach them.
            limits: Limits {
                peers: 64.max(4 * plan.nodes),
                keys: 64,
                events: 64,
                ..Limits::default()
            },
            #[cfg(feature = "encryption")]
            keyring: rng.bool().then(|| keyring(&mut rng)),
            ..Config::default()
        };
        let steady_writes = rng.u8(..3) == 0;
        Torture {
            plan,
            config,
            steady_writes,
            writes_per_second: 0.5,
            settle_within: 150,
            record: false,
        }
    }
}

/// The time for which the nodes write on after they have agreed.
const CALM: Duration = Duration::from_secs(20);
/// All nodes are started within `STARTS`, and no fault begins before `ALL_STARTED`.
const STARTS: Duration = Duration::from_secs(3);
const ALL_STARTED: Duration = Duration::from_secs(4);
/// The time after its end for which a fault still explains a failure.
const AFTERMATH: Duration = Duration::from_secs(5);
/// The addresses of the attackers.
const LIAR: ([u8; 4], u16) = ([10, 66, 0, 1], 6_666);
const RECORDER: ([u8; 4], u16) = ([10, 66, 0, 2], 6_666);

#[cfg(feature = "encryption")]
fn keyring(rng: &mut fastrand::Rng) -> crate::keyring::Keyring {
    let mut key = [0; 32];
    rng.fill(&mut key);
    crate::keyring::Keyring::new(crate::keyring::SecretKey::from_bytes(&key))
}

/// Runs a plan, and checks all invariants.
///
/// # Errors
/// Those of [`Engine::start`] for invalid settings. A broken invariant is part of the [`Outcome`].
pub fn torture(torture: &Torture) -> Result<Outcome, Error> {
    let mut run = Run::new(torture)?;
    if torture.record {
        run.sim.record();
    }
    let violation = run.run().err();
    let sim = &run.sim;
    Ok(Outcome {
        statistics: sim.statistics(),
        simulated: sim.now() - run.start,
        steps: sim.steps(),
        settled: run.settled,
        trace_hash: sim.trace_hash(),
        record: sim.recorded().to_owned(),
        violation,
    })
}

/// Removes faults from a failing run while it still breaks the same invariant.
///
/// `tried` is called after each attempt, with the number of remaining faults.
///
/// # Errors
/// Those of [`torture`].
pub fn shrink(failing: &Torture, mut tried: impl FnMut(usize)) -> Result<Torture, Error> {
    let Some(violation) = torture(failing)?.violation else { return Ok(failing.clone()) };
    let mut best = failing.clone();
    let mut chunk = best.plan.faults.len();
    while chunk > 0 {
        let mut start = 0;
        while start < best.plan.faults.len() {
            let mut fewer = best.clone();
            let end = (start + chunk).min(fewer.plan.faults.len());
            fewer.plan.faults.drain(start..end);
            if torture(&fewer)?.violation.is_some_and(|other| other.rule == violation.rule) {
                best = fewer;
            } else {
                start = end;
            }
            tried(best.plan.faults.len());
        }
        chunk /= 2;
    }
    Ok(best)
}

struct Run<'a> {
    torture: &'a Torture,
    sim: Engine,
    start: Instant,
    nodes: Vec<Peer>,
    /// The pending actions, by time.
    actions: BTreeSet<(Duration, Action)>,
    /// The active faults, as indexes into the plan.
    lasting: BTreeSet<usize>,
    stalled: Vec<Subscription>,
    settled: Duration,
}

/// An action of a run. Those at the same time are in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    StartNode(usize),
    BeginFault(usize),
    EndFault(usize),
    /// A node, and the number of its write.
    Write(usize, u64),
    SteadyWrite(usize),
}

impl<'a> Run<'a> {
    fn new(torture: &'a Torture) -> Result<Run<'a>, Error> {
        torture.config.validate()?;
        torture.plan.validate()?;
        let sim = Engine::new(torture.plan.seed).checked();
        let addr = |n: usize| SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 9_000));
        let nodes: Vec<Peer> = (0..torture.plan.nodes).map(|n| Peer::from(addr(n))).collect();
        let mut run = Run {
            torture,
            start: sim.now(),
            sim,
            nodes,
            actions: BTreeSet::new(),
            lasting: BTreeSet::new(),
            stalled: Vec::new(),
            settled: Duration::ZERO,
        };
        for node in 0..torture.plan.nodes {
            let mut rng = run.rng(node, 0);
            let start = STARTS.mul_f64(rng.f64());
            run.actions.insert((start, Action::StartNode(node)));
            run.actions.insert((start + run.pause(&mut rng), Action::Write(node, 1)));
            run.actions.extend(torture.steady_writes.then_some((start, Action::SteadyWrite(node))));
        }
        for (index, planned) in torture.plan.faults.iter().enumerate() {
            let Range { start: begin, end } = times(planned);
            if begin < torture.plan.duration {
                run.actions.insert((begin, Action::BeginFault(index)));
                run.actions.insert((end.min(torture.plan.duration), Action::EndFault(index)));
            }
        }
        Ok(run)
    }

    fn run(&mut self) -> Result<(), Violation> {
        self.until(self.torture.plan.duration)?;
        self.sim.calm();
        for node in self.nodes.clone() {
            let is_back = self.sim.node(node).is_some_and(|found| {
                !found.has_left() && found.config().cluster == self.torture.config.cluster
            });
            if !is_back {
                self.come_back(node, Comeback::Same);
            }
        }
        let within = self.torture.config.interval * self.torture.settle_within;
        self.settled = self.sim.settle(within)?;
        // The nodes must agree again after further writes.
        self.until(self.sim.now() - self.start + CALM)?;
        self.sim.settle(within)?;
        self.no_failure_is_wrong()?;
        self.subscribers_have_all_events()
    }

    /// Runs until this time after the start, and performs the actions that are due.
    fn until(&mut self, end: Duration) -> Result<(), Violation> {
        while let Some((due, action)) = self.actions.pop_first() {
            if due > end {
                self.actions.insert((due, action));
                break;
            }
            let now = self.sim.now() - self.start;
            self.sim.run_for(due.saturating_sub(now))?;
            self.act(due, action);
        }
        let now = self.sim.now() - self.start;
        self.sim.run_for(end.saturating_sub(now))
    }

    fn rng(&self, node: usize, write: u64) -> fastrand::Rng {
        Draws::new(self.torture.plan.seed, [(1 << 40) + node as u64, write]).rng(Purpose::Program)
    }

    fn pause(&self, rng: &mut fastrand::Rng) -> Duration {
        let mean = 1.0 / self.torture.writes_per_second.max(1e-6);
        Duration::from_secs_f64(-mean * libm::log(1.0 - rng.f64())).max(Duration::from_micros(1))
    }

    fn act(&mut self, now: Duration, action: Action) {
        match action {
            Action::StartNode(node) => self.come_back(self.nodes[node], Comeback::Same),
            Action::BeginFault(index) => self.begin(index),
            Action::EndFault(index) => self.end(index),
            Action::SteadyWrite(node) => {
                let (at, lease) = (self.nodes[node], "x".repeat(100 + node % 2 * 1_000));
                drop(self.sim.set(at, "time", &now));
                drop(self.sim.set_with_ttl(at, "lease", &lease, Duration::from_secs(3)));
                self.actions.insert((now + Duration::from_millis(250), action));
            }
            Action::Write(node, count) => {
                let mut rng = self.rng(node, count);
                write(&mut self.sim, self.nodes[node], &mut rng);
                let next = now + self.pause(&mut rng);
                self.actions.insert((next, Action::Write(node, count + 1)));
            }
        }
    }

    fn config(&self, node: Peer) -> Config {
        // Two seeds for all nodes, because one of them may be down.
        let seeds = self.nodes.iter().take(2).filter(|seed| **seed != node).map(Peer::to_string);
        Config { seeds: seeds.collect(), ..self.torture.config.clone() }
    }

    /// Starts or restarts a node. Its settings are valid, so an error is a violation.
    fn come_back(&mut self, node: Peer, comeback: Comeback) {
        let mut config = self.config(node);
        let started = match comeback {
            Comeback::Same if !self.sim.hosts.contains_key(&node) => {
                self.sim.start_at(node.addr(), config, 0).map(|_| ())
            }
            Comeback::Same => {
                self.sim.configure(node, config);
                self.sim.restart(node)
            }
            Comeback::ClockSetBack(back) => {
                self.sim.configure(node, config);
                self.sim.restart_with_clock(node, -back)
            }
            Comeback::OtherProgram => {
                // "other", in MessagePack.
                let value = Value::from_bytes([0xa5, b'o', b't', b'h', b'e', b'r']);
                config.initial =
                    vec![("a".to_owned(), value.clone()), ("of another".to_owned(), value)];
                self.sim.replace(node, config)
            }
            Comeback::OtherCluster => {
                self.sim.replace(node, Config { cluster: "another cluster".to_owned(), ..config })
            }
        };
        if let Err(error) = started {
            let text = format!("cannot start {node}: {error}");
            self.sim.violated(Violation::new(Rule::Agreement, self.sim.now(), Some(node), text));
        }
    }

    fn begin(&mut self, index: usize) {
        let fault = self.torture.plan.faults[index].fault.clone();
        self.lasting.insert(index);
        let number = index as u64;
        match fault {
            Fault::Network(faults) => self.sim.faults_in(number, Scope::Everywhere, faults),
            Fault::AtNode(node, faults) => {
                self.sim.faults_in(number, Scope::Node(self.nodes[node]), faults)
            }
            Fault::OnLink(from, to, faults) => {
                self.sim.faults_in(number, Scope::Link(self.nodes[from], self.nodes[to]), faults);
            }
            Fault::Cut(_) | Fault::CutOneWay(_) => self.cut(&fault),
            Fault::Crash(node, _) => self.sim.crash(self.nodes[node]),
            Fault::Leave(node) => drop(self.sim.leave(self.nodes[node])),
            Fault::Pause(node) => self.sim.pause(self.nodes[node]),
            Fault::Sleep(node) => self.sim.sleep(self.nodes[node]),
            Fault::Drift(node, ppm) => self.sim.drift(self.nodes[node], ppm),
            Fault::StalledSubscriber(node) => {
                self.stalled.extend(self.sim.subscribe(self.nodes[node], EventFilter::all()));
            }
            Fault::Recorder => {
                self.sim.intrude(SocketAddr::from(RECORDER), Recorder::new(self.torture.plan.seed));
            }
            Fault::Lies => {
                let (seed, addr) = (self.torture.plan.seed, SocketAddr::from(LIAR));
                let liar = Liar::new(seed, addr, &self.torture.config, &self.nodes);
                self.sim.expect_lies();
                self.sim.intrude(addr, liar);
            }
        }
    }

    fn end(&mut self, index: usize) {
        let fault = self.torture.plan.faults[index].fault.clone();
        self.lasting.remove(&index);
        match fault {
            Fault::Network(_) | Fault::AtNode(..) | Fault::OnLink(..) => {
                self.sim.faults_in(index as u64, Scope::Everywhere, Faults::NONE);
            }
            Fault::Cut(nodes) | Fault::CutOneWay(nodes) => {
                let (cut_off, others) = self.split(&nodes);
                self.sim.heal_between(&cut_off, &others);
                // The other cuts may share links with the one that has ended.
                self.lasting().collect::<Vec<_>>().into_iter().for_each(|fault| self.cut(fault));
            }
            // If several such faults of a node overlap, the last one to end brings the node back.
            Fault::Crash(node, _) | Fault::Leave(node)
                if self.lasting().any(|other| {
                    matches!(other, Fault::Crash(other, _) | Fault::Leave(other) if *other == node)
                }) => {}
            Fault::Pause(node) | Fault::Sleep(node)
                if self.lasting().any(|other| {
                    matches!(other, Fault::Pause(other) | Fault::Sleep(other) if *other == node)
                }) => {}
            Fault::Crash(node, comeback) => self.come_back(self.nodes[node], comeback),
            Fault::Leave(node) => self.come_back(self.nodes[node], Comeback::Same),
            Fault::Pause(node) | Fault::Sleep(node) => self.sim.resume(self.nodes[node]),
            // Clocks keep their drift.
            Fault::Drift(..) | Fault::StalledSubscriber(_) => {}
            Fault::Recorder => self.sim.expel(SocketAddr::from(RECORDER)),
            Fault::Lies => self.sim.expel(SocketAddr::from(LIAR)),
        }
    }

    fn lasting(&self) -> impl Iterator<Item = &'a Fault> {
        self.lasting.iter().map(|index| &self.torture.plan.faults[*index].fault)
    }

    fn cut(&mut self, fault: &Fault) {
        let (Fault::Cut(nodes) | Fault::CutOneWay(nodes)) = fault else { return };
        let (cut_off, others) = self.split(nodes);
        match fault {
            Fault::Cut(_) => self.sim.cut(&cut_off, &others),
            _ => self.sim.cut_one_way(&cut_off, &others),
        }
    }

    fn split(&self, nodes: &[usize]) -> (Vec<Peer>, Vec<Peer>) {
        let cut_off: Vec<Peer> = nodes.iter().map(|node| self.nodes[*node]).collect();
        let others = self.nodes.iter().copied().filter(|node| !cut_off.contains(node)).collect();
        (cut_off, others)
    }

    /// Checks that a fault of the two members, or between them, explains each reported failure.
    fn no_failure_is_wrong(&self) -> Result<(), Violation> {
        for (reporter, at) in self.nodes.iter().enumerate() {
            for (time, event) in self.sim.events(*at) {
                let Event::PeerFailed { peer, .. } = event else { continue };
                let Ok(reported) = self.nodes.binary_search(peer) else { continue };
                let explains = |planned: &Planned| {
                    let Range { start, mut end } = times(planned);
                    if let Fault::Crash(_, Comeback::OtherCluster) = planned.fault {
                        end = self.torture.plan.duration;
                    }
                    (start..end + AFTERMATH).contains(&(*time - self.start))
                        && separates(&planned.fault, [reporter, reported])
                };
                if !self.torture.plan.faults.iter().any(explains) {
                    let text = format!("{event:?}, but it was healthy and within reach");
                    return Err(Violation::new(Rule::NoWrongFailure, *time, Some(*at), text));
                }
            }
        }
        Ok(())
    }

    /// Checks that the queues of stalled subscribers are bounded, and count all missed events.
    fn subscribers_have_all_events(&self) -> Result<(), Violation> {
        let limit = self.torture.config.limits.events;
        let missed = self.sim.statistics().events_missed;
        let counted: u64 = self.stalled.iter().map(|subscription| subscription.take_missed()).sum();
        let waiting = self
            .stalled
            .iter()
            .map(|subscription| subscription.receiver().len())
            .max()
            .unwrap_or(0);
        if waiting <= limit && counted == missed {
            return Ok(());
        }
        let text = format!(
            "{waiting} events wait, the limit is {limit}; {missed} were missed, {counted} counted"
        );
        Err(Violation::new(Rule::EventsMatchTheState, self.sim.now(), None, text))
    }
}

/// A fault that is planned before all nodes have started is delayed. Its length stays.
fn times(planned: &Planned) -> Range<Duration> {
    let begin = planned.from.max(ALL_STARTED);
    begin..begin + planned.until.saturating_sub(planned.from)
}

/// Whether a fault may keep two nodes from answering each other.
fn separates(fault: &Fault, pair: [usize; 2]) -> bool {
    let is_bad = |faults: &Faults| {
        faults.loss + faults.corruption + faults.truncation + faults.reordering > 0.05
            || faults.delay.end > Duration::from_millis(50)
            || faults.bytes_per_second.is_some()
    };
    match fault {
        Fault::Network(faults) => is_bad(faults),
        Fault::AtNode(node, faults) => pair.contains(node) && is_bad(faults),
        Fault::OnLink(from, to, faults) => {
            pair.contains(from) && pair.contains(to) && is_bad(faults)
        }
        Fault::Cut(side) | Fault::CutOneWay(side) => {
            side.contains(&pair[0]) != side.contains(&pair[1])
        }
        Fault::Crash(node, _) | Fault::Leave(node) | Fault::Pause(node) | Fault::Sleep(node) => {
            pair.contains(node)
        }
        Fault::Drift(..) | Fault::StalledSubscriber(_) | Fault::Recorder => false,
        Fault::Lies => true,
    }
}

/// Makes a random write: mostly small values under few keys, some with a TTL, some deletes, and a
/// few large values. Errors are ignored: the node may be down, or its map full.
fn write(sim: &mut Engine, node: Peer, rng: &mut fastrand::Rng) {
    let key = rng
        .choice(["a", "b", "c", "d", "ключ", "service/web", "service/db", "load"])
        .unwrap_or("a");
    match rng.u8(0..20) {
        0..9 => drop(sim.set(node, key, &rng.u8(0..4))),
        9..14 => {
            let ttl = Duration::from_secs_f64(0.05 * libm::pow(1_000.0, rng.f64()));
            drop(sim.set_with_ttl(node, key, &rng.u16(..), ttl));
        }
        14..18 => drop(sim.delete(node, key)),
        18 => drop(sim.set(node, "large", &vec![rng.u8(..); rng.usize(2_000..20_000)])),
        _ => {
            let others = sim.listed(node, PeerState::Failed);
            if let Some(other) = rng.choice(others) {
                drop(sim.forget(node, other));
            }
        }
    }
}
