//! The usage counter, on five members.

#[allow(dead_code)]
#[path = "../../../../../examples/usage.rs"]
mod example;

use std::ops::Range;
use std::time::Duration;

use example::{TICK, Usage};
use grapevine_cluster::Node;
use grapevine_cluster::sim::Sim;
use grapevine_testkit::nodes::at;
use grapevine_testkit::{ms, secs, seeded_rng, sized, unchecked_sim};

const REQUESTS_PER_TICK: u64 = 10;
const HOUR: u64 = 3_600;

struct Cluster {
    sim: Sim,
    rng: fastrand::Rng,
    limit: u64,
    window_secs: u64,
    members: Vec<(Node, Usage)>,
    started: u8,
    clients: Range<u32>,
    allowed: u64,
}

impl Cluster {
    /// Adds a member with a new name and address.
    fn start(&mut self) {
        let seeds = self.members.iter().map(|(node, _)| node.addr());
        let node = self.sim.start(at(self.started).seeds(seeds)).unwrap();
        let usage = Usage::new(&node, self.limit, self.window_secs, self.sim.elapsed()).unwrap();
        self.started += 1;
        self.members.push((node, usage));
    }

    fn replace_oldest(&mut self) {
        let (node, mut usage) = self.members.remove(0);
        usage.tick(self.sim.elapsed()).unwrap();
        node.leave(secs(10)).unwrap();
        self.start();
    }

    fn run_for(&mut self, time: Duration, requests: u64) {
        for _ in 0..time.as_millis() / TICK.as_millis() {
            for (_, usage) in &mut self.members {
                usage.tick(self.sim.elapsed()).unwrap();
                for _ in 0..requests {
                    if usage.allow(&self.rng.u32(self.clients.clone()).to_string()) {
                        self.allowed += 1;
                    }
                }
            }
            self.sim.run_for(TICK);
        }
    }

    /// Lets the members agree, and returns how many requests they don't know of.
    fn lost(&mut self) -> u64 {
        self.run_for(secs(5), 0);
        let total =
            |usage: &Usage| self.clients.clone().map(|it| usage.used(&it.to_string())).sum();
        let totals: Vec<u64> = self.members.iter().map(|(_, usage)| total(usage)).collect();
        assert!(totals.iter().all(|total| *total == totals[0]), "{totals:?}");
        self.allowed - totals[0]
    }
}

fn each_cluster(limit: u64, window_secs: u64, scenario: impl Fn(&mut Cluster)) {
    for seed in 1..=sized(1, 50) {
        println!("seed {seed}");
        let mut cluster = Cluster {
            sim: unchecked_sim(seed),
            rng: seeded_rng(seed),
            limit,
            window_secs,
            members: Vec::new(),
            started: 0,
            clients: 0..sized(200, 2_000),
            allowed: 0,
        };
        for _ in 0..5 {
            cluster.start();
        }
        scenario(&mut cluster);
    }
}

#[test]
fn rolling_restart_and_partition_lose_no_count() {
    each_cluster(u64::MAX, HOUR, |cluster| {
        for _ in 0..5 {
            cluster.run_for(secs(3), REQUESTS_PER_TICK);
            cluster.replace_oldest();
        }
        assert_eq!(cluster.lost(), 0);
        cluster.sim.isolate(cluster.members[0].0.addr());
        cluster.run_for(secs(10), REQUESTS_PER_TICK);
        cluster.sim.heal();
        cluster.run_for(secs(5), 0);
        assert_eq!(cluster.lost(), 0);
    });
}

#[test]
fn crash_loses_at_most_its_last_second() {
    each_cluster(u64::MAX, HOUR, |cluster| {
        let time = ms(cluster.rng.u64(5_000..20_000));
        cluster.run_for(time, REQUESTS_PER_TICK);
        cluster.members.remove(0).0.stop();
        let lost = cluster.lost();
        assert!(lost <= 4 * REQUESTS_PER_TICK, "{lost}");
    });
}

#[test]
fn limit_holds_across_the_members_until_the_next_window() {
    each_cluster(100, 60, |cluster| {
        cluster.clients = 0..1;
        for time in [50, 60] {
            cluster.allowed = 0;
            cluster.run_for(secs(time), 1);
            // The client sends 20 requests a second.
            assert!((100..=125).contains(&cluster.allowed), "{}", cluster.allowed);
        }
    });
}

#[test]
fn keys_stay_bounded_as_members_and_clients_come_and_go() {
    each_cluster(u64::MAX, 10, |cluster| {
        let keys = |it: &Cluster| it.members[0].0.shared().list("").unwrap().len();
        for round in 0..10 {
            cluster.clients = round * 32..(round + 1) * 32;
            cluster.run_for(secs(10), 2);
            cluster.replace_oldest();
            // Two windows, each with six writers and two pages.
            assert!((5..=24).contains(&keys(cluster)), "{}", keys(cluster));
        }
        cluster.run_for(secs(21), 0);
        assert_eq!(keys(cluster), 0);
    });
}
