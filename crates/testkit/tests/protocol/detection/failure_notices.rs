//! Telling a member that it was reported as failed.

use grapevine_cluster::{EventFilter, EventKind, Node, PeerAddr, Subscription};
use grapevine_testkit::nodes::{cluster, each_seed};
use grapevine_testkit::{secs, unchecked_sim};

#[test]
fn member_is_told_during_and_after_a_one_way_cut() {
    // With two members, the reporter is isolated, so there is no record to refute.
    for size in [2, 5] {
        each_seed(|sim| {
            let nodes = cluster(sim, size);
            let events = notices(&nodes[0]);
            sim.run_for(secs(30));
            assert_eq!(events.try_iter().count(), 0);
            sim.cut_one_way(&addresses(&nodes[..1]), &addresses(&nodes[1..]));
            sim.run_for(secs(6));
            assert!((1..=2).contains(&events.try_iter().count()));
            sim.heal();
            sim.run_for(secs(10));
            assert!((1..=2).contains(&events.try_iter().count()));
            sim.run_for(secs(60));
            assert_eq!(events.try_iter().count(), 0);
        });
    }
}

#[test]
fn partition_causes_a_few_events_rather_than_one_for_each_peer() {
    let sim = &unchecked_sim(1);
    let nodes = cluster(sim, 40);
    let events: Vec<_> = nodes.iter().map(notices).collect();
    sim.cut(&addresses(&nodes[..20]), &addresses(&nodes[20..]));
    sim.run_for(secs(30));
    sim.heal();
    sim.run_for(secs(30));
    let counts: Vec<_> = events.iter().map(|events| events.try_iter().count()).collect();
    assert!(counts.iter().all(|count| (1..=4).contains(count)), "{counts:?}");
}

fn notices(node: &Node) -> Subscription {
    node.subscribe(EventFilter::all().kinds([EventKind::ReportedFailed]))
}

fn addresses(nodes: &[Node]) -> Vec<PeerAddr> {
    nodes.iter().map(Node::addr).collect()
}
