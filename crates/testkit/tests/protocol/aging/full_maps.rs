//! Maps and tables that have grown to their limits.

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Error, Limits, Node, Refusal, SetOptions};
use grapevine_testkit::nodes::{addr, at, round_trip, start_all};
use grapevine_testkit::{checked_sim, ms, secs, unchecked_sim, with};

/// Messages expire a little later in a copy, while the owner is already using their room.
#[test]
#[ignore = "slow"]
fn copies_accept_the_keys_of_a_publisher_with_many_tombstones() {
    let few_keys = with!(Limits { keys: 40, ..Limits::default() });
    let few_bytes = with!(Limits { map_bytes: 10_000, ..Limits::default() });
    for limits in [few_keys, few_bytes] {
        let sim = &unchecked_sim(1);
        sim.set_faults(round_trip(ms(600)));
        let nodes = start_all(sim, 2, |number| at(number).seed(addr(0)).limits(limits));
        let topic = nodes[0].topic("events").unwrap();
        for session in 0..3_000 {
            if session % 37 == 0 {
                topic.publish("hello").unwrap();
            }
            let key = format!("session/{session}");
            nodes[0].set(&key, "open").unwrap();
            nodes[0].delete(&key).unwrap();
            sim.run_for(ms(190));
        }
        assert_eq!(nodes[1].stats().refused.get(Refusal::MapFull), 0, "{limits:?}");
    }
}

#[test]
fn full_table_of_leases_fits_on_every_member() {
    let sim = &checked_sim(1);
    sim.set_faults(round_trip(ms(50)));
    let limits = with!(Limits { total_bytes: 8_000, ..Limits::default() });
    let nodes = start_all(sim, 3, |number| at(number).seed(addr(0)).limits(limits));
    let mut was_full = false;
    for (lease, node) in nodes.iter().cycle().take(300).enumerate() {
        let options = SetOptions::new().ttl(secs(1));
        let result = node.shared().set_with(&lease.to_string(), 1, options);
        was_full |= matches!(result, Err(Error::SharedKeysFull { .. }));
        sim.run_for(ms(10));
    }
    assert!(was_full);
    assert!(nodes.iter().all(|node| node.stats().refused.get(Refusal::MemoryFull) == 0));
}

/// The owner keeps writing, so the copy is never at the same version.
#[test]
fn skipped_entries_arrive_whenever_there_is_room_again() {
    let small_maps = with!(Limits { map_bytes: 5_000, ..Limits::default() });
    let little_memory = with!(Limits { total_bytes: 20_000, ..Limits::default() });
    for limits in [small_maps, little_memory] {
        let sim = &checked_sim(1);
        sim.set_faults(round_trip(ms(100)));
        let [owner, reader] = owner_and_reader(sim, limits);
        for round in 0..4 {
            let key = format!("service/{round}");
            fill(&owner, 600);
            owner.set(&key, "x".repeat(700)).unwrap();
            keep_writing(sim, &owner, 3);
            assert_eq!(reader.value(owner.addr(), &key), None);
            fill(&owner, 1);
            keep_writing(sim, &owner, 3);
            assert!(reader.value(owner.addr(), &key).is_some(), "round {round} with {limits:?}");
        }
    }
}

#[test]
fn map_that_stays_too_large_is_not_fetched_again_and_again() {
    let sim = &checked_sim(1);
    let limits = with!(Limits { map_bytes: 5_000, ..Limits::default() });
    let [owner, reader] = owner_and_reader(sim, limits);
    fill(&owner, 600);
    sim.run_for(secs(20));
    let refused = reader.stats().refused.get(Refusal::MapFull);
    assert!(refused > 0);
    sim.run_for(secs(200));
    assert_eq!(reader.stats().refused.get(Refusal::MapFull), refused);
}

fn owner_and_reader(sim: &Sim, limits_of_reader: Limits) -> [Node; 2] {
    let builders = [at(0), at(1).seed(addr(0)).limits(limits_of_reader)];
    let nodes = builders.map(|builder| sim.start(builder).unwrap());
    nodes[1].wait_joined(secs(30)).unwrap();
    nodes
}

/// Gives 40 keys a value of this length.
fn fill(owner: &Node, len: usize) {
    for number in 0..40 {
        owner.set(&format!("bulk/{number}"), "x".repeat(len)).unwrap();
    }
}

fn keep_writing(sim: &Sim, owner: &Node, seconds: u32) {
    for step in 0..seconds * 25 {
        owner.set("load", step).unwrap();
        sim.run_for(ms(40));
    }
}
