//! Closing and dropping services: threads and descriptors are released, and pending calls end with
//! an error.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use grapevine_cluster::{Error, EventFilter};
use grapevine_service::{ActError, Service, ServiceConfig};
use serde_json::{Value, json};
use socket2::SockRef;

use crate::common::{ms, secs, skip};
use crate::harness::{
    Client, Gate, LONG, SetOnDrop, alone, by, caller_and_provider, calm, echo, finds, finds_offers,
    first, is_keyed, join, request, server, until, with_others,
};

/// Counts the library's threads by name. The OS truncates names to 15 bytes.
fn threads() -> BTreeMap<String, usize> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let names =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    let mut threads = BTreeMap::new();
    for name in
        names.filter(|name| name.starts_with("grapevine-") && !name.starts_with("grapevine-resol"))
    {
        *threads.entry(name.trim().to_owned()).or_default() += 1;
    }
    threads
}

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

#[test]
fn a_dropped_service_releases_its_threads_and_descriptors() {
    if skip::without_proc() {
        return;
    }
    let _alone = alone();
    until("others are gone", || threads().is_empty());
    let descriptors_before = descriptors();
    for round in 0..3 {
        let (caller, provider) = caller_and_provider(server().workers(4));
        echo(&provider, "a:1", "it");
        let gate = Gate::new(&provider, "slow:1");
        finds(&caller, "slow:1");
        assert!(caller.act::<Value>("a:1").is_ok());
        let mut idle: Vec<Client> = (0..20).map(|_| Client::of(&provider)).collect();
        idle[0].send_bytes(b"{\"half\":");
        idle[1].send(&request("x/1", &json!({"slow": 1})));
        gate.begun();
        until("all are open", || provider.stats().connections == 21);
        let expected = [
            ("grapevine-conne", 21),
            ("grapevine-detec", 2),
            ("grapevine-direc", 2),
            ("grapevine-gossi", 2),
            ("grapevine-provi", 1),
            ("grapevine-recei", 2),
            ("grapevine-servi", 1 + usize::from(is_keyed())),
        ];
        let expected: BTreeMap<String, usize> =
            expected.map(|(name, number)| (name.to_owned(), number)).into();
        // A thread gets its name a moment after it starts.
        until("these threads", || {
            let mut running = threads();
            let handlers = running.remove("grapevine-handl");
            running == expected && handlers.is_some_and(|handlers| handlers <= 4)
        });
        let begun = Instant::now();
        if round == 1 {
            provider.close();
            provider.close();
            caller.close();
        } else if round == 2 {
            assert!(!provider.drain(ms(50)));
        } else {
            gate.let_one_end();
            assert_eq!(idle[1].line().unwrap()["id"], "x/1");
        }
        let nodes = [
            caller.node().subscribe(EventFilter::all()),
            provider.node().subscribe(EventFilter::all()),
        ];
        drop((caller, provider));
        assert!(begun.elapsed() < secs(20), "{:?}", begun.elapsed());
        gate.open();
        until("all threads are gone", || threads().is_empty());
        for events in nodes {
            assert!(matches!(
                events.iter().last(),
                Some(grapevine_cluster::Event::Stopped { panicked: None, .. })
            ));
        }
        // Clients that are being served get a line saying that the service is closed.
        assert!(idle.iter_mut().all(|client| client.ends() <= 1));
        drop(idle);
        until("all descriptors are gone", || descriptors() <= descriptors_before);
    }
}

/// Services that cannot start release everything, too.
#[test]
fn a_failed_start_releases_its_threads_and_descriptors() {
    if skip::without_proc() {
        return;
    }
    let _alone = alone();
    until("others are gone", || threads().is_empty());
    let descriptors_before = descriptors();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap();
    let refused = Service::builder().listen(addr).gossip(calm()).start();
    assert!(matches!(refused, Err(Error::Bind { addr: named, .. }) if named == addr));
    assert!(Service::builder().listen("127.0.0.1:0").pin("a:1:2").start().is_err());
    assert!(Service::builder().listen("nothing").start().is_err());
    assert!(Service::builder().pin("a:1").start().is_err(), "a pin without `listen`");
    assert!(Service::builder().client("nowhere", "a:1").start().is_err());
    assert!(Service::builder().workers(0).start().is_err());
    drop(taken);
    until("all threads are gone", || threads().is_empty());
    until("all descriptors are gone", || descriptors() <= descriptors_before);
}

#[test]
fn a_closed_service_neither_makes_nor_accepts_calls() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "a:1", "it");
    echo(&caller, "here:1", "here");
    finds(&caller, "a:1");
    caller.close();
    for message in ["a:1", "here:1", "none:1", "none:1,default$:{}"] {
        assert_eq!(caller.act::<Value>(message), Err(ActError::Stopped), "{message}");
        assert_eq!(caller.call(message).tell(), Err(ActError::Stopped), "{message}");
        assert_eq!(
            caller.call(message).shard("k").send::<Value>(),
            Err(ActError::Stopped),
            "{message}"
        );
    }
    assert!(matches!(caller.add("b:1", |_: Value| Ok(())), Err(Error::Stopped)));
    assert!(matches!(caller.remove("here:1"), Err(Error::Stopped)));
    assert!(matches!(caller.client("127.0.0.1:1", "c:1"), Err(Error::Stopped)));
    assert!(caller.wait_for("a:1", LONG).is_err() && caller.services().is_empty());
    assert!(caller.node().ensure_running().is_ok(), "the node keeps running");
    let mut client = Client::of(&provider);
    let addr = provider.local_addr().unwrap();
    provider.close();
    assert!(client.ends() <= 1, "at most a line that says so");
    assert!(TcpStream::connect(addr).is_err(), "the port is closed");
}

/// Draining also waits for local calls and one-way messages.
#[test]
fn draining_waits_for_own_calls() {
    let _others = with_others();
    let service = first(server().workers(1));
    let gate = Gate::new(&service, "slow:1");
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = runs.clone();
    service
        .add("count:1", move |_: Value| {
            Ok(json!({"before": counted.fetch_add(1, Ordering::SeqCst)}))
        })
        .unwrap();
    thread::scope(|scope| {
        let called = scope.spawn(|| service.act::<Value>("slow:1"));
        gate.begun();
        service.call("count:1").tell().unwrap();
        let drained = scope.spawn(|| service.drain(LONG));
        gate.open();
        assert!(called.join().unwrap().is_ok());
        assert!(drained.join().unwrap());
    });
    assert_eq!(runs.load(Ordering::SeqCst), 1);
    assert!(first(server()).drain(ms(1)), "nothing was cut off");
}

/// A running request does not keep its connection open.
#[test]
fn closed_connections_are_released_before_their_calls_end() {
    if skip::without_proc() {
        return;
    }
    let _alone = alone();
    let service = first(server().workers(1));
    let gate = Gate::new(&service, "slow:1");
    let mut clients: Vec<Client> = (0..40).map(|_| Client::of(&service)).collect();
    for (n, client) in clients.iter_mut().enumerate() {
        client.send(&request(&format!("{n}"), &json!({"slow": 1})));
    }
    until("one runs and the others wait", || service.stats().queue == 39);
    // Each connection uses two descriptors here. Allow some slack, because earlier tests may still
    // be closing theirs.
    let open = descriptors();
    assert!(open >= 80);
    clients.into_iter().for_each(Client::reset);
    until("all are closed", || descriptors() + 70 <= open);
    gate.open();
}

/// If either the caller or the provider is closed, pending calls soon end with an error.
#[test]
fn calls_under_way_end_when_a_service_is_closed() {
    let _others = with_others();
    for (closes_caller, withdraws) in [(true, false), (true, true), (false, false)] {
        let (caller, provider) = caller_and_provider(server().workers(1));
        let (gate, here) = (Gate::new(&provider, "slow:1"), Gate::new(&caller, "here:1"));
        finds(&caller, "slow:1");
        thread::scope(|scope| {
            let there: Vec<_> =
                (0..3).map(|_| scope.spawn(|| caller.act::<Value>("slow:1"))).collect();
            gate.begun();
            until("two wait", || provider.stats().queue == 2);
            if withdraws {
                provider.remove("slow:1").unwrap();
                until("the caller knows it", || caller.services().is_empty());
            }
            let begun = Instant::now();
            if closes_caller {
                caller.close()
            } else {
                provider.close()
            }
            for call in there {
                let result = call.join().unwrap();
                match result {
                    Err(ActError::ConnectionLost { .. } | ActError::Stopped) => {}
                    // A call that never started can run elsewhere.
                    Err(ActError::Overloaded { .. }) => assert!(!closes_caller),
                    other => panic!("{other:?}"),
                }
            }
            assert!(begun.elapsed() < secs(15), "{:?}", begun.elapsed());
            gate.open();
            here.open();
        });
    }
    // Local calls: the running one is answered, and the waiting one fails.
    let service = first(Service::builder().workers(1));
    let gate = Gate::new(&service, "slow:1");
    thread::scope(|scope| {
        let running = scope.spawn(|| service.act::<Value>("slow:1"));
        gate.begun();
        let waiting = scope.spawn(|| service.act::<Value>("slow:1"));
        until("it waits", || service.stats().queue == 1);
        service.close();
        assert_eq!(waiting.join().unwrap(), Err(ActError::Stopped));
        gate.open();
        assert!(running.join().unwrap().is_ok());
    });
}

/// Calls that have not started must move to other providers, even if more arrive all the time.
#[test]
fn waiting_calls_are_refused_when_a_busy_service_is_closed() {
    const WAITING: usize = 200;
    let _others = with_others();
    let service = first(server().workers(1));
    let gate = Gate::new(&service, "slow:1");
    let mut client = Client::of(&service);
    for n in 0..=WAITING {
        client.send(&request(&format!("slow{n}"), &json!({"slow": 1})));
    }
    gate.begun();
    until("they wait", || service.stats().queue == WAITING);
    let mut refused = 0;
    thread::scope(|scope| {
        scope.spawn(|| service.close());
        loop {
            // This fails once the connection is closed. The answers before that can still be read.
            let _ = client.try_send(format!("{}\n", request("more", &json!({}))).as_bytes());
            let Some(line) = client.line() else { break };
            let is_slow = line["id"].as_str().is_some_and(|id| id.starts_with("slow"));
            refused += usize::from(is_slow && line["not_run"] == true);
        }
        // The closing service briefly waits for this.
        drop(client);
    });
    assert_eq!(refused, WAITING);
    gate.open();
}

/// Many threads call while the service is closed. Each call ends with a result or an expected
/// error.
#[test]
fn closing_races_with_calls() {
    let _others = with_others();
    for _ in 0..5 {
        let (caller, provider) = caller_and_provider(server());
        echo(&provider, "a:1", "it");
        echo(&caller, "here:1", "it");
        finds(&caller, "a:1");
        thread::scope(|scope| {
            let calls = |message: &'static str| {
                let caller = &caller;
                move || {
                    loop {
                        match caller.act::<Value>(message) {
                            Ok(result) => assert_eq!(by(&result), "it"),
                            Err(ActError::Stopped) => return,
                            Err(ActError::ConnectionLost { .. }) => {}
                            Err(error) => panic!("{error}"),
                        }
                    }
                }
            };
            let callers: Vec<_> = ["a:1", "a:1", "here:1", "here:1"]
                .map(|message| scope.spawn(calls(message)))
                .into();
            until("they call", || caller.stats().calls > 50);
            caller.close();
            callers.into_iter().for_each(|caller| caller.join().unwrap());
        });
    }
}

/// A connection that arrives while the service is closing is closed too, and the address is freed.
#[test]
#[ignore = "slow"]
fn closing_races_with_connections() {
    let _others = with_others();
    for _ in 0..10 {
        let service = first(server());
        let addr = service.local_addr().unwrap();
        let ended = Arc::new(AtomicBool::new(false));
        let connecting = thread::spawn({
            let ended = ended.clone();
            move || {
                let mut open = Vec::new();
                // Fewer connections than the listen queue holds, because the system silently drops
                // further ones.
                while !ended.load(Ordering::SeqCst) && open.len() < 300 {
                    let connected = TcpStream::connect(addr).ok();
                    // After the listener is closed, a socket may get the same port and connect to
                    // itself.
                    open.extend(
                        connected.filter(|stream| stream.local_addr().is_ok_and(|own| own != addr)),
                    );
                }
                open
            }
        });
        until("they come", || service.stats().connections > 5);
        service.close();
        // The address is free immediately.
        let next = Service::builder().node(service.node()).listen(addr).start();
        ended.store(true, Ordering::SeqCst);
        let open = connecting.join().unwrap();
        drop(next.expect("the address is free"));
        drop(service);
        for mut stream in open {
            grapevine_cluster::support::unless_closed(stream.set_read_timeout(Some(LONG))).unwrap();
            // A connection that was being opened is closed silently. The client detects this when
            // it sends.
            let _ = std::io::Write::write(&mut stream, b"x");
            let read = std::io::Read::read_to_end(&mut stream, &mut Vec::new());
            assert!(
                !matches!(&read, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock),
                "{read:?}"
            );
        }
    }
}

/// An action that is added while the service is closing doesn't stay in the advertisement.
#[test]
fn closing_races_with_added_actions() {
    let _others = with_others();
    let node = calm().start().unwrap();
    for _ in 0..30 {
        let service = Service::builder().listen("127.0.0.1:0").node(&node).start().unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                (0..)
                    .take_while(|n| service.add(json!({"n": n}), |_: Value| Ok(())).is_ok())
                    .count()
            });
            scope.spawn(|| {
                (0..).take_while(|n| service.remove(json!({"n": n % 50})).is_ok()).count()
            });
            until("actions are advertised", || {
                node.value(node.addr(), "grapevine/service").is_some()
            });
            service.close();
        });
        assert!(node.value(node.addr(), "grapevine/service").is_none());
    }
}

#[test]
fn second_set_of_gossip_settings_is_refused() {
    let twice = Service::builder().gossip(calm().cluster("shop")).gossip(calm()).start();
    assert!(matches!(twice, Err(Error::Config { setting: "gossip", .. })), "{twice:?}");
}

/// A node advertises a single service. A second one would overwrite the advertisement.
#[test]
fn a_node_has_one_service_that_listens() {
    let _others = with_others();
    let node = calm().start().unwrap();
    let service = Service::builder().node(&node).listen("127.0.0.1:0").start().unwrap();
    let another = Service::builder().node(&node).listen("127.0.0.1:0").start();
    assert!(matches!(another, Err(Error::Config { setting: "node", .. })), "{another:?}");
    // Services that only call are not limited.
    let caller = Service::builder().node(&node).start().unwrap();
    service.close();
    let next = Service::builder().node(&node).listen("127.0.0.1:0").start().unwrap();
    echo(&next, "a:1", "next");
    let advertisement = node.entry(node.addr(), "grapevine/service");
    // It must not withdraw the actions of its successor.
    service.drain(ms(100));
    assert_eq!(node.entry(node.addr(), "grapevine/service"), advertisement);
    drop((caller, next));
}

#[test]
fn a_stopped_node_finds_no_services() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "a:1", "it");
    echo(&caller, "here:1", "here");
    finds(&caller, "a:1");
    caller.node().stop();
    until("no service is listed", || caller.services().is_empty());
    assert!(matches!(caller.act::<Value>("a:1"), Err(ActError::NotFound { .. })));
    assert_eq!(by(&caller.act::<Value>("here:1").unwrap()), "here", "local actions need no node");
    assert!(caller.wait_for("a:1", LONG).is_err());
    assert!(matches!(Service::start(ServiceConfig::default(), caller.node()), Err(Error::Stopped)));
}

#[test]
fn closing_does_not_wait_for_handlers() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let gate = Gate::new(&provider, "slow:1");
    finds(&caller, "slow:1");
    caller.call("slow:1").tell().unwrap();
    gate.begun();
    let begun = Instant::now();
    provider.close();
    finds_offers(&caller, "slow:1", 0);
    assert!(begun.elapsed() < secs(20), "{:?}", begun.elapsed());
    gate.open();
}

#[test]
#[ignore = "slow"]
fn a_handler_may_close_its_own_service() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let itself = provider.clone();
    provider
        .add("close:1", move |_: Value| {
            itself.close();
            Ok(json!({"by": "it"}))
        })
        .unwrap();
    finds(&caller, "close:1");
    let lost = caller.act::<Value>("close:1");
    assert!(
        matches!(lost, Err(ActError::ConnectionLost { .. })),
        "its results are not sent: {lost:?}"
    );
    finds_offers(&caller, "close:1", 0);
    let node = provider.node().subscribe(EventFilter::all());
    drop(provider);
    assert!(matches!(
        node.iter().last(),
        Some(grapevine_cluster::Event::Stopped { panicked: None, .. })
    ));
}

/// Three threads call two providers without a pause, while `end` closes one of them.
fn no_call_is_lost(end: impl Fn(&Service)) {
    let caller = first(Service::builder());
    let (ending, lasting) = (join(&caller, server()), join(&caller, server()));
    echo(&ending, "a:1", "ending");
    echo(&lasting, "a:1", "lasting");
    finds_offers(&caller, "a:1", 2);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let calling = SetOnDrop(&ended);
        let callers: Vec<_> = (0..3)
            .map(|_| {
                scope.spawn(|| {
                    while !ended.load(Ordering::SeqCst) {
                        // None of these calls may be repeated.
                        caller.act::<Value>("a:1").unwrap();
                    }
                })
            })
            .collect();
        until("they call", || ending.stats().requests > 50);
        end(&ending);
        drop(calling);
        callers.into_iter().for_each(|caller| caller.join().unwrap());
    });
}

#[test]
fn draining_loses_no_call() {
    let _others = with_others();
    no_call_is_lost(|service| assert!(service.drain(LONG)));
    // Draining stops at the timeout, even if a call is still running.
    let (caller, provider) = caller_and_provider(server());
    let gate = Gate::new(&provider, "slow:1");
    finds(&caller, "slow:1");
    caller.call("slow:1").tell().unwrap();
    gate.begun();
    assert!(!provider.drain(ms(20)));
    gate.open();
}

#[test]
fn closing_loses_no_short_call() {
    let _others = with_others();
    (0..5).for_each(|_| no_call_is_lost(Service::close));
}

/// One-way messages are sent before the service closes, even if the provider is slow.
#[test]
fn closing_waits_until_messages_are_sent() {
    const BYTES: usize = 2_000_000;
    let _others = with_others();
    let caller = first(Service::builder());
    let provider = TcpListener::bind("127.0.0.1:0").unwrap();
    // Otherwise the OS would buffer all of them.
    SockRef::from(&provider).set_recv_buffer_size(64 << 10).unwrap();
    caller.client(&provider.local_addr().unwrap().to_string(), "a:1").unwrap();
    for _ in 0..3 {
        caller.call(json!({"a": 1, "text": "x".repeat(BYTES)})).tell().unwrap();
    }
    let mut lines = BufReader::new(provider.accept().unwrap().0);
    let mut next_arrives = || {
        let mut line = Vec::new();
        lines.read_until(b'\n', &mut line).unwrap();
        line.len() > BYTES && line.ends_with(b"\n")
    };
    assert!(next_arrives());
    let closing = thread::spawn(move || caller.close());
    assert!(next_arrives() && next_arrives());
    closing.join().unwrap();
}

/// The action may run twice, but the provider that runs it is still there.
#[test]
fn repeatable_calls_are_answered_while_the_provider_drains() {
    let _others = with_others();
    let caller = first(Service::builder());
    let (draining, other) = (join(&caller, server()), join(&caller, server()));
    let gate = Gate::named(&draining, "a:1", "draining");
    finds_offers(&caller, "a:1", 1);
    thread::scope(|scope| {
        let call = scope.spawn(|| caller.call("a:1").idempotent().send::<Value>());
        gate.begun();
        echo(&other, "a:1", "other");
        let drained = scope.spawn(|| draining.drain(LONG));
        until("the caller knows that the actions are withdrawn", || {
            let services = caller.services();
            services.iter().all(|service| service.peer != Some(draining.node().addr()))
        });
        assert!(!call.is_finished());
        gate.open();
        assert_eq!(by(&call.join().unwrap().unwrap()), "draining");
        assert!(drained.join().unwrap());
    });
}

#[test]
fn node_is_released_as_soon_as_its_service_is_dropped() {
    let _others = with_others();
    for _ in 0..100 {
        let service = first(server());
        let node = service.node().downgrade();
        drop(service);
        assert!(node.upgrade().is_none());
    }
}
