//! Messages arrive once and in order, or the subscriber is told that it may have missed some.

use grapevine_cluster::sim::{Faults, Link, Scope};
use grapevine_cluster::{Config, Delivery, Error, Limits, Subscription, Topic};
use grapevine_testkit::{ms, sized, unchecked_sim, with};

use super::*;

/// The time for which a publisher keeps a message.
const RETENTION: Duration = secs(60);

#[test]
fn every_subscriber_of_a_topic_receives_its_messages_and_no_others() {
    let sim = &checked_sim(1);
    let nodes = start_all(sim, 3, |number| builder(number).name(format!("m{number}")));
    let subscriptions = [0, 1, 1, 2].map(|number| topic(&nodes[number]).subscribe());
    let other = nodes[1].topic("topic/other").unwrap().subscribe();
    topic(&nodes[0]).publish("hello").unwrap();
    sim.run_for(2 * RETENTION);
    for subscription in &subscriptions {
        let Ok(Delivery::Message(message)) = subscription.try_recv() else { panic!("no message") };
        assert_eq!(message.value.as_str(), Some("hello"));
        assert_eq!(message.peer, nodes[0].addr());
        assert_eq!(message.name.to_string(), "m0");
        assert!(subscription.try_recv().is_err());
    }
    assert!(other.try_recv().is_err());
}

/// consul#479 and #3742: events arrived twice, or out of order.
#[test]
#[ignore = "slow"]
fn messages_arrive_once_and_in_order_through_loss_and_a_partition() {
    for seed in 1..=sized(2, 20) {
        let sim = &unchecked_sim(seed);
        let nodes = start_all(sim, 10, builder);
        let peers: Vec<PeerAddr> = nodes.iter().map(Node::addr).collect();
        let mut readers: Vec<Reader> = nodes.iter().map(Reader::new).collect();
        let mut publishers = [Publisher::new(&nodes[0]), Publisher::new(&nodes[9])];
        let faults = Faults::NONE.with_loss(0.1).with_duplication(0.05).with_delay(ms(1)..ms(40));
        sim.set_faults(faults.clone());
        for second in 0..30 {
            if second == 5 {
                sim.cut(&peers[..5], &peers[5..]);
            } else if second == 20 {
                sim.heal();
                sim.set_faults(faults.clone());
            }
            for _ in 0..100 {
                for publisher in &mut publishers {
                    publisher.publish(1);
                }
                sim.run_for(ms(10));
            }
        }
        sim.run_for(TIMEOUT);
        for reader in &mut readers {
            reader.assert_has(&nodes[0], 0..3_000);
            reader.assert_has(&nodes[9], 0..3_000);
        }
    }
}

#[test]
fn small_messages_survive_a_full_transfer_between_two_partitions() {
    each_seed(|sim| {
        let (nodes, mut reader) = cut_off_during_a_full_transfer(sim, 22, 700);
        sim.run_for(secs(3));
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has(&nodes[0], 0..23);
    });
}

#[test]
fn large_messages_survive_a_full_transfer_between_two_partitions() {
    each_seed(|sim| {
        let (nodes, mut reader) = cut_off_during_a_full_transfer(sim, 2, 60_000);
        sim.run_for(secs(3));
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has(&nodes[0], 0..3);
    });
}

#[test]
fn unfinished_transfer_holds_a_message_only_until_the_earlier_ones_expire() {
    each_seed(|sim| {
        let (nodes, mut reader) = cut_off_during_a_full_transfer(sim, 2, 60_000);
        sim.run_for(RETENTION);
        reader.read();
        assert_eq!(reader.received.last(), Some(&(nodes[0].addr(), 2)));
        assert!(reader.missed > 0);
    });
}

#[test]
fn messages_survive_publishers_that_join_publish_and_leave_at_once() {
    each_seed(|sim| {
        let nodes = start_all(sim, 5, builder);
        let mut readers: Vec<Reader> = nodes.iter().map(Reader::new).collect();
        let mut publishers = Vec::new();
        for number in 100..110 {
            let node = sim.start(builder(number)).unwrap();
            Publisher::new(&node).publish(3);
            node.leave(TIMEOUT).unwrap();
            publishers.push(node);
        }
        sim.run_for(secs(10));
        for reader in &mut readers {
            for publisher in &publishers {
                reader.assert_has(publisher, 0..3);
            }
            assert_eq!(reader.missed, 0);
        }
    });
}

#[test]
fn large_message_survives_a_publisher_that_leaves_at_once() {
    each_seed(|sim| {
        let nodes = start_all(sim, 8, builder);
        let subscriptions: Vec<_> = nodes.iter().map(|node| topic(node).subscribe()).collect();
        let publisher = sim.start(builder(8)).unwrap();
        topic(&publisher).publish(value_of_size(50_000)).unwrap();
        publisher.leave(TIMEOUT).unwrap();
        for subscription in &subscriptions {
            assert!(matches!(subscription.recv_timeout(TIMEOUT), Ok(Delivery::Message(_))));
        }
    });
}

#[test]
fn publisher_that_leaves_does_not_wait_for_its_next_batch() {
    each_seed(|sim| {
        let nodes = start_all(sim, 3, |number| builder(number).batch_period(secs(1)));
        let messages = topic(&nodes[0]).subscribe();
        let publisher = topic(&nodes[2]);
        sim.run_for(secs(10));
        for _ in 0..10 {
            publisher.publish(value_of_size(5_000)).unwrap();
        }
        nodes[2].leave(TIMEOUT).unwrap();
        sim.run_for(secs(5));
        let arrived = std::iter::from_fn(|| messages.try_recv().ok());
        assert_eq!(arrived.filter(|it| matches!(it, Delivery::Message(_))).count(), 10);
    });
}

#[test]
fn subscriber_is_told_about_messages_that_a_leave_had_no_time_for() {
    each_seed(|sim| {
        let nodes = start_all(sim, 5, builder);
        limit_bandwidth(sim, &nodes[4], 250_000);
        let mut reader = Reader::new(&nodes[1]);
        let mut publisher = Publisher::new(&nodes[4]);
        publisher.publish(1);
        sim.run_for(TIMEOUT);
        for _ in 0..300 {
            publisher.publish_padded(500);
        }
        let _ = nodes[4].leave(secs(1));
        sim.run_for(TIMEOUT);
        reader.assert_has_or_was_told(301);
    });
}

#[test]
fn subscriber_is_told_about_the_last_messages_whichever_datagrams_are_lost() {
    for seed in 1..=50 {
        let sim = &unchecked_sim(seed);
        let nodes = start_all(sim, 2, builder);
        let mut reader = Reader::new(&nodes[0]);
        let mut publisher = Publisher::new(&nodes[1]);
        publisher.publish(1);
        sim.run_for(secs(3));
        sim.set_faults(Faults::NONE.with_loss(0.5));
        publisher.publish(3);
        let _ = nodes[1].leave(Duration::ZERO);
        sim.run_for(TIMEOUT);
        reader.assert_has_or_was_told(4);
    }
}

#[test]
fn subscriber_that_was_paused_during_a_leave_is_told_about_the_last_messages() {
    each_seed(|sim| {
        let nodes = start_all(sim, 2, builder);
        let mut reader = Reader::new(&nodes[0]);
        let mut publisher = Publisher::new(&nodes[1]);
        publisher.publish(1);
        sim.run_for(secs(3));
        sim.pause(nodes[0].addr());
        publisher.publish(3);
        let _ = nodes[1].leave(secs(2));
        sim.run_for(secs(2));
        sim.resume(nodes[0].addr());
        sim.run_for(TIMEOUT);
        reader.assert_has_or_was_told(4);
    });
}

#[test]
fn subscriber_is_told_that_a_long_partition_cost_messages() {
    each_seed(|sim| {
        let nodes = start_all(sim, 4, builder);
        let mut reader = Reader::new(&nodes[3]);
        let mut publisher = Publisher::new(&nodes[0]);
        publisher.publish(5);
        sim.run_for(secs(1));
        sim.isolate(nodes[3].addr());
        publisher.publish(17);
        sim.run_for(RETENTION + secs(10));
        publisher.publish(3);
        reader.forget_notices();
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has(&nodes[0], (0..5).chain(22..25));
        assert!(reader.missed > 0);
    });
}

/// No later message reveals the gap.
#[test]
fn subscriber_is_told_that_it_missed_the_last_messages() {
    for received in [0, 5] {
        each_seed(|sim| {
            let nodes = start_all(sim, 4, builder);
            let mut reader = Reader::new(&nodes[3]);
            let mut publisher = Publisher::new(&nodes[0]);
            publisher.publish(received);
            sim.run_for(secs(1));
            sim.isolate(nodes[3].addr());
            publisher.publish(17);
            sim.run_for(RETENTION + secs(10));
            reader.forget_notices();
            sim.heal();
            sim.run_for(TIMEOUT);
            reader.assert_has(&nodes[0], 0..received);
            assert!(reader.missed > 0);
        });
    }
}

#[test]
fn subscriber_that_was_suspended_for_hours_is_told_that_it_missed_messages() {
    let sim = &checked_sim(1);
    let nodes = start_all(sim, 2, builder);
    let mut reader = Reader::new(&nodes[1]);
    let mut publisher = Publisher::new(&nodes[0]);
    sim.isolate(nodes[1].addr());
    sim.pause(nodes[1].addr());
    publisher.publish(5);
    sim.run_for(secs(2 * 3_600));
    sim.heal();
    sim.run_for(TIMEOUT);
    reader.assert_has(&nodes[0], 0..0);
    assert!(reader.missed > 0);
}

/// By the clock of the subscriber, these messages were published before it had joined.
#[test]
fn subscriber_whose_clock_stood_still_is_told_that_it_missed_messages() {
    each_seed(|sim| {
        let nodes = start_all(sim, 2, builder);
        let mut reader = Reader::new(&nodes[1]);
        let mut publisher = Publisher::new(&nodes[0]);
        publisher.publish(1);
        sim.run_for(secs(1));
        let sleeper = nodes[1].addr();
        sim.isolate(sleeper);
        sim.engine().sleep(sleeper);
        sim.run_for(secs(1));
        publisher.publish(2);
        sim.run_for(RETENTION);
        publisher.publish(3);
        sim.run_for(secs(20));
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has(&nodes[0], (0..1).chain(3..6));
        assert!(reader.missed > 0);
    });
}

#[test]
fn first_messages_are_not_skipped_silently_after_the_clock_stood_still() {
    each_seed(|sim| {
        let nodes = start_all(sim, 3, builder);
        let mut reader = Reader::new(&nodes[1]);
        let sleeper = nodes[1].addr();
        sim.isolate(sleeper);
        sim.engine().sleep(sleeper);
        Publisher::new(&nodes[0]).publish(1);
        sim.run_for(secs(20));
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has_or_was_told(1);
    });
}

/// A member that has been forgotten has no suspicion to refute.
#[test]
fn subscriber_whose_clock_stood_still_until_it_was_forgotten_loses_nothing_silently() {
    each_seed(|sim| {
        let nodes = start_all(sim, 2, |number| builder(number).grace(secs(10)));
        let mut reader = Reader::new(&nodes[1]);
        let sleeper = nodes[1].addr();
        sim.isolate(sleeper);
        sim.engine().sleep(sleeper);
        Publisher::new(&nodes[0]).publish(1);
        sim.run_for(secs(40));
        assert!(nodes[0].member(sleeper).is_none());
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has_or_was_told(1);
    });
}

#[test]
fn suspicion_is_reported_only_soon_after_an_old_message_was_skipped() {
    for (pause, notices) in [(secs(10), 1), (secs(200), 0)] {
        let sim = &unchecked_sim(1);
        let nodes = start_all(sim, 3, builder);
        sim.isolate(nodes[2].addr());
        sim.run_for(secs(15));
        Publisher::new(&nodes[2]).publish(1);
        sim.run_for(secs(5));
        let newcomer = sim.start(builder(3)).unwrap();
        let _reader = Reader::new(&newcomer);
        newcomer.wait_joined(TIMEOUT).unwrap();
        sim.heal();
        sim.run_for(pause);
        sim.pause(newcomer.addr());
        sim.run_for(secs(5));
        sim.resume(newcomer.addr());
        sim.run_for(TIMEOUT);
        assert_eq!(newcomer.stats().message_losses, notices, "after {pause:?}");
    }
}

/// The other members don't use topics. In the shortest outage, nobody is even suspected, and the
/// longest one outlasts the gossip about the departure.
#[test]
#[ignore = "slow"]
fn no_message_is_lost_silently_with_a_job_that_ran_during_an_outage() {
    for outage in [ms(0), secs(20), secs(300)] {
        for (is_paused, crashes) in [(false, false), (true, false), (false, true)] {
            println!("{outage:?}, paused: {is_paused}, crashes: {crashes}");
            let sim = &checked_sim(1);
            let nodes = start_all(sim, 5, builder);
            let mut readers = [&nodes[3], &nodes[4]].map(Reader::new);
            sim.run_for(secs(5));
            let peers: Vec<PeerAddr> = (0..6).map(|number| addr(number).into()).collect();
            sim.cut(&peers[3..5], &[peers[0], peers[1], peers[2], peers[5]]);
            if is_paused {
                sim.pause(peers[4]);
            }
            let job = sim.start(builder(5)).unwrap();
            job.wait_joined(TIMEOUT).unwrap();
            Publisher::new(&job).publish(1);
            if crashes {
                sim.run_for(ms(200));
                job.stop();
            } else {
                job.leave(TIMEOUT).unwrap();
            }
            sim.run_for(outage);
            for reader in &mut readers {
                reader.forget_notices();
            }
            sim.heal();
            sim.run_for(RETENTION);
            for reader in &mut readers {
                reader.assert_has_or_was_told(1);
            }
        }
    }
}

#[test]
fn no_message_is_lost_silently_when_its_sender_restarts_during_a_short_cut() {
    for size in [300, 50_000] {
        each_seed(|sim| {
            let nodes = start_all(sim, 5, builder);
            let mut reader = Reader::new(&nodes[1]);
            let mut bystander = Reader::new(&nodes[2]);
            sim.run_for(secs(5));
            sim.isolate(nodes[1].addr());
            Publisher::new(&nodes[4]).publish_padded(size);
            nodes[4].leave(TIMEOUT).unwrap();
            let _restarted = sim.start(builder(4)).unwrap();
            sim.run_for(ms(500));
            sim.heal();
            sim.run_for(TIMEOUT);
            reader.assert_has_or_was_told(1);
            bystander.assert_has(&nodes[4], 0..1);
            assert_eq!(bystander.missed, 0);
        });
    }
}

#[test]
fn subscriber_is_told_when_a_sender_crashes_before_anyone_has_its_message() {
    for restarts in [false, true] {
        let sim = &checked_sim(1);
        let nodes = start_all(sim, 3, builder);
        let mut reader = Reader::new(&nodes[1]);
        let mut publisher = Publisher::new(&nodes[2]);
        publisher.publish(1);
        sim.run_for(secs(1));
        sim.isolate(nodes[2].addr());
        publisher.publish(1);
        nodes[2].stop();
        sim.run_for(ms(10));
        sim.heal();
        let _restarted = restarts.then(|| sim.start(builder(2)).unwrap());
        sim.run_for(if restarts { 3 * RETENTION } else { GRACE });
        reader.assert_has(&nodes[2], 0..1);
        assert_eq!(reader.missed, 1);
        assert!(nodes[1].metrics().contains("grapevine_message_losses_total 1\n"));
    }
}

#[test]
fn member_that_never_published_causes_no_notice() {
    for (size, downtime) in [(2, secs(0)), (2, secs(90)), (4, secs(20)), (4, 2 * GRACE)] {
        let sim = &checked_sim(1);
        let nodes = start_all(sim, size, builder);
        let mut reader = Reader::new(&nodes[0]);
        Publisher::new(&nodes[0]).publish(1);
        sim.run_for(secs(5));
        nodes[1].stop();
        sim.run_for(downtime);
        let _restarted = sim.start(builder(1)).unwrap();
        sim.run_for(TIMEOUT);
        reader.read();
        assert_eq!(reader.missed, 0, "{size} members, down for {downtime:?}");
    }
}

#[test]
fn member_that_has_been_quiet_for_a_month_still_counts_as_a_publisher() {
    let sim = &unchecked_sim(1);
    let node = sim.start(Node::builder().interval(secs(300))).unwrap();
    Publisher::new(&node).publish(1);
    sim.run_for(secs(31 * 24 * 3_600));
    assert!(node.value(node.addr(), "grapevine/message/count").is_some());
}

#[test]
fn publisher_sustains_1000_messages_a_second() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, sized(3, 20), builder);
    sim.set_faults(Faults::NONE.with_loss(0.001).with_delay(ms(1)..ms(3)));
    let topics: Vec<Topic> = nodes.iter().map(topic).collect();
    sim.run_for(secs(5));
    let count = sized(20, 600) * 1_000;
    for _ in 0..count / 10 {
        for _ in 0..10 {
            topics[1].publish_timeout("user/1234567", Duration::ZERO).unwrap();
        }
        sim.run_for(ms(10));
    }
    sim.run_for(secs(2));
    for stats in nodes.iter().map(Node::stats) {
        assert_eq!((stats.messages_received, stats.message_losses), (count, 0));
    }
}

#[test]
fn subscriber_is_told_when_newer_messages_have_displaced_its_own() {
    let sim = &checked_sim(1);
    let limits = with!(Limits { keys: 64, ..Limits::default() });
    let config = with!(Config { limits, ..Config::default() });
    let nodes = start_all(sim, 3, |it| Builder::from(config.clone()).bind(addr(it)).seed(addr(0)));
    let mut reader = Reader::new(&nodes[2]);
    sim.run_for(secs(1));
    sim.isolate(nodes[2].addr());
    Publisher::new(&nodes[0]).publish(17);
    sim.heal();
    sim.run_for(secs(5));
    reader.assert_has(&nodes[0], 1..17);
    assert_eq!(reader.missed, 1);
}

#[test]
fn transfer_that_a_fault_has_held_up_is_not_overload() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 3, builder);
    sim.set_faults(Faults::NONE.with_delay(ms(10)..ms(11)));
    sim.run_for(secs(10));
    topic(&nodes[0]).publish(value_of_size(3_000)).unwrap();
    assert!(sim.run_until(secs(1), || {
        nodes[1].value(nodes[0].addr(), "grapevine/message/count").is_some()
    }));
    sim.isolate(nodes[1].addr());
    sim.run_for(ms(1_200));
    sim.heal();
    assert!(!sim.run_until(secs(5), || nodes.iter().any(|node| node.stats().overloaded)));
}

/// With this many members, some hear of a restart before they hear of the leave.
#[test]
#[ignore = "slow"]
fn uneventful_rollout_causes_no_notice() {
    const SIZE: u8 = 22;
    for (messages, offset) in [(0, 0), (2, 0), (0, SIZE), (2, SIZE)] {
        for seed in 1..=sized(2, 50) {
            // The invariant checker would take too long here.
            let sim = &unchecked_sim(seed);
            let mut nodes = start_all(sim, SIZE, builder);
            sim.set_faults(Faults::NONE.with_loss(0.001).with_delay(ms(1)..ms(3)));
            let mut readers: Vec<Reader> = nodes.iter().map(Reader::new).collect();
            sim.run_for(secs(10));
            for number in 0..SIZE {
                let old = nodes.remove(0);
                Publisher::new(&old).publish(messages);
                old.leave(TIMEOUT).unwrap();
                let new = sim.start(at(number + offset).seed(nodes[0].addr())).unwrap();
                readers.push(Reader::new(&new));
                new.wait_joined(TIMEOUT).unwrap();
                nodes.push(new);
            }
            sim.run_for(TIMEOUT);
            for (index, reader) in readers.iter_mut().enumerate() {
                reader.read();
                assert_eq!(reader.missed, 0, "reader {index}, {messages} messages, at {offset}");
            }
        }
    }
}

#[test]
fn no_message_arrives_twice_after_its_publisher_was_forgotten() {
    each_seed(|sim| {
        let nodes = start_all(sim, 4, |number| builder(number).grace(secs(10)));
        let mut reader = Reader::new(&nodes[3]);
        let mut publisher = Publisher::new(&nodes[1]);
        publisher.publish(5);
        sim.run_for(secs(1));
        sim.isolate(nodes[1].addr());
        assert!(nodes[3].wait_until(secs(40), |node| node.member(nodes[1].addr()).is_none()));
        publisher.publish(5);
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has(&nodes[1], 0..10);
    });
}

/// nats-server#217: a slow consumer lost messages silently.
#[test]
#[ignore = "slow"]
fn slow_subscriber_is_told_how_many_messages_it_missed() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 2, builder);
    let mut reader = Reader::new(&nodes[1]);
    let mut publisher = Publisher::new(&nodes[0]);
    for _ in 0..200 {
        publisher.publish(100);
        sim.run_for(secs(1));
    }
    reader.read();
    assert!(reader.missed > 0);
    reader.assert_has(&nodes[0], reader.missed..20_000);
    assert_eq!(nodes[1].stats().message_losses, reader.missed);
}

/// serf#71, #465 and #692, and consul#571: old events were replayed after a join or a restart.
#[test]
fn old_messages_are_not_replayed_after_a_join_a_restart_or_a_new_subscription() {
    each_seed(|sim| {
        let nodes = start_all(sim, 4, builder);
        let mut publisher = Publisher::new(&nodes[0]);
        publisher.publish(5);
        sim.run_for(secs(1));
        nodes[3].leave(TIMEOUT).unwrap();
        let restarted = sim.start(builder(3)).unwrap();
        let newcomer = sim.start(builder(4)).unwrap();
        let mut readers = [&restarted, &newcomer, &nodes[0], &nodes[1]].map(Reader::new);
        sim.run_for(secs(5));
        publisher.publish(2);
        sim.run_for(2 * RETENTION);
        for reader in &mut readers {
            reader.assert_has(&nodes[0], 5..7);
            assert_eq!(reader.missed, 0);
        }
    });
}

#[test]
fn messages_of_a_restarted_publisher_are_not_taken_for_duplicates() {
    each_seed(|sim| {
        let nodes = start_all(sim, 3, builder);
        let mut reader = Reader::new(&nodes[0]);
        Publisher::new(&nodes[2]).publish(5);
        sim.run_for(secs(1));
        nodes[2].stop();
        let restarted = sim.start_with_clock(builder(2), -3_600_000).unwrap();
        Publisher::new(&restarted).publish(3);
        sim.run_for(TIMEOUT);
        reader.assert_has(&restarted, (0..5).chain(0..3));
    });
}

/// serf#550: payloads were limited to 512 bytes. Large values are fetched separately, so small
/// messages reach a subscriber's node before the large ones that were published earlier.
#[test]
fn large_and_small_messages_arrive_in_order() {
    each_seed(|sim| {
        let nodes = start_all(sim, 5, builder);
        let subscriptions: Vec<_> = nodes.iter().map(|node| topic(node).subscribe()).collect();
        sim.set_faults(Faults::NONE.with_loss(0.1).with_delay(ms(1)..ms(20)));
        let limit = Limits::default().value_bytes;
        let sizes = [limit, 300, 1_400, 301, 20_000, limit - 1, 302];
        for size in sizes {
            topic(&nodes[0]).publish(value_of_size(size)).unwrap();
        }
        for subscription in &subscriptions {
            for size in sizes {
                match subscription.recv_timeout(TIMEOUT).unwrap() {
                    Delivery::Message(message) => {
                        assert_eq!(message.value.as_msgpack().len(), size)
                    }
                    other => panic!("{other:?}"),
                }
            }
        }
    });
}

/// serf#530: an event that was rejected was still delivered locally.
#[test]
fn rejected_message_is_delivered_to_nobody_and_is_not_missed() {
    let sim = &checked_sim(1);
    let early = sim.start(builder(2)).unwrap();
    let early_reader = Reader::new(&early);
    assert!(matches!(topic(&early).publish(7), Err(Error::NotJoined { .. })));

    let seed = sim.start(builder(0)).unwrap();
    let mut readers = [early_reader, Reader::new(&seed)];
    sim.run_for(secs(15));
    let too_large = value_of_size(Limits::default().value_bytes + 1);
    assert!(matches!(topic(&early).publish(too_large), Err(Error::ValueTooLarge { .. })));
    Publisher::new(&early).publish(1);
    sim.run_for(secs(5));
    for reader in &mut readers {
        reader.assert_has(&early, 0..1);
        assert_eq!(reader.missed, 0);
    }
}

/// Only the first burst of large messages counts as a bulk write. Later ones have to make do with
/// the send budget, and must not expire while they wait for it.
#[test]
#[ignore = "slow"]
fn publisher_that_is_too_fast_is_slowed_down_and_loses_nothing() {
    for (members, size, count) in [(2, 300, 17_000), (6, 30_000, 1_200)] {
        let sim = &unchecked_sim(1);
        let nodes = start_all(sim, members, builder);
        let subscriptions: Vec<_> = nodes.iter().map(|node| topic(node).subscribe()).collect();
        let mut received = vec![0; nodes.len()];
        let mut read = || {
            for (subscription, received) in subscriptions.iter().zip(&mut received) {
                while let Ok(delivery) = subscription.try_recv() {
                    assert!(
                        matches!(delivery, Delivery::Message(_)),
                        "{delivery:?} after {received}"
                    );
                    *received += 1;
                }
            }
        };
        let start = sim.elapsed();
        let value = value_of_size(size);
        for _ in 0..count {
            topic(&nodes[0]).publish(value.clone()).unwrap();
            read();
        }
        println!("{count} messages of {size} bytes took {:?}", sim.elapsed() - start);
        sim.run_for(RETENTION);
        read();
        assert!(nodes[0].stats().publish_waits > 0);
        assert_eq!(received, vec![count; nodes.len()]);
        assert!(nodes.iter().all(|node| node.stats().failures == 0));
    }
}

/// Together, they offer several times as much as the cluster can carry.
#[test]
#[ignore = "slow"]
fn busy_members_lose_no_messages_and_do_not_hold_back_a_quiet_publisher() {
    // Small messages need several minutes to use up the members' allowance for bursts.
    let loads = [(4_000, 7, sized(120, 900)), (800, 7, 900), (4_000, 1, 900)];
    for (size, busy, seconds) in loads.into_iter().take(sized(2, 3)) {
        let sim = &unchecked_sim(1);
        let config = with!(Config { send_budget: 30_000, ..Config::default() });
        let slow = |number| Builder::from(config.clone()).bind(addr(number)).seed(addr(0));
        let nodes = start_all(sim, 9, slow);
        let topics: Vec<Topic> = nodes.iter().map(topic).collect();
        for second in 0..seconds {
            for topic in &topics[..busy] {
                while topic.publish_timeout(value_of_size(size), Duration::ZERO).is_ok() {}
            }
            nodes[7].set("status", format!("{second:020000}")).unwrap();
            topics[8].publish_timeout("reload", Duration::ZERO).unwrap();
            sim.run_for(secs(1));
        }
        sim.run_for(RETENTION);
        let published: u64 = nodes.iter().map(|node| node.stats().messages_published).sum();
        println!("{busy} members published {published} messages of {size} bytes");
        for node in &nodes {
            assert_eq!(node.stats().messages_received, published);
        }
    }
}

#[test]
fn publisher_waits_for_room_until_its_timeout() {
    let sim = &checked_sim(1);
    let limits = with!(Limits { keys: 16, ..Limits::default() });
    let node = sim.start(Builder::from(with!(Config { limits, ..Config::default() }))).unwrap();
    Publisher::new(&node).publish(4);
    let start = sim.elapsed();
    assert!(matches!(topic(&node).publish_timeout(4, secs(1)), Err(Error::Overloaded { .. })));
    assert_eq!(sim.elapsed() - start, secs(1));
    topic(&node).publish_timeout(4, Duration::MAX).unwrap();
    assert_eq!(sim.elapsed() - start, secs(2));
}

/// The notice of the failure comes before the message, and the newcomer never knew the sender.
#[test]
fn subscribers_are_told_when_a_member_that_was_cut_off_is_replaced_or_forgotten() {
    for successor in [Some(3), Some(9), None] {
        let sim = &checked_sim(1);
        let named = |number| builder(number).name(format!("m{number}")).grace(secs(50));
        let nodes = start_all(sim, 4, named);
        Publisher::new(&nodes[3]).publish(1);
        sim.run_for(secs(1));
        sim.isolate(nodes[3].addr());
        sim.run_for(secs(20));
        let newcomer = sim.start(named(4)).unwrap();
        let mut readers = [&nodes[1], &newcomer].map(Reader::new);
        sim.run_for(secs(10));
        readers.iter_mut().for_each(Reader::forget_notices);
        Publisher::new(&nodes[3]).publish(1);
        nodes[3].stop();
        sim.run_for(secs(1));
        sim.heal();
        let successor = successor.map(|number| sim.start(builder(number).name("m3")).unwrap());
        sim.run_for(if successor.is_some() { secs(15) } else { secs(50) });
        for reader in &mut readers {
            reader.assert_has_or_was_told(1);
        }
    }
}

#[test]
fn payloads_that_leave_with_their_sender_are_reported_within_seconds() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 3, builder);
    let mut reader = Reader::new(&nodes[0]);
    sim.set_faults(Faults::NONE.with_delay(ms(100)..ms(110)));
    let mut publisher = Publisher::new(&nodes[2]);
    for _ in 0..17 {
        publisher.publish_padded(60_000);
    }
    assert!(nodes[2].leave(ms(600)).is_err());
    sim.run_for(secs(10));
    reader.assert_has_or_was_told(17);
}

#[test]
fn message_overtakes_the_large_values_of_its_sender() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 2, builder);
    let mut reader = Reader::new(&nodes[0]);
    sim.set_faults(Faults::NONE.with_delay(ms(40)..ms(50)));
    for number in 0..200 {
        nodes[1].set(&format!("a{number}"), value_of_size(60_000)).unwrap();
    }
    Publisher::new(&nodes[1]).publish_padded(3_000);
    sim.run_for(secs(2));
    reader.assert_has(&nodes[1], 0..1);
}

#[test]
fn message_does_not_wait_for_another_member_with_a_small_budget() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 3, |number| {
        let mut config = Config::default();
        config.limits.transfer_datagrams = 8;
        if number == 2 {
            config.send_budget = 1_400;
        }
        Builder::from(config).bind(addr(number)).seed(addr(0))
    });
    let mut reader = Reader::new(&nodes[0]);
    let mut publisher = Publisher::new(&nodes[1]);
    for round in 0..10 {
        for key in ["a", "b", "c"] {
            nodes[2].set(key, format!("{round:060000}")).unwrap();
        }
        publisher.publish_padded(3_000);
        sim.run_for(secs(8));
        reader.assert_has(&nodes[1], 0..=round);
    }
}

#[test]
fn newcomer_does_not_wait_for_old_messages() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 1, builder);
    let mut publisher = Publisher::new(&nodes[0]);
    for _ in 0..200 {
        publisher.publish_padded(60_000);
    }
    sim.set_faults(Faults::NONE.with_delay(ms(75)..ms(80)));
    let newcomer = sim.start(builder(1)).unwrap();
    let mut reader = Reader::new(&newcomer);
    newcomer.wait_joined(secs(3)).unwrap();
    publisher.publish_padded(3_000);
    sim.run_for(secs(2));
    reader.assert_has(&nodes[0], 200..201);
    assert_eq!(reader.missed, 0);
}

#[test]
fn one_slow_peer_does_not_hold_back_a_publisher() {
    let sim = &unchecked_sim(1);
    let nodes = start_all(sim, 5, builder);
    let slow = with!(Faults { bytes_per_second: Some(10_000), ..Faults::NONE });
    sim.add_faults(Scope::Node(nodes[4].addr()), slow);
    for _ in 0..100 {
        topic(&nodes[0]).publish_timeout(value_of_size(60_000), Duration::ZERO).unwrap();
        sim.run_for(ms(400));
    }
}

/// Together, the messages need the link for a fifth of their retention.
#[test]
#[ignore = "slow"]
fn large_messages_that_looked_too_late_are_fetched_once_the_link_is_idle() {
    for seed in 1..=sized(10, 50) {
        let sim = &unchecked_sim(seed);
        let nodes = start_all(sim, 31, builder);
        let (subscriber, publishers) = nodes.split_last().unwrap();
        limit_bandwidth(sim, subscriber, 125_000);
        let mut reader = Reader::new(subscriber);
        sim.run_for(secs(23));
        for publisher in publishers {
            Publisher::new(publisher).publish_padded(50_000);
            sim.run_for(ms(200));
        }
        sim.run_for(RETENTION);
        for publisher in publishers {
            reader.assert_has(publisher, 0..1);
        }
    }
}

fn topic(node: &Node) -> Topic {
    node.topic("topic").unwrap()
}

fn limit_bandwidth(sim: &Sim, node: &Node, bytes_per_second: u64) {
    let link = Link::UNLIMITED.with_bytes_per_second(bytes_per_second);
    let link = link.with_delay(ms(30)).with_queue(ms(300));
    sim.set_links(node.addr(), link, link);
}

/// The first of two nodes publishes `count` messages of this size, and then a tiny one. The other
/// is cut off when it knows of them all, but still lacks some. Meanwhile, the publisher drops its
/// tombstones, so the subscriber has to fetch the whole map afterward. As soon as it begins to, it
/// is cut off again.
fn cut_off_during_a_full_transfer(sim: &Sim, count: usize, size: usize) -> (Vec<Node>, Reader) {
    let limits = with!(Limits { keys: 200, ..Limits::default() });
    let nodes = start_all(sim, 2, |number| builder(number).limits(limits));
    let owner = nodes[0].addr();
    let mut reader = Reader::new(&nodes[1]);
    // A full transfer has to get through these before it reaches the messages.
    for number in 0..10 {
        nodes[0].set(&format!("key/{number}"), value_of_size(500)).unwrap();
    }
    sim.run_for(secs(1));
    // The messages take a few seconds on this link, so the count overtakes them.
    limit_bandwidth(sim, &nodes[1], (count * size / 4) as u64);

    let mut publisher = Publisher::new(&nodes[0]);
    for _ in 0..count {
        publisher.publish_padded(size);
    }
    publisher.publish(1);
    let counted = |node: &Node| node.entry(owner, "grapevine/message/count").map(|it| it.version);
    assert!(sim.run_until(TIMEOUT, || counted(&nodes[1]) == counted(&nodes[0])));
    sim.isolate(owner);
    for number in 0..2 * limits.keys {
        let key = format!("session/{number}");
        nodes[0].set(&key, "open").unwrap();
        nodes[0].delete(&key).unwrap();
    }
    sim.run_for(secs(20));

    sim.heal();
    let is_in_transfer = || {
        with_core(&nodes[1], |core, _| core.members().get(owner).unwrap().progress().in_transfer())
    };
    assert!(sim.run_until(TIMEOUT, is_in_transfer));
    sim.isolate(owner);
    sim.set_links(nodes[1].addr(), Link::UNLIMITED, Link::UNLIMITED);
    reader.read();
    assert!(reader.received.len() < count, "no message is missing");
    (nodes, reader)
}

/// Publishes the numbers from 0.
struct Publisher {
    topic: Topic,
    next: u64,
}

impl Publisher {
    fn new(node: &Node) -> Publisher {
        Publisher { topic: topic(node), next: 0 }
    }

    #[track_caller]
    fn publish(&mut self, count: u64) {
        for _ in 0..count {
            self.publish_padded(0);
        }
    }

    #[track_caller]
    fn publish_padded(&mut self, size: usize) {
        self.topic.publish(format!("{:0size$}", self.next)).unwrap();
        self.next += 1;
    }
}

/// Collects the numbers that a subscriber receives.
struct Reader {
    subscription: Subscription<Delivery>,
    received: Vec<(PeerAddr, u64)>,
    missed: u64,
}

impl Reader {
    fn new(node: &Node) -> Reader {
        Reader { subscription: topic(node).subscribe(), received: Vec::new(), missed: 0 }
    }

    fn read(&mut self) {
        while let Ok(delivery) = self.subscription.try_recv() {
            match delivery {
                Delivery::Message(it) => {
                    self.received.push((it.peer, it.value.as_str().unwrap().parse().unwrap()));
                }
                Delivery::Missed { count, .. } => self.missed += count.unwrap_or(1),
            }
        }
    }

    fn forget_notices(&mut self) {
        self.read();
        self.missed = 0;
    }

    #[track_caller]
    fn assert_has_or_was_told(&mut self, messages: usize) {
        self.read();
        assert!(self.received.len() == messages || self.missed > 0, "a loss went unreported");
    }

    /// Checks that exactly these numbers have arrived from a publisher, in this order.
    #[track_caller]
    fn assert_has(&mut self, publisher: &Node, expected: impl Iterator<Item = u64>) {
        self.read();
        let from_publisher = self.received.iter().filter(|(peer, _)| *peer == publisher.addr());
        let numbers: Vec<u64> = from_publisher.map(|(_, number)| *number).collect();
        assert_eq!(numbers, expected.collect::<Vec<_>>(), "{} missed", self.missed);
    }
}

#[test]
fn expired_message_no_longer_holds_its_publisher_back() {
    let sim = &checked_sim(1);
    let mut config = Config::default();
    config.send_budget = 1_400;
    let nodes = start_all(sim, 4, |it| Builder::from(config.clone()).bind(addr(it)).seed(addr(0)));
    let topic = nodes[0].topic("topic").unwrap();
    topic.publish(value_of_size(60_000)).unwrap();
    sim.run_for(secs(61));
    topic.publish_timeout("next", Duration::ZERO).unwrap();
}
