//! The incidents that need data directories.

use std::time::Duration;

use grapevine_cluster::sim::DiskFaults;
use grapevine_cluster::{Error, Node};

use crate::checker::Rule;
use crate::torture::deployment::keyring;
use crate::torture::disks::data_dir;
use crate::torture::plan::{MONTH, WEEK, log_uniform, pick};
use crate::torture::realistic::Load;
use crate::torture::realistic::cluster::{Cluster, Played, TIMEOUT};
use crate::torture::shared_keys::Content;
use crate::{ms, secs};

impl Cluster {
    /// The running processes that have a data directory, in a random order.
    pub(super) fn with_disks(&mut self) -> Vec<usize> {
        let mut ids = self.shuffled();
        ids.retain(|id| self.processes[id].host.is_some_and(|host| self.hosts[host].has_disk));
        ids
    }

    pub(super) fn cut_power(&mut self) -> Played {
        let length = pick(&mut self.rng, [secs(1), secs(3_600), MONTH]);
        let is_metered = self.load == Load::Idle && self.hosts.iter().all(|host| host.has_disk);
        let bytes_written = self.bytes_written;
        let (hosts, saved) = self.black_out(length);
        let mut meter = self.meter();
        meter.bytes_written = bytes_written;
        // The members have to agree on one guess for each TTL.
        self.bytes_written += self.history.bytes_with_ttls();
        self.boot(&hosts, saved)?;
        if is_metered {
            self.check_cost(&meter);
        }
        Ok(())
    }

    pub(super) fn boot_from_a_stale_disk(&mut self) -> Played {
        let ids = self.with_disks();
        let stale = self.hosts_of(&ids)[0];
        self.crash(ids[0]);
        for _ in 0..50 {
            let key = self.rng.usize(..self.keys);
            self.write_something(ids[1], key);
        }
        self.work_for(self.spread() * 2)?;
        // A running cluster would take too long to simulate for a week. This way, it still gets the
        // chance to drop the tombstones that are a week old.
        let (hosts, saved) = self.black_out(WEEK);
        self.boot(&hosts, saved)?;
        let (hosts, saved) = self.black_out(secs(60));
        self.start(Some(stale))?;
        self.work_for(secs(40))?;
        self.boot(&hosts, saved)
    }

    pub(super) fn impair_disks(&mut self) -> Played {
        let ids = self.with_disks();
        let hosts = self.hosts_of(&ids);
        self.sim.set_disk_faults(data_dir(hosts[0]), DiskFaults::FULL);
        for host in &hosts[1..] {
            let delay = log_uniform(&mut self.rng, ms(100), secs(3));
            self.sim.set_disk_faults(data_dir(*host), DiskFaults::NONE.with_delay(delay));
        }
        let write = self.write(ids[0], 1, Content::Value { bytes: 10, ttl: None });
        let result = write.map(|write| write.wait_replicated(TIMEOUT + self.links.time_for(0)));
        let is_reported = matches!(result, Some(Err(Error::NotSaved { .. })))
            && self.processes[&ids[0]].node.stats().save_failing;
        let problem = format!("process {} has a full disk, and gets {result:?}", ids[0]);
        self.check(Rule::FullDisksAreReported, (!is_reported).then_some(problem));
        self.work_for(secs(10))?;

        // A confirmation means that even a slow disk has the write, and all that came before it.
        let saved = self.now().saturating_sub(self.spread());
        self.write_and_confirm(ids[1]);
        self.begin_save(ids[1]);
        self.crash(ids[1]);
        self.doubt_messages(saved);
        let restarted = self.start_from_disk(hosts[1], saved)?;
        self.await_join(restarted)?;
        for host in hosts {
            self.sim.set_disk_faults(data_dir(host), DiskFaults::NONE);
        }
        Ok(())
    }

    /// Cuts the power right after a confirmed write. Returns the hosts that were running, and the
    /// time up to which their disks must have every write.
    pub(super) fn black_out(&mut self, length: Duration) -> (Vec<usize>, Duration) {
        let writer = self.with_disks()[0];
        self.write_and_confirm(writer);
        let saved = self.now().saturating_sub(self.spread());
        let ids = self.shuffled();
        let hosts = self.hosts_of(&ids);
        for id in self.with_disks().into_iter().take(4) {
            self.begin_save(id);
        }
        for id in ids {
            self.crash(id);
        }
        self.sim.run_for(length);
        self.time_without_power += length;
        (hosts, saved)
    }

    pub(super) fn boot(&mut self, hosts: &[usize], saved: Duration) -> Played {
        let pause = ms(pick(&mut self.rng, [0, 100, 1_000]));
        for host in hosts {
            self.start_from_disk(*host, saved)?;
            self.work_for(pause)?;
        }
        self.settle()
    }

    /// Makes a write that a power cut at this instant would tear.
    fn begin_save(&mut self, id: usize) {
        let key = self.rng.usize(..self.keys);
        let Some(write) = self.write_something(id, key) else { return };
        let path = data_dir(self.hosts_of(&[id])[0]);
        self.sim.engine().disk_faults(&path).delay += ms(100);
        let _ = write.wait_replicated(Duration::ZERO);
        self.sim.engine().disk_faults(&path).delay -= ms(100);
    }

    /// Starts a member, and checks what it reads before it has heard from any peer.
    fn start_from_disk(&mut self, host: usize, saved: Duration) -> Played<usize> {
        if self.hosts[host].has_disk {
            self.try_wrong_settings(host);
        }
        let id = self.start(Some(host))?;
        if self.hosts[host].has_disk {
            self.check(Rule::SavedKeysComeBack, self.wrong_read(id, saved));
        }
        Ok(id)
    }

    /// Tries to start a member the way a bad rollout would.
    fn try_wrong_settings(&mut self, host: usize) {
        let address = self.hosts[host].address.socket_addr();
        let without_keys = || Node::builder().bind(address).data_dir(data_dir(host));
        let mut attempts = vec![(without_keys().cluster("other"), "correct `cluster`")];
        if let Some(first_step) = keyring(1).filter(|_| self.has_keys) {
            attempts.push((without_keys(), "set `key_file`"));
            attempts.push((without_keys().keyring(first_step), "set `key_file`"));
        }
        for (builder, advice) in attempts {
            let error = self.sim.start(builder).err().map(|error| error.to_string());
            let problem = format!("host {host} should be told to {advice}, but gets {error:?}");
            let is_refused = error.is_some_and(|error| error.contains(advice));
            self.check(Rule::WrongSettingsAreRefused, (!is_refused).then_some(problem));
        }
    }
}
