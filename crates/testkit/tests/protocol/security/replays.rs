//! An attacker without a key records datagrams and sends them again: to the receiver, to other
//! members, to the sender, after a restart, and after a peer was forgotten. This changes nothing,
//! with encryption or without.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::internals::{Engine, Faults};
use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::{Config, MemberState, PeerAddr};
use grapevine_testkit::checker::Checks;
use grapevine_testkit::recorder::Recorder;
use grapevine_testkit::{checked_engine, ms, secs, sized, with};

/// Recorded datagrams, as (sender, receiver, bytes).
type Recording = Vec<(PeerAddr, SocketAddr, Vec<u8>)>;

fn configs() -> [Config; 2] {
    let keyring = Keyring::new(SecretKey::from_bytes(&[7; 32]));
    let config = with!(Config { grace: secs(20), ..Config::default() });
    [config.clone(), with!(Config { keyring: Some(keyring), ..config })]
}

/// Runs five nodes and records all datagrams: of starts, writes, deletions, a large value, a
/// farewell, a crash and a restart.
fn recorded(config: &Config) -> (Engine, Vec<PeerAddr>, Recording) {
    let mut sim = checked_engine(11);
    // A constant delay keeps the datagrams in order. One that overtakes the introduction of its
    // sender has no effect at first, so its replay could have one.
    let delay = Duration::from_micros(300);
    *sim.faults() = Faults::NONE.with_delay(delay..delay);
    sim.tap();
    let nodes = sim.cluster(5, config.clone()).unwrap();
    sim.run_for(secs(5)).unwrap();
    for round in 0..10 {
        for (n, node) in nodes.iter().enumerate() {
            sim.set(*node, "a", &(round * 10 + n)).unwrap();
            sim.set_with_ttl(*node, "brief", &round, secs(3)).unwrap();
        }
        sim.set(nodes[0], "large", &vec![round as u8; 12_000]).unwrap();
        sim.run_for(secs(1)).unwrap();
    }
    sim.delete(nodes[1], "a").unwrap();
    sim.leave(nodes[4]).unwrap();
    sim.crash(nodes[3]);
    sim.run_for(secs(3)).unwrap();
    sim.restart(nodes[2]).unwrap();
    sim.run_for(secs(8)).unwrap();
    assert_eq!(sim.state(nodes[0], nodes[3]), Some(MemberState::Failed));
    let recording = sim.tapped();
    assert!(recording.len() > 500, "{}", recording.len());
    // The datagrams in transit arrive.
    sim.run_for(ms(5)).unwrap();
    (sim, nodes, recording)
}

/// Every datagram of a recording in a long run, one in 50 in a quick one.
fn some(recording: &Recording) -> impl Iterator<Item = &(PeerAddr, SocketAddr, Vec<u8>)> {
    recording.iter().step_by(sized(50, 1))
}

/// The state of a node that a datagram could change, without the counters.
///
/// A node keeps nothing about strangers. So the replay of a datagram from before the sender was a
/// member can still fill in its request ID, or a missing token.
fn state(sim: &Engine, at: PeerAddr) -> String {
    let node = sim.core(at).unwrap();
    let members = node.members().iter().map(|(peer, member)| {
        let contact = &member.contact;
        let address = (contact.validated_until, &contact.elsewhere);
        let record = (member.record(peer), member.state(), member.since());
        format!("{record:?}\n{address:?}\n{:?}\n", member.map())
    });
    let members: String = members.collect();
    format!("{:?}\n{:?}\n{members}", node.members().own_record(), node.members().own())
}

fn tokens(sim: &Engine, at: PeerAddr) -> BTreeSet<String> {
    let members = sim.core(at).unwrap().members().iter();
    members.filter_map(|(peer, it)| Some(format!("{peer}: {:?}", it.contact.token?))).collect()
}

/// Hands a recorded datagram to a node, from this address. Checks that the state stays the same,
/// and that the reply is small.
fn changes_nothing(sim: &mut Engine, at: PeerAddr, from: SocketAddr, datagram: &[u8]) {
    let (before, events) = (state(sim, at), sim.events(at).len());
    let old_tokens = tokens(sim, at);
    let replies = sim.inject(at, from, datagram).unwrap();
    assert!(old_tokens.is_subset(&tokens(sim, at)), "at {at}, from {from}: a token has changed");
    let after = state(sim, at);
    let changed = before.lines().zip(after.lines()).find(|(before, after)| before != after);
    assert!(before == after, "at {at}, from {from}: {changed:?}");
    assert_eq!(sim.events(at).len(), events);
    let bytes: usize =
        replies.iter().filter(|(to, _)| *to == from).map(|(_, said)| said.len()).sum();
    assert!(bytes <= 3 * datagram.len(), "{bytes} bytes for {}", datagram.len());
    // The member that made a rumor may get its ack again.
    let to_others: usize =
        replies.iter().filter(|(to, _)| *to != from).map(|(_, said)| said.len()).sum();
    assert!(to_others < 100, "{replies:x?}");
}

#[test]
fn replay_to_any_node_changes_nothing() {
    for config in configs().into_iter().take(sized(1, 2)) {
        let (mut sim, nodes, recording) = recorded(&config);
        for at in &nodes[..3] {
            for (from, _, datagram) in some(&recording) {
                // The receiver may be the original sender.
                changes_nothing(&mut sim, *at, from.socket_addr(), datagram);
            }
        }
        // The same from other addresses.
        for (from, to, datagram) in some(&recording).step_by(3) {
            changes_nothing(&mut sim, nodes[0], *to, datagram);
            changes_nothing(&mut sim, nodes[1], ([192, 0, 2, 7], from.port()).into(), datagram);
        }
        let refused = sim.core(nodes[0]).unwrap().stats().refused;
        assert!(
            refused.get(grapevine_cluster::Refusal::WrongReceiver) > sized(10, 500),
            "{refused:?}"
        );
    }
}

/// Replays arrive before the restarted node joins again, and after it.
#[test]
fn replay_after_a_restart_changes_nothing() {
    for config in configs().into_iter().take(sized(1, 2)) {
        let (mut sim, nodes, recording) = recorded(&config);
        let others: Vec<PeerAddr> = nodes[1..].to_vec();
        sim.cut(&nodes[..1], &others);
        sim.restart(nodes[0]).unwrap();
        for (from, to, datagram) in some(&recording) {
            changes_nothing(&mut sim, nodes[0], from.socket_addr(), datagram);
            changes_nothing(&mut sim, nodes[0], *to, datagram);
        }
        assert!(sim.core(nodes[0]).unwrap().members().is_empty());
        sim.settle(secs(60)).unwrap();
        for (from, _, datagram) in some(&recording) {
            changes_nothing(&mut sim, nodes[0], from.socket_addr(), datagram);
        }
    }
}

/// Address tokens are valid for one to two hours. So the recording contains expired ones.
#[test]
#[ignore = "slow"]
fn replay_after_hours_changes_nothing() {
    let minutes = |minutes: u64| secs(60 * minutes);
    for config in configs().into_iter().take(sized(1, 2)) {
        let config = with!(Config { interval: secs(2), ..config });
        let mut sim = checked_engine(16);
        let delay = Duration::from_micros(300);
        *sim.faults() = Faults::NONE.with_delay(delay..delay);
        let mut nodes = vec![sim.start(config.clone()).unwrap()];
        for _ in 0..2 {
            // The nodes change their tokens at different times.
            sim.run_for(minutes(4)).unwrap();
            nodes.push(sim.join(config.clone(), &nodes[..1]).unwrap());
        }
        sim.run_for(minutes(45)).unwrap();
        sim.tap();
        for n in 0..sized(10, 60) {
            for node in &nodes {
                sim.set(*node, "large", &vec![n; 6_000]).unwrap();
            }
            sim.run_for(secs(15)).unwrap();
        }
        let recording = sim.tapped();
        for round in 0..4 {
            sim.run_for(minutes(20)).unwrap();
            // Each round replays a different part of the recording.
            for (from, to, datagram) in some(&recording).skip(round).step_by(11) {
                changes_nothing(&mut sim, PeerAddr::from(*to), from.socket_addr(), datagram);
            }
        }
        assert!(sim.disagreement().is_none(), "{:?}", sim.disagreement());
    }
}

#[test]
fn replay_does_not_bring_back_a_forgotten_peer() {
    for config in configs().into_iter().take(sized(1, 2)) {
        let (mut sim, nodes, recording) = recorded(&config);
        sim.forget(nodes[0], nodes[3]).unwrap();
        sim.run_for(secs(2)).unwrap();
        for at in &nodes[..3] {
            assert!(sim.state(*at, nodes[3]).is_none_or(|state| state == MemberState::Forgotten));
            some(&recording).for_each(|(from, _, datagram)| {
                changes_nothing(&mut sim, *at, from.socket_addr(), datagram)
            });
        }
        // After the grace period, the members keep only the record of the forgotten peer.
        sim.run_for(secs(90)).unwrap();
        for at in &nodes[..3] {
            assert_eq!(sim.state(*at, nodes[3]), None);
            some(&recording).for_each(|(from, _, datagram)| {
                changes_nothing(&mut sim, *at, from.socket_addr(), datagram)
            });
        }
    }
}

/// All datagrams from before the failure are replayed in their order and at their pace, also to
/// nodes that never received them.
#[test]
fn replay_does_not_revive_a_failed_peer() {
    for config in configs().into_iter().take(sized(1, 2)) {
        let mut sim = checked_engine(12);
        let nodes = sim.cluster(4, config.clone()).unwrap();
        sim.settle(secs(30)).unwrap();
        sim.tap();
        sim.run_for(secs(30)).unwrap();
        let recording = sim.tapped();
        sim.crash(nodes[3]);
        sim.run_for(secs(60)).unwrap();
        sim.restart(nodes[2]).unwrap();
        let newcomer = sim.join(config.clone(), &nodes[..1]).unwrap();
        sim.run_for(secs(5)).unwrap();
        let events: Vec<usize> =
            [nodes[0], nodes[2], newcomer].iter().map(|at| sim.events(*at).len()).collect();
        let pause = secs(30) / recording.len() as u32;
        for (from, _, datagram) in &recording {
            for at in [nodes[0], nodes[1], nodes[2], newcomer] {
                sim.inject(at, from.socket_addr(), datagram).unwrap();
            }
            sim.run_for(pause).unwrap();
        }
        for (at, events) in [nodes[0], nodes[2], newcomer].into_iter().zip(events) {
            assert_eq!(
                sim.state(at, nodes[3]).filter(|state| *state != MemberState::Forgotten),
                None,
                "at {at}"
            );
            let new_events = &sim.events(at)[events..];
            assert!(
                new_events.iter().all(|(_, event)| event.peer() != Some(nodes[3])),
                "{new_events:?}"
            );
        }
        assert!(sim.disagreement().is_none(), "{:?}", sim.disagreement());
    }
}

/// No node fails, and changes arrive as usual.
#[test]
fn constant_replays_do_not_disturb_a_cluster() {
    for config in configs().into_iter().take(sized(1, 2)) {
        let mut sim = checked_engine(13);
        let nodes = sim.cluster(6, config).unwrap();
        sim.settle(secs(30)).unwrap();
        sim.intrude(SocketAddr::from(([10, 66, 0, 2], 66)), Recorder::new(13));
        for n in 0..sized(30, 300) {
            sim.set(nodes[n % 6], "n", &n).unwrap();
            let reader = nodes[(n + 3) % 6];
            let took = sim.run_until(secs(3), |sim| {
                sim.get(reader, nodes[n % 6], "n").is_some_and(|value| value == n.to_string())
            });
            assert!(took.unwrap().is_some(), "{n}");
            sim.run_for(secs(1)).unwrap();
        }
        assert!(sim.statistics().recorded > sized(200, 2_000), "{:?}", sim.statistics());
        let failed = |at: &PeerAddr| {
            sim.events(*at)
                .iter()
                .any(|(_, event)| matches!(event, grapevine_cluster::Event::PeerFailed { .. }))
        };
        assert!(!nodes.iter().any(failed));
        assert!(sim.disagreement().is_none(), "{:?}", sim.disagreement());
    }
}

/// A report that a peer was forgotten applies to its status at that time. It has no effect once the
/// peer has returned, even if the peer fails again.
#[test]
fn replay_does_not_remove_a_peer_that_returned() {
    for config in configs().into_iter().take(sized(1, 2)) {
        let config = with!(Config { grace: secs(600), ..config });
        let mut sim = checked_engine(14);
        let nodes = sim.cluster(4, config).unwrap();
        sim.set(nodes[3], "a", &1).unwrap();
        sim.settle(secs(30)).unwrap();
        let failed = |sim: &Engine| {
            nodes[..3].iter().all(|at| sim.state(*at, nodes[3]) == Some(MemberState::Failed))
        };
        sim.isolate(nodes[3]);
        assert!(sim.run_until(secs(60), failed).unwrap().is_some());
        sim.tap();
        sim.forget(nodes[1], nodes[3]).unwrap();
        sim.run_for(secs(5)).unwrap();
        let recording = sim.tapped();
        assert_ne!(
            sim.state(nodes[0], nodes[3]),
            Some(MemberState::Failed),
            "the report has spread"
        );
        sim.settle(secs(60)).unwrap();
        sim.run_for(secs(30)).unwrap();
        sim.isolate(nodes[3]);
        assert!(sim.run_until(secs(60), failed).unwrap().is_some());
        for (from, _, datagram) in &recording {
            sim.inject(nodes[0], from.socket_addr(), datagram).unwrap();
        }
        assert_eq!(sim.state(nodes[0], nodes[3]), Some(MemberState::Failed));
        assert_eq!(sim.get(nodes[0], nodes[3], "a").as_deref(), Some("1"));
    }
}

/// A forgotten peer that returns in the same run is empty until its map arrives. Recorded deltas
/// must not fill it, because deleted keys would return.
#[test]
fn replay_does_not_fill_the_map_of_a_peer_that_returned() {
    for config in configs().into_iter().take(sized(1, 2)) {
        let mut sim = checked_engine(15);
        sim.tap();
        let nodes = sim.cluster(4, config).unwrap();
        sim.settle(secs(30)).unwrap();
        let (reader, owner) = (nodes[0], nodes[3]);
        for n in 0..20 {
            sim.set(owner, "small", &n).unwrap();
            sim.set(owner, "large", &vec![n; 4_000]).unwrap();
            sim.run_for(secs(1)).unwrap();
        }
        let recording = sim.tapped();
        assert!(sim.get(reader, owner, "large").is_some());
        sim.delete(owner, "small").unwrap();
        sim.delete(owner, "large").unwrap();
        sim.run_for(secs(5)).unwrap();
        assert_eq!(sim.get(reader, owner, "small"), None);
        sim.isolate(owner);
        let is_gone = |sim: &Engine| sim.state(reader, owner).is_none();
        assert!(sim.run_until(secs(120), is_gone).unwrap().is_some());
        sim.heal();
        assert!(sim.run_until(secs(30), |sim| !is_gone(sim)).unwrap().is_some());
        assert!(
            sim.core(reader).unwrap().map(owner).is_some_and(|map| map.is_empty()),
            "its map has not arrived yet"
        );
        let mut read = 0;
        for (from, to, datagram) in &recording {
            sim.inject(reader, from.socket_addr(), datagram).unwrap();
            read += usize::from(*to == reader.socket_addr());
            let back = ["small", "large"].map(|key| sim.get(reader, owner, key));
            assert_eq!(back, [None, None], "after a replay from {from}");
        }
        assert!(read > 60, "{read} of them were for the reader");
        sim.settle(secs(30)).unwrap();
    }
}
