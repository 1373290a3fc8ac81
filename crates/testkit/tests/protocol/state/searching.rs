//! Which members and entries each kind of read returns.

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{MemberFilter, MemberState, Node, Value};
use grapevine_testkit::nodes::{member, start_all};
use grapevine_testkit::{checked_sim, secs};

/// Starts `m0` and `m2` in the zone `even`, and `m1` and `m3` in `odd`. `m3` has failed.
fn cluster_with_a_failed_member(sim: &Sim) -> Vec<Node> {
    let nodes = start_all(sim, 4, |number| {
        let zone = if number % 2 == 0 { "even" } else { "odd" };
        member(&format!("m{number}"), number).zone(zone).initial("shard/1", number)
    });
    nodes[1].set("shard/10", "1").unwrap();
    nodes[3].stop();
    sim.run_for(secs(10));
    nodes
}

#[test]
fn filters_combine_state_zone_and_entries() {
    let nodes = cluster_with_a_failed_member(&checked_sim(1));
    let names = |filter: MemberFilter| -> Vec<String> {
        nodes[2].members(&filter).iter().map(|member| member.name.to_string()).collect()
    };
    assert_eq!(names(MemberFilter::all()), ["m2", "m0", "m1", "m3"]);
    assert_eq!(names(MemberFilter::alive().without_self()), ["m0", "m1"]);
    assert_eq!(names(MemberFilter::in_state(MemberState::Failed)), ["m3"]);
    assert_eq!(names(MemberFilter::all().in_zone("odd")), ["m1", "m3"]);
    assert_eq!(names(MemberFilter::all().in_zone("odd").with_key("shard/10")), ["m1"]);
    assert_eq!(names(MemberFilter::all().with_value("shard/1", 3_i64)), ["m3"]);
    assert!(names(MemberFilter::all().with_value("shard/10", 1)).is_empty());
    assert_eq!(names(MemberFilter::all().with_text("shard/10", "1", None)), ["m1"]);
    assert_eq!(names(MemberFilter::all().with_text("shard/1", "1", None)), ["m1"]);
}

#[test]
fn failed_member_can_be_read_by_name_but_is_not_found() {
    let nodes = cluster_with_a_failed_member(&checked_sim(1));
    let node = &nodes[0];
    assert!(node.value("m3", "shard/1").is_some());
    let found: Vec<_> = node.find_key("shard/1").into_iter().map(|entry| entry.name).collect();
    assert_eq!(found, ["m0", "m1", "m2"]);
    assert_eq!(node.owners("job", 9, MemberFilter::all()).len(), 3);

    let members = node.members_with_entries(MemberFilter::all(), "shard/");
    let shards: Vec<usize> = members.iter().map(|(_, entries)| entries.len()).collect();
    assert_eq!(shards, [1, 2, 1, 1]);
}

#[test]
fn encoded_value_is_stored_byte_for_byte() {
    let node = checked_sim(1).start(member("m0", 0)).unwrap();
    let binary = Value::from_msgpack([0xc4, 2, 0, 255]);
    node.set("binary", binary.clone()).unwrap();
    assert_eq!(node.value("m0", "binary"), Some(binary));
}
