//! A large value takes a time that fits the links as they are now.

use std::time::Duration;

use grapevine_cluster::Node;
use grapevine_cluster::sim::{Link, Sim};
use grapevine_testkit::nodes::cluster;
use grapevine_testkit::{ms, secs, unchecked_sim};

#[test]
#[ignore = "slow"]
fn link_that_was_slow_is_used_at_full_speed() {
    for seed in 0..6 {
        let sim = &unchecked_sim(seed);
        let nodes = cluster(sim, 12);
        let writer = &nodes[1];
        let slow = Link::UNLIMITED.with_bytes_per_second(32_000).with_delay(ms(300));
        sim.set_links(writer.addr(), slow.with_queue(secs(1)), slow.with_queue(secs(1)));
        for (second, node) in nodes.iter().cycle().take(60).enumerate() {
            node.set("work", format!("{second:20000}")).unwrap();
            sim.run_for(secs(1));
        }
        sim.set_links(writer.addr(), Link::UNLIMITED, Link::UNLIMITED);
        // In every other run, small changes keep the paths in use.
        for step in 0..18 {
            writer.set("load", step * (seed % 2)).unwrap();
            sim.run_for(secs(10));
        }
        let time = time_to_spread(sim, &nodes, writer, 60_000);
        assert!(time < ms(50), "{time:?} with seed {seed}");
    }
}

/// One copy takes 0.4 s.
#[test]
#[ignore = "slow"]
fn members_wait_for_one_copy_from_a_slow_owner() {
    let sim = &unchecked_sim(1);
    let nodes = cluster(sim, 20);
    let writer = &nodes[19];
    let link = Link::UNLIMITED.with_bytes_per_second(125_000).with_delay(ms(20));
    sim.set_links(writer.addr(), link.with_queue(ms(300)), link.with_queue(ms(300)));
    let mut times = [(); 9].map(|()| {
        sim.run_for(secs(20));
        time_to_spread(sim, &nodes, writer, 50_000)
    });
    times.sort();
    assert!(times[4] < ms(1_500), "{times:?}");
}

#[test]
fn member_that_cannot_get_a_value_keeps_nobody_waiting_for_it() {
    for seed in 0..12 {
        let sim = &unchecked_sim(seed);
        let nodes = cluster(sim, 3);
        let owner = nodes[0].addr();
        let link = Link::UNLIMITED.with_bytes_per_second(125_000).with_delay(ms(20));
        sim.set_links(owner, link.with_queue(ms(300)), link.with_queue(ms(300)));
        sim.run_for(secs(20));
        nodes[0].set("report", "x".repeat(50_000)).unwrap();
        sim.run_for(ms(250));
        let mut readers = [&nodes[1], &nodes[2]];
        readers.sort_by_key(|reader| reader.stats().bytes_received);
        let [waiting, fetching] = readers;
        sim.cut(&[owner], &[fetching.addr()]);
        assert!(sim.run_until(secs(4), || waiting.value(owner, "report").is_some()), "seed {seed}");
    }
}

fn time_to_spread(sim: &Sim, nodes: &[Node], writer: &Node, bytes: usize) -> Duration {
    let began = sim.elapsed();
    let key = format!("report/{began:?}");
    writer.set(&key, "x".repeat(bytes)).unwrap();
    let has_it = |node: &Node| node.value(writer.addr(), &key).is_some();
    assert!(sim.run_until(secs(60), || nodes.iter().all(has_it)));
    sim.elapsed() - began
}
