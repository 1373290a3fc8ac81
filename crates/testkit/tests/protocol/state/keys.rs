//! Setting and deleting keys, and deltas that arrive out of order.

use grapevine_cluster::internals::{Delta, START_MS};
use grapevine_cluster::{Config, Event, Value};
use grapevine_testkit::forge::{Forger, delta, digests, peer, record, records};
use grapevine_testkit::{Net, checked_engine, config, secs, with};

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
            let kinds: Vec<_> = net.events_of_key(*at, name).map(Event::kind).collect();
            assert_eq!(
                kinds,
                [grapevine_cluster::EventKind::Update, grapevine_cluster::EventKind::Delete],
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
            .core(peers[1])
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
        net.core(peers[1]).members().own().progress().gc_version > 0,
        "tombstones were collected"
    );
    assert_eq!(net.core(peers[1]).map(peers[1]).unwrap().len(), 18, "the tombstones are gone");
    net.settle();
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
    assert!(long.len() > net.core(me).config().max_datagram);
    net.inject(me, forger.addr(), &long);
    assert_eq!(net.core(me).peers().count(), 99);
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
    assert!(net.core(me).map(other).unwrap().is_empty(), "an earlier delta is missing");
    assert_eq!(net.core(me).stats().gaps, 1);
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
        let theirs = net.core(with).members().record(r).unwrap();
        let answers = net.inject(at, forger.addr(), &forger.compare(at.port().into(), &[theirs]));
        let about = answers
            .iter()
            .flat_map(|(_, answer)| records(answer))
            .filter(|record| record.peer == r);
        assert_eq!(about.count(), 0);
        assert!(answers.iter().all(|(_, answer)| digests(answer).is_none()));
    }
}

#[test]
fn reserved_keys_cannot_be_set_or_deleted() {
    let mut sim = checked_engine(1);
    let node = sim.start(Config::default()).unwrap();
    fn is_reserved<T: std::fmt::Debug>(result: Result<T, grapevine_cluster::Error>) {
        assert!(matches!(result, Err(grapevine_cluster::Error::ReservedKey { .. })), "{result:?}");
    }
    is_reserved(sim.set(node, "grapevine/service", "x"));
    is_reserved(sim.set_with_ttl(node, "grapevine/service", "x", secs(1)));
    is_reserved(sim.delete(node, "grapevine/service"));
    let initial = vec![("grapevine/service".to_owned(), Value::encode(&1).unwrap())];
    let config = with!(Config { initial, ..Config::default() });
    is_reserved(sim.start(config));
}
