//! What an operator sees of the paths to other members.

use grapevine_cluster::sim::Link;
use grapevine_cluster::{MemberFilter, Node, PathStats};
use grapevine_testkit::nodes::{MINUTE, addr, cluster};
use grapevine_testkit::{ms, secs, unchecked_sim};

fn path(node: &Node, number: u8) -> PathStats {
    node.member(addr(number)).unwrap().path.unwrap()
}

#[test]
fn only_the_path_to_a_slow_member_is_congested_and_only_under_load() {
    for writer in [0, 2] {
        let sim = unchecked_sim(1);
        let modem = Link::UNLIMITED.with_bytes_per_second(32_000).with_delay(ms(20));
        sim.set_links(addr(2).into(), modem, modem);
        let nodes = cluster(&sim, 3);
        sim.run_for(secs(10));
        let idle = path(&nodes[0], 2);
        assert!((ms(40)..ms(80)).contains(&idle.min_rtt) && !idle.congested, "{idle:?}");

        let mut congested = 0;
        for round in 0..200 {
            for key in 0..20 {
                nodes[writer].set(&format!("{round}/{key}"), "x".repeat(200)).unwrap();
            }
            sim.run_for(ms(100));
            assert!(!path(&nodes[0], 1).congested);
            if nodes[0].metrics().contains("grapevine_congested_paths 1\n") {
                congested += 1;
            }
        }
        assert!(congested > 180, "in {congested} of 200 rounds with writer {writer}");
        sim.run_for(2 * MINUTE);
        assert!(!path(&nodes[0], 2).congested);
        nodes[2].stop();
        sim.run_for(secs(10));
        assert_eq!(nodes[0].member(addr(2)).unwrap().path, None);
    }
}

#[test]
fn measurements_age_in_a_quiet_cluster_until_the_paths_are_unmeasured() {
    let sim = unchecked_sim(1);
    let nodes = cluster(&sim, 2);
    sim.run_for(2 * MINUTE);
    assert!(path(&nodes[0], 1).age > MINUTE);
    assert!(nodes[0].metrics().contains("grapevine_max_rtt_seconds 0\n"));
    sim.run_for(4 * MINUTE);
    assert!(nodes[0].members(MemberFilter::all()).iter().all(|member| member.path.is_none()));
}
