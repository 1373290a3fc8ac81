//! Hosts that were off while the cluster deleted more keys than it remembers.

use grapevine_cluster::internals::KEPT_DELETIONS;
use grapevine_cluster::sim::DiskFaults;
use grapevine_cluster::support::ROUTES_PREFIX;
use grapevine_cluster::{Config, Error};
use grapevine_testkit::{ms, unchecked_sim, with};

use super::disk::{confirm, cut_power, host};
use super::*;

const DAY: Duration = secs(86_400);
/// How many deletions a [`forgetful`] node keeps.
const KEPT: usize = 320;
const WITHHELD: &str = "shared-keys.withheld";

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
    assert_withholds(sim, &returned, &["deleted"]);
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
        assert_withholds(sim, &Member::start(sim, forgetful(0)), &["deleted", "only"]);
    }
}

#[test]
fn host_works_until_an_operator_decides() {
    each_seed(|sim| {
        let stayed = forget_without_host_0(sim);
        let returned = Member::start(sim, forgetful(0));
        assert_withholds(sim, &returned, &["deleted", "only"]);
        returned.node.join([addr(1)], TIMEOUT).unwrap();
        let error = returned.shared.edit("only").if_absent().set("default").unwrap_err();
        assert!(matches!(error, Error::Withheld { .. }), "{error}");
        assert!(["keep", "drop"].iter().all(|verb| error.to_string().contains(verb)), "{error}");
        confirm(returned.shared.edit("meanwhile").if_absent().set("new"));

        let version = returned.shared.withheld()[1].version.clone();
        assert!(!returned.shared.keep_withheld("kept").unwrap());
        assert!(returned.shared.keep_withheld("only").unwrap());
        assert_withholds(sim, &returned, &["deleted"]);
        assert!(returned.shared.drop_withheld("deleted").unwrap());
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
        assert_withholds(sim, &returned, &["deleted", "only"]);
        stayed.shared.delete("deleted").unwrap();
        stayed.shared.set("only", "new").unwrap();
        assert!(sim.run_until(TIMEOUT, || returned.shared.withheld().is_empty()));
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
        assert_withholds(sim, &third, &["deleted", "only"]);
        assert_all_read(&stayed, "deleted", None);
    }
}

#[test]
fn seed_that_restarts_out_of_reach_keeps_withholding() {
    each_seed(|sim| {
        let stayed = [forget_without_host_0(sim)];
        let returned = Member::start(sim, forgetful(0));
        assert_withholds(sim, &returned, &["deleted", "only"]);
        cut_power(sim, &[returned]);
        sim.cut(&[addr(0).into()], &[addr(1).into()]);
        let restarted = Member::start(sim, forgetful(0));
        assert_withholds(sim, &restarted, &["deleted", "only"]);
        sim.heal();
        assert_stays(sim, &stayed, "deleted", None, GRACE);
        assert_withholds(sim, &restarted, &["deleted", "only"]);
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
            assert_withholds(sim, member, &["deleted", "only"]);
        }
        assert_all_read(&stayed, "deleted", None);
    });
}

#[test]
fn host_that_is_killed_at_any_step_loses_no_key_and_revives_none_once_ready() {
    // The seed decides how far an interrupted save gets.
    for seed in 1..=4 {
        let mut has_been_ready = false;
        for steps in 0.. {
            let sim = &unchecked_sim(seed);
            let stayed = forget_without_host_0(sim);
            sim.set_disk_faults("0", DiskFaults::NONE.with_delay(ms(100)));
            let returned = Member::start(sim, forgetful(0));
            let mut saves_when_ready = None;
            let goes_on = run_steps(sim, steps, || {
                let saves = returned.node.stats().saves;
                if saves_when_ready.is_none() && returned.node.health().is_ready() {
                    saves_when_ready = Some(saves);
                    stayed.shared.set("next", "save").unwrap();
                }
                saves_when_ready.is_some_and(|before| saves > before)
            });
            let was_ready = returned.node.health().is_ready();
            has_been_ready |= was_ready;
            assert_eq!(stayed.get("deleted"), None);
            cut_power(sim, &[returned, stayed]);

            let has_file = sim.engine().files("0").contains_key(WITHHELD);
            assert!(has_file || !was_ready, "seed {seed}, step {steps}");
            let alone = Member::join(sim, forgetful(0));
            for key in ["deleted", "only"] {
                // Without the file, this is a seed that boots first, and knows of no deletion.
                assert_eq!(alone.get(key).is_none(), has_file, "seed {seed}, step {steps}");
                assert_eq!(is_withheld(&alone, key), has_file, "seed {seed}, step {steps}");
            }
            if !goes_on {
                break;
            }
        }
        assert!(has_been_ready);
    }
}

#[test]
fn kept_key_survives_a_power_cut_during_its_save() {
    for seed in 1..=8 {
        let sim = &unchecked_sim(seed);
        let stayed = forget_without_host_0(sim);
        let returned = Member::join(sim, forgetful(0));
        cut_power(sim, &[stayed]);
        sim.set_disk_faults("0", DiskFaults::NONE.with_delay(TIMEOUT));
        assert!(returned.shared.keep_withheld("only").unwrap());
        sim.run_for(secs(2));
        cut_power(sim, &[returned]);
        let alone = Member::join(sim, forgetful(0));
        assert!(alone.get("only").is_some() || is_withheld(&alone, "only"), "seed {seed}");
    }
}

#[test]
fn host_is_not_ready_until_it_has_saved_the_withheld_keys() {
    let sim = &checked_sim(1);
    let _stayed = forget_without_host_0(sim);
    sim.set_disk_faults("0", DiskFaults::FULL);
    let returned = Member::start(sim, forgetful(0));
    let error = returned.node.wait_joined(TIMEOUT).unwrap_err().to_string();
    assert!(error.contains("disk") && error.contains("withheld"), "{error}");
    assert!(returned.node.join([addr(1)], TIMEOUT).is_err());
    sim.set_disk_faults("0", DiskFaults::NONE);
    assert_withholds(sim, &returned, &["deleted", "only"]);
}

#[test]
fn dropping_the_keys_does_not_make_a_host_ready_while_its_disk_still_has_them() {
    let sim = &checked_sim(1);
    let _stayed = forget_without_host_0(sim);
    sim.set_disk_faults("0", DiskFaults::FULL);
    let returned = Member::start(sim, forgetful(0));
    assert!(returned.node.wait_joined(TIMEOUT).is_err());
    for key in ["deleted", "only"] {
        assert!(returned.shared.drop_withheld(key).unwrap());
    }
    assert!(returned.node.wait_joined(TIMEOUT).is_err());
    sim.set_disk_faults("0", DiskFaults::NONE);
    returned.node.wait_joined(TIMEOUT).unwrap();
}

#[test]
fn withheld_keys_are_only_in_their_own_file() {
    let sim = &checked_sim(1);
    let stayed = forget_without_host_0(sim);
    let returned = Member::join(sim, forgetful(0));
    cut_power(sim, &[stayed, returned]);
    sim.engine().files("0").remove(WITHHELD).unwrap();
    assert_all_read(&[Member::join(sim, forgetful(0))], "deleted", None);
}

#[test]
fn file_of_withheld_keys_is_written_again_if_it_is_removed() {
    let sim = &checked_sim(1);
    let _stayed = forget_without_host_0(sim);
    let returned = Member::start(sim, forgetful(0));
    assert_withholds(sim, &returned, &["deleted", "only"]);
    sim.engine().files("0").remove(WITHHELD).unwrap();
    assert!(sim.run_until(secs(2), || sim.engine().files("0").contains_key(WITHHELD)));
    cut_power(sim, &[returned]);

    let restarted = Member::start(sim, forgetful(0));
    assert_withholds(sim, &restarted, &["deleted", "only"]);
    sim.set_disk_faults("0", DiskFaults::FULL);
    sim.engine().files("0").remove(WITHHELD).unwrap();
    assert!(matches!(restarted.node.leave(TIMEOUT), Err(Error::NotSaved { .. })));
}

#[test]
fn write_on_the_host_decides_even_if_its_clock_is_behind() {
    let sim = &unchecked_sim(1);
    let stayed = forget_without_host_0(sim);
    let returned = Member::new(sim.start_with_clock(forgetful(0), -3_600_000).unwrap());
    assert_withholds(sim, &returned, &["deleted", "only"]);
    confirm(returned.shared.delete("deleted"));
    confirm(returned.shared.set("only", "new"));
    assert!(returned.shared.withheld().is_empty());
    assert_all_read(&[stayed, returned], "only", Some("new"));
}

#[test]
fn routes_are_withheld_even_if_an_import_has_taken_their_place() {
    let sim = &unchecked_sim(1);
    let [drain, retired] = ["#drain/a", "cmd:a"].map(|it| format!("{ROUTES_PREFIX}{it}"));
    let [away, stayed] = [0, 1].map(|it| Member::start(sim, forgetful(it)));
    confirm(away.shared.set("kept", "old"));
    for key in [&drain, &retired] {
        confirm(away.shared.edit_route(key).set("old"));
    }
    sim.run_for(secs(2));
    cut_power(sim, &[away]);
    for key in [&drain, &retired] {
        stayed.shared.delete(key).unwrap();
    }
    sim.run_for(secs(1));
    set_and_delete(&stayed, "job", KEPT, None);
    sim.run_for(GRACE);
    let import = |member: &Member, key: &str| {
        member.shared.edit_route(key).if_unknown().backdated().set("imported")
    };
    import(&stayed, &retired).unwrap();

    let returned = Member::start(sim, forgetful(0));
    assert_withholds(sim, &returned, &[&drain, &retired]);
    assert!(matches!(import(&returned, &drain), Err(Error::Conflict { .. })));
    converge(sim, &[stayed, returned], &retired, Some("imported"));
}

#[test]
fn host_that_stops_while_it_fetches_a_small_table_saves_what_has_arrived() {
    let mut has_stopped_in_between = false;
    for steps in 0.. {
        let sim = &unchecked_sim(1);
        let [away, stayed] = [0, 1].map(|it| Member::join(sim, host(it).seed(addr(0))));
        confirm(away.shared.set("kept", "old"));
        cut_power(sim, &[away]);
        for number in 0..100 {
            stayed.shared.set(&format!("missed/{number}"), "x".repeat(1_000)).unwrap();
        }
        sim.run_for(TIMEOUT);
        let builder = || host(0).seeds([addr(0), addr(1)]);
        let returned = Member::start(sim, builder());
        if !run_steps(sim, steps, || returned.node.health().is_ready()) {
            break;
        }
        let held = returned.node.stats().shared_keys;
        has_stopped_in_between |= (2..=100).contains(&held);
        returned.node.stop();
        cut_power(sim, &[stayed]);
        assert_eq!(Member::start(sim, builder()).node.stats().shared_keys, held, "step {steps}");
    }
    assert!(has_stopped_in_between);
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
fn assert_withholds(sim: &Sim, member: &Member, keys: &[&str]) {
    sim.run_for(TIMEOUT);
    member.node.wait_joined(TIMEOUT).unwrap();
    let withheld = member.shared.withheld();
    assert_eq!(Vec::from_iter(withheld.iter().map(|entry| &*entry.key)), keys);
    assert_eq!(member.node.stats().shared_keys_withheld, keys.len());
    assert_eq!(member.get(keys[0]), None);
}

fn is_withheld(member: &Member, key: &str) -> bool {
    member.shared.withheld().iter().any(|entry| &*entry.key == key)
}

/// Runs this many steps, and returns `false` if `is_over` has held before the last one.
fn run_steps(sim: &Sim, steps: usize, mut is_over: impl FnMut() -> bool) -> bool {
    let mut left = steps;
    assert!(sim.run_until(TIMEOUT, || {
        let is_last = left == 0;
        left = left.saturating_sub(1);
        is_last || is_over()
    }));
    left == 0
}

fn save_a_key_long_ago(sim: &Sim) {
    let only_copy = Member::join(sim, host(0).seed(addr(0)));
    confirm(only_copy.shared.set("kept", "old"));
    cut_power(sim, &[only_copy]);
    sim.run_for(DAY * 60);
}
