//! Deleted and expired shared keys stay gone.

use grapevine_cluster::SetOptions;
use grapevine_cluster::internals::{KEPT_DELETIONS, KEPT_EXPIRIES, MAX_RANKED};
use grapevine_testkit::{ms, unchecked_sim};

use super::*;

const KEYS: usize = 10;
/// Long enough for the members to forget each other.
const LONG_ABSENCE: Duration = secs(3 * GRACE.as_secs());

/// mimir#11275 and alertmanager#3457: a deleted key came back after a long partition.
#[test]
#[ignore = "slow"]
fn deleted_key_stays_gone_through_a_long_partition() {
    each_seed(|sim| {
        let members = partitioned_after_a_write(sim);
        members[0].shared.delete("key").unwrap();
        sim.run_for(LONG_ABSENCE);
        assert_all_read(&members[4..], "key", Some("old"));
        assert_gone_after_healing(sim, &members);
    });
}

/// The value that has expired must still hide the older one, which has no TTL.
#[test]
#[ignore = "slow"]
fn expired_key_stays_gone_through_a_long_partition() {
    each_seed(|sim| {
        let members = partitioned_after_a_write(sim);
        members[0].shared.set_with("key", "brief", SetOptions::new().ttl(secs(2))).unwrap();
        sim.run_for(LONG_ABSENCE);
        assert_gone_after_healing(sim, &members);
    });
}

#[test]
#[ignore = "slow"]
fn deleted_key_stays_gone_when_a_paused_member_wakes_up() {
    each_seed(|sim| {
        let members = cluster(sim, 6);
        members[0].shared.set("key", "old").unwrap();
        sim.run_for(secs(10));
        sim.pause(members[5].node.addr());
        sim.isolate(members[5].node.addr());
        members[0].shared.delete("key").unwrap();
        sim.run_for(LONG_ABSENCE);
        assert_gone_after_healing(sim, &members);
    });
}

#[test]
#[ignore = "slow"]
fn key_expires_on_both_sides_of_a_partition_of_any_length() {
    for length in [GRACE / 2, 4 * GRACE] {
        let sim = &checked_sim(1);
        let members = cluster(sim, 6);
        members[0].shared.set_with("key", "brief", SetOptions::new().ttl(secs(20))).unwrap();
        sim.run_for(secs(5));
        sim.cut(&addrs(&members[..3]), &addrs(&members[3..]));
        sim.run_for(secs(16));
        assert_stays(sim, &members, "key", None, length);
        sim.heal();
        assert_stays(sim, &members, "key", None, GRACE);
    }
}

/// cortex#1521 and mimir#2869: the entries of crashed writers never went away.
#[test]
fn shared_ttl_ends_on_time_although_the_writer_crashes_and_members_change() {
    each_seed(|sim| {
        let mut members = cluster(sim, 5);
        let watch = members[0].shared.watch("");
        let writer = members.pop().unwrap();
        writer.shared.set_with("key", "brief", SetOptions::new().ttl(secs(30))).unwrap();
        let deadline = sim.elapsed() + secs(30);
        sim.run_for(secs(1));
        writer.node.stop();
        for (number, wall_ms) in [(5, 86_400_000), (6, -86_400_000), (7, 0)] {
            sim.run_for(secs(5));
            members.push(Member::new(sim.start_with_clock(builder(number), wall_ms).unwrap()));
            members.remove(1).node.leave(TIMEOUT).unwrap();
        }
        sim.run_for(deadline - sim.elapsed() - ms(500));
        assert_all_read(&members, "key", Some("brief"));
        assert!(members[3].shared.entry("key").unwrap().unwrap().ttl.unwrap() < secs(1));
        assert_eq!(changes(&watch), ["added key=brief"]);
        sim.run_for(secs(1));
        assert_all_read(&members, "key", None);
        assert_eq!(changes(&watch), ["removed key"]);
    });
}

/// alertmanager#996 and #1624: expired entries kept returning from peers. Here, members keep
/// joining and leaving, so that the tombstones are copied repeatedly.
#[test]
fn removed_keys_stay_gone_although_members_come_and_go() {
    let sim = &checked_sim(1);
    let mut members = cluster(sim, 5);
    write_and_remove_keys(sim, &members);
    for number in 5..10 {
        members.push(Member::join(sim, builder(number)));
        members.remove(1).node.leave(TIMEOUT).unwrap();
        sim.run_for(GRACE / 4);
        assert!(members.iter().all(|member| member.shared.list("").unwrap().is_empty()));
    }
    for member in &members {
        assert_eq!(member.node.stats().shared_tombstones, KEYS);
    }
}

/// alertmanager#1643: the fix for returning entries blocked new ones.
#[test]
fn removed_key_can_be_set_again_by_a_member_whose_clock_is_behind() {
    let sim = &checked_sim(1);
    let mut members = cluster(sim, 5);
    write_and_remove_keys(sim, &members);
    members.push(Member::new(sim.start_with_clock(builder(5), -86_400_000).unwrap()));
    import(&members[5], KEYS, 3);
    settle(sim, &members, KEYS);
}

/// Writes a key in a cluster of eight, and then cuts the first four members off from the others.
fn partitioned_after_a_write(sim: &Sim) -> Vec<Member> {
    let members = cluster(sim, 8);
    members[7].shared.set("key", "old").unwrap();
    sim.run_for(secs(10));
    sim.cut(&addrs(&members[..4]), &addrs(&members[4..]));
    members
}

/// The first four members must never read the key again, and the others must lose it for good.
#[track_caller]
fn assert_gone_after_healing(sim: &Sim, members: &[Member]) {
    sim.heal();
    assert_stays(sim, &members[..4], "key", None, GRACE);
    assert_stays(sim, members, "key", None, TIMEOUT);
}

/// Half of the keys are deleted, and the others expire.
fn write_and_remove_keys(sim: &Sim, members: &[Member]) {
    for number in 0..KEYS {
        members[0].shared.set(&format!("key/{number}"), "old").unwrap();
    }
    sim.run_for(secs(5));
    for number in 0..KEYS {
        let key = format!("key/{number}");
        if number % 2 == 0 {
            members[1].shared.delete(&key).unwrap();
        } else {
            members[2].shared.set_with(&key, "brief", SetOptions::new().ttl(secs(1))).unwrap();
        }
    }
    sim.run_for(secs(2));
}

/// Starts three members whose shared values may take 25 keys.
fn small_cluster(sim: &Sim) -> Vec<Member> {
    let mut limits = grapevine_cluster::Limits::default();
    limits.keys = 100;
    let nodes = start_all(sim, 3, |number| builder(number).limits(limits));
    let members = nodes.into_iter().map(Member::new).collect();
    sim.run_for(secs(5));
    members
}

#[test]
fn members_agree_and_can_delete_after_concurrent_writes_beyond_the_limit() {
    let sim = &checked_sim(1);
    let members = small_cluster(sim);
    for (number, member) in members.iter().enumerate() {
        for key in 0..25 {
            member.shared.set(&format!("{number}/{key}"), "value").unwrap();
        }
    }
    sim.run_for(secs(5));
    assert!(members.iter().all(|member| member.shared.list("").unwrap().len() == 75));
    for (number, member) in members.iter().enumerate() {
        member.node.set("own", "there is still room").unwrap();
        for key in 0..25 {
            member.shared.delete(&format!("{number}/{key}")).unwrap();
        }
    }
    sim.run_for(secs(90));
    assert!(members.iter().all(|member| member.shared.list("").unwrap().is_empty()));
}

#[test]
#[ignore = "slow"]
fn burst_of_deletions_does_not_push_out_tombstones_before_they_have_spread() {
    let sim = &unchecked_sim(1);
    let members = small_cluster(sim);
    import(&members[0], 25, 3);
    settle(sim, &members, 25);
    set_and_delete(&members[0], "key", KEPT_DELETIONS + 1_000, None);
    sim.run_for(GRACE);
    settle(sim, &members, 0);
    for member in &members {
        assert_eq!(member.node.stats().shared_tombstones, KEPT_DELETIONS);
        assert_eq!(member.node.stats().own_keys, members[0].node.stats().own_keys);
    }
}

#[test]
#[ignore = "slow"]
fn keys_that_expire_do_not_push_out_the_tombstones_of_settings() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 2);
    import(&members[0], 2, 3);
    settle(sim, &members, 2);
    sim.isolate(members[1].node.addr());
    let brief = SetOptions::new().ttl(secs(1));
    members[0].shared.delete("key/0").unwrap();
    members[0].shared.set_with("key/1", "last value", brief).unwrap();
    for number in 0..KEPT_DELETIONS + 1_000 {
        if number % 10_000 == 0 {
            sim.run_for(TIMEOUT);
        }
        members[0].shared.set_with(&format!("session/{number}"), "value", brief).unwrap();
    }
    sim.run_for(GRACE);
    assert_eq!(members[0].node.stats().shared_tombstones, KEPT_EXPIRIES + 2);
    sim.heal();
    settle(sim, &members, 0);
}

#[test]
fn tombstone_lasts_as_long_as_the_ttl_that_it_hides() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 2);
    for key in ["deleted", "shortened"] {
        members[0].shared.set_with(key, "old", SetOptions::new().ttl(secs(600))).unwrap();
    }
    settle(sim, &members, 2);
    sim.isolate(members[1].node.addr());
    members[0].shared.delete("deleted").unwrap();
    members[0].shared.set_with("shortened", "new", SetOptions::new().ttl(secs(1))).unwrap();
    run_jobs(sim, &members[0]);
    sim.heal();
    settle(sim, &members, 0);
    sim.run_for(secs(600));
    assert_eq!(members[1].node.stats().shared_tombstones, KEPT_EXPIRIES);
}

#[test]
fn write_keeps_hiding_a_setting_that_its_writer_never_saw() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    sim.isolate(members[0].node.addr());
    members[1].shared.set("key", "old").unwrap();
    sim.run_for(secs(5));
    members[0].shared.set_with("key", "brief", SetOptions::new().ttl(secs(1))).unwrap();
    sim.heal();
    sim.isolate(members[2].node.addr());
    // The tables may agree before the TTL has ended.
    sim.run_for(secs(2));
    settle(sim, &members[..2], 0);
    run_jobs(sim, &members[0]);
    sim.heal();
    settle(sim, &members, 0);
}

#[test]
fn members_keep_the_same_tombstones_whatever_their_clocks_say() {
    let sim = &unchecked_sim(1);
    let first = Member::join(sim, builder(0));
    let hosts = |wall_ms: [i64; 2]| {
        [1, 2].map(|number| {
            let host = builder(number).data_dir(number.to_string());
            Member::new(sim.start_with_clock(host, wall_ms[usize::from(number) - 1]).unwrap())
        })
    };
    let before = hosts([0, 0]);
    set_and_delete(&first, "early", 50, Some(secs(3_600)));
    run_jobs(sim, &first);
    set_and_delete(&first, "late", 50, Some(secs(3_600)));
    sim.run_for(secs(5));
    drop(before);
    let [fast, slow] = hosts([172_800_000, -172_800_000]);
    set_and_delete(&slow, "slow", 50, Some(secs(1)));
    sim.run_for(GRACE);
    let members = [first, fast, slow];
    settle(sim, &members, 0);
    assert_eq!(members[1].node.stats().shared_tombstones, KEPT_EXPIRIES + 50);
}

#[test]
#[ignore = "slow"]
fn keys_with_long_ttls_can_always_be_deleted() {
    let sim = &unchecked_sim(1);
    let mut members = cluster(sim, 1);
    let month = secs(30 * 86_400);
    set_and_delete(&members[0], "setting", 1, None);
    for round in 0..3 {
        set_and_delete(&members[0], &round.to_string(), MAX_RANKED, Some(month));
        sim.run_for(GRACE);
    }
    assert_eq!(members[0].node.stats().shared_tombstones, MAX_RANKED + 1);
    // These deletions rank below all others, but must still get around.
    members.push(Member::new(sim.start_with_clock(builder(1), -86_400_000).unwrap()));
    members[0].shared.set_with("key", "value", SetOptions::new().ttl(month)).unwrap();
    settle(sim, &members, 1);
    members[1].shared.delete("key").unwrap();
    sim.run_for(GRACE);
    settle(sim, &members, 0);
}

/// Lets so many keys with a TTL come and go that no earlier one is among the newest.
fn run_jobs(sim: &Sim, member: &Member) {
    sim.run_for(secs(1));
    set_and_delete(member, "job", KEPT_EXPIRIES + 100, Some(secs(5)));
    sim.run_for(GRACE);
}
