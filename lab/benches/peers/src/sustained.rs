//! The rates that shared keys and topics can sustain. chitchat has neither.

use std::collections::VecDeque;
use std::thread::sleep;
use std::time::{Duration, Instant};

use grapevine_cluster::{Delivery, Node, SharedKeys, Topic};
use serde_json::{Value, json};

use crate::scenarios::random_text;
use crate::usage::Usage;
use crate::{Outcome, Settings};

/// The longest wait for a join, for a value, or for room to publish.
const TIMEOUT: Duration = Duration::from_secs(90);

/// One node rewrites its keys in turn. It waits until everyone has a key's previous value, so no
/// write is skipped and no backlog can build up.
pub fn shared_keys(settings: &Settings) -> Outcome<Value> {
    let nodes = start(settings)?;
    let tables: Vec<SharedKeys> = nodes.iter().map(Node::shared).collect();
    let mut keys: VecDeque<String> = (0..settings.keys).map(|key| format!("key-{key}")).collect();
    measure(settings, || {
        keys.rotate_left(1);
        let previous = tables[0].value(&keys[0])?;
        let has_arrived = |table: &SharedKeys| table.value(&keys[0]).is_ok_and(|it| it == previous);
        let deadline = Instant::now() + TIMEOUT;
        while !tables.iter().all(has_arrived) {
            if Instant::now() > deadline {
                return Err("a write has not arrived".into());
            }
            sleep(Duration::from_millis(1));
        }
        tables[0].set(&keys[0], random_text(settings.value_bytes))?;
        Ok(())
    })
}

/// One node publishes as fast as it may, and every node must receive every message.
pub fn topic(settings: &Settings) -> Outcome<Value> {
    let nodes = start(settings)?;
    let topics = nodes.iter().map(|node| node.topic("news")).collect::<Result<Vec<_>, _>>()?;
    let subscriptions: Vec<_> = topics.iter().map(Topic::subscribe).collect();
    let receive = || {
        let deliveries =
            subscriptions.iter().flat_map(|it| std::iter::from_fn(|| it.try_recv().ok()));
        deliveries.filter(|delivery| matches!(delivery, Delivery::Message(_))).count()
    };
    let mut pending = 0;
    let report = measure(settings, || {
        topics[0].publish_timeout(random_text(settings.value_bytes), TIMEOUT)?;
        pending += nodes.len();
        pending -= receive();
        Ok(())
    })?;
    sleep(Duration::from_secs(3));
    pending -= receive();
    if pending > 0 {
        return Err(format!("{pending} deliveries are lost or late").into());
    }
    Ok(report)
}

fn start(settings: &Settings) -> Outcome<Vec<Node>> {
    let mut nodes: Vec<Node> = Vec::new();
    for _ in 0..settings.nodes {
        let seed = nodes.first().map(|seed| seed.addr().to_string());
        let node = Node::builder().bind("127.0.0.1:0").seeds(seed).start()?;
        node.wait_joined(TIMEOUT)?;
        nodes.push(node);
    }
    Ok(nodes)
}

/// Calls `write` for two periods. The first only uses up the burst allowance.
fn measure(settings: &Settings, mut write: impl FnMut() -> Outcome<()>) -> Outcome<Value> {
    let mut period = || -> Outcome<Value> {
        let before = Usage::read();
        let mut writes = 0.0;
        while before.at.elapsed().as_secs() < settings.seconds {
            write()?;
            writes += 1.0;
        }
        let after = Usage::read();
        let seconds = (after.at - before.at).as_secs_f64();
        let cpu_seconds = (after.cpu - before.cpu).as_secs_f64();
        Ok(json!({
            "writes_per_s": writes / seconds,
            "payload_kb_per_s": writes * settings.value_bytes as f64 / 1e3 / seconds,
            "cpu_millicores": cpu_seconds * 1e3 / seconds / settings.nodes as f64,
        }))
    };
    period()?;
    period()
}
