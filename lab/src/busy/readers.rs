//! A real node that keeps writing and sending heartbeats while other threads read from it.

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use grapevine_cluster::{Builder, Config, EventFilter, MemberFilter, Node, Value};

use crate::Settings;

/// Starts four nodes on loopback. The last `owners` of them share the entries evenly.
fn cluster(settings: Settings, interval: Duration) -> Vec<Node> {
    let owners = settings.number("owners", 3);
    let entries = settings.number("entries", 100_000);
    let value = Value::encode("192.0.2.100:8080").unwrap();
    let mut nodes: Vec<Node> = Vec::new();
    for remaining in (0..4).rev() {
        let mut config = Config::default();
        config.interval = interval;
        config.limits.keys = 1 << 20;
        config.seeds.extend(nodes.first().map(|seed| seed.addr().to_string()));
        if remaining < owners {
            let entry = |number| (format!("key/{number:08}"), value.clone());
            config.initial = (0..entries / owners).map(entry).collect();
        }
        nodes.push(Builder::from(config).start().unwrap());
    }
    for node in &nodes {
        assert!(node.wait_until(Duration::from_secs(60), |node| {
            node.members(MemberFilter::alive().without_self()).len() == 3
        }));
    }
    thread::sleep(Duration::from_secs(3));
    nodes
}

fn read(settings: Settings, node: &Node) {
    if settings.has("watch") {
        black_box(node.watch(""));
    } else if settings.has("state") {
        black_box(node.subscribe(EventFilter::all().with_current_state()));
    } else if settings.has("metrics") {
        black_box(node.metrics());
    } else if settings.has("control") {
        // Keeps a core busy without using the node, to show the delays that the scheduler causes.
        black_box(vec![1_u8; 1 << 20]);
    } else {
        black_box(node.find(""));
    }
}

pub fn run(settings: Settings) {
    let interval = Duration::from_millis(settings.number("interval", 100));
    let nodes = cluster(settings, interval);
    let node = &nodes[0];
    let failures = || nodes.iter().map(|node| node.stats().failures).sum::<u64>();
    let failures_before = failures();
    let before = node.stats();
    let is_done = AtomicBool::new(false);
    let reads = AtomicU64::new(0);
    let mut waits = Vec::new();
    let start = Instant::now();
    thread::scope(|scope| {
        for _ in 0..settings.number("readers", 4) {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    read(settings, node);
                    reads.fetch_add(1, Relaxed);
                }
            });
        }
        while start.elapsed().as_secs() < settings.number("for", 10) {
            let call = Instant::now();
            node.set("load", waits.len()).unwrap();
            waits.push(call.elapsed());
            thread::sleep(Duration::from_millis(20));
        }
        is_done.store(true, Relaxed);
    });
    let after = node.stats();
    let due = start.elapsed().div_duration_f64(interval);
    waits.sort_unstable();
    println!(
        "{}: {} reads; set takes {:.1?}, p99 {:.1?}, at most {:.1?}; {} of {due:.0} heartbeats; \
         {} timers 20 ms late; {} false failures",
        settings.0,
        reads.load(Relaxed),
        waits[waits.len() / 2],
        waits[waits.len() * 99 / 100],
        waits[waits.len() - 1],
        after.heartbeats - before.heartbeats,
        after.pauses - before.pauses,
        failures() - failures_before,
    );
}
