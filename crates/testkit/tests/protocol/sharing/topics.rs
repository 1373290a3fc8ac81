//! Messages arrive once and in order, or are counted as missed.

use grapevine::sim::Faults;
use grapevine::{Delivery, Error, Limits, Subscription, Topic};
use grapevine_testkit::{ms, sized};

use super::*;

/// The time for which a publisher keeps a message.
const RETENTION: Duration = secs(60);

#[test]
fn every_subscriber_of_a_topic_receives_its_messages_and_no_others() {
    let sim = &Sim::new(1);
    let nodes = start_all(sim, 3, |number| builder(number).name(format!("m{number}")));
    let subscriptions = [0, 1, 1, 2].map(|number| topic(&nodes[number]).subscribe());
    let other = Topic::new(&nodes[1], "topic/other").unwrap().subscribe();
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
        let sim = &Sim::new(seed);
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
            assert_eq!(reader.missed, 0);
        }
    }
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
fn subscriber_is_told_exactly_how_many_messages_a_long_partition_cost() {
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
        sim.heal();
        sim.run_for(TIMEOUT);
        reader.assert_has(&nodes[0], (0..5).chain(22..25));
        assert_eq!(reader.missed, 17);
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
            sim.heal();
            sim.run_for(TIMEOUT);
            reader.assert_has(&nodes[0], 0..received);
            assert_eq!(reader.missed, 17);
        });
    }
}

#[test]
fn subscriber_that_was_suspended_for_hours_is_told_what_it_missed() {
    let sim = &Sim::new(1);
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
    assert_eq!(reader.missed, 5);
}

/// By the clock of the subscriber, these messages were published before it had joined.
#[test]
fn subscriber_whose_clock_stood_still_counts_what_it_missed() {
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
        assert_eq!(reader.missed, 2);
    });
}

#[test]
fn messages_of_other_topics_do_not_count_as_missed() {
    let sim = &Sim::new(1);
    let nodes = start_all(sim, 4, builder);
    let mut reader = Reader::new(&nodes[3]);
    let mut publisher = Publisher::new(&nodes[0]);
    sim.isolate(nodes[3].addr());
    for _ in 0..4 {
        publisher.publish(1);
        Topic::new(&nodes[0], "other").unwrap().publish("unrelated").unwrap();
    }
    sim.run_for(RETENTION + secs(10));
    sim.heal();
    sim.run_for(TIMEOUT);
    reader.assert_has(&nodes[0], 0..0);
    assert_eq!(reader.missed, 4);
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
        assert_eq!(reader.missed, 0);
    });
}

/// nats-server#217: a slow consumer lost messages silently.
#[test]
#[ignore = "slow"]
fn slow_subscriber_is_told_how_many_messages_it_missed() {
    let sim = &Sim::new(1);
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
}

/// serf#71, #465 and #692, and consul#571: old events were replayed after a join or a restart.
#[test]
fn old_messages_are_not_replayed_after_a_join_a_restart_or_a_new_subscription() {
    each_seed(|sim| {
        let nodes = start_all(sim, 4, builder);
        let mut publisher = Publisher::new(&nodes[0]);
        publisher.publish(5);
        sim.run_for(secs(1));
        nodes[3].stop();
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
        assert_eq!(reader.missed, 0);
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
            publish_patiently(sim, &topic(&nodes[0]), &value_of_size(size));
        }
        for subscription in &subscriptions {
            for size in sizes {
                match subscription.recv_timeout(TIMEOUT).unwrap() {
                    Delivery::Message(message) => assert_eq!(message.value.as_bytes().len(), size),
                    other => panic!("{other:?}"),
                }
            }
        }
    });
}

/// serf#530: an event that was rejected was still delivered locally.
#[test]
fn rejected_message_is_delivered_to_nobody_and_is_not_missed() {
    let sim = &Sim::new(1);
    let early = sim.start(builder(2)).unwrap();
    let early_reader = Reader::new(&early);
    assert!(matches!(topic(&early).publish(&7), Err(Error::NotJoined { .. })));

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
        let sim = &Sim::new(1);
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
        let mut refusals = 0;
        for _ in 0..count {
            refusals += publish_patiently(sim, &topic(&nodes[0]), &value);
            read();
        }
        println!("{count} messages of {size} bytes took {:?}", sim.elapsed() - start);
        sim.run_for(RETENTION);
        read();
        assert!(refusals > 0);
        assert_eq!(received, vec![count; nodes.len()]);
        assert!(nodes.iter().all(|node| node.stats().failures == 0));
    }
}

fn topic(node: &Node) -> Topic {
    Topic::new(node, "topic").unwrap()
}

/// Retries for as long as the publisher is told to. Returns the number of refusals.
fn publish_patiently(sim: &Sim, topic: &Topic, value: &Value) -> usize {
    for refusals in 0..1_000 {
        match topic.publish(value.clone()) {
            Ok(_) => return refusals,
            Err(Error::Overloaded { retry_after, .. }) => sim.run_for(retry_after),
            Err(error) => panic!("{error}"),
        }
    }
    panic!("the publisher stays overloaded");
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
            self.topic.publish(&self.next).unwrap();
            self.next += 1;
        }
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
                Delivery::Message(it) => self.received.push((it.peer, it.value.decode().unwrap())),
                Delivery::Missed { count } => self.missed += count,
            }
        }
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
