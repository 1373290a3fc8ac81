//! Entries expire on time, whatever the clocks and the network do.

use grapevine_cluster::internals::{Faults, Message};
use grapevine_cluster::{Config, Event};
use grapevine_testkit::forge::peer;
use grapevine_testkit::{Net, config, ms, secs, with};

/// The wall clocks are up to 22 hours apart, and the monotonic clocks show different times.
#[test]
fn expiry_does_not_depend_on_clocks() {
    let mut net = Net::new(60);
    let first = net.start(config());
    let mut peers = vec![first];
    for (n, clock_ms) in [-40_000_000, 3_600_000, 40_000_000].into_iter().enumerate() {
        net.run_for(secs(100));
        let seeds = vec![first.to_string()];
        peers.push(net.start_at(
            peer(&format!("10.0.1.{n}:9000")),
            with!(Config { seeds, ..config() }),
            clock_ms,
        ));
    }
    net.settle();
    for owner in &peers {
        net.set_with_ttl(*owner, "brief", "x", secs(4));
        net.run_for(ms(3900));
        assert!(peers.iter().all(|at| net.get(*at, *owner, "brief").is_some()));
        net.run_for(ms(150));
        assert!(peers.iter().all(|at| net.get(*at, *owner, "brief").is_none()));
        net.run_for(secs(3));
    }
    for at in &peers {
        assert_eq!(net.count(*at, |event| matches!(event, Event::Expire { .. })), peers.len());
    }
}

#[test]
fn expired_entry_is_not_requested_again() {
    let mut net = Net::new(61);
    let peers = net.cluster(4, config());
    net.set(peers[1], "stays", "x");
    net.set_with_ttl(peers[1], "brief", "x", secs(2));
    net.settle();
    net.run_for(secs(10));
    let newcomer = net.join(config(), &[peers[0]]);
    net.settle();
    let version = net.core(peers[1]).members().own().progress().max_version;
    assert_eq!(version, 4, "the expiry has a version of its own");
    for at in [peers[0], peers[2], peers[3], newcomer] {
        assert_eq!(net.core(at).members().record(peers[1]).unwrap().progress.max_version, version);
    }
    net.run_for(secs(3));
    net.tap();
    net.run_for(secs(20));
    for (_, _, datagram) in net.tapped() {
        let (_, message) = Message::decode(&datagram).unwrap();
        assert!(
            !matches!(message, Message::Digest(_) | Message::Delta(_) | Message::Rumor(_)),
            "{message:?}"
        );
    }
}

#[test]
fn key_with_a_short_ttl_reaches_all_members() {
    let mut net = Net::new(62);
    let peers = net.cluster(50, config());
    net.settle();
    net.run_for(secs(5));
    net.set_with_ttl(peers[17], "brief", "x", ms(1500));
    net.run_for(secs(5));
    for at in &peers {
        let kinds: Vec<_> = net.events_of_key(*at, "brief").map(Event::kind).collect();
        assert_eq!(
            kinds,
            [grapevine_cluster::EventKind::Update, grapevine_cluster::EventKind::Expire],
            "{at}"
        );
    }
}

/// The key crosses a chain of four slow links. The owner crashes before the last hop, so it cannot
/// send a tombstone.
#[test]
fn ttl_does_not_start_again_at_each_hop() {
    let mut net = Net::new(63);
    let peers = net.cluster(5, config());
    net.settle();
    net.cut(&peers[..1], &peers[2..]);
    net.cut(&peers[..2], &peers[3..]);
    net.cut(&peers[..3], &peers[4..]);
    *net.faults() = Faults::NONE.with_delay(ms(200)..ms(300));
    net.cut(&[peers[3]], &[peers[4]]);
    let set = net.now();
    net.set_with_ttl(peers[0], "brief", "x", secs(40));
    net.run_for(secs(12));
    assert!(net.get(peers[3], peers[0], "brief").is_some());
    assert!(net.get(peers[4], peers[0], "brief").is_none());
    net.crash(peers[0]);
    net.heal();
    net.run_until(secs(25), |net| net.get(peers[4], peers[0], "brief").is_some()).unwrap();
    net.run_for(secs(60));
    for at in &peers[1..] {
        let expired = net
            .events(*at)
            .iter()
            .find(|(_, event)| matches!(event, Event::Expire { .. }))
            .unwrap()
            .0;
        // Each hop may add the delay of the datagram.
        assert!(
            expired - set >= secs(40) && expired - set <= secs(40) + 4 * ms(300),
            "{:?} at {at}",
            expired - set
        );
        assert_eq!(net.count(*at, |event| matches!(event, Event::Expire { .. })), 1);
        assert_eq!(net.get(*at, peers[0], "brief"), None);
    }
}

/// Members notice expiry by themselves, even if heartbeats are rare.
#[test]
fn ttls_end_on_time_at_other_members() {
    let mut net = Net::new(9);
    let nodes =
        net.cluster(2, with!(Config { interval: secs(60), grace: secs(36_000), ..config() }));
    net.run_for(secs(300));
    net.take_events(nodes[1]);
    let set = net.now();
    net.set_with_ttl(nodes[0], "brief", "v", secs(5));
    net.run_for(secs(1));
    // The copy has to notice it without a tombstone from the owner.
    net.cut(&[nodes[0]], &[nodes[1]]);
    net.run_for(secs(30));
    let ends =
        net.events(nodes[1]).iter().filter(|(_, event)| matches!(event, Event::Expire { .. }));
    let ends: Vec<_> = ends.map(|(at, _)| *at - set).collect();
    assert!(matches!(ends[..], [end] if end >= secs(5) && end < ms(5_100)), "{ends:?}");
}

/// The clock of a sleeping machine stands still, so a TTL expires late there. The usual exchange
/// corrects it.
#[test]
fn ttls_are_corrected_after_sleep() {
    let (mut sim, nodes) = Net::settled(4, 4);
    sim.set_with_ttl(nodes[0], "brief", "life", secs(10));
    sim.run_for(secs(2));
    sim.sleep(nodes[1]);
    assert!(sim.is_paused(nodes[1]), "it does not run");
    let before = sim.local(nodes[1]);
    sim.run_for(secs(30));
    assert_eq!(sim.local(nodes[1]), before);
    assert_eq!(sim.get(nodes[2], nodes[0], "brief"), None);
    assert!(sim.get(nodes[1], nodes[0], "brief").is_some());
    sim.resume(nodes[1]);
    sim.run_for(secs(3));
    assert_eq!(sim.get(nodes[1], nodes[0], "brief"), None);
}

#[test]
fn ttls_end_by_the_clock_of_the_owner() {
    let (mut sim, nodes) = Net::settled(5, 3);
    sim.drift(nodes[0], 50_000);
    sim.drift(nodes[1], -50_000);
    let start = [sim.local(nodes[0]), sim.local(nodes[1])];
    sim.set_with_ttl(nodes[0], "brief", &1, secs(100));
    sim.run_for(secs(94));
    assert!(sim.get(nodes[1], nodes[0], "brief").is_some());
    sim.run_for(secs(2));
    assert_eq!(sim.get(nodes[1], nodes[0], "brief"), None, "the owner's clock is the fast one");
    let passed = |n: usize| (sim.local(nodes[n]) - start[n]).as_millis();
    assert_eq!((passed(0), passed(1)), (100_800, 91_200));
    sim.run_for(secs(600));
    assert!(sim.disagreement().is_none());
}
