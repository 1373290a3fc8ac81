//! Tests for the threads' building blocks, under every possible schedule where that is feasible.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::event::{Event, EventFilter};
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::Core;
use crate::runtime::lock::Alarm;
use crate::runtime::subscription::Subscribers;
use crate::runtime::tests::model::ending::until_the_end;
use crate::runtime::tests::model::net::{Net, Socket, settings};
use crate::runtime::tests::model::{exhaust, explore, ms, secs};
use crate::runtime::{Runtime, drain, receive, sleep_until_due};
use crate::sync::model::thread::{sleep, spawn};
use crate::sync::model::{AtomicU64, Mutex, Ordering, elapsed};
use crate::sync::wall_clock;

fn runtime() -> (Arc<Runtime>, Arc<Socket>) {
    let socket = Net::default().bind(1);
    let addr = SocketAddr::from(([127, 0, 0, 1], 1));
    let node = Core::new(settings(), PeerAddr::from(addr), Instant::ZERO, wall_clock(), 1).unwrap();
    let runtime = Runtime::new(node, socket.clone(), None);
    runtime.start_clock();
    (runtime, socket)
}

/// A ring wakes the thread, whether it comes before, during or after the start of the wait.
#[test]
fn alarm_wakes_its_thread_under_every_schedule() {
    exhaust(|| {
        let alarm = Arc::new(Alarm::default());
        let ringer = alarm.clone();
        let ringer = spawn(move || ringer.ring());
        alarm.wait(secs(1));
        assert_eq!(elapsed(), ms(0));
        ringer.join().unwrap();
    });
}

/// Two threads move the loop's deadline earlier.
#[test]
fn work_is_done_at_its_deadline() {
    explore(|| {
        let (runtime, _socket) = runtime();
        let due = Arc::new(Mutex::new(secs(600)));
        let movers = [secs(7), secs(3)].map(|to| {
            let (runtime, due) = (runtime.clone(), due.clone());
            spawn(move || {
                let mut due = due.lock();
                *due = (*due).min(to);
                let nearest = *due;
                drop(due);
                runtime.gossip.set(Instant::ZERO + nearest);
            })
        });
        let worker = runtime.clone();
        let worker = spawn(move || {
            let mut done = 0;
            while sleep_until_due(&worker, &worker.gossip, |_| Instant::ZERO + *due.lock()) {
                assert_eq!(worker.now(), Instant::ZERO + secs(3));
                *due.lock() = secs(600);
                done += 1;
            }
            assert_eq!(done, 1);
        });
        for mover in movers {
            mover.join().unwrap();
        }
        sleep(secs(10));
        runtime.stop(None);
        worker.join().unwrap();
        assert_eq!(elapsed(), secs(10));
    });
}

/// A change wakes the caller, whether it comes before, during or after the start of the wait.
#[test]
fn change_ends_a_wait_under_every_schedule() {
    exhaust(|| {
        let (runtime, _socket) = runtime();
        let value = Arc::new(AtomicU64::new(0));
        let (setter, set) = (runtime.clone(), value.clone());
        let setter = spawn(move || {
            set.store(1, Ordering::SeqCst);
            setter.notify();
        });
        assert!(runtime.wait_until(Duration::MAX, || value.load(Ordering::SeqCst) == 1));
        setter.join().unwrap();
    });
}

#[test]
fn stop_ends_all_waits() {
    explore(|| {
        let (runtime, _socket) = runtime();
        let waiters = [1, 2].map(|_| {
            let runtime = runtime.clone();
            spawn(move || assert!(!runtime.wait_until(Duration::MAX, || false)))
        });
        runtime.stop(None);
        for waiter in waiters {
            waiter.join().unwrap();
        }
        assert_eq!(elapsed(), ms(0));
    });
}

/// If several threads stop a node at once, handles and subscriptions report the same reason.
#[test]
fn stop_is_reported_with_the_same_reason_everywhere() {
    explore(|| {
        let (runtime, _socket) = runtime();
        let events = Subscribers::subscribe(&runtime.subscribers, EventFilter::all(), 2);
        let threads = [Some("first"), Some("second"), None].map(|reason| {
            let runtime = runtime.clone();
            spawn(move || runtime.stop(reason))
        });
        for thread in threads {
            thread.join().unwrap();
        }
        let reported = match until_the_end(&events)[..] {
            [Event::Stopped { panicked }] => panicked,
            ref other => panic!("{other:?}"),
        };
        match (runtime.check_running(), reported) {
            (Err(Error::ThreadPanicked { thread: name }), Some(reported)) => {
                assert_eq!(name, reported)
            }
            (Err(Error::Stopped), None) => {}
            different => panic!("{different:?}"),
        }
    });
}

/// The detector waits until the receiver has processed the datagrams in the socket, even if a
/// receive call times out at this very moment.
#[test]
fn waiting_datagrams_are_processed_before_a_suspicion() {
    explore(|| {
        let (runtime, socket) = runtime();
        let receiver = runtime.clone();
        let receiver = spawn(move || receive(&receiver));
        for n in 1..3 {
            sleep(secs(1));
            socket.arrive(&[1], SocketAddr::from(([127, 0, 0, 1], 2)));
            drain(&runtime);
            assert_eq!(elapsed(), secs(n));
            assert_eq!(runtime.stats().datagrams_received, n);
        }
        runtime.stop(None);
        receiver.join().unwrap();
    });
}

/// The detector does not wait for a receiver that has exited.
#[test]
fn stop_ends_the_wait_for_the_receiver() {
    explore(|| {
        let (runtime, _socket) = runtime();
        let (receiver, detector) = (runtime.clone(), runtime.clone());
        let threads = [spawn(move || receive(&receiver)), spawn(move || drain(&detector))];
        runtime.stop(None);
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(elapsed(), ms(0));
    });
}
