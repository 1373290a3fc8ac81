//! Sudden bursts on links that nobody has measured, and that are slower than in the random runs.

use std::time::Duration;

use fastrand::Rng;
use grapevine::sim::{Link, Sim};
use grapevine::{Node, SharedKeys};
use grapevine_testkit::nodes::{addr, at, cluster, is_whole, live_peers, round_trip};
use grapevine_testkit::{ms, secs, seeded_rng, sized, unchecked_sim};

/// A LAN, and a site behind one slow link. The site's members come last.
struct Deployment {
    on_lan: u8,
    in_site: u8,
    has_zones: bool,
    uplink: Link,
    downlink: Link,
}

impl Deployment {
    fn random(in_site: u8, rate: u64, rng: &mut Rng) -> Self {
        let link = Link::UNLIMITED.with_delay(ms(rng.u64(10..80))).with_queue(secs(2));
        Deployment {
            on_lan: rng.u8(2..=sized(10, 24)),
            in_site,
            has_zones: rng.bool(),
            uplink: link.with_bytes_per_second(rate),
            downlink: link.with_bytes_per_second(rate * pick(rng, [1, 1, 8])),
        }
    }

    fn start(&self, sim: &Sim) -> Vec<Node> {
        let gateway = addr(200).into();
        sim.set_links(gateway, self.uplink, self.downlink);
        let start = |number| {
            let is_in_site = number >= self.on_lan;
            if is_in_site {
                sim.engine().share_links(addr(number).into(), gateway);
            }
            let mut builder = at(number).seed(addr(0));
            if self.has_zones {
                builder = builder.zone(if is_in_site { "site" } else { "lan" });
            }
            sim.run_for(ms(150));
            sim.start(builder).unwrap()
        };
        let nodes: Vec<Node> = (0..self.on_lan + self.in_site).map(start).collect();
        assert!(sim.run_until(secs(30), || is_whole(&nodes)));
        nodes
    }
}

fn pick<T: Copy, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    choices[rng.usize(..N)]
}

/// Writes about 100 kB on the first member, on the last, or spread over all.
fn write_burst(nodes: &[Node], rng: &mut Rng) {
    let writers = pick(rng, [&nodes[..1], &nodes[nodes.len() - 1..], nodes]);
    let is_shared = rng.bool();
    let value = "x".repeat(pick(rng, [200, 500, 5_000]));
    for writer in writers.iter().cycle().take(100_000 / value.len()) {
        let key = rng.u32(..).to_string();
        if is_shared {
            SharedKeys::new(writer).unwrap().set(&key, &value).unwrap();
        } else {
            writer.set(&key, &value).unwrap();
        }
    }
}

/// Crashes a member, and returns the time until all others know.
fn detection_time(sim: &Sim, nodes: &mut Vec<Node>, index: usize) -> Duration {
    nodes.remove(index).stop();
    let crashed = sim.elapsed();
    assert!(sim.run_until(secs(20), || nodes.iter().all(|it| live_peers(it).len() < nodes.len())));
    sim.elapsed() - crashed
}

/// Runs random bursts, and returns the seeds that have caused a failure. Each of the `sites` is a
/// number of members, and the bytes per second that they share.
fn seeds_with_failures<const N: usize>(seeds: u64, sites: [(u8, u64); N]) -> Vec<u64> {
    let has_failure = |seed: &u64| {
        let sim = unchecked_sim(*seed);
        let rng = &mut seeded_rng(*seed);
        let (in_site, rate) = pick(rng, sites);
        let nodes = Deployment::random(in_site, rate, rng).start(&sim);
        for _ in 0..sized(1, 2) {
            // The longest pause outlasts all measurements.
            sim.run_for(secs(pick(rng, [10, 40, sized(40, 400)])) + ms(rng.u64(..1_000)));
            write_burst(&nodes, rng);
            sim.run_for(secs(sized(10, 30)));
        }
        nodes.iter().any(|node| node.stats().failures > 0)
    };
    (1..=seeds).filter(has_failure).collect()
}

#[test]
fn burst_into_a_long_queue_convicts_nobody() {
    assert_eq!(seeds_with_failures(sized(4, 200), [(1, 16_000), (1, 32_000)]), [0; 0]);
}

/// Other members can fill such a link before a node has seen much of the burst.
#[test]
fn burst_on_a_tiny_or_shared_link_rarely_convicts_anyone() {
    let runs = sized(8, 300);
    let sites = [(1, 8_000), (1, 8_000), (2, 16_000), (2, 64_000), (4, 32_000), (4, 128_000)];
    let failed = seeds_with_failures(runs, sites);
    println!("{} of {runs} runs had a failure", failed.len());
    assert!(failed.len() as u64 * 25 <= runs, "{failed:?}");
}

#[test]
fn burst_delays_detection_only_briefly_and_only_between_remote_members() {
    for (distance, pause, limit) in [(1, 0, 3), (30, 0, 5), (30, 8, 3)] {
        let sim = unchecked_sim(1);
        sim.set_faults(round_trip(ms(distance)));
        let mut nodes = cluster(&sim, 6);
        sim.run_for(secs(30));
        write_burst(&nodes, &mut seeded_rng(1));
        sim.run_for(secs(pause) + ms(100));
        let time = detection_time(&sim, &mut nodes, 3);
        assert!(time < secs(limit), "{time:?} at {distance} ms, {pause} s after the burst");
    }
}
