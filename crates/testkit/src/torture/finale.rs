//! The end of a run. The faults are over, and the cluster has to become whole, quiet, and as quick
//! as ever.

use std::time::Duration;

use grapevine_cluster::internals::{REPLAY_AFTER, Violation, with_core};
use grapevine_cluster::{MemberFilter, MemberState};

use crate::checker::{Checks, Rule};
use crate::torture::excuse::Excuse;
use crate::torture::plan::{Exit, FaultKind};
use crate::torture::run::{Action, Process, Run};
use crate::torture::topics::RETENTION;

/// The time between checks for agreement. Each takes N² comparisons of maps.
const POLL: Duration = Duration::from_millis(200);

impl Run<'_> {
    pub(super) fn finale(&mut self) -> Result<(), Violation> {
        use Action::{Churn, Share, SharingTick, SteadyWrite, Work};
        self.agenda.retain(|(_, action)| {
            matches!(
                action,
                Work { .. } | SteadyWrite(_) | Share { .. } | SharingTick | Churn { .. }
            )
        });
        self.unobserved_since = Some(self.now());
        self.engine().calm();
        self.apply_network_faults();
        if self.is_damaged {
            self.correct_clocks();
        }
        for member in 0..self.members.len() {
            self.start_member(member);
        }
        let calm_since = self.now();
        if !self.agrees_within(self.intervals(20))? {
            self.help_where_nothing_else_can();
        }
        if !self.must_agree()? {
            return Ok(());
        }
        self.settled = self.now() - calm_since;
        let was_damaged = self.is_damaged;
        if was_damaged && !self.recover_from_lies()? {
            return Ok(());
        }
        if self.torture.writes_afterwards || was_damaged {
            self.work_for(Duration::from_secs(20))?;
            if !self.must_agree()? {
                return Ok(());
            }
        }
        self.check_subscribers();
        if self.torture.past.is_some() {
            self.stall()?;
        }
        self.check_idle_cluster()?;
        self.check_verdicts();
        self.check_views();
        self.check_sharing_at_rest()?;
        self.check_speed()?;
        self.check_last_messages()
    }

    /// Waits without writes until all nodes are ready and agree, and returns whether they do.
    fn agrees_within(&mut self, limit: Duration) -> Result<bool, Violation> {
        let end = self.now() + limit;
        while self.engine().disagreement().is_some() || self.first_not_ready().is_some() {
            if self.now() >= end {
                return Ok(false);
            }
            self.idle_until(self.now() + POLL)?;
        }
        Ok(true)
    }

    fn first_not_ready(&self) -> Option<usize> {
        self.running().into_iter().find(|id| self.processes[*id].ready.is_none())
    }

    pub(super) fn must_agree(&mut self) -> Result<bool, Violation> {
        let limit = self.intervals(self.torture.settle_within) + self.time_for_links();
        let agrees = self.agrees_within(limit)? || self.agrees_within(self.time_for_backlog())?;
        let Some(first) = self.running().first().copied() else { return Ok(false) };
        let id = self.first_not_ready().unwrap_or(first);
        let not_joined = self.processes[id].node.wait_joined(Duration::ZERO).err();
        let rule = if self.is_damaged { Rule::DamageEnds } else { Rule::JoinsEnd };
        self.check(rule, id, not_joined.map(|error| error.to_string()));
        let disagreement = self.engine().disagreement();
        self.check(Rule::Agreement, id, disagreement);
        if agrees {
            self.shared_keys_must_agree()?;
        }
        Ok(agrees)
    }

    /// How long the nodes that are still overloaded would need to send all state to everyone. With
    /// the smallest send budget, that takes minutes.
    pub(super) fn time_for_backlog(&self) -> Duration {
        let nodes = self.running().into_iter().map(|id| &self.processes[id].node);
        let times = nodes.filter(|node| node.stats().overloaded).map(|node| {
            with_core(node, |core, _| {
                let bytes = (core.members().bytes_on_the_wire() + core.stats().shared_bytes)
                    * self.members.len();
                Duration::from_secs((bytes / core.config().send_budget) as u64)
            })
        });
        times.max().unwrap_or_default()
    }

    /// Does what the documentation asks of an operator when the seeds are gone. Where Grapevine
    /// promises to find the way by itself, it gets no help.
    fn help_where_nothing_else_can(&mut self) {
        let now = self.now();
        self.unobserved_since = Some(now);
        let can_be_ready = |id: &usize| {
            let process = &self.processes[*id];
            process.ready.is_some() || self.can_start_cluster(process)
        };
        if !self.running().iter().any(can_be_ready)
            && let Some(id) = self.members[0].process.take()
        {
            self.stop(id, Exit::Crash);
            self.excuse(Excuse::NoSeedLeft);
            // A disk that has had seeds needs one, so this follows the advice in the error.
            let own = self.torture.deployment.has_disks.then(|| self.address_for(0).to_string());
            self.start_member_with(0, Vec::from_iter(own));
        }
        let leads_to = |from: usize, to: usize| {
            let from = &self.processes[from];
            let to = &self.processes[to];
            self.has_seed(from, to.peer, now) || keeps_looking_for(from, to)
        };
        let mut islands = islands(&self.running(), leads_to);
        for island in &mut islands {
            island.sort_by_key(|id| self.processes[*id].ready.is_none());
        }
        islands.sort_by_key(|island| self.processes[island[0]].ready.is_none());
        for island in islands.iter().skip(1) {
            self.excuse(Excuse::NoSeedLeft);
            self.join(island[0], islands[0][0]);
        }
    }

    /// Checks that the queues of stalled subscribers are bounded, and that they count what they
    /// have lost.
    fn check_subscribers(&mut self) {
        let id = self.running()[0];
        let limits =
            self.processes.iter().map(|it| with_core(&it.node, |core, _| core.config().limits));
        let limit = limits.map(|limits| limits.events).max().unwrap_or_default();
        for subscription in std::mem::take(&mut self.stalled) {
            // The last event may exceed the limit.
            let waiting = subscription.take_queued().count();
            let problem = format!("{waiting} events wait, and the limit is {limit}");
            self.check(Rule::EventsMatchTheState, id, (waiting > limit + 1).then_some(problem));
        }
    }

    /// How many peers all running nodes together list as failed.
    fn count_failed(&self) -> usize {
        let count = |id: usize| {
            with_core(&self.processes[id].node, |core, _| {
                core.peers().filter(|(_, state)| *state == MemberState::Failed).count()
            })
        };
        self.running().into_iter().map(count).sum()
    }

    /// Lets the cluster idle until the detectors have forgotten the faults, and measures the
    /// traffic after that.
    fn check_idle_cluster(&mut self) -> Result<(), Violation> {
        let interval = self.torture.deployment.config.interval;
        if self.torture.plan.has(FaultKind::Replay) {
            self.idle_until(self.now() + REPLAY_AFTER.end)?;
        }
        let mut wait = Duration::from_secs(60).max(interval * 130);
        if self.torture.sharing.is_some() {
            // The members tell each other about publishers that are gone for this long.
            wait = wait.max(RETENTION + self.intervals(70));
        }
        loop {
            let failed = self.count_failed();
            self.idle_until(self.now() + wait)?;
            // Hearing of a failed publisher or giving up on one is news, so the wait starts over.
            if self.count_failed() == failed {
                break;
            }
        }
        let size = self.members.len() as f64;
        let heartbeats = size * (size - 1.0).min(3.0);
        let more = self.idle_datagrams_per_interval()? - heartbeats;
        // Clocks drift by up to 5%, and members keep looking for lost peers.
        let is_quiet = more < 1.5 + 0.5 * size;
        for id in self.running() {
            let stats = self.processes[id].node.stats();
            let is_busy = !is_quiet || stats.overloaded || stats.backlog > 0;
            let problem =
                format!("{more:.1} more datagrams per interval, backlog {}", stats.backlog);
            self.check(Rule::IdleClustersAreQuiet, id, is_busy.then_some(problem));
        }
        Ok(())
    }

    /// Measures 20 intervals. A cluster isn't idle while TTLs expire or tombstones are collected,
    /// so it gets a few more tries then.
    fn idle_datagrams_per_interval(&mut self) -> Result<f64, Violation> {
        let nodes: Vec<_> =
            self.running().into_iter().map(|id| self.processes[id].node.clone()).collect();
        let received = || nodes.iter().map(|node| node.stats().datagrams_received).sum::<u64>();
        let state_of = |node| {
            with_core(node, |core, _| (core.members().own().progress(), core.table().changes()))
        };
        let mut datagrams = 0;
        for _ in 0..5 {
            let states: Vec<_> = nodes.iter().map(state_of).collect();
            let before = received();
            self.idle_until(self.now() + self.torture.deployment.config.interval * 20)?;
            datagrams = received() - before;
            if nodes.iter().map(state_of).eq(states) {
                break;
            }
        }
        Ok(datagrams as f64 / 20.0)
    }

    /// Checks what each application sees once everything has settled.
    fn check_views(&mut self) {
        let owners = |Process { node, .. }: &Process| {
            ["a", "b", "c"].map(|key| {
                [
                    node.owners(key, 3, MemberFilter::alive()),
                    node.spread_owners(key, 3, MemberFilter::alive()),
                ]
            })
        };
        let running = self.running();
        let expected = owners(&self.processes[running[0]]);
        for id in running {
            self.look(id);
            self.check_tables(id);
            self.check_slow_tables(id);
            self.check_shared_table(id);
            self.check_slow_shared_table(id);
            for other in self.running() {
                self.check_zone(id, other);
            }
            let found = owners(&self.processes[id]);
            let problem = (found != expected).then(|| format!("{found:?}, not {expected:?}"));
            self.check(Rule::OwnersAgree, id, problem);
            let members = self.processes[id].node.members(MemberFilter::all());
            let (alive, others): (Vec<_>, Vec<_>) =
                members.iter().partition(|info| info.state == MemberState::Alive);
            let leftover = others.iter().find(|old| alive.iter().any(|new| new.name == old.name));
            let problem = leftover.map(|it| format!("{} at {} is {}", it.name, it.peer, it.state));
            self.check(Rule::NamesReplaceOldEntries, id, problem);
        }
    }
}

/// Whether one process is in touch with another, or will keep contacting it for a long time.
fn keeps_looking_for(from: &Process, to: &Process) -> bool {
    let Some(info) = from.node.member(to.peer) else { return false };
    let is_same_run = info.generation == to.node.generation();
    let grace = with_core(&from.node, |core, _| core.config().grace);
    match info.state {
        MemberState::Alive | MemberState::Joining => is_same_run,
        MemberState::Failed => {
            (is_same_run || from.shares_a_seed_with(to)) && grace > Duration::from_secs(1_000)
        }
        _ => false,
    }
}

/// Groups processes that are connected by links in either direction.
pub(super) fn islands(ids: &[usize], leads_to: impl Fn(usize, usize) -> bool) -> Vec<Vec<usize>> {
    let mut islands: Vec<Vec<usize>> = Vec::new();
    for &id in ids {
        let is_linked = |island: &mut Vec<usize>| {
            island.iter().any(|other| leads_to(id, *other) || leads_to(*other, id))
        };
        let mut merged: Vec<usize> = islands.extract_if(.., is_linked).flatten().collect();
        merged.push(id);
        islands.push(merged);
    }
    islands
}
