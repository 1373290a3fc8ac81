//! Addresses that two nodes claim, and addresses that don't identify a member.

use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::internals::START_MS;
use grapevine_cluster::{Config, Error, Event, MemberState, Node, PeerAddr, Refusal};
use grapevine_testkit::forge::{Forger, peer, record};
use grapevine_testkit::{Net, config, secs, unchecked_engine, with};

/// When one of the two stops, all nodes agree again.
#[test]
fn two_nodes_with_one_address_are_reported() {
    let (mut sim, nodes) = Net::settled(9, 4);
    sim.expect_lies();
    let advertise = Some(nodes[1].socket_addr());
    let elsewhere = SocketAddr::from(([10, 1, 0, 1], 9_000));
    let seeds = vec![nodes[0].to_string()];
    let twin =
        sim.start_at(elsewhere.into(), with!(Config { advertise, seeds, ..Config::default() }), 0);
    sim.run_for(secs(90));
    let is_reported = |at: PeerAddr| {
        sim.events(at).iter().any(|(_, event)| matches!(event, Event::AddressConflict { .. }))
    };
    assert!(is_reported(nodes[1]) || is_reported(twin));
    sim.crash(twin);
    assert!(sim.settle() <= secs(90));
}

/// Both nodes start in the same millisecond, so they have the same generation. The first change of
/// one of them reveals the conflict.
#[test]
fn two_nodes_with_one_address_and_generation_are_reported() {
    const SEEDS: u64 = 20;
    let mut unnoticed = 0;
    for seed in 0..SEEDS {
        // The checker tells processes apart by their address and generation.
        let mut sim = unchecked_engine(seed);
        let seeds = vec![sim.start(Config::default()).unwrap().to_string()];
        let twins =
            ["10.1.0.1:9000", "10.1.0.2:9000"].map(|addr| addr.parse::<SocketAddr>().unwrap());
        let config = with!(Config { advertise: Some(twins[0]), seeds, ..Config::default() });
        for twin in twins {
            sim.start_at(twin, config.clone(), 0).unwrap();
        }
        sim.run_for(secs(5)).unwrap();
        sim.set(PeerAddr::from(twins[0]), "name", "first").unwrap();
        sim.run_for(secs(20)).unwrap();
        let is_reported = |at| {
            sim.events(PeerAddr::from(at))
                .iter()
                .any(|(_, event)| matches!(event, Event::AddressConflict { .. }))
        };
        unnoticed += u64::from(!twins.into_iter().any(is_reported));
    }
    assert_eq!(unnoticed, 0, "of {SEEDS}");
}

/// The node contacts the addresses of the name. One of them is unreachable.
#[test]
fn name_of_a_seed_is_no_peer() {
    let mut net = Net::new(72);
    let first = net.start(config());
    let absent = peer("10.5.5.5:5").socket_addr();
    net.name("localhost:9000", &[absent, first.socket_addr()]);
    let seeds = vec!["localhost:9000".to_owned()];
    let second = net.start(with!(Config { seeds: seeds.clone(), ..config() }));
    assert!(
        net.run_until(secs(20), |net| net.listed(second, MemberState::Alive) == [first]).is_some()
    );
    assert_eq!(net.core(second).peers().count(), 1);
    // The name is resolved again at each attempt, so the node finds the new addresses.
    let third = net.start(with!(Config { seeds, ..config() }));
    net.settle();
    net.cut(&[first], &[second, third]);
    let fourth = net.start(config());
    net.name("localhost:9000", &[third.socket_addr(), fourth.socket_addr()]);
    let found =
        net.run_until(secs(60), |net| net.state(second, fourth) == Some(MemberState::Alive));
    assert!(found.is_some());
    assert_eq!(net.core(third).peers().filter(|(peer, _)| *peer == third).count(), 0);
}

#[test]
fn a_wildcard_address_is_no_peer() {
    for wildcard in ["0.0.0.0:0", "[::]:0"] {
        let error = Node::builder().advertise(wildcard).start().unwrap_err();
        assert!(matches!(error, Error::Config { setting: "advertise", .. }), "{error}");
    }
    let mut net = Net::new(73);
    let me = net.start(config());
    let forger = Forger::new();
    for bad in ["0.0.0.0:9000", "[::]:9000", "10.1.1.1:0"] {
        net.inject(me, forger.addr(), &forger.rumor(&[record(peer(bad), START_MS, 5)]));
        let sender = Forger { sender: peer(bad), ..forger };
        net.inject(me, forger.addr(), &sender.rumor(&[record(peer(bad), START_MS, 5)]));
    }
    assert_eq!(net.core(me).stats().refused.get(Refusal::BadAddress), 6);
    assert_eq!(net.core(me).peers().count(), 0);
}

/// The seeds contain the node's own address, directly and by a name.
#[test]
fn node_may_be_its_own_seed() {
    let mut net = Net::new(74);
    let first = net.start(config());
    net.name("me.example:9000", &[peer("10.0.0.1:9000").socket_addr()]);
    let seeds = vec!["me.example:9000".to_owned(), "10.0.0.1:9000".to_owned(), first.to_string()];
    let me = net.start(with!(Config { seeds, ..config() }));
    assert_eq!(me, peer("10.0.0.1:9000"));
    net.settle();
    net.run_for(Duration::from_secs(60));
    assert_eq!(net.core(me).peers().count(), 1);
    assert_eq!(net.count(me, |event| matches!(event, Event::AddressConflict { .. })), 0);
}
