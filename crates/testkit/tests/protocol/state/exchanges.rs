//! What two nodes send each other to bring a map up to date.

use std::collections::BTreeMap;

use grapevine_cluster::internals::{Change, Digest, Instant, OwnMap, Progress, START_MS};
use grapevine_cluster::{Config, Event, Key, PeerAddr, Value};
use grapevine_testkit::forge::{Forger, delta, digests, entries_of, peer, record, records};
use grapevine_testkit::{Net, config, ms, secs, with};
use serde::{Deserialize, Serialize};

fn is_update(event: &Event) -> bool {
    matches!(event, Event::Update { .. })
}

#[test]
fn records_contain_the_highest_version_of_each_member() {
    let mut net = Net::new(1);
    let peers = net.cluster(4, config());
    net.settle();
    for (peer, version) in [(peers[0], 10), (peers[1], 12), (peers[2], 22)] {
        // A map starts at version 1, and each new value takes the next one.
        let last = (2..=version).map(|n| net.set(peer, "n", &n)).last();
        assert_eq!(last, Some(version));
    }
    net.settle();
    let forger = Forger::new();
    let answers = net.inject(peers[3], forger.addr(), &forger.compare(8, &[]));
    let sent = answers.iter().flat_map(|(_, datagram)| records(datagram));
    let versions: BTreeMap<_, _> =
        sent.map(|record| (record.peer, record.progress.max_version)).collect();
    assert_eq!(versions, peers.into_iter().zip([10, 12, 22, 1]).collect());
}

#[test]
fn all_entries_of_an_unknown_peer_are_requested() {
    let mut net = Net::new(2);
    let me = net.start(config());
    let stranger = peer("10.1.1.1:80");
    let forger = Forger::new();
    let answers = net.inject(me, forger.addr(), &forger.rumor(&[record(stranger, START_MS, 7)]));
    let events = net.take_events(me);
    assert!(matches!(events[..],
            [Event::NewPeer { peer, generation: START_MS, .. }]
            if peer == stranger));
    let (_, wanted) = answers.iter().find_map(|(_, datagram)| digests(datagram)).unwrap();
    assert_eq!((wanted.len(), wanted[0].owner, wanted[0].progress.max_version), (1, stranger, 0));
}

#[test]
fn request_from_version_0_returns_all_entries_in_version_order() {
    let mut net = Net::new(3);
    let me = net.start(config());
    net.set(me, "hi", "hello");
    net.set(me, "meh", "goodbye");
    let both = [
        ("hi".to_owned(), 2, "\"hello\"".to_owned()),
        ("meh".to_owned(), 3, "\"goodbye\"".to_owned()),
    ];
    assert_eq!(answer_to(&mut net, me, 0), both);
}

/// Requests the entries of a node after version `max_version`, and returns the answer.
fn answer_to(net: &mut Net, me: PeerAddr, max_version: u64) -> Vec<(String, u64, String)> {
    let forger = Forger::new();
    let progress = Progress { generation: net.core(me).generation(), max_version, gc_version: 0 };
    let digest = Digest { owner: me, progress, until: 0 };
    let answers = net.inject(me, forger.addr(), &forger.digest(8, 8, &[digest]));
    answers.iter().flat_map(|(_, datagram)| entries_of(datagram, me)).collect()
}

#[test]
fn update_is_readable_and_causes_one_event() {
    let mut net = Net::new(4);
    let me = net.start(config());
    let (forger, other) = (Forger::new(), peer("10.1.1.1:80"));
    net.inject(me, forger.addr(), &forger.rumor(&[record(other, START_MS, 14)]));
    net.take_events(me);

    let first = forger.delta(&forger.part(other, delta(START_MS, 0, 12), &[("a", 12, "twelve")]));
    net.inject(me, forger.addr(), &first);
    assert_eq!(net.get(me, other, "a").as_deref(), Some("\"twelve\""));
    assert!(matches!(
        &net.take_events(me)[..],
        [Event::Update { version: 12, .. }, Event::PeerAlive { .. }]
    ));

    let second =
        forger.delta(&forger.part(other, delta(START_MS, 12, 14), &[("b", 14, "fourteen")]));
    for _ in 0..2 {
        net.inject(me, forger.addr(), &second);
    }
    assert_eq!(net.core(me).members().record(other).unwrap().progress.max_version, 14);
    assert_eq!(net.count(me, is_update), 1, "a repeated delta causes no event");
}

#[test]
fn overwritten_entry_is_not_sent() {
    let mut net = Net::new(5);
    let me = net.start(config());
    assert_eq!(
        (net.set(me, "a", &1), net.set(me, "b", "blah"), net.set(me, "a", "super")),
        (2, 3, 4)
    );
    assert_eq!(answer_to(&mut net, me, 3), [("a".to_owned(), 4, "\"super\"".to_owned())]);
}

#[test]
fn next_expiry_is_the_earliest_deadline() {
    let now = Instant::from_micros(5_000_000);
    let (sooner, later) = (now + ms(1000), now + ms(2000));
    let mut own = OwnMap::new(1);
    let value = |text: &str| Value::encode(text).unwrap();
    assert_eq!(own.map().next_deadline(), None);
    own.set(&Key::from("a"), value("x"), Some(sooner));
    assert_eq!(own.map().next_deadline(), Some(sooner));
    own.set(&Key::from("b"), value("y"), Some(later));
    assert_eq!(own.map().next_deadline(), Some(sooner));
    assert_eq!(own.expire_next(sooner - ms(1)), None);
    let expired = Change::Expire { key: "a".into(), value: value("x"), version: 2 };
    assert_eq!(own.expire_next(sooner), Some(expired));
    assert_eq!(own.expire_next(sooner), None);
    assert_eq!(own.map().next_deadline(), Some(later));
    assert!(own.expire_next(later).is_some());
    assert_eq!(own.map().next_deadline(), None);
}

#[test]
fn structures_arrive_whole_and_heartbeats_are_no_updates() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Point {
        x: u32,
    }
    let mut net = Net::new(11);
    let peers = net.cluster(2, config());
    net.set(peers[0], "point", &Point { x: 1 });
    net.settle();
    net.run_for(secs(60));
    assert_eq!(net.get(peers[1], peers[0], "point").as_deref(), Some(r#"{"x":1}"#));
    let map = net.core(peers[1]).map(peers[0]).unwrap();
    let value = map.get("point").unwrap().readable(net.local(peers[1])).unwrap();
    assert_eq!(value.decode::<Point>().unwrap(), Point { x: 1 });
    assert!(
        net.core(peers[1])
            .last_heartbeat(net.local(peers[1]), peers[0])
            .is_some_and(|age| age < secs(2))
    );
    assert_eq!((net.count(peers[1], is_update), map.len()), (1, 1));
}

#[test]
fn keys_set_at_the_start_reach_all_members() {
    let mut net = Net::new(12);
    let config = with!(Config {
        cluster: "ours".to_owned(),
        initial: vec![("initial".to_owned(), Value::encode(&true).unwrap())],
        ..config()
    });
    let peers = net.cluster(5, config);
    for (n, peer) in peers.iter().enumerate() {
        net.set(*peer, "early", &n);
    }
    net.settle();
    for (me, (n, owner)) in
        peers.iter().flat_map(|me| peers.iter().enumerate().map(move |owner| (me, owner)))
    {
        assert_eq!(net.get(*me, *owner, "early"), Some(n.to_string()));
        assert_eq!(net.get(*me, *owner, "initial").as_deref(), Some("true"));
    }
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
        let (info, stats) = (net.core(at).peer(net.local(at), of).unwrap(), net.core(at).stats());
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
    let me = net.core(nodes[0]).peer(net.local(nodes[0]), nodes[0]).unwrap();
    assert_eq!((me.bytes_sent, me.bytes_received), (0, 0));
}
