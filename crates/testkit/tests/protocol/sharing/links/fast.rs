//! Changes leave at once on fast links, whatever else is going on.

use super::*;

#[test]
fn messages_and_shared_writes_leave_at_once_beside_routine_chatter() {
    let sim = unchecked_sim(1);
    let members = cluster(&sim, 12);
    let messages = news(&members[11]).subscribe();
    let topic = news(&members[0]);
    for round in 0..100 {
        for member in &members {
            member.node.set("gauge", round).unwrap();
        }
        sim.run_for(ms(40));
        topic.publish(round).unwrap();
        members[1].shared.set("round", round.to_string()).unwrap();
        sim.run_for(STEP);
        assert_eq!(deliveries(&messages), (1, 0), "round {round}");
        assert_all_read(&members, "round", Some(&round.to_string()));
    }
}

#[test]
fn rare_change_leaves_at_once_while_routine_ones_stay_batched() {
    let sim = unchecked_sim(1);
    let members = cluster(&sim, 12);
    let chatter = |rounds: std::ops::Range<u32>| {
        for round in rounds {
            for member in &members {
                member.node.set("gauge", round).unwrap();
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
    assert!(members.iter().all(|it| it.node.value(members[0].node.addr(), "flag").is_some()));
}

#[test]
#[ignore = "slow"]
fn members_on_one_switch_do_not_wait_for_slow_ones() {
    // In the larger site, some members have only slow neighbors, and no direct link leads to them.
    for lan in [3, 20] {
        let sim = unchecked_sim(1);
        let members = mixed_cluster(&sim, lan, 20);
        let site = &members[..lan.into()];
        publish_for(&sim, &news(&site[0]), 20, secs(10));
        sim.run_for(secs(1));
        let subscriptions: Vec<_> = site.iter().map(|it| news(it).subscribe()).collect();
        for publisher in site.iter().cycle().take(100) {
            news(publisher).publish("x").unwrap();
            sim.run_for(STEP * 2);
            assert!(subscriptions.iter().all(|it| deliveries(it) == (1, 0)), "{lan} on the LAN");
            sim.run_for(ms(30));
        }
        import(&members[0], 1_000, 200);
        let has_all = |member: &Member| member.node.stats().shared_keys == 1_000;
        assert!(sim.run_until(secs(2), || site.iter().all(has_all)), "{lan} on the LAN");
    }
}

#[test]
#[ignore = "slow"]
fn members_of_a_large_site_among_slow_ones_are_told_to_set_a_zone() {
    let sim = unchecked_sim(1);
    sim.engine().record();
    let _members = mixed_cluster(&sim, 12, 12);
    sim.run_for(secs(20));
    assert!(sim.engine().recorded().contains("give each site's members a `zone`"));
}
