//! Advertised addresses without a service, providers with invalid answers, and malformed
//! advertisements.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use grapevine_cluster::transport::{Transport, UdpTransport};
use grapevine_cluster::{Builder, Config, Limits};
use grapevine_service::{ActError, Service, ServiceEvent};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use siphasher::sip::SipHasher13;
use socket2::SockRef;

use crate::common::{ms, secs, skip};
use crate::harness::{
    Fake, LONG, by, echo, finds, first, is_keyed, join, refused, refusing, server, until,
    with_others,
};

#[test]
fn an_advertised_address_that_is_no_service_is_passed_over() {
    // With encryption, these addresses cause different errors, which `keyed.rs` tests.
    if skip::unless(!is_keyed(), "a cluster without keys") {
        return;
    }
    let _others = with_others();
    let caller = first(Service::builder());
    let ((_socket, gone), silent) = (refusing(), Fake::start(|_| true));
    let junk = Fake::start(|line| line.send_bytes(b"HTTP/1.1 400 Bad Request\r\n\r\n"));
    for addr in [&gone, &silent.addr(), &junk.addr()] {
        let provider = join(&caller, server().advertise(addr.as_str()));
        echo(&provider, "a:1", "never");
        finds(&caller, "a:1");
        assert_eq!(caller.services()[0].addr, *addr);
        let timeout = if *addr == silent.addr() { ms(200) } else { LONG };
        let error = caller.call("a:1").timeout(timeout).send::<Value>().unwrap_err();
        match &error {
            ActError::Unreachable { problems, .. } => {
                assert_eq!((&problems[0].0, addr), (&gone, &gone))
            }
            ActError::TimedOut { .. } => assert_eq!(*addr, silent.addr()),
            ActError::ConnectionLost { problem, .. } => {
                assert!(problem.contains("invalid answer"), "{problem}");
                assert_eq!(*addr, junk.addr());
            }
            other => panic!("{other}"),
        }
        // A working provider takes over.
        let good = join(&caller, server());
        echo(&good, "a:1", "good");
        until("both are found", || caller.services().len() == 2);
        let moved = || caller.call("a:1").idempotent().timeout(ms(500)).send::<Value>();
        until("calls move", || moved().is_ok_and(|result| by(&result) == "good"));
        provider.close();
        good.close();
        until("both are gone", || caller.services().is_empty());
    }
    assert!(refused(&caller.stats(), "invalid_response") > 0);
}

#[test]
fn every_answer_is_a_result_or_an_error_of_its_call() {
    let _others = with_others();
    let caller = first(Service::builder().timeout(secs(30)));
    // The message contains the answer. `ID` stands for the ID of the request.
    let fake = Fake::start(|line| {
        let id = line.request["id"].to_string();
        let answer = line.request["act"]["answer"].as_str().unwrap().replace("ID", &id);
        line.send_bytes(format!("{answer}\n").as_bytes())
    });
    caller.client(&fake.addr(), "a:1").unwrap();
    let act = |answer: &str| caller.act::<Value>(json!({"a": 1, "answer": answer}));
    assert_eq!(act(r#"{"kind":"res","id":ID,"res":{"n":1},"extra":[{}]}"#), Ok(json!({"n": 1})));
    assert_eq!(act(r#" {"id":ID,"kind":"res"} "#), Ok(json!(null)));
    assert_eq!(act(r#"{"id":ID,"kind":"res","error":null,"res":[1]}"#), Ok(json!([1])));
    // Seneca 0.9 sends both for a result that is not an object.
    assert!(matches!(
        act(r#"{"id":ID,"kind":"res","error":{"code":"x"},"res":5}"#),
        Err(ActError::Failed(_))
    ));
    for (error, code) in [
        (r#"{"message":"m","code":"act_not_found"}"#, "act_not_found"),
        (r#"{"message":"m","code":"result_not_objarr"}"#, "result_not_objarr"),
        (r#"{"message":"m","code":"own"}"#, "own"),
        (r#"{"message":"m","code":"act_execute","orig":{"code":"own"}}"#, "own"),
        (
            r#"{"message":"m","code":"act_execute","orig":{"code":"action-error","orig":{"code":"own"}}}"#,
            "own",
        ),
        (r#"{"message":"m","code":"act_execute","details":{"orig$":{"code":"own"}}}"#, "own"),
        (r#"{"message":5,"code":[],"orig":7,"details":"x"}"#, "act_execute"),
        (r#""a text""#, "act_execute"),
        ("17", "act_execute"),
        ("{}", "act_execute"),
        ("[]", "act_execute"),
    ] {
        let answered = act(&format!(r#"{{"id":ID,"kind":"res","error":{error}}}"#));
        assert_eq!(answered.unwrap_err().code(), code, "{error}");
    }
    assert_eq!(fake.connections(), 1, "no answer closes the connection");
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    let result = act(&format!(r#"{{"id":ID,"kind":"res","res":{deep}}}"#));
    assert!(matches!(result, Err(ActError::InvalidResult { .. })), "{result:?}");
    // Answers without a pending call do not close it either.
    assert_eq!(
        act("{\"id\":\"other/1\",\"kind\":\"res\"}\n{\"id\":ID,\"kind\":\"res\"}\n\
             {\"id\":ID,\"kind\":\"res\"}"),
        Ok(json!(null))
    );
    until("they are counted", || refused(&caller.stats(), "late_response") == 2);
    assert_eq!(fake.connections(), 1);
    for junk in [
        "",
        " ",
        "junk",
        "null",
        "5",
        "[]",
        "{}",
        r#"["x","res",{},null]"#,
        r#"{"id":ID,"kind":"act","act":{}}"#,
        r#"{"id":7,"kind":"res"}"#,
    ] {
        let lost = caller
            .call(json!({"a": 1, "answer": junk}))
            .timeout(ms(if junk.is_empty() { 50 } else { 20_000 }))
            .send::<Value>();
        match lost {
            Err(ActError::TimedOut { .. }) => assert_eq!(junk, "", "an empty line is ignored"),
            Err(ActError::ConnectionLost { problem, .. }) => {
                assert!(problem.contains("invalid answer"), "{junk}: {problem}");
            }
            other => panic!("{junk}: {other:?}"),
        }
    }
}

/// The provider reports an error without an ID. It can still answer earlier calls, but receives no
/// new ones on this connection.
#[test]
fn an_error_without_an_id_does_not_fail_earlier_calls() {
    let _others = with_others();
    let caller = first(Service::builder().timeout(LONG));
    let taken = Mutex::new(None);
    let fake = Fake::start(move |line| {
        let Some(id) = taken.lock().replace(line.request["id"].clone()) else { return true };
        line.send(&json!({"kind": "res", "error": {"message": "it says why"}}));
        line.send(&json!({"id": id, "kind": "res", "res": {"by": "the first"}}));
        false
    });
    caller.client(&fake.addr(), "a:1").unwrap();
    std::thread::scope(|scope| {
        let taken = scope.spawn(|| caller.act::<Value>("a:1"));
        until("it was taken", || fake.requests().len() == 1);
        let refused = caller.act::<Value>("a:1,b:2").unwrap_err();
        assert!(
            matches!(&refused, ActError::ConnectionLost { problem, .. }
                if problem.contains("says why")),
            "{refused}"
        );
        assert_eq!(by(&taken.join().unwrap().unwrap()), "the first");
    });
    assert_eq!(refused(&caller.stats(), "refused_by_provider"), 1);
}

/// An answer that exceeds the caller's limit fails its call, and an unterminated answer closes the
/// connection.
#[test]
fn an_answer_that_is_too_long_or_too_slow_is_not_waited_for() {
    let _others = with_others();
    let caller =
        first(Service::builder().message_bytes(2_000).line_time(ms(200)).timeout(secs(50)));
    let long = Fake::start(|line| {
        line.answer(
            &json!({"by": "x".repeat(line.request["act"]["bytes"].as_u64().unwrap() as usize)}),
        )
    });
    caller.client(&long.addr(), "long:1").unwrap();
    for bytes in [10, 3_000, 10, 100_000, 10] {
        let result = caller.act::<Value>(json!({"long": 1, "bytes": bytes}));
        match bytes {
            10 => assert_eq!(by(&result.unwrap()), "xxxxxxxxxx"),
            _ => assert!(
                matches!(&result, Err(ActError::InvalidResult { problem, .. })
                    if problem.contains("message_bytes")),
                "{result:?}"
            ),
        }
    }
    assert_eq!(long.connections(), 1);
    assert_eq!(refused(&caller.stats(), "response_too_long"), 2);
    let half = Fake::start(|line| line.send_bytes(b"{\"id\":"));
    caller.client(&half.addr(), "half:1").unwrap();
    let lost = caller.act::<Value>("half:1");
    assert!(
        matches!(&lost, Err(ActError::ConnectionLost { problem, .. })
            if problem.contains("too long to arrive")),
        "{lost:?}"
    );
}

/// The queue of a provider that does not read is bounded. When it is full, calls go to another
/// provider, and no caller blocks.
#[test]
fn calls_pass_over_a_provider_that_does_not_read() {
    let _others = with_others();
    let settings = Service::builder().connections_per_provider(1);
    let caller = first(settings.message_bytes(2 << 20).buffered_bytes(8 << 20));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // Small system buffers fill sooner.
    SockRef::from(&listener).set_recv_buffer_size(4 << 10).unwrap();
    caller.client(&listener.local_addr().unwrap().to_string(), "a:1").unwrap();
    caller.call("a:1").tell().unwrap();
    let _unread = listener.accept().unwrap();
    // The caller closes this connection after 10 s. On a second one, a call would be sent and lost.
    drop(listener);
    let message = |bytes: usize| json!({"a": 1, "text": "x".repeat(bytes)});
    // The small messages fill the space that the large ones leave.
    for bytes in [1 << 20, 64 << 10] {
        let mut sent = 0;
        let refused = loop {
            match caller.call(message(bytes)).tell() {
                Ok(()) => sent += bytes,
                Err(error) => break error,
            }
            assert!(sent < 100 << 20, "{sent} bytes wait for a provider that reads nothing");
        };
        assert!(
            matches!(&refused, ActError::Unreachable { .. })
                && refused.to_string().contains("too slowly"),
            "{refused}"
        );
    }
    let good = Fake::start(|line| line.answer(&json!({"by": "good"})));
    caller.client(&good.addr(), "a:1").unwrap();
    for _ in 0..10 {
        assert_eq!(by(&caller.act::<Value>(message(64 << 10)).unwrap()), "good");
    }
}

/// Forges advertisements by replacing a key in the node's datagrams with the reserved key, which is
/// the same length.
struct ForgingTransport(UdpTransport);

const OWN: &[u8] = b"grapevine_service";
const RESERVED: &[u8] = b"grapevine/service";

fn replace(datagram: &mut [u8], old: &[u8], new: &[u8]) {
    while let Some(at) = datagram.windows(old.len()).position(|bytes| bytes == old) {
        datagram[at..at + old.len()].copy_from_slice(new);
        let (content, checksum) = datagram.split_at_mut(datagram.len() - 4);
        checksum.copy_from_slice(&(SipHasher13::new().hash(content) as u32).to_be_bytes());
    }
}

impl Transport for ForgingTransport {
    fn has_fixed_port(&self) -> bool {
        false
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn can_reach(&self, to: SocketAddr) -> bool {
        self.0.can_reach(to)
    }

    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        let mut changed = datagram.to_vec();
        replace(&mut changed, OWN, RESERVED);
        self.0.send(to, &changed)
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
        let received = self.0.receive(buffer)?;
        // Requests for large values name the key too.
        received.inspect(|(len, _)| replace(&mut buffer[..*len], RESERVED, OWN));
        Ok(received)
    }

    fn interrupt(&self) {
        self.0.interrupt();
    }
}

#[derive(Serialize)]
struct ForgedAdvertisement<'a> {
    addr: &'a str,
    patterns: Vec<String>,
}

#[test]
fn a_malformed_advertisement_is_counted_and_offers_nothing() {
    // The transport cannot change encrypted datagrams.
    if skip::unless(!is_keyed(), "a cluster without keys") {
        return;
    }
    let _others = with_others();
    let caller = first(Service::builder());
    let events = caller.subscribe();
    let mut limits = Limits::default();
    limits.value_bytes = 1 << 20;
    let seeds = vec![caller.node().addr().to_string()];
    let mut config = Config::default();
    config.interval = ms(50);
    config.seeds = seeds;
    config.limits = limits;
    let transport = UdpTransport::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let liar =
        Builder::from(config).transport(Arc::new(ForgingTransport(transport))).start().unwrap();
    let key = std::str::from_utf8(OWN).unwrap();
    let good = Fake::start(|line| line.answer(&json!({"by": "forged"})));
    let advertise = |addr: &str, patterns: &[&str]| {
        let patterns = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
        liar.set(key, &ForgedAdvertisement { addr, patterns }).unwrap();
    };
    let bad = || refused(&caller.stats(), "bad_advertisement");
    // A valid advertisement.
    advertise(&good.addr(), &["a:1", "a:1", "b:2"]);
    // The node detects that the caller's copy differs from its own map. It takes a new generation,
    // and is offered again.
    until("it is called", || {
        caller.act::<Value>("a:1").is_ok_and(|result| by(&result) == "forged")
    });
    until("each pattern counts once", || {
        caller.services().iter().any(|info| info.patterns.len() == 2)
    });
    let mut before = bad();
    let mut is_bad = |what: &str| {
        until(what, || bad() > before);
        assert!(caller.services().is_empty(), "{what}: {:?}", caller.services());
        assert!(matches!(caller.act::<Value>("a:1"), Err(ActError::NotFound { .. })), "{what}");
        before = bad();
    };
    for addr in ["", "127.0.0.1", "127.0.0.1:0", "localhost:80", "127.0.0.1:99999", "[::1:80"] {
        advertise(addr, &["a:1"]);
        is_bad(addr);
    }
    for pattern in ["a:1:2", "{a:1", "a:[1]", &format!("a:{}", "x".repeat(300))] {
        advertise(&good.addr(), &["a:1", pattern]);
        is_bad(pattern);
    }
    for value in [
        json!(5),
        json!("x"),
        json!([]),
        json!({}),
        json!({"addr": good.addr()}),
        json!({"addr": 5, "patterns": ["a:1"]}),
    ] {
        liar.set(key, &value).unwrap();
        is_bad(&value.to_string());
    }
    let many: Vec<String> = (0..1_025).map(|n| format!("n:{n}")).collect();
    advertise(&good.addr(), &many.iter().map(String::as_str).collect::<Vec<_>>());
    is_bad("1,025 patterns");
    // A valid advertisement is accepted again.
    advertise(&good.addr(), &["a:1"]);
    finds(&caller, "a:1");
    // A wildcard stands for the node's address.
    advertise(&good.addr().replace("127.0.0.1", "0.0.0.0"), &["c:1"]);
    finds(&caller, "c:1");
    let (one, two, last) = (vec!["a:1"], vec!["a:1", "b:2"], vec!["c:1"]);
    until("all events have arrived", || match events.recv_timeout(LONG).expect("an event") {
        ServiceEvent::Offered(info)
        | ServiceEvent::Changed(info)
        | ServiceEvent::Withdrawn(info) => {
            let patterns: Vec<String> = info.patterns.iter().map(ToString::to_string).collect();
            assert!([&one, &two, &last].iter().any(|good| patterns == **good), "{info:?}");
            assert_eq!(info.addr, good.addr());
            patterns == last
        }
        other => panic!("{other:?}"),
    });
}
