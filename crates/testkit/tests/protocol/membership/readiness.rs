//! The `Ready` event, and members that were joined by hand.

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Event, EventFilter, EventKind, Node};
use grapevine_testkit::nodes::{addr, at, cluster, each_seed, live_peers, start_all};
use grapevine_testkit::{checked_sim, secs};

#[test]
fn every_subscription_gets_ready_exactly_once() {
    each_seed(|sim| {
        let builders = [at(0).seed(addr(0)), at(1).seed(addr(0)), Node::builder()];
        let nodes = builders.map(|builder| sim.start(builder).unwrap());
        let mut subscriptions = Vec::new();
        for _ in ["before", "after"] {
            for filter in [EventFilter::all(), EventFilter::all().with_current_state()] {
                subscriptions.extend(nodes.iter().map(|node| node.subscribe(filter.clone())));
            }
            sim.run_for(secs(10));
        }
        for events in subscriptions {
            assert_eq!(events.try_iter().filter(|event| *event == Event::Ready).count(), 1);
        }
    });
}

#[test]
fn member_that_was_joined_by_hand_finds_its_cluster_after_a_restart() {
    let leave = |node: &Node| node.leave(secs(5)).unwrap();
    // Only the first contact is a seed.
    for contact in [0, 1] {
        for end in [Node::stop, leave] {
            each_seed(|sim| {
                let guest = outlive_cluster(sim, contact, end);
                let _restarted = [0, 1].map(|it| sim.start(at(it).seed(addr(0))).unwrap());
                assert!(sim.run_until(secs(10), || live_peers(&guest).len() == 2));
            });
        }
    }
}

#[test]
fn member_that_was_joined_by_hand_ignores_another_cluster_at_the_same_addresses() {
    each_seed(|sim| {
        let guest = outlive_cluster(sim, 1, Node::stop);
        // Its seed is the very address that the member has joined through.
        let _other = start_all(sim, 2, |it| at(it).seed(addr(1)));
        sim.run_for(secs(120));
        assert_eq!(live_peers(&guest), []);
    });
}

#[test]
fn member_that_was_joined_by_hand_survives_its_own_restart_too() {
    for has_disk in [false, true] {
        each_seed(|sim| {
            let start_seed = || sim.start(at(0).cluster("shop").seed(addr(0))).unwrap();
            let start_guest = || {
                let builder = at(1).cluster("shop");
                sim.start(if has_disk { builder.data_dir("guest") } else { builder }).unwrap()
            };
            let seed = start_seed();
            let mut guest = start_guest();
            guest.join([addr(0)], secs(10)).unwrap();
            sim.run_for(secs(5));
            guest.leave(secs(5)).unwrap();
            if has_disk {
                seed.stop();
            }
            guest = start_guest();
            sim.run_for(secs(5));
            seed.stop();
            sim.run_for(secs(20));
            let _seed = start_seed();
            assert!(sim.run_until(secs(10), || live_peers(&guest).len() == 1));
        });
    }
}

fn outlive_cluster(sim: &Sim, contact: u8, end: fn(&Node)) -> Node {
    let nodes = cluster(sim, 2);
    let guest = sim.start(Node::builder()).unwrap();
    guest.join([addr(contact)], secs(5)).unwrap();
    sim.run_for(secs(10));
    for node in &nodes {
        end(node);
    }
    sim.run_for(secs(20));
    guest
}

#[test]
fn no_older_update_follows_a_replay_of_the_state() {
    let sim = checked_sim(1);
    let reader = sim.start(at(0)).unwrap();
    let events = reader.subscribe(EventFilter::all().with_current_state());
    let owner = sim.start(at(1).seed(addr(0)).initial("k", 0)).unwrap();
    sim.run_for(secs(10));
    let read_after_writing = |values: [u8; 3]| -> Vec<u8> {
        for value in values {
            owner.set("k", value).unwrap();
            sim.run_for(secs(1));
        }
        let value_of = |event| match event {
            Event::Update { value, .. } => value.decode().ok(),
            _ => None,
        };
        events.try_iter().filter_map(value_of).collect()
    };
    assert_eq!(read_after_writing([1, 2, 3]), [0, 3, 3, 3, 3]);
    assert_eq!(read_after_writing([4, 5, 6]), [4, 5, 6]);
}

#[test]
fn filter_still_applies_once_the_node_is_dropped() {
    let sim = checked_sim(1);
    let reader = sim.start(at(0)).unwrap();
    let updates = EventFilter::all().kinds([EventKind::Update]);
    let events = reader.subscribe(updates.with_current_state());
    let _peer = sim.start(at(1).seed(addr(0))).unwrap();
    sim.run_for(secs(10));
    drop(reader);
    let kinds: Vec<EventKind> = events.try_iter().map(|event| event.kind()).collect();
    assert_eq!(kinds, [EventKind::Stopped]);
}

#[test]
fn slow_reader_keeps_a_recreated_key_while_its_owner_restarts() {
    let sim = checked_sim(1);
    let reader = sim.start(at(0)).unwrap();
    let events = reader.subscribe(EventFilter::all().with_current_state());
    let start = || sim.start(at(1).name("owner").seed(addr(0)).initial("k", 0)).unwrap();
    let owner = start();
    sim.run_for(secs(10));
    owner.delete("k").unwrap();
    sim.run_for(secs(1));
    owner.set("k", 1).unwrap();
    sim.run_for(secs(1));
    owner.stop();
    let generation = || reader.member(owner.addr()).unwrap().generation;
    let old = generation();
    let _restarted = start();
    assert!(sim.run_until(secs(10), || generation() != old));

    assert_eq!(reader.find("k").len(), 1);
    let kinds = events.try_iter().map(|event| event.kind());
    let changes = kinds.filter(|kind| matches!(kind, EventKind::Update | EventKind::Delete));
    assert_eq!(changes.last(), Some(EventKind::Update));
}
