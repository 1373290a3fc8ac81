//! Members that leave, alone or together.

use std::time::Duration;

use grapevine_cluster::internals::Message;
use grapevine_cluster::{Event, MemberState, PeerAddr};
use grapevine_testkit::{Net, config, ms, secs};

/// A node that leaves ignores heartbeats. It must not report the missing ones as failures.
#[test]
fn leaving_node_causes_no_false_failure() {
    let mut net = Net::new(10);
    let nodes = net.cluster(4, config());
    net.run_for(secs(20));
    net.cut(&nodes[..1], &nodes[1..]);
    net.take_events(nodes[0]);
    net.leave(nodes[0]);
    net.run_for(secs(30));
    let failed = net
        .take_events(nodes[0])
        .iter()
        .filter(|event| matches!(event, Event::PeerFailed { .. }))
        .count();
    assert_eq!(failed, 0);
}

/// The network may be back, although no datagram has arrived yet.
#[test]
fn isolated_node_tells_all_peers_that_it_leaves() {
    let mut net = Net::new(15);
    let nodes = net.cluster(3, config());
    net.run_for(secs(20));
    net.cut(&nodes[..1], &nodes[1..]);
    net.run_until(secs(10), |net| net.core(nodes[0]).members().alive().is_empty()).unwrap();
    net.heal();
    net.leave(nodes[0]);
    assert!(net.core(nodes[0]).is_leave_confirmed(), "it does not wait");
    net.crash(nodes[0]);
    net.run_for(secs(5));
    assert!(nodes[1..].iter().all(|at| net.state(*at, nodes[0]) == Some(MemberState::Left)));
}

/// A node may leave before it knows any member.
#[test]
fn node_that_leaves_while_joining_is_listed_as_left() {
    let mut net = Net::new(12);
    let seed = net.start(config());
    net.run_for(secs(5));
    let passing = net.join(config(), &[seed]);
    assert!(net.run_until(secs(5), |net| net.state(seed, passing).is_some()).is_some());
    assert!(net.core(passing).members().is_empty());
    net.leave(passing);
    assert!(net.run_until(secs(5), |net| net.core(passing).is_leave_confirmed()).is_some());
    net.crash(passing);
    assert_eq!(net.state(seed, passing), Some(MemberState::Left));
}

#[test]
fn ack_of_an_older_rumor_does_not_confirm_the_leave() {
    let mut net = Net::new(11);
    let nodes = net.cluster(2, config());
    net.run_for(secs(10));
    net.cut_one_way(&[nodes[1]], &[nodes[0]]);
    net.tap();
    net.set(nodes[0], "status", "stopping");
    // An ack waits for a rumor to travel with, and then goes as an empty one.
    net.run_for(ms(300));
    let mut acks = net.tapped();
    acks.retain(|(from, _, datagram)| {
        *from == nodes[1] && matches!(Message::decode(datagram), Ok((_, Message::Rumor(_))))
    });
    assert!(!acks.is_empty());
    net.cut(&[nodes[0]], &[nodes[1]]);
    net.leave(nodes[0]);
    for (_, _, ack) in acks {
        net.hand_as_it_is(nodes[0], nodes[1].socket_addr(), &ack);
    }
    assert!(!net.core(nodes[0]).is_leave_confirmed());
    net.heal();
    assert!(net.run_until(secs(5), |net| net.core(nodes[0]).is_leave_confirmed()).is_some());
    assert_eq!(net.state(nodes[1], nodes[0]), Some(MemberState::Left));
}

/// Lets nodes leave, `pause` apart. Each stops as soon as it may. Returns those that still wait for
/// confirmations a second after the last one has left.
fn leave_all(sim: &mut Net, nodes: &[PeerAddr], pause: Duration) -> Vec<PeerAddr> {
    let mut running = nodes.to_vec();
    let mut stop_confirmed = |sim: &mut Net| {
        running.retain(|node| {
            let has_ended = sim.core(*node).is_leave_confirmed();
            if has_ended {
                sim.crash(*node);
            }
            !has_ended
        });
    };
    for node in nodes {
        sim.leave(*node);
        sim.run_for(pause);
        stop_confirmed(sim);
    }
    for _ in 0..1_000 {
        sim.run_for(ms(1));
        stop_confirmed(sim);
    }
    running
}

/// They must not wait for each other's confirmations, which would never come.
#[test]
#[ignore = "slow"]
fn nodes_that_leave_together_do_not_wait_for_each_other() {
    for (size, pause) in [(3, 0), (10, 0), (30, 0), (10, 1), (60, 1), (10, 50)] {
        let (mut sim, nodes) = Net::settled(21, size);
        let waiting = leave_all(&mut sim, &nodes, ms(pause));
        assert_eq!(waiting, [], "of {size} that leave {pause} ms apart");
    }
}

#[test]
#[ignore = "slow"]
fn nodes_that_leave_together_inform_the_few_that_stay() {
    for (stay, micros) in [(1, 0), (1, 200), (3, 0)] {
        let (mut sim, nodes) = Net::settled(21, 50);
        let (staying, leaving) = nodes.split_at(stay);
        assert_eq!(leave_all(&mut sim, leaving, Duration::from_micros(micros)), []);
        for node in staying {
            let left = sim.core(*node).members().in_state(MemberState::Left).len();
            assert_eq!(left, leaving.len(), "{stay} stay, the others leave {micros} µs apart");
        }
    }
}
