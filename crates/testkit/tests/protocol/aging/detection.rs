//! Earlier faults don't change how a cluster detects the next one, or how it recovers.

use std::time::Duration;

use grapevine_cluster::sim::{Faults, Link, Sim};
use grapevine_cluster::{Node, PeerAddr};
use grapevine_testkit::nodes::{addr, at, cluster, each_seed, is_whole, live_peers, start_all};
use grapevine_testkit::{checked_sim, ms, secs, unchecked_sim};

#[test]
fn pause_does_not_delay_a_later_crash_behind_a_broken_link() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        sim.pause(nodes[1].addr());
        sim.run_for(secs(20));
        sim.resume(nodes[1].addr());
        sim.run_for(secs(70));
        sim.cut(&[nodes[1].addr()], &[nodes[2].addr()]);
        sim.run_for(secs(30));
        nodes[2].stop();
        assert!(sim.run_until(secs(3), || is_whole(&nodes[..2])));
    });
}

#[test]
fn distant_member_stays_distant_while_a_neighbor_vouches_for_it() {
    each_seed(|sim| {
        let nodes = cluster_with_distant_member(sim, secs(1));
        sim.cut(&[nodes[1].addr()], &[nodes[2].addr()]);
        sim.run_for(secs(10));
        assert!(distance(&nodes[1], &nodes[2]) > Some(ms(500)));
    });
}

#[test]
fn lost_probes_do_not_make_a_member_behind_a_broken_link_distant() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        sim.cut(&[nodes[1].addr()], &[nodes[2].addr()]);
        sim.set_faults(Faults::NONE.with_loss(0.05));
        sim.run_for(secs(600));
        sim.set_faults(Faults::NONE);
        sim.run_for(secs(70));
        nodes[2].stop();
        assert!(sim.run_until(secs(3), || is_whole(&nodes[..2])));
    });
}

#[test]
fn quiet_cluster_keeps_its_distances_at_any_interval() {
    for interval in [secs(10), secs(350)] {
        let sim = &checked_sim(1);
        let nodes = cluster_with_distant_member(sim, interval);
        sim.run_for(interval * 200);
        assert!(distance(&nodes[1], &nodes[2]) > Some(ms(500)), "{interval:?}");
    }
}

/// Each side has one of the seed's addresses, so they only meet by contacting failed peers.
#[test]
#[ignore = "slow"]
fn dead_members_do_not_delay_the_end_of_a_partition() {
    const RUNS: u32 = 20;
    let mut total = Duration::ZERO;
    for seed in 0..RUNS {
        let sim = &unchecked_sim(seed.into());
        sim.set_hostname("seeds", [addr(0).ip(), addr(2).ip()]);
        let mut nodes = start_all(sim, 30, |number| at(number).seed("seeds:9000"));
        for node in nodes.split_off(5) {
            node.stop();
        }
        sim.run_for(secs(180));
        let peers: Vec<PeerAddr> = nodes.iter().map(Node::addr).collect();
        sim.cut(&peers[..2], &peers[2..]);
        sim.run_for(secs(40));
        assert_eq!(live_peers(&nodes[0]), [peers[1]]);
        sim.heal();
        let healed = sim.elapsed();
        assert!(sim.run_until(secs(60), || is_whole(&nodes)));
        total += sim.elapsed() - healed;
    }
    println!("{:?} on average", total / RUNS);
    assert!(total / RUNS < ms(1_500));
}

/// Starts three members, of which the last is a round trip of 600 ms away.
fn cluster_with_distant_member(sim: &Sim, interval: Duration) -> Vec<Node> {
    let link = Link::UNLIMITED.with_delay(ms(300));
    sim.set_links(addr(2).into(), link, link);
    let start = |number| sim.start(at(number).seed(addr(0)).interval(interval)).unwrap();
    let nodes = (0..3).map(start).collect();
    sim.run_for(interval * 20);
    nodes
}

fn distance(from: &Node, to: &Node) -> Option<Duration> {
    Some(from.member(to.addr())?.path?.min_rtt)
}
