//! Tests of membership and maps: joining, leaving, forged datagrams, limits.

use std::net::SocketAddr;

use grapevine::internals::{
    Core, Delta, Message, Output, Record, START_MS, Status, generation_hash,
};
use grapevine::{Config, Error, Event, Limits, Peer, PeerState, Refusal, Value};
use grapevine_testkit::forge::{Forger, delta, peer, record};
use grapevine_testkit::{Net, config, ms, secs, with};

const YEAR_MS: i64 = 365 * 86_400_000;

/// The wall clock may be a century off, in either direction.
#[test]
fn node_with_a_wrong_clock_can_join() {
    for years in [-100, -20, -1, 1, 20, 100] {
        let mut net = Net::new(1);
        let peers = net.cluster(3, config());
        net.run_for(secs(5));
        let seeds = vec![peers[0].to_string()];
        let address = peer("10.0.1.2:9000");
        let late = net.start_at(address, with!(Config { seeds, ..config() }), years * YEAR_MS);
        let all_alive =
            |net: &Net| peers.iter().all(|at| net.state(*at, late) == Some(PeerState::Alive));
        assert!(net.run_until(secs(1), all_alive).is_some(), "{years} years");
        // Restart with a correct clock, and with one that is off in the other direction.
        for clock in [0, -years * YEAR_MS] {
            net.restart_with_clock(late, clock);
            net.set(late, "clock", &clock);
            net.run_for(secs(10));
            assert!(net.agrees(), "{years} years: {}", net.disagreement().unwrap());
        }
    }
}

/// A request goes to the source address of a rumor. If that is forged, the victim receives at most
/// three times the bytes that the attacker sent.
#[test]
fn forged_source_address_does_not_amplify_traffic() {
    let mut net = Net::new(3);
    let nodes = net.cluster(3, config());
    net.run_for(secs(10));
    let victim: SocketAddr = "203.0.113.5:53".parse().unwrap();
    let receiver = generation_hash(nodes[1], net.node(nodes[1]).generation());
    let forger = Forger { receiver, ..Forger::new() };
    let invented: Vec<_> =
        (1..=40).map(|n| record(peer(&format!("10.7.0.{n}:9")), START_MS, 100_000)).collect();
    let rumor = forger.rumor(&invented);
    net.tap();
    net.hand_as_it_is(nodes[1], victim, &rumor);
    net.run_for(secs(10));
    let aimed: usize = net
        .tapped()
        .iter()
        .filter(|(_, to, _)| *to == victim)
        .map(|(_, _, bytes)| bytes.len())
        .sum();
    assert!((1..=3 * rumor.len()).contains(&aimed), "{aimed} bytes for {}", rumor.len());
}

/// A copy that catches up may contain overwritten entries besides the new ones.
#[test]
fn map_within_the_limits_replaces_an_older_one() {
    let mut net = Net::new(4);
    let limits = with!(Limits { map_bytes: 5_000, ..Limits::default() });
    let nodes = net.cluster(2, with!(Config { limits, ..config() }));
    net.set(nodes[0], "a", &"x".repeat(3_000));
    net.run_for(secs(5));
    net.cut(&[nodes[0]], &[nodes[1]]);
    net.set(nodes[0], "a", "small");
    net.set(nodes[0], "b", &"y".repeat(3_000));
    net.set(nodes[0], "a", "tiny");
    net.run_for(secs(1));
    net.heal();
    net.run_for(secs(60));
    assert_eq!(net.get(nodes[1], nodes[0], "b"), net.get(nodes[0], nodes[0], "b"));
    assert_eq!(net.node(nodes[1]).stats().refused.get(Refusal::MapFull), 0);
}

#[test]
fn forgetting_a_peer_makes_room_for_another() {
    let mut net = Net::new(8);
    let full =
        with!(Config { limits: with!(Limits { peers: 2, ..Limits::default() }), ..config() });
    let nodes = net.cluster(3, full.clone());
    net.run_for(secs(10));
    net.crash(nodes[2]);
    net.run_for(secs(30));
    for node in &nodes[..2] {
        net.forget(*node, nodes[2])
            .or_else(|_| if net.state(*node, nodes[2]).is_none() { Ok(()) } else { Err(()) })
            .unwrap();
    }
    let newcomer = net.join(full, &nodes[..1]);
    let seen = net.run_until(secs(60), |net| {
        nodes[..2].iter().all(|n| net.state(*n, newcomer) == Some(PeerState::Alive))
    });
    assert!(seen.is_some());
}

/// Members notice the end of a TTL by themselves, even if heartbeats are rare.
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
    net.run_until(secs(10), |net| net.node(nodes[0]).members().alive().is_empty()).unwrap();
    net.heal();
    net.leave(nodes[0]);
    assert!(net.node(nodes[0]).is_leave_confirmed(), "it does not wait");
    net.crash(nodes[0]);
    net.run_for(secs(5));
    assert!(nodes[1..].iter().all(|at| net.state(*at, nodes[0]) == Some(PeerState::Left)));
}

/// A node may leave before it knows any member.
#[test]
fn node_that_leaves_while_joining_is_listed_as_left() {
    let mut net = Net::new(12);
    let seed = net.start(config());
    net.run_for(secs(5));
    let passing = net.join(config(), &[seed]);
    assert!(net.run_until(secs(5), |net| net.state(seed, passing).is_some()).is_some());
    assert!(net.node(passing).members().is_empty());
    net.leave(passing);
    assert!(net.run_until(secs(5), |net| net.node(passing).is_leave_confirmed()).is_some());
    net.crash(passing);
    assert_eq!(net.state(seed, passing), Some(PeerState::Left));
}

#[test]
fn ack_of_an_older_rumor_does_not_confirm_the_leave() {
    let mut net = Net::new(11);
    let nodes = net.cluster(2, config());
    net.run_for(secs(10));
    let sent = net.act(nodes[0], |node, now, out| {
        node.set(now, "status", Value::encode("stopping").unwrap(), None, out).unwrap();
        out.datagrams().map(|(_, datagram)| datagram.to_vec()).collect::<Vec<_>>()
    });
    let rumor = sent
        .iter()
        .find(|datagram| matches!(Message::decode(datagram), Ok((_, Message::Rumor(_)))));
    let answers = match grapevine_testkit::keyed::is_keyed() {
        true => Vec::new(),
        false => {
            net.hand_as_it_is(nodes[1], nodes[0].addr(), rumor.expect("a change is sent at once"))
        }
    };
    net.cut(&[nodes[0]], &[nodes[1]]);
    net.leave(nodes[0]);
    for (_, answer) in answers {
        net.hand_as_it_is(nodes[0], nodes[1].addr(), &answer);
    }
    assert!(!net.node(nodes[0]).is_leave_confirmed());
    net.heal();
    assert!(net.run_until(secs(5), |net| net.node(nodes[0]).is_leave_confirmed()).is_some());
    assert_eq!(net.state(nodes[1], nodes[0]), Some(PeerState::Left));
}

#[test]
fn message_with_a_malformed_end_is_refused_as_a_whole() {
    let mut net = Net::new(12);
    let nodes = net.cluster(2, config());
    net.run_for(secs(5));
    net.take_events(nodes[0]);
    let forger = Forger::new();
    let owner = nodes[1];
    let (generation, max_version) =
        (net.node(owner).generation(), net.node(owner).members().own().progress().max_version);
    let mut deltas = forger.part(
        owner,
        delta(generation, max_version, max_version + 1),
        &[("k", max_version + 1, "v")],
    );
    deltas.extend([0xc1, 0xc1]);
    let stranger = record(peer("10.7.7.8:9"), START_MS, 1);
    for datagram in [forger.delta(&deltas), forger.rumor_with(&[stranger], &[0xc1])] {
        net.inject(nodes[0], forger.addr(), &datagram);
    }
    assert_eq!(net.node(nodes[0]).stats().refused.get(Refusal::Malformed), 2);
    assert_eq!((net.take_events(nodes[0]), net.get(nodes[0], owner, "k")), (vec![], None));
}

/// A program may learn an address at any time. After the node has left, the call is an error.
#[test]
fn an_address_may_be_contacted_at_any_time() {
    let mut net = Net::new(1);
    let (first, second) = (net.start(config()), net.start(config()));
    net.run_for(secs(30));
    assert_eq!(net.state(second, first), None);
    // No node has any of these addresses.
    for addr in [second.addr(), "10.9.9.9:9".parse().unwrap(), "0.0.0.0:9".parse().unwrap()] {
        net.act(second, |node, now, out| node.join(now, addr, out)).unwrap();
    }
    net.act(second, |node, now, out| node.join(now, first.addr(), out)).unwrap();
    net.run_for(secs(3));
    assert_eq!([net.state(second, first), net.state(first, second)], [Some(PeerState::Alive); 2]);
    net.leave(second);
    let result = net.act(second, |node, now, out| node.join(now, first.addr(), out));
    assert!(result.is_err(), "{result:?}");
}

/// A program that has saved the addresses of a large cluster contacts all of them at once.
#[test]
fn one_live_member_among_a_thousand_remembered_addresses_is_enough() {
    let mut net = Net::new(2);
    let (first, late) = (net.start(config()), net.start(config()));
    let gone = (1..1_000).map(|port| SocketAddr::from(([10, 9, 9, 9], port)));
    for addr in std::iter::once(first.addr()).chain(gone) {
        net.act(late, |node, now, out| node.join(now, addr, out)).unwrap();
    }
    net.run_for(secs(3));
    assert_eq!(net.state(late, first), Some(PeerState::Alive));
}

/// In a cluster of two, one node receives all that the other one sends.
#[test]
fn traffic_is_counted_by_peer() {
    let mut net = Net::new(1);
    let nodes = net.cluster(2, config());
    net.run_for(secs(5));
    net.set(nodes[0], "large", &"v".repeat(20_000));
    net.run_for(secs(5));
    let seen = |at, of| {
        let (info, stats) = (net.node(at).peer(net.local(at), of).unwrap(), net.node(at).stats());
        (info.bytes_sent, info.bytes_received, stats.bytes_sent, stats.bytes_received)
    };
    let (sent, received, all_sent, all_received) = seen(nodes[0], nodes[1]);
    assert!(sent > 20_000 && sent > received, "{sent} {received}");
    // The first datagrams between two nodes belong to no peer yet.
    assert!(
        all_sent - sent < 1_400 && all_received - received < 1_400,
        "{sent}/{all_sent} {received}/{all_received}"
    );
    let (back, forth, ..) = seen(nodes[1], nodes[0]);
    assert!(forth.abs_diff(sent) < 1_400 && back.abs_diff(received) < 1_400, "{forth} {back}");
    let me = net.node(nodes[0]).peer(net.local(nodes[0]), nodes[0]).unwrap();
    assert_eq!((me.bytes_sent, me.bytes_received), (0, 0));
}

/// A cut in one direction may stop a transfer for longer than the grace period. While the owner is
/// alive, its old entries stay readable. Otherwise they would vanish and return.
#[test]
fn stalled_transfer_hides_nothing() {
    let mut net = Net::new(1);
    let grace = secs(12);
    let node = net.start(with!(Config { grace, ..config() }));
    let forger = Forger::new();
    let owner = forger.sender;
    let whole =
        forger.part(owner, delta(START_MS, 0, 5), &[("kept", 3, "here"), ("large", 5, "too")]);
    net.inject(node, forger.addr(), &forger.rumor(&[record(owner, START_MS, 5)]));
    net.inject(node, forger.addr(), &forger.delta(&whole));
    // A full transfer begins, as after a garbage collection at the owner. Only its first part
    // arrives.
    let anew = Delta { generation: START_MS, from: 0, to: 4, gc_version: 8, owner_version: 9 };
    net.inject(
        node,
        forger.addr(),
        &forger.delta(&forger.part(owner, anew, &[("kept", 3, "here")])),
    );
    for beat in 1..4 * grace.as_secs() {
        net.inject(node, forger.addr(), &forger.heartbeat(beat));
        net.run_for(secs(1));
        let held = net.node(node).members().get(owner).map(|member| member.map().has_stale());
        assert_eq!((net.state(node, owner), held), (Some(PeerState::Alive), Some(true)));
        assert_eq!(net.get(node, owner, "large").as_deref(), Some("\"too\""), "after {beat} s");
    }
}

/// The replay window recognises repeated requests by their ids. An attacker may use higher ids in
/// the name of a member. The real requests of that member must not look like replays then.
#[test]
fn forged_request_ids_do_not_block_real_requests() {
    let mut net = Net::new(61);
    let nodes = net.cluster(4, config());
    net.run_for(secs(5));
    let victim = nodes[3];
    let generation = net.node(victim).generation();
    for at in &nodes[..3] {
        let receiver = generation_hash(*at, net.node(*at).generation());
        let forger = Forger { receiver, sender: victim, generation, ..Forger::new() };
        for id in (0..40).map(|n| n << 27) {
            for from in [victim.addr(), "10.9.9.9:9".parse().unwrap()] {
                net.hand_as_it_is(*at, from, &forger.digest(id, 1, &[]));
            }
        }
    }
    for n in 0..5 {
        for key in 0..100 {
            net.set(nodes[0], &format!("k{key}"), &format!("{n:0>700}"));
        }
        let last = format!("\"{n:0>700}\"");
        let has_all = |net: &Net| {
            (0..100)
                .all(|key| net.get(victim, nodes[0], &format!("k{key}")).as_deref() == Some(&last))
        };
        let took = net.run_until(secs(20), has_all);
        assert!(took.is_some_and(|took| took < secs(2)), "{n}: {took:?}");
    }
}

/// Tombstones of keys that are never set again do not use up the limit on keys.
#[test]
fn tombstones_make_room_for_new_keys() {
    let mut net = Net::new(62);
    let limits = with!(Limits { keys: 100, ..Limits::default() });
    let nodes = net.cluster(3, with!(Config { limits, ..config() }));
    net.run_for(secs(5));
    for n in 0..600 {
        net.set_with_ttl(nodes[0], &format!("session/{n}"), &n, ms(200));
        net.run_for(ms(10));
    }
    net.set(nodes[0], "leader", "me");
    net.settle();
    assert!(nodes.iter().all(|at| net.get(*at, nodes[0], "leader").is_some()));
    assert!(nodes.iter().all(|at| net.node(*at).stats().refused.get(Refusal::MapFull) == 0));
}

/// Members that have not received a deletion would have to fetch the whole map if its tombstone was
/// dropped at once.
#[test]
fn replacing_keys_in_a_full_map_costs_little() {
    let mut net = Net::new(66);
    let limits = with!(Limits { keys: 100, ..Limits::default() });
    let nodes = net.cluster(5, with!(Config { limits, ..config() }));
    (0..100).for_each(|n| {
        net.set(nodes[0], &format!("old{n}"), &"x".repeat(900));
    });
    net.run_for(secs(10));
    let sent = |net: &Net| nodes.iter().map(|at| net.node(*at).stats().bytes_sent).sum::<u64>();
    let before = sent(&net);
    for n in 0..5 {
        let new = |node: &mut Core, now, out: &mut Output| {
            node.set(now, &format!("new{n}"), Value::encode(&n)?, None, out)
        };
        assert!(matches!(net.act(nodes[0], new), Err(Error::MapFull { .. })));
        net.act(nodes[0], |node, now, out| node.delete(now, &format!("old{n}"), out)).unwrap();
        net.act(nodes[0], new).unwrap();
    }
    net.run_for(secs(5));
    assert!(nodes.iter().all(|at| net.get(*at, nodes[0], "new4").is_some()));
    assert!(sent(&net) - before < 50_000, "{} bytes", sent(&net) - before);
}

/// `total_bytes` limits the copies of all peers together.
#[test]
fn copies_of_all_maps_are_bounded_together() {
    let mut net = Net::new(63);
    let small = with!(Limits { total_bytes: 50_000, ..Limits::default() });
    let nodes = net.cluster(5, config());
    let reader = net.join(with!(Config { limits: small, ..config() }), &nodes[..1]);
    for node in &nodes {
        (0..20).for_each(|n| {
            net.set(*node, &format!("k{n}"), &"x".repeat(1_000));
        });
    }
    net.run_for(secs(10));
    let held = net.node(reader).members().copied_bytes();
    assert!((40_000..=50_000).contains(&held), "{held}");
    assert!(net.node(reader).stats().refused.get(Refusal::MemoryFull) > 0);
    assert_eq!(net.listed(reader, PeerState::Alive).len(), 5);
}

/// Maps of failed peers give way to those of live ones. Entries that were skipped arrive once there
/// is memory.
#[test]
fn skipped_entries_are_fetched_when_there_is_memory() {
    let mut net = Net::new(65);
    let small = with!(Limits { total_bytes: 50_000, ..Limits::default() });
    let fill = |net: &mut Net, node: Peer, keys: usize| {
        (0..keys).for_each(|n| {
            net.set(node, &format!("k{n}"), &"x".repeat(1_000));
        });
    };
    let first = net.start(config());
    let reader = net.join(with!(Config { limits: small, ..config() }), &[first]);
    let mut last = first;
    let has_all = |net: &Net, node: Peer, keys: usize| {
        (0..keys).all(|n| net.get(reader, node, &format!("k{n}")).is_some())
    };
    for _ in 0..4 {
        last = net.join(config(), &[first]);
        fill(&mut net, last, 25);
        net.run_for(secs(5));
        assert!(has_all(&net, last, 25), "failed peers take memory");
        net.crash(last);
        net.run_for(secs(10));
    }
    let live = [net.join(config(), &[first]), net.join(config(), &[first])];
    live.iter().for_each(|node| fill(&mut net, *node, 25));
    net.run_for(secs(5));
    assert!(!live.iter().all(|node| has_all(&net, *node, 25)));
    (0..25).for_each(|n| {
        net.act(live[0], |node, now, out| node.delete(now, &format!("k{n}"), out)).unwrap();
    });
    assert!(net.run_until(secs(30), |net| has_all(net, live[1], 25)).is_some(), "{last}");
}

/// Peers that have left or failed make room for newcomers.
#[test]
fn full_table_accepts_newcomers() {
    let mut net = Net::new(64);
    let full =
        with!(Config { limits: with!(Limits { peers: 8, ..Limits::default() }), ..config() });
    let nodes = net.cluster(3, full.clone());
    net.run_for(secs(3));
    for n in 0..30 {
        let passing = net.join(full.clone(), &nodes[..1]);
        let is_known =
            |net: &Net| nodes.iter().all(|at| net.state(*at, passing) == Some(PeerState::Alive));
        assert!(net.run_until(secs(1), is_known).is_some(), "newcomer {n}");
        if n % 2 == 0 {
            net.leave(passing);
            net.run_for(ms(200));
        }
        net.crash(passing);
        net.run_for(secs(3));
    }
    // There is nothing left to spread about the peers that were replaced, even if one of them was
    // replaced by the same datagram that brought news about it.
    let (here, known) = (nodes[0], net.listed(nodes[0], PeerState::Failed)[0]);
    let status = Status::new(0, PeerState::Failed);
    let news = Record { status, ..record(known, START_MS * 2, 1) };
    let new = record(peer("10.0.3.1:9"), START_MS, 1);
    let forger =
        Forger { sender: nodes[1], generation: net.node(nodes[1]).generation(), ..Forger::new() };
    net.inject(here, nodes[1].addr(), &forger.rumor(&[news, new]));
    net.run_for(secs(5));
    net.tap();
    net.run_for(secs(5));
    let is_rumor = |(_, _, datagram): &(Peer, SocketAddr, Vec<u8>)| {
        matches!(Message::decode(datagram), Ok((_, Message::Rumor(_))))
    };
    assert_eq!(net.tapped().iter().filter(|sent| is_rumor(sent)).count(), 0);
}

/// A machine without a battery for its clock may show the same time at each start. The generations
/// of its runs must differ nevertheless.
#[test]
fn generations_differ_if_the_clock_was_never_set() {
    let generation = |unix_ms, seed| {
        let start = grapevine::internals::Instant::ZERO;
        grapevine::internals::Core::new(config(), peer("10.0.0.1:9"), start, unix_ms, seed)
            .unwrap()
            .generation()
    };
    let drawn: std::collections::BTreeSet<u64> = (0..100).map(|seed| generation(0, seed)).collect();
    assert!(
        drawn.len() > 90 && drawn.iter().all(|generation| (1..40_000).contains(generation)),
        "{drawn:?}"
    );
    assert!((0..100).all(|seed| generation(START_MS, seed) == START_MS));
}
