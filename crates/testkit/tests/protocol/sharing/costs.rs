//! The traffic, time and memory that shared keys and topics take. `--nocapture` shows the figures.

use grapevine::{Delivery, SetOptions, Subscription, Topic};
use grapevine_testkit::ms;

use super::*;

#[test]
#[ignore = "slow"]
fn change_of_a_shared_key_among_100_members_costs_at_most_500_kb() {
    let sim = &Sim::new(1);
    let members = cluster(sim, 100);
    let nodes = nodes_of(&members);
    sim.run_for(TIMEOUT);
    let idle = traffic(sim, &nodes, || {});
    let plain = traffic(sim, &nodes, || {
        nodes[50].set("plain", &"x".repeat(100)).unwrap();
    });
    println!("plain key: {} kB", (plain - idle) / 1_000);

    let changes = [
        ("first write", Some("a".repeat(100))),
        ("overwrite", Some("b".repeat(100))),
        ("delete", None),
    ];
    for (what, value) in changes {
        // A writer without a copy adds a fourth one, which is the most expensive case.
        let writer = members.iter().find(|member| !member.holds("key")).unwrap();
        let bytes = traffic(sim, &nodes, || {
            match &value {
                Some(value) => writer.shared.set("key", value).unwrap(),
                None => writer.shared.delete("key").unwrap(),
            };
        });
        assert_all_read(&members, "key", value.as_deref());
        assert_eq!(holders(&members, "key"), COPIES);
        println!("{what}: {} kB", (bytes - idle) / 1_000);
        assert!(bytes - idle <= 500_000, "{what}: {} bytes", bytes - idle);
    }
}

/// Each key has to be written once and copied twice. A few spare copies may be added and dropped.
#[test]
#[ignore = "slow"]
fn bulk_write_of_shared_keys_causes_no_storm_of_copies() {
    const KEYS: usize = 5_000;
    let sim = &Sim::new(1);
    let members = cluster(sim, 10);
    let nodes = nodes_of(&members);
    let versions = || nodes.iter().map(version).sum::<u64>();
    let before = versions();
    for number in 0..KEYS {
        members[0].shared.set(&format!("key/{number}"), &"x".repeat(100)).unwrap();
    }
    sim.run_for(secs(60));
    let writes = (versions() - before) as usize;
    println!("{writes} writes for {KEYS} keys");
    assert!(writes <= KEYS * COPIES * 11 / 10, "{writes} writes");
    for member in &members {
        assert_eq!(member.shared.list("key/").len(), KEYS);
        assert_eq!(member.node.stats().failures, 0);
    }
    let copies: usize = members.iter().map(Member::copies).sum();
    assert_eq!(copies, KEYS * COPIES);

    // Nothing moves when a member joins.
    let before = versions();
    let newcomer = Member::join(sim, builder(10));
    sim.run_for(secs(60));
    assert_eq!(versions(), before);
    assert_eq!(newcomer.copies(), 0);
    assert_eq!(newcomer.shared.list("key/").len(), KEYS);
}

#[test]
fn settled_shared_keys_cause_no_writes() {
    let sim = &Sim::new(1);
    let members = cluster(sim, 6);
    members[0].shared.set("kept", "value").unwrap();
    members[1].shared.set_with("leased", "value", SetOptions::new().ttl(10 * GRACE)).unwrap();
    sim.run_for(TIMEOUT);
    let versions = || -> Vec<u64> { members.iter().map(|it| version(&it.node)).collect() };
    let before = versions();
    sim.run_for(3 * GRACE);
    assert_eq!(versions(), before);
}

#[test]
fn node_that_uses_neither_shared_keys_nor_topics_writes_nothing() {
    let sim = &Sim::new(1);
    let nodes = start_all(sim, 6, builder);
    let initial_version = version(&nodes[5]);
    let users = [Member::new(nodes[0].clone()), Member::new(nodes[1].clone())];
    let subscription = Topic::new(&nodes[2], "topic").unwrap().subscribe();
    for number in 0..20 {
        users[0].shared.set(&format!("key/{number}"), "value").unwrap();
        Topic::new(&nodes[0], "topic").unwrap().publish("message").unwrap();
    }
    sim.run_for(secs(10));
    nodes[0].stop();
    sim.run_for(secs(20));
    assert_eq!(users[1].shared.list("").len(), 20);
    assert_eq!(count_messages(&subscription), 20);
    for node in &nodes[2..] {
        assert_eq!(version(node), initial_version);
    }
}

#[test]
#[ignore = "slow"]
fn memory_stays_flat_while_shared_keys_come_and_go() {
    let sim = &Sim::new(1);
    let members = cluster(sim, 5);
    let watch = members[0].shared.watch("");
    let mut number = 0;
    assert_memory_is_flat(4 * GRACE, || {
        number += 2;
        let writer = &members[number % 5].shared;
        writer.set(&format!("key/{number}"), "deleted").unwrap();
        let options = SetOptions::new().ttl(secs(5));
        writer.set_with(&format!("key/{}", number + 1), "expires", options).unwrap();
        sim.run_for(secs(1));
        members[(number + 1) % 5].shared.delete(&format!("key/{number}")).unwrap();
        assert!(!changes(&watch).is_empty());
    });
}

#[test]
#[ignore = "slow"]
fn memory_stays_flat_at_100_messages_a_second() {
    publish_steadily(secs(150));
}

#[test]
#[ignore = "takes a minute"]
fn long_form_of_memory_at_100_messages_a_second_for_an_hour() {
    publish_steadily(secs(1_800));
}

#[test]
#[ignore = "slow"]
fn message_arrives_as_fast_as_a_set_among_100_members() {
    let sim = &Sim::new(1);
    let nodes = start_all(sim, 100, builder);
    let topics: Vec<Topic> = nodes.iter().map(|it| Topic::new(it, "topic").unwrap()).collect();
    let subscriptions: Vec<_> = topics.iter().map(Topic::subscribe).collect();
    let mut sets = Duration::ZERO;
    let mut messages = Duration::ZERO;
    for writer in (0..100).step_by(5) {
        sim.run_for(secs(1));
        let start = sim.elapsed();
        let value = Value::encode(&start).unwrap();
        nodes[writer].set("key", value.clone()).unwrap();
        for node in &nodes {
            let has_value =
                |node: &Node| node.get(nodes[writer].addr(), "key") == Some(value.clone());
            assert!(node.wait_until(TIMEOUT, has_value));
        }
        sets += sim.elapsed() - start;

        sim.run_for(secs(1));
        let start = sim.elapsed();
        topics[writer].publish(value).unwrap();
        for subscription in &subscriptions {
            assert!(matches!(subscription.recv_timeout(TIMEOUT), Ok(Delivery::Message(_))));
        }
        messages += sim.elapsed() - start;
    }
    println!("set: {:?}, message: {:?}", sets / 20, messages / 20);
    assert!(messages <= sets.mul_f64(1.25), "{messages:?} against {sets:?}");
}

/// Counts the writes to a node's own map.
fn version(node: &Node) -> u64 {
    node.member(node.addr()).unwrap().version
}

fn nodes_of(members: &[Member]) -> Vec<Node> {
    members.iter().map(|member| member.node.clone()).collect()
}

/// The bytes that all nodes send in the 20 seconds from a change.
fn traffic(sim: &Sim, nodes: &[Node], change: impl FnOnce()) -> i64 {
    let sent = || nodes.iter().map(|node| node.stats().bytes_sent as i64).sum::<i64>();
    let before = sent();
    change();
    sim.run_for(secs(20));
    sent() - before
}

fn count_messages(subscription: &Subscription<Delivery>) -> usize {
    let waiting = std::iter::from_fn(|| subscription.try_recv().ok());
    waiting.filter(|delivery| matches!(delivery, Delivery::Message(_))).count()
}

/// Publishes 100 messages a second for twice this time, with the default grace period of an hour.
fn publish_steadily(half: Duration) {
    let sim = &Sim::new(1);
    let nodes = start_all(sim, 3, |number| at(number).seed(addr(0)));
    let topic = Topic::new(&nodes[0], "topic").unwrap();
    let subscription = Topic::new(&nodes[1], "topic").unwrap().subscribe();
    let mut received = 0;
    assert_memory_is_flat(half, || {
        for _ in 0..100 {
            topic.publish(&"x".repeat(100)).unwrap();
            sim.run_for(ms(10));
        }
        received += count_messages(&subscription);
    });
    sim.run_for(secs(1));
    received += count_messages(&subscription);
    assert_eq!(received as u64, 2 * 100 * half.as_secs());
}

/// Runs `one_second` for two periods. The first fills all tables, so the second must add little.
#[track_caller]
fn assert_memory_is_flat(period: Duration, mut one_second: impl FnMut()) {
    let mut growth = || {
        let counted = allocation_counter::measure(|| {
            for _ in 0..period.as_secs() {
                one_second();
            }
        });
        counted.bytes_current
    };
    let first = growth();
    let second = growth();
    println!("the heap grew by {first} bytes, and then by {second}");
    assert!(second <= first / 20, "the heap grew by {first} bytes, and then by {second}");
}
