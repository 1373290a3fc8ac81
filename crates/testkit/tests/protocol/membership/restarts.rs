//! Tests of members that leave or fail, and return.

use grapevine_cluster::{Config, Event, PeerAddr, Value};
use grapevine_testkit::forge::{Forger, record};
use grapevine_testkit::{Net, config, ms, secs, sized, with};

fn have(net: &Net, nodes: &[PeerAddr], owner: PeerAddr, key: &str) -> usize {
    nodes.iter().filter(|at| **at != owner && net.get(**at, owner, key).is_some()).count()
}

fn with_initial(keys: usize, size: usize) -> Config {
    let value = || Value::encode(&"x".repeat(size)).unwrap();
    with!(Config {
        initial: (0..keys).map(|n| (format!("key {n}"), value())).collect(),
        ..config()
    })
}

/// Nobody has these values. Requests for them must not crowd out other requests.
#[test]
fn last_large_values_of_a_member_delay_nobody() {
    let mut net = Net::new(910);
    net.faults().bytes_per_second = Some(12_500_000);
    let nodes = net.cluster(10, config());
    net.run_for(secs(10));
    let (ending, living) = (nodes[1], nodes[8]);
    net.crash(ending);
    let restarted = with!(Config { seeds: vec![nodes[0].to_string()], ..with_initial(50, 3_000) });
    net.start_at(ending, restarted, 1);
    net.run_for(ms(3));
    net.crash(ending);
    net.run_for(secs(10));
    let missing =
        |at: &&PeerAddr| net.core(**at).map(ending).is_some_and(|copy| !copy.has_all_values());
    let others: Vec<PeerAddr> = nodes.iter().copied().filter(|at| *at != ending).collect();
    assert!(others.iter().any(|at| missing(&at)), "the values were lost with their owner");
    net.set(living, "large", &"y".repeat(3_000));
    let arrived = net.run_until(secs(60), |net| have(net, &others, living, "large") == 8);
    assert!(arrived.is_some_and(|time| time < ms(500)), "{arrived:?}");
}

#[test]
#[ignore = "slow"]
fn map_spreads_at_once_after_a_quick_restart() {
    let size = sized(40, 100);
    let mut net = Net::new(911);
    let nodes = net.cluster(size, with_initial(3, 10));
    net.run_for(secs(10));
    for node in &nodes[1..5] {
        net.crash(*node);
        net.run_for(ms(700));
        net.restart(*node);
        let generation = net.core(*node).generation();
        let has_map = |net: &Net, at: &PeerAddr| {
            let record = net.core(*at).members().record(*node);
            record.is_some_and(|record| {
                (record.progress.generation, record.progress.max_version) == (generation, 4)
            })
        };
        let took = net.run_until(secs(10), |net| nodes.iter().all(|at| has_map(net, at)));
        assert!(took.is_some_and(|took| took < ms(300)), "{took:?}");
        net.run_for(secs(5));
    }
}

#[test]
#[ignore = "slow"]
fn changes_just_before_leaving_reach_all() {
    for seed in 0..sized(10, 100) {
        let mut net = Net::new(920 + seed);
        net.faults().delay = ms(1)..ms(1 + seed % 3 * 10);
        let nodes = net.cluster(10, config());
        net.run_for(secs(5));
        let leaving = nodes[5];
        net.set(leaving, "first", &1);
        (0..5).for_each(|n| {
            net.set(leaving, &format!("large {n}"), &"x".repeat(5_000));
        });
        net.set(leaving, "last", &1);
        net.leave(leaving);
        net.run_until(secs(10), |net| net.core(leaving).is_leave_confirmed()).unwrap();
        net.crash(leaving);
        net.run_for(secs(5));
        assert_eq!(have(&net, &nodes, leaving, "last"), 9, "seed {seed}");
        for n in 0..5 {
            assert_eq!(have(&net, &nodes, leaving, &format!("large {n}")), 9, "seed {seed}");
        }
    }
}

#[test]
fn quick_restart_after_a_long_run_is_no_failure() {
    let mut net = Net::new(912);
    let nodes = net.cluster(5, config());
    net.run_for(secs(600));
    net.crash(nodes[1]);
    net.run_for(ms(100));
    net.restart(nodes[1]);
    net.run_for(secs(30));
    for at in nodes {
        assert_eq!(net.count(at, |event| matches!(event, Event::PeerFailed { .. })), 0);
    }
}

/// Each rejects the other's datagrams as belonging to an earlier generation.
#[test]
fn members_that_remember_later_generations_of_each_other_meet() {
    let mut net = Net::new(913);
    let nodes = net.cluster(2, config());
    net.run_for(secs(5));
    for (at, of) in [(nodes[0], nodes[1]), (nodes[1], nodes[0])] {
        let later = record(of, net.core(of).generation() + 1_000, 1);
        net.inject(at, Forger::new().addr(), &Forger::new().rumor(&[later]));
    }
    assert!(net.run_until(secs(10), Net::agrees).is_some());
}

/// The node knows the current generation of its seed, and its address counts as validated. But the
/// seed does not know the node, so it needs a token to answer.
#[test]
fn peer_that_is_not_alive_is_contacted_with_a_token() {
    let mut net = Net::new(1);
    let nodes = net.cluster(2, config());
    net.run_for(secs(5));
    net.crash(nodes[0]);
    net.run_for(secs(5));
    net.tap();
    net.act(nodes[1], |node, now, out| node.join(now, nodes[0].socket_addr(), out)).unwrap();
    let (_, _, datagram) = net.tapped().remove(0);
    let opened = grapevine_testkit::keyed::opened(&datagram, "grapevine");
    assert!(grapevine_cluster::internals::Message::decode(&opened).unwrap().0.token.is_some());
}

/// The copies contain entries of both runs. They must not make the node take a further generation.
#[test]
fn restarted_node_keeps_its_generation() {
    let (mut sim, nodes) = Net::settled(12, 3);
    sim.set(nodes[1], "key", &1);
    sim.set_with_ttl(nodes[1], "lease", &1, secs(600));
    sim.run_for(secs(5));
    sim.restart(nodes[1]);
    sim.set(nodes[1], "key", &2);
    assert!(sim.settle() <= secs(30));
    let generation = |sim: &Net| sim.core(nodes[1]).generation();
    let restarted = generation(&sim);
    sim.run_for(secs(180));
    assert_eq!(generation(&sim), restarted);
}
