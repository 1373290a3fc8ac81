//! Which write to a shared key wins, and what readers see of it.

use grapevine_cluster::sim::Faults;
use grapevine_cluster::{Error, Limits};
use grapevine_testkit::ms;

use super::*;

const DAY_MS: i64 = 86_400_000;

#[test]
fn any_member_sets_lists_and_deletes_shared_keys() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 5);
    members[0].shared.set("config/b", "1").unwrap();
    members[1].shared.set("config/a", "2").unwrap();
    members[2].shared.set("other", "3").unwrap();
    sim.run_for(secs(1));
    let listed = |member: &Member| -> Vec<String> {
        member.shared.list("config/").unwrap().iter().map(|entry| entry.key.to_string()).collect()
    };
    for member in &members {
        assert_eq!(listed(member), ["config/a", "config/b"]);
    }

    members[3].shared.delete("config/a").unwrap();
    assert_eq!(members[3].get("config/a"), None, "a writer reads its own write at once");
    members[4].shared.set("config/b", "4").unwrap();
    assert_eq!(members[4].get("config/b").unwrap(), "4");
    sim.run_for(secs(1));
    assert_all_read(&members, "config/b", Some("4"));
    for member in &members {
        assert_eq!(listed(member), ["config/b"]);
    }
}

#[test]
fn concurrent_writes_converge_on_one_value_despite_loss() {
    each_seed(|sim| {
        let members = cluster(sim, 8);
        sim.set_faults(Faults::NONE.with_loss(0.1).with_delay(ms(1)..ms(80)));
        for round in 0..5 {
            for (number, member) in members.iter().enumerate() {
                member.shared.set("key", format!("{round} of {number}")).unwrap();
            }
            sim.run_for(ms(30));
        }
        sim.run_for(TIMEOUT);
        let winner = members[0].get("key").unwrap();
        assert!(winner.starts_with("4 of"), "{winner}");
        assert_all_read(&members, "key", Some(&winner));
    });
}

#[test]
fn later_write_wins_when_a_partition_ends() {
    each_seed(|sim| {
        let members = cluster(sim, 8);
        sim.cut(&addrs(&members[..6]), &addrs(&members[6..]));
        sim.run_for(secs(20));
        members[0].shared.set("key", "earlier").unwrap();
        sim.run_for(secs(1));
        members[7].shared.set("key", "later").unwrap();
        sim.run_for(secs(20));
        sim.heal();
        converge(sim, &members, "key", Some("later"));
        assert_stays(sim, &members, "key", Some("later"), secs(20));
    });
}

#[test]
fn write_wins_over_what_it_has_seen_whatever_the_clocks_say() {
    for offset in [60_000, DAY_MS, 3_650 * DAY_MS] {
        let sim = &checked_sim(1);
        let mut members = cluster(sim, 3);
        members.push(Member::new(sim.start_with_clock(builder(3), offset).unwrap()));
        members.push(Member::new(sim.start_with_clock(builder(4), -offset).unwrap()));
        for (round, writer) in [3, 4, 0, 3, 1, 4].into_iter().enumerate() {
            let value = round.to_string();
            members[writer].shared.set("key", &value).unwrap();
            converge(sim, &members, "key", Some(&value));
            assert_stays(sim, &members, "key", Some(&value), secs(5));
        }

        members[3].shared.set("key", "from the future").unwrap();
        converge(sim, &members, "key", Some("from the future"));
        members[4].shared.delete("key").unwrap();
        converge(sim, &members, "key", None);
        members[0].shared.set("key", "again").unwrap();
        converge(sim, &members, "key", Some("again"));
    }
}

#[test]
fn later_write_wins_again_once_a_member_with_a_fast_clock_is_gone() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 3);
    let visitor = Member::new(sim.start_with_clock(builder(3), 3_650 * DAY_MS).unwrap());
    visitor.shared.set("key", "from the future").unwrap();
    visitor.node.leave(TIMEOUT).unwrap();
    converge(sim, &members, "key", Some("from the future"));
    for (busy, late) in [(0, 1), (2, 0)] {
        sim.isolate(members[0].node.addr());
        for _ in 0..3 {
            members[busy].shared.set("key", "earlier").unwrap();
        }
        sim.run_for(ms(10));
        let later = format!("later, by {late}");
        members[late].shared.set("key", &later).unwrap();
        sim.heal();
        converge(sim, &members, "key", Some(&later));
    }
}

#[test]
fn key_that_was_saved_centuries_ahead_works_once_the_clock_is_right() {
    let sim = &checked_sim(1);
    let mut members = cluster(sim, 2);
    let with_disk = || builder(2).data_dir("data");
    let wrong = Member::new(sim.start_with_clock(with_disk(), 300 * 365 * DAY_MS).unwrap());
    wrong.shared.set("key", "saved").unwrap();
    sim.run_for(secs(5));
    wrong.node.stop();
    members.push(Member::join(sim, with_disk()));
    converge(sim, &members, "key", Some("saved"));
    members[2].shared.set("key", "later").unwrap();
    converge(sim, &members, "key", Some("later"));
}

/// alertmanager#1209 and #1456: a node acted before it had the state.
#[test]
fn write_before_the_join_waits_and_wins_over_a_fast_clock() {
    each_seed(|sim| {
        let mut members = cluster(sim, 3);
        members.push(Member::new(sim.start_with_clock(builder(3), DAY_MS).unwrap()));
        members[3].shared.set("key", "old").unwrap();
        converge(sim, &members, "key", Some("old"));

        sim.set_faults(Faults::NONE.with_delay(ms(100)..ms(200)));
        let newcomer = Member::start(sim, builder(4));
        assert!(!newcomer.node.health().is_ready());
        newcomer.shared.set("key", "new").unwrap();
        members.push(newcomer);
        converge(sim, &members, "key", Some("new"));
        assert_stays(sim, &members, "key", Some("new"), secs(10));
    });
}

#[test]
fn write_fails_and_has_no_effect_if_the_node_cannot_join() {
    let sim = &checked_sim(1);
    let early = Member::start(sim, builder(1));
    assert!(matches!(early.shared.set("key", "lost"), Err(Error::NotJoined { .. })));
    assert!(matches!(early.shared.delete("key"), Err(Error::NotJoined { .. })));
    let members = [early, Member::join(sim, builder(0))];
    assert_stays(sim, &members, "key", None, secs(20));
}

#[test]
fn member_reads_every_shared_key_as_soon_as_it_has_joined() {
    each_seed(|sim| {
        let members = cluster(sim, 8);
        for number in 0..40 {
            members[number % 8].shared.set(&format!("key/{number}"), "value").unwrap();
        }
        let mut newcomers = Vec::new();
        for number in 8..16 {
            sim.run_for(ms(400));
            let newcomer = Member::join(sim, builder(number));
            assert_eq!(newcomer.shared.list("key/").unwrap().len(), 40);
            newcomers.push(newcomer);
        }

        let plain = sim.start(builder(16)).unwrap();
        sim.run_for(secs(5));
        assert_eq!(Member::new(plain).shared.list("key/").unwrap().len(), 40, "on its first use");
    });
}

/// dskit#612, #645 and #695: deletes didn't reach watchers, or reached them twice.
#[test]
#[ignore = "slow"]
fn watch_reports_each_change_once_although_members_change() {
    each_seed(|sim| {
        let mut members = cluster(sim, 8);
        members[0].shared.set("config/key", "1").unwrap();
        sim.run_for(secs(10));
        let watches: Vec<_> = members[..4].iter().map(|it| it.shared.watch("config/")).collect();
        let expect = |expected: &[&str]| {
            sim.run_for(secs(10));
            for watch in &watches {
                assert_eq!(changes(watch), expected);
            }
        };
        expect(&["added config/key=1"]);

        members[5].shared.set("config/key", "2").unwrap();
        members[5].shared.set("other", "2").unwrap();
        expect(&["updated config/key=2"]);

        members[5].node.stop();
        members[6].node.leave(TIMEOUT).unwrap();
        members.push(Member::join(sim, builder(8)));
        expect(&[]);

        members[8].shared.delete("config/key").unwrap();
        expect(&["removed config/key"]);

        members[1].shared.delete("config/key").unwrap();
        members[1].shared.delete("config/never").unwrap();
        members[7].node.stop();
        sim.run_for(2 * GRACE);
        expect(&[]);
    });
}

#[test]
fn shared_value_can_be_as_large_as_any_value() {
    let sim = &checked_sim(1);
    let mut members = cluster(sim, 5);
    let limit = Limits::default().value_bytes;
    let too_large = members[4].shared.set("key", value_of_size(limit + 1));
    assert!(matches!(too_large, Err(Error::ValueTooLarge { .. })));
    assert_all_read(&members, "key", None);

    let writer = members.pop().unwrap();
    let value = value_of_size(limit);
    writer.shared.set("key", value.clone()).unwrap();
    writer.node.leave(TIMEOUT).unwrap();
    sim.run_for(secs(10));
    for member in &members {
        assert!(member.shared.value("key").unwrap() == Some(value.clone()));
    }
}

#[test]
fn entry_names_its_writer_and_the_time_on_that_members_clock() {
    let sim = &checked_sim(1);
    let first = Member::join(sim, builder(0).name("first"));
    let fast = Member::new(sim.start_with_clock(builder(1), DAY_MS).unwrap());
    fast.shared.set("key", "ahead").unwrap();
    sim.run_for(secs(1));
    let ahead = first.shared.entry("key").unwrap().unwrap();
    assert_eq!(ahead.writer, fast.node.name());

    first.shared.set("key", "now").unwrap();
    sim.run_for(secs(1));
    let entry = fast.shared.entry("key").unwrap().unwrap();
    assert_eq!(entry.writer, "first");
    let difference = ahead.written.duration_since(entry.written).unwrap();
    assert!(difference.abs_diff(secs(86_399)) < ms(5), "{difference:?}");
}

#[test]
fn import_beyond_a_limit_changes_nothing() {
    let sim = &checked_sim(1);
    let mut limits = Limits::default();
    limits.keys = 40;
    let member = Member::join(sim, builder(0).limits(limits));
    import(&member, 10, 1);
    import(&member, 10, 2);
    let before = member.shared.list("").unwrap();
    let with = |key: &str, size| {
        let entries = [("key/0", value_of_size(300), None), (key, value_of_size(size), None)];
        member.shared.import(entries).unwrap_err()
    };
    assert!(matches!(with("one more", 300), Error::SharedKeysFull { .. }));
    assert!(matches!(with(&"k".repeat(257), 300), Error::KeyTooLong { .. }));
    assert_eq!(member.shared.list("").unwrap(), before);
    // Another member may have had a higher limit.
    member.shared.import([("key/1", value_of_size(limits.value_bytes + 1), None)]).unwrap();
}

#[test]
fn longest_keys_and_names_get_through_the_smallest_datagrams_despite_loss() {
    each_seed(|sim| {
        let mut config = grapevine_cluster::Config::default();
        config.max_datagram = 576;
        let start = |number: u8| {
            let builder = Builder::from(config.clone())
                .cluster("c".repeat(64))
                .name(format!("{number:0253}"));
            Member::join(sim, builder.bind(addr(number)).seed(addr(0)))
        };
        let mut members = vec![start(0), start(1)];
        sim.set_faults(Faults::NONE.with_loss(0.1).with_delay(ms(1)..ms(10)));
        for number in 0..40 {
            members[1].shared.set(&format!("{number:0256}"), "x".repeat(number * 200)).unwrap();
        }
        settle(sim, &members, 40);
        members.push(start(2));
        assert_eq!(members[2].shared.list("").unwrap().len(), 40);
    });
}
