//! The last checks of a run. Whatever the cluster has been through, it has to be quick again after
//! a quiet time of at least 150 intervals. The limits depend on its settings and links, but not on
//! its past.

use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Purpose, Violation, with_core};
use grapevine_cluster::{PeerAddr, Value};

use crate::checker::Rule;
use crate::torture::plan::{Exit, Fault};
use crate::torture::run::{Process, Run};
use crate::torture::topics::RETENTION;

/// The round trips in detecting a crash: one for the last heartbeat and the report, two for direct
/// and relayed probes, and three for the suspicion.
pub(super) const DETECTION_ROUND_TRIPS: u32 = 6;
/// How many intervals a link is broken before the crash, so that its ends measure the detour.
const DETOUR_INTERVALS: u32 = 30;
/// How many intervals a partition lasts. That is long enough to report a failure.
const CUT_INTERVALS: u32 = 8;
/// The two sides of a partition contact each other at random, about once per interval, so they
/// need more intervals than this with a probability of about e⁻¹⁵.
const HEALING_INTERVALS: u32 = 15;
/// How long one hop may take on a LAN. With the smallest window and datagrams, a large value needs
/// dozens of round trips of up to a millisecond.
const HOP_TIME: Duration = Duration::from_millis(50);
/// The default of `batch_period`. A change waits for a batch if it closely follows another one.
const BATCH_PERIOD: Duration = Duration::from_millis(100);
/// The sizes of the values that are spread, in bytes.
const SIZES: [usize; 2] = [10, 60_000];

impl Run<'_> {
    /// The crash comes first, because a large value or a partition makes detectors more patient.
    pub(super) fn check_speed(&mut self) -> Result<(), Violation> {
        let mut rng = Draws::new(self.torture.plan.seed, [u64::MAX, 22]).rng(Purpose::Plan);
        let running = self.running();
        let victim = running[self.processes.len() % running.len()];
        if running.len() < 3 {
            return self.check_detection(victim);
        }
        let survivors = running.into_iter().filter(|id| *id != victim);
        let veteran = survivors.max_by_key(|id| self.faults_survived(*id)).expect("two survivors");
        if rng.bool() {
            self.note(format_args!("breaks the link between processes {veteran} and {victim}"));
            self.sim.cut(&[self.processes[veteran].peer], &[self.processes[victim].peer]);
            self.broken_link = Some([veteran, victim]);
            self.idle_until(
                self.now() + self.torture.deployment.config.interval * DETOUR_INTERVALS,
            )?;
        }
        self.check_detection(victim)?;
        if self.torture.sharing.is_some() {
            // If the victim took a large message with it, the survivors ask each other for that
            // until it expires. Those requests can use up a small `limits.transfer_datagrams`.
            self.idle_until(self.now() + RETENTION + self.intervals(10))?;
        }
        for bytes in SIZES {
            self.check_spreading(veteran, bytes)?;
        }
        self.check_healing(&mut rng)
    }

    /// Whether an observer's link to a suspect is broken, and a round trip to anyone else takes
    /// more than an interval. Waiting that long would delay the detection of every nearby crash.
    pub(super) fn are_second_opinions_late(&self, observer: usize, suspect: usize) -> bool {
        let member = |id: usize| self.processes[id].member;
        let is_distant = |other| {
            let links = self.torture.links.between(member(observer), member(other));
            links.round_trip() > self.torture.deployment.config.interval
        };
        self.broken_link.is_some_and(|ends| {
            let mut others = self.running().into_iter().filter(|id| !ends.contains(id));
            ends.contains(&observer) && ends.contains(&suspect) && others.all(is_distant)
        })
    }

    /// The number of faults that have singled out a process and disturbed its traffic.
    fn faults_survived(&self, id: usize) -> usize {
        let process = &self.processes[id];
        let faults = self.faults_since(process.started);
        faults.filter(|it| it.disturbs_the_network() && it.members() == [process.member]).count()
    }

    /// Crashes one member, and gives the others three intervals to notice.
    fn check_detection(&mut self, victim: usize) -> Result<(), Violation> {
        let running = self.running();
        let tolerance = |id: &usize| {
            with_core(&self.processes[*id].node, |core, _| core.config().detector.tolerance)
        };
        let mut intervals = 2.0 + running.iter().map(tolerance).fold(0.0, f64::max);
        if self.active_faults().any(|fault| matches!(fault, Fault::Drift(..))) {
            intervals *= 1.1;
        }
        if !self.torture.links.is_empty() {
            // Observers allow for the queue of a link that has been congested.
            intervals += 2.0;
        }
        self.stop(victim, Exit::Crash);
        let limit = self.torture.deployment.config.interval.mul_f64(intervals)
            + self.torture.links.round_trip() * DETECTION_ROUND_TRIPS;
        self.idle_until(self.now() + limit)?;
        for id in self.running() {
            let problem = self.processes[id].lists_as_alive(&self.processes[victim]).then(|| {
                format!("{} is alive {limit:.1?} after its crash", self.processes[victim].peer)
            });
            self.check(Rule::CrashesAreDetectedInTime, id, problem);
        }
        Ok(())
    }

    /// Writes a value of this size, or as much as the map has room for.
    fn check_spreading(&mut self, writer: usize, mut bytes: usize) -> Result<(), Violation> {
        let node = self.processes[writer].node.clone();
        while node.set("blob", "y".repeat(bytes)).is_err() {
            if bytes == 0 {
                return Ok(());
            }
            bytes /= 2;
        }
        self.note(format_args!("lets process {writer} write {bytes} bytes"));
        let value = Value::encode(&"y".repeat(bytes)).ok();
        let limit = self.time_to_spread(bytes);
        let late =
            self.first_late(limit, |reader| reader.node.value(node.addr(), "blob") == value)?;
        let problem = late.map(|peer| format!("{peer} lacks its {bytes} bytes after {limit:.1?}"));
        self.check(Rule::ChangesSpreadInTime, writer, problem);
        Ok(())
    }

    fn time_to_spread(&self, bytes: usize) -> Duration {
        let running = self.running();
        let hops = running.len().next_power_of_two().ilog2();
        let links = &self.torture.links;
        let mut slowest_hop = Duration::ZERO;
        for process in running.iter().map(|id| &self.processes[*id]) {
            let config = with_core(&process.node, |core, _| core.config().clone());
            let batch = config.batch_period.unwrap_or(BATCH_PERIOD);
            let fetch = links.time_to_fetch(bytes, &config, self.smallest_datagram());
            slowest_hop = slowest_hop.max(HOP_TIME + batch + fetch);
        }
        slowest_hop * hops
    }

    /// Splits the cluster at random, and then repairs the network.
    fn check_healing(&mut self, rng: &mut Rng) -> Result<(), Violation> {
        let running = self.running();
        let mut peers: Vec<PeerAddr> = running.iter().map(|id| self.processes[*id].peer).collect();
        rng.shuffle(&mut peers);
        let (left, right) = peers.split_at(rng.usize(1..peers.len()));
        let interval = self.torture.deployment.config.interval;
        self.note(format_args!("cuts off {left:?} for {CUT_INTERVALS} intervals"));
        self.sim.cut(left, right);
        self.engine().run_for(interval * CUT_INTERVALS)?;
        self.sim.heal();
        let limit = interval * HEALING_INTERVALS + self.torture.links.time_for(0);
        let late = self.first_late(limit, |process| {
            running.iter().all(|other| process.lists_as_alive(&self.processes[*other]))
        })?;
        let problem = late.map(|peer| format!("{peer} lacks a peer {limit:.1?} after a partition"));
        self.check(Rule::PartitionsHealInTime, running[0], problem);
        Ok(())
    }

    /// Waits until all processes are done, or returns one that isn't at the limit. The applications
    /// don't look meanwhile, because their rules only allow for the faults in the plan.
    fn first_late(
        &self,
        limit: Duration,
        is_done: impl Fn(&Process) -> bool,
    ) -> Result<Option<PeerAddr>, Violation> {
        let end = self.now() + limit;
        for process in self.running().into_iter().map(|id| &self.processes[id]) {
            while !is_done(process) {
                if !self.engine().step(end)? {
                    return Ok(Some(process.peer));
                }
            }
        }
        Ok(None)
    }
}
