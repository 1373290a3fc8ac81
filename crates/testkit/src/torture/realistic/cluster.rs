//! The processes of a realistic run, and how they start, stop and settle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::Violation;
use grapevine_cluster::sim::{Faults, Sim};
use grapevine_cluster::{Builder, MemberFilter, Node, PeerAddr, SharedKeys};

use crate::busy::{self, STOP_WITHIN};
use crate::checker::Rule;
use crate::torture::coverage::{Coverage, Item};
use crate::torture::deployment::{ALL, STEPS_TO_ENCRYPTION, address, keyring};
use crate::torture::disks::data_dir;
use crate::torture::plan::{pick, site_of};
use crate::torture::realistic::aging::Past;
use crate::torture::realistic::keys::History;
use crate::torture::realistic::load::{REPORT, REPORT_BYTES};
use crate::torture::realistic::messages::{Publication, Subscriber};
use crate::torture::realistic::{Load, Realistic};
use crate::torture::{Links, Outcome};
use crate::{ms, secs};

/// How often the applications act.
pub(super) const TICK: Duration = ms(50);
/// The timeout of `leave` and `wait_replicated` on a LAN.
pub(super) const TIMEOUT: Duration = secs(10);
/// How long it may take to join a running cluster on a LAN, however busy it is.
const JOIN_WITHIN: Duration = secs(4);
/// How long the members may take to agree after an incident on a LAN.
const SETTLE_WITHIN: Duration = secs(30);
/// The size of a tombstone in a transfer.
const TOMBSTONE_BYTES: usize = 50;

/// Fails if the run can't go on. Other violations are collected.
pub(super) type Played<T = ()> = Result<T, Violation>;

pub(super) struct Cluster {
    pub(super) sim: Sim,
    pub(super) rng: Rng,
    pub(super) hosts: Vec<Host>,
    /// The links of the hosts. Jobs run on the LAN.
    pub(super) links: Links,
    /// The running processes, by their ids.
    pub(super) processes: BTreeMap<usize, Process>,
    pub(super) load: Load,
    /// The fraction of a tick that a busy workload has saved up.
    pub(super) turns: f64,
    /// The number of different shared keys.
    pub(super) keys: usize,
    pub(super) history: History,
    pub(super) publications: Vec<Publication>,
    /// Until then, subscribers have a reason to suspect that they have missed messages.
    pub(super) troubled_until: Duration,
    /// The size of all writes and messages so far, including their overhead.
    pub(super) bytes_written: usize,
    /// Describes the current episode.
    pub(super) episode: String,
    /// The processes that have got a message through to another one.
    pub(super) heard_publishers: BTreeSet<usize>,
    pub(super) coverage: Coverage,
    pub(super) time_without_power: Duration,
    pub(super) has_keys: bool,
    pub(super) past: Past,
    pub(super) writes_defaults: bool,
    has_zones: bool,
    /// Whether applications open the shared keys at startup, rather than when they need one.
    opens_at_startup: bool,
    starts: usize,
    addresses: usize,
    violations: Vec<Violation>,
    slowest_recovery: Duration,
}

/// The machine of a long-lived member.
pub(super) struct Host {
    pub(super) address: PeerAddr,
    pub(super) has_disk: bool,
    /// The error of its wall clock in milliseconds.
    pub(super) wall_ms: i64,
    /// Whether it only lists another host as its seed, rather than the hostname for all.
    pub(super) is_follower: bool,
    uses_shared_keys: bool,
}

/// One start of a node, and the application around it.
pub(super) struct Process {
    pub(super) node: Node,
    /// `None` for a short-lived job.
    pub(super) host: Option<usize>,
    pub(super) uses_shared_keys: bool,
    pub(super) started: Duration,
    pub(super) ready: Option<Duration>,
    pub(super) subscriber: Option<Subscriber>,
}

impl Process {
    pub(super) fn shared(&self) -> SharedKeys {
        self.node.shared()
    }
}

impl Cluster {
    pub(super) fn new(plan: &Realistic) -> Cluster {
        let mut rng = Rng::with_seed(plan.seed);
        let sim = Sim::new(plan.seed);
        if plan.record {
            sim.engine().record();
        }
        let delay = ms(pick(&mut rng, [1, 1, 10]));
        let loss = pick(&mut rng, [0.0, 0.0, 0.002]);
        sim.set_faults(Faults::NONE.with_delay(delay / 2..delay).with_loss(loss));
        let share_of_users = pick(&mut rng, [1.0, 1.0, 1.0, 0.5, 0.2, 0.0]);
        let share_of_disks = pick(&mut rng, [1.0, 1.0, 0.3, 0.0]);
        let host = |number| Host {
            address: address(number),
            has_disk: rng.f64() < share_of_disks,
            wall_ms: 0,
            is_follower: false,
            uses_shared_keys: rng.f64() < share_of_users,
        };
        Cluster {
            sim,
            hosts: (0..plan.members).map(host).collect(),
            processes: BTreeMap::new(),
            links: plan.links.clone(),
            load: Load::Idle,
            turns: 0.0,
            keys: rng.usize(200..800),
            history: History::default(),
            publications: Vec::new(),
            troubled_until: Duration::ZERO,
            bytes_written: 0,
            episode: "the setup".to_owned(),
            coverage: Coverage::default(),
            time_without_power: Duration::ZERO,
            has_keys: plan.has_keys,
            has_zones: rng.bool(),
            opens_at_startup: rng.u8(..4) > 0,
            past: Past::random(&mut rng),
            writes_defaults: false,
            heard_publishers: BTreeSet::new(),
            starts: 0,
            addresses: plan.members,
            violations: Vec::new(),
            slowest_recovery: Duration::ZERO,
            rng,
        }
    }

    /// Starts the members, and runs a job that writes every shared key.
    pub(super) fn set_up(&mut self) -> Played {
        // Two members live through the past, because it takes long to simulate.
        let first = self.start(Some(0))?;
        self.start(Some(1))?;
        self.settle()?;
        self.replay_after_the_past(first)?;
        self.choose_setting(first);
        for host in 2..self.hosts.len() {
            self.start(Some(host))?;
        }
        self.settle()?;
        let job = self.start_job()?;
        for key in 0..self.keys {
            self.write_something(job, key);
        }
        self.leave(job);
        self.settle()
    }

    pub(super) fn into_outcome(mut self, played: Played) -> Outcome {
        self.violations.extend(played.err());
        let simulated = self.now() - self.time_without_power;
        let engine = self.sim.engine();
        self.coverage.count_victims(&engine.statistics());
        Outcome {
            statistics: engine.statistics(),
            coverage: self.coverage,
            simulated,
            steps: engine.steps(),
            settled: self.slowest_recovery,
            trace_hash: engine.trace_hash(),
            record: engine.recorded().to_owned(),
            violations: self.violations,
        }
    }

    // Starting and stopping.

    /// Starts the member on a host, or else a job, and returns the id of its process.
    pub(super) fn start(&mut self, host: Option<usize>) -> Played<usize> {
        let id = self.starts;
        self.starts += 1;
        let (name, peer) = match host {
            Some(host) => (format!("m{host}"), self.hosts[host].address),
            None => (format!("job{id}"), self.new_address()),
        };
        self.note(format_args!("starts process {id}: {name} at {peer}"));
        self.sim.set_hostname(ALL, self.hosts.iter().map(|host| host.address.ip()));
        let seed = match host.filter(|host| self.hosts[*host].is_follower) {
            Some(host) => self.hosts[(host + 1) % self.hosts.len()].address.to_string(),
            None => ALL.to_owned(),
        };
        let mut builder = self.builder(peer).name(name).seed(seed);
        if let Some(host) = host.filter(|host| self.hosts[*host].has_disk) {
            builder = builder.data_dir(data_dir(host));
        }
        if self.has_zones {
            builder = builder.zone(format!("zone{}", site_of(host.unwrap_or(id))));
        }
        self.links.connect(&self.sim, host, peer);
        let wall_ms = host.map_or(0, |host| self.hosts[host].wall_ms);
        let node = self.sim.start_with_clock(builder.initial("role", "web"), wall_ms);
        let node = node.map_err(|error| self.violation(Rule::JoinsEnd, error.to_string()))?;
        let uses_topics = host.is_none_or(|host| host % 4 != 3);
        let process = Process {
            host,
            uses_shared_keys: host.is_none_or(|host| self.hosts[host].uses_shared_keys),
            started: self.now(),
            ready: None,
            subscriber: uses_topics.then(|| Subscriber::new(&node)),
            node,
        };
        if process.uses_shared_keys && self.opens_at_startup {
            process.shared();
        }
        self.processes.insert(id, process);
        Ok(id)
    }

    /// The settings that all nodes have in common.
    pub(super) fn builder(&self, peer: PeerAddr) -> Builder {
        let builder = Node::builder().bind(peer.socket_addr());
        match keyring(STEPS_TO_ENCRYPTION).filter(|_| self.has_keys) {
            Some(keyring) => builder.keyring(keyring),
            None => builder,
        }
    }

    pub(super) fn start_job(&mut self) -> Played<usize> {
        let job = self.start(None)?;
        self.await_join(job)?;
        Ok(job)
    }

    /// Waits until a process has joined the running cluster, and checks what it reads then.
    pub(super) fn await_join(&mut self, id: usize) -> Played {
        let for_links = self.time_for_links();
        self.work_until(secs(20) + for_links, |cluster| cluster.processes[&id].ready.is_some())?;
        let Process { started, ready, host, .. } = self.processes[&id];
        let took = ready.unwrap_or(self.now()) - started;
        let allowed = JOIN_WITHIN + for_links;
        let problem =
            format!("process {id} was joining for {took:.1?}; the limit is {allowed:.1?}");
        self.check(Rule::JoinsAreQuick, (took > allowed).then_some(problem));
        if ready.is_none() {
            // Stop the load, so that the remaining episodes can be played.
            return self.settle();
        }
        if host.is_none() || self.processes[&id].uses_shared_keys && self.opens_at_startup {
            let problem = self.wrong_read(id, started.saturating_sub(self.spread()));
            self.check(Rule::NewcomersHaveSharedKeys, problem);
        }
        Ok(())
    }

    pub(super) fn leave(&mut self, id: usize) {
        self.note(format_args!("lets process {id} leave"));
        let for_links = self.time_for_links();
        let Some(process) = self.processes.remove(&id) else { return };
        let stop = busy::leave(&self.sim, &process.node, TIMEOUT + for_links);
        // The last member waits for a successor.
        let limit = if self.processes.is_empty() { TIMEOUT } else { STOP_WITHIN };
        let delay = stop.problem(limit + for_links);
        self.check(Rule::StopsAreQuick, delay.map(|it| format!("process {id}: {it}")));
        let error = stop.result.err();
        self.check(Rule::LeavingIsNotFailing, error.map(|it| format!("process {id}: {it}")));
    }

    pub(super) fn crash(&mut self, id: usize) {
        self.note(format_args!("kills process {id}"));
        let Some(process) = self.processes.remove(&id) else { return };
        self.sim.cut_power(&process.node);
        self.history.doubt(id, self.now().saturating_sub(self.spread()));
    }

    pub(super) fn new_address(&mut self) -> PeerAddr {
        self.addresses += 1;
        address(self.addresses - 1)
    }

    // Time.

    pub(super) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    pub(super) fn work_for(&mut self, duration: Duration) -> Played {
        self.work_until(duration, |_| false)
    }

    /// Lets the applications work until the condition holds or `limit` elapses.
    pub(super) fn work_until(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Played {
        let end = self.now() + limit;
        while self.now() < end && !holds(self) {
            self.sim.engine().run_for(TICK)?;
            let now = self.now();
            for process in self.processes.values_mut() {
                if process.ready.is_none() && process.node.health().is_participating() {
                    process.ready = Some(now);
                    if self.writes_defaults && process.uses_shared_keys {
                        process.write_missing_default();
                    }
                }
            }
            self.read_messages();
            self.apply_load();
        }
        Ok(())
    }

    /// Stops the load, and checks that the cluster becomes whole and has lost nothing.
    pub(super) fn settle(&mut self) -> Played {
        self.load = Load::Idle;
        let start = self.now();
        let limit = SETTLE_WITHIN + self.time_for_links();
        self.work_until(limit, |cluster| cluster.outsider().is_none())?;
        if let Some(id) = self.outsider() {
            let problem = format!("process {id} isn't ready, or is wrong about who is alive");
            return Err(self.violation(Rule::Agreement, problem));
        }
        while self.now() < start + limit && self.unsettled_key().is_some() {
            self.work_for(secs(2))?;
        }
        self.check(Rule::SharedKeysAgree, self.unsettled_key());
        self.slowest_recovery = self.slowest_recovery.max(self.now() - start);
        self.work_for(self.spread())?;
        self.account_for_messages()
    }

    /// How much longer than on a LAN it may take to get the whole state to every member.
    pub(super) fn time_for_links(&self) -> Duration {
        let size = |process: &Process| {
            let stats = process.node.stats();
            stats.shared_bytes + stats.shared_tombstones * TOMBSTONE_BYTES
        };
        let table = self.processes.values().map(size).max().unwrap_or_default();
        // Members that join together share the uplinks of those that have the table.
        let holders = self.select(|it| it.ready.is_some() || size(it) > 0).len();
        let copies = (self.processes.len() - holders).div_ceil(holders.max(1)).max(1);
        let reports =
            self.select(|it| it.node.value(it.node.addr(), REPORT).is_some()).len().max(1);
        // The latest one may still be on its way through the cluster.
        let reports = (reports + self.links.hops()) * REPORT_BYTES;
        self.links.time_for((table + reports) * copies)
    }

    fn outsider(&self) -> Option<usize> {
        let knows_all = |it: &Process| {
            it.ready.is_some()
                && it.node.members(MemberFilter::alive()).len() == self.processes.len()
        };
        self.select(|it| !knows_all(it)).first().copied()
    }

    // Helpers.

    /// The ids of the running processes that meet a condition.
    pub(super) fn select(&self, holds: impl Fn(&Process) -> bool) -> Vec<usize> {
        self.processes.iter().filter(|(_, it)| holds(it)).map(|(id, _)| *id).collect()
    }

    /// The running processes in a random order.
    pub(super) fn shuffled(&mut self) -> Vec<usize> {
        let mut ids = self.select(|_| true);
        self.rng.shuffle(&mut ids);
        ids
    }

    /// Adds a line to the recording.
    pub(super) fn note(&self, text: impl std::fmt::Display) {
        self.sim.engine().note("operator", text);
    }

    /// Counts a check, and keeps the first problem of each rule.
    pub(super) fn check(&mut self, rule: Rule, problem: Option<String>) {
        self.coverage.count(Item::Check(rule));
        if let Some(text) = problem
            && self.violations.iter().all(|violation| violation.rule != rule.name())
        {
            let violation = self.violation(rule, text);
            self.note(&violation);
            self.violations.push(violation);
        }
    }

    pub(super) fn violation(&self, rule: Rule, text: String) -> Violation {
        let text = format!("in {}, {text}", self.episode);
        Violation::new(rule.name(), self.sim.engine().now(), None, text)
    }
}
