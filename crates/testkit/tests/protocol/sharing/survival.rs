//! Shared keys outlive the members that wrote them.

use grapevine_cluster::Error;
use grapevine_cluster::sim::{Faults, Link};
use grapevine_testkit::ms;

use super::*;

#[test]
fn confirmed_write_survives_although_the_nearest_member_was_leaving() {
    // In some of these runs, a heartbeat falls into the handover too.
    for offset in [0, 250, 500, 750] {
        let sim = checked_sim(1);
        let members = cluster(&sim, 3);
        let slow = Link::UNLIMITED.with_bytes_per_second(32_000).with_delay(ms(30));
        sim.set_links(addr(2).into(), slow, slow);
        import(&members[0], 1, 1);
        sim.run_for(secs(20) + ms(offset));
        // A message makes the handover last.
        members[1].node.topic("news").unwrap().publish("bye").unwrap();

        let writer = Member::new(members[0].node.clone());
        let due = sim.elapsed() + ms(100);
        let mut write = None;
        let crash_once_confirmed = move |now| {
            if now >= due {
                let write = write.get_or_insert_with(|| import(&writer, 1, 60_000));
                if write.wait_replicated(Duration::ZERO).is_ok() {
                    writer.node.stop();
                }
            }
        };
        sim.with_background_task(crash_once_confirmed, || {
            members[1].node.leave(TIMEOUT).unwrap();
            assert!(sim.run_until(TIMEOUT, || members[0].node.ensure_running().is_err()));
        });
        sim.run_for(secs(5));
        assert_eq!(members[2].get("key/0").unwrap().len(), 60_000, "offset {offset}");
    }
}

#[test]
fn write_is_confirmed_promptly_while_the_nearest_member_is_leaving() {
    for size in [3, 20] {
        let sim = checked_sim(1);
        let distant = Link::UNLIMITED.with_delay(ms(1));
        for number in 2..size {
            sim.set_links(addr(number).into(), distant, distant);
        }
        let members = cluster(&sim, size);
        // A message makes the handover last.
        members[1].node.topic("news").unwrap().publish("bye").unwrap();

        let writer = Member::new(members[0].node.clone());
        let mut pending = None;
        let keep_writing = move |now| {
            let (began, write) = pending.get_or_insert_with(|| (now, import(&writer, 1, 1)));
            let is_confirmed = write.wait_replicated(Duration::ZERO).is_ok();
            if now - *began >= ms(20) {
                assert!(is_confirmed, "{size} members");
                pending = None;
            }
        };
        sim.with_background_task(keep_writing, || members[1].node.leave(TIMEOUT).unwrap());
    }
}

/// dskit#539: the last writes were lost at shutdown.
#[test]
fn values_survive_30_writers_that_leave_at_once() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        write_and_leave_in_turn(sim);
        assert_nothing_is_lost(sim, &members);
    });
}

#[test]
#[ignore = "slow"]
fn values_survive_their_writers_although_nobody_else_has_used_shared_keys() {
    each_seed(|sim| {
        let nodes = start_all(sim, 10, builder);
        write_and_leave_in_turn(sim);
        assert_nothing_is_lost(sim, &[Member::new(nodes[7].clone())]);
    });
}

#[test]
#[ignore = "slow"]
fn values_survive_their_writers_despite_loss() {
    each_seed(|sim| {
        let members = cluster(sim, 5);
        sim.set_faults(Faults::NONE.with_loss(0.1).with_delay(ms(5)..ms(30)));
        write_and_leave_in_turn(sim);
        assert_nothing_is_lost(sim, &members);
    });
}

#[test]
#[ignore = "slow"]
fn values_survive_30_writers_that_all_write_before_they_leave() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        let writers: Vec<Member> = (100..130).map(|it| Member::join(sim, builder(it))).collect();
        for (number, writer) in writers.iter().enumerate() {
            writer.shared.set(&format!("key/{number}"), "value").unwrap();
        }
        for writer in &writers {
            writer.node.leave(TIMEOUT).unwrap();
        }
        assert_nothing_is_lost(sim, &members);
    });
}

#[test]
fn delete_survives_a_writer_that_leaves_at_once() {
    each_seed(|sim| {
        let members = cluster(sim, 5);
        members[0].shared.set("key", "value").unwrap();
        sim.run_for(secs(10));
        let writer = Member::start(sim, builder(5));
        writer.shared.delete("key").unwrap();
        writer.node.leave(TIMEOUT).unwrap();
        converge(sim, &members, "key", None);
        assert_stays(sim, &members, "key", None, 3 * GRACE);
    });
}

#[test]
fn replicated_value_survives_a_crash_of_its_writer() {
    each_seed(|sim| {
        let mut members = cluster(sim, 6);
        sim.set_faults(Faults::NONE.with_loss(0.2));
        let writer = members.pop().unwrap();
        writer.shared.set("key", "value").unwrap().wait_replicated(TIMEOUT).unwrap();
        writer.node.stop();
        sim.run_for(2 * GRACE);
        members.push(Member::join(sim, builder(6)));
        assert_all_read(&members, "key", Some("value"));
    });
}

#[test]
fn isolated_writer_is_told_that_its_value_is_not_replicated() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 4);
    sim.isolate(members[3].node.addr());
    let write = members[3].shared.set("key", "value").unwrap();
    // By the end of this wait, the writer lists all its peers as failed.
    assert!(matches!(write.wait_replicated(TIMEOUT), Err(Error::NotReplicated { .. })));
    sim.heal();
    write.wait_replicated(TIMEOUT).unwrap();
    converge(sim, &members, "key", Some("value"));
}

#[test]
fn values_survive_when_every_member_is_replaced_one_by_one() {
    each_seed(|sim| replace_everyone(sim, 5, |old| old.leave(TIMEOUT).unwrap()));
}

#[test]
fn values_survive_when_every_member_crashes_and_is_replaced() {
    each_seed(|sim| replace_everyone(sim, 5, Node::stop));
}

#[test]
fn values_survive_when_the_only_member_is_replaced() {
    each_seed(|sim| replace_everyone(sim, 1, |old| old.leave(TIMEOUT).unwrap()));
}

#[test]
fn values_survive_a_rolling_restart_without_pauses() {
    each_seed(|sim| {
        let mut members = cluster(sim, 4);
        write_30_keys(&members[0]);
        sim.run_for(secs(5));
        for number in 0..4 {
            members[usize::from(number)].node.stop();
            members[usize::from(number)] = Member::join(sim, builder(number).seed(addr(1)));
        }
        assert_nothing_is_lost(sim, &members);
    });
}

#[test]
fn shared_keys_are_lost_when_all_members_stop() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 3);
    members[0].shared.set("key", "value").unwrap().wait_replicated(TIMEOUT).unwrap();
    drop(members);
    assert_all_read(&cluster(sim, 3), "key", None);
}

fn write_and_leave_in_turn(sim: &Sim) {
    for number in 0..30 {
        let writer = Member::start(sim, builder(100 + number));
        writer.shared.set(&format!("key/{number}"), "value").unwrap();
        writer.node.leave(TIMEOUT).unwrap();
    }
}

fn write_30_keys(writer: &Member) {
    for number in 0..30 {
        writer.shared.set(&format!("key/{number}"), "value").unwrap();
    }
}

/// Checks that the members read all 30 keys, as does a newcomer, which knows no former member.
#[track_caller]
fn assert_nothing_is_lost(sim: &Sim, members: &[Member]) {
    sim.run_for(secs(15));
    let newcomer = Member::join(sim, builder(200).seed(members[0].node.addr()));
    for member in members.iter().chain([&newcomer]) {
        assert_eq!(member.shared.list("key/").unwrap().len(), 30, "at {}", member.node.addr());
    }
}

/// Replaces every member twice. Each one stops as soon as its successor has joined.
fn replace_everyone(sim: &Sim, size: u8, end: impl Fn(&Node)) {
    let mut members = cluster(sim, size);
    write_30_keys(&members[0]);
    sim.run_for(secs(5));
    for number in size..3 * size {
        let seed = members[members.len() - 1].node.addr();
        members.push(Member::join(sim, at(number).grace(GRACE).seed(seed)));
        end(&members.remove(0).node);
    }
    assert_nothing_is_lost(sim, &members);
}

#[test]
fn members_that_restart_together_are_ready_only_with_all_keys() {
    each_seed(|sim| {
        sim.set_faults(Faults::NONE.with_delay(ms(1)..ms(3)));
        let seeded = |number| builder(number).seed(addr(5));
        let mut members: Vec<Member> =
            start_all(sim, 6, seeded).into_iter().map(Member::new).collect();
        for key in 0..120 {
            members[key % 6].shared.set(&key.to_string(), "value").unwrap();
        }
        sim.run_for(secs(5));
        for batch in [0..3, 3..6] {
            for number in batch.clone() {
                members[number].node.stop();
            }
            for number in batch.clone() {
                members[number] = Member::start(sim, seeded(number as u8));
            }
            let are_ready = sim.run_until(TIMEOUT, || {
                let mut ready =
                    members[batch.clone()].iter().filter(|it| it.node.health().is_ready());
                assert!(ready.clone().all(|member| member.shared.list("").unwrap().len() == 120));
                ready.nth(2).is_some()
            });
            assert!(are_ready);
        }
    });
}

#[test]
fn keys_survive_a_rolling_restart_that_begins_with_a_seedless_first_node() {
    each_seed(|sim| {
        let first = Member::start(sim, at(0));
        let second = Member::join(sim, builder(1));
        second.shared.set("level", "debug").unwrap().wait_replicated(TIMEOUT).unwrap();
        first.node.leave(TIMEOUT).unwrap();
        sim.run_for(secs(5));
        let first = Member::join(sim, at(0));
        second.node.leave(TIMEOUT).unwrap();
        assert_eq!(first.get("level").as_deref(), Some("debug"));
    });
}

#[test]
fn write_on_a_restarted_seedless_node_waits_for_its_cluster() {
    each_seed(|sim| {
        let first = Member::start(sim, at(0));
        let second = Member::join(sim, builder(1));
        second.shared.set("level", "old").unwrap().wait_replicated(TIMEOUT).unwrap();
        first.node.leave(TIMEOUT).unwrap();
        sim.run_for(secs(5));
        let first = Member::new(sim.start_with_clock(at(0), -30_000).unwrap());
        first.shared.set("level", "new").unwrap().wait_replicated(TIMEOUT).unwrap();
        first.node.stop();
        assert_stays(sim, &[second], "level", Some("new"), secs(5));
    });
}

#[test]
fn write_to_a_key_that_changes_all_the_time_is_confirmed() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 5);
    sim.set_faults(Faults::NONE.with_delay(ms(20)..ms(21)));
    let write = members[0].shared.set("load", "first").unwrap();
    write.wait_replicated(Duration::ZERO).unwrap_err();
    for count in 0..100 {
        members[0].shared.set("load", count).unwrap();
        sim.run_for(ms(20));
    }
    write.wait_replicated(Duration::ZERO).unwrap();
}

#[test]
fn leave_reports_a_write_that_it_could_not_hand_over() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 3);
    sim.isolate(members[2].node.addr());
    sim.run_for(secs(20));
    members[2].shared.set("level", "debug").unwrap();
    let error = members[2].node.leave(secs(5)).unwrap_err();
    assert!(matches!(error, Error::NotReplicated { key, .. } if key == "level"));
}

/// The first node may agree with a peer on the members just before both learn of the other
/// restarts.
#[test]
#[ignore = "slow"]
fn restarts_during_a_join_do_not_make_it_end_without_some_keys() {
    for seed in 0..12 {
        let sim = &checked_sim(seed);
        let seeded = |number| at(number).name(format!("n{number}")).seeds((0..10).map(addr));
        let members: Vec<Member> =
            start_all(sim, 10, seeded).into_iter().map(Member::new).collect();
        for key in 0..300 {
            members[key % 10].shared.set(&key.to_string(), "value").unwrap();
        }
        sim.run_for(secs(5));
        for member in &members[..3] {
            member.node.stop();
        }
        sim.run_for(ms(200));
        let restarted = [0, 1, 2]
            .map(|number| Member::new(sim.start_with_clock(seeded(number), -60_000).unwrap()));
        restarted[0].node.wait_joined(TIMEOUT).unwrap();
        assert_eq!(restarted[0].shared.list("").unwrap().len(), 300, "seed {seed}");
    }
}

#[test]
fn member_with_low_limits_holds_all_shared_keys_and_keeps_its_own_room() {
    let sim = &checked_sim(1);
    let mut limits = grapevine_cluster::Limits::default();
    limits.keys = 10;
    limits.value_bytes = 200;
    let small = Member::join(sim, builder(0).limits(limits));
    let writer = Member::join(sim, builder(1));
    import(&writer, 30, 2_000);
    writer.node.leave(TIMEOUT).unwrap();
    small.node.set("own", "there is still room").unwrap();
    assert_nothing_is_lost(sim, &[small]);
}

#[test]
fn member_without_memory_for_the_shared_keys_says_so_and_confirms_nothing() {
    let sim = &checked_sim(1);
    let writer = Member::join(sim, builder(0));
    let write = import(&writer, 3, 60_000);
    let mut limits = grapevine_cluster::Limits::default();
    limits.total_bytes = 150_000;
    let small = Member::start(sim, builder(1).limits(limits));
    let error = small.node.wait_joined(TIMEOUT).unwrap_err().to_string();
    assert!(error.contains("shared keys exceed"), "{error}");
    assert!(write.wait_replicated(TIMEOUT).is_err());
    assert!(writer.node.stats().bytes_sent < 500_000);

    writer.shared.delete("key/0").unwrap();
    small.node.wait_joined(2 * TIMEOUT).unwrap();
    assert_eq!(small.shared.list("").unwrap().len(), 2);
}

#[test]
fn join_goes_on_with_another_member_if_its_source_restarts() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        import(&members[0], 30, 20_000);
        settle(sim, &members, 30);
        sim.set_faults(Faults::NONE.with_delay(ms(20)..ms(21)));
        let newcomer = Member::start(sim, builder(3));
        assert!(sim.run_until(TIMEOUT, || newcomer.node.stats().shared_keys > 0));
        let received = |it: &&Member| newcomer.node.member(it.node.addr()).unwrap().bytes_received;
        let source = &members.iter().max_by_key(received).unwrap().node;
        source.stop();
        let restarted = Member::start(sim, builder(0).bind(source.local_addr()).seed(addr(3)));
        for member in [newcomer, restarted] {
            member.node.wait_joined(TIMEOUT).unwrap();
            assert_eq!(member.shared.list("").unwrap().len(), 30);
        }
    });
}

#[test]
fn last_holder_hands_over_other_members_writes_or_fails_to_leave() {
    for timeout in [ms(500), TIMEOUT] {
        let sim = &checked_sim(1);
        let members = cluster(sim, 2);
        import(&members[1], 30, 60_000);
        members[1].node.leave(TIMEOUT).unwrap();
        sim.set_faults(Faults::NONE.with_delay(ms(40)..ms(41)));
        let newcomer = Member::start(sim, builder(2));
        sim.run_for(ms(500));
        let has_left = members[0].node.leave(timeout).is_ok();
        assert_eq!(has_left, timeout == TIMEOUT);
        assert_eq!(has_left, newcomer.shared.list("").unwrap().len() == 30);
    }
}

#[test]
fn restarted_seed_is_not_ready_with_a_part_of_the_table() {
    for restarted in [at(0), builder(0)] {
        let sim = &checked_sim(1);
        let members = cluster(sim, 3);
        import(&members[1], 30, 20_000);
        settle(sim, &members, 30);
        sim.set_faults(Faults::NONE.with_delay(ms(10)..ms(11)));
        members[0].node.stop();
        let first = Member::start(sim, restarted);
        assert!(sim.run_until(TIMEOUT, || first.node.stats().shared_keys > 0));
        sim.isolate(first.node.addr());
        assert!(first.node.wait_joined(secs(20)).is_err());
        sim.heal();
        first.node.wait_joined(TIMEOUT).unwrap();
        assert_eq!(first.shared.list("").unwrap().len(), 30);
    }
}

#[test]
fn last_member_finds_its_restarted_seed_within_a_short_leave() {
    each_seed(|sim| {
        let members = cluster(sim, 2);
        members[1].shared.set("level", "debug").unwrap();
        members[0].node.leave(TIMEOUT).unwrap();
        sim.run_for(secs(5));
        let first = Member::start(sim, at(0));
        members[1].node.leave(ms(600)).unwrap();
        assert_eq!(first.get("level").as_deref(), Some("debug"));
    });
}

#[test]
fn unconfirmed_write_names_the_failed_peer() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 2);
    members[1].node.stop();
    let write = members[0].shared.set("mode", "fast").unwrap();
    let text = write.wait_replicated(2 * TIMEOUT).unwrap_err().to_string();
    assert!(text.contains(&format!("{} has failed", addr(1))) && text.contains("forget"), "{text}");
}
