//! Attacks on encrypted connections with replayed, modified, truncated and delayed bytes. Only the
//! attacked connection is affected.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Instant;

use grapevine_cluster::Builder;
use grapevine_cluster::keyring::Keyring;
use grapevine_service::{ActError, Service, ServiceBuilder};
use serde_json::{Value, json};

use crate::common::{ms, secs, skip};
use crate::harness::{
    LONG, Relay, Way, alone, by, echo, finds, key, patient, refused, until, with_others,
    without_keys,
};

/// The length of the preamble and the first message of a handshake.
const HELLO: usize = 52;
/// The length of the second message.
const ANSWER: usize = 48;
/// The length of the handshake and the frame that completes it.
const BEGINNING: usize = HELLO + 19;

fn keyed() -> Builder {
    without_keys().keyring(Keyring::new(key(7)))
}

/// Returns a caller, and a provider that it reaches through a relay.
fn by_way_of(relay: &Relay, settings: ServiceBuilder) -> (Service, Service) {
    let caller = patient().gossip(keyed()).start().unwrap();
    let seed = caller.node().addr().to_string();
    let provider = settings
        .listen("127.0.0.1:0")
        .advertise(relay.addr())
        .gossip(keyed().seed(seed))
        .start()
        .unwrap();
    relay.lead_to(provider.local_addr().unwrap());
    (caller, provider)
}

/// Adds an action that counts its runs.
fn counting(provider: &Service, pattern: &str) -> Arc<AtomicUsize> {
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = runs.clone();
    let handler = move |_: Value| Ok(json!({"before": counted.fetch_add(1, Ordering::SeqCst)}));
    provider.add(pattern, handler).unwrap();
    runs
}

fn connect(addr: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(LONG)).unwrap();
    stream
}

/// Returns everything that arrives until the connection ends.
fn all(mut stream: &TcpStream) -> Vec<u8> {
    let (mut came, mut buffer) = (Vec::new(), [0; 4_096]);
    while let Ok(read @ 1..) = stream.read(&mut buffer) {
        came.extend_from_slice(&buffer[..read]);
    }
    came
}

#[test]
fn replayed_requests_are_not_run() {
    let _others = with_others();
    let relay = Relay::start();
    let (caller, provider) = by_way_of(&relay, Service::builder());
    let runs = counting(&provider, "a:1");
    finds(&caller, "a:1");
    for _ in 0..3 {
        caller.act::<Value>("a:1").unwrap();
    }
    let there = relay.recorded()[0][0].clone();
    let addr = provider.local_addr().unwrap();
    let requests = provider.stats().requests;
    // The first message alone is answered. Only its author has the private key that is needed to
    // continue.
    let first = connect(addr);
    { &first }.write_all(&there[..HELLO]).unwrap();
    let mut answer = [0; ANSWER];
    { &first }.read_exact(&mut answer).unwrap();
    assert_ne!(answer[..], relay.recorded()[0][1][..ANSWER], "no two answers are the same");
    // The whole recording.
    let whole = connect(addr);
    { &whole }.write_all(&there).unwrap();
    assert_eq!(all(&whole).len(), ANSWER);
    assert_eq!(refused(&provider.stats(), "unauthentic_frame"), 1);
    assert_eq!(runs.load(Ordering::SeqCst), 3);
    assert_eq!(provider.stats().requests, requests);
    caller.act::<Value>("a:1").unwrap();
}

/// Flips one bit in either direction.
#[test]
fn a_changed_byte_ends_its_connection() {
    let _others = with_others();
    // The direction, and the position of the byte: in the preamble, the handshake, the length of a
    // frame, or its encrypted content.
    let places = [
        (Way::There, 0, "plain_connection"),
        (Way::There, 2, "unknown_version"),
        (Way::There, 3, "unknown_key"),
        (Way::There, 7, "unauthentic_handshake"),
        (Way::There, 50, "unauthentic_handshake"),
        (Way::There, HELLO, "unauthentic_frame"),
        (Way::There, HELLO + 60, "unauthentic_frame"),
        (Way::Back, 3, "unauthentic_handshake"),
        (Way::Back, 47, "unauthentic_handshake"),
        (Way::Back, ANSWER, "unauthentic_frame"),
        (Way::Back, ANSWER + 40, "unauthentic_frame"),
    ];
    for (way, place, reason) in places {
        let flipped = Arc::new(AtomicUsize::new(0));
        let count = flipped.clone();
        let relay = Relay::changing(move |this, before, bytes| {
            if this == way && (before..before + bytes.len()).contains(&place) {
                // The highest bit makes the length of a frame invalid.
                bytes[place - before] ^= 0x80;
                count.fetch_add(1, Ordering::SeqCst);
            }
            true
        });
        let (caller, provider) = by_way_of(&relay, Service::builder());
        let runs = counting(&provider, "a:1");
        finds(&caller, "a:1");
        let error = caller.act::<Value>("a:1").unwrap_err();
        let is_handshake = place < if way == Way::There { HELLO } else { ANSWER };
        match &error {
            // The connection may have ended before the call was sent.
            _ if way == Way::There && (HELLO..BEGINNING).contains(&place) => {}
            ActError::Unreachable { .. } => assert!(is_handshake, "{way:?} {place}: {error}"),
            ActError::ConnectionLost { .. } => assert!(!is_handshake, "{way:?} {place}: {error}"),
            _ => panic!("{way:?} {place}: {error}"),
        }
        assert!(flipped.load(Ordering::SeqCst) > 0);
        let counts = if way == Way::There { &provider } else { &caller };
        until(reason, || refused(&counts.stats(), reason) > 0);
        assert_eq!(
            runs.load(Ordering::SeqCst),
            usize::from(way == Way::Back && place >= ANSWER),
            "{way:?} {place}"
        );
    }
}

/// A valid frame is followed by an invalid one: empty, too long or incomplete.
#[test]
fn bad_frames_end_their_connection() {
    let _others = with_others();
    let cases: [(&str, &[u8], bool); 5] = [
        ("none", &[0, 0], true),
        ("a tag alone", &[0, 16, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1], true),
        ("too long", &[0xff, 0xff], true),
        ("a part", &[0, 30, 1, 2, 3], false),
        ("half a length", &[0], false),
    ];
    for (name, frame, goes_on) in cases {
        let is_armed = Arc::new(AtomicBool::new(false));
        let once = is_armed.clone();
        let relay = Relay::changing(move |way, before, bytes| {
            let is_first = way == Way::There
                && before + bytes.len() > BEGINNING
                && once.swap(false, Ordering::SeqCst);
            if is_first {
                bytes.extend_from_slice(frame);
            }
            goes_on || !is_first
        });
        let (caller, provider) = by_way_of(&relay, Service::builder());
        let runs = counting(&provider, "a:1");
        finds(&caller, "a:1");
        // Another caller has a connection of its own.
        let other = patient().node(caller.node()).start().unwrap();
        echo(&provider, "b:1", "it");
        finds(&other, "b:1");
        assert_eq!(by(&other.act::<Value>("b:1").unwrap()), "it");
        is_armed.store(true, Ordering::SeqCst);
        // The call before the invalid frame is run. Its answer may come too late.
        let _ = caller.call("a:1").timeout(secs(20)).send::<Value>();
        until(name, || refused(&provider.stats(), "unauthentic_frame") == 1);
        until(name, || runs.load(Ordering::SeqCst) == 1);
        until("it is closed", || provider.stats().connections == 1);
        // A new connection works.
        until("calls go on", || caller.act::<Value>("a:1").is_ok());
        assert_eq!(by(&other.act::<Value>("b:1").unwrap()), "it");
        assert_eq!(other.stats().providers[0].unanswered, 0, "the other caller is not affected");
    }
}

/// The line timeout also applies to frames.
#[test]
fn incomplete_frames_time_out() {
    let _others = with_others();
    let once = AtomicUsize::new(0);
    let relay = Relay::changing(move |way, before, bytes| {
        if way == Way::There
            && before + bytes.len() > BEGINNING
            && once.fetch_add(1, Ordering::SeqCst) == 0
        {
            bytes.truncate(bytes.len() - 1);
        }
        true
    });
    let (caller, provider) = by_way_of(&relay, Service::builder().line_time(ms(200)));
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    let begun = Instant::now();
    let error = caller.call("a:1").timeout(LONG).send::<Value>().unwrap_err();
    assert!(matches!(error, ActError::ConnectionLost { .. }), "{error}");
    assert!(begun.elapsed() < secs(20), "{:?}", begun.elapsed());
    assert_eq!(refused(&provider.stats(), "line_too_slow"), 1);
}

/// A handshake times out after five seconds, whether it stalls halfway or trickles in.
#[test]
#[ignore = "slow"]
fn slow_handshakes_end() {
    let _others = with_others();
    let relay = Relay::start();
    let (caller, service) = by_way_of(&relay, Service::builder());
    echo(&service, "a:1", "it");
    finds(&caller, "a:1");
    caller.act::<Value>("a:1").unwrap();
    let recorded = relay.recorded()[0][0][..HELLO].to_vec();
    drop((caller, relay));
    let addr = service.local_addr().unwrap();
    let id = u8::from_str_radix(&key(7).id().to_string()[..2], 16).unwrap().max(1);
    let begun = Instant::now();
    let halves: [&[u8]; 4] = [b"", b"G", b"GV", &[b'G', b'V', 1, id, 1, 2, 3]];
    let streams = halves.map(|half| {
        let stream = connect(addr);
        { &stream }.write_all(half).unwrap();
        stream
    });
    // The recorded first message of another caller. It is answered, but the next one cannot be
    // forged.
    let repeating = connect(addr);
    { &repeating }.write_all(&recorded).unwrap();
    { &repeating }.read_exact(&mut [0; ANSWER]).unwrap();
    let trickling = connect(addr);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let hello = [b'G', b'V', 1, id].into_iter().chain([9; 48]);
            for byte in hello {
                if { &trickling }.write_all(&[byte]).is_err() {
                    break;
                }
                std::thread::sleep(ms(300));
            }
        });
        assert!(
            streams.iter().chain([&trickling, &repeating]).all(|stream| all(stream).is_empty())
        );
    });
    assert!((secs(4)..secs(30)).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    assert_eq!(refused(&service.stats(), "handshake_too_slow"), 6);
    until("all are closed", || service.stats().connections == 0);
    // Handshakes that the client abandons are counted too.
    let half = connect(addr);
    { &half }.write_all(b"GV").unwrap();
    half.shutdown(std::net::Shutdown::Write).unwrap();
    assert!(all(&half).is_empty());
    assert_eq!(refused(&service.stats(), "handshake_cut_off"), 1);
}

/// Unauthenticated connections are closed in favor of authenticated ones, even if they replay a
/// member's first message.
#[test]
fn incomplete_handshakes_do_not_block_members() {
    let _others = with_others();
    let relay = Relay::start();
    let (caller, provider) = by_way_of(&relay, Service::builder().connections(8));
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
    let recorded = relay.recorded()[0][0][..HELLO].to_vec();
    let addr = provider.local_addr().unwrap();
    let mut halves = Vec::new();
    for n in 0..40 {
        let stream = connect(addr);
        // An incomplete handshake or a recorded first message. These connections exceed the limit.
        if n % 20 < 10 {
            { &stream }.write_all(&b"GV\x01"[..n % 4]).unwrap();
        } else {
            { &stream }.write_all(&recorded).unwrap();
            { &stream }.read_exact(&mut [0; ANSWER]).unwrap();
        }
        halves.push(stream);
        if n % 20 == 19 {
            assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
        }
    }
    until("the limit is reached", || provider.stats().connections == 8);
    assert_eq!(relay.recorded().len(), 1, "the caller keeps its first connection");
    // A new caller can connect, too.
    let seed = provider.node().addr().to_string();
    let newcomer = patient().gossip(keyed().seed(seed)).start().unwrap();
    finds(&newcomer, "a:1");
    assert_eq!(by(&newcomer.act::<Value>("a:1").unwrap()), "it");
}

#[test]
fn silent_strangers_get_few_connections_and_members_still_get_in() {
    let _others = with_others();
    if skip::unless(skip::has_descriptors(), "many file descriptors") {
        return;
    }
    let relay = Relay::start();
    let (caller, provider) = by_way_of(&relay, Service::builder());
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    let addr = provider.local_addr().unwrap();
    let _strangers: Vec<TcpStream> = (0..200).map(|_| connect(addr)).collect();
    until("a member gets in", || caller.act::<Value>("a:1").is_ok());
    assert!(provider.stats().connections <= 129);
}

/// New connections replace idle ones, but not each other, because a handshake takes a moment.
#[test]
fn new_connections_have_time_for_a_handshake() {
    let _others = with_others();
    const CONNECTIONS: usize = 16;
    let provider = Service::builder()
        .listen("127.0.0.1:0")
        .connections(CONNECTIONS)
        .gossip(keyed())
        .start()
        .unwrap();
    echo(&provider, "a:1", "it");
    let addr = provider.local_addr().unwrap();
    let seed = provider.node().addr().to_string();
    // All callers share one node, but have their own connections.
    let node = keyed().seed(seed).start().unwrap();
    let member = |_| {
        let caller = patient().node(&node).start().unwrap();
        finds(&caller, "a:1");
        assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
        caller
    };
    let members: Vec<Service> = (0..CONNECTIONS).map(member).collect();
    until("all are connected", || provider.stats().connections == CONNECTIONS);
    let is_open = |mut stream: &TcpStream| {
        stream.set_read_timeout(Some(ms(50))).unwrap();
        !matches!(stream.read(&mut [0]), Ok(0))
    };
    // On a busy machine, the second connection may come too late for this test.
    let newcomers = (0..20).find_map(|_| {
        let begun = Instant::now();
        let newcomers = [connect(addr), connect(addr)];
        let are_open = newcomers.iter().all(is_open);
        (are_open || begun.elapsed() < ms(900)).then_some((newcomers, are_open))
    });
    let (newcomers, are_open) = newcomers.expect("two connections in a second");
    assert!(are_open, "one new connection replaced the other");
    // Further ones replace the first new connection, and not a member.
    let more = [connect(addr), connect(addr)];
    assert!(all(&newcomers[0]).is_empty());
    drop((more, newcomers));
    until("only members are left", || provider.stats().connections <= CONNECTIONS - 2);
    members.iter().for_each(|caller| assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it"));
}

#[test]
#[ignore = "slow"]
fn hundreds_of_members_can_connect_at_once() {
    const MEMBERS: usize = 300;
    let _alone = alone();
    if skip::unless(skip::has_descriptors(), "many file descriptors") {
        return;
    }
    let provider = Service::builder().listen("127.0.0.1:0").gossip(keyed()).start().unwrap();
    echo(&provider, "a:1", "it");
    let node = keyed().seed(provider.node().addr()).start().unwrap();
    let ready = Barrier::new(MEMBERS);
    std::thread::scope(|scope| {
        for _ in 0..MEMBERS {
            scope.spawn(|| {
                let caller = patient().node(&node).start().unwrap();
                finds(&caller, "a:1");
                ready.wait();
                caller.act::<Value>("a:1").unwrap();
            });
        }
    });
}
