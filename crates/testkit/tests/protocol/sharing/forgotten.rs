//! Hosts that were off while the cluster deleted more keys than it remembers.

use grapevine_cluster::internals::KEPT_DELETIONS;
use grapevine_testkit::unchecked_sim;

use super::disk::{confirm, cut_power, host};
use super::*;

const DAY: Duration = secs(86_400);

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

fn save_a_key_long_ago(sim: &Sim) {
    let only_copy = Member::join(sim, host(0).seed(addr(0)));
    confirm(only_copy.shared.set("kept", "old"));
    cut_power(sim, &[only_copy]);
    sim.run_for(DAY * 60);
}
