//! Tests for node startup and shutdown: stop, leave, drop and panic.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::event::{Event, EventFilter, EventKind};
use crate::runtime::subscription::Subscription;
use crate::runtime::tests::model::net::{Net, alone, pair, settings, start_with};
use crate::runtime::tests::model::{Pace, explore_at_any_pace, node_threads, secs};
use crate::sync::model::elapsed;
use crate::sync::model::thread::{refuse_after, spawn};

const THREE: [&str; 3] = ["grapevine-detector", "grapevine-gossip", "grapevine-receiver"];

/// Returns all events of a subscription. `Stopped` must be the last one, and occur once.
pub(super) fn until_the_end(events: &Subscription) -> Vec<Event> {
    let got: Vec<Event> = events.iter().collect();
    let stopped: Vec<usize> =
        (1..=got.len()).filter(|n| matches!(got[*n - 1], Event::Stopped { .. })).collect();
    assert_eq!(stopped, [got.len()], "{got:?}");
    got
}

#[test]
fn start_returns_with_three_threads_and_drop_with_none() {
    explore_at_any_pace(|pace| {
        let (node, events, socket) = alone();
        assert_eq!(node_threads(), THREE);
        node.ensure_running().unwrap();
        drop(node);
        assert_eq!(node_threads(), [""; 0]);
        assert_eq!(until_the_end(&events), [Event::Stopped { panicked: None }]);
        assert_eq!(Arc::strong_count(&socket), 1, "the node has released the socket");
        assert!(pace == Pace::Hasty || elapsed().is_zero(), "it took {:?}", elapsed());
    });
}

#[test]
fn failed_thread_start_ends_the_threads_before_it() {
    explore_at_any_pace(|pace| {
        for before in 0..3 {
            let socket = Net::default().bind(1);
            refuse_after(before);
            assert!(matches!(start_with(&socket, settings()), Err(Error::Thread { .. })));
            assert_eq!(node_threads(), [""; 0]);
            assert_eq!(Arc::strong_count(&socket), 1);
        }
        assert!(pace == Pace::Hasty || elapsed().is_zero(), "it took {:?}", elapsed());
    });
}

#[test]
fn node_ends_once_if_several_threads_end_it() {
    explore_at_any_pace(|pace| {
        let (node, events, socket) = alone();
        let reader = spawn(move || until_the_end(&events));
        let (stopper, leaver, waiter, setter) =
            (node.clone(), node.clone(), node.clone(), node.clone());
        let threads = [
            spawn(move || {
                stopper.stop();
                assert_eq!(node_threads(), [""; 0], "`stop` waits for the threads");
                assert!(matches!(stopper.ensure_running(), Err(Error::Stopped)));
                assert!(matches!(stopper.set("late", &1), Err(Error::Stopped)));
            }),
            spawn(move || match leaver.leave(secs(1)) {
                Ok(()) => assert_eq!(node_threads(), [""; 0]),
                Err(other) => assert!(matches!(other, Error::Stopped)),
            }),
            spawn(move || {
                assert!(!waiter.wait_until(Duration::MAX, |node| {
                    node.value(node.addr(), "never").is_some()
                }))
            }),
            spawn(move || match setter.set("key", &1) {
                Ok(version) => assert_eq!(version, 2),
                Err(other) => assert!(matches!(other, Error::Stopped)),
            }),
        ];
        drop(node);
        for thread in threads {
            thread.join().unwrap();
        }
        reader.join().unwrap();
        assert_eq!(node_threads(), [""; 0]);
        assert_eq!(Arc::strong_count(&socket), 1);
        assert!(pace == Pace::Hasty || elapsed().is_zero(), "it took {:?}", elapsed());
    });
}

#[test]
fn last_of_several_handles_ends_the_node() {
    explore_at_any_pace(|pace| {
        let (node, events, socket) = alone();
        let threads = [1, 2].map(|n| {
            let node = node.clone();
            spawn(move || {
                let another = node.clone();
                drop(node);
                another.set("key", &n).unwrap();
            })
        });
        drop(node);
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(node_threads(), [""; 0], "the last handle ends the threads");
        assert_eq!(until_the_end(&events).len(), 3);
        assert_eq!(Arc::strong_count(&socket), 1);
        assert!(pace == Pace::Hasty || elapsed().is_zero(), "it took {:?}", elapsed());
    });
}

/// A subscription created before the stop receives `Stopped`, and one created during the stop
/// doesn't block forever.
#[test]
fn subscription_during_a_stop_ends() {
    explore_at_any_pace(|_| {
        let (node, events, _socket) = alone();
        let (late, stopper) = (node.clone(), node.clone());
        let late = spawn(move || late.subscribe(EventFilter::all()).iter().collect::<Vec<_>>());
        let setter = node.clone();
        let setter = spawn(move || drop(setter.set("key", &1)));
        stopper.stop();
        until_the_end(&events);
        let got = late.join().unwrap();
        assert!(got.is_empty() || matches!(got.last(), Some(Event::Stopped { .. })), "{got:?}");
        setter.join().unwrap();
    });
}

/// If one or more threads panic, the node stops. The event and the handles report the first panic.
#[test]
fn panic_in_a_thread_stops_the_node_and_is_reported() {
    for names in [&THREE[..1], &THREE[1..2], &THREE[2..], &THREE] {
        explore_at_any_pace(move |pace| {
            let (node, other, socket) = pair();
            let events = node.subscribe(EventFilter::all().kinds([]));
            let waiter = node.clone();
            let waiter = spawn(move || waiter.wait_until(Duration::MAX, |_| false));
            socket.panics.lock().unwrap().extend(names);
            // Two of the threads soon use the socket, the detector when it suspects the peer.
            other.stop();
            let reported = match events.recv_timeout(secs(600)).ok() {
                Some(Event::Stopped { panicked: Some(reported) }) => reported,
                // With a hasty clock, the detector may have suspected the peer earlier.
                None if pace == Pace::Hasty => {
                    node.stop();
                    assert!(!waiter.join().unwrap());
                    return;
                }
                other => panic!("{other:?}"),
            };
            assert!(names.contains(&reported));
            let ended_at = elapsed();
            assert_eq!(events.recv(), None);
            let running = node.ensure_running();
            assert!(matches!(running, Err(Error::ThreadPanicked { thread }) if thread == reported));
            assert!(matches!(node.set("a", &1), Err(Error::ThreadPanicked { .. })));
            assert!(matches!(node.leave(secs(1)), Err(Error::ThreadPanicked { .. })));
            assert!(!waiter.join().unwrap());
            drop(node);
            assert_eq!(node_threads(), [""; 0]);
            assert!(
                pace == Pace::Hasty || elapsed() == ended_at,
                "it took {:?}",
                elapsed() - ended_at
            );
        });
    }
}

/// A custom transport or logger runs on the node's threads, and may stop it.
#[test]
fn node_can_be_stopped_from_its_own_threads() {
    explore_at_any_pace(|pace| {
        let (node, other, socket) = pair();
        let (stopper, events) = (node.clone(), node.subscribe(EventFilter::all().kinds([])));
        *socket.when_sending.lock().unwrap() = Some(Box::new(move || stopper.stop()));
        let second = node.clone();
        let second = spawn(move || {
            second.wait_until(secs(1), |_| false);
            second.stop();
        });
        assert_eq!(until_the_end(&events).len(), 1);
        second.join().unwrap();
        let ended_at = elapsed();
        let not_called = socket.when_sending.lock().unwrap().take();
        drop((node, not_called));
        assert_eq!(node_threads(), THREE, "the other node's threads");
        assert!(pace == Pace::Hasty || elapsed() == ended_at, "it took {:?}", elapsed() - ended_at);
        drop(other);
    });
}

#[test]
fn leaving_node_is_reported_as_left() {
    explore_at_any_pace(|pace| {
        let (node, other, _socket) = pair();
        let left = other.subscribe(EventFilter::all().kinds([EventKind::PeerLeft]));
        let leaver = node.clone();
        let second = node.clone();
        let leaver = spawn(move || leaver.leave(secs(5)));
        let second = second.leave(secs(5));
        let first = leaver.join().unwrap();
        for ended in [&first, &second] {
            assert!(
                matches!(ended, Ok(()) | Err(Error::Stopped)) || pace == Pace::Hasty,
                "{ended:?}"
            );
        }
        assert!(first.is_ok() || second.is_ok() || pace == Pace::Hasty, "{first:?} {second:?}");
        assert_eq!(node_threads(), THREE, "the other node's threads");
        assert!(
            pace == Pace::Hasty
                || matches!(left.recv(), Some(Event::PeerLeft { peer, .. }) if peer == node.addr())
        );
    });
}

/// Stopping does not wait for the threads that resolve names.
#[test]
fn node_stops_while_a_seed_is_resolved() {
    explore_at_any_pace(|pace| {
        let socket = Net::default().bind(1);
        let seeds = vec!["localhost:2".to_owned()];
        let node = start_with(&socket, Config { seeds, ..settings() }).unwrap();
        let second = node.clone();
        let second = spawn(move || drop(second));
        drop(node);
        second.join().unwrap();
        assert_eq!(node_threads(), [""; 0]);
        assert!(pace == Pace::Hasty || elapsed().is_zero(), "it took {:?}", elapsed());
    });
}

/// Stopping does not wait for the backoff after receive errors, which lasts up to a second.
#[test]
fn node_stops_while_its_socket_fails() {
    explore_at_any_pace(|pace| {
        let (node, _events, socket) = alone();
        socket
            .receive_errors
            .lock()
            .unwrap()
            .extend([io::ErrorKind::Other; 15 * crate::runtime::ERRORS_IN_A_ROW as usize]);
        node.wait_until(secs(3), |_| false);
        let stopped_at = elapsed();
        drop(node);
        assert!(
            pace == Pace::Hasty || elapsed() == stopped_at,
            "it took {:?}",
            elapsed() - stopped_at
        );
    });
}
