//! Scenarios with the faults that the simulator offers.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use grapevine::internals::{Engine, Faults};
use grapevine::{Config, Event, EventFilter, Limits, Peer, PeerState, Value};
use grapevine_testkit::checker::Checks;
use grapevine_testkit::{ms, secs, with};

type Story = Result<(), Box<dyn Error>>;

fn cluster(seed: u64, nodes: usize) -> Result<(Engine, Vec<Peer>), Box<dyn Error>> {
    let mut sim = Engine::new(seed).checked();
    let nodes = sim.cluster(nodes, Config::default())?;
    sim.settle(secs(30))?;
    sim.run_for(secs(20))?;
    Ok((sim, nodes))
}

/// A node has other observers, which still receive its heartbeats.
#[test]
fn cut_link_causes_no_false_failure() -> Story {
    let (mut sim, nodes) = cluster(2, 5)?;
    sim.cut_one_way(&nodes[..1], &nodes[1..2]);
    sim.cut(&nodes[2..3], &nodes[3..4]);
    sim.run_for(secs(120))?;
    assert!(
        sim.statistics().cut > 50 && sim.statistics().cut_one_way > 50,
        "{:?}",
        sim.statistics()
    );
    assert!(sim.disagreement().is_none(), "{:?}", sim.disagreement());
    sim.heal_between(&nodes[..1], &nodes[1..2]);
    let cut = sim.statistics().cut;
    sim.cut(&nodes[..1], &nodes[1..2]);
    sim.heal();
    sim.run_for(secs(10))?;
    assert_eq!(sim.statistics().cut, cut);
    Ok(())
}

/// The clock of a sleeping machine stands still, so a TTL ends late there. The usual exchange
/// corrects it.
#[test]
fn ttls_are_corrected_after_sleep() -> Story {
    let (mut sim, nodes) = cluster(4, 4)?;
    sim.set_with_ttl(nodes[0], "brief", "life", secs(10))?;
    sim.run_for(secs(2))?;
    sim.sleep(nodes[1]);
    assert!(sim.set(nodes[1], "key", "value").is_err(), "it does not run");
    let before = sim.local(nodes[1]);
    sim.run_for(secs(30))?;
    assert_eq!(sim.local(nodes[1]), before);
    assert_eq!(sim.get(nodes[2], nodes[0], "brief"), None);
    assert!(sim.get(nodes[1], nodes[0], "brief").is_some());
    sim.resume(nodes[1]);
    sim.run_for(secs(3))?;
    assert_eq!(sim.get(nodes[1], nodes[0], "brief"), None);
    Ok(())
}

#[test]
fn ttls_end_by_the_clock_of_the_owner() -> Story {
    let (mut sim, nodes) = cluster(5, 3)?;
    sim.drift(nodes[0], 50_000);
    sim.drift(nodes[1], -50_000);
    let start = [sim.local(nodes[0]), sim.local(nodes[1])];
    sim.set_with_ttl(nodes[0], "brief", &1, secs(100))?;
    sim.run_for(secs(94))?;
    assert!(sim.get(nodes[1], nodes[0], "brief").is_some());
    sim.run_for(secs(2))?;
    assert_eq!(sim.get(nodes[1], nodes[0], "brief"), None, "the owner's clock is the fast one");
    let passed = |n: usize| Some((sim.local(nodes[n])? - start[n]?).as_millis());
    assert_eq!((passed(0), passed(1)), (Some(100_800), Some(91_200)));
    sim.run_for(secs(600))?;
    assert!(sim.disagreement().is_none());
    Ok(())
}

/// The copies contain entries of both runs. They must not make the node take a further generation.
#[test]
fn restarted_node_keeps_its_generation() -> Story {
    let (mut sim, nodes) = cluster(12, 3)?;
    sim.set(nodes[1], "key", &1)?;
    sim.set_with_ttl(nodes[1], "lease", &1, secs(600))?;
    sim.run_for(secs(5))?;
    sim.restart(nodes[1])?;
    sim.set(nodes[1], "key", &2)?;
    sim.settle(secs(30))?;
    let generation = |sim: &Engine| sim.node(nodes[1]).map(|node| node.generation());
    let restarted = generation(&sim);
    sim.run_for(secs(180))?;
    assert_eq!(generation(&sim), restarted);
    Ok(())
}

/// A subscriber that never reads.
#[test]
fn subscribers_are_bounded() -> Story {
    let mut sim = Engine::new(8).checked();
    let limits = with!(Limits { events: 10, ..Limits::default() });
    let nodes = sim.cluster(3, with!(Config { limits, ..Config::default() }))?;
    let stalled = sim.subscribe(nodes[1], EventFilter::all()).ok_or("it runs")?;
    for n in 0..20 {
        sim.set(nodes[2], &format!("key{n}"), &n)?;
        sim.run_for(secs(1))?;
    }
    assert_eq!(stalled.receiver().len(), 10);
    assert_eq!(stalled.take_missed(), sim.statistics().events_missed);
    let snapshot = sim.snapshot(nodes[1]).ok_or("it runs")?;
    assert_eq!(snapshot.peers[&nodes[2]].entries.len(), 20);
    Ok(())
}

#[test]
fn restarted_node_accepts_subscribers() -> Story {
    let (mut sim, nodes) = cluster(8, 2)?;
    let before = sim.subscribe(nodes[0], EventFilter::all()).ok_or("it runs")?;
    sim.crash(nodes[0]);
    sim.restart(nodes[0])?;
    let after = sim.subscribe(nodes[0], EventFilter::all()).ok_or("it runs")?;
    sim.set(nodes[0], "zone", "eu-1")?;
    assert_eq!(before.iter().count(), 0);
    assert!(after.try_recv().ok().is_some_and(|event| event.key() == Some("zone")));
    Ok(())
}

/// When one of the two ends, all nodes agree again.
#[test]
fn two_nodes_with_one_address_are_reported() -> Story {
    let (mut sim, nodes) = cluster(9, 4)?;
    sim.expect_lies();
    let advertise = Some(nodes[1].addr());
    let elsewhere = SocketAddr::from(([10, 1, 0, 1], 9_000));
    let seeds = vec![nodes[0].to_string()];
    let twin =
        sim.start_at(elsewhere, with!(Config { advertise, seeds, ..Config::default() }), 0)?;
    sim.run_for(secs(90))?;
    let is_reported = |at: Peer| {
        sim.events(at).iter().any(|(_, event)| matches!(event, Event::AddressConflict { .. }))
    };
    assert!(is_reported(nodes[1]) || is_reported(twin));
    sim.crash(twin);
    sim.settle(secs(90))?;
    Ok(())
}

/// Both nodes start in the same millisecond, so they have the same generation. The first change of
/// one of them reveals the conflict.
#[test]
fn two_nodes_with_one_address_and_generation_are_reported() -> Story {
    const SEEDS: u64 = 20;
    let mut unnoticed = 0;
    for seed in 0..SEEDS {
        let mut sim = Engine::new(seed);
        let seeds = vec![sim.start(Config::default())?.to_string()];
        let twins =
            ["10.1.0.1:9000", "10.1.0.2:9000"].map(|addr| addr.parse::<SocketAddr>().unwrap());
        let config = with!(Config { advertise: Some(twins[0]), seeds, ..Config::default() });
        for twin in twins {
            sim.start_at(twin, config.clone(), 0)?;
        }
        sim.run_for(secs(5))?;
        sim.set(Peer::from(twins[0]), "name", "first")?;
        sim.run_for(secs(20))?;
        let is_reported = |at| {
            sim.events(Peer::from(at))
                .iter()
                .any(|(_, event)| matches!(event, Event::AddressConflict { .. }))
        };
        unnoticed += u64::from(!twins.into_iter().any(is_reported));
    }
    assert_eq!(unnoticed, 0, "of {SEEDS}");
    Ok(())
}

/// The map is larger than a datagram. A new or restarted node has it after a few round trips.
#[test]
fn newcomers_receive_maps_at_once() -> Story {
    for nodes in [1, 8] {
        let (mut sim, nodes) = cluster(41, nodes)?;
        *sim.faults() = Faults { delay: ms(1)..Duration::from_micros(1_001), ..Faults::NONE };
        for n in 0..20 {
            sim.set(nodes[0], &format!("key{n}"), &"v".repeat(700))?;
        }
        sim.run_for(secs(5))?;
        let newcomer = sim.join(Config::default(), &nodes[..1])?;
        let has_all = |sim: &Engine| {
            (0..20).all(|n| sim.get(newcomer, nodes[0], &format!("key{n}")).is_some())
        };
        let took = sim.run_until(secs(5), has_all)?;
        assert!(took.is_some_and(|took| took < ms(20)), "of {}: {took:?}", nodes.len());
        sim.run_for(secs(5))?;
        sim.restart(newcomer)?;
        let took = sim.run_until(secs(5), has_all)?;
        assert!(took.is_some_and(|took| took < ms(20)), "restarted, of {}: {took:?}", nodes.len());
    }
    Ok(())
}

#[test]
fn reserved_keys_cannot_be_set_or_deleted() {
    let mut sim = Engine::new(1);
    let node = sim.start(Config::default()).unwrap();
    fn is_reserved<T: std::fmt::Debug>(result: Result<T, grapevine::Error>) {
        assert!(matches!(result, Err(grapevine::Error::ReservedKey { .. })), "{result:?}");
    }
    is_reserved(sim.set(node, "grapevine/service", "x"));
    is_reserved(sim.set_with_ttl(node, "grapevine/service", "x", secs(1)));
    is_reserved(sim.delete(node, "grapevine/service"));
    let initial = vec![("grapevine/service".to_owned(), Value::encode(&1).unwrap())];
    let config = with!(Config { initial, ..Config::default() });
    is_reserved(sim.start(config));
}

/// Lets nodes leave, `pause` apart. Each stops as soon as it may. Returns those that still wait for
/// confirmations a second after the last one has left.
fn leave_all(
    sim: &mut Engine,
    nodes: &[Peer],
    pause: Duration,
) -> Result<Vec<Peer>, Box<dyn Error>> {
    let mut running = nodes.to_vec();
    let mut stop_confirmed = |sim: &mut Engine| {
        running.retain(|node| {
            let has_ended = sim.node(*node).is_some_and(|node| node.is_leave_confirmed());
            if has_ended {
                sim.crash(*node);
            }
            !has_ended
        });
    };
    for node in nodes {
        sim.leave(*node)?;
        sim.run_for(pause)?;
        stop_confirmed(sim);
    }
    for _ in 0..1_000 {
        sim.run_for(ms(1))?;
        stop_confirmed(sim);
    }
    Ok(running)
}

/// Each of them would wait in vain for the others to confirm its farewell.
#[test]
fn nodes_that_leave_together_do_not_wait_for_each_other() -> Story {
    for (size, pause) in [(3, 0), (10, 0), (30, 0), (10, 1), (60, 1), (10, 50)] {
        let (mut sim, nodes) = cluster(21, size)?;
        let waiting = leave_all(&mut sim, &nodes, ms(pause))?;
        assert_eq!(waiting, [], "of {size} that leave {pause} ms apart");
    }
    Ok(())
}

#[test]
fn nodes_that_leave_together_inform_the_few_that_stay() -> Story {
    for (stay, micros) in [(1, 0), (1, 200), (3, 0)] {
        let (mut sim, nodes) = cluster(21, 50)?;
        let (staying, leaving) = nodes.split_at(stay);
        assert_eq!(leave_all(&mut sim, leaving, Duration::from_micros(micros))?, []);
        for node in staying {
            let left = sim.node(*node).unwrap().members().in_state(PeerState::Left).len();
            assert_eq!(left, leaving.len(), "{stay} stay, the others leave {micros} µs apart");
        }
    }
    Ok(())
}
