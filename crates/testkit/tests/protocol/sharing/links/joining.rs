//! Joins over slow or broken links.

use super::*;

#[test]
fn join_does_not_wait_for_old_messages() {
    let sim = unchecked_sim(1);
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
#[ignore = "slow"]
fn newcomers_that_join_together_over_slow_links_wait_for_the_whole_table() {
    let sim = unchecked_sim(1);
    let first = mixed_cluster(&sim, 0, 1);
    import(&first[0], 500, 500);
    let start = |number| {
        put_behind_modem(&sim, number, ms(50));
        Member::start(&sim, builder(number))
    };
    let newcomers: Vec<Member> = (1..16).map(start).collect();
    let is_ready = |member: &Member| {
        let is_ready = member.node.health().is_ready();
        assert!(!is_ready || member.node.stats().shared_keys == 500, "{}", member.node.addr());
        is_ready
    };
    assert!(sim.run_until(secs(400), || newcomers.iter().filter(|it| is_ready(it)).count() == 15));
}

/// Each of them hears from many newcomers long before it hears from the member. On the longer link,
/// the member has only just answered when their wait ends.
#[test]
fn seeds_that_start_together_do_not_overlook_a_distant_member() {
    for round_trip in [ms(1_400), ms(2_000)] {
        let sim = &unchecked_sim(1);
        let member = Member::join(sim, builder(0));
        member.shared.set("mode", "fast").unwrap();
        put_behind_modem(sim, 0, round_trip);
        let start = |number| Member::start(sim, builder(number).seed(addr(1)).seed(addr(number)));
        let seeds: Vec<Member> = (1..12).map(start).collect();
        let is_ready = |seed: &&Member| {
            let is_ready = seed.node.health().is_ready();
            assert!(!is_ready || seed.get("mode").is_some(), "{}", seed.node.addr());
            is_ready
        };
        assert!(sim.run_until(secs(25), || seeds.iter().filter(is_ready).count() == 11));
    }
}

#[test]
fn newcomers_that_are_cut_off_together_wait_for_the_whole_table() {
    let sim = unchecked_sim(1);
    let members = cluster(&sim, 2);
    import(&members[0], 1_000, 500);
    let newcomers = [2, 3].map(|number| {
        put_behind_modem(&sim, number, ms(50));
        Member::start(&sim, builder(number))
    });
    sim.run_for(secs(8));
    sim.cut(&addrs(&members), &addrs(&newcomers));
    sim.run_for(secs(90));
    assert!(newcomers.iter().all(|it| !it.node.health().is_ready()));
    sim.engine().heal();
    for newcomer in &newcomers {
        newcomer.node.wait_joined(secs(60)).unwrap();
        assert_eq!(newcomer.node.stats().shared_keys, 1_000);
    }
}

/// Starts seeds behind modems, and cuts them off for 90 s while they are fetching the table.
fn cut_off_seeds(sim: &Sim, count: u8) -> (Vec<Member>, Vec<Member>) {
    let members = cluster(sim, 2);
    import(&members[0], 1_000, 500);
    let start = |number| {
        put_behind_modem(sim, number, ms(50));
        Member::start(sim, builder(number).seed(addr(number)))
    };
    let seeds: Vec<Member> = (2..2 + count).map(start).collect();
    sim.run_for(secs(8));
    sim.cut(&addrs(&members), &addrs(&seeds));
    sim.run_for(secs(90));
    assert!(seeds.iter().all(|it| !it.node.health().is_ready()));
    (members, seeds)
}

#[test]
fn seeds_that_are_cut_off_do_not_start_a_cluster_with_part_of_the_table() {
    for count in [1, 2] {
        let sim = unchecked_sim(1);
        let (_members, seeds) = cut_off_seeds(&sim, count);
        sim.heal();
        for seed in &seeds {
            seed.node.wait_joined(secs(60)).unwrap();
            assert_eq!(seed.node.stats().shared_keys, 1_000);
        }
    }
}

#[test]
fn seed_with_part_of_the_table_starts_a_cluster_once_it_has_forgotten_the_old_one() {
    let sim = unchecked_sim(1);
    let (_members, seeds) = cut_off_seeds(&sim, 1);
    let error = seeds[0].node.wait_joined(secs(1)).unwrap_err().to_string();
    assert!(error.contains("lost touch before all shared keys had arrived"), "{error}");
    seeds[0].node.wait_joined(GRACE).unwrap();
}

#[test]
fn shared_writes_that_overload_a_newcomers_link_do_not_hold_up_its_join() {
    let sim = unchecked_sim(1);
    let members = cluster(&sim, 3);
    import(&members[0], 300, 1_000);
    put_behind_modem(&sim, 3, ms(300));
    let newcomer = Member::start(&sim, builder(3));
    for number in 0..4_000 {
        let key = format!("key/{}", number * 7 % 300);
        members[0].shared.set(&key, format!("{number:01000}")).unwrap();
        sim.run_for(STEP);
    }
    assert!(newcomer.node.health().is_ready());
}

#[test]
fn newcomer_moves_on_from_a_slow_seed() {
    each_seed(|sim| {
        put_behind_modem(sim, 0, ms(50));
        put_behind_modem(sim, 1, ms(50));
        let members = cluster(sim, 3);
        import(&members[2], 1_000, 500);
        settle(sim, &members, 1_000);
        sim.run_for(secs(20));
        let newcomer = Member::start(sim, builder(3));
        // The fast member would otherwise be the first to answer.
        sim.cut(&[newcomer.node.addr()], &addrs(&members[2..]));
        sim.run_for(secs(1));
        sim.heal();
        // A modem would need at least 16 s.
        newcomer.node.wait_joined(secs(10)).unwrap();
        assert_eq!(newcomer.node.stats().shared_keys, 1_000);
    });
}

/// The seed is still joining too when the others first ask it for the table.
#[test]
fn newcomers_get_the_table_from_a_slow_seed_after_a_cold_start() {
    let sim = unchecked_sim(1);
    let with_disk = || builder(0).data_dir("/var/lib/shop");
    let seed = Member::join(&sim, with_disk());
    import(&seed, 500, 500);
    seed.node.leave(TIMEOUT).unwrap();
    put_behind_modem(&sim, 0, ms(50));
    let mut members = vec![Member::start(&sim, with_disk())];
    members.extend((1..16).map(|number| Member::start(&sim, builder(number))));
    let is_ready = |member: &Member| member.node.health().is_ready();
    assert!(sim.run_until(TIER_3_TIMEOUT, || members.iter().all(is_ready)));
    assert!(members.iter().all(|member| member.node.stats().shared_keys == 500));
}

#[test]
fn saved_keys_are_readable_while_the_join_is_still_under_way() {
    let sim = unchecked_sim(1);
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
        assert!(seed.node.value(member.node.addr(), "role").is_some());
    });
}
