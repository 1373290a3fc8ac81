//! Threads that stay for the next job, because starting one takes as long as a small call.

use std::collections::VecDeque;
use std::io;
// With `parking_lot`, an idle thread would be in a table that a forked child inherits.
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use grapevine_cluster::support::{self, IdleThreads};

use super::task::STACK_BYTES;

/// How long a thread waits for another job, unless it is the only one that waits.
const IDLE_TIME: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

/// Runs each job at once, on an idle thread or else on a new one.
#[derive(Clone, Default)]
pub struct Crew(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// A thread has been woken for each of these.
    jobs: VecDeque<Job>,
    idle: IdleThreads,
    is_dismissed: bool,
}

impl Crew {
    /// Runs `job` in the background.
    ///
    /// # Errors
    /// Fails if the job needs a new thread, and the system is out of threads.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let mut state = self.lock();
        if let Some(bell) = state.idle.take_latest() {
            state.jobs.push_back(Box::new(job));
            drop(state);
            bell.notify_one();
            return Ok(());
        }
        drop(state);
        let crew = self.clone();
        let work = move || {
            job();
            let bell = Arc::default();
            while let Some(job) = crew.next_job(&bell) {
                job();
            }
        };
        support::spawn("grapevine-task", Some(STACK_BYTES), work).map(drop)
    }

    /// Ends the idle threads. Later jobs still run, but their threads don't stay.
    pub fn dismiss(&self) {
        let mut state = self.lock();
        state.is_dismissed = true;
        state.idle.wake_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_job(&self, bell: &Arc<Condvar>) -> Option<Job> {
        let mut state = self.lock();
        let mut timeout = IDLE_TIME;
        loop {
            if let Some(job) = state.jobs.pop_front() {
                return Some(job);
            }
            if state.is_dismissed {
                return None;
            }
            let was_woken;
            (state, was_woken) = IdleThreads::wait(state, |it| &mut it.idle, bell, timeout);
            if !was_woken && !state.idle.is_empty() {
                return None;
            }
            timeout = if was_woken { IDLE_TIME } else { Duration::MAX };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;
    use std::thread;
    use std::time::Instant;

    use super::*;

    fn threads(crew: &Crew) -> usize {
        Arc::strong_count(&crew.0) - 1
    }

    fn wait_until(condition: impl Fn() -> bool) {
        let begun = Instant::now();
        while !condition() {
            assert!(begun.elapsed() < Duration::from_secs(60));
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
            wait_until(|| !crew.lock().idle.is_empty());
        }
        assert_eq!(threads.len(), 1);
        crew.dismiss();
        wait_until(|| self::threads(&crew) == 0);
    }

    #[test]
    fn spare_threads_end_although_jobs_keep_coming() {
        let crew = Crew::default();
        let barrier = Arc::new(Barrier::new(51));
        for _ in 0..50 {
            let barrier = barrier.clone();
            crew.run(move || _ = barrier.wait()).unwrap();
        }
        barrier.wait();
        wait_until(|| {
            crew.run(|| {}).unwrap();
            threads(&crew) <= 3
        });
        crew.dismiss();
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
