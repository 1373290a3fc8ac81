//! Tests of failure detection with whole nodes.

use grapevine_cluster::internals::Faults;
use grapevine_cluster::{Config, DetectorConfig, Event, MemberState, PeerAddr};
use grapevine_testkit::{Net, config, ms, secs, sized, with};

fn failures(net: &Net, nodes: &[PeerAddr]) -> usize {
    nodes
        .iter()
        .map(|node| net.count(*node, |event| matches!(event, Event::PeerFailed { .. })))
        .sum()
}

#[test]
#[ignore = "slow"]
fn lost_datagrams_cause_no_false_failure() {
    for loss in [0.1, 0.3] {
        let mut net = Net::new(500);
        let nodes = net.cluster(sized(20, 50), config());
        net.run_for(secs(5));
        *net.faults() = Faults::NONE.with_loss(loss);
        net.run_for(secs(sized(300, 3_000)));
        assert_eq!(failures(&net, &nodes), 0, "{loss}");
    }
}

/// A small minority takes longer, because it detects the failures of the others in batches.
#[test]
#[ignore = "slow"]
fn minority_detects_that_it_is_cut_off() {
    let mut net = Net::new(902);
    let nodes = net.cluster(60, config());
    net.run_for(secs(10));
    net.cut(&nodes[..3], &nodes[3..]);
    let alive = |net: &Net, at: &PeerAddr| net.listed(*at, MemberState::Alive).len();
    let took =
        net.run_until(secs(60), |net| nodes[3..].iter().all(|at| alive(net, at) == 56)).unwrap();
    assert!(took < secs(5), "{took:?}");
    let took =
        net.run_until(secs(60), |net| nodes[..3].iter().all(|at| alive(net, at) == 2)).unwrap();
    assert!(took < secs(20), "{took:?}");
    let took = net.settle();
    assert!(took < secs(10), "{took:?}");
}

/// It would otherwise fail at each node that begins to watch it while it is paused.
#[test]
fn configured_pause_also_applies_to_new_observers() {
    let mut net = Net::new(909);
    let detector = with!(DetectorConfig { tolerance: 10.0, ..DetectorConfig::default() });
    let config = with!(Config { detector, ..config() });
    let nodes = net.cluster(3, config.clone());
    net.run_for(secs(20));
    net.pause(nodes[1]);
    net.run_for(secs(1));
    net.join(config, &nodes[..1]);
    net.run_for(secs(8));
    net.resume(nodes[1]);
    net.run_for(secs(20));
    assert_eq!(failures(&net, &net.running()), 0);
}

#[test]
fn backlog_of_heartbeats_causes_no_lasting_probes() {
    let mut net = Net::new(910);
    let detector = with!(DetectorConfig { tolerance: 300.0, ..DetectorConfig::default() });
    let nodes = net.cluster(2, with!(Config { detector, ..config() }));
    net.run_for(secs(20));
    net.pause(nodes[1]);
    net.run_for(secs(150));
    net.resume(nodes[1]);
    net.run_for(secs(10));
    net.tap();
    net.run_for(secs(5));
    let datagrams = net.tapped().len();
    assert!(datagrams < 40, "{datagrams}");
}

/// The member can send, but receives nothing.
#[test]
fn deaf_member_fails_and_notices_it() {
    let mut net = Net::new(904);
    let nodes = net.cluster(5, config());
    net.run_for(secs(20));
    let (deaf, others) = (nodes[4], &nodes[..4]);
    net.take_events(deaf);
    net.cut_one_way(others, &[deaf]);
    net.run_for(secs(10));
    assert!(others.iter().all(|at| net.state(*at, deaf) == Some(MemberState::Failed)));
    let events = net.take_events(deaf);
    assert_eq!(events.iter().filter(|event| **event == Event::Isolated).count(), 1, "{events:?}");
    let mut losses =
        events.iter().filter(|event| matches!(event, Event::Isolated | Event::PeerFailed { .. }));
    assert_eq!(losses.next(), Some(&Event::Isolated), "a program must know it first");
    let is_accusation = |event: &Event| matches!(event, Event::PeerFailed { phi: Some(_), .. });
    assert!(!events.iter().any(is_accusation), "{events:?}");
    assert_eq!(net.listed(deaf, MemberState::Failed).len(), 4);
    let took = net.settle();
    assert!(took < secs(5), "{took:?}");
    assert!(!net.take_events(deaf).contains(&Event::Isolated));
}

#[test]
fn pause_is_reported_and_causes_no_false_failure() {
    let mut net = Net::new(905);
    let nodes = net.cluster(10, config());
    net.run_for(secs(20));
    for pause in [ms(300), secs(3), secs(30)] {
        // All nodes pause at once, as when a machine freezes.
        nodes.iter().for_each(|node| net.pause(*node));
        net.run_for(pause);
        nodes.iter().for_each(|node| drop(net.take_events(*node)));
        nodes.iter().for_each(|node| net.resume(*node));
        net.run_for(secs(20));
        assert_eq!(failures(&net, &nodes), 0, "{pause:?}");
        for node in &nodes {
            let is_pause = |event: &Event| {
                matches!(event, Event::Paused { duration, .. }
                if duration.abs_diff(pause) < secs(2))
            };
            assert_eq!(net.count(*node, is_pause), usize::from(pause > secs(1)), "{pause:?}");
        }
    }
}

/// Each half has reported the other one as failed. When they meet again, no application may see
/// another failure, even if members have joined or restarted in the meantime.
#[test]
#[ignore = "slow"]
fn halves_that_meet_again_cause_no_false_failure() {
    let cases = [(12, false), (12, true), (60, false), (60, true)];
    let seeds = 0..sized(8, 80);
    for (seed, (size, is_pause)) in seeds.zip(cases.into_iter().cycle()) {
        let mut net = Net::new(seed);
        let nodes = net.cluster(size, config());
        net.run_for(secs(20));
        let (left, right) = nodes.split_at(size / 2);
        if is_pause {
            left.iter().for_each(|node| net.pause(*node))
        } else {
            net.cut(left, right)
        }
        net.run_for(secs(30));
        let failed =
            right.iter().map(|at| net.listed(*at, MemberState::Failed).len()).sum::<usize>();
        assert_eq!(failed, left.len() * right.len());
        for half in [left, right] {
            let is_wrong = |event: &Event| matches!(event, Event::PeerFailed { peer, .. } if half.contains(peer));
            assert!(half.iter().all(|at| net.count(*at, is_wrong) == 0), "seed {seed}");
        }
        if !is_pause {
            net.restart(right[0]);
            net.join(config(), &left[..1]);
            net.run_for(secs(10));
        }
        nodes.iter().for_each(|node| drop(net.take_events(*node)));
        if is_pause {
            left.iter().for_each(|node| net.resume(*node))
        } else {
            net.heal()
        }
        let took = net.settle();
        assert!(took < secs(5), "{size}, pause {is_pause}: {took:?}");
        net.run_for(secs(10));
        assert_eq!(failures(&net, &nodes), 0, "seed {seed}: {size}, pause {is_pause}");
    }
}

/// Two members are cut off from the cluster, and from each other.
#[test]
#[ignore = "slow"]
fn isolated_members_that_return_cause_no_false_failure() {
    for seed in 0..sized(20, 200) {
        let mut net = Net::new(seed);
        let nodes = net.cluster(12, config());
        net.run_for(secs(5));
        let (cut_off, others) = nodes.split_at(2);
        net.cut(cut_off, others);
        net.cut(&cut_off[..1], &cut_off[1..]);
        net.run_for(secs(8));
        assert!(cut_off.iter().all(|at| net.listed(*at, MemberState::Failed).len() == 11));
        nodes.iter().for_each(|node| drop(net.take_events(*node)));
        net.settle();
        net.run_for(secs(5));
        assert_eq!(failures(&net, &nodes), 0, "seed {seed}");
    }
}

/// One of the observers of a member can reach neither the member nor its other observers.
#[test]
#[ignore = "slow"]
fn several_broken_links_of_a_observer_cause_no_false_failure() {
    for seed in 0..sized(5, 50) {
        let mut net = Net::new(seed);
        let nodes = net.cluster(12, config());
        net.run_for(secs(10));
        let watches = |net: &Net, at: PeerAddr, peer: PeerAddr| {
            net.core(at).last_heartbeat(net.local(at), peer).is_some()
        };
        let observer = nodes[1..].iter().copied().find(|at| watches(&net, *at, nodes[0])).unwrap();
        let others = nodes[1..].iter().copied();
        let unreachable: Vec<PeerAddr> = others
            .filter(|at| *at != observer && watches(&net, *at, nodes[0]))
            .chain([nodes[0]])
            .collect();
        assert_eq!(unreachable.len(), 3);
        net.cut(&[observer], &unreachable);
        nodes.iter().for_each(|node| drop(net.take_events(*node)));
        net.run_for(secs(60));
        assert_eq!(failures(&net, &nodes), 0, "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn remembered_peers_change_neither_traffic_nor_detection() {
    let mut net = Net::new(906);
    let nodes = net.cluster(6, config());
    net.run_for(secs(5));
    for _ in 0..sized(8, 40) {
        let passing: Vec<PeerAddr> = (0..25).map(|_| net.join(config(), &nodes[..1])).collect();
        net.run_for(secs(1));
        passing.iter().for_each(|peer| net.leave(*peer));
        net.run_for(ms(200));
        passing.iter().for_each(|peer| net.crash(*peer));
    }
    net.run_for(secs(10));
    assert_eq!(net.listed(nodes[0], MemberState::Left).len(), sized(200, 1_000));
    assert!(
        nodes.iter().all(|node| net.listed(*node, MemberState::Alive).len() == 5),
        "none of them stays alive"
    );
    let sent = |net: &Net| net.core(nodes[1]).stats().bytes_sent;
    let before = sent(&net);
    net.run_for(secs(10));
    assert!(sent(&net) - before < 4_000, "{}", sent(&net) - before);
    net.crash(nodes[5]);
    let is_known = |net: &Net| {
        nodes[..5].iter().all(|at| net.state(*at, nodes[5]) == Some(MemberState::Failed))
    };
    assert!(net.run_until(secs(10), is_known).is_some_and(|took| took < secs(3)));
}

/// An isolated node regards all its peers as failed, so an application may remove them.
#[test]
fn isolated_member_that_forgets_its_peers_removes_nobody() {
    let mut net = Net::new(21);
    let nodes = net.cluster(5, config());
    nodes.iter().for_each(|node| {
        net.set(*node, "k", "v");
    });
    net.run_for(secs(10));
    net.cut(&nodes[..1], &nodes[1..]);
    net.run_for(secs(8));
    for peer in &nodes[1..] {
        assert_eq!(net.state(nodes[0], *peer), Some(MemberState::Failed));
        net.forget(nodes[0], *peer).unwrap();
    }
    nodes.iter().for_each(|node| drop(net.take_events(*node)));
    net.heal();
    net.run_for(secs(60));
    assert!(net.agrees(), "{}", net.disagreement().unwrap());
    let is_forgotten = |event: &Event| matches!(event, Event::PeerForgotten { .. });
    assert_eq!(nodes.iter().map(|at| net.count(*at, is_forgotten)).sum::<usize>(), 0);
}

/// The members stop before they know each other, so most of them never have a live observer.
#[test]
#[ignore = "slow"]
fn short_lived_members_do_not_stay_alive() {
    for size in [1, 3] {
        let mut net = Net::new(70);
        let lasting = net.cluster(size, config());
        for batch in 0..sized(6, 20) {
            let passing: Vec<PeerAddr> = (0..25).map(|_| net.join(config(), &lasting)).collect();
            net.run_for(ms([5, 30, 300][batch % 3]));
            passing.iter().step_by(2).for_each(|peer| net.leave(*peer));
            passing.iter().for_each(|peer| net.crash(*peer));
        }
        assert!(net.listed(lasting[0], MemberState::Alive).len() > 25);
        net.run_for(secs(45));
        for at in &lasting {
            assert_eq!(
                net.listed(*at, MemberState::Alive).len(),
                size - 1,
                "{size} lasting members"
            );
        }
    }
}
