//! Data directories: power cuts, wrong clocks, and disks that are slow, full or damaged.

use std::time::{Duration, UNIX_EPOCH};

use grapevine_cluster::internals::{KEPT_DELETIONS, START_MS};
use grapevine_cluster::keyring::{Encryption, Keyring, SecretKey};
use grapevine_cluster::sim::{DiskFaults, Sim};
use grapevine_cluster::{Builder, Error, SetOptions, SharedWrite};
use grapevine_testkit::nodes::{addr, at, start_all};
use grapevine_testkit::{ms, secs, sized, unchecked_sim};

use super::{Member, TIMEOUT, assert_all_read, converge, each_seed, value_of_size};

const HOUR: Duration = secs(3_600);
const DAY: Duration = secs(86_400);
/// Wall clock offsets of a host that hasn't heard from NTP yet.
const IN_1970: i64 = -(START_MS as i64);
const A_YEAR_BEHIND: i64 = -365 * 86_400_000;

#[test]
fn keys_survive_a_power_cut_of_a_second_or_a_month() {
    // The seed is a member, or is gone.
    for (seed, outage) in [(0, secs(1)), (9, DAY), (0, DAY * 30)] {
        each_seed(|sim| {
            let members = cluster(sim, 4);
            set_with_ttl(&members[1], "short", secs(3));
            set_with_ttl(&members[1], "long", DAY * 40);
            sim.run_for(secs(2));
            confirm(members[2].shared.set("mode", "fast"));
            cut_power(sim, &members);
            sim.run_for(outage);
            let members = [3, 2, 1, 0].map(|it| Member::start(sim, host(it).seed(addr(seed))));
            for member in &members {
                member.node.wait_joined(secs(10)).unwrap();
                assert_eq!(member.get("mode").as_deref(), Some("fast"));
                assert_eq!(member.get("short"), None);
                assert_ttl(member, "long", DAY * 40 - outage);
            }
        });
    }
}

#[test]
fn correcting_a_slow_clock_does_not_end_the_ttls_of_a_running_cluster() {
    each_seed(|sim| {
        let healthy = Member::join(sim, host(1));
        set_with_ttl(&healthy, "silence", HOUR);
        let start_slow = || sim.start_with_clock(host(0).seed(addr(1)), -7_200_000).unwrap();
        start_slow().wait_joined(TIMEOUT).unwrap();
        let restarted = Member::new(start_slow());
        restarted.node.wait_joined(TIMEOUT).unwrap();
        set_clock(sim);
        sim.run_for(secs(5));
        assert!(healthy.get("silence").is_some() && restarted.get("silence").is_some());
    });
}

#[test]
fn wrong_clock_expires_no_key_on_members_that_kept_running() {
    // The clock at the start, and after a step. The key seems to have expired, or to end too soon.
    for (boot_ms, step_ms) in [(7_200_000, 0), (3_540_000, 0), (0, 7_200_000)] {
        for (is_isolated, has_lost_power) in [(false, false), (true, false), (true, true)] {
            let sim = &grapevine_testkit::checked_sim(1);
            let mut members = cluster(sim, 3);
            set_with_ttl(&members[1], "silence", HOUR);
            sim.run_for(secs(2));
            sim.cut_power(&members.remove(0).node);
            if has_lost_power {
                cut_power(sim, &members);
                members = [1, 2].map(|it| Member::start(sim, host(it).seed(addr(0)))).into();
            }
            if is_isolated {
                sim.isolate(addr(0).into());
            }
            let wrong = join_with_clock(sim, host(0).seed(addr(0)), boot_ms);
            sim.engine().set_wall_clock(addr(0).into(), step_ms);
            sim.run_for(secs(70));
            sim.heal();
            super::assert_stays(sim, &members, "silence", Some("value"), TIMEOUT);
            assert_ttl(&wrong, "silence", HOUR - secs(100));
        }
    }
}

#[test]
fn later_boot_cannot_cut_short_a_ttl_that_has_survived_a_power_cut() {
    for (first_ms, later_ms) in
        [(0, 48_000), (0, 7_200_000), (IN_1970, 48_000), (IN_1970, 7_200_000)]
    {
        let sim = &grapevine_testkit::checked_sim(1);
        let members = cluster(sim, 2);
        set_with_ttl(&members[0], "silence", secs(60));
        sim.run_for(secs(2));
        cut_power(sim, &members);
        let running = [join_with_clock(sim, host(0).seed(addr(0)), first_ms)];
        set_clock(sim);
        let _later = sim.start_with_clock(host(1).seed(addr(0)), later_ms).unwrap();
        super::assert_stays(sim, &running, "silence", Some("value"), secs(50));
        converge(sim, &running, "silence", None);
    }
}

#[test]
fn files_shrink_once_keys_are_long_gone() {
    let sim = &unchecked_sim(1);
    let member = alone(sim);
    super::set_and_delete(&member, "job", 5_000, Some(secs(5)));
    sim.run_for(secs(70));
    assert!(sim.engine().files("0").values().map(Vec::len).sum::<usize>() < 90_000);
}

#[test]
fn step_long_after_the_start_shortens_no_ttl() {
    let sim = &unchecked_sim(1);
    set_with_ttl(&alone(sim), "silence", DAY);
    let member = alone(sim);
    sim.run_for(HOUR);
    sim.engine().set_wall_clock(addr(0).into(), -A_YEAR_BEHIND);
    sim.run_for(secs(2));
    assert_ttl(&member, "silence", DAY - HOUR);
}

#[test]
fn loop_of_confirmed_writes_keeps_up_with_the_disk() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    let start = sim.elapsed();
    for number in 0..300 {
        confirm(members[1].shared.set(&format!("key/{}", number % 100), number));
    }
    assert!(sim.elapsed() - start < ms(1_500), "{:?}", sim.elapsed() - start);
}

#[test]
fn other_members_save_within_a_second() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        members[1].shared.set("mode", "fast").unwrap();
        converge(sim, &members, "mode", Some("fast"));
        sim.run_for(secs(1));
        cut_power(sim, &members);
        assert!(Member::start(sim, host(2).seed(addr(2))).get("mode").is_some());
    });
}

#[test]
fn host_that_was_off_for_a_week_brings_nothing_back() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        members[0].shared.set("deleted", "old").unwrap();
        members[0].shared.set("expired", "old").unwrap();
        confirm(members[0].shared.set("changed", "old"));
        sim.run_for(secs(2));
        sim.cut_power(&members[0].node);
        members[1].shared.delete("deleted").unwrap();
        members[1].shared.set("changed", "new").unwrap();
        set_with_ttl(&members[1], "expired", HOUR);
        sim.run_for(secs(2));
        cut_power(sim, &members);
        sim.run_for(DAY * 7);

        let members = [0, 1, 2].map(|it| Member::join(sim, host(it).seed(addr(0))));
        for (key, value) in [("deleted", None), ("expired", None), ("changed", Some("new"))] {
            assert_all_read(&members[1..], key, value);
            converge(sim, &members, key, value);
        }
    });
}

#[test]
fn power_cut_during_a_save_loses_no_confirmed_write() {
    each_seed(|sim| {
        let mut member = alone(sim);
        member.shared.set("ballast", value_of_size(6_000)).unwrap();
        sim.set_disk_faults("0", DiskFaults::NONE.with_delay(ms(100)));
        for round in 0..20 {
            confirm(member.shared.set(&format!("confirmed/{round}"), "yes"));
            member.shared.set("other", round).unwrap().wait_replicated(ms(50)).unwrap_err();
            sim.cut_power(&member.node);
            member = alone(sim);
            assert_eq!(member.shared.list("confirmed/").unwrap().len(), round + 1);
        }
    });
}

#[test]
fn stopping_saves_what_a_power_cut_would_lose() {
    each_seed(|sim| {
        let member = alone(sim);
        member.shared.set("lost", "yes").unwrap();
        sim.cut_power(&member.node);
        alone(sim).shared.set("kept", "yes").unwrap();
        let member = alone(sim);
        assert!(member.get("lost").is_none() && member.get("kept").is_some());
    });
}

#[test]
fn slow_disk_delays_only_the_writer_that_waits() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        sim.set_disk_faults("1", DiskFaults::NONE.with_delay(secs(20)));
        let write = members[1].shared.set("mode", "fast").unwrap();
        assert_eq!(write.wait_replicated(secs(1)).unwrap_err().code(), "not_saved");
        assert_all_read(&members, "mode", Some("fast"));
        sim.engine().record();
        sim.run_for(secs(12));
        assert!(members[1].node.stats().save_failing);
        assert!(sim.engine().recorded().contains("is stuck"));
        write.wait_replicated(TIMEOUT).unwrap();
        assert!(!members[1].node.stats().save_failing);
    });
}

#[test]
fn full_disk_is_reported_until_it_has_room_again() {
    each_seed(|sim| {
        let Member { node, shared } = alone(sim);
        sim.set_disk_faults("0", DiskFaults::FULL);
        let write = shared.set("mode", "fast").unwrap();
        let start = sim.elapsed();
        assert_eq!(write.wait_replicated(TIMEOUT).unwrap_err().code(), "not_saved");
        assert!(sim.elapsed() - start < secs(1));
        sim.run_for(secs(10));
        assert!(node.metrics().contains("grapevine_save_failing 1\n"));
        assert!((10..=11).contains(&node.stats().save_errors));
        sim.heal();
        sim.run_for(secs(1));
        write.wait_replicated(Duration::ZERO).unwrap();
        assert!(!node.stats().save_failing);

        sim.set_disk_faults("0", DiskFaults::FULL);
        shared.set("mode", "slow").unwrap();
        assert_eq!(node.leave(TIMEOUT).unwrap_err().code(), "not_saved");
        assert_eq!(alone(sim).get("mode").as_deref(), Some("fast"));
    });
}

#[test]
fn damaged_files_are_neither_ignored_nor_overwritten() {
    each_seed(|sim| {
        let member = alone(sim);
        confirm(member.shared.set("ballast", value_of_size(20_000)));
        confirm(member.shared.set("mode", "fast"));
        assert_eq!(sim.start(at(1).data_dir("0")).unwrap_err().code(), "data_dir");
        drop(member);
        let intact = sim.engine().files("0").clone();
        assert_eq!(intact.len(), 2);
        for name in intact.keys() {
            let mut damaged = intact.clone();
            damaged.get_mut(name).unwrap().pop();
            *sim.engine().files("0") = damaged.clone();
            let error = sim.start(host(0)).unwrap_err().to_string();
            assert!(error.contains(&format!("`{name}` is damaged")), "{error}");
            assert_eq!(*sim.engine().files("0"), damaged);
        }
    });
}

#[test]
fn quiet_node_saves_again_only_if_a_file_is_deleted() {
    each_seed(|sim| {
        confirm(alone(sim).shared.set("mode", "fast"));
        for name in ["shared-keys", "peers"] {
            let member = alone(sim);
            sim.run_for(secs(5));
            assert_eq!(member.node.stats().saves, 0);
            sim.engine().files("0").remove(name);
            sim.run_for(secs(5));
            assert_eq!(member.node.stats().saves, 1);
            assert!(sim.engine().files("0").contains_key(name));
            sim.cut_power(&member.node);
        }
        assert_eq!(alone(sim).get("mode").as_deref(), Some("fast"));
    });
}

#[test]
fn leave_fails_if_a_deleted_file_cannot_be_saved_again() {
    each_seed(|sim| {
        let member = alone(sim);
        confirm(member.shared.set("mode", "fast"));
        sim.set_disk_faults("0", DiskFaults::FULL);
        // The failure to save one file mustn't hide the loss of the other.
        sim.engine().files("0").remove("peers");
        sim.run_for(secs(2));
        sim.engine().files("0").clear();
        assert_eq!(member.node.leave(TIMEOUT).unwrap_err().code(), "not_saved");
    });
}

#[test]
fn deleted_snapshot_is_replaced_by_the_next_save() {
    each_seed(|sim| {
        let member = alone(sim);
        confirm(member.shared.set("ballast", value_of_size(20_000)));
        sim.engine().files("0").clear();
        confirm(member.shared.set("mode", "fast"));
        sim.cut_power(&member.node);
        assert_eq!(alone(sim).shared.list("").unwrap().len(), 2);
    });
}

#[test]
#[ignore = "slow"]
fn value_does_not_outlive_its_dropped_tombstone_on_disk() {
    let sim = &unchecked_sim(1);
    let member = alone(sim);
    for number in 0..60 {
        member.shared.set(&format!("ballast/{number}"), value_of_size(64_000)).unwrap();
    }
    confirm(member.shared.set("deleted", "old"));
    member.shared.delete("deleted").unwrap();
    sim.run_for(secs(100));
    super::set_and_delete(&member, "key", KEPT_DELETIONS, None);
    // Once they have spread, the oldest tombstone is dropped, and the next save lacks it.
    sim.run_for(secs(100));
    assert_eq!(member.node.stats().shared_tombstones, KEPT_DELETIONS);
    member.shared.set("other", "value").unwrap();
    drop(member);
    assert_eq!(alone(sim).get("deleted"), None);
}

#[test]
fn nothing_is_written_while_nothing_changes() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        set_with_ttl(&members[0], "silence", HOUR);
        sim.run_for(secs(2));
        let saves = members[0].node.stats().saves;
        sim.run_for(secs(60));
        members[0].node.stop();
        assert_eq!(members[0].node.stats().saves, saves);
        sim.run_for(secs(60));
        let restarted = Member::join(sim, host(0).seed(addr(0)));
        sim.run_for(secs(10));
        assert_eq!(restarted.node.stats().saves, 1, "the peers have replaced its guess of the TTL");
    });
}

#[test]
fn small_writes_to_a_large_table_cause_little_io() {
    let sim = &unchecked_sim(1);
    let Member { node, shared } = alone(sim);
    for number in 0..sized(30, 250) {
        shared.set(&format!("large/{number}"), value_of_size(64_000)).unwrap();
    }
    sim.run_for(secs(2));
    let writes = sized(300, 1_500);
    let start = sim.elapsed();
    let before = node.stats().saved_bytes;
    for number in 0..writes {
        confirm(shared.set(&format!("small/{number}"), "a small value"));
    }
    assert!(sim.elapsed() - start < ms(1), "nothing but the disk holds a writer up");
    assert!(node.stats().saved_bytes - before < 150 * writes);
}

#[test]
fn ttls_survive_a_clock_that_is_set_after_the_save() {
    for offset in [IN_1970, A_YEAR_BEHIND, -A_YEAR_BEHIND] {
        each_seed(|sim| {
            let member = start_with_clock(sim, offset);
            set_with_ttl(&member, "silence", HOUR * 3);
            set_clock(sim);
            sim.cut_power(&member.node);
            sim.run_for(HOUR);
            assert_ttl(&alone(sim), "silence", HOUR * 2);
        });
    }
}

#[test]
fn ttls_survive_a_clock_that_was_never_set() {
    each_seed(|sim| {
        set_with_ttl(&start_with_clock(sim, IN_1970), "silence", HOUR);
        assert_ttl(&alone(sim), "silence", HOUR);
    });
}

#[test]
fn ttls_catch_up_when_the_clock_is_set_after_the_start() {
    for offset in [IN_1970, A_YEAR_BEHIND] {
        each_seed(|sim| {
            set_with_ttl(&alone(sim), "short", secs(600));
            set_with_ttl(&alone(sim), "long", HOUR * 3);
            sim.run_for(HOUR);
            // A run that never learns the time must not spoil the files.
            confirm(start_with_clock(sim, offset).shared.set("other", "value"));
            let member = start_with_clock(sim, offset);
            assert_ttl(&member, "long", HOUR * 3);
            set_with_ttl(&member, "new", HOUR);
            set_clock(sim);
            assert_eq!(member.get("short"), None);
            assert_ttl(&member, "long", HOUR * 2);
            assert_ttl(&member, "new", HOUR);
        });
    }
}

#[test]
fn node_follows_a_clock_that_is_set_after_the_start() {
    each_seed(|sim| {
        let member = start_with_clock(sim, IN_1970);
        set_clock(sim);
        member.shared.set("mode", "fast").unwrap();
        assert!(member.shared.entry("mode").unwrap().unwrap().written > UNIX_EPOCH + ms(START_MS));
    });
}

#[test]
fn cluster_can_be_renamed_until_it_has_shared_keys() {
    each_seed(|sim| {
        let members = cluster(sim, 2);
        sim.run_for(secs(2));
        cut_power(sim, &members);
        let renamed =
            [0, 1].map(|it| Member::join(sim, host(it).seed(addr(0)).cluster("production")));
        confirm(renamed[0].shared.set("mode", "fast"));
        assert!(renamed[1].get("mode").is_some());
        cut_power(sim, &renamed);
        let error = sim.start(host(0)).unwrap_err().to_string();
        assert!(error.contains("belongs to the cluster \"production\""), "{error}");
    });
}

#[test]
fn forgetting_the_encryption_keys_does_not_expose_the_shared_keys() {
    each_seed(|sim| {
        let keyring = Keyring::new(SecretKey::from_bytes(&[7; 32]));
        let at_step = |step| host(0).keyring(keyring.clone().with_encryption(step));
        Member::join(sim, at_step(Encryption::Require));
        for wrong in [host(0), host(0).cluster("other"), at_step(Encryption::Send)] {
            let error = sim.start(wrong).unwrap_err().to_string();
            assert!(error.contains("set `key_file`"), "{error}");
        }
        // Turning encryption off step by step still works.
        let member = Member::join(sim, at_step(Encryption::Require));
        let sending = keyring.clone().with_encryption(Encryption::Send);
        member.node.security().set_keyring(Some(sending)).unwrap();
        confirm(member.shared.set("secret", "1"));
        drop(member);
        Member::join(sim, at_step(Encryption::Accept));
        assert!(alone(sim).get("secret").is_some());
    });
}

/// A node whose data directory is named after its number.
pub(super) fn host(number: u8) -> Builder {
    at(number).data_dir(number.to_string())
}

fn cluster(sim: &Sim, size: u8) -> Vec<Member> {
    start_all(sim, size, |it| host(it).seed(addr(0))).into_iter().map(Member::new).collect()
}

pub(super) fn alone(sim: &Sim) -> Member {
    start_with_clock(sim, 0)
}

fn start_with_clock(sim: &Sim, offset_ms: i64) -> Member {
    join_with_clock(sim, host(0), offset_ms)
}

fn join_with_clock(sim: &Sim, builder: Builder, offset_ms: i64) -> Member {
    let member = Member::new(sim.start_with_clock(builder, offset_ms).unwrap());
    member.node.wait_joined(TIMEOUT).unwrap();
    member
}

/// Corrects the clock of host 0, as NTP would.
fn set_clock(sim: &Sim) {
    sim.engine().set_wall_clock(addr(0).into(), 0);
    sim.run_for(secs(2));
}

pub(super) fn cut_power(sim: &Sim, members: &[Member]) {
    for member in members {
        sim.cut_power(&member.node);
    }
}

#[track_caller]
pub(super) fn confirm(write: Result<SharedWrite, Error>) {
    write.unwrap().wait_replicated(TIMEOUT).unwrap();
}

#[track_caller]
fn set_with_ttl(member: &Member, key: &str, ttl: Duration) {
    confirm(member.shared.set_with(key, "value", SetOptions::new().ttl(ttl)));
}

/// Checks a TTL, allowing for the time that the nodes took to start.
#[track_caller]
fn assert_ttl(member: &Member, key: &str, expected: Duration) {
    let ttl = member.shared.entry(key).unwrap().unwrap().ttl.unwrap();
    assert!(ttl <= expected && expected - ttl < secs(15), "{ttl:?} instead of {expected:?}");
}
