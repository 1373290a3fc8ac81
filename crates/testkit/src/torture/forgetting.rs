//! A trial in which hosts come and go while the others delete more keys than they remember.
//!
//! Deleted keys may return then, so most rules of the other runs don't hold. What remains is that
//! no other key is lost, and that no host waits without a way out.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Purpose, Violation};
use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Builder, Config, Error, Node, PeerAddr};

use crate::checker::Rule;
use crate::nodes::{addr, is_whole};
use crate::torture::Outcome;
use crate::torture::coverage::{Coverage, Item, Operation};
use crate::torture::plan::pick;
use crate::{ms, secs, with};

/// How many deletions each member remembers.
const KEPT: usize = 32;
const STEPS: usize = 40;
const DAY_MS: i64 = 86_400_000;
/// How long a write, a join or a leave may take.
const TIMEOUT: Duration = secs(10);
/// Longer than a tombstone needs to spread, after which it can be forgotten.
const FORGETTING: Duration = secs(70);
/// How often the operator tries to merge the clusters in the end.
const ROUNDS: usize = 10;

struct Trial {
    sim: Sim,
    rng: Rng,
    hosts: Vec<Host>,
    /// The keys that were confirmed on a disk, and that nobody has deleted. Each is its own value.
    confirmed: BTreeSet<String>,
    keys_so_far: usize,
    coverage: Coverage,
    violations: Vec<Violation>,
}

struct Host {
    has_disk: bool,
    seeds: Vec<u8>,
    node: Option<Node>,
}

/// Runs the trial, and adds its results to the outcome of the run before it.
pub(super) fn add_trial(outcome: &mut Outcome, seed: u64) {
    let mut trial = Trial::new(seed);
    if !outcome.record.is_empty() {
        trial.sim.engine().record();
    }
    trial.play();
    // Hosts boot with clocks that were set back, which justifies their new generations.
    let new_generations = outcome.statistics.new_generations;
    outcome.add_trial(&trial.sim, &trial.coverage, &trial.violations);
    outcome.statistics.new_generations = new_generations;
}

impl Trial {
    fn new(seed: u64) -> Trial {
        let mut rng = Draws::new(seed, [u64::MAX, 31]).rng(Purpose::Plan);
        let has_two_clusters = rng.u8(..3) == 0;
        let mut hosts = Vec::new();
        for number in 0..rng.u8(3..=5) {
            let seeds = if has_two_clusters { vec![number % 2] } else { vec![0, 1] };
            hosts.push(Host { has_disk: number == 0 || rng.u8(..4) > 0, seeds, node: None });
        }
        Trial {
            sim: Sim::new(seed),
            rng,
            hosts,
            confirmed: BTreeSet::new(),
            keys_so_far: 0,
            coverage: Coverage::default(),
            violations: Vec::new(),
        }
    }

    fn play(&mut self) {
        self.boot_all();
        for _ in 0..STEPS {
            let host = self.rng.usize(..self.hosts.len());
            match self.rng.u8(..18) {
                0..=3 => self.write(host),
                4 => self.delete(host),
                5..=7 => self.run_jobs(host),
                8..=9 => self.stop(host),
                10..=11 => self.boot(host),
                12 => self.sim.isolate(address(host)),
                13 => self.sim.heal(),
                14 => self.decide(host),
                15..=16 => self.miss_deletions(host),
                _ => self.stop_all(),
            }
            self.sim.run_for(pick(&mut self.rng, [ms(3), ms(500), secs(5)]));
        }
        self.sim.heal();
        self.boot_all();
        if self.reunite() {
            self.check_keys();
        }
    }

    fn write(&mut self, host: usize) {
        let Some(node) = self.ready(host).filter(|_| self.hosts[host].has_disk) else { return };
        let key = self.new_key("flags");
        let written = node.shared().set(&key, &key);
        if written.and_then(|write| write.wait_replicated(TIMEOUT)).is_ok() {
            self.confirmed.insert(key);
        }
    }

    fn delete(&mut self, host: usize) {
        let Some(node) = self.ready(host) else { return };
        let Some(key) = self.rng.choice(&self.confirmed).cloned() else { return };
        if node.shared().delete(&key).is_ok() {
            self.confirmed.remove(&key);
        }
    }

    fn run_jobs(&mut self, host: usize) {
        let Some(node) = self.ready(host) else { return };
        for _ in 0..self.rng.usize(KEPT / 2..KEPT * 2) {
            let key = self.new_key("jobs");
            let _ = node.shared().set(&key, &key).and_then(|_| node.shared().delete(&key));
        }
        self.sim.run_for(pick(&mut self.rng, [secs(1), FORGETTING]));
    }

    fn stop(&mut self, host: usize) {
        let Some(node) = self.hosts[host].node.take() else { return };
        if self.rng.bool() {
            self.sim.cut_power(&node);
        } else {
            let _ = node.leave(TIMEOUT);
        }
    }

    /// Switches a host off, perhaps with the only copy of a key, while the next one deletes many.
    fn miss_deletions(&mut self, host: usize) {
        let other = (host + 1) % self.hosts.len();
        self.sim.heal();
        self.boot_all();
        self.write(host);
        let stops_all = self.rng.bool();
        for peer in (0..self.hosts.len()).filter(|peer| *peer != host && stops_all) {
            if let Some(node) = self.hosts[peer].node.take() {
                let _ = node.leave(TIMEOUT);
            }
        }
        self.write(host);
        self.stop(host);
        self.boot(other);
        self.sim.run_for(TIMEOUT);
        self.delete(other);
        for _ in 0..2 {
            self.run_jobs(other);
        }
        self.boot(host);
    }

    /// Switches all hosts off, for a moment or for weeks, and boots some of them again.
    fn stop_all(&mut self) {
        for host in 0..self.hosts.len() {
            self.stop(host);
        }
        self.sim.run_for(pick(&mut self.rng, [secs(4), secs(30 * 86_400)]));
        for host in 0..self.hosts.len() {
            if self.rng.bool() {
                self.boot(host);
            }
        }
    }

    fn boot(&mut self, host: usize) {
        let Host { has_disk, seeds, node: None } = &self.hosts[host] else { return };
        let config = with!(Config { kept_deletions: KEPT, ..Config::default() });
        let mut builder = Builder::from(config)
            .bind(address(host).socket_addr())
            .name(format!("m{host}"))
            .seeds(seeds.iter().map(|seed| addr(*seed)));
        if *has_disk {
            builder = builder.data_dir(host.to_string());
        }
        let clock_ms = pick(&mut self.rng, [0, 0, 0, 0, 20_000, -60 * DAY_MS, 60 * DAY_MS]);
        match self.sim.start_with_clock(builder, clock_ms) {
            Ok(node) => self.hosts[host].node = Some(node),
            Err(error) => self.check(Rule::WaitingHostsHaveAWayOut, host, Some(error.to_string())),
        }
    }

    fn boot_all(&mut self) {
        let mut hosts = Vec::from_iter(0..self.hosts.len());
        self.rng.shuffle(&mut hosts);
        for host in hosts {
            self.boot(host);
            self.sim.run_for(pick(&mut self.rng, [ms(3), secs(5)]));
        }
        self.sim.run_for(TIMEOUT);
    }

    /// Decides about the keys that a host withholds, like an operator who knows the truth.
    fn decide(&mut self, host: usize) {
        let Some(node) = self.hosts[host].node.clone() else { return };
        let shared = node.shared();
        let withheld = shared.withheld();
        let Some(first) = withheld.first() else { return };
        if node.health().is_ready() {
            let written = shared.edit(&first.key).if_absent().set("default").map(drop);
            let is_refused = matches!(written, Err(Error::Withheld { .. }));
            let problem = format!("it withholds {}, but `if_absent` gives {written:?}", first.key);
            self.check(Rule::WaitingHostsHaveAWayOut, host, (!is_refused).then_some(problem));
        }
        for entry in &withheld {
            let (operation, decided) = if self.confirmed.contains(&*entry.key) {
                (Operation::KeepWithheld, shared.keep_withheld(&entry.key))
            } else {
                (Operation::DropWithheld, shared.drop_withheld(&entry.key))
            };
            self.coverage.count(Item::Operation(operation));
            self.check(Rule::WaitingHostsHaveAWayOut, host, decided.err().map(|it| it.to_string()));
        }
    }

    /// Merges the hosts' clusters, and then answers their questions. Returns whether all are ready.
    fn reunite(&mut self) -> bool {
        let nodes = Vec::from_iter(self.hosts.iter().filter_map(|host| host.node.clone()));
        for _ in 0..ROUNDS {
            if let Some(second_seed) = self.ready(1) {
                let _ = second_seed.join([addr(0)], TIMEOUT);
            }
            if self.sim.run_until(3 * TIMEOUT, || is_whole(&nodes)) {
                self.check(Rule::WaitingHostsHaveAWayOut, 0, None);
                for host in 0..self.hosts.len() {
                    self.decide(host);
                }
                return true;
            }
        }
        let states = Vec::from_iter(nodes.iter().map(|node| node.wait_joined(Duration::ZERO)));
        let problem = format!("the hosts don't form a cluster: {states:?}");
        self.check(Rule::WaitingHostsHaveAWayOut, 0, Some(problem));
        false
    }

    fn check_keys(&mut self) {
        self.sim.run_for(FORGETTING);
        for host in 0..self.hosts.len() {
            let Some(node) = self.ready(host) else { continue };
            let is_lost = |key: &&String| node.shared().get(key).ok() != Some(Some((*key).clone()));
            let lost = self.confirmed.iter().find(is_lost).map(|key| format!("{key} is gone"));
            self.check(Rule::UndeletedKeysSurvive, host, lost);
        }
    }

    fn ready(&self, host: usize) -> Option<Node> {
        self.hosts[host].node.clone().filter(|node| node.health().is_participating())
    }

    fn new_key(&mut self, prefix: &str) -> String {
        self.keys_so_far += 1;
        format!("{prefix}/{}", self.keys_so_far)
    }

    fn check(&mut self, rule: Rule, host: usize, problem: Option<String>) {
        self.coverage.count(Item::Check(rule));
        if let Some(problem) = problem {
            let text = format!("in the trial of forgotten deletions, {problem}");
            let now = self.sim.engine().now();
            self.violations.push(Violation::new(rule.name(), now, Some(address(host)), text));
        }
    }
}

fn address(host: usize) -> PeerAddr {
    addr(host as u8).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_withhold_keys_and_lose_none() {
        let mut coverage = Coverage::default();
        for seed in 1..=crate::sized(100, 5_000) {
            let mut trial = Trial::new(seed);
            trial.play();
            assert_eq!(trial.violations, [], "seed {seed}");
            coverage.add(&trial.coverage);
        }
        println!("{coverage}");
        let missing = coverage.missing(&[]);
        assert!(!missing.iter().any(|item| item.contains("withheld")));
    }
}
