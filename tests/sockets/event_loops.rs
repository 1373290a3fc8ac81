//! Watches and subscriptions in an `epoll` loop, both edge-triggered and level-triggered.
//!
//! The loops do only what the documentation of `Pollable` asks for: after each wake-up, they read
//! until they get an error.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::{Change, Event, EventFilter, Limits, Node, SetOptions, TryRecvError};

use crate::common::event_loop::{EDGE, EventLoop, ROUNDS, drain, for_each_seed};
use crate::{LONG, quick, with_others};

fn node_with_queues_of(events: usize) -> Node {
    let mut limits = Limits::default();
    limits.events = events;
    quick().limits(limits).start().unwrap()
}

/// Publishes events that change nothing for a watch.
fn renew(node: &Node, times: usize) {
    for _ in 0..times {
        node.set_with("k/renewed", 0, SetOptions::new().ttl(LONG * 10)).unwrap();
    }
}

/// Writes a random burst, and then the number of the round to `k/round`.
fn write_round(node: &Node, mut rng: Rng, round: u32) {
    for _ in 0..rng.usize(..20) {
        let key = format!("k/{}", rng.u8(..4));
        match rng.u8(..6) {
            0 => drop(node.set(&key, rng.u8(..2)).unwrap()),
            1 => drop(node.delete(&key).unwrap()),
            2 => thread::yield_now(),
            _ => renew(node, rng.usize(..12)),
        }
    }
    node.set("k/round", round).unwrap();
}

/// Writes rounds while the loop reads them. `read` drains the source, and returns the latest round
/// that it has seen.
fn follow_rounds(
    node: &Node,
    event_loop: &EventLoop,
    rng: &mut Rng,
    what: &str,
    mut read: impl FnMut() -> Option<u32>,
) {
    for round in 0..ROUNDS {
        // Let the loop see an overflow that changes nothing, with nothing after it.
        renew(node, rng.usize(..20));
        event_loop.settle(what, || _ = read());
        let writer = rng.fork();
        thread::scope(|scope| {
            scope.spawn(|| write_round(node, writer, round));
            event_loop.run(what, || read() == Some(round));
        });
        event_loop.settle(what, || _ = read());
    }
}

#[test]
fn watch_wakes_an_edge_triggered_loop_after_an_overflow_that_changes_nothing() {
    let _others = with_others();
    let node = node_with_queues_of(8);
    renew(&node, 1);
    let watch = node.watch("k/").pollable().unwrap();
    let event_loop = EventLoop::new(&watch, EDGE);
    let drain = || while watch.try_recv().is_ok() {};
    event_loop.settle("at first", drain);
    renew(&node, 20);
    event_loop.settle("after the overflow", drain);

    node.set("k/new", 1).unwrap();
    assert!(event_loop.wakes_within(Duration::ZERO));
    assert!(matches!(watch.try_recv(), Ok(Change::Added(entry)) if &*entry.key == "k/new"));
}

#[test]
fn watch_delivers_every_change_and_its_end() {
    let _others = with_others();
    for_each_seed(|rng, trigger, what| {
        let node = node_with_queues_of(rng.usize(1..10));
        let watch = node.watch("k/").pollable().unwrap();
        let event_loop = EventLoop::new(&watch, trigger);
        let mut reader = rng.fork();
        let mut view = BTreeMap::new();
        follow_rounds(&node, &event_loop, rng, what, || {
            for change in drain!(watch, reader) {
                match change {
                    Change::Added(it) | Change::Updated(it) => view.insert(it.key, it.value),
                    Change::Removed(it) => view.remove(&it.key),
                };
            }
            view.get("k/round").map(|round| round.decode().unwrap())
        });
        let found = node.find("k/").into_iter().map(|entry| (entry.key, entry.value));
        assert_eq!(view, found.collect(), "{what}");

        renew(&node, 20);
        node.stop();
        event_loop.run(what, || {
            drain!(watch, reader);
            watch.try_recv() == Err(TryRecvError::Disconnected)
        });
    });
}

#[test]
fn subscription_delivers_the_latest_event_and_its_end() {
    let _others = with_others();
    for_each_seed(|rng, trigger, what| {
        let node = node_with_queues_of(rng.usize(1..10));
        let filter = EventFilter::all().key_prefix("k/");
        let events = if rng.bool() {
            node.subscribe(filter.with_current_state())
        } else {
            node.subscribe(filter)
        };
        let events = events.pollable().unwrap();
        let event_loop = EventLoop::new(&events, trigger);
        let mut reader = rng.fork();
        let mut round = None;
        follow_rounds(&node, &event_loop, rng, what, || {
            for event in drain!(events, reader) {
                if let Event::Update { key, value, .. } = event
                    && &*key == "k/round"
                {
                    round = round.max(Some(value.decode().unwrap()));
                }
            }
            round
        });

        node.stop();
        event_loop.run(what, || {
            drain!(events, reader);
            events.try_recv() == Err(TryRecvError::Disconnected)
        });
    });
}
