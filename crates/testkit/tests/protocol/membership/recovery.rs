//! How a cluster recovers from restarts, pauses, outages and unreachable seeds.

use std::time::Duration;

use grapevine_cluster::internals::START_MS;
use grapevine_cluster::{Config, Event, MemberState, PeerAddr};
use grapevine_testkit::forge::{Forger, delta, peer, record};
use grapevine_testkit::{Net, config, ms, secs, sized, unchecked_engine, with};

fn failures(net: &Net, at: PeerAddr) -> usize {
    net.count(at, |event| matches!(event, Event::PeerFailed { .. }))
}

/// Runs until all other running nodes see `peer` in this state.
fn until_all_see(
    net: &mut Net,
    peer: PeerAddr,
    state: MemberState,
    limit: Duration,
) -> Option<Duration> {
    net.run_until(limit, |net| {
        net.running().iter().filter(|at| **at != peer).all(|at| net.state(*at, peer) == Some(state))
    })
}

/// The new run has lower versions than the old one.
#[test]
fn restart_with_lower_versions_replaces_the_old_map() {
    let mut net = Net::new(20);
    let peers = net.cluster(4, config());
    for n in 0..20 {
        net.set(peers[1], "n", &n);
    }
    net.set(peers[1], "gone", "old");
    net.settle();
    net.crash(peers[1]);
    net.run_for(secs(30));
    for at in [0, 2, 3] {
        net.take_events(peers[at]);
    }
    net.restart(peers[1]);
    assert!(net.set(peers[1], "n", "new") < 20, "a lower version than before");
    net.settle();
    net.run_for(secs(60));
    assert_eq!(net.get(peers[1], peers[1], "n").as_deref(), Some("\"new\""));
    for at in [peers[0], peers[2], peers[3]] {
        assert_eq!(net.get(at, peers[1], "n").as_deref(), Some("\"new\""));
        assert_eq!(net.get(at, peers[1], "gone"), None);
        let keys: Vec<_> =
            net.take_events(at).into_iter().filter(|event| event.key().is_some()).collect();
        assert!(
            matches!(&keys[..], [Event::Update { key, .. }, Event::Delete { key: gone, .. }]
            if (&**key, &**gone) == ("n", "gone")),
            "{keys:?}"
        );
    }
}

/// The peer restarts before its failure is detected. Its wall clock was set back, or reset to 1970.
#[test]
fn quick_restart_with_the_clock_set_back_replaces_the_old_map() {
    for back_ms in [0, -3_600_000, -80_000_000, -(START_MS as i64)] {
        let mut net = Net::new(21);
        let peers = net.cluster(4, config());
        net.set(peers[1], "n", "old");
        net.settle();
        net.restart_with_clock(peers[1], back_ms);
        net.set(peers[1], "m", "new");
        net.settle();
        for at in [peers[0], peers[2], peers[3]] {
            assert_eq!(net.get(at, peers[1], "m").as_deref(), Some("\"new\""));
            assert_eq!(net.get(at, peers[1], "n"), None, "clock off by {back_ms} ms");
        }
    }
}

/// The clock was set back to the millisecond of the first start. Unless the old map had more
/// versions, only the checksums reveal that the copies are wrong.
#[test]
fn restart_with_the_same_generation_replaces_the_old_map() {
    for (old_writes, new_writes) in [(5, 2), (3, 3), (2, 5)] {
        // The checker tells processes apart by their address and generation.
        let mut sim = unchecked_engine(22);
        let peers = sim.cluster(3, Config::default()).unwrap();
        let owner = peers[2];
        let generation = sim.core(owner).unwrap().generation();
        for number in 0..old_writes {
            sim.set(owner, "old", &number).unwrap();
        }
        sim.run_for(secs(10)).unwrap();
        assert!(peers.iter().all(|at| sim.get(*at, owner, "old").is_some()));

        let restart_ms = START_MS + sim.now().as_micros() / 1_000 + 1;
        sim.restart_with_clock(owner, generation as i64 - restart_ms as i64).unwrap();
        assert_eq!(sim.core(owner).unwrap().generation(), generation);
        for number in 0..new_writes {
            sim.set(owner, "new", &number).unwrap();
        }
        sim.run_for(secs(30)).unwrap();
        for at in peers {
            assert_eq!(sim.get(at, owner, "old"), None, "after {old_writes} old writes");
            assert_eq!(sim.get(at, owner, "new"), Some((new_writes - 1).to_string()));
        }
    }
}

/// A run whose clock is behind takes a generation above any old run that it learns of. After a
/// second such restart, it must not take the same generation again. Members that know the first one
/// would keep its entries.
#[test]
fn two_restarts_with_the_clock_set_back_are_two_runs() {
    let mut net = Net::new(32);
    let peers = net.cluster(3, config());
    let [a, b, p] = peers[..] else { unreachable!() };
    net.settle();
    net.cut(&[b], &[a, p]);
    net.restart_with_clock(p, -3_600_000);
    net.run_until(secs(60), |net| net.core(p).generation() > START_MS)
        .expect("the node learns of its old run");
    net.set(p, "first", "run");
    net.run_until(secs(60), |net| net.get(a, p, "first").is_some()).unwrap();

    net.heal();
    net.cut(&[a], &[b, p]);
    net.restart_with_clock(p, -3_600_000);
    net.run_until(secs(60), |net| net.core(p).generation() > START_MS)
        .expect("the node learns of its old run");
    net.set(p, "second", "run");
    net.set(p, "third", "run");
    net.run_until(secs(60), |net| net.get(b, p, "third").is_some()).unwrap();

    net.heal();
    net.run_for(secs(120));
    for at in [a, b] {
        assert_eq!(net.get(at, p, "first"), None, "{at}");
        assert_eq!(net.get(at, p, "second").as_deref(), Some("\"run\""), "{at}");
    }
    assert!(net.agrees(), "{}", net.disagreement().unwrap());
}

/// The members remember different runs of the peer. The peer first learns of the older one. The
/// members that know the later run forget the peer before it may take another generation.
#[test]
fn restart_that_learns_of_the_older_run_first_is_not_lost() {
    for seed in 0..sized(4, 20) {
        let mut net = Net::new(seed);
        let peers = net.cluster(4, with!(Config { grace: secs(15), ..config() }));
        // The first node has no seeds that it would contact repeatedly.
        let [p, a, b, paused] = peers[..] else { unreachable!() };
        net.settle();
        net.pause(paused);
        net.restart_with_clock(p, -3_600_000);
        net.run_until(secs(60), |net| net.core(p).generation() > START_MS)
            .expect("the node learns of its old run");
        net.run_for(secs(30));
        net.resume(paused);
        net.cut(&[p], &[a, b]);
        net.restart_with_clock(p, -3_600_000);
        net.run_for(secs(2));
        net.set(p, "still", "here");
        net.heal();
        net.run_for(secs(200));
        for at in [a, b, paused] {
            assert_eq!(net.get(at, p, "still").as_deref(), Some("\"here\""), "{at}, seed {seed}");
        }
        assert!(net.agrees(), "{}", net.disagreement().unwrap());
    }
}

#[test]
fn newcomer_neither_lists_failed_peers_as_alive_nor_reports_them() {
    let mut net = Net::new(22);
    let config = with!(Config { grace: secs(120), ..config() });
    let peers = net.cluster(21, config.clone());
    net.settle();
    for failed in &peers[1..] {
        net.crash(*failed);
    }
    net.run_for(secs(30));
    assert_eq!(net.listed(peers[0], MemberState::Failed).len(), 20);
    let newcomer = net.join(config, &[peers[0]]);
    let mut most_alive = 0;
    net.run_until(secs(60), |net| {
        most_alive = most_alive.max(net.listed(newcomer, MemberState::Alive).len());
        false
    });
    assert_eq!((most_alive, failures(&net, newcomer)), (1, 0));
    net.run_for(secs(300));
    for at in [peers[0], newcomer] {
        assert_eq!(net.core(at).peers().count(), 1);
    }
    assert_eq!(net.count(peers[0], |event| matches!(event, Event::PeerForgotten { .. })), 20);
}

#[test]
fn unreachable_seed_is_no_peer() {
    let mut net = Net::new(23);
    let me = net.join(config(), &[peer("10.5.5.5:5")]);
    net.run_for(secs(600));
    assert_eq!(net.core(me).peers().count(), 0);
    assert!(net.events(me).is_empty());
}

/// With nine live peers, the node tries an unreachable seed in about every ninth interval.
#[test]
#[ignore = "slow"]
fn unreachable_seeds_are_tried_again() {
    let mut net = Net::new(25);
    let peers = net.cluster(9, config());
    let absent = peer("10.5.5.5:5");
    let me = net.join(config(), &[peers[0], absent]);
    net.settle();
    net.tap();
    net.run_for(secs(900));
    let tries = net
        .tapped()
        .iter()
        .filter(|(from, to, _)| (*from, *to) == (me, absent.socket_addr()))
        .count();
    // Four of the ten members would look for it in each interval, if they all had it as a seed.
    assert!((300..450).contains(&tries), "{tries} tries in 900 intervals");
}

/// The halves reconnect even after each has forgotten the other one.
#[test]
fn halves_of_a_cluster_reconnect() {
    let mut net = Net::new(26);
    let peers = net.cluster(8, with!(Config { grace: secs(60), ..config() }));
    net.settle();
    net.cut(&peers[..4], &peers[4..]);
    net.set(peers[0], "side", "left");
    net.set(peers[5], "side", "right");
    net.run_for(secs(300));
    for at in &peers {
        assert_eq!(net.core(*at).peers().count(), 3, "the other half is forgotten");
    }
    let took = net.settle();
    assert!(took < secs(60), "{took:?}");
    assert_eq!(net.get(peers[1], peers[5], "side").as_deref(), Some("\"right\""));
    assert_eq!(net.get(peers[6], peers[0], "side").as_deref(), Some("\"left\""));
}

/// The time without heartbeats must not count as a sample.
#[test]
#[ignore = "slow"]
fn detection_is_as_quick_after_an_outage_as_before() {
    let detection = |outage: Duration| {
        let mut net = Net::new(28);
        let peers = net.cluster(5, config());
        net.settle();
        net.run_for(secs(120));
        if !outage.is_zero() {
            net.cut(&peers[..4], &peers[4..]);
            net.run_for(outage);
            net.settle();
            net.run_for(secs(20));
        }
        net.crash(peers[4]);
        until_all_see(&mut net, peers[4], MemberState::Failed, secs(600)).unwrap()
    };
    let normal = detection(Duration::ZERO);
    assert!(normal < secs(10), "{normal:?}");
    for outage in [secs(60), secs(600)] {
        let after = detection(outage);
        assert!(after < normal + secs(3), "{after:?} after {outage:?}, {normal:?} before");
    }
}

#[test]
#[ignore = "slow"]
fn restarted_node_causes_no_false_failure() {
    let mut net = Net::new(29);
    let peers = net.cluster(50, config());
    net.run_for(secs(20));
    for (at, down) in [(peers[7], secs(0)), (peers[8], secs(20)), (peers[0], secs(5))] {
        net.crash(at);
        net.run_for(down);
        net.take_events(at);
        net.restart(at);
        net.run_for(secs(20));
        assert_eq!((failures(&net, at), net.listed(at, MemberState::Alive).len()), (0, 49));
    }
}

/// After a pause, the detector may run before the waiting heartbeats are read.
#[test]
#[ignore = "slow"]
fn paused_node_causes_no_false_failure() {
    causes_no_false_failure_after(&[secs(5), secs(60)]);
}

/// After ten minutes, hundreds of heartbeats wait in the socket. They are read at once, and must
/// not count as samples with an interval of zero.
#[test]
#[ignore = "slow"]
fn node_paused_for_long_causes_no_false_failure() {
    causes_no_false_failure_after(&[secs(600)]);
}

/// The network is down during the pause, as on a laptop with a closed lid. No heartbeat waits in
/// the socket.
#[test]
#[ignore = "slow"]
fn node_paused_without_a_network_causes_no_false_failure() {
    let mut net = Net::new(33);
    let peers = net.cluster(20, config());
    net.settle();
    net.run_for(secs(30));
    for pause in [secs(5), secs(60), secs(600)] {
        net.cut(&peers[..1], &peers[1..]);
        net.pause(peers[0]);
        net.run_for(pause);
        net.heal();
        net.resume(peers[0]);
        net.run_for(secs(60));
        assert_eq!(failures(&net, peers[0]), 0, "{pause:?}");
    }
}

fn causes_no_false_failure_after(pauses: &[Duration]) {
    let mut net = Net::new(30);
    let peers = net.cluster(20, config());
    net.settle();
    net.run_for(secs(30));
    for pause in pauses.iter().copied() {
        net.pause(peers[3]);
        net.run_for(pause);
        let rounds = net.core(peers[3]).stats().heartbeats;
        net.resume(peers[3]);
        net.run_for(ms(100));
        assert!(
            net.core(peers[3]).stats().heartbeats - rounds <= 1,
            "missed heartbeats are not sent later"
        );
        net.run_for(secs(60));
        assert_eq!(failures(&net, peers[3]), 0, "{pause:?}");
    }
}

/// Of 1,394 runs of a peer, only the entries of the last one remain.
#[test]
fn restarts_leave_nothing_behind() {
    let mut net = Net::new(31);
    let me = net.start(config());
    let (forger, other) = (Forger::new(), peer("10.1.1.1:80"));
    for n in 0..1_394 {
        let generation = START_MS + n;
        net.inject(me, forger.addr(), &forger.rumor(&[record(other, generation, 3)]));
        let part = forger.part(
            other,
            delta(generation, 0, 3),
            &[("a", 2, "x"), (&format!("k{n}"), 3, "y")],
        );
        net.inject(me, forger.addr(), &forger.delta(&part));
    }
    let members = net.core(me).members();
    assert_eq!((members.len(), members.alive()), (1, &[other][..]));
    let keys: Vec<_> =
        net.core(me).map(other).unwrap().iter().map(|(key, _)| key.to_string()).collect();
    assert_eq!(keys, ["a", "k1393"]);
    // The node still answers its peers.
    let friend = net.join(config(), &[me]);
    assert!(
        net.run_until(secs(20), |net| net.state(friend, me) == Some(MemberState::Alive)).is_some()
    );
}
