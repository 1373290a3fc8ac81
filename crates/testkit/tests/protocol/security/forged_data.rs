//! Forged entries and records, malformed input, and datagrams from other clusters.

use std::net::SocketAddr;

use grapevine_cluster::internals::{
    Delta, Digest, Progress, Record, START_MS, Status, generation_hash,
};
use grapevine_cluster::{Config, Event, Limits, MemberState, PeerAddr, Refusal};
use grapevine_testkit::forge::{Forger, delta, entries_of, peer, raw, record, records, rumor_body};
use grapevine_testkit::keyed::is_keyed;
use grapevine_testkit::{Net, config, ms, secs, with};

const TWO_53: u64 = 1 << 53;

/// Three nodes that know each other; the second has set `mine`.
fn three() -> (Net, [PeerAddr; 3]) {
    let mut net = Net::new(40);
    let peers = net.cluster(3, config());
    net.set(peers[1], "mine", "true");
    net.settle();
    net.run_for(secs(10));
    (net, [peers[0], peers[1], peers[2]])
}

/// Checks that forged data does not last: after a few intervals, all copies match the map of the
/// second node.
fn heals(mut net: Net, [a, b, c]: [PeerAddr; 3], lie: &str) {
    net.run_for(secs(2));
    net.set(b, "after", lie);
    net.run_for(secs(15));
    assert!(net.agrees(), "{lie}: {}", net.disagreement().unwrap());
    for at in [a, b, c] {
        assert_eq!(net.get(at, b, "mine").as_deref(), Some("\"true\""), "{lie}");
        assert_eq!(net.get(at, b, "after"), Some(format!("\"{lie}\"")));
        assert_eq!(net.get(at, b, "forged"), None, "{lie}");
    }
}

fn own_keys(net: &Net, at: PeerAddr) -> Vec<(String, String)> {
    let map = net.core(at).map(at).unwrap();
    map.readable("", net.local(at))
        .map(|(key, _, value)| (key.to_string(), value.to_string()))
        .collect()
}

/// A slow member's copy of a message outlives the original, which leaves no tombstone.
#[test]
fn own_message_that_has_expired_is_not_taken_for_a_forgery() {
    let (mut net, [_, b, _]) = three();
    let forger = Forger::new();
    let generation = net.core(b).generation();
    let max_version = net.set(b, "mine", "newer");
    let entries = [("grapevine/message/0", max_version, "old")];
    let part = forger.part(b, delta(generation, 0, max_version), &entries);
    net.inject(b, forger.addr(), &forger.rumor_with(&[], &part));
    assert_eq!(net.core(b).stats().refused.get(Refusal::OwnState), 0);
}

#[test]
fn no_message_writes_the_receivers_own_keys() {
    let (mut net, peers) = three();
    let [_, b, _] = peers;
    let forger = Forger::new();
    let before = own_keys(&net, b);
    for later in [0, 1, 80_000_000] {
        for (from, version) in [(0, 3), (0, TWO_53), (2, u64::MAX), (0, u64::MAX)] {
            let generation = net.core(b).generation() + later;
            let part =
                forger.part(b, delta(generation, from, version), &[("mine", version, "forged")]);
            let claims = [record(b, generation, version)];
            for lie in [
                forger.rumor_with(&[], &part),
                forger.rumor_with(&claims, &part),
                forger.delta(&part),
            ] {
                net.inject(b, forger.addr(), &lie);
                assert_eq!(own_keys(&net, b), before);
            }
        }
    }
    assert!(net.core(b).stats().refused.get(Refusal::OwnState) >= 12);
    let events = net.events(b);
    assert!(
        !events.iter().any(|(_, event)| event.peer() == Some(b) && event.key() != Some("mine")),
        "{events:?}"
    );
    heals(net, peers, "written");
}

#[test]
fn forged_version_is_corrected_by_the_owner() {
    for version in [TWO_53, u64::MAX] {
        let (mut net, peers) = three();
        let [a, b, _] = peers;
        let forger = Forger::new();
        let generation = net.core(b).generation();
        let part = forger.part(b, delta(generation, 2, version), &[("forged", version, "x")]);
        net.inject(a, forger.addr(), &forger.rumor_with(&[], &part));
        assert_eq!(
            net.get(a, b, "forged").as_deref(),
            Some("\"x\""),
            "members believe each other at first"
        );
        heals(net, peers, "version");
    }
}

/// No member has the entries up to the forged maximum.
#[test]
fn forged_maximum_does_not_last() {
    for version in [TWO_53, u64::MAX] {
        let (mut net, peers) = three();
        let [a, b, _] = peers;
        let forger = Forger::new();
        let generation = net.core(b).generation();
        let endless = Delta { owner_version: version, ..delta(generation, 2, 2) };
        let part = forger.part(b, endless, &[]);
        net.inject(a, forger.addr(), &forger.rumor_with(&[record(b, generation, version)], &part));
        heals(net, peers, "maximum");
        // Without a record, the owner does not hear of it immediately.
        let (mut net, peers) = three();
        net.inject(peers[0], forger.addr(), &forger.rumor_with(&[], &part));
        heals(net, peers, "maximum of a delta");
    }
}

/// The copy waits for the whole map then. Neither the owner nor a seed watches the victim.
#[test]
#[ignore = "slow"]
fn forged_gc_version_does_not_last_in_a_large_cluster() {
    let mut net = Net::new(9);
    let nodes = net.cluster(40, config());
    nodes.iter().for_each(|node| {
        net.set(*node, "k", "v");
    });
    net.run_for(secs(10));
    let generation = net.core(nodes[20]).generation();
    let endless = Delta { gc_version: TWO_53, ..delta(generation, 0, 2) };
    let forger = Forger::new();
    for victim in &nodes[1..10] {
        let part = forger.part(nodes[20], endless, &[]);
        net.inject(*victim, forger.addr(), &forger.rumor_with(&[], &part));
    }
    net.set(nodes[20], "k", "new");
    net.run_for(secs(30));
    assert!(net.agrees(), "{}", net.disagreement().unwrap());
}

/// The forged version is the next one that the owner would use.
#[test]
fn forged_next_version_is_corrected_by_the_owner() {
    let too_long = "k".repeat(300);
    for entries in [&[][..], &[("forged", 3, "x")], &[(&*too_long, 3, "x")]] {
        for pause in [secs(0), secs(60)] {
            let (mut net, peers) = three();
            let [a, b, _] = peers;
            let forger = Forger::new();
            let generation = net.core(b).generation();
            let part = forger.part(b, delta(generation, 2, 3), entries);
            net.inject(a, forger.addr(), &forger.rumor_with(&[], &part));
            if pause.is_zero() {
                net.set(b, "at once", "x");
            }
            net.run_for(pause);
            heals(net, peers, "next");
        }
    }
}

/// A forged GC version begins a transfer that no member can complete.
#[test]
fn forged_gc_version_is_corrected_by_the_owner() {
    for gc_version in [10, TWO_53, u64::MAX] {
        let (mut net, peers) = three();
        let [a, b, _] = peers;
        let forger = Forger::new();
        let generation = net.core(b).generation();
        let below = Delta { gc_version, ..delta(generation, 0, 2) };
        let claim = Record {
            progress: Progress { generation, max_version: 2, gc_version },
            ..record(b, generation, 2)
        };
        net.inject(a, forger.addr(), &forger.rumor_with(&[claim], &forger.part(b, below, &[])));
        heals(net, peers, &format!("gc_version {gc_version}"));
    }
}

/// Clocks may be years off, so only generations that are far beyond that are refused.
#[test]
fn forged_generation_is_corrected_or_refused() {
    let century = 100 * 365 * 86_400_000;
    for ahead in [1, 3_600_000, century, TWO_53 / 4, TWO_53, u64::MAX - START_MS - 2_000] {
        let (mut net, peers) = three();
        let [a, b, _] = peers;
        let forger = Forger::new();
        let generation = net.core(b).generation() + ahead;
        let part = forger.part(b, delta(generation, 0, 9), &[("forged", 9, "x")]);
        net.inject(a, forger.addr(), &forger.rumor_with(&[record(b, generation, 9)], &part));
        let refused = net.core(a).stats().refused.get(Refusal::FarFuture);
        assert_eq!(refused > 0, ahead >= TWO_53, "{ahead} ms ahead");
        heals(net, peers, "generation");
    }
}

#[test]
fn newcomer_can_join_after_a_generation_was_pushed_as_far_as_it_goes() {
    for receiver in 0..2 {
        let (mut net, peers) = three();
        let b = peers[1];
        for bits in (10..60).rev() {
            let claim = record(b, net.core(b).generation() + (1 << bits), 9);
            net.inject(peers[receiver], Forger::new().addr(), &Forger::new().rumor(&[claim]));
            net.run_for(secs(2));
        }
        net.run_for(secs(40));
        let seeds = vec![b.to_string()];
        net.start_at(peer("10.0.1.2:9000"), with!(Config { seeds, ..config() }), 0);
        heals(net, peers, "generations");
    }
}

#[test]
fn false_report_of_a_failure_is_refuted_within_an_interval() {
    for state in [MemberState::Failed, MemberState::Left, MemberState::Forgotten] {
        for incarnation in [0, 1, 1_000, Status::MAX_INCARNATION] {
            let (mut net, peers) = three();
            let [a, b, _] = peers;
            let forger = Forger::new();
            for _ in 0..5 {
                let own = net.core(b).members().own_record();
                let status = Status::new(own.status.incarnation().max(incarnation), state);
                net.inject(a, forger.addr(), &forger.rumor(&[Record { status, ..own }]));
                let is_back = |net: &Net| {
                    peers.iter().all(|at| *at == b || net.state(*at, b) == Some(MemberState::Alive))
                };
                let took = net.run_until(secs(10), is_back).expect("it is alive again");
                assert!(took < secs(1), "{state} at {incarnation}: {took:?}");
                net.run_for(secs(2));
            }
            heals(net, peers, "state");
        }
    }
}

/// The node does not take a new generation for each forged one. It reports an address conflict.
#[test]
fn repeated_false_claims_are_reported() {
    let (mut net, peers) = three();
    let [a, b, _] = peers;
    let forger = Forger::new();
    let mut generations = vec![net.core(b).generation()];
    for _ in 0..240 {
        let generation = net.core(b).generation();
        net.inject(a, forger.addr(), &forger.rumor(&[record(b, generation + 10, 2)]));
        net.run_for(ms(500));
        generations.push(net.core(b).generation());
    }
    generations.dedup();
    assert!(
        (10..=65).contains(&generations.len()),
        "{} generations in two minutes",
        generations.len()
    );
    let conflicts = net.count(b, |event| matches!(event, Event::AddressConflict { .. }));
    assert!((1..=3).contains(&conflicts), "{conflicts} in two minutes");
    net.run_for(secs(30));
    heals(net, peers, "conflict");
}

#[test]
fn malformed_and_forged_datagrams_change_nothing() {
    let (mut net, peers) = three();
    let [a, b, _] = peers;
    let forger = Forger::new();
    let (sender, generation) = (&[10, 9, 9, 9, 0, 9][..], net.core(b).generation());
    let named = |name: &[u8]| {
        let mut bytes = vec![0x99];
        rmp::encode::write_bin(&mut bytes, name).unwrap();
        bytes.extend_from_slice(&[0, 0, 0, 1, 1, 1, 0, 0]);
        raw(sender, 4, &rumor_body(&bytes, &[]))
    };
    let head = |name: &[u8], entries: &[u8]| {
        let mut bytes = vec![0x94];
        rmp::encode::write_bin(&mut bytes, name).unwrap();
        rmp::encode::write_sint(&mut bytes, (generation - START_MS) as i64).unwrap();
        bytes.push(0);
        rmp::encode::write_bin(&mut bytes, entries).unwrap();
        raw(sender, 4, &rumor_body(&[], &bytes))
    };
    let own = |entry: &[u8]| head(&[10, 0, 0, 1, 0x23, 0x28], entry);
    let mapped: Vec<u8> = [vec![0; 10], vec![0xff, 0xff, 10, 0, 0, 1, 0x23, 0x28]].concat();
    let unknown = forger.part(peer("10.1.1.1:1"), delta(generation, 0, 9), &[("a", 9, "x")]);
    let (first, second) = (record(a, generation, 1), record(b, generation, 1));
    let old_request = b"{\"type\":\"request\",\"digest\":{\"127.0.0.1:99999\":0}}\n".to_vec();
    let no_protocol = [
        ("nothing", b"".to_vec()),
        ("null", b"null\n".to_vec()),
        ("an object", b"{}\n".to_vec()),
        ("a request of a replaced system", old_request),
        ("the first two bytes alone", b"GV".to_vec()),
    ];
    let bad_addresses = [
        ("port 0 in a record", named(&[10, 1, 1, 1, 0, 0])),
        ("0.0.0.0 in a record", named(&[0, 0, 0, 0, 0, 9])),
        ("multicast in a record", named(&[224, 0, 0, 1, 0, 9])),
    ];
    let own_value = [0x92, 0xa1, b'k', 0xc6, 0xff, 0xff, 0xff, 0xff];
    let malformed = [
        ("nil for a message", raw(sender, 4, &[0xc0])),
        ("no message", raw(sender, 4, &[])),
        ("port 99999 in a record", named(&[10, 1, 1, 1, 0x01, 0x86, 0x9f])),
        ("the name __proto__ in a record", named(b"__proto__")),
        ("the name constructor in a record", named(b"constructor")),
        ("the name __proto__ in a delta", head(b"__proto__", &[])),
        ("the empty name as sender", raw(b"", 4, &rumor_body(&[], &[]))),
        ("the receiver's IPv4-mapped address as sender", raw(&mapped, 4, &rumor_body(&[], &[]))),
        ("the receiver's IPv4-mapped address in a delta", head(&mapped, &[])),
        ("a key that is not text", own(&[0x92, 0xa1, 0xff, 0xc0])),
        ("a version that does not grow", own(&[0x93, 0xa1, b'k', 0xc0, 0])),
        ("a version that is text", own(&[0x93, 0xa1, b'k', 0xc0, 0xa1, b'1'])),
        ("a key of four gigabytes", own(&[0x92, 0xdb, 0xff, 0xff, 0xff, 0xff])),
        ("a value of four gigabytes", own(&own_value)),
        ("an array for a rumor", raw(sender, 4, &[0xdd, 0xff, 0xff, 0xff, 0xff])),
        ("an entry of four billion fields", own(&[0xdd, 0xff, 0xff, 0xff, 0xff, 0xa0, 0xc0])),
        ("two members in the wrong order", forger.compare(1, &[second, first])),
        ("the same member twice", forger.compare(2, &[first, first])),
    ];
    let as_sender = raw(&mapped[12..], 4, &rumor_body(&[], &[]));
    let others = [
        ("an unknown kind", raw(sender, 99, &[]), Some(Refusal::UnknownKind)),
        ("the receiver's address as sender", as_sender, Some(Refusal::OwnMessage)),
        ("an unknown peer in a delta", forger.rumor_with(&[], &unknown), None),
        ("the receiver's map", own(&[0x92, 0xa1, b'k', 0xc0]), Some(Refusal::OwnState)),
    ];
    let refused_as = |reason| move |(name, line)| (name, line, Some(reason));
    let lines = no_protocol.into_iter().map(refused_as(Refusal::UnknownProtocol));
    let lines = lines.chain(bad_addresses.into_iter().map(refused_as(Refusal::BadAddress)));
    let lines = lines.chain(malformed.into_iter().map(refused_as(Refusal::Malformed)));
    let lines = lines.chain(others);
    let before = (own_keys(&net, b), net.core(b).members().own().progress());
    for (name, line, reason) in lines {
        let refused = |net: &Net| reason.map(|reason| net.core(b).stats().refused.get(reason));
        let count = refused(&net);
        net.inject(b, forger.addr(), &line);
        assert_eq!(refused(&net), count.map(|count| count + 1), "{name}");
        assert_eq!((own_keys(&net, b), net.core(b).members().own().progress()), before, "{name}");
        assert_eq!(net.core(b).peers().count(), 2, "{name} adds no peer");
    }
    heals(net, peers, "lines");
}

/// A report is passed on to the member that it is about, whose address may be a victim's. There are
/// 32 questions in a round, and a neighbor that does not ack gets four rumors.
#[test]
fn many_reports_in_one_datagram_cause_few_datagrams() {
    let forger = Forger::new();
    for (victims, most) in [(1, 1 + 4), (100, 32 + 4 * 4)] {
        let reports = (0..100).flat_map(|n| {
            let victim = peer(&format!("10.1.1.{}:80", 1 + n % victims));
            [MemberState::Alive, MemberState::Failed].map(|state| Record {
                status: Status::new(0, state),
                ..record(victim, START_MS + n, 1)
            })
        });
        let (mut net, [_, b, _]) = three();
        net.tap();
        net.inject(b, forger.addr(), &forger.rumor(&reports.collect::<Vec<_>>()));
        net.run_for(ms(150));
        let passed_on = net.tapped().into_iter().filter(|(from, to, bytes)| {
            *from == b && matches!(records(bytes)[..], [record] if record.peer.socket_addr() == *to)
        });
        let count = passed_on.count();
        assert!((1..=most).contains(&count), "{count} for {victims}");
    }
}

#[test]
fn no_message_of_another_cluster_is_used() {
    let (mut net, peers) = three();
    let [a, b, c] = peers;
    let forger = Forger { cluster: "grapevines", ..Forger::new() };
    let stranger = record(peer("10.1.1.1:80"), START_MS, 1);
    let (generation, own) = (net.core(a).generation(), net.core(b).members().own_record());
    let part = forger.part(a, delta(generation, 0, TWO_53), &[("forged", 2, "x")]);
    let digest = Digest { owner: b, progress: Progress::default(), until: 0 };
    let messages = [
        forger.rumor_with(
            &[stranger, Record { status: Status::new(5, MemberState::Failed), ..own }],
            &part,
        ),
        forger.compare(1, &[stranger]),
        forger.heartbeat(5),
        forger.digest(2, 64, &[digest]),
    ];
    let before = (net.core(b).members().own().progress(), net.events(b).len());
    for (n, message) in messages.iter().enumerate() {
        for (_, answer) in net.inject(b, forger.addr(), message) {
            assert!(
                entries_of(&answer, b).is_empty() && records(&answer).is_empty(),
                "the answer contains no data"
            );
        }
        let reason = if is_keyed() { Refusal::AuthenticationFailed } else { Refusal::WrongCluster };
        assert_eq!(net.core(b).stats().refused.get(reason), n as u64 + 1);
    }
    assert_eq!(net.core(b).members().own().progress(), before.0);
    match &net.events(b)[before.1..] {
        [] => assert!(is_keyed()),
        events => assert!(
            matches!(events, [(_, Event::WrongCluster { cluster, .. })] if cluster == "grapevines")
        ),
    }
    assert_eq!(net.state(b, stranger.peer), None);
    heals(net, [a, b, c], "stray");
}

/// The second cluster has members of the first one among its seeds.
#[test]
fn two_clusters_with_different_names_never_merge() {
    let mut net = Net::new(41);
    let ours = net.cluster(3, config());
    let other = with!(Config { cluster: "other".to_owned(), ..config() });
    let first = net.join(other.clone(), &[ours[1]]);
    let theirs: Vec<PeerAddr> =
        (0..3).map(|n| net.join(other.clone(), &[first, ours[n]])).chain([first]).collect();
    net.run_for(secs(600));
    for (mine, foreign) in [(&ours, &theirs), (&theirs, &ours)] {
        for at in mine {
            assert_eq!(net.listed(*at, MemberState::Alive).len(), mine.len() - 1);
            assert!(foreign.iter().all(|peer| net.state(*at, *peer).is_none()));
            let warnings = net.count(*at, |event| matches!(event, Event::WrongCluster { .. }));
            assert!(warnings <= 11, "{warnings} warnings in ten minutes");
        }
    }
    let warned = |peers: &[PeerAddr]| {
        peers
            .iter()
            .filter(|at| net.count(**at, |event| matches!(event, Event::WrongCluster { .. })) > 0)
            .count()
    };
    if !is_keyed() {
        assert!(warned(&ours) >= 1 && warned(&theirs) >= 3, "both sides notice")
    } else {
        assert_eq!((warned(&ours), warned(&theirs)), (0, 0), "strangers learn nothing")
    }
}

#[test]
fn no_crafted_delta_panics() {
    let versions = [0, 1, 2, 3, 4, TWO_53, u64::MAX - 1, u64::MAX];
    let (mut net, peers) = three();
    let [a, b, c] = peers;
    let forger = Forger::new();
    let generation = net.core(b).generation();
    for from in versions {
        for to in versions.into_iter().filter(|to| *to >= from) {
            for (gc_version, owner_version) in versions
                .into_iter()
                .flat_map(|gc_version| [(gc_version, to), (gc_version, u64::MAX)])
            {
                let head =
                    Delta { generation, from, to, gc_version, owner_version, ..Delta::default() };
                for entries in [&[][..], &[("forged", to.max(from.saturating_add(1)), "x")]] {
                    // No entry can have a version above `u64::MAX`.
                    if from < u64::MAX || entries.is_empty() {
                        net.inject(
                            a,
                            forger.addr(),
                            &forger.rumor_with(&[], &forger.part(b, head, entries)),
                        );
                    }
                }
            }
        }
    }
    net.run_for(secs(5));
    assert!(net.running().contains(&a) && net.state(c, a) == Some(MemberState::Alive));
}

#[test]
fn invented_members_are_bounded_and_make_room() {
    let mut net = Net::new(42);
    let limits = with!(Limits { peers: 50, ..Default::default() });
    let peers = net.cluster(3, with!(Config { limits, ..config() }));
    net.settle();
    let forger = Forger::new();
    let name = |n: u32| PeerAddr::from(SocketAddr::from(([172, 16, (n >> 8) as u8, n as u8], 1)));
    let large = forger.rumor(&(0..1_500).map(|n| record(name(n), START_MS, 1)).collect::<Vec<_>>());
    net.inject(peers[0], forger.addr(), &large);
    assert!(net.core(peers[0]).members().len() <= 50);
    for lie in 0..100 {
        let invented: Vec<Record> =
            (0..40).map(|n| record(name(lie * 40 + n), START_MS, 1)).collect();
        net.inject(peers[0], forger.addr(), &forger.rumor(&invented));
        assert!(net.core(peers[0]).members().len() <= 50);
    }
    net.run_for(secs(15));
    for at in &peers {
        assert_eq!(
            net.listed(*at, MemberState::Alive).len(),
            2,
            "the others were probed, and did not answer"
        );
        assert!(net.core(*at).members().len() <= 50);
    }
    let newcomer = net.join(config(), &[peers[0]]);
    let seen = |net: &Net| net.state(peers[0], newcomer) == Some(MemberState::Alive);
    assert!(net.run_until(secs(5), seen).is_some(), "there is room for a real one");
}

/// A request goes to the source address of a rumor. If that is forged, the victim receives at most
/// three times the bytes that the attacker sent.
#[test]
fn forged_source_address_does_not_amplify_traffic() {
    let mut net = Net::new(3);
    let nodes = net.cluster(3, config());
    net.run_for(secs(10));
    let victim: SocketAddr = "203.0.113.5:53".parse().unwrap();
    let receiver = generation_hash(nodes[1], net.core(nodes[1]).generation());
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

#[test]
fn short_datagrams_do_not_draw_long_replies() {
    let mut net = Net::new(3);
    let cluster = "c".repeat(64);
    let nodes = net.cluster(2, with!(Config { cluster, ..Config::default() }));
    net.run_for(secs(5));
    let victim: SocketAddr = "203.0.113.5:53".parse().unwrap();
    // The retry would name the cluster.
    let stranger = Forger { cluster: "", generation: 1, ..Forger::new() };
    let datagram = stranger.heartbeat(1);
    net.tap();
    net.hand_as_it_is(nodes[0], victim, &datagram);
    assert!(net.tapped().iter().all(|(_, to, _)| *to != victim));

    // A real node is still told that it has the wrong cluster.
    let datagram = Forger { cluster: "c", ..Forger::new() }.compare(u32::MAX, &[]);
    net.tap();
    net.hand_as_it_is(nodes[0], victim, &datagram);
    assert!(net.tapped().iter().any(|(_, to, _)| *to == victim));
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
        (net.core(owner).generation(), net.core(owner).members().own().progress().max_version);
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
    assert_eq!(net.core(nodes[0]).stats().refused.get(Refusal::Malformed), 2);
    assert_eq!((net.take_events(nodes[0]), net.get(nodes[0], owner, "k")), (vec![], None));
}

/// The replay window recognizes repeated requests by their ids. An attacker may use higher ids in
/// the name of a member. The real requests of that member must not look like replays then.
#[test]
#[ignore = "slow"]
fn forged_request_ids_do_not_block_real_requests() {
    let mut net = Net::new(61);
    let nodes = net.cluster(4, config());
    net.run_for(secs(5));
    let victim = nodes[3];
    let generation = net.core(victim).generation();
    for at in &nodes[..3] {
        let receiver = generation_hash(*at, net.core(*at).generation());
        let forger = Forger { receiver, sender: victim, generation, ..Forger::new() };
        for id in (0..40).map(|n| n << 27) {
            for from in [victim.socket_addr(), "10.9.9.9:9".parse().unwrap()] {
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
