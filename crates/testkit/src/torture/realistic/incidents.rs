//! What happens to a realistic cluster.

use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::PeerAddr;
use strum::VariantArray;

use crate::checker::Rule;
use crate::torture::coverage::Item;
use crate::torture::plan::{log_uniform, pick, site_of};
use crate::torture::realistic::cluster::{Cluster, Played};
use crate::torture::realistic::keys::OVERHEAD_BYTES;
use crate::torture::realistic::{Episode, Load};
use crate::torture::topics::LONG_OUTAGE;
use crate::{ms, secs};

/// What a member may send during a recovery: per second for heartbeats and probes, per peer to
/// tell who is alive, and for each byte that was written. Nothing is allowed for unchanged values.
const BYTES_PER_SECOND: f64 = 2_000.0;
const BYTES_PER_PEER: f64 = 1_500.0;
const BYTES_PER_WRITTEN_BYTE: f64 = 4.0;

/// Something that happens to a production cluster sooner or later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Incident {
    /// Short-lived jobs join, write, publish and leave.
    Jobs,
    /// Every member is restarted or replaced, up to half of them at a time.
    Rollout,
    /// Up to three members crash, and are restarted.
    Crash,
    /// No member can reach any other.
    Outage,
    /// A zone or a single member is cut off.
    Partition,
    /// A member is briefly cut off or paused while another one publishes and restarts.
    Blip,
    /// A member is cut off, publishes after a newcomer has joined without it, and is replaced.
    Stranded,
    /// A newcomer is cut off for a while when it has only some of the shared keys.
    InterruptedJoin,
    /// Every host loses power, for a second or up to a month.
    PowerCut,
    /// A host misses some writes, stays off for a week, and is the first to boot after a power cut.
    StaleDisk,
    /// One member's disk is full for a while, and the disks of the others are slow.
    BadDisks,
    /// Another cluster with its own seed starts from a copy of a member's disk.
    ClonedDisk,
    /// A host moves to another cluster, with its address and disk, and then the rest reboot.
    MovedHost,
    /// After a power cut, the first host to boot has a new disk.
    WipedDisk,
    /// A host that isn't a seed reboots without a network.
    OfflineBoot,
    /// A host reboots with a wrong clock, which is stepped later.
    WrongClock,
    /// Most hosts are off while settings are deleted, and 33,000 keys with a TTL come and go.
    JobKeys,
    /// A long TTL is replaced with a short one, and a member is cut off until long after its end.
    MissedExpiry,
    /// One member publishes hundreds of messages per second for minutes, while others come and go.
    SteadyPublisher,
    /// A member that has never published crashes, and is restarted sooner or later.
    BystanderCrash,
}

/// The counters at the start of a recovery.
pub(super) struct Meter {
    at: Duration,
    bytes_sent: u64,
    pub(super) bytes_written: usize,
}

impl Cluster {
    pub(super) fn play(&mut self, number: usize, episode: Episode) -> Played {
        let Episode { mut incident, load, seed } = episode;
        let needs_disks = (Incident::PowerCut..=Incident::JobKeys).contains(&incident);
        if needs_disks && self.with_disks().len() < 2 {
            incident = Incident::Rollout;
        }
        self.episode = format!("episode {number} ({incident:?}, {load:?}, after {:?})", self.past);
        self.note(format_args!("begins {}", self.episode));
        self.coverage.count(Item::Incident(incident));
        self.coverage.count(Item::Load(load));
        self.rng = Rng::with_seed(seed);
        self.load = load;
        self.work_for(secs(8))?;
        if !matches!(
            incident,
            Incident::Jobs
                | Incident::Rollout
                | Incident::SteadyPublisher
                | Incident::BystanderCrash
        ) {
            self.troubled_until = Duration::MAX;
        }
        match incident {
            Incident::Jobs => self.run_jobs()?,
            Incident::Rollout => self.roll_out()?,
            Incident::Crash => self.crash_some()?,
            Incident::Outage => self.split(|host| host)?,
            Incident::Partition if self.rng.bool() => self.split(|host| site_of(host) == 0)?,
            Incident::Partition => self.split(|host| host == 1)?,
            Incident::Blip => self.restart_during_a_blip()?,
            Incident::Stranded => self.replace_a_stranded_sender()?,
            Incident::InterruptedJoin => self.interrupt_a_join()?,
            Incident::PowerCut => self.cut_power()?,
            Incident::StaleDisk => self.boot_from_a_stale_disk()?,
            Incident::BadDisks => self.impair_disks()?,
            Incident::ClonedDisk => self.clone_a_disk()?,
            Incident::MovedHost => self.move_a_host()?,
            Incident::WipedDisk => self.boot_from_a_wiped_disk()?,
            Incident::OfflineBoot => self.boot_offline()?,
            Incident::WrongClock => self.boot_with_a_wrong_clock()?,
            Incident::JobKeys => self.run_jobs_while_hosts_are_off()?,
            Incident::MissedExpiry => self.miss_an_expiry()?,
            Incident::SteadyPublisher => self.publish_for_minutes()?,
            Incident::BystanderCrash => self.crash_a_bystander()?,
        }
        self.settle()?;
        self.troubled_until =
            self.troubled_until.min(self.now() + secs(8) + self.links.time_for(0));
        // Even if no member has ever touched the shared keys, a newcomer has to get them.
        let auditor = self.start_job()?;
        self.audit(auditor);
        self.leave(auditor);
        Ok(())
    }

    fn run_jobs(&mut self) -> Played {
        for _ in 0..self.rng.usize(1..=5) {
            let job = self.start_job()?;
            if self.rng.bool() {
                self.write_and_confirm(job);
            }
            for _ in 0..pick(&mut self.rng, [1, 1, 100]) {
                let key = self.rng.usize(..self.keys);
                self.write_something(job, key);
            }
            self.publish(job);
            self.leave(job);
            self.work_for(secs(1))?;
        }
        Ok(())
    }

    fn roll_out(&mut self) -> Played {
        let old = self.shuffled();
        let at_once = pick(&mut self.rng, [1, old.len() / 4, old.len() / 2]);
        let changes_addresses = self.rng.bool();
        for batch in old.chunks(at_once) {
            let hosts = self.hosts_of(batch);
            for (id, host) in batch.iter().zip(&hosts) {
                self.leave(*id);
                if changes_addresses {
                    self.hosts[*host].address = self.new_address();
                }
            }
            self.let_messages_spread()?;
            self.restart(&hosts)?;
        }
        Ok(())
    }

    fn crash_some(&mut self) -> Played {
        let mut victims = self.shuffled();
        victims.truncate(self.rng.usize(1..=3));
        let hosts = self.hosts_of(&victims);
        if self.load != Load::Idle && victims.len() == 1 {
            self.write_and_confirm(victims[0]);
            self.publish(victims[0]);
        }
        for id in victims {
            self.crash(id);
        }
        self.doubt_messages(self.now().saturating_sub(self.spread()));
        if self.rng.bool() {
            let meter = self.meter();
            self.work_for(secs(15))?;
            self.check_cost(&meter);
        }
        self.restart(&hosts)
    }

    fn crash_a_bystander(&mut self) -> Played {
        let victim = self.select(|it| it.subscriber.is_none())[0];
        let hosts = self.hosts_of(&[victim]);
        self.crash(victim);
        let downtime = secs(pick(&mut self.rng, [0, 15, 70]));
        self.work_for(downtime)?;
        self.restart(&hosts)?;
        self.work_for(secs(10))
    }

    /// Cuts the links between hosts on different sides for a while.
    fn split<S: PartialEq>(&mut self, side_of: impl Fn(usize) -> S) -> Played {
        let meter = self.meter();
        for (number, host) in self.hosts.iter().enumerate() {
            let others = (0..number).filter(|other| side_of(*other) != side_of(number));
            let others: Vec<PeerAddr> = others.map(|other| self.hosts[other].address).collect();
            self.sim.cut(&[host.address], &others);
        }
        let length = secs(pick(&mut self.rng, [2, 5, 12, 12, 30, 55, 90]));
        self.work_for(length)?;
        self.sim.engine().heal();
        let missed = self.bytes_written - meter.bytes_written;
        if length + self.links.time_for(missed) > LONG_OUTAGE {
            self.doubt_messages(meter.at.saturating_sub(self.spread()));
        }
        self.work_for(secs(10))?;
        self.settle()?;
        self.check_cost(&meter);
        Ok(())
    }

    fn restart_during_a_blip(&mut self) -> Played {
        let mut users = self.shuffled();
        users.retain(|id| self.processes[id].subscriber.is_some());
        let absent = self.processes[&users[0]].node.addr();
        let sender = users[1];
        let host = self.processes[&sender].host;
        let since = self.now().saturating_sub(self.spread());
        // An application can't write while it is paused.
        if self.load == Load::Idle && self.rng.bool() {
            self.sim.pause(absent);
        } else {
            self.sim.isolate(absent);
        }
        self.publish(sender);
        self.leave(sender);
        self.doubt_messages(since);
        self.start(host)?;
        let length = log_uniform(&mut self.rng, ms(200), secs(5));
        self.work_for(length)?;
        self.sim.resume(absent);
        self.sim.engine().heal();
        Ok(())
    }

    fn replace_a_stranded_sender(&mut self) -> Played {
        // Under load, the sender would take shared writes with it.
        self.settle()?;
        let mut users = self.shuffled();
        users.retain(|id| self.processes[id].subscriber.is_some());
        let sender = users[0];
        let hosts = self.hosts_of(&[sender]);
        // Nobody could miss the messages of a member that isn't known to publish.
        self.publish(sender);
        self.work_for(self.spread())?;
        self.sim.isolate(self.processes[&sender].node.addr());
        self.work_for(secs(20))?;
        let newcomer = self.start_job()?;
        self.publish(sender);
        self.doubt_messages(self.now());
        self.crash(sender);
        self.sim.engine().heal();
        if self.rng.bool() {
            self.hosts[hosts[0]].address = self.new_address();
        }
        self.restart(&hosts)?;
        self.account_for_messages()?;
        self.leave(newcomer);
        Ok(())
    }

    fn interrupt_a_join(&mut self) -> Played {
        // A member with a disk would have the keys already, so a job stands in for it.
        let old = self.shuffled()[0];
        let host = self.processes[&old].host.filter(|host| !self.hosts[*host].has_disk);
        if host.is_some() {
            self.leave(old);
        }
        let spread = self.now().saturating_sub(self.spread());
        let id = self.start(host)?;
        let node = self.processes[&id].node.clone();
        node.wait_until(secs(5) + self.links.time_for(0), |node| node.stats().shared_keys > 0);
        self.sim.isolate(node.addr());
        let is_ready = |cluster: &Cluster| cluster.processes[&id].ready.is_some();
        let length = log_uniform(&mut self.rng, ms(500), secs(20));
        self.work_until(length, is_ready)?;
        self.sim.engine().heal();
        self.work_until(secs(30) + self.time_for_links(), is_ready)?;
        self.check(Rule::NewcomersHaveSharedKeys, self.wrong_read(id, spread));
        self.settle()?;
        if host.is_none() {
            self.leave(id);
        }
        Ok(())
    }

    /// Starts the members on these hosts together, and waits until they have joined.
    pub(super) fn restart(&mut self, hosts: &[usize]) -> Played {
        let started: Played<Vec<usize>> = hosts.iter().map(|it| self.start(Some(*it))).collect();
        started?.into_iter().try_for_each(|id| self.await_join(id))
    }

    pub(super) fn hosts_of(&self, ids: &[usize]) -> Vec<usize> {
        ids.iter().filter_map(|id| self.processes[id].host).collect()
    }

    pub(super) fn meter(&self) -> Meter {
        let bytes_sent = self.processes.values().map(|it| it.node.stats().bytes_sent).sum();
        Meter { at: self.now(), bytes_sent, bytes_written: self.bytes_written }
    }

    /// Checks what the members have sent since `start`. None of them may have stopped since.
    pub(super) fn check_cost(&mut self, start: &Meter) {
        let end = self.meter();
        let members = self.processes.len() as f64;
        let seconds = (end.at - start.at).as_secs_f64();
        // A publisher writes a tombstone when a message expires.
        let tombstones = self.messages_expired_since(start.at) * OVERHEAD_BYTES;
        let written = (end.bytes_written - start.bytes_written + tombstones) as f64;
        let sent = (end.bytes_sent - start.bytes_sent) as f64 / members;
        let upkeep = BYTES_PER_SECOND * seconds + BYTES_PER_PEER * members;
        let allowed = upkeep + BYTES_PER_WRITTEN_BYTE * written;
        let text = format!(
            "{members} members have sent {sent:.0} bytes each in {seconds:.0} s, while {written} \
             were written; the limit is {allowed:.0}"
        );
        self.note(format_args!("sees that {text}"));
        self.check(Rule::RecoveriesAreCheap, (sent > allowed).then_some(text));
    }
}
