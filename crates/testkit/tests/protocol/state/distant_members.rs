//! Some members are much farther away than the rest.

use std::time::Duration;

use grapevine_cluster::sim::Scope;
use grapevine_cluster::{Node, SharedKeys};
use grapevine_testkit::nodes::{cluster, is_whole, member, round_trip};
use grapevine_testkit::{checked_sim, ms, secs, seeded_rng, sized, unchecked_sim};

#[test]
fn member_on_another_continent_is_heard() {
    distant_member_is_heard(1, 12, ms(300), 0.0);
}

#[test]
fn member_behind_a_satellite_is_heard() {
    distant_member_is_heard(1, 2, ms(900), 0.0);
}

#[test]
#[ignore = "slow"]
fn member_at_any_distance_is_heard() {
    for seed in 0..sized(2, 100) {
        let mut rng = seeded_rng(seed);
        let loss = if rng.bool() { 0.0 } else { 0.02 };
        distant_member_is_heard(seed, rng.u8(2..30), ms(rng.u64(50..1_000)), loss);
    }
}

/// The two members of each site agree with each other, and are always fetching from the other site.
#[test]
fn busy_sites_fetch_what_a_member_wrote_while_it_was_cut_off() {
    for seed in 40..sized(44, 140) {
        let sim = &unchecked_sim(seed);
        let nodes = cluster(sim, 5);
        let tables: Vec<SharedKeys> = nodes.iter().map(|it| it.shared()).collect();
        let write_for = |seconds: usize| {
            for (from, to) in [(0, 1), (0, 3), (2, 1), (2, 3), (4, 0), (4, 1), (4, 2), (4, 3)] {
                let [from, to] = [from, to].map(|number| nodes[number].addr());
                sim.add_faults(Scope::Link(from, to), round_trip(secs(1)));
                sim.add_faults(Scope::Link(to, from), round_trip(secs(1)));
            }
            for number in 0..seconds * 4 {
                let key = format!("busy/{}", number % 20);
                tables[number % 4].set(&key, format!("{number:02000}")).unwrap();
                sim.run_for(ms(250));
            }
        };
        sim.isolate(nodes[4].addr());
        tables[4].set("missed", true).unwrap();
        write_for(30);
        sim.heal();
        write_for(60);
        assert!(tables.iter().all(|table| table.value("missed").unwrap().is_some()), "seed {seed}");
    }
}

/// The cluster is quiet, so the others have only measured their short round trips to each other.
fn distant_member_is_heard(seed: u64, size: u8, distance: Duration, loss: f64) {
    println!("seed {seed}: {size} members, {distance:?}, loss {loss}");
    let sim = &checked_sim(seed);
    let mut nodes = cluster(sim, size);
    let far = sim.start(member("far", size)).unwrap();
    let move_away =
        || sim.add_faults(Scope::Node(far.addr()), round_trip(distance).with_loss(loss));
    move_away();
    nodes.push(far.clone());
    let limit = secs(5) + distance * 15;
    let all_get = |key| {
        let has_key = |node: &Node| node.value(far.addr(), key).is_some();
        assert!(sim.run_until(limit, || nodes.iter().all(has_key) && is_whole(&nodes)), "{key}");
    };
    all_get("role");

    let large = "x".repeat(20_000);
    let write = far.shared().set("setting", &large).unwrap();
    write.wait_replicated(limit).unwrap();
    far.set("large", &large).unwrap();
    all_get("large");

    sim.isolate(far.addr());
    far.set("offline", true).unwrap();
    sim.run_for(secs(30));
    sim.heal();
    move_away();
    all_get("offline");
    far.leave(limit).unwrap();
}
