//! The owners of a key, spread over zones.

use std::collections::BTreeSet;

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{MemberFilter, Node, PeerAddr};
use grapevine_testkit::nodes::{member, start_all};
use grapevine_testkit::{checked_sim, secs};

/// Members in the zones that the letters name. A dash stands for a member without a zone.
fn in_zones(sim: &Sim, zones: &str) -> Vec<Node> {
    start_all(sim, zones.len() as u8, |number| {
        let builder = member(&format!("m{number}"), number);
        match &zones[usize::from(number)..][..1] {
            "-" => builder,
            zone => builder.zone(zone),
        }
    })
}

/// The number of different zones among these members.
fn zones_of(node: &Node, members: &[PeerAddr]) -> usize {
    let zones = members.iter().map(|peer| node.member(*peer).unwrap().zone);
    zones.collect::<BTreeSet<_>>().len()
}

fn keys() -> impl Iterator<Item = String> {
    (0..200).map(|number| format!("key-{number}"))
}

#[test]
fn spread_owners_are_in_as_many_zones_as_possible() {
    for (zones, expected) in [("abcabcabc", 3), ("aaaaaaabc", 3), ("aaaaaaaab", 2), ("aaaa-", 2)] {
        let sim = checked_sim(1);
        let nodes = in_zones(&sim, zones);
        let node = &nodes[0];
        assert!(
            keys().any(|key| zones_of(node, &node.owners(key, 3, MemberFilter::alive())) == 1),
            "{zones}"
        );
        for key in keys() {
            let spread = node.spread_owners(&key, 3, MemberFilter::alive());
            assert_eq!(spread.len(), 3);
            assert_eq!(zones_of(node, &spread), expected, "{zones}");
            assert_eq!(spread[..1], node.owners(&key, 1, MemberFilter::alive()));
            assert_eq!(spread, nodes[4].spread_owners(&key, 3, MemberFilter::alive()));
            assert_eq!(spread, node.spread_owners(&key, usize::MAX, MemberFilter::alive())[..3]);
        }
    }
}

#[test]
fn spread_owners_are_the_usual_ones_without_zones() {
    let nodes = in_zones(&checked_sim(1), "-----");
    assert!(keys().all(|key| nodes[0].spread_owners(&key, 9, MemberFilter::alive())
        == nodes[0].owners(&key, 9, MemberFilter::alive())));
}

#[test]
fn member_that_restarts_in_another_zone_is_listed_there() {
    let sim = checked_sim(1);
    let nodes = in_zones(&sim, "aaaaab");
    nodes[1].stop();
    let moved = sim.start(member("m1", 1).zone("c").initial("cache", true)).unwrap();
    sim.run_for(secs(5));
    assert_eq!(nodes[0].member("m1").unwrap().zone.as_deref(), Some("c"));
    assert!(
        keys().all(|key| nodes[0]
            .spread_owners(key, 3, MemberFilter::alive())
            .contains(&moved.addr()))
    );
    assert_eq!(
        nodes[0].spread_owners("key", 3, MemberFilter::alive().with_key("cache")),
        [moved.addr()]
    );
}
