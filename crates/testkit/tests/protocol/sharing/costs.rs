//! The traffic, time and memory that shared keys and topics take. `--nocapture` shows the figures.

use grapevine_cluster::internals::{KEPT_DELETIONS, KEPT_EXPIRIES};
use grapevine_cluster::{Delivery, SetOptions, Subscription, Topic};
use grapevine_testkit::nodes::round_trip;
use grapevine_testkit::{ms, unchecked_sim};

use super::*;

#[test]
fn messages_expire_together_instead_of_each_waking_every_member() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    let topic = members[0].node.topic("news").unwrap();
    for number in 0..200 {
        topic.publish(number).unwrap();
        sim.run_for(ms(10));
    }
    sim.run_for(secs(52));
    let [idle, expiring] = [(); 2].map(|()| {
        let before = sim.engine().steps();
        sim.run_for(secs(5));
        sim.engine().steps() - before
    });
    assert!(expiring < idle + 30, "{expiring} steps, against {idle}");
}

#[test]
fn message_takes_few_allocations() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    let topic = members[0].node.topic("news").unwrap();
    let allocations = allocation_counter::measure(|| {
        for _ in 0..200 {
            topic.publish("x".repeat(100)).unwrap();
            sim.run_for(ms(5));
        }
    });
    let each = allocations.count_total / (200 * 3);
    println!("{each} allocations per member and message");
    assert!(each <= 19);
}

#[test]
fn watches_share_the_values_of_the_table() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 1);
    import(&members[0], 80, 50_000);
    let memory = allocation_counter::measure(|| {
        let watches: Vec<_> = (0..32).map(|_| members[0].shared.watch("key/")).collect();
        for watch in &watches {
            assert_eq!(std::iter::from_fn(|| watch.try_recv().ok()).count(), 80);
        }
    });
    assert!(memory.bytes_max < 8_000_000, "{} bytes", memory.bytes_max);
}

#[test]
#[ignore = "slow"]
fn change_of_a_shared_key_among_100_members_costs_at_most_200_kb() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 100);
    let nodes = nodes_of(&members);
    // From the first shared key on, each heartbeat is nine bytes longer.
    members[0].shared.set("other", "value").unwrap();
    sim.run_for(TIMEOUT);
    let idle = traffic(sim, &nodes, || {});
    let plain = traffic(sim, &nodes, || {
        nodes[50].set("plain", "x".repeat(100)).unwrap();
    });
    println!("plain key: {} kB", (plain - idle) / 1_000);

    let changes = [
        ("first write", Some("a".repeat(100))),
        ("overwrite", Some("b".repeat(100))),
        ("delete", None),
    ];
    for (what, value) in changes {
        let writer = &members[50];
        let bytes = traffic(sim, &nodes, || {
            match &value {
                Some(value) => writer.shared.set("key", value).unwrap(),
                None => writer.shared.delete("key").unwrap(),
            };
        });
        assert_all_read(&members, "key", value.as_deref());
        println!("{what}: {} kB", (bytes - idle) / 1_000);
        assert!(bytes - idle <= 200_000, "{what}: {} bytes", bytes - idle);
    }
}

#[test]
#[ignore = "slow"]
fn join_with_10_000_keys_costs_at_most_2_mb() {
    let sim = &unchecked_sim(1);
    let mut members = cluster(sim, 10);
    let start = sim.elapsed();
    let bytes = traffic(sim, &nodes_of(&members), || {
        import(&members[0], 10_000, 100);
        let has_all = |member: &Member| {
            let stats = member.node.stats();
            assert!(!stats.overloaded);
            stats.shared_keys == 10_000
        };
        assert!(sim.run_until(TIMEOUT, || members.iter().all(has_all)));
        println!("the import took {:?}", sim.elapsed() - start);
    });
    println!("import: {} kB", bytes / 1_000);
    members.push(Member::start(sim, builder(10)));
    let bytes = traffic(sim, &nodes_of(&members), || {
        members[10].node.wait_joined(secs(1)).unwrap();
        assert_eq!(members[10].shared.list("").unwrap().len(), 10_000);
    });
    println!("join: {} kB", bytes / 1_000);
    assert!(bytes <= 2_000_000);
}

#[test]
#[ignore = "slow"]
fn confirming_a_write_is_quick_in_a_busy_table_that_is_full_of_tombstones() {
    let sim = &unchecked_sim(1);
    let mut members = cluster(sim, 2);
    let delete = |member: &Member, prefix: &str, count| set_and_delete(member, prefix, count, None);
    delete(&members[0], "old", KEPT_DELETIONS);
    sim.run_for(GRACE);
    delete(&members[0], "new", 500);
    sim.run_for(secs(5));
    members.push(Member::join(sim, builder(2)));
    assert_eq!(members[2].node.stats().shared_tombstones, KEPT_DELETIONS);

    sim.set_faults(round_trip(ms(80)));
    delete(&members[0], "in flight", 3_000);
    members[2].shared.set("key", "value").unwrap().wait_replicated(secs(1)).unwrap();
}

#[test]
fn host_that_has_missed_an_import_catches_up_in_a_few_round_trips() {
    let sim = &unchecked_sim(1);
    let first = Member::join(sim, builder(0));
    import(&first, 1_000, 1);
    let host = || builder(1).data_dir("data");
    Member::join(sim, host()).node.leave(TIMEOUT).unwrap();
    import(&first, 4_000, 20);
    sim.set_faults(round_trip(ms(80)));
    let returned = Member::start(sim, host());
    returned.node.wait_joined(secs(2)).unwrap();
    assert_eq!(returned.shared.list("").unwrap(), first.shared.list("").unwrap());
}

#[test]
fn outage_and_crash_resend_no_values() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 6);
    import(&members[5], 20, 60_000);
    sim.run_for(TIMEOUT);
    let bytes = traffic(sim, &nodes_of(&members), || {
        for peer in addrs(&members) {
            sim.isolate(peer);
        }
        sim.run_for(secs(12));
        sim.heal();
        members[5].node.stop();
        members[0].shared.set("one more", "value").unwrap();
    });
    settle(sim, &members[..5], 21);
    println!("outage: {} kB", bytes / 1_000);
    assert!(bytes < 300_000, "{bytes} bytes");
}

#[test]
#[ignore = "slow"]
fn join_beside_20_writers_of_a_shared_key_is_as_fast_as_beside_ordinary_writes() {
    let time_to_join = |write: fn(&Member, &str)| {
        let sim = &unchecked_sim(1);
        let members = cluster(sim, 20);
        sim.set_faults(round_trip(ms(2)));
        let mut newcomers = Vec::new();
        let mut waited = Duration::ZERO;
        for tick in 0..2_000 {
            if tick % 10 == 0 {
                write(&members[tick / 10 % 20], &format!("{tick:02000}"));
            }
            if tick % 400 == 200 {
                newcomers.push(sim.start(builder(20 + newcomers.len() as u8)).unwrap());
            }
            sim.run_for(ms(10));
            if newcomers.iter().any(|it| !it.health().is_ready()) {
                waited += ms(10);
            }
        }
        waited / newcomers.len() as u32
    };
    let ordinary = time_to_join(|member, value| drop(member.node.set("key", value)));
    let shared = time_to_join(|member, value| drop(member.shared.set("key", value)));
    println!("a join takes {shared:?}, and {ordinary:?} beside ordinary writes");
    assert!(shared <= ordinary + ms(50));
}

#[test]
#[ignore = "slow"]
fn heap_for_4_mb_of_large_values_stays_flat_through_rollouts() {
    let sim = &unchecked_sim(1);
    let mut members = Vec::new();
    let mut heap = 0;
    let mut per_member = Vec::new();
    for rollout in 0..6 {
        let counted = allocation_counter::measure(|| {
            if rollout == 0 {
                members.push(Member::join(sim, at(0).seed(addr(0))));
                import(&members[0], 80, 50_000);
            }
            for number in 1..=3 {
                members.push(Member::join(sim, at(3 * rollout + number).seed(addr(0))));
                if rollout > 0 {
                    members.remove(1).node.leave(TIMEOUT).unwrap();
                }
            }
            sim.run_for(TIMEOUT);
        });
        heap += counted.bytes_current;
        per_member.push(heap / 4);
    }
    settle(sim, &members, 80);
    println!("heap per member after each rollout: {per_member:?}");
    assert!(per_member[5] <= 8_000_000 && per_member[5] <= per_member[0] * 21 / 20);
}

#[test]
fn node_that_uses_neither_shared_keys_nor_topics_writes_nothing() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 6, builder);
    let initial_version = version(&nodes[5]);
    let users = [Member::new(nodes[0].clone()), Member::new(nodes[1].clone())];
    let subscription = nodes[2].topic("topic").unwrap().subscribe();
    for number in 0..20 {
        users[0].shared.set(&format!("key/{number}"), "value").unwrap();
        nodes[0].topic("topic").unwrap().publish("message").unwrap();
    }
    sim.run_for(secs(10));
    nodes[0].stop();
    sim.run_for(secs(20));
    assert_eq!(users[1].shared.list("").unwrap().len(), 20);
    assert_eq!(count_messages(&subscription), 20);
    for node in &nodes[2..] {
        assert_eq!(version(node), initial_version);
    }
}

#[test]
#[ignore = "slow"]
fn memory_stays_flat_while_shared_keys_come_and_go() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 2);
    let watch = members[0].shared.watch("");
    let mut number = 0;
    assert_memory_is_flat(secs(200), || {
        for _ in 0..200 {
            number += 1;
            let options = SetOptions::new().ttl(secs(5));
            members[0].shared.set_with(&format!("brief/{number}"), "expires", options).unwrap();
            members[1].shared.set(&format!("key/{number}"), "deleted").unwrap();
            members[1].shared.delete(&format!("key/{number}")).unwrap();
        }
        sim.run_for(secs(1));
        assert!(!changes(&watch).is_empty());
    });
    sim.run_for(secs(200));
    settle(sim, &members, 0);
    assert_eq!(members[0].node.stats().shared_tombstones, KEPT_DELETIONS + KEPT_EXPIRIES);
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
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 100, builder);
    let topics: Vec<Topic> = nodes.iter().map(|it| it.topic("topic").unwrap()).collect();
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
                |node: &Node| node.value(nodes[writer].addr(), "key") == Some(value.clone());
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
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 3, |number| at(number).seed(addr(0)));
    let topic = nodes[0].topic("topic").unwrap();
    let subscription = nodes[1].topic("topic").unwrap().subscribe();
    let mut received = 0;
    assert_memory_is_flat(half, || {
        for _ in 0..100 {
            topic.publish("x".repeat(100)).unwrap();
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
