//! Lets signals interrupt the library's blocking calls, which have no descriptor to poll.
//!
//! A call that has to wait is repeated with short timeouts on another thread, until it is done or
//! no longer wanted. Meanwhile the application's thread waits in `poll`.
//!
//! As with `poll` itself, a signal handler ends the wait even with `SA_RESTART`. A handler can do
//! little more than set a flag, which the application would otherwise never get to check.

use std::cell::RefCell;
use std::ffi::c_int;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::Error;
use grapevine_embed::host::Task;

use crate::boundary::{Problem, STEP, keep, poll, received, wait};

type Outcome = Result<(), Problem>;

pub(crate) struct Job {
    task: Task<Outcome>,
    /// The task ends within a step once this is dropped.
    wanted: Arc<()>,
}

impl Job {
    /// Repeats `call` with a timeout of `step`, until it succeeds or `timeout` has passed.
    pub(crate) fn start(
        timeout: Duration,
        step: Duration,
        call: impl Fn(Duration) -> Outcome + Send + 'static,
    ) -> Result<Job, Problem> {
        let wanted = Arc::new(());
        let waiters = Arc::downgrade(&wanted);
        let begun = Instant::now();
        let task = Task::start(move || {
            loop {
                let elapsed = begun.elapsed();
                let left = timeout.saturating_sub(elapsed);
                let outcome = call(left.min(step));
                // An error that comes early is not a timeout.
                let is_timeout = outcome.is_err() && begun.elapsed() - elapsed >= step / 2;
                if !is_timeout || left <= step {
                    return outcome;
                }
                if waiters.strong_count() == 0 {
                    return Err(Problem::interrupted());
                }
            }
        })?;
        Ok(Job { task, wanted })
    }
}

/// Runs `call` until it succeeds, `timeout` has passed, or a signal handler has run.
pub(crate) fn block(
    timeout: Duration,
    call: impl Fn(Duration) -> Result<(), Error> + Send + 'static,
) -> Outcome {
    let immediate = call(Duration::ZERO);
    if immediate.is_ok() || timeout.is_zero() {
        return Ok(immediate?);
    }
    let Job { task, wanted } = Job::start(timeout, STEP, move |step| Ok(call(step)?))?;
    if poll_task(&task, Duration::MAX).is_err() {
        drop(wanted);
    }
    // The last step may still succeed, and a write must then not be reported as failed.
    task.recv_timeout(Duration::MAX).map_err(|_| Error::Stopped)?
}

/// Waits for the job that `start` returns, in a way that `pthread_cancel` can interrupt too.
/// Returns 1 if it succeeds, and 0 if it fails with `timeout_code`.
pub(crate) fn wait_for_job(
    timeout_code: &str,
    start: impl Copy + Fn() -> Result<Job, Problem>,
) -> c_int {
    thread_local! {
        /// Storing the job here frees it even on cancellation.
        static JOB: RefCell<Option<Job>> = const { RefCell::new(None) };
    }
    wait(-1, ("result", 0), |step| {
        let job = match JOB.try_with(RefCell::take) {
            Ok(Some(job)) => job,
            _ => start()?,
        };
        // In an `atexit` handler, the variable is gone.
        let step = if JOB.try_with(|_| ()).is_ok() { step } else { Duration::MAX };
        let outcome = job.task.recv_timeout(poll_task(&job.task, step)?);
        let result = received(outcome, |outcome| match outcome {
            Err(problem) if problem.is(timeout_code) => {
                keep(problem);
                Ok(0)
            }
            outcome => outcome.map(|()| 1),
        })?;
        if result.is_none() {
            JOB.set(Some(job));
        }
        Ok(result)
    })
}

/// Like [`poll`], with a descriptor that is open only during the wait. If the process has none
/// left, `recv_timeout` does the waiting, and signals don't interrupt it.
pub(crate) fn poll_task<R: Send + 'static>(
    task: &Task<R>,
    step: Duration,
) -> Result<Duration, Problem> {
    if step.is_zero() || task.has_ended() {
        return Ok(step);
    }
    task.descriptor().map_or(Ok(step), |descriptor| poll(&descriptor, step))
}
