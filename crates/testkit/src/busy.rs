//! An application that doesn't go quiet before its node leaves.

use std::sync::mpsc;
use std::time::Duration;

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Error, Node};

use crate::{ms, secs};

/// How long a node without calls may take to stop on a LAN.
pub const STOP_WITHIN: Duration = secs(2);
const PERIOD: Duration = ms(100);
/// The name of the application's own key, shared key and topic.
const NAME: &str = "busy";

/// How a leave went.
pub struct Stop {
    /// What [`Node::leave`] returned.
    pub result: Result<(), Error>,
    took: Duration,
    accepted_writes: usize,
}

impl Stop {
    /// Describes the problem if the leave took longer than `limit`, or accepted new work. A
    /// simulated node has no calls to drain, so it has to refuse writes from the start.
    pub fn problem(&self, limit: Duration) -> Option<String> {
        let Stop { took, accepted_writes, .. } = *self;
        (took > limit || accepted_writes > 0).then(|| {
            format!("the leave took {took:.2?} of {limit:.2?}, with {accepted_writes} new writes")
        })
    }
}

/// Lets a node leave while its application writes and publishes whatever the node still accepts.
pub fn leave(sim: &Sim, node: &Node, timeout: Duration) -> Stop {
    let start = sim.elapsed();
    let mut due = start;
    let writer = node.clone();
    let (sender, accepted) = mpsc::channel();
    let application = move |now: Duration| {
        if now >= due {
            due = now + PERIOD;
            let _ = sender.send(write(&writer, now.as_secs_f64()));
        }
    };
    let result = sim.with_background_task(application, || node.leave(timeout));
    Stop { result, took: sim.elapsed() - start, accepted_writes: accepted.try_iter().sum() }
}

/// Tries each kind of write, and returns how many the node has accepted.
fn write(node: &Node, value: f64) -> usize {
    let mut results = vec![
        node.set(NAME, value).map(drop),
        node.topic(NAME).and_then(|topic| topic.publish_timeout(value, Duration::ZERO)),
    ];
    // A shared write would block until the node has joined.
    if node.wait_joined(Duration::ZERO).is_ok() {
        results.push(node.shared().set(NAME, value).map(drop));
    }
    results.iter().flatten().count()
}
