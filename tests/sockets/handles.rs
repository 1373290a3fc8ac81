//! Handles and subscriptions.

use std::thread;
use std::time::{Duration, Instant};

use grapevine_cluster::{Event, EventFilter, EventKind, Limits, MemberFilter, SetOptions};

use crate::common::ms;
use crate::common::reserved;
use crate::{LONG, all_alive, arrives, join, quick, until, with_others};

#[test]
fn handles_work_from_many_threads_and_inside_an_event_loop() {
    let _others = with_others();
    let first = quick().start().unwrap();
    let second = join(&first);
    all_alive(&[&first, &second]);
    let (done, finished) = crossbeam_channel::unbounded();
    let (echo, events) = (first.clone(), first.subscribe(EventFilter::all().key_prefix("work/")));
    let loop_thread = thread::spawn(move || {
        for event in events.iter() {
            if let Event::Update { peer, key, value, .. } = event
                && peer != echo.addr()
            {
                // Every method may be called here, on the node that reported the event.
                echo.set(&key.replace("work", "echo"), value).unwrap();
                let known = (
                    echo.members(MemberFilter::all().without_self()).len(),
                    echo.find("").len(),
                    echo.stats().alive,
                );
                assert!(known.0 >= 1 && known.1 >= 1);
                assert!(echo.wait_until(LONG, |node| {
                    node.value(node.addr(), &key.replace("work", "echo")).is_some()
                }));
            }
        }
    });
    for worker in 0..8 {
        let (node, done) = (second.clone(), done.clone());
        thread::spawn(move || {
            for n in 0..50 {
                node.set(&format!("work/{worker}"), n).unwrap();
                node.set_with(&format!("brief/{worker}"), n, SetOptions::new().ttl(ms(30)))
                    .unwrap();
                let events = node.subscribe(EventFilter::all());
                node.delete(&format!("brief/{worker}")).unwrap();
                let _ = (
                    node.find(""),
                    node.value(node.addr(), &format!("work/{worker}")),
                    events.try_recv(),
                );
            }
            done.send(()).unwrap();
        });
    }
    for _ in 0..8 {
        finished.recv_timeout(LONG).expect("no deadlock");
    }
    for worker in 0..8 {
        arrives(&second, &first, &format!("echo/{worker}"), "49");
    }
    first.stop();
    until("the loop ends", || loop_thread.is_finished());
    loop_thread.join().unwrap();
}

#[test]
fn events_arrive_in_order_and_match_the_filter() {
    let _others = with_others();
    let node = quick().start().unwrap();
    let all = node.subscribe(EventFilter::all());
    assert_eq!(all.recv(), Some(Event::Ready));
    let some = node.subscribe(EventFilter::all().kinds([EventKind::Delete]).key_prefix("a/"));
    for n in 0..100 {
        node.set("a/x", n).unwrap();
        node.set("b", n).unwrap();
    }
    assert!(node.delete("b").unwrap().is_some() && node.delete("a/x").unwrap().is_some());
    assert_eq!(node.delete("a/x").unwrap(), None);
    let versions: Vec<u64> = (0..202).map(|_| version(&all.recv_timeout(LONG).unwrap())).collect();
    assert_eq!(versions, (2..204).map(|n| n + reserved()).collect::<Vec<_>>());
    assert!(matches!(some.recv_timeout(LONG).ok(), Some(Event::Delete { key, version, .. })
            if version == 203 + reserved() && &*key == "a/x"));
    assert_eq!(some.try_recv().ok(), None);
    assert_eq!(some.recv_timeout(ms(1)).ok(), None);
}

fn version(event: &Event) -> u64 {
    match event {
        Event::Update { version, .. } | Event::Delete { version, .. } => *version,
        other => panic!("{other:?}"),
    }
}

#[test]
fn value_of_another_type_is_an_error_that_names_the_key() {
    let _others = with_others();
    let node = quick().initial("load", "high").start().unwrap();
    let entry = node.entry(node.addr(), "load").unwrap();
    assert_eq!(entry.decode::<String>().unwrap(), "high");
    let problem = entry.decode::<f64>().unwrap_err().to_string();
    assert!(["\"load\"", "f64", "a string"].iter().all(|part| problem.contains(part)), "{problem}");
}

/// No method lists the software version as a key.
#[test]
fn the_software_version_is_known_and_not_listed_as_a_key() {
    let _others = with_others();
    let first = quick().start().unwrap();
    let peer = first.addr();
    let (second, events) = quick()
        .seed(peer.to_string())
        .start_with(|node| Ok(node.subscribe(EventFilter::all())))
        .unwrap();
    assert!(second.wait_until(LONG, |node| node.member(peer).is_some()));
    assert_eq!(second.member(peer).unwrap().software, env!("CARGO_PKG_VERSION"));
    assert_eq!(
        (second.entries(peer), second.find(""), second.watch("").try_recv().ok()),
        (vec![], vec![], None)
    );
    assert_eq!(second.member(peer).unwrap().keys, 0);
    second.stop();
    assert!(events.iter().all(|event| event.key().is_none()));
}

#[test]
fn slow_subscribers_learn_how_many_events_they_missed() {
    let _others = with_others();
    let mut limits = Limits::default();
    limits.events = 8;
    let node = quick().limits(limits).start().unwrap();
    let (slow, dropped) = (node.subscribe(EventFilter::all()), node.subscribe(EventFilter::all()));
    drop(dropped);
    assert_eq!(slow.recv(), Some(Event::Ready));
    for n in 0..100 {
        node.set("n", n).unwrap();
    }
    assert!(matches!(slow.recv(), Some(Event::Missed { count: 92, .. })));
    assert_eq!(
        (0..8).map(|_| version(&slow.recv().unwrap())).collect::<Vec<_>>(),
        (94..102).map(|n| n + reserved()).collect::<Vec<_>>()
    );
    assert_eq!(node.stats().events_missed, 92, "dropped subscriptions are not counted");
    node.set("n", "last").unwrap();
    node.stop();
    assert_eq!(version(&slow.recv().unwrap()), 102 + reserved());
    assert!(matches!(slow.recv(), Some(Event::Stopped { panicked: None, .. })));
    assert_eq!(
        (slow.recv(), slow.try_recv().ok(), slow.recv_timeout(LONG).ok()),
        (None, None, None)
    );
    assert_eq!(node.subscribe(EventFilter::all()).recv(), None, "a new subscription does not wait");
}

#[test]
fn wait_until_ends_with_the_condition_the_time_out_or_the_node() {
    let _others = with_others();
    let node = quick().start().unwrap();
    assert!(node.wait_until(Duration::ZERO, |_| true));
    assert!(!node.wait_until(Duration::ZERO, |_| false));
    let started = Instant::now();
    assert!(!node.wait_until(ms(50), |_| false));
    assert!(started.elapsed() >= ms(50));
    for (end, held) in [("set", true), ("stop", false)] {
        let waiter = node.clone();
        let waiting = thread::spawn(move || {
            waiter.wait_until(Duration::MAX, |node| node.value(node.addr(), "a").is_some())
        });
        if end == "set" {
            node.set("a", 1).unwrap();
            assert_eq!(waiting.join().unwrap(), held);
            node.delete("a").unwrap();
        } else {
            node.stop();
            assert_eq!(waiting.join().unwrap(), held);
        }
    }
}

#[test]
fn first_node_on_a_transport_with_a_fixed_port_waits_for_its_cluster() {
    let network = grapevine_cluster::transport::MemoryNetwork::new();
    let is_ready = [0, 9000].map(|port| {
        let transport = network.bind(([10, 0, 0, 1], port).into()).unwrap();
        let builder = grapevine_cluster::Node::builder()
            .interval(Duration::from_secs(60))
            .transport(transport);
        builder.start().unwrap().health().is_ready()
    });
    assert_eq!(is_ready, [true, false]);
}

#[test]
fn address_is_free_after_a_stop_although_handles_remain() {
    let _others = with_others();
    // Another test could take a real port in between.
    let network = grapevine_cluster::transport::MemoryNetwork::new();
    let addr = "10.0.0.1:9000".parse().unwrap();
    let start = || quick().transport(network.bind(addr).unwrap()).start().unwrap();
    let stopped = start();
    stopped.stop();
    let left = start();
    left.leave(LONG).unwrap();
    assert_eq!(start().addr(), stopped.addr());
}

#[test]
fn unread_queues_hold_few_old_values() {
    let _others = with_others();
    let node = quick().start().unwrap();
    let write = || {
        for number in 0..400 {
            node.set("report", format!("{number}{}", "x".repeat(60_000))).unwrap();
        }
    };
    let _watch = node.watch("");
    write();
    assert_eq!(node.stats().events_missed, 0, "a watch queues only keys");
    let events = node.subscribe(EventFilter::all().kinds([EventKind::Update]));
    write();
    assert!(matches!(events.try_recv(), Ok(Event::Missed { count: 121, .. })));
}
