//! Limits how many commands run concurrently for one `--serve` pattern.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_service::PendingCall;
use parking_lot::{Condvar, Mutex};

/// The maximum number of commands per pattern, including commands that are waiting for their own
/// calls. Each is a process that costs the agent four file descriptors.
const MAX_PROCESSES: usize = 256;
/// How often a waiting call checks whether the agent is stopping.
const CHECK_PERIOD: Duration = Duration::from_millis(100);

/// The commands for one pattern.
pub struct Jobs {
    limit: usize,
    counts: Mutex<Counts>,
    freed: Condvar,
}

#[derive(Default)]
struct Counts {
    /// The commands that aren't waiting for a call of their own.
    busy: usize,
    all: usize,
    /// The IDs of the calls that are waiting, oldest first.
    waiting: VecDeque<u64>,
}

/// A permit to run a command, released on drop.
pub struct Job {
    jobs: Arc<Jobs>,
    state: Arc<Mutex<State>>,
}

/// Lets a command's calls pause its job. It may outlive the job, just as a call may.
#[derive(Clone)]
pub struct JobHandle {
    jobs: Arc<Jobs>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// How many of the command's calls are in progress.
    calls: usize,
    has_ended: bool,
}

impl Jobs {
    pub fn new(limit: usize) -> Arc<Jobs> {
        Arc::new(Jobs { limit, counts: Mutex::default(), freed: Condvar::new() })
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Waits until another command may run. Returns `None` if that takes longer than `patience`, or
    /// if the call should fail over.
    pub fn take(self: &Arc<Jobs>, patience: Duration, call: &PendingCall<'_>) -> Option<Job> {
        let deadline = Instant::now() + patience;
        let mut counts = self.counts.lock();
        counts.waiting.push_back(call.context.id());
        let has_turn = loop {
            let has_room = counts.busy < self.limit && counts.all < MAX_PROCESSES;
            if has_room && counts.waiting.front() == Some(&call.context.id()) {
                break true;
            }
            if Instant::now() >= deadline || call.should_fail_over() {
                break false;
            }
            self.freed.wait_until(&mut counts, deadline.min(Instant::now() + CHECK_PERIOD));
        };
        counts.waiting.retain(|id| *id != call.context.id());
        self.freed.notify_all();
        if !has_turn {
            return None;
        }
        counts.busy += 1;
        counts.all += 1;
        Some(Job { jobs: self.clone(), state: Arc::default() })
    }
}

impl Job {
    pub fn handle(&self) -> JobHandle {
        JobHandle { jobs: self.jobs.clone(), state: self.state.clone() }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let mut counts = self.jobs.counts.lock();
        if state.is_busy() {
            counts.busy -= 1;
        }
        counts.all -= 1;
        state.has_ended = true;
        self.jobs.freed.notify_all();
    }
}

impl JobHandle {
    /// Waits for a call that the command makes. Another command may run in the meantime, because
    /// two services that call each other could otherwise deadlock.
    pub fn pause<R>(&self, wait: impl FnOnce() -> R) -> R {
        let mut state = self.state.lock();
        if state.is_busy() {
            self.jobs.counts.lock().busy -= 1;
            self.jobs.freed.notify_all();
        }
        state.calls += 1;
        drop(state);

        let result = wait();

        let mut state = self.state.lock();
        state.calls -= 1;
        if state.is_busy() {
            self.jobs.counts.lock().busy += 1;
        }
        result
    }
}

impl State {
    fn is_busy(&self) -> bool {
        self.calls == 0 && !self.has_ended
    }
}
