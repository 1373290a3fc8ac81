//! Tasks and the log in an `epoll` loop, both edge-triggered and level-triggered.
#![cfg(target_os = "linux")]

#[macro_use]
extern crate grapevine_watchdog;

#[path = "../../../tests/common/event_loop.rs"]
mod event_loop;

use std::os::fd::{AsFd, AsRawFd};
use std::thread;
use std::time::Duration;

use event_loop::{EDGE, EventLoop, LEVEL, ROUNDS, drain, for_each_seed};
use fastrand::Rng;
use grapevine_cluster::{RecvTimeoutError, TryRecvError};
use grapevine_embed::host::{Task, take_log};

/// The timeout for every wait.
const LONG: Duration = Duration::from_secs(60);

#[test]
fn task_delivers_its_result() {
    for_each_seed(|rng, trigger, what| {
        let work = Duration::from_micros(rng.u64(..500));
        let task = Task::start(move || thread::sleep(work)).unwrap();
        drop(task.descriptor());
        thread::sleep(Duration::from_micros(rng.u64(..500)));
        let descriptor = task.descriptor().unwrap();
        assert_eq!(descriptor.as_raw_fd(), task.descriptor().unwrap().as_fd().as_raw_fd());
        assert!(EventLoop::new(&descriptor, trigger).wakes_within(LONG), "{what}");
        assert_eq!(task.recv_timeout(Duration::ZERO), Ok(()), "{what}");
        assert_eq!(task.recv_timeout(Duration::ZERO), Err(RecvTimeoutError::Disconnected));
    });
}

#[test]
fn log_delivers_the_latest_line_and_its_end() {
    // The log belongs to the whole process, so no other test in this file may write to it.
    for trigger in [EDGE, LEVEL] {
        let lines = take_log(log::LevelFilter::Error).pollable().unwrap();
        let event_loop = EventLoop::new(&lines, trigger);
        let mut rng = Rng::with_seed(0);
        for _ in 0..ROUNDS {
            let count = rng.usize(..3_000);
            thread::scope(|scope| {
                scope.spawn(|| {
                    for _ in 0..count {
                        log::error!("filler");
                    }
                    log::error!("last");
                });
                event_loop.run("a line", || drain!(lines, rng).iter().any(|it| it.text == "last"));
            });
            event_loop.settle("after a line", || _ = drain!(lines, rng));
        }

        take_log(log::LevelFilter::Off);
        event_loop.run("the end", || matches!(lines.try_recv(), Err(TryRecvError::Disconnected)));
    }
}
