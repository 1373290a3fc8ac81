//! Datagrams from outside the cluster, received by real nodes.

use std::net::UdpSocket;

use grapevine_cluster::internals::{Delta, DeltaMessage, Header, Message, generation_hash};
use grapevine_cluster::{Builder, Event, EventFilter, MemberFilter, Node, Refusal};
use grapevine_testkit::forge::{Forger, digests, peer, record, whole};
use grapevine_testkit::keyed::{config, is_keyed, opened, sealed};
use grapevine_testkit::nodes::live_peers;
use grapevine_testkit::{LONG, ms, until};

fn quick() -> Builder {
    Builder::from(config()).interval(ms(100))
}

#[test]
fn junk_is_counted_by_reason_and_changes_nothing() {
    let node = quick().initial("mine", 1).start().unwrap();
    let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
    let send = |bytes: &[u8]| {
        stranger.send_to(bytes, node.local_addr()).unwrap();
    };
    let mut damaged = Forger::new().rumor(&[record(peer("127.0.0.1:1"), 1, 1)]);
    *damaged.last_mut().unwrap() ^= 1;
    let mut newer = Forger::new().rumor(&[]);
    newer[2] = 9;
    let foreign = Forger { cluster: "another", ..Forger::new() };
    send(b"hello\n");
    send(&[b'G'; 1_401]);
    send(&vec![0; 65_507]);
    send(&damaged);
    send(&newer);
    send(&grapevine_testkit::forge::raw(&[127, 0, 0, 1, 0, 1], 77, &[]));
    send(&grapevine_testkit::forge::raw(&[127, 0, 0, 1, 0, 1], 1, &[0xc1]));
    send(&foreign.rumor(&[]));
    let expected = if is_keyed() {
        [(Refusal::UnknownProtocol, 3), (Refusal::UnknownVersion, 1), (Refusal::Unencrypted, 4)]
            .to_vec()
    } else {
        [
            (Refusal::UnknownProtocol, 3),
            (Refusal::Checksum, 1),
            (Refusal::UnknownVersion, 1),
            (Refusal::UnknownKind, 1),
            (Refusal::Malformed, 1),
            (Refusal::WrongCluster, 1),
        ]
        .to_vec()
    };
    for (reason, count) in expected {
        until(reason.as_str(), || node.stats().refused.get(reason) == count);
    }
    assert_eq!(node.stats().refused.total(), 8);
    assert_eq!(
        (node.members(MemberFilter::all().without_self()).len(), node.entries(node.addr()).len()),
        (0, 1)
    );
    node.ensure_running().unwrap();
}

/// A node sends itself an empty datagram to wake its receiver thread. From any other sender, it is
/// junk.
#[test]
fn empty_datagrams_of_strangers_are_counted() {
    let node = quick().start().unwrap();
    let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..3 {
        stranger.send_to(&[], node.local_addr()).unwrap();
    }
    stranger.send_to(b"GV\x09 of another version", node.local_addr()).unwrap();
    // Loopback keeps the order of datagrams. Once the last one is counted, all have been read.
    until("the last one is counted", || node.stats().refused.get(Refusal::UnknownVersion) == 1);
    assert_eq!(node.stats().refused.get(Refusal::UnknownProtocol), 3);
}

#[test]
fn clusters_with_different_names_stay_apart_and_report_it_once() {
    let (ours, told_us) =
        quick().cluster("ours").start_with(|node| Ok(node.subscribe(EventFilter::all()))).unwrap();
    let (theirs, told_them) = quick()
        .cluster("theirs")
        .seed(ours.addr())
        .start_with(|node| Ok(node.subscribe(EventFilter::all())))
        .unwrap();
    assert_eq!(told_us.recv(), Some(Event::Ready));
    if is_keyed() {
        // With keys there is neither a reply nor an event.
        until("they meet ten times", || {
            ours.stats().refused.get(Refusal::AuthenticationFailed) >= 10
        });
        assert_eq!(
            (theirs.stats().datagrams_received, told_us.try_recv().ok(), told_them.try_recv().ok()),
            (0, None, None)
        );
        return;
    }
    let met = |node: &Node, times| node.stats().refused.get(Refusal::WrongCluster) >= times;
    until("they meet ten times", || met(&ours, 10) && met(&theirs, 1));
    for (events, addr, name) in
        [(told_us, theirs.local_addr(), "theirs"), (told_them, ours.local_addr(), "ours")]
    {
        let received: Vec<Event> = std::iter::from_fn(|| events.try_recv().ok()).collect();
        let [Event::WrongCluster { addr: sender, cluster, .. }] = &received[..] else {
            panic!("both notice, once a minute: {received:?}");
        };
        assert_eq!((*sender, cluster.as_str()), (addr, name));
    }
    assert_eq!(
        (
            ours.members(MemberFilter::all().without_self()).len(),
            theirs.members(MemberFilter::all().without_self()).len()
        ),
        (0, 0)
    );
}

#[test]
fn entries_of_a_restarted_peer_are_stale_until_its_map_arrives() {
    let node = quick().start().unwrap();
    let receiver = generation_hash(node.addr(), node.generation());
    let sender = peer("127.0.0.1:9");
    let (forger, stranger) =
        (Forger { receiver, sender, ..Forger::new() }, UdpSocket::bind("127.0.0.1:0").unwrap());
    let send = |datagram: Vec<u8>| {
        stranger.send_to(&sealed(&datagram), node.local_addr()).unwrap();
    };
    // Claims that this run has entries, and waits until the node requests them.
    stranger.set_read_timeout(Some(LONG)).unwrap();
    let draw_request_id = |forger: &Forger<'_>| {
        let rumor =
            |echo| Forger { echo, ..*forger }.rumor(&[record(forger.sender, forger.generation, 2)]);
        send(rumor(None));
        let mut buffer = [0; 1_500];
        loop {
            let len = stranger.recv(&mut buffer).expect("the node requests them");
            let answer = opened(&buffer[..len], "grapevine");
            if let Some((id, _)) = digests(&answer) {
                return id;
            }
            // The node validates the address first.
            if let Ok((Header { token: Some(token), .. }, Message::Retry(_))) =
                Message::decode(&answer)
            {
                send(rumor(Some(token)));
            }
        }
    };
    let answer = |forger: &Forger<'_>, request_id: u32, value: &str| {
        let of_run = Delta {
            generation: forger.generation,
            from: 0,
            to: 2,
            owner_version: 2,
            gc_version: 0,
            ..Delta::default()
        };
        let deltas = forger.part(forger.sender, of_run, &[("k", 2, value)]);
        send(forger.encode(&Message::Delta(DeltaMessage {
            fragment: whole(request_id),
            deltas: &deltas,
            referral: None,
        })));
    };
    let entry = || node.entry(forger.sender, "k");

    answer(&forger, draw_request_id(&forger), "old");
    assert!(
        node.wait_until(LONG, |_| entry().is_some_and(|entry| !entry.stale && entry.version == 2))
    );

    let later = Forger { generation: forger.generation + 1, ..forger };
    let wanted = draw_request_id(&later);
    assert!(
        node.wait_until(LONG, |_| entry().is_some_and(|entry| entry.stale && entry.version == 0))
    );
    assert_eq!(entry().unwrap().value.to_string(), "\"old\"");
    // The peer stays alive with its old entries until its new map has arrived.
    assert_eq!(live_peers(&node), [sender]);
    assert_eq!(node.find(""), [entry().unwrap()]);

    answer(&later, wanted, "new");
    assert!(
        node.wait_until(LONG, |_| entry().is_some_and(|entry| !entry.stale && entry.version == 2))
    );
    assert_eq!(entry().unwrap().value.to_string(), "\"new\"");
}
