//! Catching up takes linear time. Virtual time can't show that, so these tests count work.

use std::time::Duration;

use crate::protocol::state::STEPS;
use crate::sim::Sim;
use crate::{Node, SetOptions};

/// Compares the steps through sorted maps for each of few and of many writes. One member gets the
/// writes at once, and another one joins afterward.
#[track_caller]
fn assert_linear(write: impl Fn(&Node, &str, &str)) {
    let [few, many] = [400, 1_600].map(|count| {
        let sim = Sim::new(1);
        let writer = sim.start(Node::builder().send_budget(1 << 30)).unwrap();
        let start = || sim.start(Node::builder().seed(writer.addr())).unwrap();
        let reader = start();
        let _messages = reader.topic("news").unwrap().subscribe();
        sim.run_for(Duration::from_secs(5));
        STEPS.set(0);
        for number in 0..count {
            write(&writer, &format!("key/{number}"), &"x".repeat(1_100));
        }
        sim.run_for(Duration::from_secs(2));
        assert!(reader.stats().bytes_received > count * 1_100);
        start().wait_joined(Duration::from_secs(10)).unwrap();
        STEPS.get() / count
    });
    assert!(many < few * 3 / 2, "{few} steps each for few writes, and {many} for many");
}

fn with_and_without_ttl() -> [SetOptions; 2] {
    [SetOptions::new(), SetOptions::new().ttl(Duration::from_secs(3_600))]
}

#[test]
fn backlog_of_values_takes_linear_time() {
    for options in with_and_without_ttl() {
        assert_linear(|node, key, value| _ = node.set_with(key, value, options).unwrap());
    }
}

#[test]
fn backlog_of_shared_keys_takes_linear_time() {
    for options in with_and_without_ttl() {
        assert_linear(|node, key, value| {
            node.shared().set_with(key, value, options).unwrap();
        });
    }
}

#[test]
fn backlog_of_messages_takes_linear_time() {
    assert_linear(|node, _, value| node.topic("news").unwrap().publish(value).unwrap());
}
