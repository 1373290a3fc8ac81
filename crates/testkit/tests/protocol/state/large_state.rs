//! Joins with a large state, from far away and alongside busy writers, and the send budget of
//! transfers.

use std::time::Duration;

use grapevine_cluster::internals::{Engine, Faults, Scope};
use grapevine_cluster::{Config, Error, Limits, PeerAddr, Stats, Value};
use grapevine_testkit::checker::Checks;
use grapevine_testkit::{ms, secs, unchecked_engine, with};

/// A settled cluster on a local network. The invariant checker would take too long here.
fn cluster(size: usize, config: Config) -> (Engine, Vec<PeerAddr>) {
    let mut sim = unchecked_engine(1);
    let nodes = sim.cluster(size, config).unwrap();
    sim.run_for(secs(5)).unwrap();
    (sim, nodes)
}

/// Sets this many keys at once, to values of this size.
fn fill(sim: &mut Engine, owner: PeerAddr, keys: usize, size: usize) {
    let value = Value::encode(&format!("{:0size$}", sim.now().as_micros())).unwrap();
    let keys: Vec<String> = (0..keys).map(|key| format!("data/{key}")).collect();
    let changes = keys.iter().map(|key| (key.as_str(), Some(value.clone()))).collect();
    sim.act(owner, |node, now, out| node.set_many(now, changes, out)).unwrap().unwrap();
}

/// Overwrites 200 values of 500 bytes every 20 ms, which is 5 MB/s, until `holds` or for `limit`.
/// Returns whether it holds.
fn write_until(
    sim: &mut Engine,
    writer: PeerAddr,
    limit: Duration,
    holds: impl Fn(&Engine) -> bool,
) -> bool {
    let end = sim.now() + limit;
    while sim.now() < end {
        fill(sim, writer, 200, 500);
        if sim.run_until(ms(20), &holds).unwrap().is_some() {
            return true;
        }
    }
    false
}

fn stats(sim: &Engine, at: PeerAddr) -> Stats {
    sim.core(at).unwrap().stats()
}

fn keys_of(sim: &Engine, at: PeerAddr, owner: PeerAddr) -> usize {
    sim.core(at).unwrap().map(owner).map_or(0, |map| map.iter().count())
}

fn received_from(sim: &Engine, at: PeerAddr, from: PeerAddr) -> u64 {
    sim.core(at).unwrap().members().get(from).unwrap().contact.bytes_received
}

/// A round trip of 86 ms, on which datagrams overtake each other.
fn overseas() -> Faults {
    Faults::NONE.with_delay(ms(43)..ms(47))
}

/// Starts a node whose datagrams all have these faults.
fn join_behind(sim: &mut Engine, seed: PeerAddr, faults: Faults) -> PeerAddr {
    let new = PeerAddr::from("10.9.9.9:9000".parse::<std::net::SocketAddr>().unwrap());
    sim.faults_in(1, Scope::Node(new), faults);
    let config = with!(Config { seeds: vec![seed.to_string()], ..Config::default() });
    sim.start_at(new.socket_addr(), config, 0).unwrap()
}

#[test]
#[ignore = "slow"]
fn loss_and_reordering_cost_a_distant_newcomer_little() {
    let (mut sim, nodes) = cluster(4, Config::default());
    for node in &nodes {
        fill(&mut sim, *node, 1_000, 750);
    }
    sim.settle(secs(5)).unwrap();
    let faults = overseas().with_loss(0.01).with_reordering(0.1).with_reordering_delay(ms(40));
    let new = join_behind(&mut sim, nodes[0], faults);
    assert!(sim.run_until(secs(5), |sim| sim.is_ready(new)).unwrap().is_some());
    let Stats { bytes_received, overloaded, .. } = stats(&sim, new);
    assert!(bytes_received < 3_600_000, "{bytes_received} bytes for 3,000,000");
    assert!(!overloaded, "a long join is no overload");
}

#[test]
#[ignore = "slow"]
fn newcomer_spreads_its_fetches_over_several_members() {
    for (keys, size) in [(4_000, 750), (100, 30_000)] {
        let (mut sim, nodes) = cluster(8, Config::default());
        fill(&mut sim, nodes[0], keys, size);
        sim.settle(secs(5)).unwrap();
        let new = join_behind(&mut sim, nodes[0], Faults::NONE);
        assert!(sim.run_until(ms(100), |sim| sim.is_ready(new)).unwrap().is_some());
        let most = nodes.iter().map(|node| received_from(&sim, new, *node)).max();
        // The seed serves alone until the other helpers have sent their tokens.
        assert!(most < Some(1_500_000), "{most:?} of 3,000,000 bytes came from one member");
    }
}

#[test]
fn newcomers_do_not_wait_for_each_other() {
    let (mut sim, nodes) = cluster(1, Config::default());
    fill(&mut sim, nodes[0], 40, 50_000);
    *sim.faults() = overseas();
    let new = [(); 4].map(|()| sim.join(Config::default(), &nodes).unwrap());
    let are_ready = |sim: &Engine| new.iter().all(|node| sim.is_ready(*node));
    assert!(sim.run_until(ms(3_000), are_ready).unwrap().is_some());
}

#[test]
#[ignore = "slow"]
fn newcomer_stops_asking_members_that_are_far_away() {
    let (mut sim, nodes) = cluster(5, Config::default());
    fill(&mut sim, nodes[0], 8_000, 750);
    sim.settle(secs(5)).unwrap();
    for (number, node) in (2..).zip(&nodes[1..]) {
        sim.faults_in(number, Scope::Node(*node), overseas());
    }
    let new = join_behind(&mut sim, nodes[0], Faults::NONE);
    assert!(sim.run_until(secs(2), |sim| sim.is_ready(new)).unwrap().is_some());
    assert!(received_from(&sim, new, nodes[0]) > 4_500_000);
}

#[test]
fn newcomer_fetches_within_its_zone() {
    let in_zone = |zone: &str| with!(Config { zone: Some(zone.to_owned()), ..Config::default() });
    let (mut sim, nodes) = cluster(6, in_zone("far"));
    let near = sim.join(in_zone("near"), &nodes[..1]).unwrap();
    fill(&mut sim, nodes[0], 30, 30_000);
    fill(&mut sim, nodes[1], 1_000, 750);
    sim.settle(secs(5)).unwrap();
    let new = sim.join(in_zone("near"), &nodes[..1]).unwrap();
    assert!(sim.run_until(ms(100), |sim| sim.is_ready(new)).unwrap().is_some());
    let from_afar = stats(&sim, new).bytes_received - received_from(&sim, new, near);
    assert!(from_afar < 20_000, "{from_afar} bytes");
}

#[test]
fn newcomer_falls_back_to_the_seed_if_its_zone_does_not_answer() {
    let in_zone = |zone: &str| with!(Config { zone: Some(zone.to_owned()), ..Config::default() });
    let (mut sim, nodes) = cluster(3, in_zone("far"));
    let near = sim.join(in_zone("near"), &nodes[..1]).unwrap();
    fill(&mut sim, nodes[0], 30, 30_000);
    sim.settle(secs(5)).unwrap();
    let new = sim.join(in_zone("near"), &nodes[..1]).unwrap();
    sim.cut(&[new], &[near]);
    let has_all = |sim: &Engine| keys_of(sim, new, nodes[0]) >= 30;
    assert!(sim.run_until(secs(2), has_all).unwrap().is_some());
}

/// The writer overwrites all of its keys 40 times while the newcomer fetches them once.
#[test]
#[ignore = "slow"]
fn newcomer_on_a_slow_link_gets_the_quiet_maps_first_and_then_all_keys_of_a_write_loop() {
    for (size, seed) in [(1, 0), (3, 0), (3, 1)] {
        let (mut sim, nodes) = cluster(size, Config::default());
        for node in &nodes {
            sim.set(*node, "service", &1).unwrap();
        }
        let writer = nodes[0];
        write_until(&mut sim, writer, secs(1), |_| false);
        let link = overseas().with_bytes_per_second(125_000);
        let new = join_behind(&mut sim, nodes[seed], link);
        let has_quiet_maps =
            |sim: &Engine| nodes.iter().all(|node| sim.get(new, *node, "service").is_some());
        assert!(write_until(&mut sim, writer, ms(600), has_quiet_maps));
        assert!(write_until(&mut sim, writer, secs(10), |sim| sim.is_ready(new)));
        assert_eq!(keys_of(&sim, new, writer), 201);
    }
}

#[test]
#[ignore = "slow"]
fn write_loop_is_held_to_the_send_budget_and_reported() {
    for size in [2, 6] {
        // The default budget is enough to keep a single reader up to date.
        let config = with!(Config { send_budget: 256 << 10, ..Config::default() });
        let (mut sim, nodes) = cluster(size, config);
        let writer = nodes[0];
        sim.record();
        write_until(&mut sim, writer, secs(2), |_| false);
        let before = stats(&sim, writer).bytes_sent;
        let is_unreported =
            write_until(&mut sim, writer, secs(4), |sim| !stats(sim, writer).overloaded);
        let per_second = (stats(&sim, writer).bytes_sent - before) / 4;
        assert!(!is_unreported && sim.recorded().contains("overloaded: "));
        assert!((240_000..300_000).contains(&per_second), "{per_second} bytes");
        let value = Value::encode(&1).unwrap();
        let tried = sim.act(writer, |node, now, out| node.try_set(now, "k", value, None, out));
        assert!(matches!(tried, Ok(Err(Error::Overloaded { .. }))));

        let new = sim.join(Config::default(), &nodes[..1]).unwrap();
        assert!(write_until(&mut sim, writer, ms(200), |sim| sim.is_ready(new)));

        sim.settle(secs(5)).unwrap();
        sim.run_for(secs(2)).unwrap();
        assert!(!stats(&sim, writer).overloaded);
    }
}

/// The key is always the last one that was written, so it is never among the oldest changes.
#[test]
#[ignore = "slow"]
fn write_loop_starves_none_of_its_keys_and_no_other_member() {
    let (mut sim, nodes) = cluster(5, Config::default());
    let writer = nodes[0];
    for step in 0..400 {
        fill(&mut sim, writer, 200, 500);
        sim.set(writer, "step", &step).unwrap();
        if step == 300 {
            fill(&mut sim, nodes[1], 1, 20_000);
        }
        sim.run_for(ms(20)).unwrap();
    }
    for node in &nodes {
        let step = sim.get(*node, writer, "step").and_then(|text| text.parse::<u32>().ok());
        assert!(step > Some(150), "{step:?}");
        assert!(sim.get(*node, nodes[1], "data/0").is_some());
    }
}

/// Each reader asks for dozens of values at once.
#[test]
#[ignore = "slow"]
fn loop_over_large_values_crowds_out_neither_small_keys_nor_other_owners() {
    let (mut sim, nodes) = cluster(12, Config::default());
    let age = |sim: &Engine, at: PeerAddr, owner: PeerAddr, key: &str| {
        let written: u64 = sim.get(at, owner, key).unwrap().trim_matches('"').parse().unwrap();
        Duration::from_micros(sim.now().as_micros() - written)
    };
    let mut overloaded_seconds = 0;
    for second in 0..20 {
        fill(&mut sim, nodes[0], 200, 3_000);
        fill(&mut sim, nodes[1], 1, 2_000);
        sim.set(nodes[0], "small", &sim.now().as_micros()).unwrap();
        sim.run_for(ms(500)).unwrap();
        overloaded_seconds += usize::from(stats(&sim, nodes[0]).overloaded);
        sim.run_for(ms(500)).unwrap();
        for node in nodes.iter().filter(|_| second > 0) {
            assert!(age(&sim, *node, nodes[0], "small") < secs(3));
            assert!(age(&sim, *node, nodes[1], "data/0") < secs(3));
        }
    }
    assert!(overloaded_seconds >= 10, "{overloaded_seconds} of 20");
}

/// The tombstones are collected faster than readers can fetch the map, so their transfers start
/// over repeatedly.
#[test]
#[ignore = "slow"]
fn loop_over_fresh_keys_is_bounded_too_and_makes_no_other_key_vanish() {
    let limits = with!(Limits { keys: 500, ..Limits::default() });
    let (mut sim, nodes) =
        cluster(3, with!(Config { send_budget: 5_000, limits, ..Config::default() }));
    let writer = nodes[0];
    for write in 0..30_000 {
        sim.set(writer, &format!("job/{}", write + 50), &"x".repeat(100)).unwrap();
        sim.delete(writer, &format!("job/{write}")).unwrap();
        if write % 100 == 0 {
            sim.set(writer, "status", &write).unwrap();
            assert!(write == 0 || sim.get(nodes[1], writer, "status").is_some(), "write {write}");
        }
        sim.run_for(ms(2)).unwrap();
    }
    let Stats { bytes_sent, overloaded, .. } = stats(&sim, writer);
    assert!(overloaded && bytes_sent < 60 * 10_000, "{bytes_sent} bytes in a minute");
}

#[test]
fn last_changes_of_a_member_that_leaves_do_not_wait_for_the_send_budget() {
    let (mut sim, nodes) = cluster(3, with!(Config { send_budget: 5_000, ..Config::default() }));
    write_until(&mut sim, nodes[0], secs(2), |_| false);
    sim.set(nodes[0], "last", &1).unwrap();
    sim.leave(nodes[0]).unwrap();
    let has_last = |sim: &Engine| sim.get(nodes[1], nodes[0], "last").is_some();
    assert!(sim.run_until(ms(500), has_last).unwrap().is_some());
}

#[test]
#[ignore = "slow"]
fn bulk_write_does_not_wait_for_the_send_budget() {
    for (keys, size) in [(4_000, 750), (100, 30_000)] {
        let (mut sim, nodes) = cluster(10, Config::default());
        fill(&mut sim, nodes[0], keys, size);
        sim.settle(secs(1)).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn member_can_rewrite_a_megabyte_every_ten_seconds_among_twenty() {
    let (mut sim, nodes) = cluster(20, Config::default());
    for _ in 0..6 {
        let next_write = sim.now() + secs(10);
        fill(&mut sim, nodes[0], 20, 50_000);
        println!("{:?}", sim.settle(secs(1)).unwrap());
        sim.run_for(next_write - sim.now()).unwrap();
    }
}

#[test]
fn large_values_pass_while_rumors_take_the_whole_budget() {
    let (mut sim, nodes) = cluster(3, with!(Config { send_budget: 4_000, ..Config::default() }));
    for step in 0..600 {
        for node in &nodes {
            sim.set(*node, "small", &format!("{step:0900}")).unwrap();
        }
        sim.set(nodes[0], "large", &format!("{step:03000}")).unwrap();
        sim.run_for(ms(100)).unwrap();
    }
    let text = sim.get(nodes[1], nodes[0], "large").unwrap();
    let step: u32 = text.trim_matches('"').parse().unwrap();
    assert!(step > 450, "{step}");
}

/// Each reader waits many seconds for its next few pieces. In between it asks the other readers,
/// which are waiting too, and that must not make it give up the pieces that it has.
#[test]
fn large_value_arrives_although_its_only_holder_is_far_over_budget() {
    let config = with!(Config { max_datagram: 576, send_budget: 1_728, ..Config::default() });
    let (mut sim, nodes) = cluster(16, config);
    for step in 0..20 {
        sim.set(nodes[0], "large", &format!("{step:020000}")).unwrap();
        sim.run_for(ms(100)).unwrap();
    }
    // The budget pays for one copy for every reader in about 200 s.
    sim.settle(secs(600)).unwrap();
}
