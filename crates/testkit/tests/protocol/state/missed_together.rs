//! Members that have missed the same change agree with each other, which proves nothing.

use grapevine_cluster::{DetectorConfig, Node};
use grapevine_testkit::nodes::{addr, at, start_all};
use grapevine_testkit::{ms, secs, sized, unchecked_sim, with};

#[test]
fn busy_cluster_repairs_a_change_that_half_of_it_has_missed() {
    // The partition outlasts the rumors, but nobody is reported as failed.
    let detector = with!(DetectorConfig { tolerance: 20.0, ..DetectorConfig::default() });
    for seed in 1..=sized(6, 100) {
        let sim = &unchecked_sim(seed);
        let nodes = start_all(sim, 8, |number| at(number).seed(addr(0)).detector(detector));
        let topic = nodes[7].topic("news").unwrap();
        let stay_busy_for = |seconds: u32| {
            for _ in 0..seconds * 10 {
                topic.publish(1).unwrap();
                sim.run_for(ms(100));
            }
        };
        stay_busy_for(5);
        let addrs: Vec<_> = nodes.iter().map(Node::addr).collect();
        sim.cut(&addrs[..4], &addrs[4..]);
        nodes[0].set("once", 1).unwrap();
        stay_busy_for(8);
        sim.heal();
        let healed = sim.elapsed();
        while nodes.iter().any(|node| node.value(addrs[0], "once").is_none()) {
            assert!(sim.elapsed() - healed < secs(60), "seed {seed}");
            stay_busy_for(1);
        }
    }
}
