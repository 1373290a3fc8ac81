//! Clusters in which all members write.

use grapevine_cluster::internals::Engine;
use grapevine_cluster::{Config, PeerAddr};
use grapevine_testkit::world::{Verdict, check, secs};
use grapevine_testkit::{sized, unchecked_engine};

const MEMBERS: usize = 50;

/// As in `examples/discovery.rs`: a TTL of 3 s is renewed every second.
#[test]
#[ignore = "slow"]
fn renewed_entries_of_1100_bytes_stay_readable() {
    check(|seed| {
        let (mut sim, nodes) = cluster(seed, 0.05);
        write_for(&mut sim, &nodes, sized(8, 20), |sim, node, _| {
            sim.set_with_ttl(node, "service/web", &"x".repeat(1_100), secs(3.0)).unwrap();
        });
        let pairs = nodes.iter().flat_map(|at| nodes.iter().map(move |owner| (*at, *owner)));
        let missing =
            pairs.filter(|(at, owner)| sim.get(*at, *owner, "service/web").is_none()).count();
        let seen = format!("{missing} of {} copies are missing", MEMBERS * (MEMBERS - 1));
        Verdict { passed: missing == 0, seen }
    });
}

/// The changes of all members together are 1 kB/s.
#[test]
fn small_writes_of_all_members_cause_little_traffic() {
    check(|seed| {
        let (mut sim, nodes) = cluster(seed, 0.0);
        let seconds = sized(4, 10);
        sim.tap();
        write_for(&mut sim, &nodes, seconds, |sim, node, second| {
            sim.set(node, "load", &(second as f64)).unwrap();
        });
        let sent = sim.tapped();
        let bytes = sent.iter().map(|(.., bytes)| bytes.len()).sum::<usize>() / MEMBERS / seconds;
        let datagrams = sent.len() / MEMBERS / seconds;
        let seen = format!("{bytes} B/s and {datagrams} datagrams/s per member");
        Verdict { passed: bytes <= 10_000 && datagrams <= 100, seen }
    });
}

/// A settled cluster with this delay in each direction. It is too busy for the invariant checker.
fn cluster(seed: u64, delay: f64) -> (Engine, Vec<PeerAddr>) {
    let mut sim = unchecked_engine(seed);
    sim.faults().delay = secs(delay + 0.000_1)..secs(delay + 0.000_5);
    let nodes = sim.cluster(MEMBERS, Config::default()).unwrap();
    sim.run_for(secs(15.0)).unwrap();
    (sim, nodes)
}

/// Each member writes once a second, one after the other.
fn write_for(
    sim: &mut Engine,
    nodes: &[PeerAddr],
    seconds: usize,
    write: impl Fn(&mut Engine, PeerAddr, usize),
) {
    for second in 0..seconds {
        for node in nodes {
            write(sim, *node, second);
            sim.run_for(secs(1.0) / nodes.len() as u32).unwrap();
            sim.take_events(*node);
        }
    }
}
