//! Failures of the replaced systems: expiry, deletion, limits, order, addresses.

use std::time::Duration;

use grapevine::internals::{Delta, Faults, Message, START_MS};
use grapevine::{Config, Error, Event, Limits, Node, Peer, PeerState, Refusal, Value};
use grapevine_testkit::forge::{Forger, delta, digests, peer, record, records};
use grapevine_testkit::{Net, config, ms, secs, with};

fn with_key<'a>(net: &'a Net, at: Peer, name: &'a str) -> impl Iterator<Item = &'a Event> {
    net.events(at).iter().map(|(_, event)| event).filter(move |event| event.key() == Some(name))
}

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
    let version = net.node(peers[1]).members().own().progress().max_version;
    assert_eq!(version, 4, "the expiry has a version of its own");
    for at in [peers[0], peers[2], peers[3], newcomer] {
        assert_eq!(net.node(at).members().record(peers[1]).unwrap().progress.max_version, version);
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
        let kinds: Vec<_> = with_key(&net, *at, "brief").map(Event::kind).collect();
        assert_eq!(kinds, [grapevine::EventKind::Update, grapevine::EventKind::Expire], "{at}");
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
    *net.faults() = Faults { delay: ms(200)..ms(300), ..Faults::NONE };
    net.cut(&[peers[3]], &[peers[4]]);
    let set = net.now();
    net.set_with_ttl(peers[0], "brief", "x", secs(20));
    net.run_for(secs(12));
    assert!(net.get(peers[3], peers[0], "brief").is_some());
    assert!(net.get(peers[4], peers[0], "brief").is_none());
    net.crash(peers[0]);
    net.heal();
    net.run_until(secs(5), |net| net.get(peers[4], peers[0], "brief").is_some()).unwrap();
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
            expired - set >= secs(20) && expired - set <= secs(20) + 4 * ms(300),
            "{:?} at {at}",
            expired - set
        );
        assert_eq!(net.count(*at, |event| matches!(event, Event::Expire { .. })), 1);
        assert_eq!(net.get(*at, peers[0], "brief"), None);
    }
}

#[test]
fn every_key_can_be_set_and_deleted() {
    let names =
        ["__proto__", "constructor", "toString", "", "\u{0}", "ключ", "🍇", "é", "a/b\nc", " "];
    let mut net = Net::new(64);
    let peers = net.cluster(3, config());
    net.settle();
    for name in names {
        net.set(peers[1], name, name);
        net.run_for(secs(1));
        let shown = Value::encode(name).unwrap().to_string();
        for at in &peers {
            assert_eq!(net.get(*at, peers[1], name).as_ref(), Some(&shown), "{name:?}");
        }
        net.delete(peers[1], name).unwrap();
        assert_eq!(net.delete(peers[1], name), None, "deleted already");
        net.run_for(secs(1));
        for at in &peers {
            assert_eq!(net.get(*at, peers[1], name), None, "{name:?}");
            let kinds: Vec<_> = with_key(&net, *at, name).map(Event::kind).collect();
            assert_eq!(
                kinds,
                [grapevine::EventKind::Update, grapevine::EventKind::Delete],
                "{name:?} at {at}"
            );
        }
    }
    net.settle();
}

/// A member that was cut off does not bring the key back, not even after the tombstone was
/// collected.
#[test]
fn deleted_key_does_not_come_back() {
    let mut net = Net::new(65);
    let config = with!(Config { grace: secs(30), ..config() });
    let peers = net.cluster(4, config.clone());
    for n in 0..20 {
        net.set(peers[1], &format!("key{n}"), &n);
    }
    net.settle();
    for away in [secs(20), secs(100)] {
        net.cut(&peers[..3], &peers[3..]);
        let victim = net
            .node(peers[1])
            .map(peers[1])
            .unwrap()
            .readable("", net.local(peers[1]))
            .next()
            .unwrap()
            .0
            .clone();
        net.delete(peers[1], &victim);
        net.run_for(away);
        net.settle();
        net.run_for(away);
        assert!(
            net.running().iter().all(|at| net.get(*at, peers[1], &victim).is_none()),
            "{victim} after {away:?}"
        );
    }
    assert!(
        net.node(peers[1]).members().own().progress().gc_version > 0,
        "tombstones were collected"
    );
    assert_eq!(net.node(peers[1]).map(peers[1]).unwrap().len(), 18, "the tombstones are gone");
    net.settle();
}

/// Values up to the limit arrive at all members.
#[test]
fn value_above_the_limit_is_refused_by_set() {
    let mut net = Net::new(66);
    let peers = net.cluster(3, config());
    net.settle();
    let limit = net.node(peers[0]).config().limits.value_bytes;
    for len in [limit + 1, 20_000_000] {
        let value = Value::from_bytes(vec![0; len]);
        let result = net.act(peers[0], |node, now, out| node.set(now, "large", value, None, out));
        assert!(matches!(result, Err(Error::ValueTooLarge { len: size, limit: most })
                if (size, most) == (len, limit)));
    }
    assert_eq!(net.get(peers[0], peers[0], "large"), None);
    for len in [65_441, 65_442, limit] {
        let value = Value::from_bytes(vec![len as u8; len]);
        net.act(peers[0], |node, now, out| node.set(now, "large", value.clone(), None, out))
            .unwrap();
        net.set(peers[0], "after", &len);
        net.settle();
        for at in &peers[1..] {
            let map = net.node(*at).map(peers[0]).unwrap();
            assert_eq!(map.get("large").unwrap().readable(net.local(*at)), Some(&value));
            assert_eq!(net.get(*at, peers[0], "after"), Some(len.to_string()));
        }
    }
    let long = "k".repeat(257);
    let result = net.act(peers[0], |node, now, out| {
        node.set(now, &long, Value::encode(&1).unwrap(), None, out)
    });
    assert!(matches!(result, Err(Error::KeyTooLong { len: 257, limit: 256 })));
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
    let refused = net.node(narrow).stats().refused.get(Refusal::ValueTooLarge);
    assert!((10..=40).contains(&refused), "{refused} refusals of 10 values");
    net.run_for(secs(60));
    assert_eq!(net.node(narrow).stats().refused.get(Refusal::ValueTooLarge), refused);
}

/// `max_datagram` limits only the datagrams that a node sends.
#[test]
fn received_datagram_may_exceed_max_datagram() {
    let mut net = Net::new(68);
    let me = net.start(config());
    let forger = Forger::new();
    let long = forger.rumor(
        &(1..100).map(|n| record(peer(&format!("10.1.1.1:{n}")), START_MS, 1)).collect::<Vec<_>>(),
    );
    assert!(long.len() > net.node(me).config().max_datagram);
    net.inject(me, forger.addr(), &long);
    assert_eq!(net.node(me).peers().count(), 99);
}

#[test]
fn reordered_deltas_lose_no_entries() {
    let mut net = Net::new(70);
    let me = net.start(config());
    let (forger, other) = (Forger::new(), peer("10.1.1.1:80"));
    net.inject(me, forger.addr(), &forger.rumor(&[record(other, START_MS, 6)]));
    let older = forger.part(other, delta(START_MS, 0, 3), &[("a", 2, "x"), ("b", 3, "x")]);
    let newer = forger.part(other, delta(START_MS, 3, 6), &[("c", 5, "x"), ("b", 6, "y")]);
    net.inject(me, forger.addr(), &forger.delta(&newer));
    assert!(net.node(me).map(other).unwrap().is_empty(), "an earlier delta is missing");
    assert_eq!(net.node(me).stats().gaps, 1);
    for part in [&older, &newer, &older, &newer] {
        net.inject(me, forger.addr(), &forger.delta(part));
    }
    for (key, value) in [("a", "\"x\""), ("b", "\"y\""), ("c", "\"x\"")] {
        assert_eq!(net.get(me, other, key).as_deref(), Some(value));
    }
    assert_eq!(net.count(me, |event| matches!(event, Event::Update { .. })), 4);
}

/// Van Renesse et al. 2008, Fig. 1: of the new entries, both copies received only the oldest.
/// Neither has anything new for the other.
#[test]
fn copies_with_gaps_have_nothing_to_exchange() {
    let mut net = Net::new(71);
    let (p, q) = (net.start(config()), net.start(config()));
    let (forger, r) = (Forger::new(), peer("10.1.1.1:80"));
    for (at, base) in [(p, 0), (q, 10)] {
        net.inject(at, forger.addr(), &forger.rumor(&[record(r, START_MS, 23)]));
        let old = [("a", base + 1, "old"), ("b", base + 2, "old"), ("c", base + 3, "old")];
        let first = Delta { owner_version: 23, ..delta(START_MS, 0, base + 3) };
        net.inject(at, forger.addr(), &forger.delta(&forger.part(r, first, &old)));
        let cut = Delta { owner_version: 23, ..delta(START_MS, base + 3, 21) };
        net.inject(at, forger.addr(), &forger.delta(&forger.part(r, cut, &[("a", 21, "new")])));
    }
    for (at, with) in [(p, q), (q, p)] {
        let theirs = net.node(with).members().record(r).unwrap();
        let answers =
            net.inject(at, forger.addr(), &forger.compare(at.addr().port().into(), &[theirs]));
        let about = answers
            .iter()
            .flat_map(|(_, answer)| records(answer))
            .filter(|record| record.peer == r);
        assert_eq!(about.count(), 0);
        assert!(answers.iter().all(|(_, answer)| digests(answer).is_none()));
    }
}

/// The node contacts the addresses of the name. One of them is unreachable.
#[test]
fn name_of_a_seed_is_no_peer() {
    let mut net = Net::new(72);
    let first = net.start(config());
    let absent = peer("10.5.5.5:5").addr();
    net.name("localhost:9000", &[absent, first.addr()]);
    let seeds = vec!["localhost:9000".to_owned()];
    let second = net.start(with!(Config { seeds: seeds.clone(), ..config() }));
    assert!(
        net.run_until(secs(20), |net| net.listed(second, PeerState::Alive) == [first]).is_some()
    );
    assert_eq!(net.node(second).peers().count(), 1);
    // The name is resolved again at each attempt, so the node finds the new addresses.
    let third = net.start(with!(Config { seeds, ..config() }));
    net.settle();
    net.cut(&[first], &[second, third]);
    let fourth = net.start(config());
    net.name("localhost:9000", &[third.addr(), fourth.addr()]);
    let found = net.run_until(secs(60), |net| net.state(second, fourth) == Some(PeerState::Alive));
    assert!(found.is_some());
    assert_eq!(net.node(third).peers().filter(|(peer, _)| *peer == third).count(), 0);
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
    assert_eq!(net.node(me).stats().refused.get(Refusal::BadAddress), 6);
    assert_eq!(net.node(me).peers().count(), 0);
}

/// The seeds contain the node's own address, directly and by a name.
#[test]
fn node_may_be_its_own_seed() {
    let mut net = Net::new(74);
    let first = net.start(config());
    net.name("me.example:9000", &[peer("10.0.0.1:9000").addr()]);
    let seeds = vec!["me.example:9000".to_owned(), "10.0.0.1:9000".to_owned(), first.to_string()];
    let me = net.start(with!(Config { seeds, ..config() }));
    assert_eq!(me, peer("10.0.0.1:9000"));
    net.settle();
    net.run_for(Duration::from_secs(60));
    assert_eq!(net.node(me).peers().count(), 1);
    assert_eq!(net.count(me, |event| matches!(event, Event::AddressConflict { .. })), 0);
}
