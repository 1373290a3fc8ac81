//! Tests of deadlines. No thread may wake late, not even by a microsecond.

use std::time::Duration;

use crate::event::Event;
use crate::node::Node;
use crate::node::SetOptions;
use crate::runtime::tests::model::net::{alone, pair};
use crate::runtime::tests::model::{Pace, explore, explore_at_any_pace, ms, secs};
use crate::sync::model::elapsed;
use crate::sync::model::thread::{sleep, spawn};

#[test]
fn waiting_ends_with_the_condition() {
    explore_at_any_pace(|pace| {
        let (node, _events, _socket) = alone();
        let setter = node.clone();
        let setter = spawn(move || {
            sleep(ms(500));
            setter.set("a", &1).unwrap();
        });
        let waiters = [Duration::MAX, secs(600)].map(|timeout| {
            let waiter = node.clone();
            spawn(move || {
                let seen =
                    waiter.wait_until(timeout, |node| node.value(node.addr(), "a").is_some());
                match pace {
                    Pace::Patient => {
                        assert!(seen && elapsed() == ms(500), "{seen} at {:?}", elapsed())
                    }
                    Pace::Hasty => assert!(seen || elapsed() >= timeout, "{:?}", elapsed()),
                }
            })
        });
        setter.join().unwrap();
        for waiter in waiters {
            waiter.join().unwrap();
        }
    });
}

#[test]
fn wait_ends_at_its_timeout() {
    explore(|| {
        let (node, _events, _socket) = alone();
        let setter = node.clone();
        let setter = spawn(move || {
            sleep(ms(500));
            setter.set("a", &1).unwrap();
        });
        assert!(!node.wait_until(Duration::ZERO, |_| false));
        assert_eq!(elapsed(), ms(0));
        assert!(!node.wait_until(ms(500), |_| false));
        assert_eq!(elapsed(), ms(500));
        setter.join().unwrap();
        assert!(node.wait_until(Duration::ZERO, |node| node.value(node.addr(), "a").is_some()));
    });
}

/// Frequent changes and a slow condition do not delay the timeout.
#[test]
fn wait_ends_in_time_despite_many_changes() {
    explore(|| {
        let (node, _events, _socket) = alone();
        let (setter, busy) = (node.clone(), node.clone());
        let setter = spawn(move || {
            for n in 0..20 {
                setter.set("a", &n).unwrap();
                sleep(ms(10));
            }
        });
        let slow = |_: &_| {
            sleep(ms(15));
            false
        };
        assert!(!node.wait_until(ms(50), slow));
        assert!(elapsed() <= ms(80), "{:?}", elapsed());
        // A condition that makes changes wakes itself.
        let mut tries = 0;
        let trying = |node: &Node| {
            tries += 1;
            node.set("tries", &tries).unwrap();
            sleep(ms(15));
            false
        };
        let began = elapsed();
        assert!(!busy.wait_until(ms(50), trying));
        assert!(elapsed() - began <= ms(80), "{:?}", elapsed() - began);
        setter.join().unwrap();
    });
}

/// An earlier deadline wakes the detector at any moment.
#[test]
fn ttl_ends_on_time() {
    explore(|| {
        let (node, events, _socket) = alone();
        let began = elapsed();
        let setters = [(ms(30), "a"), (ms(20), "b")].map(|(ttl, key)| {
            let node = node.clone();
            spawn(move || node.set_with(key, &1, SetOptions::new().ttl(ttl)).unwrap())
        });
        let mut ended = Vec::new();
        while ended.len() < 2 {
            if let Event::Expire { key, .. } = events.recv().unwrap() {
                assert_eq!(elapsed() - began, ms(if &*key == "a" { 30 } else { 20 }), "{key}");
                ended.push(key);
            }
        }
        for setter in setters {
            setter.join().unwrap();
        }
    });
}

/// The gossip thread sleeps until the next interval. A write wakes it earlier to send rumors.
#[test]
fn change_arrives_before_the_next_interval() {
    explore(|| {
        let (node, other, _socket) = pair();
        let began = elapsed();
        let setters = ["a", "b"].map(|key| {
            let node = node.clone();
            spawn(move || node.set(key, &1).unwrap())
        });
        let both =
            |other: &Node| ["a", "b"].iter().all(|key| other.value(node.addr(), key).is_some());
        assert!(other.wait_until(secs(600), both));
        // The second change may wait for the next batch.
        assert!(elapsed() - began <= ms(200), "it took {:?}", elapsed() - began);
        for setter in setters {
            setter.join().unwrap();
        }
    });
}
