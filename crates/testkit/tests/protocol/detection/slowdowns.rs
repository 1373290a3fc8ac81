//! A link that has been fast falls to 256 kbit/s, so that one datagram outlasts the timeout.

use fastrand::Rng;
use grapevine_cluster::Node;
use grapevine_cluster::sim::{Link, Sim};
use grapevine_testkit::nodes::{cluster, each_seed, live_peers, round_trip};
use grapevine_testkit::{ms, secs, seeded_rng, sized, unchecked_sim};

const SIZE: u64 = 49_000;
const SLOW: Link = Link::UNLIMITED.with_bytes_per_second(32_000).with_queue(secs(30));

fn write_large_value(node: &Node, rng: &mut Rng) {
    node.set("large", String::from_iter((0..SIZE).map(|_| rng.alphanumeric()))).unwrap();
}

/// Starts a cluster whose members have learned that their paths are fast.
fn warmed_up(sim: &Sim, size: u8, rng: &mut Rng) -> Vec<Node> {
    sim.set_faults(round_trip(ms(1)));
    let nodes = cluster(sim, size);
    for _ in 0..8 {
        write_large_value(&nodes[0], rng);
        sim.run_for(ms(rng.u64(300..500)));
    }
    nodes
}

#[test]
fn value_is_sent_about_once_and_nobody_fails() {
    for size in [2, 3, 5] {
        for seed in 1..=sized(6, 100) {
            let sim = unchecked_sim(seed);
            let rng = &mut seeded_rng(seed);
            let nodes = warmed_up(&sim, size, rng);
            let (writer, reader) = (&nodes[0], &nodes[1]);
            sim.set_links(reader.addr(), SLOW, SLOW);
            let before = reader.stats().bytes_received;
            write_large_value(writer, rng);
            sim.run_for(secs(10));

            let case = format!("{size} members, seed {seed}");
            assert_eq!(reader.value(writer.addr(), "large"), writer.value(writer.addr(), "large"));
            let received = reader.stats().bytes_received - before;
            assert!(received < 2 * SIZE, "{case}: {received} bytes");
            assert!(nodes.iter().all(|node| node.stats().failures == 0), "{case}");
        }
    }
}

#[test]
fn transfers_on_a_fast_network_do_not_delay_a_detection() {
    each_seed(|sim| {
        let rng = &mut seeded_rng(1);
        let nodes = warmed_up(sim, 3, rng);
        // Observers are more patient until they have had 50 heartbeats.
        sim.run_for(secs(60));
        let victim = nodes[2].addr();
        sim.engine().crash(victim);
        // The detector takes up to 2.28 s on a quiet network.
        for _ in 0..47 {
            write_large_value(&nodes[0], rng);
            sim.run_for(ms(50));
        }
        assert!(nodes[..2].iter().all(|node| live_peers(node).len() == 1));
    });
}

#[test]
fn slow_link_of_a_writer_does_not_delay_the_detection_of_another_member() {
    for seed in 1..=sized(6, 100) {
        let sim = unchecked_sim(seed);
        let rng = &mut seeded_rng(seed);
        let nodes = warmed_up(&sim, 4, rng);
        let victim = nodes[3].addr();
        sim.engine().crash(victim);
        sim.run_for(secs(1));
        sim.set_links(nodes[0].addr(), SLOW, Link::UNLIMITED);
        write_large_value(&nodes[0], rng);
        sim.run_for(ms(1_500));
        for node in &nodes[1..3] {
            assert!(!live_peers(node).contains(&victim), "seed {seed}");
        }
    }
}
