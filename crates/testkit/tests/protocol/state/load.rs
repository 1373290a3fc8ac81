//! Tests of clusters in which all members write, within their budgets and beyond.

use std::time::Duration;

use grapevine_cluster::internals::{Engine, Faults, Message, Scope};
use grapevine_cluster::{Config, Error, Event, Limits, MemberState, PeerAddr, Value};
use grapevine_testkit::{ms, secs, sized, unchecked_engine, with};

/// A settled cluster with this one-way delay. The invariant checker would take too long here.
fn cluster(size: usize, delay_ms: u64, config: Config) -> (Engine, Vec<PeerAddr>) {
    seeded_cluster(1, size, delay_ms, config)
}

fn seeded_cluster(
    seed: u64,
    size: usize,
    delay_ms: u64,
    config: Config,
) -> (Engine, Vec<PeerAddr>) {
    let mut sim = unchecked_engine(seed);
    sim.faults().delay = ms(delay_ms) + ms(1) / 10..ms(delay_ms) + ms(1) / 2;
    let nodes = sim.cluster(size, config).unwrap();
    sim.run_for(secs(15)).unwrap();
    (sim, nodes)
}

/// Each writer sets its key once in a round, to the time in milliseconds with this width.
fn write(sim: &mut Engine, writers: &[PeerAddr], width: usize, round: Duration, rounds: u32) {
    for writer in (0..rounds).flat_map(|_| writers) {
        let value = format!("{:0width$}", sim.now().as_micros() / 1_000);
        sim.set_with_ttl(*writer, "load", &value, secs(5)).unwrap();
        sim.run_for(round / writers.len() as u32).unwrap();
    }
}

/// The age of the oldest value of a writer that any reader has.
fn staleness(sim: &Engine, readers: &[PeerAddr], writers: &[PeerAddr]) -> Duration {
    let written =
        |at: PeerAddr, owner: PeerAddr| sim.get(at, owner, "load")?.trim_matches('"').parse().ok();
    let all = readers.iter().flat_map(|at| writers.iter().map(|owner| written(*at, *owner)));
    ms(sim.now().as_micros() / 1_000 - all.min().flatten().unwrap_or(0))
}

/// The bytes and datagrams that a member sends in a second of `phase`.
fn traffic(sim: &mut Engine, phase: impl FnOnce(&mut Engine)) -> (usize, usize) {
    let start = sim.now();
    sim.tap();
    phase(sim);
    let (sent, each) =
        (sim.tapped(), (sim.now() - start).as_secs_f64() * sim.running().len() as f64);
    let bytes: usize = sent.iter().map(|(.., bytes)| bytes.len()).sum();
    ((bytes as f64 / each) as usize, (sent.len() as f64 / each) as usize)
}

fn is_refused(sim: &mut Engine, at: PeerAddr, key: &str, size: usize) -> bool {
    let value = Value::encode(&format!("{:0size$}", sim.now().as_micros())).unwrap();
    let result = sim.act(at, |node, now, out| node.try_set(now, key, value, None, out)).unwrap();
    matches!(result, Err(Error::Overloaded { .. }))
}

fn overloaded(sim: &Engine, nodes: &[PeerAddr]) -> usize {
    let stats = nodes.iter().map(|at| sim.core(*at).unwrap().stats());
    stats.filter(|stats| stats.overloaded && stats.backlog > 0).count()
}

#[test]
#[ignore = "slow"]
fn each_change_arrives_twice_in_few_datagrams_and_soon() {
    let (mut sim, nodes) = cluster(100, 0, Config::default());
    write(&mut sim, &nodes, 8, secs(1), 2);
    nodes.iter().for_each(|at| drop(sim.take_events(*at)));
    let (bytes, datagrams) = traffic(&mut sim, |sim| write(sim, &nodes, 8, secs(1), 3));
    assert!(bytes < 9_200 && datagrams < 45, "{bytes} bytes in {datagrams} datagrams");
    let delay = |(at, event): &(grapevine_cluster::internals::Instant, Event)| match event {
        Event::Update { value, .. } => {
            at.as_micros() / 1_000 - value.decode::<String>().unwrap().parse::<u64>().unwrap()
        }
        other => panic!("{other:?}"),
    };
    let mut delays: Vec<u64> = nodes.iter().flat_map(|at| sim.events(*at)).map(delay).collect();
    delays.sort_unstable();
    let p99 = delays[delays.len() * 99 / 100];
    assert!(p99 <= 310 && overloaded(&sim, &nodes) == 0, "{p99} ms");
}

/// Hosts that are short of CPU time answer late, and repeats would only add to their load.
#[test]
fn late_acks_cause_no_repeats_with_a_short_interval() {
    let (mut sim, nodes) = cluster(2, 0, with!(Config { interval: ms(100), ..Config::default() }));
    sim.set(nodes[0], "key", &1).unwrap();
    sim.run_for(secs(1)).unwrap();
    let before = retries(&sim, &nodes);
    // The ack rides on a rumor of the other member, and arrives 81 ms after the write.
    sim.faults().delay = ms(40)..ms(40);
    sim.set(nodes[0], "key", &2).unwrap();
    sim.run_for(ms(41)).unwrap();
    sim.set(nodes[1], "key", &2).unwrap();
    sim.run_for(ms(60)).unwrap();
    assert_eq!(retries(&sim, &nodes), before);
}

fn with_batch_period(millis: u64) -> Config {
    with!(Config { batch_period: Some(ms(millis)), ..Config::default() })
}

fn retries(sim: &Engine, nodes: &[PeerAddr]) -> u64 {
    nodes.iter().map(|at| sim.core(*at).unwrap().stats().retries).sum()
}

#[test]
fn long_batch_period_saves_datagrams_and_delays_only_keys() {
    let (mut sim, nodes) = cluster(30, 0, with_batch_period(1_000));
    sim.record();
    write(&mut sim, &nodes, 8, secs(1), 4);
    // Three heartbeats and four rumors, which carry the acks.
    let (_, datagrams) = traffic(&mut sim, |sim| write(sim, &nodes, 8, secs(1), 10));
    assert!(datagrams <= 7, "{datagrams} datagrams");
    // A value ages for a second at its writer, and waits up to a period at each hop. Some meshes
    // have a pair of members that needs a fourth period.
    let pairs = nodes.iter().flat_map(|at| nodes.iter().map(|owner| (*at, *owner)));
    let late = pairs.filter(|(at, owner)| staleness(&sim, &[*at], &[*owner]) >= secs(4)).count();
    assert!(late <= nodes.len().pow(2) / 100, "{late} pairs");
    assert!(staleness(&sim, &nodes, &nodes) < secs(5));
    assert!(!sim.recorded().contains("overloaded: "));

    let new = sim.join(Config::default(), &nodes[..1]).unwrap();
    sim.run_for(ms(20)).unwrap();
    assert!(nodes.iter().all(|at| sim.state(*at, new) == Some(MemberState::Alive)));
}

#[test]
fn members_with_different_batch_periods_repeat_no_rumors() {
    let (mut sim, mut nodes) = cluster(4, 0, Config::default());
    // Reordering would cause fetches, whose retries count too.
    sim.faults().delay = ms(1)..ms(1);
    for millis in [1, 10, 300, 300, 1_000, 1_000] {
        nodes.push(sim.join(with_batch_period(millis), &nodes[..1]).unwrap());
    }
    sim.run_for(secs(5)).unwrap();
    let before = retries(&sim, &nodes);
    write(&mut sim, &nodes, 8, ms(500), 20);
    sim.run_for(secs(3)).unwrap();
    assert_eq!(retries(&sim, &nodes), before);
}

#[test]
#[ignore = "slow"]
fn renewal_costs_as_little_as_a_small_key() {
    let [small, medium, large] = [8, 800, 1_100].map(|size| {
        let (mut sim, nodes) = cluster(20, 50, Config::default());
        let renew = |sim: &mut Engine| {
            for node in nodes.iter().cycle().take(60) {
                sim.set_with_ttl(*node, "service", &"x".repeat(size), secs(3)).unwrap();
                sim.run_for(ms(50)).unwrap();
            }
        };
        renew(&mut sim);
        traffic(&mut sim, renew).0
    });
    assert!(medium.max(large) < small * 11 / 10, "{small}, {medium} and {large} bytes");
}

/// The first versions take several TTLs to spread, so many copies expire.
#[test]
#[ignore = "slow"]
fn renewals_recover_from_an_overload() {
    let (mut sim, nodes) =
        cluster(30, 0, with!(Config { send_budget: 5_000, ..Config::default() }));
    let mut expiries_in = |seconds: usize| {
        for node in nodes.iter().cycle().take(30 * seconds) {
            sim.set_with_ttl(*node, "service", &"x".repeat(800), secs(3)).unwrap();
            sim.run_for(secs(1) / 30).unwrap();
        }
        let events = nodes.iter().flat_map(|at| sim.take_events(*at));
        events.filter(|(_, event)| matches!(event, Event::Expire { .. })).count()
    };
    assert!(expiries_in(25) > 0);
    assert_eq!(expiries_in(5), 0);
}

/// Without a budget, each member would send 32 kB/s.
#[test]
fn owners_take_turns_beyond_the_send_budget() {
    let (mut sim, nodes) =
        cluster(20, 0, with!(Config { send_budget: 8_000, ..Config::default() }));
    sim.record();
    write(&mut sim, &nodes, 50, ms(100), 30);
    let (bytes, _) = traffic(&mut sim, |sim| {
        for _ in 0..10 {
            write(sim, &nodes, 50, ms(100), 5);
            let staleness = staleness(sim, &nodes, &nodes);
            assert!(staleness < secs(2), "{staleness:?}");
        }
    });
    assert!((7_500..9_500).contains(&bytes), "{bytes} bytes");
    assert!(overloaded(&sim, &nodes) > 15 && sim.recorded().contains("overloaded: "));
    assert!(nodes.iter().filter(|at| is_refused(&mut sim, **at, "k", 8)).count() > 15);

    // Records wait neither for the budget nor for a batch of maps.
    let new = sim.join(Config::default(), &nodes[..1]).unwrap();
    sim.run_for(ms(20)).unwrap();
    assert!(nodes.iter().all(|at| sim.state(*at, new) == Some(MemberState::Alive)));

    sim.run_for(secs(3)).unwrap();
    assert!(overloaded(&sim, &nodes) == 0 && !is_refused(&mut sim, nodes[0], "k", 8));
}

/// 12 datagrams in a round trip carry 120 kB/s, and 450 kB/s are written.
#[test]
#[ignore = "slow"]
fn owners_of_large_values_take_turns_beyond_the_window() {
    let limits = with!(Limits { transfer_datagrams: 16, ..Limits::default() });
    let (mut sim, nodes) = cluster(16, 50, with!(Config { limits, ..Config::default() }));
    write(&mut sim, &nodes, 3_000, ms(100), 50);
    let (bytes, _) = traffic(&mut sim, |sim| write(sim, &nodes, 3_000, ms(100), 50));
    let staleness = staleness(&sim, &nodes, &nodes);
    assert!(bytes > 80_000 && staleness < secs(4), "{bytes} bytes, {staleness:?}");
}

/// Each version takes several requests, and is overwritten long before.
#[test]
fn transfer_finishes_although_its_value_is_overwritten() {
    let limits = with!(Limits { transfer_datagrams: 8, ..Limits::default() });
    let (mut sim, nodes) = cluster(2, 50, with!(Config { limits, ..Config::default() }));
    write(&mut sim, &nodes[..1], 20_000, ms(20), 200);
    let staleness = staleness(&sim, &nodes, &nodes[..1]);
    assert!(staleness < secs(1), "{staleness:?}");
}

#[test]
fn try_set_accepts_all_that_the_cluster_passes_on() {
    let (mut sim, nodes) = cluster(10, 0, Config::default());
    // Neither a slow member nor a crashed one holds up a writer.
    sim.faults_in(1, Scope::Node(nodes[8]), Faults::NONE.with_bytes_per_second(5_000));
    sim.crash(nodes[9]);
    for n in 0..4_000 {
        assert!(!is_refused(&mut sim, nodes[n % 8], &format!("k{n}"), 8), "write {n}");
        sim.run_for(ms(1)).unwrap();
    }
}

/// The writer sends only the ids of its values, so the backlog is at the readers.
#[test]
fn cautious_writer_slows_down_to_the_pace_of_the_readers() {
    let (mut sim, nodes) = cluster(3, 0, Config::default());
    sim.faults().bytes_per_second = Some(100_000);
    for n in 0..400 {
        is_refused(&mut sim, nodes[0], &format!("k{n}"), 20_000);
        sim.run_for(ms(50)).unwrap();
    }
    let copy = sim.core(nodes[1]).unwrap().map(nodes[0]).unwrap();
    let (arrived, missing) = (copy.iter().count(), copy.awaited().count());
    assert!(arrived > 60 && missing < 30, "{arrived} have arrived, {missing} are missing");
}

/// Fingerprints always differ then, and say nothing about the missed change.
#[test]
#[ignore = "slow"]
fn busy_cluster_repairs_a_change_that_all_rumors_missed() {
    // Members also compare with their seeds, so these have none.
    let mut sim = unchecked_engine(1);
    let nodes: Vec<PeerAddr> = (0..10).map(|_| sim.start(Config::default()).unwrap()).collect();
    for node in &nodes[1..] {
        sim.act(*node, |node, now, out| node.join(now, nodes[0].socket_addr(), out))
            .unwrap()
            .unwrap();
    }
    sim.run_for(secs(15)).unwrap();
    sim.faults_in(1, Scope::Node(nodes[0]), Faults::NONE.with_largest(500));
    sim.set(nodes[0], "once", &"x".repeat(600)).unwrap();
    write(&mut sim, &nodes[1..], 8, ms(200), 60);
    sim.calm();
    sim.tap();
    write(&mut sim, &nodes[1..], 8, ms(200), 150);
    assert!(nodes.iter().all(|at| sim.get(*at, nodes[0], "once").is_some()));
    let is_comparison =
        |bytes: &[u8]| matches!(Message::decode(bytes), Ok((_, Message::Compare(_))));
    let comparisons = sim.tapped().iter().filter(|(.., bytes)| is_comparison(bytes)).count();
    assert!(comparisons < 100, "{comparisons} in 300 intervals of members");
}

/// The member it reaches is neither its neighbor nor its observer, in most of these cases.
#[test]
#[ignore = "slow"]
fn member_that_reaches_only_one_other_keeps_getting_changes() {
    for bridge in 1..5 {
        let (mut sim, nodes) = cluster(30, 0, Config::default());
        let (leaf, writers) = (&nodes[29..], &nodes[5..15]);
        let others: Vec<PeerAddr> =
            nodes.iter().copied().filter(|at| *at != nodes[bridge]).collect();
        sim.cut(leaf, &others);
        sim.set(leaf[0], "k", &1).unwrap();
        write(&mut sim, writers, 8, ms(500), 10);
        let staleness = staleness(&sim, leaf, writers);
        assert!(staleness < secs(2), "{staleness:?} over {bridge}");
    }
}

/// A member serves a value as soon as it has arrived there, without another request.
#[test]
fn large_value_crosses_each_member_in_half_a_round_trip() {
    for seed in 1..=sized(1, 20) {
        let (mut sim, nodes) = seeded_cluster(seed, 50, 50, Config::default());
        // The first values open the windows.
        sim.set(nodes[7], "first", &"x".repeat(30_000)).unwrap();
        sim.run_for(secs(5)).unwrap();
        sim.set(nodes[7], "large", &"x".repeat(5_000)).unwrap();
        let has_arrived =
            |sim: &Engine| nodes.iter().all(|at| sim.get(*at, nodes[7], "large").is_some());
        let time = sim.run_until(secs(5), has_arrived).unwrap().unwrap();
        // The announcement may need seven hops, and the fetch takes a round trip.
        assert!(time < ms(460), "{time:?} with seed {seed}");
    }
}
