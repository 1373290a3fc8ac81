//! Tests of subscriptions.

use std::sync::Arc;

use crate::event::{Event, EventFilter};
use crate::member::PeerAddr;
use crate::runtime::subscription::Subscribers;
use crate::runtime::tests::model::ending::until_the_end;
use crate::runtime::tests::model::net::alone;
use crate::runtime::tests::model::{Pace, exhaust, explore_at_any_pace, secs};
use crate::sync::Mutex;
use crate::sync::model::elapsed;
use crate::sync::model::thread::spawn;

fn version(event: &Event) -> u64 {
    match event {
        Event::Update { version, .. } => *version,
        other => panic!("{other:?}"),
    }
}

/// Six events enter a queue of two. Each one is read in order, or counted as missed.
#[test]
fn lost_events_are_counted() {
    explore_at_any_pace(|pace| {
        let (node, events, _socket) = alone();
        let setters = [1, 2].map(|setter| {
            let node = node.clone();
            spawn(move || {
                for n in 0..3 {
                    node.set("key", &(setter, n)).unwrap();
                }
            })
        });
        let reader = spawn(move || {
            let mut missed = 0;
            let mut versions = Vec::new();
            for event in until_the_end(&events) {
                match event {
                    Event::Missed { count } => missed += count,
                    Event::Stopped { .. } => {}
                    update => versions.push(version(&update)),
                }
            }
            assert!(versions.is_sorted_by(|a, b| a < b), "{versions:?}");
            assert_eq!(versions.len() as u64 + missed, 6, "{versions:?} and {missed} missed");
            missed
        });
        for setter in setters {
            setter.join().unwrap();
        }
        node.stop();
        assert_eq!(reader.join().unwrap(), node.stats().events_missed);
        assert!(pace == Pace::Hasty || elapsed().is_zero(), "it took {:?}", elapsed());
    });
}

#[test]
fn subscriptions_come_and_go_while_events_are_published() {
    explore_at_any_pace(|_| {
        let (node, events, _socket) = alone();
        let setter = node.clone();
        let setter = spawn(move || {
            for n in 0..2 {
                setter.set("key", &n).unwrap();
            }
        });
        let others = [1, 2].map(|_| {
            let node = node.clone();
            spawn(move || {
                let events = node.subscribe(EventFilter::all().kinds([crate::EventKind::Update]));
                let first = events.try_recv().ok();
                assert!(node.stats().own_keys <= 2);
                assert!(matches!(first, None | Some(Event::Update { .. })), "{first:?}");
            })
        });
        assert_eq!((version(&events.recv().unwrap()), version(&events.recv().unwrap())), (2, 3));
        setter.join().unwrap();
        for other in others {
            other.join().unwrap();
        }
        node.set("key", "last").unwrap();
        assert_eq!(version(&events.recv().unwrap()), 4);
        assert_eq!(events.recv_timeout(secs(1)).ok(), None);
        assert_eq!(node.stats().events_missed, 0, "a dropped subscription misses nothing");
    });
}

fn event(generation: u64) -> Event {
    Event::NewPeer {
        peer: PeerAddr::from(std::net::SocketAddr::from(([127, 0, 0, 1], 1))),
        generation,
    }
}

/// `Stopped` comes after the waiting event, although the queue is full.
#[test]
fn stopped_is_the_last_event_under_every_schedule() {
    exhaust(|| {
        let subscribers = Arc::new(Mutex::new(Subscribers::default()));
        let events = Subscribers::subscribe(&subscribers, EventFilter::all(), 1);
        subscribers.lock().publish(&event(1));
        let reader = spawn(move || (until_the_end(&events), events));
        {
            let mut subscribers = subscribers.lock();
            subscribers.publish(&Event::Stopped { panicked: None });
            subscribers.close();
        }
        let (got, _events) = reader.join().unwrap();
        let stopped = Event::Stopped { panicked: None };
        assert_eq!(got, [event(1), stopped]);
    });
}

/// The reader takes one change per signal, so a lost signal would leave it waiting forever.
#[test]
fn select_misses_no_wakeup() {
    explore_at_any_pace(|_| {
        let (node, _events, _socket) = alone();
        node.set("k/0", &0).unwrap();
        let watch = node.watch("k/");
        let setter = node.clone();
        let setter = spawn(move || {
            for key in ["k/1", "k/2", "k/3"] {
                setter.set(key, &0).unwrap();
            }
        });
        let readable = watch.readable();
        let mut changes = Vec::new();
        while readable.recv_timeout(std::time::Duration::MAX).is_ok() {
            changes.extend(watch.try_recv());
            if changes.len() == 4 {
                node.stop();
            }
        }
        assert_eq!(changes.len(), 4);
        setter.join().unwrap();
    });
}
