//! Shared keys outlive the members that wrote them or kept their copies.

use grapevine::Error;
use grapevine::sim::Faults;
use grapevine_testkit::ms;

use super::*;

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
fn values_survive_their_writers_although_most_members_do_not_take_part() {
    each_seed(|sim| {
        let nodes = start_all(sim, 10, builder);
        let members = [Member::new(nodes[7].clone())];
        write_and_leave_in_turn(sim);
        assert_nothing_is_lost(sim, &members);
    });
}

#[test]
fn values_survive_their_writers_despite_loss() {
    each_seed(|sim| {
        let members = cluster(sim, 5);
        sim.set_faults(Faults::NONE.with_loss(0.1).with_delay(ms(5)..ms(30)));
        write_and_leave_in_turn(sim);
        assert_nothing_is_lost(sim, &members);
    });
}

/// Most of the members that should keep a copy are leaving too.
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
    let sim = &Sim::new(1);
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
fn value_survives_a_crash_of_all_its_holders() {
    each_seed(|sim| {
        let (holders_of_key, mut others) = settled_value(sim);
        for holder in &holders_of_key {
            holder.node.stop();
        }
        assert_stays(sim, &others, "key", Some("value"), 2 * GRACE);
        assert_eq!(holders(&others, "key"), COPIES);
        others.push(Member::join(sim, builder(20).seed(others[0].node.addr())));
        assert_all_read(&others, "key", Some("value"));
    });
}

/// A restart replaces a member's map everywhere, so for a moment no map has the value.
#[test]
fn value_survives_a_restart_of_all_its_holders() {
    each_seed(|sim| {
        let (holders_of_key, mut others) = settled_value(sim);
        for holder in &holders_of_key {
            holder.node.stop();
        }
        let seed = others[0].node.addr();
        let restart = |old: &Member| builder(0).bind(old.node.local_addr()).seed(seed);
        let restarted: Vec<_> =
            holders_of_key.iter().map(|old| Member::start(sim, restart(old))).collect();
        assert_stays(sim, &others, "key", Some("value"), secs(20));
        others.extend(restarted);
        assert_all_read(&others, "key", Some("value"));
        assert_eq!(holders(&others, "key"), COPIES);
    });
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
    let sim = &Sim::new(1);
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
        assert_eq!(member.shared.list("key/").len(), 30, "at {}", member.node.addr());
    }
}

/// Writes a key in a cluster of eight. Returns the members that keep a copy, and the others.
fn settled_value(sim: &Sim) -> (Vec<Member>, Vec<Member>) {
    let members = cluster(sim, 8);
    members[0].shared.set("key", "value").unwrap();
    sim.run_for(TIMEOUT);
    assert_eq!(holders(&members, "key"), COPIES);
    members.into_iter().partition(|member| member.holds("key"))
}

/// Replaces every member twice. Each one ends as soon as its successor has joined.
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
