//! Data directories and power cuts.

use std::time::Duration;

use grapevine_cluster::internals::{Instant, KEPT_DELETIONS};
use grapevine_cluster::sim::DiskFaults;

use crate::checker::Rule;
use crate::torture::plan::{Exit, Fault};
use crate::torture::run::{Role, Run};
use crate::torture::shared_keys::Holdings;

/// How long a node may take to catch up after its disk was slow or full.
const RECOVERY: Duration = Duration::from_secs(15);

impl Run<'_> {
    pub(super) fn has_disk(&self, role: Role) -> bool {
        self.torture.deployment.has_disks && role == Role::Member
    }

    /// Kills every process, and lets time pass without advancing the plan.
    pub(super) fn black_out(&mut self, length: Duration) {
        self.hold_down(&self.all_members(), Exit::Crash);
        for id in 0..self.processes.len() {
            if self.processes[id].is_running() {
                self.stop(id, Exit::Crash);
            }
        }
        // An attacker would keep the simulation busy all that time.
        if !self.active_faults().any(|fault| matches!(fault, Fault::Recorder | Fault::Lies)) {
            self.sim.run_for(length);
            self.time_without_power += length;
        }
    }

    pub(super) fn apply_disk_faults(&self) {
        for member in self.all_members() {
            let faults = self.disk_faults_since(member, Instant::MAX);
            self.sim.set_disk_faults(data_dir(member), faults.unwrap_or(DiskFaults::NONE));
        }
    }

    /// Makes the saves of a process take a moment, so that a crash at this instant tears them.
    pub(super) fn slow_down_disk(&self, id: usize) {
        let mut engine = self.engine();
        engine.disk_faults(data_dir(self.processes[id].member)).delay += Duration::from_millis(1);
    }

    pub(super) fn disk_faults_since(&self, member: usize, since: Instant) -> Option<DiskFaults> {
        self.faults_since(since).find_map(|fault| match fault {
            Fault::Disk(it, faults) if *it == member => Some(*faults),
            _ => None,
        })
    }

    /// Notes that a process has had the time to save what it held at the previous tick.
    pub(super) fn expect_routine_save(&mut self, id: usize) {
        let held = self.holdings_to_save(id);
        let earlier = std::mem::replace(&mut self.processes[id].held_at_last_tick, held);
        let holds_it_up = |fault: &Fault| {
            matches!(fault, Fault::Disk(..) | Fault::Pause(_) | Fault::Suspend(..))
                && fault.members() == [self.processes[id].member]
        };
        if !self.faults_since(self.now() - RECOVERY).any(holds_it_up) {
            self.expect_on_disk(id, earlier);
        }
    }

    /// A process saves no part of a table, which its successor would take for the whole. Nor
    /// does it save a large table while it joins, which could hide the deletions that it has missed.
    pub(super) fn holdings_to_save(&self, id: usize) -> Holdings {
        let process = &self.processes[id];
        let is_large = || {
            let stats = process.node.stats();
            stats.shared_keys + stats.shared_tombstones > KEPT_DELETIONS / 32
        };
        if process.ready.is_none() && (process.lacks_table || is_large()) {
            Holdings::new()
        } else {
            self.holdings(id)
        }
    }

    /// Notes that these writes must be on the disk of a process, if it has one.
    pub(super) fn expect_on_disk(&mut self, id: usize, holdings: Holdings) {
        if !self.has_disk(self.processes[id].role) {
            return;
        }
        let saved = &mut self.members[self.processes[id].member].saved;
        for (key, rank) in holdings {
            if saved.get(&key) < Some(&rank) {
                saved.insert(key, rank);
            }
        }
    }

    /// Checks what a process has read from its disk, before it hears from any peer.
    pub(super) fn check_restored_keys(&mut self, id: usize) {
        let process = &self.processes[id];
        let saved = &self.members[process.member].saved;
        if self.has_disk(process.role) && !saved.is_empty() {
            let problem = process.lack(saved).map(|it| format!("it has started without {it}"));
            self.check(Rule::SavedKeysComeBack, id, problem);
        }
    }
}

pub(super) fn data_dir(member: usize) -> String {
    format!("data of {member}")
}
