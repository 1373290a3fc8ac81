//! Limits how many commands run concurrently for one `--serve` pattern.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The maximum number of commands per pattern, including commands that are waiting for their own
/// calls. Each is a process that costs the agent four file descriptors.
const MAX_PROCESSES: usize = 256;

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

    /// Waits until another command may run. Returns `None` if that takes longer than `patience`.
    pub fn take(self: &Arc<Jobs>, patience: Duration) -> Option<Job> {
        let is_full =
            |counts: &mut Counts| counts.busy >= self.limit || counts.all >= MAX_PROCESSES;
        let mut counts = self.counts.lock();
        self.freed.wait_while_for(&mut counts, is_full, patience);
        if is_full(&mut counts) {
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
        self.jobs.freed.notify_one();
    }
}

impl JobHandle {
    /// Waits for a call that the command makes. Another command may run in the meantime, because
    /// two services that call each other could otherwise deadlock.
    pub fn pause<R>(&self, wait: impl FnOnce() -> R) -> R {
        let mut state = self.state.lock();
        if state.is_busy() {
            self.jobs.counts.lock().busy -= 1;
            self.jobs.freed.notify_one();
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
