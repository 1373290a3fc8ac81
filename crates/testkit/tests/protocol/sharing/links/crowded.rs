//! Tier 3: several members share a slow link, or a slow member serves many others.

use super::*;

/// Starts ten members on one switch, followed by four that share a modem.
fn cluster_with_a_shop(sim: &Sim) -> Vec<Member> {
    put_behind_modem(sim, 10, ms(600));
    for number in 11..14 {
        sim.engine().share_links(addr(number).into(), addr(10).into());
    }
    cluster(sim, 14)
}

#[test]
#[ignore = "slow"]
fn import_over_a_shared_link_ends() {
    for writer in [0, 8] {
        let sim = unchecked_sim(1);
        put_behind_modem(&sim, 5, ms(50));
        for number in 6..9 {
            sim.engine().share_links(addr(number).into(), addr(5).into());
        }
        let zone = |number| if number < 5 { "center" } else { "shop" };
        let builder = |number| Node::builder().bind(addr(number)).seed(addr(0)).zone(zone(number));
        let members: Vec<_> = (0..9).map(|number| Member::join(&sim, builder(number))).collect();
        sim.run_for(secs(30));
        import(&members[writer], 5_000, 200);
        let has_all = |member: &Member| member.node.stats().shared_keys == 5_000;
        assert!(sim.run_until(TIER_3_TIMEOUT, || members.iter().all(has_all)), "writer {writer}");
    }
}

#[test]
fn large_values_cross_a_shared_link_and_its_traffic_dies_down() {
    for writer in [0, 10] {
        let sim = unchecked_sim(1);
        let members = cluster_with_a_shop(&sim);
        for number in 0..10 {
            members[writer].node.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
        }
        let has_all = |member: &Member| member.node.find("large/").len() == 10;
        assert!(sim.run_until(TIER_3_TIMEOUT, || members.iter().all(has_all)), "writer {writer}");
        sim.run_for(secs(20));
        assert!(traffic(&sim, &members[10]) < 1_000);
    }
}

/// This is tier 3: the members behind the link may each fetch a copy, and fall behind.
#[test]
#[ignore = "slow"]
fn members_that_share_a_link_get_most_messages_and_lose_none_silently() {
    for (publisher, per_second) in [(0, 80), (10, 40)] {
        let sim = unchecked_sim(1);
        let members = cluster_with_a_shop(&sim);
        let subscriptions: Vec<_> = members.iter().map(|it| news(it).subscribe()).collect();
        let count = publish_for(&sim, &news(&members[publisher]), per_second, secs(100));
        sim.run_for(secs(90));
        for (got, missed) in subscriptions.iter().map(deliveries) {
            assert!(got == count || (got > count / 2 && missed > 0), "{got} from {publisher}");
        }
    }
}

/// Only one member gets each message from the publisher, and the others have to find that member.
/// With so many slow members to serve, this is tier 3.
#[test]
#[ignore = "slow"]
fn members_that_a_slow_publisher_turns_away_lose_no_message_silently() {
    for seed in 1..=4 {
        let sim = unchecked_sim(seed);
        for number in 8..16 {
            put_behind_modem(&sim, number, ms(300));
        }
        let members = cluster(&sim, 16);
        let subscriptions: Vec<_> = members.iter().map(|it| news(it).subscribe()).collect();
        for number in 0..8 {
            members[8].node.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
        }
        for _ in 0..90 {
            news(&members[8]).publish("x".repeat(2_000)).unwrap();
            sim.run_for(secs(1));
        }
        sim.run_for(secs(90));
        for (got, missed) in subscriptions.iter().map(deliveries) {
            assert!(got == 90 || (got > 0 && missed > 0), "{got} messages with seed {seed}");
        }
    }
}
