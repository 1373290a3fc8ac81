//! The state of a run: its members and their processes, the agenda, and what really happened.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::DerefMut;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Engine, Instant, Purpose, Violation, with_core};
use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Entry, MemberState, Name, Node, PeerAddr, Subscription};

use crate::checker::{Checks, Rule};
use crate::torture::coverage::{Coverage, Item, Operation};
use crate::torture::deployment::{Inventory, STEPS_TO_ENCRYPTION, address};
use crate::torture::excuse::Excuse;
use crate::torture::own_events::OwnEvents;
use crate::torture::plan::Fault;
use crate::torture::shared_keys::{Holdings, SharedUser, Write};
use crate::torture::sharing::{MESSAGE_PREFIX, Outages};
use crate::torture::tables::{EventTable, Incidents, WatchTable};
use crate::torture::topics::{Publication, TopicUser};
use crate::torture::{Outcome, Torture, write_loop};

pub(super) struct Run<'a> {
    pub(super) torture: &'a Torture,
    pub(super) sim: Sim,
    pub(super) start: Instant,
    pub(super) members: Vec<Member>,
    /// Every process that was ever started. Its index is its id.
    pub(super) processes: Vec<Process>,
    /// The process behind each generation at an address.
    pub(super) generations: BTreeMap<(PeerAddr, u64), usize>,
    /// The number of addresses that were handed out.
    pub(super) addresses: usize,
    /// Every address that a hostname has had.
    pub(super) published: BTreeSet<PeerAddr>,
    /// Each time that the hostnames may have got other addresses.
    pub(super) hostname_updates: Vec<Instant>,
    pub(super) inventory: Inventory,
    pub(super) is_seed_retired: bool,
    /// Its times leave out `time_without_power`.
    pub(super) agenda: BTreeSet<(Instant, Action)>,
    pub(super) time_without_power: Duration,
    /// How far the wall clocks of hosts with disks were moved. A TTL from a disk can be wrong by
    /// as much, because no other clock runs while a host is off.
    pub(super) clock_steps: Duration,
    /// The faults that have begun, by their index in the plan, each with the time at which it
    /// really ended. That is [`Instant::MAX`] while it lasts.
    pub(super) begun: BTreeMap<usize, Instant>,
    /// The last time that a running process was reported as failed.
    pub(super) last_false_failure: Option<Instant>,
    /// The two processes whose link is broken before one of them crashes.
    pub(super) broken_link: Option<[usize; 2]>,
    /// The last time that a process became ready without another one that was ready.
    pub(super) last_founding: Option<Instant>,
    /// Whether a liar may have confused the processes that are running.
    pub(super) is_damaged: bool,
    pub(super) stalled: Vec<Subscription>,
    /// The write loops that are running, by their index in the plan.
    pub(super) write_loops: BTreeMap<usize, write_loop::Start>,
    /// Every attempt to write a shared key.
    pub(super) writes: Vec<Write>,
    /// Every attempt to publish a message.
    pub(super) publications: Vec<Publication>,
    pub(super) outages: Outages,
    pub(super) next_poll: Instant,
    /// The start of the current action. Time may pass in it without any application looking.
    pub(super) unobserved_since: Option<Instant>,
    pub(super) coverage: Coverage,
    pub(super) violations: Vec<Violation>,
    pub(super) settled: Duration,
}

/// A place in the deployment, like a pod of a StatefulSet. One process after another fills it.
pub(super) struct Member {
    pub(super) name: String,
    /// The address of its current or last process.
    pub(super) address: PeerAddr,
    pub(super) process: Option<usize>,
    /// The number of faults that keep it from starting.
    pub(super) holds: usize,
    /// The error of its wall clock in milliseconds.
    pub(super) wall_ms: i64,
    /// How far it is in the [sequence of keyrings](super::deployment::keyring).
    pub(super) key_step: u8,
    /// The shared writes that have to be on its disk.
    pub(super) saved: Holdings,
}

/// One start of a node, and the application around it.
pub(super) struct Process {
    /// The member whose network faults it shares.
    pub(super) member: usize,
    pub(super) role: Role,
    pub(super) node: Node,
    pub(super) peer: PeerAddr,
    pub(super) name: Name,
    pub(super) seeds: Vec<String>,
    /// The peers that it remembers from an earlier process.
    pub(super) remembered: Vec<PeerAddr>,
    /// Whether it started with a data directory that had no table.
    pub(super) lacks_table: bool,
    pub(super) started: Instant,
    pub(super) ready: Option<Instant>,
    pub(super) ended: Option<Instant>,
    /// Whether it left on a healthy network.
    pub(super) left_cleanly: bool,
    /// Whether it left while all members were keeping up with each other.
    pub(super) left_in_sync: bool,
    pub(super) is_paused: bool,
    /// Whether its clock was stopped before it had met any peer.
    pub(super) was_frozen_before_known: bool,
    /// When it last put a message without a TTL in its map.
    pub(super) wrote_junk: Option<Instant>,
    /// When it last forgot each of the other processes.
    pub(super) forgotten: BTreeMap<usize, Instant>,
    /// The last time that it reported a name conflict.
    pub(super) last_conflict: Option<Instant>,
    pub(super) own_events: OwnEvents,
    /// What the whole cluster knew when this process started.
    pub(super) expected: Vec<Fact>,
    pub(super) expected_writes: Holdings,
    pub(super) held_at_last_tick: Holdings,
    /// The processes that it has listed as alive since it subscribed to the topics.
    pub(super) known_while_listening: BTreeSet<usize>,
    pub(super) tables: Option<Tables>,
    /// When the application begins to use shared keys and topics. `None` for never.
    pub(super) shares_from: Option<Instant>,
    pub(super) shared: Option<SharedUser>,
    pub(super) topics: Vec<TopicUser>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Member,
    /// It has the name of a running process. The fault with this index started it.
    Clone(usize),
    /// It belongs to another cluster. The fault with this index started it.
    Foreign(usize),
}

/// An entry of a process.
pub(super) struct Fact {
    pub(super) owner: usize,
    /// A node whose clock is behind takes a new generation, which is like a restart.
    pub(super) generation: u64,
    pub(super) entry: Entry,
}

/// The tables of an application. It reads the slow ones so rarely that their queues overflow.
pub(super) struct Tables {
    pub(super) events: EventTable,
    pub(super) slow_events: EventTable,
    pub(super) watch: WatchTable,
    pub(super) slow_watch: WatchTable,
    pub(super) incidents: Incidents,
    pub(super) looks: u64,
}

/// Something to do at a certain time. Faults are named by their index in the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    BeginFault(usize),
    EndFault(usize),
    /// Starts a member, unless it is running or a fault keeps it down.
    Start(usize),
    /// The next step of a fault that takes several.
    Continue {
        fault: usize,
        step: usize,
    },
    /// The operator runs `join` on a member.
    JoinByHand(usize),
    /// An application performs the operation with this number.
    Work {
        member: usize,
        count: u64,
    },
    SteadyWrite(usize),
    /// An application replaces its previous key with the key of this number.
    Churn {
        count: u64,
    },
    /// An application performs the operation on shared keys or topics with this number.
    Share {
        member: usize,
        count: u64,
    },
    SharingTick,
    /// The operator looks at the readiness of all members.
    Monitor,
    /// One member pings another.
    Ping,
}

impl Member {
    pub(super) fn new(number: usize, address: PeerAddr, key_step: u8) -> Member {
        Member {
            name: format!("m{number}"),
            address,
            process: None,
            holds: 0,
            wall_ms: 0,
            saved: Holdings::new(),
            key_step,
        }
    }
}

impl Process {
    pub(super) fn is_running(&self) -> bool {
        self.ended.is_none()
    }

    pub(super) fn is_foreign(&self) -> bool {
        matches!(self.role, Role::Foreign(_))
    }

    /// The state in which this process lists the current generation of another one.
    pub(super) fn state_of(&self, other: &Process) -> Option<MemberState> {
        let info = self.node.member(other.peer)?;
        (info.generation == other.node.generation()).then_some(info.state)
    }

    pub(super) fn lists_as_alive(&self, other: &Process) -> bool {
        self.state_of(other) == Some(MemberState::Alive)
    }

    pub(super) fn shares_a_seed_with(&self, other: &Process) -> bool {
        self.seeds.iter().any(|seed| other.seeds.contains(seed))
    }

    pub(super) fn has_timers_due(&self) -> bool {
        with_core(&self.node, |core, now| core.next_detect() <= now)
    }

    /// The number of values in its own map under a prefix, which may be reserved.
    pub(super) fn own_values(&self, prefix: &str) -> usize {
        with_core(&self.node, |core, now| core.members().own().map().readable(prefix, now).count())
    }

    /// The number of its own keys that count toward `limits.keys`. An expired message does until it
    /// is removed, within a second.
    pub(super) fn live_keys(&self) -> usize {
        with_core(&self.node, |core, now| {
            let own = core.members().own().map();
            let messages = |at| own.readable(MESSAGE_PREFIX, at).count();
            own.readable("", now).count() - messages(now) + messages(now - Duration::from_secs(1))
        })
    }

    /// Its send budget in bytes per second.
    pub(super) fn budget(&self) -> f64 {
        with_core(&self.node, |core, _| {
            let config = core.config();
            config.send_budget as f64 / config.interval.as_secs_f64().min(1.0)
        })
    }
}

impl<'a> Run<'a> {
    pub(super) fn new(torture: &'a Torture) -> Run<'a> {
        let mut engine = Engine::new(torture.plan.seed).checked();
        if torture.record {
            engine.record();
        }
        let key_step = if torture.deployment.has_keys { STEPS_TO_ENCRYPTION } else { 0 };
        let member = |number| Member::new(number, address(number), key_step);
        Run {
            torture,
            start: engine.now(),
            sim: Sim::from_engine(engine),
            members: (0..torture.plan.nodes).map(member).collect(),
            processes: Vec::new(),
            generations: BTreeMap::new(),
            // The second address may be a seed even if there is only one member.
            addresses: torture.plan.nodes.max(2),
            published: BTreeSet::new(),
            hostname_updates: Vec::new(),
            inventory: Inventory::default(),
            is_seed_retired: false,
            agenda: BTreeSet::new(),
            time_without_power: Duration::ZERO,
            clock_steps: Duration::ZERO,
            begun: BTreeMap::new(),
            last_false_failure: None,
            broken_link: None,
            last_founding: None,
            is_damaged: false,
            stalled: Vec::new(),
            write_loops: BTreeMap::new(),
            writes: Vec::new(),
            publications: Vec::new(),
            next_poll: Instant::ZERO,
            outages: Outages::default(),
            unobserved_since: None,
            coverage: Coverage::default(),
            violations: Vec::new(),
            settled: Duration::ZERO,
        }
    }

    /// Starts the members, and plays the plan to its end.
    pub(super) fn play(&mut self) -> Result<(), Violation> {
        let Torture { plan, deployment, .. } = self.torture;
        self.coverage.count(Item::Seeding(deployment.seeding));
        self.coverage.count(Item::Zoning(deployment.zoning));
        self.coverage.count(Item::Batching(deployment.batching));
        self.publish_hostnames();
        for member in 0..plan.nodes {
            let delay = deployment.start_spread.mul_f64(self.rng(Action::Start(member)).f64());
            self.schedule(delay, Action::Start(member));
            self.schedule(delay, Action::Work { member, count: 0 });
            self.schedule(delay, Action::Share { member, count: 0 });
            if self.torture.steady_writes {
                self.schedule(delay, Action::SteadyWrite(member));
            }
        }
        self.schedule(Duration::ZERO, Action::Monitor);
        self.schedule(Duration::ZERO, Action::Ping);
        if self.torture.sharing.is_some() {
            self.schedule(Duration::ZERO, Action::SharingTick);
        }
        if let Some(past) = self.torture.past {
            self.begin_past(past)?;
        }
        for (index, planned) in plan.faults.iter().enumerate() {
            if planned.from < plan.duration {
                if !self.begun.contains_key(&index) {
                    self.schedule(planned.from, Action::BeginFault(index));
                }
                self.schedule(planned.until.min(plan.duration), Action::EndFault(index));
            }
        }
        self.work_for(plan.duration)
    }

    pub(super) fn into_outcome(mut self, played: Result<(), Violation>) -> Outcome {
        self.violations.extend(played.err());
        let engine = self.sim.engine();
        let statistics = engine.statistics();
        self.coverage.count_victims(&statistics);
        Outcome {
            statistics,
            coverage: self.coverage,
            simulated: engine.now() - self.start - self.time_without_power,
            steps: engine.steps(),
            settled: self.settled,
            trace_hash: engine.trace_hash(),
            record: engine.recorded().to_owned(),
            violations: self.violations,
        }
    }

    /// Lets time pass, and carries out the actions that come due.
    pub(super) fn work_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = self.now() - self.time_without_power + duration;
        while let Some(&(due, action)) = self.agenda.first().filter(|(due, _)| *due <= end) {
            self.agenda.pop_first();
            self.idle_until(due + self.time_without_power)?;
            self.unobserved_since = Some(self.now());
            self.act(action);
        }
        self.idle_until(end + self.time_without_power)
    }

    /// Lets time pass without any actions. Each application looks at its node as soon as there is
    /// news.
    pub(super) fn idle_until(&mut self, end: Instant) -> Result<(), Violation> {
        loop {
            let with_news = self.engine().take_nodes_with_news();
            for peer in with_news {
                if let Some(id) = self.running_at(peer) {
                    self.look(id);
                }
            }
            self.poll_if_due();
            self.unobserved_since = None;
            if !self.engine().step(end)? {
                return Ok(());
            }
        }
    }

    fn act(&mut self, action: Action) {
        let mut rng = self.rng(action);
        match action {
            Action::BeginFault(index) => self.begin_fault(index, &mut rng),
            Action::EndFault(index) => self.end_fault(index, &mut rng),
            Action::Start(member) => self.start_member(member),
            Action::Continue { fault, step } => self.continue_fault(fault, step, &mut rng),
            Action::JoinByHand(member) => self.join_by_hand(member, &mut rng),
            Action::Work { member, count } => self.work(member, count, &mut rng),
            Action::SteadyWrite(member) => self.steady_write(member),
            Action::Share { member, count } => self.share(member, count, &mut rng),
            Action::Churn { count } => self.churn(count, &mut rng),
            Action::SharingTick => self.sharing_tick(),
            Action::Monitor => self.monitor(),
            Action::Ping => {
                self.schedule(self.intervals(7), Action::Ping);
                self.ping(&mut rng);
            }
        }
    }

    pub(super) fn schedule(&mut self, delay: Duration, action: Action) {
        self.agenda.insert((self.now() - self.time_without_power + delay, action));
    }

    /// Returns the random choices for an action. They don't depend on other actions, so that a run
    /// stays much the same when a fault is removed.
    pub(super) fn rng(&self, action: Action) -> Rng {
        let start_of = |index: usize| self.torture.plan.faults[index].from.as_micros() as u64;
        let which = match action {
            Action::BeginFault(index) => [0, start_of(index)],
            Action::EndFault(index) => [1, start_of(index)],
            Action::Continue { fault, step } => [2, start_of(fault) + step as u64],
            Action::Start(member) => [3, member as u64],
            Action::Work { member, count } => [4, ((member as u64) << 32) + count],
            Action::Share { member, count } => [6, ((member as u64) << 32) + count],
            Action::Churn { count } => [7, count],
            _ => [5, self.now().as_micros()],
        };
        Draws::new(self.torture.plan.seed, which).rng(Purpose::Program)
    }

    pub(super) fn engine(&self) -> impl DerefMut<Target = Engine> + '_ {
        self.sim.engine()
    }

    pub(super) fn now(&self) -> Instant {
        self.engine().now()
    }

    /// A number of intervals, or of seconds if those are longer. Network faults don't scale with
    /// the interval.
    pub(super) fn intervals(&self, count: u32) -> Duration {
        self.torture.deployment.config.interval.max(Duration::from_secs(1)) * count
    }

    /// How much longer than on a LAN it may take to get the whole state to every member.
    pub(super) fn time_for_links(&self) -> Duration {
        let links = &self.torture.links;
        if links.is_empty() {
            return Duration::ZERO;
        }
        let datagram = self.smallest_datagram();
        let times = self.running().into_iter().map(|id| {
            with_core(&self.processes[id].node, |core, _| {
                let bytes = core.members().bytes_on_the_wire() + core.stats().shared_bytes;
                links.time_to_fetch(bytes, core.config(), datagram)
            })
        });
        times.max().unwrap_or_default()
    }

    /// The lowest `max_datagram` of any running process. It also limits those that fetch from it.
    pub(super) fn smallest_datagram(&self) -> usize {
        let limit =
            |id: usize| with_core(&self.processes[id].node, |it, _| it.config().max_datagram);
        self.running().into_iter().map(limit).min().unwrap_or_default()
    }

    pub(super) fn all_members(&self) -> Vec<usize> {
        (0..self.members.len()).collect()
    }

    /// The running processes of this cluster, clones included.
    pub(super) fn running(&self) -> Vec<usize> {
        let is_ours = |id: &usize| {
            let process = &self.processes[*id];
            process.is_running() && !process.is_foreign()
        };
        (0..self.processes.len()).filter(is_ours).collect()
    }

    pub(super) fn running_at(&self, peer: PeerAddr) -> Option<usize> {
        self.processes.iter().rposition(|process| process.peer == peer && process.is_running())
    }

    /// The process of a member, if it is running and not paused.
    pub(super) fn awake(&self, member: usize) -> Option<usize> {
        self.members[member].process.filter(|id| !self.processes[*id].is_paused)
    }

    /// The faults that are still active, or were at any time since `since`.
    pub(super) fn faults_since(&self, since: Instant) -> impl Iterator<Item = &'a Fault> {
        let recent = self.begun.iter().filter(move |(_, until)| **until >= since);
        recent.map(|(index, _)| &self.torture.plan.faults[*index].fault)
    }

    pub(super) fn active_faults(&self) -> impl Iterator<Item = &'a Fault> {
        self.faults_since(Instant::MAX)
    }

    /// Whether the seeds of one process stood for the address of another at a given time.
    pub(super) fn has_seed(&self, from: &Process, to: PeerAddr, time: Instant) -> bool {
        let engine = self.engine();
        from.seeds.iter().any(|seed| engine.addresses_of(time, seed).contains(&to.socket_addr()))
    }

    /// Whether a process is a seed that doesn't have to wait for another one.
    pub(super) fn can_start_cluster(&self, process: &Process) -> bool {
        let now = self.now();
        let addresses = process.seeds.iter().flat_map(|seed| self.engine().addresses_of(now, seed));
        let (own, others): (Vec<PeerAddr>, Vec<PeerAddr>) =
            addresses.map(PeerAddr::from).partition(|peer| *peer == process.peer);
        let is_only_seed = own.len() == process.seeds.len() && others.is_empty();
        let has_second_seed =
            self.running().iter().any(|id| others.contains(&self.processes[*id].peer));
        !own.is_empty() && (!process.lacks_table || is_only_seed || has_second_seed)
    }

    pub(super) fn count(&mut self, operation: Operation) {
        self.coverage.count(Item::Operation(operation));
    }

    /// Adds a line to the recording.
    pub(super) fn note(&self, text: impl std::fmt::Display) {
        self.engine().note("operator", text);
    }

    pub(super) fn excuse(&mut self, excuse: Excuse) {
        self.coverage.count(Item::Excuse(excuse));
    }

    /// Like [`Run::check`], but a problem that has an excuse is counted, and doesn't fail the run.
    pub(super) fn check_unless(
        &mut self,
        excuse: Option<Excuse>,
        rule: Rule,
        id: usize,
        problem: Option<String>,
    ) {
        match excuse {
            Some(excuse) if problem.is_some() => self.excuse(excuse),
            _ => self.check(rule, id, problem),
        }
    }

    /// Counts a check at a process, and keeps the first problem of each rule.
    pub(super) fn check(&mut self, rule: Rule, id: usize, problem: Option<String>) {
        let holds_among_liars = matches!(
            rule,
            Rule::Agreement
                | Rule::DamageEnds
                | Rule::EventsMatchTheState
                | Rule::SharedKeysAgree
                | Rule::SharedKeysNeverGoBack
                | Rule::SharedWatchMatchesList
                | Rule::LaterWritesWin
                | Rule::SavedKeysComeBack
        );
        if self.is_damaged && !holds_among_liars {
            if problem.is_some() {
                self.excuse(Excuse::Liar);
            }
            return;
        }
        self.coverage.count(Item::Check(rule));
        if let Some(text) = problem
            && self.violations.iter().all(|violation| violation.rule != rule.name())
        {
            let violation =
                Violation::new(rule.name(), self.now(), Some(self.processes[id].peer), text);
            self.note(&violation);
            self.violations.push(violation);
        }
    }
}
