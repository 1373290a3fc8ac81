//! The log in a data directory. Each node is alone, so that no peer can make up for a lost write.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::SetOptions;
use grapevine_cluster::internals::KEPT_EXPIRIES;
use grapevine_cluster::sim::{DiskFaults, Sim};
use grapevine_testkit::{ms, secs, seeded_rng, sized, unchecked_sim};

use super::disk::{alone, confirm, host};
use super::{Member, set_and_delete, value_of_size};

#[test]
fn power_cuts_and_failed_syncs_leave_exactly_the_confirmed_keys() {
    let sim = &unchecked_sim(1);
    let mut rng = seeded_rng(1);
    let mut confirmed = BTreeMap::new();
    let mut member = alone(sim);
    for round in 0..sized(60, 3_000) {
        for _ in 0..rng.u32(..100) {
            let key = format!("key/{}", rng.u32(..1_000));
            let value = format!("{round:_<width$}", width = 1 << rng.u8(..12));
            confirmed.remove(&key);
            confirm(match rng.u8(..5) {
                0 => member.shared.delete(&key),
                1 => member.shared.set_with(&key, &value, SetOptions::new().ttl(secs(1))),
                _ => {
                    confirmed.insert(key.clone(), value.clone());
                    member.shared.set(&key, &value)
                }
            });
            sim.run_for(ms(rng.u64(..50)));
        }
        let faults =
            if rng.bool() { DiskFaults::FULL } else { DiskFaults::NONE.with_delay(secs(1)) };
        sim.set_disk_faults("0", faults);
        let last = member.shared.set("last", value_of_size(2_000)).unwrap();
        last.wait_replicated(ms(10)).unwrap_err();
        sim.heal();
        sim.run_for(ms(rng.u64(..1_500)));
        sim.cut_power(&member.node);
        sim.run_for(secs(rng.u64(1..100)));
        member = alone(sim);
        let entries = member.shared.list("key/").unwrap();
        let found = entries.iter().map(|it| (it.key.to_string(), it.decode::<String>().unwrap()));
        assert!(found.eq(confirmed.clone()), "in round {round}");
    }
    assert!(sim.engine().statistics().torn_appends > 5);
}

#[test]
fn ttl_counts_from_the_time_of_its_own_frame() {
    let sim = &unchecked_sim(1);
    let member = with_log(sim, 0);
    for key in ["first", "second"] {
        sim.run_for(secs(100));
        confirm(member.shared.set_with(key, 1, SetOptions::new().ttl(secs(1_000))));
    }
    sim.cut_power(&member.node);
    let member = Member::start(sim, host(0));
    let ttls =
        ["first", "second"].map(|key| member.shared.entry(key).unwrap().unwrap().ttl.unwrap());
    assert_eq!(ttls.map(|ttl| ttl.as_secs_f64().round()), [900.0, 1_000.0]);
}

#[test]
fn tombstone_that_is_no_longer_kept_still_hides_the_value_on_disk() {
    // With a slow disk, the tombstone is gone before it is ever saved.
    for delay in [Duration::ZERO, secs(200)] {
        let sim = &unchecked_sim(1);
        let member = with_log(sim, 20);
        confirm(member.shared.set_with("deleted", "old", SetOptions::new().ttl(secs(30))));
        sim.set_disk_faults("0", DiskFaults::NONE.with_delay(delay));
        member.shared.set("other", "keeps the disk busy").unwrap();
        sim.run_for(secs(2));
        member.shared.delete("deleted").unwrap();
        sim.run_for(secs(2));
        set_and_delete(&member, "job", KEPT_EXPIRIES, Some(secs(5)));
        sim.run_for(secs(120));
        member.shared.set("other", "value").unwrap();
        let before = space(sim);
        drop(member);
        assert_eq!(space(sim) == before, delay.is_zero(), "whether the last save was an append");
        assert_eq!(alone(sim).get("deleted"), None);
    }
}

#[test]
fn space_and_writes_stay_bounded_while_keys_come_and_go() {
    let sim = &unchecked_sim(1);
    let Member { node, shared } = with_log(sim, 0);
    let keys = sized(6_000, 200_000);
    for number in 0..keys {
        shared.set_with(&format!("job/{number}"), 1, SetOptions::new().ttl(secs(5))).unwrap();
        sim.run_for(ms(100));
        assert!(space(sim) < 100_000, "{}", space(sim));
    }
    // A value and its tombstone take about 100 bytes, and compaction makes that four times as much.
    assert!(node.stats().saved_bytes < 500 * keys, "{}", node.stats().saved_bytes);
    sim.run_for(secs(100));
    let saves = node.stats().saves;
    sim.run_for(secs(600));
    assert_eq!(node.stats().saves, saves);
}

#[test]
fn deleting_a_few_large_values_frees_their_space() {
    let sim = &unchecked_sim(1);
    let member = with_log(sim, 20);
    for entry in member.shared.list("large/").unwrap() {
        confirm(member.shared.delete(&entry.key));
    }
    assert!(space(sim) < 100_000, "{}", space(sim));
}

/// Starts a node whose next save is an append.
fn with_log(sim: &Sim, large_values: usize) -> Member {
    let member = alone(sim);
    for number in 0..large_values {
        member.shared.set(&format!("large/{number}"), value_of_size(60_000)).unwrap();
    }
    confirm(member.shared.set("other", "value"));
    member
}

fn space(sim: &Sim) -> usize {
    sim.engine().files("0").values().map(Vec::len).sum()
}
