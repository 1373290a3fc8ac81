//! Each link sets its own pace: changes leave at once on fast links, and never flood slow ones.
//!
//! These run without the checker, which would compare thousands of messages after every step.

mod crowded;
mod fast;
mod joining;
mod trickles;

use grapevine_cluster::sim::{Faults, Link, Scope};
use grapevine_cluster::{Config, Delivery, SetOptions, Subscription, Topic};
use grapevine_testkit::nodes::round_trip;
use grapevine_testkit::{ms, unchecked_sim};

use super::*;

const RATE: u64 = 32_000;
/// In tier 3, an overload only has to end.
const TIER_3_TIMEOUT: Duration = secs(600);
const STEP: Duration = ms(10);

/// Puts a host behind a link of 256 kbit/s with a queue of two seconds.
fn put_behind_modem(sim: &Sim, number: u8, round_trip: Duration) {
    let link =
        Link::UNLIMITED.with_bytes_per_second(RATE).with_queue(secs(2)).with_delay(round_trip / 2);
    sim.set_links(addr(number).into(), link, link);
}

/// Starts `lan` members on one switch, followed by `slow` members behind modems.
fn mixed_cluster(sim: &Sim, lan: u8, slow: u8) -> Vec<Member> {
    for number in lan..lan + slow {
        put_behind_modem(sim, number, ms(50));
    }
    cluster(sim, lan + slow)
}

fn news(member: &Member) -> Topic {
    member.node.topic("news").unwrap()
}

/// Publishes `per_second` messages of 100 bytes a second for this long. Returns their number.
fn publish_for(sim: &Sim, topic: &Topic, per_second: u32, time: Duration) -> usize {
    let count = per_second as usize * time.as_secs() as usize;
    for _ in 0..count {
        topic.publish_timeout("x".repeat(100), Duration::ZERO).unwrap();
        sim.run_for(secs(1) / per_second);
    }
    count
}

/// The number of waiting messages, and of notices about missed ones.
fn deliveries(messages: &Subscription<Delivery>) -> (usize, usize) {
    let (got, missed): (Vec<_>, Vec<_>) =
        messages.try_iter().partition(|it| matches!(it, Delivery::Message(_)));
    (got.len(), missed.len())
}

/// The bytes per second that a member sends and receives during the next ten seconds.
fn traffic(sim: &Sim, member: &Member) -> u64 {
    let total = || member.node.stats().bytes_sent + member.node.stats().bytes_received;
    let before = total();
    sim.run_for(secs(10));
    (total() - before) / 10
}

/// How often any of the members has reported another one as failed.
fn failures(members: &[Member]) -> u64 {
    members.iter().map(|member| member.node.stats().failures).sum()
}

#[test]
fn import_ends_in_a_time_that_fits_the_link() {
    for writer in [0, 5] {
        let sim = unchecked_sim(1);
        let members = mixed_cluster(&sim, 5, 1);
        import(&members[writer], 1_000, 200);
        let has_all = |member: &Member| member.node.stats().shared_keys == 1_000;
        assert!(sim.run_until(secs(45), || members.iter().all(has_all)), "writer {writer}");
        sim.run_for(secs(20));
        assert!(traffic(&sim, &members[5]) < 1_000);
        assert_eq!(failures(&members), 0);
    }
}

/// Like `tc` on a LAN, the link is slow without being long. One such member that serves many others
/// is tier 3, which promises only that the overload ends.
#[test]
#[ignore = "slow"]
fn burst_from_behind_a_traffic_shaper_reaches_every_reader() {
    for seed in 1..=6 {
        let sim = unchecked_sim(seed);
        let shaper = Link::UNLIMITED.with_bytes_per_second(RATE).with_queue(secs(2));
        sim.set_links(addr(12).into(), shaper, Link::UNLIMITED);
        let nodes = start_all(&sim, 13, |it| builder(it).zone(format!("zone-{}", it / 2)));
        sim.run_for(secs(20));
        for key in 0..1_000 {
            nodes[12].set(&key.to_string(), "x".repeat(200)).unwrap();
        }
        let has_all = |node: &Node| node.value(addr(12), "999").is_some();
        assert!(sim.run_until(secs(120), || nodes.iter().all(has_all)));
    }
}

#[test]
fn newcomer_that_has_the_table_leaves_a_slow_newcomer_alone() {
    let sim = unchecked_sim(1);
    let members = cluster(&sim, 2);
    import(&members[0], 10_000, 100);
    let start = |number| sim.start(Node::builder().bind(addr(number)).seed(addr(0))).unwrap();
    put_behind_modem(&sim, 3, ms(50));
    let slow = start(3);
    assert!(sim.run_until(secs(90), || slow.stats().shared_keys > 7_000));
    sim.set_links(addr(2).into(), Link::UNLIMITED.with_delay(ms(50)), Link::UNLIMITED);
    let before = slow.stats().bytes_sent;
    let fast = start(2);
    assert!(sim.run_until(secs(5), || fast.health().is_ready()));
    sim.run_for(secs(10));
    let sent = slow.stats().bytes_sent - before;
    assert!(sent < 60_000, "{sent}");
}

/// The bytes that a slow member receives to catch up, after it has missed 160 writes that are
/// spread over a table with this many keys.
fn cost_of_catching_up(seed: u64, keys: usize, key_bytes: usize, max_datagram: usize) -> u64 {
    let sim = unchecked_sim(seed);
    put_behind_modem(&sim, 1, ms(50));
    let mut config = Config::default();
    config.max_datagram = max_datagram;
    let builder = |number| Builder::from(config.clone()).bind(addr(number)).seed(addr(0));
    let members = [0, 1].map(|number| Member::join(&sim, builder(number)));
    let write = |step, value: &str| {
        for number in (0..keys).step_by(step) {
            members[0].shared.set(&format!("{number:0key_bytes$}"), value).unwrap();
        }
    };
    write(1, "old");
    sim.run_for(secs(60));
    settle(&sim, &members, keys);
    sim.isolate(members[1].node.addr());
    sim.run_for(secs(30));
    write(keys / 160, "new");
    sim.run_for(secs(30));
    let before = members[1].node.stats().bytes_received;
    sim.heal();
    settle(&sim, &members, keys);
    members[1].node.stats().bytes_received - before
}

#[test]
fn catching_up_does_not_cost_a_list_of_the_whole_table() {
    // An idle path starts over, and in about one run in seven its window overshoots this link.
    let mut bytes: Vec<_> =
        (1..=7).map(|seed| cost_of_catching_up(seed, 16_000, 12, 1_400)).collect();
    bytes.sort_unstable();
    assert!(bytes[3] < 160_000, "{bytes:?}");
}

#[test]
fn member_catches_up_on_the_longest_keys_in_the_smallest_datagrams() {
    cost_of_catching_up(1, 800, 256, 576);
}

#[test]
fn messages_that_fill_a_quarter_of_the_link_all_arrive_despite_an_outage() {
    let sim = unchecked_sim(1);
    let members = mixed_cluster(&sim, 5, 1);
    let messages = news(&members[5]).subscribe();
    let topic = news(&members[0]);
    let mut published = publish_for(&sim, &topic, 80, secs(10));
    sim.isolate(members[5].node.addr());
    published += publish_for(&sim, &topic, 80, secs(5));
    sim.engine().heal();
    published += publish_for(&sim, &topic, 80, secs(25));
    sim.run_for(secs(2));
    assert_eq!(deliveries(&messages), (published, 0));
}

#[test]
#[ignore = "slow"]
fn overloaded_member_gets_what_fits_and_keeps_the_publishers_lease() {
    let sim = unchecked_sim(1);
    let members = mixed_cluster(&sim, 2, 1);
    let publisher = &members[0].node;
    let slow = &members[2].node;
    let messages = news(&members[2]).subscribe();
    let topic = news(&members[0]);
    for _ in 0..12 {
        publisher.set_with("lease", "held", SetOptions::new().ttl(secs(30))).unwrap();
        publish_for(&sim, &topic, 500, secs(10));
        assert!(slow.value(publisher.addr(), "lease").is_some());
    }
    let (got, missed) = deliveries(&messages);
    assert!(got as u64 * 100 > RATE * 120 / 3 && missed > 0, "{got} messages, {missed} notices");
    assert_eq!(failures(&members), 0);
}

/// Whether a lease outlasts its owner's large values and messages, with three members behind
/// modems.
fn does_slow_publisher_keep_its_lease(seed: u64) -> bool {
    let sim = unchecked_sim(seed);
    for number in 2..5 {
        put_behind_modem(&sim, number, ms(800));
        sim.add_faults(Scope::Node(addr(number).into()), Faults::NONE.with_loss(0.03));
    }
    let members = cluster(&sim, 5);
    let publisher = &members[2].node;
    let renew = || publisher.set_with("lease", "held", SetOptions::new().ttl(secs(30)));
    renew().unwrap();
    sim.run_for(secs(5));
    for number in 0..8 {
        publisher.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
    }
    (0..90).all(|second| {
        if second % 10 == 0 {
            renew().unwrap();
        }
        publish_for(&sim, &news(&members[2]), 20, secs(1));
        members.iter().all(|member| member.node.value(publisher.addr(), "lease").is_some())
    })
}

#[test]
#[ignore = "slow"]
fn lease_outlasts_large_values_on_an_overloaded_uplink() {
    for seed in 0..10 {
        assert!(does_slow_publisher_keep_its_lease(seed), "seed {seed}");
    }
}

/// The members on the LAN ask each other in between, but none of them has the renewal.
#[test]
#[ignore = "slow"]
fn distant_publisher_that_fills_a_quarter_of_its_link_keeps_its_lease_and_loses_nothing() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 5, ms(1_500));
    let members = cluster(&sim, 6);
    let publisher = &members[5].node;
    let messages = news(&members[0]).subscribe();
    let topic = news(&members[5]);
    let mut published = 0;
    for round in 0..12 {
        publisher.set_with("lease", "held", SetOptions::new().ttl(secs(30))).unwrap();
        published += publish_for(&sim, &topic, 80, secs(10));
        let has_lease = |it: &Member| it.node.value(publisher.addr(), "lease").is_some();
        assert!(members.iter().all(has_lease), "round {round}");
    }
    sim.run_for(secs(60));
    assert_eq!(deliveries(&messages), (published, 0));
}

/// The readers ask for snapshots, but the writer serves only one of them at a time.
#[test]
#[ignore = "slow"]
fn steady_writes_of_a_slow_member_starve_no_reader() {
    for seed in 1..=3 {
        let sim = unchecked_sim(seed);
        put_behind_modem(&sim, 9, ms(40));
        let nodes = start_all(&sim, 10, |it| builder(it).zone(format!("zone-{}", it / 3)));
        for number in 0..2_400_u32 {
            nodes[9].set(&format!("key/{number}"), "x".repeat(200)).unwrap();
            sim.run_for(ms(25));
            // This one was written 30 s ago.
            let Some(earlier) = number.checked_sub(1_200) else { continue };
            let has_it =
                |node: &Node| node.value(nodes[9].addr(), &format!("key/{earlier}")).is_some();
            assert!(nodes.iter().all(has_it), "key {earlier} with seed {seed}");
        }
    }
}

#[test]
fn messages_do_not_wait_for_a_slow_publishers_large_values() {
    for size in [100, 2_000] {
        let sim = unchecked_sim(1);
        let members = mixed_cluster(&sim, 5, 1);
        let subscriptions: Vec<_> = members.iter().map(|it| news(it).subscribe()).collect();
        for number in 0..20 {
            members[5].node.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
        }
        sim.run_for(secs(5));
        for _ in 0..10 {
            news(&members[5]).publish("x".repeat(size)).unwrap();
        }
        sim.run_for(secs(15));
        assert!(subscriptions.iter().all(|it| deliveries(it) == (10, 0)), "{size} bytes");
    }
}

/// Whether a member spreads a large value within 0.5 s, after its link has become fast.
fn is_fast_again(seed: u64) -> bool {
    let sim = unchecked_sim(seed);
    let members = mixed_cluster(&sim, 10, 1);
    let is_spread_within = |version: u8, limit| {
        let key = format!("large/{version}");
        members[10].node.set(&key, "x".repeat(60_000)).unwrap();
        sim.run_until(limit, || members.iter().all(|it| it.node.find(&key).len() == 1))
    };
    assert!(is_spread_within(1, secs(60)));
    sim.set_links(addr(10).into(), Link::UNLIMITED, Link::UNLIMITED);
    sim.run_for(secs(30));
    assert!(is_spread_within(2, secs(5)));
    sim.run_for(secs(5));
    is_spread_within(3, ms(500))
}

/// In about one run in 14, a reader that hasn't used the path since asks for the old pace once.
#[test]
fn member_that_was_slow_for_a_while_serves_everyone_at_once_again() {
    assert!((1..=8).filter(|seed| is_fast_again(*seed)).count() >= 4);
}

#[test]
fn slow_members_bulk_write_does_not_hold_back_writers_on_the_lan() {
    let sim = unchecked_sim(1);
    let members = mixed_cluster(&sim, 5, 1);
    for number in 0..20 {
        members[5].node.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
    }
    let is_refused = |round: &usize| {
        sim.run_for(ms(200));
        let cautious = SetOptions::new().unless_overloaded();
        members[round % 5].node.set_with("gauge", round, cautious).is_err()
    };
    assert_eq!((0..300).filter(is_refused).count(), 0);
}

#[test]
#[ignore = "slow"]
fn last_messages_of_a_distant_publisher_reach_everyone_after_its_leave() {
    for seed in 1..=4 {
        let sim = unchecked_sim(seed);
        put_behind_modem(&sim, 16, ms(1_500));
        let members = cluster(&sim, 17);
        let subscriptions: Vec<_> = members.iter().map(|it| news(it).subscribe()).collect();
        for _ in 0..60 {
            news(&members[16]).publish("x".repeat(5_000)).unwrap();
        }
        sim.run_for(secs(2));
        members[16].node.leave(secs(60)).unwrap();
        sim.run_for(secs(60));
        // A fetch may stall for long enough to cause a needless notice.
        let got: Vec<_> = subscriptions.iter().map(|it| deliveries(it).0).collect();
        assert_eq!(got, [60; 17], "seed {seed}");
    }
}

#[test]
fn large_value_that_a_slow_member_keeps_rewriting_arrives() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 10, ms(600));
    let members = cluster(&sim, 11);
    let writer = &members[10].node;
    for round in 0..20_usize {
        writer.set("report", format!("{round:060000}")).unwrap();
        sim.run_for(secs(5));
        for member in &members {
            let value = member.node.value(writer.addr(), "report");
            let seen = value.map_or(0, |it| it.as_str().unwrap().parse().unwrap());
            assert!(round - seen <= 8, "{} has {seen} in round {round}", member.node.addr());
        }
    }
}

#[test]
fn large_lease_does_not_wait_for_other_large_values() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 10, ms(600));
    let members = cluster(&sim, 11);
    let writer = &members[10].node;
    for round in 0..12 {
        let options = SetOptions::new().ttl(secs(30));
        writer.set_with("lease", format!("{round:02000}"), options).unwrap();
        if round == 1 {
            for number in 0..25 {
                writer.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
            }
        }
        sim.run_for(secs(10));
        let has_lease = |it: &Member| it.node.value(writer.addr(), "lease").is_some();
        assert!(members.iter().all(has_lease), "round {round}");
    }
}

/// What a slow member gets if this many members each publish 60 kB and leave.
fn deliveries_after_leaves(publishers: usize, bytes_per_second: u64) -> (usize, usize) {
    let sim = unchecked_sim(1);
    let link = Link::UNLIMITED.with_queue(secs(2)).with_delay(ms(25));
    sim.set_links(addr(8).into(), link, link.with_bytes_per_second(bytes_per_second));
    let members = cluster(&sim, 9);
    let messages = news(&members[8]).subscribe();
    for member in &members[1..=publishers] {
        news(member).publish("x".repeat(60_000)).unwrap();
        member.node.leave(TIMEOUT).unwrap();
    }
    sim.run_for(secs(50));
    deliveries(&messages)
}

#[test]
fn large_message_that_is_still_arriving_after_a_leave_is_not_missed() {
    assert_eq!(deliveries_after_leaves(1, RATE / 4), (1, 0));
    // A message that waits in line for too long causes a needless notice.
    assert_eq!(deliveries_after_leaves(6, RATE).0, 6);
}

#[test]
fn large_messages_keep_arriving_when_they_do_not_all_fit() {
    let sim = unchecked_sim(1);
    let members = mixed_cluster(&sim, 2, 1);
    let messages = news(&members[2]).subscribe();
    let topic = news(&members[0]);
    let got = [(); 4].map(|()| {
        for _ in 0..60 {
            topic.publish("x".repeat(60_000)).unwrap();
            sim.run_for(secs(1));
        }
        deliveries(&messages).0
    });
    assert!(got.iter().all(|count| *count >= 12), "{got:?} per minute, where 32 would fit");
    sim.run_for(secs(70));
    assert_eq!(members[2].node.stats().backlog, 0);
}

/// If they all fetched the same messages from the publisher, none would get them in time.
#[test]
#[ignore = "slow"]
fn many_subscribers_share_a_distant_publishers_uplink() {
    let sim = unchecked_sim(1);
    let link = Link::UNLIMITED.with_queue(ms(500)).with_delay(ms(750));
    sim.set_links(addr(17).into(), link.with_bytes_per_second(2 * RATE), link);
    let members = cluster(&sim, 18);
    let subscriptions: Vec<_> = members[..17].iter().map(|it| news(it).subscribe()).collect();
    let published = publish_for(&sim, &news(&members[17]), 50, secs(150));
    sim.run_for(secs(60));
    for messages in &subscriptions {
        assert_eq!(deliveries(messages), (published, 0));
    }
}

#[test]
fn shared_leases_are_renewed_during_an_import() {
    for (writer, reader, count, size) in [(0, 5, 50, 200), (5, 0, 50, 20), (5, 0, 50, 300)] {
        let sim = unchecked_sim(1);
        let members = mixed_cluster(&sim, 5, 1);
        let leases: Vec<String> = (0..count).map(|number| format!("lease/{number}")).collect();
        for round in 0..7 {
            for lease in &leases {
                let options = SetOptions::new().ttl(secs(30));
                members[writer].shared.set_with(lease, "x".repeat(size), options).unwrap();
            }
            if round == 1 {
                import(&members[writer], 6_000, 200);
            }
            sim.run_for(secs(10));
            let held = members[reader].shared.list("lease/").unwrap().len();
            assert_eq!(held, count, "writer {writer}, {size} bytes, round {round}");
        }
    }
}

#[test]
fn shared_lease_is_renewed_during_an_import_of_large_values() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 4, ms(300));
    let members = cluster(&sim, 5);
    for second in 0..100 {
        if second % 10 == 0 {
            let options = SetOptions::new().ttl(secs(30));
            members[4].shared.set_with("worker", "x".repeat(2_000), options).unwrap();
        }
        if second == 15 {
            import(&members[4], 200, 10_000);
        }
        sim.run_for(secs(1));
        assert!(
            second < 5 || members[0].shared.value("worker").unwrap().is_some(),
            "after {second} s"
        );
    }
}

#[test]
fn flag_does_not_wait_for_an_import() {
    for (writer, reader) in [(0, 5), (5, 0)] {
        let sim = unchecked_sim(1);
        let members = mixed_cluster(&sim, 5, 1);
        import(&members[writer], 4_000, 200);
        sim.run_for(secs(10));
        members[writer].shared.set("flag", "up").unwrap();
        sim.run_for(secs(3));
        assert!(members[reader].shared.value("flag").unwrap().is_some(), "writer {writer}");
    }
}

#[test]
fn members_on_the_lan_share_a_slow_members_import_at_once() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 4, secs(1));
    sim.engine().share_links(addr(5).into(), addr(4).into());
    let members = cluster(&sim, 6);
    import(&members[4], 200, 5_000);
    let counts = || members[..4].iter().map(|member| member.node.stats().shared_keys);
    for second in 0..60 {
        let most = counts().max();
        sim.run_for(secs(1));
        assert!(counts().min() >= most, "after {second} s");
    }
}

#[test]
fn random_loss_does_not_throttle_a_slow_link() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 4, ms(300));
    let members = cluster(&sim, 5);
    sim.add_faults(Scope::Node(addr(4).into()), Faults::NONE.with_loss(0.3));
    let messages = news(&members[4]).subscribe();
    let topic = news(&members[0]);
    for _ in 0..1_200 {
        topic.publish("x".repeat(1_000)).unwrap();
        sim.run_for(ms(125));
    }
    sim.run_for(secs(30));
    assert_eq!(deliveries(&messages).0, 1_200);
}

#[test]
#[ignore = "slow"]
fn small_messages_that_fill_a_quarter_of_the_link_keep_up_despite_loss() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 4, ms(100));
    let members = cluster(&sim, 5);
    sim.add_faults(Scope::Node(addr(4).into()), Faults::NONE.with_loss(0.3));
    let messages = news(&members[4]).subscribe();
    let published = publish_for(&sim, &news(&members[0]), 80, secs(120));
    sim.run_for(secs(15));
    assert_eq!(deliveries(&messages), (published, 0));
}

#[test]
fn policer_is_not_flooded() {
    let sim = unchecked_sim(1);
    let link = Link::UNLIMITED.with_bytes_per_second(RATE).with_queue(ms(190)).with_delay(ms(20));
    sim.set_links(addr(3).into(), link.with_policer(), link.with_policer());
    let members = cluster(&sim, 4);
    let messages = news(&members[3]).subscribe();
    let published = publish_for(&sim, &news(&members[0]), 75, secs(30));
    sim.run_for(secs(2));
    assert_eq!((deliveries(&messages), failures(&members)), ((published, 0), 0));
}

#[test]
#[ignore = "slow"]
fn slow_member_is_not_reported_while_it_imports_to_many_zones() {
    let sim = unchecked_sim(1);
    for number in 1..18 {
        put_behind_modem(&sim, number, ms(50));
    }
    let nodes = start_all(&sim, 18, |number| builder(number).zone(format!("shop-{number}")));
    let members: Vec<Member> = nodes.into_iter().map(Member::new).collect();
    sim.run_for(secs(40));
    for number in 0..1_000 {
        members[1].shared.set(&format!("key/{number}"), "x".repeat(200)).unwrap();
    }
    let has_all = |member: &Member| member.node.stats().shared_keys == 1_000;
    assert!(sim.run_until(secs(120), || members.iter().all(has_all)));
    assert_eq!(failures(&members), 0);
}

#[test]
fn distant_member_gets_time_to_answer_after_lost_heartbeats() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 7, ms(1_500));
    let members = cluster(&sim, 20);
    sim.run_for(secs(20));
    for _ in 0..5 {
        sim.isolate(members[7].node.addr());
        sim.run_for(secs(2));
        sim.engine().heal();
        sim.run_for(ms(70_200));
    }
    assert_eq!(failures(&members), 0);
}

#[test]
fn distant_newcomer_suspects_nobody() {
    let sim = unchecked_sim(1);
    let members = cluster(&sim, 30);
    put_behind_modem(&sim, 30, ms(1_500));
    sim.engine().record();
    let seeds = (0..30).fold(at(30), |builder, number| builder.seed(addr(number)));
    let _newcomer = Member::join(&sim, seeds);
    sim.run_for(secs(10));
    assert!(!sim.engine().recorded().contains("refuted"));
    assert_eq!(failures(&members), 0);
}
