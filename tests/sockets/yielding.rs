//! A thread that yields the CPU on a busy host has to wait behind all the others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, hint, thread};

use grapevine_cluster::Node;
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use crate::common::skip;

#[test]
fn reader_without_a_message_keeps_the_cpu() {
    if skip::without_proc() {
        return;
    }
    let node = Node::builder().bind("127.0.0.1:0").start().unwrap();
    let messages = node.topic("news").unwrap().subscribe();
    // The rival inherits this.
    let mut one_core = CpuSet::new();
    one_core.set(sched_getcpu());
    sched_setaffinity(None, &one_core).unwrap();

    let is_done = AtomicBool::new(false);
    let lost_turns = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                hint::spin_loop();
            }
        });
        let before = involuntary_switches();
        for _ in 0..200 {
            let _ = messages.recv_timeout(Duration::ZERO);
        }
        is_done.store(true, Ordering::Relaxed);
        involuntary_switches() - before
    });
    assert!(lost_turns < 50, "the reader gave up the CPU {lost_turns} times");
}

fn involuntary_switches() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let count = status.lines().find_map(|line| line.strip_prefix("nonvoluntary_ctxt_switches:"));
    count.map_or(0, |count| count.trim().parse().unwrap_or(0))
}
