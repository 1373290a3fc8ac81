//! Once its hosts are no longer busy, a cluster is as quick as it was before.

use std::time::Duration;

use grapevine_cluster::Node;
use grapevine_cluster::sim::{Faults, Link, Sim};
use grapevine_testkit::nodes::{cluster, round_trip};
use grapevine_testkit::{ms, secs, unchecked_sim};

#[test]
#[ignore = "slow"]
fn lan_is_as_quick_as_before() {
    assert_recovers(&Faults::NONE, 20);
}

#[test]
#[ignore = "slow"]
fn long_paths_are_as_quick_as_before() {
    assert_recovers(&round_trip(ms(40)), 20);
}

#[test]
#[ignore = "slow"]
fn lossy_lan_is_as_quick_as_before() {
    assert_recovers(&Faults::NONE.with_loss(0.1), 40);
}

#[test]
#[ignore = "slow"]
fn lossy_long_paths_are_as_quick_as_before() {
    assert_recovers(&round_trip(ms(40)).with_loss(0.1), 40);
}

/// Compares the medians, with a margin for the luck of the losses.
fn assert_recovers(faults: &Faults, seeds: u64) {
    let mut before = Vec::new();
    let mut after = Vec::new();
    for seed in 0..seeds {
        let sim = &unchecked_sim(seed);
        sim.set_faults(faults.clone().with_loss(0.0));
        let nodes = cluster(sim, 6);
        sim.set_faults(faults.clone());
        // The paths are measured before the spell. Only the first write after it finds them as the
        // spell has left them.
        before.extend(nodes.iter().map(|writer| time_to_spread(sim, &nodes, writer, "before")));
        be_busy(sim, &nodes);
        sim.run_for(secs(10));
        after.push(time_to_spread(sim, &nodes, &nodes[seed as usize % nodes.len()], "after"));
    }
    let [before, after] = [before, after].map(|mut times| {
        times.sort();
        times[times.len() / 2]
    });
    println!("{before:?} before, and {after:?} after");
    assert!(after <= before * 2);
}

/// Every member writes, and handles its datagrams up to 0.8 s late.
fn be_busy(sim: &Sim, nodes: &[Node]) {
    for node in nodes {
        sim.set_links(node.addr(), Link::UNLIMITED, Link::UNLIMITED.with_jitter(ms(800)));
    }
    for node in nodes {
        node.set("during", "x".repeat(2_000)).unwrap();
        sim.run_for(ms(500));
    }
    sim.run_for(secs(2));
    for node in nodes {
        sim.set_links(node.addr(), Link::UNLIMITED, Link::UNLIMITED);
    }
}

fn time_to_spread(sim: &Sim, nodes: &[Node], writer: &Node, key: &str) -> Duration {
    sim.run_for(secs(1));
    let began = sim.elapsed();
    writer.set(key, "x".repeat(30_000)).unwrap();
    let has_arrived = || nodes.iter().all(|node| node.value(writer.addr(), key).is_some());
    assert!(sim.run_until(secs(30), has_arrived));
    sim.elapsed() - began
}
