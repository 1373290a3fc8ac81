//! Each link sets its own pace: changes leave at once on fast links, and never flood slow ones.
//!
//! These run without the checker, which would compare thousands of messages after every step.

use grapevine::sim::{Faults, Link, Scope};
use grapevine::{Delivery, Event, EventFilter, SetOptions, Subscription, Topic};
use grapevine_testkit::ms;
use grapevine_testkit::nodes::round_trip;

use super::*;

const RATE: u64 = 32_000;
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
    Topic::new(&member.node, "news").unwrap()
}

/// Publishes `per_second` messages of 100 bytes a second for this long. Returns their number.
fn publish_for(sim: &Sim, topic: &Topic, per_second: u32, time: Duration) -> usize {
    let count = per_second as usize * time.as_secs() as usize;
    for _ in 0..count {
        topic.publish_timeout(&"x".repeat(100), Duration::ZERO).unwrap();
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

#[track_caller]
fn assert_no_failures(events: &Subscription) {
    assert_eq!(events.try_iter().filter(|it| matches!(it, Event::PeerFailed { .. })).count(), 0);
}

#[test]
fn import_ends_in_a_time_that_fits_the_link() {
    for writer in [0, 5] {
        let sim = Sim::new(1);
        let members = mixed_cluster(&sim, 5, 1);
        let events = members[0].node.subscribe(EventFilter::all());
        import(&members[writer], 1_000, 200);
        let has_all = |member: &Member| member.node.stats().shared_keys == 1_000;
        assert!(sim.run_until(secs(45), || members.iter().all(has_all)), "writer {writer}");
        sim.run_for(secs(20));
        assert!(traffic(&sim, &members[5]) < 1_000);
        assert_no_failures(&events);
    }
}

#[test]
fn messages_that_fill_a_quarter_of_the_link_all_arrive_despite_an_outage() {
    let sim = Sim::new(1);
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
    let sim = Sim::new(1);
    let members = mixed_cluster(&sim, 2, 1);
    let publisher = &members[0].node;
    let slow = &members[2].node;
    let messages = news(&members[2]).subscribe();
    let topic = news(&members[0]);
    let events = slow.subscribe(EventFilter::all());
    for _ in 0..12 {
        publisher.set_with("lease", "held", SetOptions::new().ttl(secs(30))).unwrap();
        publish_for(&sim, &topic, 500, secs(10));
        assert!(slow.get(publisher.addr(), "lease").is_some());
    }
    let (got, missed) = deliveries(&messages);
    assert!(got as u64 * 100 > RATE * 120 / 3 && missed > 0, "{got} messages, {missed} notices");
    assert_no_failures(&events);
}

#[test]
fn large_messages_keep_arriving_when_they_do_not_all_fit() {
    let sim = Sim::new(1);
    let members = mixed_cluster(&sim, 2, 1);
    let messages = news(&members[2]).subscribe();
    let topic = news(&members[0]);
    let got = [(); 4].map(|()| {
        for _ in 0..60 {
            topic.publish(&"x".repeat(60_000)).unwrap();
            sim.run_for(secs(1));
        }
        deliveries(&messages).0
    });
    assert!(got.iter().all(|count| *count >= 12), "{got:?} per minute, where 32 would fit");
}

#[test]
fn random_loss_does_not_throttle_a_slow_link() {
    let sim = Sim::new(1);
    put_behind_modem(&sim, 4, ms(300));
    let members = cluster(&sim, 5);
    sim.add_faults(Scope::Node(addr(4).into()), Faults::NONE.with_loss(0.3));
    let messages = news(&members[4]).subscribe();
    let topic = news(&members[0]);
    for _ in 0..1_200 {
        topic.publish(&"x".repeat(1_000)).unwrap();
        sim.run_for(ms(125));
    }
    sim.run_for(secs(30));
    assert_eq!(deliveries(&messages).0, 1_200);
}

#[test]
fn messages_and_shared_writes_leave_at_once_beside_routine_chatter() {
    let sim = Sim::new(1);
    let members = cluster(&sim, 12);
    let messages = news(&members[11]).subscribe();
    let topic = news(&members[0]);
    for round in 0..100 {
        for member in &members {
            member.node.set("gauge", &round).unwrap();
        }
        sim.run_for(ms(40));
        topic.publish(&round).unwrap();
        members[1].shared.set("round", &round.to_string()).unwrap();
        sim.run_for(STEP);
        assert_eq!(deliveries(&messages), (1, 0), "round {round}");
        assert_all_read(&members, "round", Some(&round.to_string()));
    }
}

#[test]
fn rare_change_leaves_at_once_while_routine_ones_stay_batched() {
    let sim = Sim::new(1);
    let members = cluster(&sim, 12);
    let chatter = |rounds: std::ops::Range<u32>| {
        for round in rounds {
            for member in &members {
                member.node.set("gauge", &round).unwrap();
            }
            sim.run_for(STEP);
        }
    };
    chatter(0..200);
    let sent = members[0].node.stats().datagrams_sent;
    chatter(200..400);
    let sent = members[0].node.stats().datagrams_sent - sent;
    assert!(sent < 150, "{sent} datagrams for 200 rounds");
    members[0].node.set("flag", "up").unwrap();
    sim.run_for(STEP);
    assert!(members.iter().all(|it| it.node.get(members[0].node.addr(), "flag").is_some()));
}

#[test]
#[ignore = "slow"]
fn members_on_one_switch_do_not_wait_for_slow_ones() {
    let sim = Sim::new(1);
    let members = mixed_cluster(&sim, 3, 20);
    let topic = news(&members[0]);
    publish_for(&sim, &topic, 20, secs(10));
    let subscriptions = [1, 2].map(|number| news(&members[number]).subscribe());
    for _ in 0..200 {
        topic.publish("x").unwrap();
        sim.run_for(STEP);
        assert_eq!(subscriptions.each_ref().map(deliveries), [(1, 0); 2]);
        sim.run_for(ms(40));
    }
}

#[test]
fn join_does_not_wait_for_old_messages() {
    let sim = Sim::new(1);
    let members = cluster(&sim, 3);
    let topic = news(&members[0]);
    publish_for(&sim, &topic, 100, secs(40));
    put_behind_modem(&sim, 3, ms(50));
    let newcomer = Member::start(&sim, builder(3));
    publish_for(&sim, &topic, 30, secs(3));
    assert!(newcomer.node.health().is_ready());
    let received = newcomer.node.stats().bytes_received;
    assert!(received < 60_000, "{received} bytes, beside 400,000 of old messages");
}

#[test]
fn saved_keys_are_readable_while_the_join_is_still_under_way() {
    let sim = Sim::new(1);
    let members = cluster(&sim, 2);
    let with_disk = || builder(2).data_dir("/var/lib/shop");
    let shop = Member::join(&sim, with_disk());
    shop.shared.set("mode", "fast").unwrap();
    shop.node.leave(TIMEOUT).unwrap();
    import(&members[0], 2_000, 500);
    put_behind_modem(&sim, 2, ms(50));
    let shop = Member::start(&sim, with_disk());
    shop.shared.wait_readable(secs(11)).unwrap();
    assert!(!shop.node.health().is_ready());
    assert_eq!(shop.get("mode").as_deref(), Some("fast"));
}

/// It lists itself among its seeds, so it would found a cluster if nobody answered.
#[test]
fn seed_on_a_long_link_is_not_ready_before_it_has_the_clusters_keys() {
    each_seed(|sim| {
        let member = Member::join(sim, at(1));
        member.node.set("role", "web").unwrap();
        sim.set_faults(round_trip(ms(1_500)));
        let seed = Member::join(sim, at(0).seed(addr(0)).seed(addr(1)));
        assert!(seed.node.get(member.node.addr(), "role").is_some());
    });
}
