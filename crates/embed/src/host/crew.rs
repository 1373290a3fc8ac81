//! Threads that stay for the next job, because starting one takes as long as a small call.

use std::collections::VecDeque;
use std::io;
// With `parking_lot`, an idle thread would be in a table that a forked child inherits.
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use grapevine_cluster::support;

use super::task::STACK_BYTES;

/// How long a thread waits for another job, unless it is the only one that waits.
const IDLE_TIME: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

/// Runs each job at once, on an idle thread or else on a new one.
#[derive(Clone, Default)]
pub struct Crew(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// There are never more of these than idle threads.
    jobs: VecDeque<Job>,
    idle: usize,
    is_dismissed: bool,
}

impl Crew {
    /// Runs `job` in the background.
    ///
    /// # Errors
    /// Fails if the job needs a new thread, and the system is out of threads.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.jobs.len() < state.idle {
            state.jobs.push_back(Box::new(job));
            drop(state);
            self.0.changed.notify_one();
            return Ok(());
        }
        drop(state);
        let shared = self.0.clone();
        let work = move || {
            job();
            while let Some(job) = shared.next_job() {
                job();
            }
        };
        support::spawn("grapevine-task", Some(STACK_BYTES), work).map(drop)
    }

    /// Ends the idle threads. Later jobs still run, but their threads don't stay.
    pub fn dismiss(&self) {
        self.0.lock().is_dismissed = true;
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_job(&self) -> Option<Job> {
        let mut state = self.lock();
        state.idle += 1;
        let is_waiting = |state: &mut State| state.jobs.is_empty() && !state.is_dismissed;
        let waited = self.changed.wait_timeout_while(state, IDLE_TIME, is_waiting);
        state = waited.unwrap_or_else(PoisonError::into_inner).0;
        if state.idle == 1 {
            state =
                self.changed.wait_while(state, is_waiting).unwrap_or_else(PoisonError::into_inner);
        }
        state.idle -= 1;
        state.jobs.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;
    use std::thread;

    use super::*;

    fn wait_until_idle(crew: &Crew, threads: usize) {
        while crew.0.lock().idle != threads {
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn jobs_in_a_row_share_a_thread_until_the_crew_is_dismissed() {
        let crew = Crew::default();
        let mut threads = HashSet::new();
        for _ in 0..20 {
            let (sender, receiver) = crossbeam_channel::bounded(1);
            crew.run(move || sender.send(thread::current().id()).unwrap()).unwrap();
            threads.insert(receiver.recv().unwrap());
            wait_until_idle(&crew, 1);
        }
        assert_eq!(threads.len(), 1);
        crew.dismiss();
        wait_until_idle(&crew, 0);
    }

    #[test]
    fn no_job_waits_for_another() {
        let crew = Crew::default();
        let barrier = Arc::new(Barrier::new(9));
        for _ in 0..3 {
            for _ in 0..8 {
                let barrier = barrier.clone();
                crew.run(move || _ = barrier.wait()).unwrap();
            }
            barrier.wait();
        }
        crew.dismiss();
    }
}
