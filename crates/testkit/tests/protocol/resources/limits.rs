//! What a node does when it reaches one of its `Limits`.

use std::net::SocketAddr;

use grapevine_cluster::internals::{Core, Message, Output, Record, START_MS, Status};
use grapevine_cluster::{
    Config, Error, EventFilter, Limits, MemberState, PeerAddr, Refusal, Value,
};
use grapevine_testkit::forge::{Forger, peer, record};
use grapevine_testkit::{Net, config, ms, secs, with};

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
    assert_eq!(net.core(nodes[1]).stats().refused.get(Refusal::MapFull), 0);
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
        nodes[..2].iter().all(|n| net.state(*n, newcomer) == Some(MemberState::Alive))
    });
    assert!(seen.is_some());
}

/// Tombstones of keys that are never set again do not use up the limit on keys.
#[test]
#[ignore = "slow"]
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
    assert!(nodes.iter().all(|at| net.core(*at).stats().refused.get(Refusal::MapFull) == 0));
}

/// Members that have not received a deletion would have to fetch the whole map if its tombstone was
/// dropped immediately.
#[test]
fn replacing_keys_in_a_full_map_costs_little() {
    let mut net = Net::new(66);
    let limits = with!(Limits { keys: 100, ..Limits::default() });
    let nodes = net.cluster(5, with!(Config { limits, ..config() }));
    (0..100).for_each(|n| {
        net.set(nodes[0], &format!("old{n}"), &"x".repeat(900));
    });
    net.run_for(secs(10));
    let sent = |net: &Net| nodes.iter().map(|at| net.core(*at).stats().bytes_sent).sum::<u64>();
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
    let held = net.core(reader).members().copied_bytes();
    assert!((40_000..=50_000).contains(&held), "{held}");
    assert!(net.core(reader).stats().refused.get(Refusal::MemoryFull) > 0);
    assert_eq!(net.listed(reader, MemberState::Alive).len(), 5);
}

/// Failed peers make room for the maps of live ones. Entries that were skipped arrive once there
/// is memory.
#[test]
fn skipped_entries_are_fetched_when_there_is_memory() {
    let mut net = Net::new(65);
    let small = with!(Limits { total_bytes: 50_000, ..Limits::default() });
    let fill = |net: &mut Net, node: PeerAddr, keys: usize| {
        (0..keys).for_each(|n| {
            net.set(node, &format!("k{n}"), &"x".repeat(1_000));
        });
    };
    let first = net.start(config());
    let reader = net.join(with!(Config { limits: small, ..config() }), &[first]);
    let mut last = first;
    let has_all = |net: &Net, node: PeerAddr, keys: usize| {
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
            |net: &Net| nodes.iter().all(|at| net.state(*at, passing) == Some(MemberState::Alive));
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
    let (here, known) = (nodes[0], net.listed(nodes[0], MemberState::Failed)[0]);
    let status = Status::new(0, MemberState::Failed);
    let news = Record { status, ..record(known, START_MS * 2, 1) };
    let new = record(peer("10.0.3.1:9"), START_MS, 1);
    let forger =
        Forger { sender: nodes[1], generation: net.core(nodes[1]).generation(), ..Forger::new() };
    net.inject(here, nodes[1].socket_addr(), &forger.rumor(&[news, new]));
    net.run_for(secs(5));
    net.tap();
    net.run_for(secs(5));
    let is_rumor = |(_, _, datagram): &(PeerAddr, SocketAddr, Vec<u8>)| {
        matches!(Message::decode(datagram), Ok((_, Message::Rumor(_))))
    };
    assert_eq!(net.tapped().iter().filter(|sent| is_rumor(sent)).count(), 0);
}

/// Values up to the limit arrive at all members.
#[test]
fn value_above_the_limit_is_refused_by_set() {
    let mut net = Net::new(66);
    let peers = net.cluster(3, config());
    net.settle();
    let limit = net.core(peers[0]).config().limits.value_bytes;
    for len in [limit + 1, 20_000_000] {
        let value = Value::from_msgpack(vec![0; len]);
        let result = net.act(peers[0], |node, now, out| node.set(now, "large", value, None, out));
        assert!(matches!(result, Err(Error::ValueTooLarge { len: size, limit: most, .. })
                if (size, most) == (len, limit)));
    }
    assert_eq!(net.get(peers[0], peers[0], "large"), None);
    for len in [65_441, 65_442, limit] {
        let value = Value::from_msgpack(vec![len as u8; len]);
        net.act(peers[0], |node, now, out| node.set(now, "large", value.clone(), None, out))
            .unwrap();
        net.set(peers[0], "after", &len);
        net.settle();
        for at in &peers[1..] {
            let map = net.core(*at).map(peers[0]).unwrap();
            assert_eq!(map.get("large").unwrap().readable(net.local(*at)), Some(&value));
            assert_eq!(net.get(*at, peers[0], "after"), Some(len.to_string()));
        }
    }
    let long = "k".repeat(257);
    let result = net.act(peers[0], |node, now, out| {
        node.set(now, &long, Value::encode(&1).unwrap(), None, out)
    });
    assert!(matches!(result, Err(Error::KeyTooLong { len: 257, limit: 256, .. })));
}

/// A member with a lower limit refuses the value. Later entries still arrive there.
#[test]
fn value_above_the_limit_of_a_member_blocks_no_later_entries() {
    let mut net = Net::new(67);
    let roomy = net.start(config());
    let limits = with!(Limits { value_bytes: 100, keys: 20, ..Default::default() });
    let narrow = net.join(with!(Config { limits, ..config() }), &[roomy]);
    let other = net.join(config(), &[narrow]);
    net.settle();
    for n in 0..10 {
        net.set(roomy, &format!("large{n}"), &vec![7u8; 5_000]);
        net.set(roomy, &format!("small{n}"), &n);
    }
    net.run_for(secs(20));
    for n in 0..10 {
        assert_eq!(net.get(narrow, roomy, &format!("small{n}")), Some(n.to_string()));
        assert_eq!(net.get(narrow, roomy, &format!("large{n}")), None);
        assert!(net.get(other, roomy, &format!("large{n}")).is_some());
    }
    let refused = net.core(narrow).stats().refused.get(Refusal::ValueTooLarge);
    assert!((10..=40).contains(&refused), "{refused} refusals of 10 values");
    net.run_for(secs(60));
    assert_eq!(net.core(narrow).stats().refused.get(Refusal::ValueTooLarge), refused);
}

/// A subscriber that never reads.
#[test]
fn subscribers_are_bounded() {
    let mut sim = Net::new(8);
    let limits = with!(Limits { events: 10, ..Limits::default() });
    let nodes = sim.cluster(3, with!(Config { limits, ..Config::default() }));
    let stalled = sim.subscribe(nodes[1], EventFilter::all()).unwrap();
    for n in 0..20 {
        sim.set(nodes[2], &format!("key{n}"), &n);
        sim.run_for(secs(1));
    }
    assert_eq!(stalled.take_queued().count(), 10);
    let missed = sim.statistics().events_missed;
    assert_eq!(stalled.readable().try_recv(), Ok(()));
    let first = stalled.try_recv();
    assert!(matches!(first, Ok(grapevine_cluster::Event::Missed { count, .. }) if count == missed));
    let snapshot = sim.snapshot(nodes[1]).unwrap();
    assert_eq!(snapshot.peers[&nodes[2]].entries.len(), 20);
}

#[test]
fn large_value_that_is_being_replaced_takes_no_room_from_other_keys() {
    let mut net = Net::new(1);
    let limits = with!(Limits { total_bytes: 110_000, ..Limits::default() });
    let nodes = net.cluster(2, with!(Config { limits, ..config() }));
    for letter in ["x", "y"] {
        for n in 0..5 {
            net.set(nodes[0], &format!("k{n}"), &letter.repeat(20_000));
        }
        net.set(nodes[0], letter, "small");
        net.run_for(secs(5));
        assert_eq!(net.core(nodes[1]).stats().refused.get(Refusal::MemoryFull), 0);
        assert!(net.get(nodes[1], nodes[0], letter).is_some());
    }
}
