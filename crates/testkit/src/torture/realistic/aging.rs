//! What happens to a cluster over the years: keys come and go, disks are cloned, moved and
//! replaced, and hosts boot without a network or the right time.

use fastrand::Rng;
use grapevine_cluster::{Error, EventFilter, MemberFilter, Node, PeerAddr, SetOptions, SharedKeys};

use crate::checker::Rule;
use crate::recorder::replay;
use crate::secs;
use crate::torture::disks::data_dir;
use crate::torture::plan::{MONTH, clock_error_ms, pick};
use crate::torture::realistic::cluster::{Cluster, Played, Process};
use crate::torture::shared_keys::Content;

/// A key that the operator sets once, and for which applications have a default.
const SETTING: &str = "mode";
const CHOSEN: &str = "chosen";
/// This is just enough to exceed the number of deletions that a table remembers.
const BATCHES: usize = 33;
const KEYS_PER_BATCH: usize = 1_000;
/// The size of one of those keys on the wire.
const JOB_KEY_BYTES: usize = 50;
/// How many tombstones may be left of all the keys with a TTL.
const LEFTOVERS: usize = 2_000;

/// The keys that have come and gone in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Past {
    Nothing,
    ExpiredJobs,
    /// The keys had a TTL, but were deleted before it ran out.
    FinishedJobs,
    /// The keys had no TTL.
    DeletedSettings,
}

impl Past {
    pub(super) fn random(rng: &mut Rng) -> Past {
        match rng.u8(..10) {
            0 => Past::DeletedSettings,
            1..3 => Past::ExpiredJobs,
            3..5 => Past::FinishedJobs,
            _ => Past::Nothing,
        }
    }

    fn add_key(self, shared: &SharedKeys, key: &str) -> Result<(), Error> {
        let ttl = (self != Past::DeletedSettings).then_some(secs(5));
        shared.set_with(key, "running", SetOptions::new().ttl(ttl))?;
        if self != Past::ExpiredJobs {
            shared.delete(key)?;
        }
        Ok(())
    }
}

impl Process {
    pub(super) fn write_missing_default(&self) {
        if self.shared().value(SETTING).unwrap().is_none() {
            self.shared().set(SETTING, "default").expect("the node is ready");
        }
    }
}

impl Cluster {
    /// Records a job's visit, and replays it when the job is forgotten, its message has expired,
    /// and the cluster's past has displaced the tombstones of its keys.
    pub(super) fn replay_after_the_past(&mut self, id: usize) -> Played {
        self.sim.engine().tap();
        let job = self.start_job()?;
        let address = self.processes[&job].node.addr();
        let shared = self.processes[&job].shared();
        for (key, ttl) in [("visit/expired", Some(secs(5))), ("visit/deleted", None)] {
            shared.set_with(key, "running", SetOptions::new().ttl(ttl)).expect("the node is ready");
        }
        self.publish(job);
        self.leave(job);
        self.settle()?;
        let recording = self.sim.engine().tapped();
        let node = self.processes[&id].node.clone();
        let shared = self.processes[&id].shared();
        shared.delete("visit/deleted").expect("the node is ready");
        node.forget(address).expect("the job has left");
        self.live_through(id, self.past)?;
        self.work_for(secs(400))?;

        let events = node.subscribe(EventFilter::all());
        let watch = shared.watch("visit/");
        replay(&self.sim, &recording);
        self.work_for(secs(1))?;
        let change = watch.try_recv().ok().map(|change| format!("a replay causes {change:?}"));
        self.check(Rule::SharedKeysAgree, change);
        self.work_for(secs(10))?;
        let event = events.try_iter().find(|event| event.peer() == Some(address));
        self.check(Rule::NoStaleHearsay, event.map(|it| format!("a replay causes {it:?}")));
        self.settle()
    }

    /// Lets the keys of a year come and go within minutes.
    fn live_through(&mut self, id: usize, past: Past) -> Played {
        if past == Past::Nothing {
            return Ok(());
        }
        let shared = self.processes[&id].shared();
        // A batch takes a second, unless the links can't keep up with that.
        let share = self.links.share_of((KEYS_PER_BATCH * JOB_KEY_BYTES) as f64);
        for _ in 0..BATCHES {
            for _ in 0..KEYS_PER_BATCH {
                let result = past.add_key(&shared, &format!("job/{:x}", self.rng.u64(..)));
                self.check(Rule::RejectionsAreJustified, result.err().map(|it| it.to_string()));
            }
            self.work_for(secs(1).div_f64(share))?;
        }
        self.work_for(secs(120))
    }

    pub(super) fn choose_setting(&mut self, id: usize) {
        self.processes[&id].shared().set(SETTING, CHOSEN).expect("the node is ready");
        self.sim.run_for(self.spread());
        // Every host is a seed, and a seed without a directory can't tell that it lacks anything.
        self.writes_defaults = self.hosts.iter().all(|host| host.has_disk);
    }

    /// Checks the table that a newcomer has received.
    pub(super) fn audit(&mut self, id: usize) {
        let value = self.processes[&id].shared().value(SETTING).unwrap();
        let is_intact = value.as_ref().is_some_and(|value| value.as_str() == Some(CHOSEN));
        let problem = format!("process {id} reads {SETTING} as {value:?}");
        self.check(Rule::DefaultsReplaceNothing, (!is_intact).then_some(problem));
        if self.past != Past::DeletedSettings {
            let tombstones = self.processes[&id].node.stats().shared_tombstones;
            let problem = format!("process {id} had to fetch {tombstones} tombstones");
            let is_large = tombstones > self.keys + LEFTOVERS;
            self.check(Rule::OldTablesStaySmall, is_large.then_some(problem));
        }
    }

    pub(super) fn clone_a_disk(&mut self) -> Played {
        let (_, host) = self.any_with_disk();
        let address = self.new_address();
        let stranger = self.start_stranger(host, address)?;
        self.work_for(secs(15))?;
        self.check_is_alone(&stranger)
    }

    pub(super) fn move_a_host(&mut self) -> Played {
        let (id, host) = self.any_with_disk();
        self.leave(id);
        let address = self.hosts[host].address;
        self.hosts[host].address = self.new_address();
        self.restart(&[host])?;
        let stranger = self.start_stranger(host, address)?;
        self.work_for(secs(10))?;
        self.check_is_alone(&stranger)?;
        let (hosts, saved) = self.black_out(secs(1));
        self.boot(&hosts, saved)?;
        self.check_is_alone(&stranger)
    }

    pub(super) fn boot_from_a_wiped_disk(&mut self) -> Played {
        let (id, wiped) = self.any_with_disk();
        self.leave(id);
        self.sim.engine().files(data_dir(wiped)).clear();
        self.work_for(self.spread())?;
        let (hosts, saved) = self.black_out(secs(60));
        // Whatever the first start leaves on the disk must not convince the second one.
        let first_start = self.start(Some(wiped))?;
        self.work_for(secs(40))?;
        self.crash(first_start);
        self.start(Some(wiped))?;
        self.work_for(secs(40))?;
        self.boot(&hosts, saved)
    }

    pub(super) fn boot_offline(&mut self) -> Played {
        let (old, host) = self.any_with_disk();
        self.leave(old);
        self.sim.isolate(self.hosts[host].address);
        self.hosts[host].is_follower = true;
        let id = self.start(Some(host))?;
        self.hosts[host].is_follower = false;
        let shared = self.processes[&id].shared();
        let watch = shared.watch(SETTING);
        self.work_for(secs(9))?;
        let early = watch.try_recv();
        self.work_for(secs(2))?;
        let late = watch.try_recv();
        let began = self.now();
        let is_rejected = shared.set(SETTING, "default").is_err() && self.now() == began;
        let is_right = early.is_err() && late.is_ok() && is_rejected;
        let problem =
            format!("process {id} sees {early:?}, then {late:?}; rejected: {is_rejected}");
        self.check(Rule::OfflineHostsReadSavedKeys, (!is_right).then_some(problem));
        self.sim.engine().heal();
        self.settle()
    }

    pub(super) fn boot_with_a_wrong_clock(&mut self) -> Played {
        // The host must not write, or the last write might not win.
        self.settle()?;
        let (old, host) = self.any_with_disk();
        self.leave(old);
        let witness = self.shuffled()[0];
        let address = self.hosts[host].address;
        // On its own, it becomes ready with whatever it makes of its disk.
        if self.rng.bool() {
            self.sim.isolate(address);
        }
        let errors = [1, 1, -1, 0].map(|sign| sign * clock_error_ms(&mut self.rng));
        self.hosts[host].wall_ms = pick(&mut self.rng, errors);
        self.start(Some(host))?;
        self.hosts[host].wall_ms = 0;
        self.work_for(secs(10))?;
        self.sim.engine().set_wall_clock(address, pick(&mut self.rng, errors));
        self.work_for(secs(5))?;
        self.sim.engine().heal();
        self.delete_some(witness);
        self.settle()?;
        self.work_for(secs(70))?;
        let meter = self.meter();
        self.work_for(secs(30))?;
        self.check_cost(&meter);
        self.check(Rule::SharedKeysAgree, self.wrong_read(witness, self.now()));
        self.sim.engine().set_wall_clock(address, 0);
        Ok(())
    }

    pub(super) fn run_jobs_while_hosts_are_off(&mut self) -> Played {
        self.settle()?;
        let (survivor, _) = self.any_with_disk();
        let saved = self.now().saturating_sub(self.spread());
        let mut others = self.shuffled();
        others.retain(|id| *id != survivor);
        let hosts = self.hosts_of(&others);
        for id in others {
            self.crash(id);
        }
        self.delete_some(survivor);
        self.work_for(self.spread())?;
        self.live_through(survivor, Past::FinishedJobs)?;
        self.boot(&hosts, saved)
    }

    pub(super) fn miss_an_expiry(&mut self) -> Played {
        let ids = self.shuffled();
        // The workload leaves this key alone, so it has always had a TTL.
        let key = self.keys;
        self.write(ids[0], key, Content::Value { bytes: 10, ttl: Some(MONTH) });
        self.settle()?;
        self.sim.isolate(self.processes[&ids[1]].node.addr());
        self.write(ids[0], key, Content::Value { bytes: 10, ttl: Some(secs(5)) });
        self.work_for(secs(150))?;
        self.sim.engine().heal();
        self.work_for(secs(10))
    }

    /// A random process with a data directory, and its host.
    fn any_with_disk(&mut self) -> (usize, usize) {
        let ids = self.with_disks();
        (ids[0], self.hosts_of(&ids)[0])
    }

    fn delete_some(&mut self, id: usize) {
        for _ in 0..20 {
            let key = self.rng.usize(..self.keys);
            self.write(id, key, Content::Tombstone);
        }
    }

    /// Starts the first node of another cluster from a copy of a host's disk.
    fn start_stranger(&mut self, host: usize, address: PeerAddr) -> Played<Node> {
        let files = self.sim.engine().files(data_dir(host)).clone();
        *self.sim.engine().files("copy") = files;
        let builder = self.builder(address).name(format!("m{host}")).seed(address).data_dir("copy");
        self.sim.start(builder).map_err(|error| self.violation(Rule::JoinsEnd, error.to_string()))
    }

    fn check_is_alone(&self, stranger: &Node) -> Played {
        let peers = stranger.members(MemberFilter::all().without_self()).len();
        if peers > 0 {
            let problem = format!("a node of another cluster has found {peers} members");
            return Err(self.violation(Rule::ClustersStayApart, problem));
        }
        Ok(())
    }
}
