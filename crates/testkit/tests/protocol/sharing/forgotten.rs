//! Hosts that were off while the cluster deleted more keys than it remembers.

use grapevine_cluster::internals::KEPT_DELETIONS;
use grapevine_testkit::unchecked_sim;

use super::disk::{confirm, cut_power, host};
use super::*;

#[test]
fn returning_host_sets_deleted_keys_aside() {
    let sim = &unchecked_sim(1);
    let stayed = delete_without_host_0(sim);
    cut_power(sim, &[stayed]);
    sim.run_for(secs(11 * 86_400));
    let stayed = Member::join(sim, host(1).seed(addr(1)));
    let returned = Member::join(sim, host(0).seed(addr(1)));
    let members = [stayed, returned];
    assert_stays(sim, &members, "deleted", None, GRACE);
    assert_settled(sim, &members);
    assert_is_set_aside(sim);
}

#[test]
fn host_keeps_a_copy_of_what_a_newcomer_has_removed_in_its_place() {
    let sim = &unchecked_sim(1);
    cut_power(sim, &[delete_without_host_0(sim)]);
    sim.run_for(secs(30 * 86_400));
    let first = Member::join(sim, host(0).seed(addr(0)));
    let newcomer = Member::join(sim, builder(2).seed(addr(1)));
    cut_power(sim, &[first]);
    let members = [newcomer, Member::start(sim, host(1).seed(addr(2)).seed(addr(0)))];
    sim.run_for(secs(120));
    assert_all_read(&members, "deleted", None);
    let returned = [Member::join(sim, host(0).seed(addr(0)).seed(addr(1)))];
    converge(sim, &returned, "deleted", None);
    sim.run_for(secs(2));
    assert_is_set_aside(sim);
}

#[test]
fn keys_that_a_busy_seed_has_never_had_survive_a_short_absence() {
    let sim = &unchecked_sim(1);
    let only_copy = Member::join(sim, host(0).seed(addr(0)));
    confirm(only_copy.shared.set("kept", "old"));
    cut_power(sim, &[only_copy]);
    sim.run_for(secs(9 * 86_400));
    let empty = Member::join(sim, host(1).seed(addr(1)).grace(GRACE));
    set_and_delete(&empty, "job", KEPT_DELETIONS + 1, None);
    let members = [empty, Member::join(sim, host(0).seed(addr(1)))];
    settle(sim, &members, 1);
    assert_stays(sim, &members, "kept", Some("old"), GRACE);
}

#[track_caller]
fn assert_is_set_aside(sim: &Sim) {
    let saved = sim.engine().files("0")["shared-keys.removed"].clone();
    sim.engine().files("9").insert("shared-keys", saved);
    let rescue = Member::join(sim, host(9));
    assert_eq!(rescue.get("deleted").as_deref(), Some("old"));
}

#[test]
fn host_that_boots_first_brings_nothing_back_even_through_a_newcomer() {
    let sim = &unchecked_sim(1);
    cut_power(sim, &[delete_without_host_0(sim)]);
    sim.run_for(secs(30 * 86_400));
    let first = Member::join(sim, host(0).seed(addr(0)));
    let newcomer = Member::join(sim, builder(2));
    confirm(first.shared.set("later", "new"));
    let current = [Member::start(sim, host(1).seed(addr(0)))];
    assert_stays(sim, &current, "deleted", None, GRACE);
    let [current] = current;
    let members = [first, newcomer, current];
    assert_all_read(&members, "later", Some("new"));
    members[0].shared.delete("later").unwrap();
    assert_settled(sim, &members);
}

/// Returns host 1, which has forgotten that it deleted a key that host 0 has on its disk.
fn delete_without_host_0(sim: &Sim) -> Member {
    let [away, stayed] = [0, 1].map(|it| Member::join(sim, host(it).seed(addr(0)).grace(GRACE)));
    for key in ["a/kept", "deleted", "z/kept"] {
        confirm(away.shared.set(key, "old"));
    }
    cut_power(sim, &[away]);
    stayed.shared.delete("deleted").unwrap();
    stayed.shared.set("z/missed", "new").unwrap();
    sim.run_for(secs(1));
    set_and_delete(&stayed, "job", KEPT_DELETIONS, None);
    sim.run_for(GRACE);
    assert_eq!(stayed.node.stats().shared_tombstones, KEPT_DELETIONS);
    stayed
}

#[track_caller]
fn assert_settled(sim: &Sim, members: &[Member]) {
    settle(sim, members, 3);
    assert_all_read(members, "deleted", None);
    assert_all_read(members, "z/missed", Some("new"));
}
