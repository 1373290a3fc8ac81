//! The threads that run handlers. Each action has its own pool, so a hung handler can't starve
//! other actions.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use grapevine_cluster::support::IdleThreads;

use crate::config::ServiceConfig;
use crate::lock::{Mutex, MutexGuard};
use crate::sync;
use crate::threads;
use crate::work::Need;

/// An idle thread exits after this long.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// How many extra threads per worker can be blocked waiting for a call's result.
const MAX_WAITING: usize = 64;

/// Tells a task whether it may do its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Granted,
    /// The queue is full, or the pool is closed. The task should only report that.
    Refused,
    /// The deadline has passed while the task was waiting.
    Expired,
    /// The service is stopping, so the call should fail over.
    Withdrawn,
}

pub(crate) struct Task {
    deadline: Instant,
    /// The size of its message.
    bytes: usize,
    pub(crate) need: Need,
    work: Box<dyn FnOnce(Admission) + Send>,
}

impl Task {
    pub(crate) fn new(
        deadline: Instant,
        bytes: usize,
        work: impl FnOnce(Admission) + Send + 'static,
    ) -> Task {
        Task { deadline, bytes, need: Need::None, work: Box::new(work) }
    }

    fn run(self, admission: Admission) {
        (self.work)(admission);
    }
}

/// A service's pools, including any that are still finishing work for a removed action.
#[derive(Default)]
pub(crate) struct Pools(Mutex<Vec<Weak<Pool>>>);

impl Pools {
    pub(crate) fn add(&self, config: &ServiceConfig) -> Arc<Pool> {
        // The other half of the memory stays available to the other actions.
        let pool = Pool::new(config.workers, config.queue, config.buffered_bytes / 2);
        let mut pools = self.0.lock();
        if pools.len() == pools.capacity() {
            pools.retain(|pool| pool.strong_count() > 0);
            // This many can be added before the next sweep.
            let live = pools.len();
            pools.reserve(live);
        }
        pools.push(Arc::downgrade(&pool));
        pool
    }

    pub(crate) fn all(&self) -> Vec<Arc<Pool>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

pub(crate) struct Pool {
    /// The maximum number of handlers that run at the same time.
    workers: usize,
    /// The maximum number of waiting tasks.
    queue: usize,
    /// The maximum size of their messages.
    queue_bytes: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Task>,
    waiting_bytes: usize,
    threads: usize,
    /// The threads that wait for a task, including any that has been woken but isn't running yet.
    idle: usize,
    sleeping: IdleThreads,
    /// The number of threads whose handler is waiting for a call's result.
    blocked: usize,
    /// Whether a thread has been woken or started but isn't running yet. That thread wakes the next
    /// if there is more work, because a wakeup per task would cost the caller more than the task.
    is_waking: bool,
    closed: bool,
}

impl State {
    /// Returns how many threads may be busy. Each blocked handler makes room for another one.
    fn allowed(&self, workers: usize) -> usize {
        workers + self.blocked.min(workers * MAX_WAITING)
    }

    fn busy(&self) -> usize {
        self.threads - self.idle
    }

    fn pop(&mut self) -> Option<Task> {
        let task = self.waiting.pop_front()?;
        self.waiting_bytes -= task.bytes;
        Some(task)
    }

    fn take_all(&mut self) -> VecDeque<Task> {
        self.waiting_bytes = 0;
        std::mem::take(&mut self.waiting)
    }
}

impl Pool {
    pub(crate) fn new(workers: usize, queue: usize, queue_bytes: usize) -> Arc<Pool> {
        let state = Mutex::default();
        Arc::new(Pool { workers, queue, queue_bytes, state })
    }

    /// Runs a task on the next free thread.
    pub(crate) fn run(self: &Arc<Self>, task: Task) {
        let mut state = self.state.lock();
        let has_stale_tasks = state.waiting.front().is_some_and(|it| it.deadline <= sync::now());
        if has_stale_tasks {
            drop(state);
            self.remove_expired();
            state = self.state.lock();
        }
        let is_full = state.waiting.len() >= self.queue
            || state.waiting_bytes + task.bytes > self.queue_bytes;
        if state.closed || (is_full && !state.waiting.is_empty()) {
            drop(state);
            task.run(Admission::Refused);
            return;
        }
        state.waiting_bytes += task.bytes;
        state.waiting.push_back(task);
        self.wake_thread(state);
    }

    /// Puts a task at the front of the queue, because a handler is waiting for it. The queue limit
    /// doesn't apply, since that handler holds its thread until the task finishes or times out.
    pub(crate) fn run_first(self: &Arc<Self>, task: Task) {
        self.remove_expired();
        let mut state = self.state.lock();
        if state.closed {
            drop(state);
            task.run(Admission::Refused);
            return;
        }
        state.waiting_bytes += task.bytes;
        state.waiting.push_front(task);
        self.wake_thread(state);
    }

    /// Expires overdue tasks at the head of the queue. If all handlers hang, no thread would ever
    /// pick them up.
    pub(crate) fn remove_expired(&self) {
        loop {
            let mut state = self.state.lock();
            if state.waiting.front().is_none_or(|task| task.deadline > sync::now()) {
                return;
            }
            let Some(task) = state.pop() else { return };
            drop(state);
            task.run(Admission::Expired);
        }
    }

    /// Waits for a nested call's result, and lets another handler run in the meantime. Otherwise,
    /// two services whose handlers call each other could deadlock.
    pub(crate) fn wait<R>(self: &Arc<Self>, wait: impl FnOnce() -> R) -> R {
        self.begin_wait();
        let result = wait();
        self.end_wait();
        result
    }

    pub(crate) fn begin_wait(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.blocked += 1;
        self.wake_thread(state);
    }

    pub(crate) fn end_wait(&self) {
        self.state.lock().blocked -= 1;
    }

    /// Wakes or starts another thread, if there is work for one and none is coming.
    fn wake_thread(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let has_room = state.busy() < state.allowed(self.workers);
        if state.waiting.is_empty() || state.is_waking || !has_room {
            return;
        }
        state.is_waking = true;
        if state.idle > 0 {
            let bell = state.sleeping.take_latest();
            drop(state);
            if let Some(bell) = bell {
                bell.notify_one();
            }
            return;
        }
        state.threads += 1;
        drop(state);
        self.start_thread();
    }

    fn start_thread(self: &Arc<Self>) {
        let pool = self.clone();
        if let Err(error) = threads::spawn_worker(move || pool.work()) {
            let mut state = self.state.lock();
            state.threads -= 1;
            state.is_waking = false;
            // The other threads do the work, if there are any.
            let refused = if state.threads == 0 { state.take_all() } else { VecDeque::new() };
            drop(state);
            log::warn!("cannot start a thread for handlers: {error}");
            for task in refused {
                task.run(Admission::Refused);
            }
        }
    }

    fn work(self: &Arc<Self>) {
        let bell = Arc::default();
        let mut state = self.state.lock();
        state.is_waking = false;
        loop {
            // Blocked handlers have resumed after other threads took their place.
            if state.busy() > state.allowed(self.workers) {
                break;
            }
            if let Some(task) = state.pop() {
                self.wake_thread(state);
                let is_late = sync::now() >= task.deadline;
                let admission = if is_late { Admission::Expired } else { Admission::Granted };
                // Values that a handler owns may panic when they are dropped.
                if let Err(text) = threads::caught(|| task.run(admission)) {
                    log::error!("a handler panicked when it was dropped: {text}");
                }
                state = self.state.lock();
                continue;
            }
            if state.closed || state.threads > self.workers + state.blocked {
                break;
            }
            state.idle += 1;
            let was_woken;
            (state, was_woken) = IdleThreads::wait(state, |it| &mut it.sleeping, &bell, IDLE_TIME);
            state.idle -= 1;
            state.is_waking = false;
            if !was_woken && state.waiting.is_empty() {
                break;
            }
        }
        state.threads -= 1;
    }

    /// Returns how many calls are waiting for a thread.
    pub(crate) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.state.lock().busy() > 0
    }

    /// Gives back the waiting tasks that are needed less than `required`.
    pub(crate) fn fail_over(&self, required: Need) {
        let mut state = self.state.lock();
        let (kept, withdrawn) =
            state.take_all().into_iter().partition(|task| task.need >= required);
        state.waiting = kept;
        state.waiting_bytes = state.waiting.iter().map(|task| task.bytes).sum();
        drop(state);
        for task in withdrawn {
            task.run(Admission::Withdrawn);
        }
    }

    /// Refuses all waiting and future work.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        let refused = state.take_all();
        state.sleeping.wake_all();
        drop(state);
        for task in refused {
            task.run(Admission::Refused);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::{self, AtomicU64, Ordering, Sender, bounded};

    const LONG: Duration = Duration::from_secs(60);

    fn run_on(pool: &Arc<Pool>, work: impl FnOnce(Admission) + Send + 'static) {
        pool.run(Task::new(sync::now() + LONG, 0, work));
    }

    #[test]
    fn limits_threads_and_queue() {
        let pool = Pool::new(3, 2, 1);
        let (begun, all_begun) = bounded(9);
        let (may_end, end) = bounded::<()>(0);
        let refused = Arc::new(AtomicU64::new(0));
        let run = || {
            let (begun, end, refused) = (begun.clone(), end.clone(), refused.clone());
            run_on(&pool, move |admission| match admission {
                Admission::Granted => {
                    begun.send(()).unwrap();
                    let _ = end.recv();
                }
                Admission::Refused | Admission::Expired | Admission::Withdrawn => {
                    refused.fetch_add(1, Ordering::SeqCst);
                }
            });
        };
        for _ in 0..3 {
            run();
            assert_eq!(all_begun.recv_timeout(LONG), Ok(()));
        }
        // The queue holds two tasks.
        (0..3).for_each(|_| run());
        assert_eq!((pool.waiting(), refused.load(Ordering::SeqCst)), (2, 1));
        drop(may_end);
        for _ in 0..2 {
            assert_eq!(all_begun.recv_timeout(LONG), Ok(()));
        }
        pool.close();
        run();
        assert_eq!(refused.load(Ordering::SeqCst), 2);
    }

    /// The caller wakes or starts only one thread, which in turn wakes the next.
    #[test]
    fn simultaneous_tasks_start_immediately() {
        let pool = Pool::new(3, 9, 1);
        for _ in 0..2 {
            let (begun, all_begun) = bounded(9);
            let (may_end, end) = bounded::<()>(0);
            for _ in 0..3 {
                let (begun, end) = (begun.clone(), end.clone());
                run_on(&pool, move |_| {
                    begun.send(()).unwrap();
                    let _ = end.recv();
                });
            }
            for _ in 0..3 {
                assert_eq!(all_begun.recv_timeout(LONG), Ok(()));
            }
            drop(may_end);
            // The second round wakes idle threads.
            let deadline = sync::now() + LONG;
            while pool.state.lock().idle < 3 {
                assert!(sync::now() < deadline);
                sync::thread::yield_now();
            }
        }
    }

    #[test]
    fn spare_threads_end_although_tasks_keep_coming() {
        let pool = Pool::new(20, 20, 1);
        let barrier = Arc::new(std::sync::Barrier::new(21));
        for _ in 0..20 {
            let barrier = barrier.clone();
            run_on(&pool, move |_| _ = barrier.wait());
        }
        barrier.wait();
        let deadline = sync::now() + LONG;
        while pool.state.lock().threads > 3 {
            assert!(sync::now() < deadline);
            let (done, is_done) = bounded(1);
            run_on(&pool, move |_| done.send(()).unwrap());
            is_done.recv().unwrap();
            sync::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Each task waits for the next one, so that all threads are blocked.
    #[test]
    fn tasks_start_while_all_threads_wait_for_results() {
        fn chain(pool: &Arc<Pool>, left: usize, done: &Sender<()>) {
            if left > 0 {
                let (answer, answered) = bounded(1);
                let next = pool.clone();
                run_on(pool, move |_| chain(&next, left - 1, &answer));
                pool.wait(|| answered.recv_timeout(LONG)).unwrap();
            }
            done.send(()).unwrap();
        }
        let pool = Pool::new(2, 100, 1);
        let (done, all_done) = bounded(1);
        let first = pool.clone();
        run_on(&pool, move |_| chain(&first, 50, &done));
        assert_eq!(all_done.recv_timeout(LONG), Ok(()));
        let deadline = sync::now() + LONG;
        while pool.state.lock().threads > 2 {
            assert!(sync::now() < deadline, "threads that are not needed end");
            sync::thread::yield_now();
        }
    }
}
