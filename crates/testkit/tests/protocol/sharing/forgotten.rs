//! Hosts that were off while the cluster deleted more keys than it remembers.

use grapevine_cluster::internals::KEPT_DELETIONS;
use grapevine_cluster::{Config, Error};
use grapevine_testkit::{ms, unchecked_sim, with};

use super::disk::{confirm, cut_power, host};
use super::*;

const DAY: Duration = secs(86_400);
/// How many deletions a [`forgetful`] node keeps.
const KEPT: usize = 320;

#[test]
fn keys_that_a_busy_seed_has_never_had_survive() {
    for deletions in [KEPT_DELETIONS / 2 + 1, KEPT_DELETIONS + 1] {
        let sim = &unchecked_sim(1);
        save_a_key_long_ago(sim);
        let busy = Member::join(sim, host(1).seed(addr(1)).grace(GRACE));
        set_and_delete(&busy, "job", deletions, None);
        sim.run_for(secs(1));
        let members = [busy, Member::join(sim, host(0).seed(addr(1)))];
        settle(sim, &members, 1);
        assert_stays(sim, &members, "kept", Some("old"), GRACE);
    }
}

#[test]
fn old_keys_survive_a_merge_with_a_cluster_that_has_forgotten_deletions() {
    let sim = &unchecked_sim(1);
    save_a_key_long_ago(sim);
    let busy = Member::join(sim, at(1).seed(addr(1)));
    set_and_delete(&busy, "job", KEPT_DELETIONS + 1, None);
    sim.run_for(secs(1));
    let quiet = Member::join(sim, host(0).seed(addr(0)));
    quiet.node.join([addr(1)], TIMEOUT).unwrap();
    let members = [busy, quiet];
    settle(sim, &members, 1);
    assert_stays(sim, &members, "kept", Some("old"), GRACE);
}

#[test]
fn returning_host_withholds_a_key_that_may_have_been_deleted() {
    let sim = &unchecked_sim(1);
    let [away, stayed] = [0, 1].map(|it| Member::join(sim, host(it).seed(addr(0))));
    confirm(away.shared.set("kept", "old"));
    confirm(away.shared.set("deleted", "old"));
    cut_power(sim, &[away]);
    stayed.shared.delete("deleted").unwrap();
    sim.run_for(secs(1));
    set_and_delete(&stayed, "job", KEPT_DELETIONS, None);
    sim.run_for(GRACE);
    let returned = Member::start(sim, host(0).seed(addr(0)).seed(addr(1)));
    assert_waits(sim, &returned, &["deleted"]);
    assert_all_read(&[stayed, returned], "deleted", None);
}

#[test]
fn keys_that_are_created_again_do_not_hide_the_gap() {
    for recreated in [1, KEPT / 3] {
        let sim = &checked_sim(1);
        let stayed = forget_without_host_0(sim);
        for number in 0..recreated {
            stayed.shared.set(&format!("job/{number}"), "again").unwrap();
        }
        assert_waits(sim, &Member::start(sim, forgetful(0)), &["deleted", "only"]);
    }
}

#[test]
fn only_an_operator_ends_the_wait() {
    each_seed(|sim| {
        let stayed = forget_without_host_0(sim);
        let returned = Member::start(sim, forgetful(0));
        assert_waits(sim, &returned, &["deleted", "only"]);
        assert!(returned.node.join([addr(1)], TIMEOUT).is_err());
        assert!(matches!(returned.shared.set("only", "new"), Err(Error::NotJoined { .. })));
        confirm(stayed.shared.set("meanwhile", "new"));

        let version = returned.shared.withheld()[1].version.clone();
        assert!(!returned.shared.keep_withheld("kept").unwrap());
        assert!(returned.shared.keep_withheld("only").unwrap());
        assert_waits(sim, &returned, &["deleted"]);
        assert!(returned.shared.drop_withheld("deleted").unwrap());
        returned.node.wait_joined(TIMEOUT).unwrap();
        let members = [stayed, returned];
        settle(sim, &members, 3);
        assert_eq!(members[0].shared.entry("only").unwrap().unwrap().version, version);

        sim.run_for(secs(2));
        cut_power(sim, &members);
        let restarted = [Member::join(sim, forgetful(0))];
        assert_all_read(&restarted, "deleted", None);
        assert_all_read(&restarted, "only", Some("old"));
    });
}

#[test]
fn write_on_another_member_decides_too() {
    each_seed(|sim| {
        let stayed = forget_without_host_0(sim);
        let returned = Member::start(sim, forgetful(0));
        assert_waits(sim, &returned, &["deleted", "only"]);
        stayed.shared.delete("deleted").unwrap();
        stayed.shared.set("only", "new").unwrap();
        returned.node.wait_joined(TIMEOUT).unwrap();
        let members = [stayed, returned];
        settle(sim, &members, 2);
        assert_all_read(&members, "only", Some("new"));
    });
}

#[test]
fn stopping_at_any_moment_changes_nothing() {
    for delay in [0, 1, 2, 4, 8, 16, 64, 500, 1_500, 20_000].map(ms) {
        let sim = &checked_sim(1);
        let stayed = [forget_without_host_0(sim)];
        let first = Member::start(sim, forgetful(0));
        sim.run_for(delay);
        let _ = first.node.leave(TIMEOUT);
        let second = Member::start(sim, forgetful(0));
        sim.run_for(delay);
        cut_power(sim, &[second]);
        let third = Member::start(sim, forgetful(0));
        assert_waits(sim, &third, &["deleted", "only"]);
        assert_all_read(&stayed, "deleted", None);
    }
}

#[test]
fn seed_that_restarts_out_of_reach_keeps_waiting() {
    each_seed(|sim| {
        let stayed = [forget_without_host_0(sim)];
        let returned = Member::start(sim, forgetful(0));
        assert_waits(sim, &returned, &["deleted", "only"]);
        cut_power(sim, &[returned]);
        sim.cut(&[addr(0).into()], &[addr(1).into()]);
        let restarted = Member::start(sim, forgetful(0));
        assert_waits(sim, &restarted, &["deleted", "only"]);
        sim.heal();
        assert_stays(sim, &stayed, "deleted", None, GRACE);
        assert_waits(sim, &restarted, &["deleted", "only"]);
    });
}

#[test]
fn hosts_that_return_together_do_not_vouch_for_each_other() {
    each_seed(|sim| {
        let stayed = [forget_without_host_0(sim)];
        let disk = sim.engine().files("0").clone();
        *sim.engine().files("2") = disk;
        let returned = [0, 2].map(|it| Member::start(sim, forgetful(it)));
        for member in &returned {
            assert_waits(sim, member, &["deleted", "only"]);
        }
        assert_all_read(&stayed, "deleted", None);
    });
}

#[test]
fn table_on_the_disk_has_the_withheld_keys_for_a_rollback() {
    let sim = &checked_sim(1);
    let stayed = forget_without_host_0(sim);
    let returned = Member::start(sim, forgetful(0));
    assert_waits(sim, &returned, &["deleted", "only"]);
    cut_power(sim, &[stayed, returned]);
    sim.engine().files("0").remove("shared-keys.withheld").unwrap();
    assert_all_read(&[Member::join(sim, forgetful(0))], "only", Some("old"));
}

#[test]
fn host_that_has_missed_fewer_deletions_spreads_its_key() {
    each_seed(|sim| {
        let [away, stayed] = [0, 1].map(|it| Member::start(sim, forgetful(it)));
        set_and_delete(&stayed, "early", KEPT, None);
        confirm(away.shared.set("kept", "old"));
        sim.run_for(secs(10));
        leave_with_the_only_copy(sim, away);
        set_and_delete(&stayed, "job", KEPT * 9 / 10, None);
        let members = [stayed, Member::join(sim, forgetful(0))];
        converge(sim, &members, "only", Some("old"));
    });
}

#[test]
fn host_that_has_only_missed_new_keys_spreads_its_key() {
    let sim = &checked_sim(1);
    let [away, stayed] = [0, 1].map(|it| Member::start(sim, forgetful(it)));
    confirm(away.shared.set("kept", "old"));
    leave_with_the_only_copy(sim, away);
    import(&stayed, KEPT, 1);
    let members = [stayed, Member::join(sim, forgetful(0))];
    converge(sim, &members, "only", Some("old"));
}

/// A host that keeps few deletions, and whose seeds are the hosts 0 and 1.
fn forgetful(number: u8) -> Builder {
    let config = with!(Config { kept_deletions: KEPT, ..Config::default() });
    let builder = Builder::from(config).bind(addr(number)).data_dir(number.to_string());
    builder.seeds([addr(0), addr(1)])
}

/// Returns host 1. Of the keys on host 0's disk, it has `kept`, has forgotten that it deleted
/// `deleted`, and has never had `only`.
fn forget_without_host_0(sim: &Sim) -> Member {
    let [away, stayed] = [0, 1].map(|it| Member::start(sim, forgetful(it)));
    stayed.node.wait_joined(TIMEOUT).unwrap();
    set_and_delete(&away, "early", 1, None);
    sim.run_for(secs(1));
    confirm(away.shared.set("kept", "old"));
    confirm(away.shared.set("deleted", "old"));
    leave_with_the_only_copy(sim, away);
    stayed.shared.delete("deleted").unwrap();
    sim.run_for(secs(1));
    set_and_delete(&stayed, "job", KEPT, None);
    sim.run_for(GRACE);
    assert_eq!(stayed.node.stats().shared_tombstones, KEPT);
    stayed
}

fn leave_with_the_only_copy(sim: &Sim, member: Member) {
    sim.isolate(member.node.addr());
    member.shared.set("only", "old").unwrap();
    sim.run_for(secs(2));
    cut_power(sim, &[member]);
    sim.heal();
}

#[track_caller]
fn assert_waits(sim: &Sim, member: &Member, keys: &[&str]) {
    sim.run_for(TIMEOUT);
    let error = member.node.wait_joined(TIMEOUT).unwrap_err().to_string();
    assert!(error.contains(&format!("{keys:?}")), "{error}");
    let withheld = member.shared.withheld();
    assert_eq!(Vec::from_iter(withheld.iter().map(|entry| &*entry.key)), keys);
    assert_eq!(member.node.stats().shared_keys_withheld, keys.len());
    assert_eq!(member.get(keys[0]), None);
}

fn save_a_key_long_ago(sim: &Sim) {
    let only_copy = Member::join(sim, host(0).seed(addr(0)));
    confirm(only_copy.shared.set("kept", "old"));
    cut_power(sim, &[only_copy]);
    sim.run_for(DAY * 60);
}
