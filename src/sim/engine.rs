//! The simulation engine, which runs every node's core one step at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::{Core, Output};

use crate::sim::disk::Directory;
use crate::sim::dns::Dns;
use crate::sim::draws::{Draws, Purpose};
use crate::sim::host::Host;
use crate::sim::intruder::Attacker;
use crate::sim::monitor::{Cause, Monitor, Step, Violation};
use crate::sim::network::{Datagram, Network};
use crate::sim::statistics::Statistics;
use crate::sim::trace::Trace;

/// A simulated cluster with access to everything, for this library's own tests and experiments.
pub struct Engine {
    pub(super) seed: u64,
    pub(super) now: Instant,
    pub(super) hosts: BTreeMap<PeerAddr, Host>,
    pub(super) attackers: BTreeMap<PeerAddr, Attacker>,
    /// The number of attackers so far.
    pub(super) attackers_added: u64,
    pub(super) wakes: Wakes,
    pub(super) network: Network,
    pub(super) dns: Dns,
    pub(super) directories: BTreeMap<PathBuf, Directory>,
    pub(super) tap: Option<Vec<(PeerAddr, SocketAddr, Vec<u8>)>>,
    pub(super) monitor: Option<Box<dyn Monitor>>,
    pub(super) violation: Option<Violation>,
    pub(super) trace: Trace,
    pub(super) statistics: Statistics,
    pub(super) out: Output,
    pub(super) steps: u64,
    /// Whether [`Engine::events`] are recorded.
    pub(super) keeps_events: bool,
    /// The nodes that have had events or finished a join since this set was last emptied.
    pub(super) with_news: BTreeSet<PeerAddr>,
    standstill: Standstill,
}

/// The number of steps at one instant that indicates an endless loop in a node.
const MAX_STANDSTILL: u32 = 100_000;

/// Counts the steps that pass without the time moving on.
#[derive(Default)]
struct Standstill {
    at: Instant,
    steps: u32,
}

impl Standstill {
    /// Counts a step, and returns whether there have been too many at this instant.
    fn is_endless(&mut self, now: Instant) -> bool {
        if self.at == now {
            self.steps += 1;
        } else {
            *self = Standstill { at: now, steps: 0 };
        }
        self.steps > MAX_STANDSTILL
    }
}

/// The next wakeup of each node and attacker.
#[derive(Default)]
pub(super) struct Wakes {
    by_time: BTreeSet<(Instant, PeerAddr)>,
    by_peer: BTreeMap<PeerAddr, Instant>,
}

impl Wakes {
    fn first(&self) -> Option<(Instant, PeerAddr)> {
        self.by_time.first().copied()
    }

    /// Reschedules the wakeup of a node or attacker. `None` cancels it.
    pub(super) fn set(&mut self, peer: PeerAddr, due: Option<Instant>) {
        if self.by_peer.get(&peer).copied() == due {
            return;
        }
        if let Some(old) = self.by_peer.remove(&peer) {
            self.by_time.remove(&(old, peer));
        }
        if let Some(due) = due {
            self.by_peer.insert(peer, due);
            self.by_time.insert((due, peer));
        }
    }
}

impl Engine {
    /// Creates a simulation without nodes.
    pub fn new(seed: u64) -> Engine {
        Engine {
            seed,
            now: Instant::from_micros(1_000_000),
            hosts: BTreeMap::new(),
            attackers: BTreeMap::new(),
            attackers_added: 0,
            wakes: Wakes::default(),
            network: Network::new(seed),
            dns: Dns::default(),
            directories: BTreeMap::new(),
            tap: None,
            monitor: None,
            violation: None,
            trace: Trace::default(),
            statistics: Statistics::default(),
            out: Output::new(),
            steps: 0,
            keeps_events: true,
            with_news: BTreeSet::new(),
            standstill: Standstill::default(),
        }
    }

    /// Lets a monitor check every step. Call it before the first node starts.
    pub fn set_monitor(&mut self, monitor: Box<dyn Monitor>) {
        self.monitor = Some(monitor);
    }

    /// Returns the monitor, if there is one.
    pub fn monitor(&self) -> Option<&dyn Monitor> {
        self.monitor.as_deref()
    }

    /// Returns a mutable reference to the monitor, if there is one.
    pub fn monitor_mut(&mut self) -> Option<&mut dyn Monitor> {
        self.monitor.as_deref_mut()
    }

    /// Returns the virtual time. It starts at one second.
    pub fn now(&self) -> Instant {
        self.now
    }

    /// Returns the number of steps taken by nodes, applications and intruders.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Returns the number of faults so far.
    pub fn statistics(&self) -> Statistics {
        let mut statistics = self.statistics;
        statistics.events_missed =
            self.hosts.values().map(|host| host.subscribers.lock().missed()).sum();
        statistics
    }

    // Time.

    /// Runs the simulation for `duration`.
    ///
    /// # Errors
    /// The first broken invariant, which ends the simulation.
    pub fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = self.now + duration;
        while self.step(end)? {}
        Ok(())
    }

    /// Runs until the condition holds and returns how long that took, or `None` if `limit` elapses
    /// first.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::run_for`].
    pub fn run_until(
        &mut self,
        limit: Duration,
        mut holds: impl FnMut(&Engine) -> bool,
    ) -> Result<Option<Duration>, Violation> {
        let start = self.now;
        let end = self.now + limit;
        while !holds(self) {
            if !self.step(end)? {
                return Ok(holds(self).then(|| self.now - start));
            }
        }
        Ok(Some(self.now - start))
    }

    /// Runs the next step. Returns `false` if there is none before `end`; the time is then `end`.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::run_for`].
    pub fn step(&mut self, end: Instant) -> Result<bool, Violation> {
        self.verdict()?;
        let arrival = self.network.next_arrival().unwrap_or(Instant::MAX);
        let wake = self.wakes.first();
        let due = wake.map_or(Instant::MAX, |(at, _)| at);
        let next = arrival.min(due);
        if next > end {
            self.now = self.now.max(end);
            return Ok(false);
        }
        self.now = self.now.max(next);
        self.steps += 1;
        if self.standstill.is_endless(self.now) {
            let text =
                format!("no time has passed in {MAX_STANDSTILL} steps; {wake:?} is always due");
            self.violated(Violation::new("TimePasses", self.now, wake.map(|(_, peer)| peer), text));
        }
        match wake {
            Some((at, peer)) if at <= arrival => self.wake(peer),
            _ => {
                if let Some(datagram) = self.network.take_next(&mut self.statistics) {
                    self.arrive(datagram);
                }
            }
        }
        self.verdict()?;
        Ok(true)
    }

    /// Returns whether all invariants held so far.
    ///
    /// # Errors
    /// The first broken invariant.
    fn verdict(&self) -> Result<(), Violation> {
        match &self.violation {
            Some(violation) => Err(violation.clone()),
            None => Ok(()),
        }
    }

    pub(super) fn violated(&mut self, violation: Violation) {
        if self.violation.is_some() {
            return;
        }
        let violation = self.violation.insert(violation);
        if let Some(monitor) = &mut self.monitor {
            monitor.violated(violation);
        }
    }

    /// Does the work of a node's threads. The detector comes first, which is the hardest order for
    /// a node that was paused.
    fn wake(&mut self, peer: PeerAddr) {
        if self.attackers.contains_key(&peer) {
            self.attacker_acts(peer, None);
            return;
        }
        let now = self.now;
        let Some(host) = self.hosts.get(&peer) else { return };
        let local = host.clock.at(now);
        let Some(core) = &host.core else { return };
        let next_gossip = core.next_gossip();
        let next_detect = core.next_detect();
        if host.lookups.iter().any(|(due, _)| *due <= now) {
            self.answer_lookups(peer);
        } else if next_detect <= local {
            if self.call(peer, Cause::Timer, Core::suspects) == Some(true) {
                self.drain(peer);
            }
            self.call(peer, Cause::Timer, Core::detect);
        } else if next_gossip <= local {
            self.call(peer, Cause::Timer, Core::gossip);
        } else if host.disk_due() <= now {
            self.advance_save(peer);
        } else {
            self.drain(peer);
        }
        self.schedule(peer);
    }

    fn arrive(&mut self, datagram: Datagram) {
        let to = PeerAddr::from(datagram.to);
        if self.attackers.contains_key(&to) {
            self.attacker_acts(to, Some(datagram));
            return;
        }
        let Some(host) = self.hosts.get_mut(&to).filter(|host| host.core.is_some()) else {
            self.statistics.unreachable += 1;
            return;
        };
        if !host.deliver(datagram) {
            self.statistics.overflowed += 1;
        }
        if host.paused.is_none() {
            self.drain(to);
        }
    }

    /// Passes the datagrams in the socket to the node.
    pub(super) fn drain(&mut self, peer: PeerAddr) {
        while let Some(datagram) = self.hosts.get_mut(&peer).and_then(Host::take_datagram) {
            if let Some(monitor) = &mut self.monitor {
                monitor.transit(self.now - datagram.sent);
            }
            let Datagram { from, bytes, .. } = datagram;
            self.trace.datagram(self.now, peer, from, &bytes);
            let cause = Cause::Datagram(from);
            self.call(peer, cause, |core, now, out| core.handle_datagram(now, from, &bytes, out));
        }
    }

    /// Calls a method of a node's core, and processes the output. `None` if no node runs there.
    pub fn call<R>(
        &mut self,
        at: PeerAddr,
        cause: Cause,
        call: impl FnOnce(&mut Core, Instant, &mut Output) -> R,
    ) -> Option<R> {
        let now = self.now;
        let host = self.hosts.get_mut(&at)?;
        let local = host.clock.at(now);
        let core = host.core.as_mut()?;
        let generation = core.generation();
        self.out.clear();
        self.out.levels = self.trace.levels();
        let result = call(core, local, &mut self.out);
        if core.generation() != generation {
            self.statistics.new_generations += 1;
        }
        let mut out = std::mem::take(&mut self.out);
        let draws = Draws::new(self.seed, [host.number, host.sent]);
        let mut nonces = None;
        let Ok(()) = out.seal(|nonce| {
            nonces.get_or_insert_with(|| draws.rng(Purpose::Nonce)).fill(nonce);
            Ok::<(), Infallible>(())
        });
        if let Some(monitor) = &mut self.monitor {
            let step = Step { at, run: host.runs, now, local, cause, core, out: &out };
            if let Err(violation) = monitor.check_step(&step) {
                self.violated(violation);
            }
        }
        self.emit(at, &mut out);
        self.out = out;
        self.schedule(at);
        Some(result)
    }

    pub(super) fn emit(&mut self, at: PeerAddr, out: &mut Output) {
        let now = self.now;
        for (to, bytes) in out.datagrams() {
            self.send(at, to, bytes);
        }
        let Some(host) = self.hosts.get_mut(&at) else { return };
        if out.has_progress || !out.events.is_empty() {
            self.with_news.insert(at);
        }
        for line in out.log.drain(..) {
            self.trace.log(now, at, &line);
        }
        for event in out.events.drain(..) {
            self.trace.event(now, at, &event);
            host.subscribers.lock().publish(&event);
            if self.keeps_events {
                host.events.push((now, event));
            }
        }
        for seed in out.resolve.drain(..) {
            // A real node also waits for one lookup before it starts the next.
            if host.lookups.iter().all(|(_, other)| *other != seed) {
                host.lookups.push((now + self.dns.faults.delay, seed));
            }
        }
        self.answer_lookups(at);
    }

    /// Hands a node the results of the lookups that have finished.
    fn answer_lookups(&mut self, at: PeerAddr) {
        while let Some(host) = self.hosts.get_mut(&at)
            && let Some(index) = host.lookups.iter().position(|(due, _)| *due <= self.now)
        {
            let (_, seed) = host.lookups.remove(index);
            let draws = Draws::new(self.seed, [host.number, self.now.as_micros()]);
            let mut rng = draws.rng(Purpose::Lookup);
            let answer = self.dns.look_up(self.now, &seed, &host.config.seed_lookups, &mut rng);
            self.count_lookup(&seed, answer.as_deref().unwrap_or_default());
            self.trace.line(self.now, at, format_args!("lookup of {seed}: {answer:?}"));
            let answer = answer.as_deref().map_err(String::as_str);
            self.call(at, Cause::Call, |core, now, out| {
                core.on_seed_resolved(now, &seed, answer, out)
            });
        }
    }

    fn count_lookup(&mut self, seed: &str, answer: &[SocketAddr]) {
        let current = self.dns.addresses(self.now, seed);
        let statistics = &mut self.statistics;
        statistics.lookups += 1;
        if !self.dns.faults.delay.is_zero() {
            statistics.slow_lookups += 1;
        }
        // Only the application knows the right answer to one of its own lookups.
        if !self.dns.has_hostname(seed) {
            return;
        }
        if answer.iter().any(|addr| !current.contains(addr)) {
            statistics.stale_lookups += 1;
        } else if answer.is_empty() && !current.is_empty() {
            statistics.failed_lookups += 1;
        } else if answer.len() < current.len() {
            statistics.partial_lookups += 1;
        }
    }

    pub(super) fn send(&mut self, from: PeerAddr, to: SocketAddr, bytes: &[u8]) {
        if let Some(tap) = &mut self.tap {
            tap.push((from, to, bytes.to_vec()));
        }
        let Some(host) = self.hosts.get_mut(&from) else { return };
        for attacker in self.attackers.values_mut() {
            attacker.intruder.overhear(self.now, host.addr, to, bytes);
        }
        host.sent += 1;
        let datagram = Datagram { from: host.addr, to, bytes: bytes.to_vec(), sent: self.now };
        self.network.send(datagram, host.number, host.sent, &mut self.statistics);
    }

    /// Updates the next wakeup of a node.
    pub(super) fn schedule(&mut self, peer: PeerAddr) {
        // An attacker may have taken the address of a crashed node.
        if !self.attackers.contains_key(&peer)
            && let Some(host) = self.hosts.get(&peer)
        {
            self.wakes.set(peer, host.due().map(|due| due.max(self.now)));
        }
    }
}
