//! Live members that can only hear each other through a third one. `false_alarms` has the faults
//! that must not look like this.

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{MemberFilter, Node, PeerAddr};
use grapevine_testkit::nodes::{MINUTE, cluster, each_seed, is_whole};
use grapevine_testkit::secs;

#[test]
fn both_ends_report_a_blocked_path_once_and_then_its_repair() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        sim.engine().record();
        sim.cut(&[nodes[1].addr()], &[nodes[2].addr()]);
        sim.run_for(secs(20));
        for _ in 0..100 {
            assert_eq!(nodes.iter().map(indirect).collect::<Vec<_>>(), ["", "m2", "m1"]);
            sim.run_for(secs(3));
        }
        assert!(is_whole(&nodes));
        assert_eq!(nodes[1].member("m2").unwrap().path, None);
        assert!(nodes[1].metrics().contains("\ngrapevine_indirect_peers 1\n"));

        sim.heal();
        sim.run_for(secs(2));
        assert!(nodes.iter().all(|node| indirect(node).is_empty()));
        assert!(nodes[1].metrics().contains("\ngrapevine_indirect_peers 0\n"));
        for name in ["m1", "m2"] {
            let warning = format!("WARN grapevine::paths: no datagram has arrived from {name} (");
            assert_eq!(count(sim, &warning), 1);
            assert_eq!(count(sim, &format!("INFO grapevine::paths: heard from {name} (")), 1);
        }
    });
}

#[test]
fn receiving_end_reports_a_path_that_is_blocked_in_one_direction() {
    each_seed(|sim| {
        let nodes = cluster(sim, 4);
        sim.cut_one_way(&[nodes[1].addr()], &[nodes[2].addr()]);
        sim.run_for(secs(20));
        assert_eq!(nodes.iter().map(indirect).collect::<Vec<_>>(), ["", "", "m1", ""]);
    });
}

#[test]
fn large_groups_with_one_bridge_blame_only_each_other() {
    each_seed(|sim| {
        let nodes = cluster(sim, 21);
        let peers: Vec<PeerAddr> = nodes.iter().map(Node::addr).collect();
        let (left, right) = peers[1..].split_at(10);
        sim.cut(left, right);
        assert!(sim.run_until(MINUTE, || nodes.iter().any(|node| !indirect(node).is_empty())));
        sim.run_for(secs(20));
        for node in &nodes {
            for member in node.members(MemberFilter::all()).iter().filter(|it| it.indirect) {
                let ends = [node.addr(), member.peer];
                assert!([left, right].iter().all(|side| ends.iter().any(|it| side.contains(it))));
            }
        }
    });
}

#[test]
fn member_that_crashes_is_no_longer_indirect() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        sim.cut(&[nodes[1].addr()], &[nodes[2].addr()]);
        assert!(sim.run_until(MINUTE, || indirect(&nodes[1]) == "m2"));
        nodes[2].stop();
        assert!(sim.run_until(secs(10), || indirect(&nodes[1]).is_empty()));
    });
}

/// The names of the members that a node lists as indirect.
fn indirect(node: &Node) -> String {
    let members = node.members(MemberFilter::all());
    members.iter().filter(|it| it.indirect).map(|it| it.name.to_string()).collect()
}

fn count(sim: &Sim, text: &str) -> usize {
    sim.engine().recorded().matches(text).count()
}
