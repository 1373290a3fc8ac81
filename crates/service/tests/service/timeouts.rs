//! Default, per-call and per-message timeouts, which no call may exceed.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use grapevine_service::{ActError, Service, ServiceConfig};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use crate::common::{ms, secs};
use crate::harness::{
    Client, Fake, Gate, LONG, Unresponsive, caller_and_provider, echo, finds, first, join, refused,
    request, server, until, with_others,
};

fn timed_out(result: &Result<Value, ActError>, after: Duration) {
    let Err(ActError::TimedOut { after: waited, .. }) = result else { panic!("{result:?}") };
    assert_eq!(*waited, after);
    assert_eq!(result.as_ref().unwrap_err().code(), "action_timeout");
}

/// Checks that a call took at least this time, and not much more. The tolerance is for busy
/// machines.
fn took(begun: Instant, timeout: Duration) {
    let took = begun.elapsed();
    assert!(took >= timeout && took < timeout + secs(10), "{took:?} at a timeout of {timeout:?}");
}

#[test]
fn a_call_takes_no_longer_than_its_timeout() {
    let _others = with_others();
    assert_eq!(ServiceConfig::default().timeout, ms(22_222), "as Seneca 3");
    let caller = first(Service::builder().timeout(ms(150)));
    // A connection without any answers would be replaced.
    let silent = Fake::start(|line| {
        line.request["act"]["ping"].is_null() || line.answer(&json!({"by": "it"}))
    });
    caller.client(&silent.addr(), "a:1").unwrap();
    // Connect first, because a call that times out while connecting is not sent.
    caller.call("a:1").timeout(LONG).tell().unwrap();
    let gate = Gate::new(&caller, "here:1");
    for message in ["a:1", "here:1"] {
        let begun = Instant::now();
        timed_out(&caller.act(message), ms(150));
        took(begun, ms(150));
        let begun = Instant::now();
        timed_out(&caller.call(message).timeout(ms(50)).send(), ms(50));
        took(begun, ms(50));
        if message == "a:1" {
            caller.call("a:1,ping:1").timeout(LONG).send::<Value>().unwrap();
        }
        timed_out(&caller.act(format!("{message},timeout$:60.5")), Duration::from_micros(60_500));
        timed_out(&caller.act(format!("{message},timeout$:0")), ms(0));
        timed_out(&caller.call(message).shard("key").send(), ms(150));
        for wrong in [json!("x"), json!(-1), json!(1e300), json!([1])] {
            let result = caller.act::<Value>(format!("{message},timeout$:{wrong}"));
            assert!(matches!(result, Err(ActError::InvalidMessage { .. })), "{wrong}: {result:?}");
        }
    }
    gate.open();
    // The request contains the time that the provider has.
    let silent_requests = || -> Vec<Value> {
        silent.requests().into_iter().filter(|request| request["act"]["ping"].is_null()).collect()
    };
    // The call without any time isn't sent, because Seneca would run it.
    until("all have come", || silent_requests().len() == 5);
    let times =
        silent_requests().into_iter().skip(1).map(|request| request["timeout"].as_u64().unwrap());
    let times: Vec<u64> = times.collect();
    assert!(times[0] <= 150 && times[1] <= 50, "{times:?}");
    assert!(
        silent_requests().iter().all(|request| request["act"] == json!({"a": 1})),
        "without `timeout$`"
    );
}

/// These timeouts would overflow an `Instant`.
#[test]
fn huge_timeouts_are_accepted() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "a:1", "there");
    finds(&caller, "a:1");
    for service in [&caller, &provider] {
        assert!(service.call("a:1").timeout(Duration::MAX).send::<Value>().is_ok());
        assert!(service.act::<Value>("a:1,timeout$:1e15").is_ok());
    }
    let mut line = request("x", &json!({"a": 1}));
    for timeout in [json!(1e300), json!(-5), json!("x"), json!(null), json!([]), json!(1e15)] {
        line["id"] = json!(format!("x{timeout}"));
        line["timeout"] = timeout;
        assert_eq!(Client::of(&provider).ask(&line)["res"]["by"], "there", "{line}");
    }
}

#[test]
fn an_answer_that_comes_too_late_is_dropped() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let gate = Gate::new(&provider, "slow:1");
    echo(&provider, "fine:1", "fine");
    finds(&caller, "fine:1");
    // Connect first, so that the short call is certainly sent.
    caller.act::<Value>("fine:1").unwrap();
    timed_out(&caller.act("slow:1,timeout$:100"), ms(100));
    until("the late answer arrives", || {
        gate.let_any_end();
        refused(&caller.stats(), "late_response") == 1
    });
    assert!(caller.act::<Value>("fine:1").is_ok(), "the connection still works");
    assert_eq!(caller.stats().providers[0].connections, 1);
}

/// Connecting counts toward the timeout. Calls that waited for the same attempt don't start
/// another.
#[test]
fn an_unreachable_host_delays_calls_by_one_timeout_at_most() {
    let _others = with_others();
    let caller = first(Service::builder().connect_timeout(ms(300)));
    let Some(gone) = Unresponsive::start() else { return };
    caller.client(&gone.addr(), "a:1").unwrap();
    let begun = Instant::now();
    let result = caller.call("a:1").timeout(ms(100)).send::<Value>();
    assert!(matches!(result, Err(ActError::TimedOut { .. })), "{result:?}");
    took(begun, ms(100));
    let begun = Instant::now();
    thread::scope(|scope| {
        let calls: Vec<_> = (0..50).map(|_| scope.spawn(|| caller.act::<Value>("a:1"))).collect();
        for call in calls {
            let result = call.join().unwrap();
            assert!(matches!(result, Err(ActError::Unreachable { .. })), "{result:?}");
        }
    });
    assert!(
        begun.elapsed() < secs(10),
        "50 calls waited one after the other: {:?}",
        begun.elapsed()
    );
}

/// A call that times out while connecting says nothing about the provider.
#[test]
fn timeouts_while_connecting_cause_no_backoff() {
    let _others = with_others();
    let caller = first(Service::builder().connect_timeout(secs(60)));
    let Some(slow) = Unresponsive::start() else { return };
    caller.client(&slow.addr(), "a:1").unwrap();
    for _ in 0..5 {
        timed_out(&caller.call("a:1").timeout(ms(20)).send(), ms(20));
    }
    let stats = &caller.stats().providers[0];
    assert_eq!((stats.backoff, stats.unanswered), (Duration::ZERO, 0));
    thread::scope(|scope| {
        let patient = scope.spawn(|| caller.call("a:1").timeout(LONG).send::<Value>());
        // The first call began this connection.
        let stream = slow.accept_next();
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).unwrap();
        let request: Value = serde_json::from_str(&line).unwrap();
        writeln!(&stream, "{}", json!({"id": request["id"], "kind": "res", "res": {}})).unwrap();
        assert_eq!(patient.join().unwrap(), Ok(json!({})));
    });
}

/// A provider that answers every call too late still gets calls.
#[test]
fn a_slow_provider_gets_no_backoff() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let gate = Gate::new(&provider, "slow:1");
    echo(&provider, "fine:1", "fine");
    finds(&caller, "fine:1");
    // Connect first, because a call that times out while connecting is not sent.
    caller.act::<Value>("fine:1").unwrap();
    // On a busy machine, a call can also time out before it is sent, and then gets no answer.
    until("four calls have been answered too late", || {
        timed_out(&caller.act("slow:1,timeout$:50"), ms(50));
        let unanswered = caller.stats().providers[0].unanswered;
        until("it is answered", || {
            gate.let_any_end();
            refused(&caller.stats(), "late_response") >= unanswered
        });
        assert_eq!(caller.stats().providers[0].backoff, Duration::ZERO);
        unanswered >= 4
    });
    gate.open();
}

/// If a connection is busy, another one is opened. Until then, calls use the first one.
#[test]
fn calls_use_the_open_connection_while_another_one_opens() {
    let _others = with_others();
    let caller = first(Service::builder().connect_timeout(secs(60)).timeout(secs(50)));
    let Some(provider) = Unresponsive::start() else { return };
    caller.client(&provider.addr(), "a:1").unwrap();
    thread::scope(|scope| {
        let call = || drop(scope.spawn(|| caller.act::<Value>("a:1")));
        call();
        let stream = provider.accept_next();
        provider.fill_queue();
        stream.set_read_timeout(Some(secs(20))).unwrap();
        let mut lines = BufReader::new(stream).lines();
        lines.next().unwrap().unwrap();
        // These calls make the connection busy.
        for _ in 1..32 {
            call();
            lines.next().unwrap().unwrap();
        }
        call();
        until("one more is opened", || caller.stats().providers[0].in_flight == 33);
        call();
        lines.next().unwrap().expect("one of the two calls uses the open connection");
        caller.close();
        drop(provider.accept_next());
    });
}

/// A handler that waits for a local call does not count as a worker. The call still times out.
#[test]
fn local_calls_of_a_handler_time_out() {
    let _others = with_others();
    let service = first(server().workers(2));
    let gate = Gate::new(&service, "slow:1");
    let inner = service.clone();
    let handler = move |_: Value| {
        Ok(json!({"inner": inner.act::<Value>("slow:1,timeout$:100").unwrap_err().code()}))
    };
    service.add("outer:1", handler).unwrap();
    let result = service.call("outer:1").timeout(LONG).send::<Value>().unwrap();
    assert_eq!(result, json!({"inner": "action_timeout"}));
    gate.open();
    service.close();
}

/// Other connections may work, for example if a load balancer has forgotten this one.
#[test]
fn a_connection_that_answers_nothing_is_replaced() {
    let _others = with_others();
    let first_connection = OnceLock::new();
    let provider = Fake::start(move |line| {
        // IDs begin with a name for their connection.
        let name = line.request["id"].as_str().unwrap()[..4].to_owned();
        let is_stuck = *first_connection.get_or_init(|| name.clone()) == name;
        is_stuck || line.answer(&json!({"by": "another connection"}))
    });
    let caller = first(Service::builder().timeout(ms(100)));
    caller.client(&provider.addr(), "a:1").unwrap();
    until("calls are answered", || caller.act::<Value>("a:1").is_ok());
}

/// The OS accepts connections for a stopped process, which would run the call when it resumed.
#[test]
fn a_call_is_not_sent_to_a_program_that_does_not_answer() {
    let _others = with_others();
    let caller = first(Service::builder().connect_timeout(ms(200)));
    let stopped = TcpListener::bind("127.0.0.1:0").unwrap();
    let provider = join(&caller, server().advertise(stopped.local_addr().unwrap()));
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    let result = caller.act::<Value>("a:1");
    assert!(matches!(result, Err(ActError::Unreachable { .. })), "{result:?}");
}

/// Only the provider's clock counts, not what the caller's clock says.
#[test]
fn a_request_that_arrives_after_its_deadline_is_not_run() {
    let _others = with_others();
    let service = first(server());
    echo(&service, "a:1", "it");
    let mut client = Client::of(&service);
    for sent in [0_u64, 1 << 41] {
        let mut send = |deadline: u64| {
            let mut line = request(&format!("{sent}/{deadline}"), &json!({"a": 1}));
            line["time"]["client_sent"] = json!(sent);
            line["deadline"] = json!(deadline);
            client.ask(&line)
        };
        let refused = send(1);
        assert_eq!(refused["error"]["code"], "late_request");
        assert_eq!(refused["not_run"], true);
        assert_eq!(send(u64::MAX)["res"]["by"], "it");
    }
    assert_eq!(service.stats().requests_expired, 2);
}

/// A provider is retired after three timeouts in a row. Messages that are queued for it are still
/// sent.
#[test]
fn queued_messages_reach_a_provider_that_was_retired() {
    let _others = with_others();
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(4_096).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    socket.listen(4).unwrap();
    let listener = TcpListener::from(socket);
    let addr = listener.local_addr().unwrap().to_string();
    let caller = first(Service::builder().client(addr, "a:1"));

    let text = "x".repeat(3 << 20);
    caller.call(json!({"a": 1, "text": text})).timeout(LONG).tell().unwrap();
    let (stream, _) = listener.accept().unwrap();
    for _ in 0..3 {
        let error = caller.call("a:1").timeout(ms(50)).send::<Value>().unwrap_err();
        assert!(matches!(error, ActError::TimedOut { .. }), "{error}");
    }
    let mut line = Vec::new();
    BufReader::new(stream).read_until(b'\n', &mut line).unwrap();
    assert!(line.len() > text.len() && line.ends_with(b"\n"), "only {} bytes", line.len());
}
