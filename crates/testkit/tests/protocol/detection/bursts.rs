//! Sudden bursts on links that nobody has measured.

use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::Node;
use grapevine_cluster::sim::{Link, Sim};
use grapevine_testkit::nodes::{addr, at, cluster, is_whole, live_peers, round_trip, start_all};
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
            writer.shared().set(&key, &value).unwrap();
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
/// number of members, and the bytes per second that they share. Panics if a failure lasts.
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
        assert!(sim.run_until(secs(60), || is_whole(&nodes)), "seed {seed}");
        nodes.iter().any(|node| node.stats().failures > 0)
    };
    (1..=seeds).filter(has_failure).collect()
}

#[test]
fn burst_into_a_long_queue_convicts_nobody() {
    assert_eq!(seeds_with_failures(sized(4, 200), [(1, 32_000), (1, 128_000)]), [0; 0]);
}

/// Each path begins with a window of its own, and together they fill the queue.
#[test]
#[ignore = "slow"]
fn burst_between_a_slow_member_and_many_others_rarely_convicts_anyone() {
    for (writers, keys) in [(0..12, 150), (12..13, 1_000)] {
        let has_failure = |seed: &u64| {
            let sim = unchecked_sim(*seed);
            let link = Link::UNLIMITED
                .with_bytes_per_second(32_000)
                .with_queue(secs(3))
                .with_delay(ms(20));
            sim.set_links(addr(12).into(), link, link);
            let nodes =
                start_all(&sim, 13, |it| at(it).seed(addr(0)).zone(format!("zone-{}", it / 2)));
            sim.run_for(secs(25));
            for writer in &nodes[writers.clone()] {
                for key in 0..keys {
                    writer.set(&key.to_string(), "x".repeat(200)).unwrap();
                }
            }
            sim.run_for(secs(15));
            nodes.iter().any(|node| node.stats().failures > 0)
        };
        let failed = (1..=20).filter(has_failure).count();
        println!("{failed} of 20 runs had a failure with the writers {writers:?}");
        assert!(failed <= 3);
    }
}

/// Other members can fill such a link before a node has seen much of the burst, so tier 3 allows
/// for brief failures.
#[test]
fn burst_on_a_tiny_or_shared_link_convicts_nobody_for_long() {
    let runs = sized(8, 300);
    let sites = [(1, 8_000), (1, 16_000), (2, 16_000), (2, 64_000), (4, 32_000), (4, 128_000)];
    let failed = seeds_with_failures(runs, sites);
    println!("{} of {runs} runs had a failure", failed.len());
}

#[test]
fn burst_on_fast_links_does_not_delay_detection() {
    for distance in [ms(1), ms(30), ms(80)] {
        let sim = unchecked_sim(1);
        sim.set_faults(round_trip(distance));
        let mut nodes = cluster(&sim, 6);
        sim.run_for(secs(30));
        write_burst(&nodes, &mut seeded_rng(1));
        sim.run_for(ms(100));
        let time = detection_time(&sim, &mut nodes, 3);
        assert!(time < secs(3), "{time:?} at {distance:?}");
    }
}

#[test]
fn slow_member_does_not_delay_detection_on_the_lan() {
    // The longest pause outlasts all measurements.
    for (seed, delay, pause) in [(1, 25, 40), (2, 300, 40), (3, 300, 330)] {
        let sim = unchecked_sim(seed);
        let link =
            Link::UNLIMITED.with_bytes_per_second(32_000).with_queue(secs(2)).with_delay(ms(delay));
        let mut nodes =
            Deployment { on_lan: 8, in_site: 1, has_zones: false, uplink: link, downlink: link }
                .start(&sim);
        sim.run_for(secs(pause));
        write_burst(&nodes, &mut seeded_rng(seed));
        sim.run_for(ms(500));
        let crashed = nodes.remove(3);
        crashed.stop();
        let knows = |node: &Node| !live_peers(node).contains(&crashed.addr());
        assert!(sim.run_until(ms(2_600), || nodes[..7].iter().all(knows)), "seed {seed}");
    }
}

#[test]
fn another_programs_upload_does_not_make_a_lone_remote_member_fail() {
    let sim = unchecked_sim(1);
    let link = Link::UNLIMITED.with_delay(ms(15));
    sim.set_links(addr(5).into(), link, link);
    let nodes = cluster(&sim, 6);
    sim.run_for(secs(30));
    sim.set_links(addr(5).into(), link.with_delay(ms(1_500)), link);
    sim.run_for(secs(5));
    assert!(nodes.iter().all(|node| node.stats().failures == 0));
}
