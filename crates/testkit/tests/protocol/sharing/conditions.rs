//! Conditional writes on members that haven't seen each other's writes.

use grapevine_cluster::{Error, SetOptions};
use grapevine_testkit::ms;

use super::*;

const KEY: &str = "blocked";

#[test]
fn loser_of_a_race_is_told() {
    let ttl = SetOptions::new().ttl(secs(600));
    for (rival, options) in [("b", SetOptions::new()), ("a", SetOptions::new()), ("b", ttl)] {
        each_seed(|sim| {
            let members = cluster_with_key(sim, 2);
            sim.isolate(members[0].node.addr());
            let lost = edit(sim, &members[0], "a", options);
            let won = edit(sim, &members[1], rival, options);
            sim.heal();
            settle(sim, &members, 1);
            won.wait_replicated(TIMEOUT).unwrap();
            assert_is_overwritten_by(&lost, &members[1]);
        });
    }
}

#[test]
fn loser_is_told_even_if_the_winner_has_written_again() {
    for clock_ms in [0, 20_000] {
        let sim = &checked_sim(1);
        let members = cluster(sim, 2);
        let first = Member::new(sim.start_with_clock(builder(2), clock_ms).unwrap());
        first.shared.set(KEY, "old").unwrap();
        converge(sim, &members, KEY, Some("old"));
        sim.isolate(members[0].node.addr());
        let lost = edit(sim, &members[0], "a", SetOptions::new());
        edit(sim, &members[1], "b", SetOptions::new());
        sim.heal();
        converge(sim, &members, KEY, Some("b"));
        edit(sim, &members[1], "bc", SetOptions::new());
        converge(sim, &members, KEY, Some("bc"));
        assert_is_overwritten_by(&lost, &members[1]);
    }
}

#[test]
fn loser_is_told_even_without_a_confirmation() {
    let sim = &checked_sim(1);
    let members = cluster_with_key(sim, 2);
    sim.cut_one_way(&addrs(&members[..1]), &addrs(&members[1..]));
    let version = members[0].shared.entry(KEY).unwrap().unwrap().version;
    let lost = members[0].shared.edit(KEY).if_version(&version).delete().unwrap();
    sim.run_for(ms(10));
    edit(sim, &members[1], "b", SetOptions::new());
    assert_is_overwritten_by(&lost, &members[1]);
}

#[test]
fn write_that_was_built_on_has_not_lost() {
    each_seed(|sim| {
        let members = cluster_with_key(sim, 3);
        let all = addrs(&members);
        sim.isolate(all[1]);
        let write = edit(sim, &members[0], "a", SetOptions::new());
        converge(sim, &members[2..], KEY, Some("a"));
        sim.heal();
        sim.isolate(all[2]);
        members[1].shared.set(KEY, "b").unwrap();
        converge(sim, &members[..2], KEY, Some("b"));
        assert_is_overwritten_by(&write, &members[1]);
        edit(sim, &members[2], "ac", SetOptions::new());
        sim.heal();
        converge(sim, &members, KEY, Some("ac"));
        write.wait_replicated(TIMEOUT).unwrap();
    });
}

#[test]
fn write_without_a_condition_is_confirmed_by_a_later_one() {
    let sim = &checked_sim(1);
    let members = cluster_with_key(sim, 2);
    sim.isolate(members[0].node.addr());
    let write = members[0].shared.set(KEY, "a").unwrap();
    sim.run_for(ms(10));
    edit(sim, &members[1], "b", SetOptions::new());
    sim.heal();
    converge(sim, &members, KEY, Some("b"));
    write.wait_replicated(TIMEOUT).unwrap();
}

#[test]
fn seed_that_has_started_alone_writes_no_default() {
    each_seed(|sim| {
        let seed = |number| builder(number).seed(addr(1));
        let first = Member::join(sim, seed(0));
        first.shared.set("payments", "off").unwrap();
        sim.cut(&[addr(0).into()], &[addr(1).into()]);
        let members = [first, Member::join(sim, seed(1))];
        let blocked = &members[1].shared;
        let error = blocked.edit("payments").if_absent().set("on").unwrap_err();
        assert!(matches!(error, Error::NotJoined { .. }), "{error}");
        let write = blocked.set(KEY, "a").unwrap();
        blocked.edit(KEY).if_version(write.version().unwrap()).set("b").unwrap();

        sim.heal();
        let is_refused = || {
            let result = blocked.edit("payments").if_absent().set("on");
            matches!(result, Err(Error::NotJoined { .. }))
        };
        assert!(sim.run_until(GRACE, || !is_refused()));
        settle(sim, &members, 2);
        assert_all_read(&members, "payments", Some("off"));
        for member in &members {
            member.shared.edit(&member.node.addr().to_string()).if_absent().set(1).unwrap();
        }
    });
}

#[test]
fn new_cluster_takes_defaults_once_a_second_seed_is_ready() {
    each_seed(|sim| {
        let members = [0, 1].map(|number| Member::join(sim, builder(number).seed(addr(1))));
        for member in &members {
            member.shared.edit(&member.node.addr().to_string()).if_absent().set(1).unwrap();
        }
    });
}

#[test]
fn refused_default_is_not_told_to_retry() {
    let sim = &checked_sim(1);
    let members = cluster_with_key(sim, 1);
    let error = members[0].shared.edit(KEY).if_absent().set("a").unwrap_err().to_string();
    assert!(error.contains("already exists") && !error.contains("retry"), "{error}");
}

fn cluster_with_key(sim: &Sim, size: u8) -> Vec<Member> {
    let members = cluster(sim, size);
    members[0].shared.set(KEY, "old").unwrap();
    converge(sim, &members, KEY, Some("old"));
    members
}

/// Replaces the version that a member has, and lets a moment pass.
fn edit(sim: &Sim, member: &Member, value: &str, options: SetOptions) -> SharedWrite {
    let version = member.shared.entry(KEY).unwrap().unwrap().version;
    let write = member.shared.edit(KEY).if_version(&version).set_with(value, options).unwrap();
    sim.run_for(ms(10));
    write
}

#[track_caller]
fn assert_is_overwritten_by(write: &SharedWrite, winner: &Member) {
    match write.wait_replicated(secs(1)) {
        Err(Error::Overwritten { writer, .. }) => assert_eq!(writer, winner.node.name()),
        other => panic!("{other:?}"),
    }
}
