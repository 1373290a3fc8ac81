//! Runs local actions on their thread pools, for local calls, one-way messages and calls to all.

use std::sync::Arc;
use std::time::{Duration, Instant};

use log::Level;

use crate::actions::queue::gone_before;
use crate::actions::{Delivery, Target};
use crate::context::{Context, Metadata, Waiter};
use crate::error::ActError;
use crate::handling::{Assignment, Handling, Received};
use crate::lock::Oneshot;
use crate::logging::{SLOW, log_limited};
use crate::net::budget::Reservation;
use crate::pattern::Pattern;
use crate::pool::{Admission, Task};
use crate::runtime::Runtime;
use crate::seneca::{Mode, Outcome};
use crate::sync;
use crate::work::{Need, Permit};

/// How long a one-way message may run once it is accepted. Its sender isn't waiting, so this only
/// keeps a hung handler from holding its slot forever.
const MESSAGE_TIME: Duration = Duration::from_secs(600);
/// A call that expires after less time than this was nearly out of time when it arrived.
const BACKLOG: Duration = Duration::from_millis(100);

/// A call to local handlers.
pub(crate) struct LocalCall<'a> {
    pub(crate) runtime: &'a Arc<Runtime>,
    pub(crate) permit: &'a Permit,
    pub(crate) message: &'a Arc<str>,
    pub(crate) metadata: &'a Metadata,
    pub(crate) mode: Mode,
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
    pub(crate) origin: Origin,
    /// The [worker](crate::CallOptions::worker) that makes the call.
    pub(crate) caller: Option<u64>,
}

#[derive(Clone)]
pub(crate) enum Origin {
    Application,
    /// A handler is waiting for the call, so it jumps the queue.
    Handler,
    /// Another node. The message counts toward the memory budget until all handlers are done.
    Remote {
        _memory: Arc<Reservation>,
    },
}

/// A call that has been queued for one handler.
pub(crate) struct Started {
    outcome: Arc<Oneshot<Outcome>>,
    timeout: Duration,
    deadline: Instant,
}

impl LocalCall<'_> {
    /// Makes a call from this member count as received if its sender won't learn how it ends.
    pub(crate) fn received(&self) -> Option<Arc<Received>> {
        self.mode.is_tell().then(|| Received::new(self.runtime, sync::now()))
    }

    /// Queues the call for a handler.
    pub(crate) fn start(&self, Assignment { target, handling }: Assignment) -> Started {
        let pool = target.action.pool.clone();
        let outcome = Oneshot::new();
        let queued = sync::now();
        let ends_at = if self.mode.is_tell() { queued + MESSAGE_TIME } else { self.deadline };
        let mut metadata = self.metadata.clone();
        metadata.waiter = match self.origin {
            _ if self.mode.is_tell() => Waiter::Nobody,
            Origin::Remote { .. } => Waiter::Collector,
            Origin::Application | Origin::Handler => Waiter::Caller,
        };
        let mut need = metadata.need;
        if self.mode.is_tell() {
            // Until a message is accepted, its sender learns of a refusal, so it needn't hold up a
            // stop unless a handler depends on it.
            if self.mode.is_for_all() && !matches!(self.origin, Origin::Handler) {
                need = Need::None;
            }
            // Once a message has left the pool's queue, nobody is waiting for it.
            metadata.need = Need::Certain;
        }
        let job = Job {
            queued,
            ends_at,
            context: Context::new(
                self.message.clone(),
                metadata,
                ends_at,
                target.pattern.clone(),
                &pool,
                &self.runtime.work,
            ),
            target,
            message: self.message.clone(),
            mode: self.mode,
            need,
            deadline: self.deadline,
            origin: self.origin.clone(),
            caller: self.caller,
            outcome: outcome.clone(),
            runtime: self.runtime.clone(),
            _permit: self.permit.for_handler(),
        };
        let mut task = Task::new(self.deadline, self.message.len(), move |admission| {
            job.run(admission, handling)
        });
        task.need = self.metadata.need;
        match self.origin {
            Origin::Handler => pool.run_first(task),
            Origin::Application | Origin::Remote { .. } => pool.run(task),
        }
        Started { outcome, timeout: self.timeout, deadline: self.deadline }
    }
}

impl Started {
    /// Waits for the result of a call, or until a message is accepted.
    pub(crate) fn wait(self) -> Outcome {
        let outcome = self.outcome.wait_until(self.deadline);
        outcome.unwrap_or(Err(ActError::TimedOut { after: self.timeout }))
    }
}

/// Waits for the outcomes of a call to all, omitting handlers that have since been withdrawn.
pub(crate) fn wait_for_all(started: Vec<Started>) -> Vec<Outcome> {
    let outcomes = started.into_iter().map(Started::wait);
    outcomes.filter(|outcome| !outcome.as_ref().is_err_and(ActError::is_withdrawn)).collect()
}

/// When a call entered and left an action's queue, for the log.
pub(crate) struct Timing {
    pub(crate) queued: Instant,
    pub(crate) dequeued: Instant,
    pub(crate) deadline: Instant,
}

impl Timing {
    /// Logs a call that has just ended, if it was refused, late or slow.
    pub(crate) fn log(&self, admission: Admission, pattern: &Pattern, runtime: &Runtime) {
        if log::max_level() < Level::Warn {
            return;
        }
        let config = &runtime.config;
        let waited = self.dequeued - self.queued;
        let timeout = self.deadline.saturating_duration_since(self.queued);
        match admission {
            Admission::Refused if !runtime.is_closed() => {
                log_limited!(
                    Level::Warn,
                    pattern,
                    "refusing a call for {pattern}, because its queue is full (`service.queue` is \
                     {}, `service.workers` is {}, and `service.buffered_bytes` is {})",
                    config.queue,
                    config.workers,
                    config.buffered_bytes
                );
            }
            Admission::Expired => {
                let level = if waited >= BACKLOG { Level::Warn } else { Level::Debug };
                log_limited!(
                    level,
                    pattern,
                    "a call for {pattern} expired after {waited:.1?} in the queue (it had \
                     {timeout:.1?}, and `service.workers` is {})",
                    config.workers
                );
            }
            Admission::Granted => {
                let ran = sync::now() - self.dequeued;
                let is_late = waited + ran >= timeout;
                let is_slow = waited + ran >= SLOW;
                if is_late || is_slow {
                    let level =
                        if is_late && timeout >= BACKLOG { Level::Warn } else { Level::Debug };
                    // An inbox stops waiting for its application at the deadline.
                    let took = if is_late { "took at least" } else { "took" };
                    log_limited!(
                        level,
                        pattern,
                        "the handler for {pattern} {took} {ran:.1?}, after the call had spent \
                         {waited:.1?} in the queue (it had {timeout:.1?})"
                    );
                }
            }
            Admission::Refused | Admission::Withdrawn => {}
        }
    }
}

struct Job {
    queued: Instant,
    ends_at: Instant,
    target: Target,
    message: Arc<str>,
    context: Context,
    mode: Mode,
    /// See [`Delivery::need`].
    need: Need,
    deadline: Instant,
    origin: Origin,
    caller: Option<u64>,
    outcome: Arc<Oneshot<Outcome>>,
    runtime: Arc<Runtime>,
    _permit: Permit,
}

impl Job {
    fn run(self, admission: Admission, handling: Arc<Handling>) {
        let deadline = if admission == Admission::Granted { self.ends_at } else { self.deadline };
        let timing = Timing { queued: self.queued, dequeued: sync::now(), deadline };
        match admission {
            Admission::Refused => self.finish(Err(self.runtime.overloaded()), handling),
            Admission::Withdrawn => self.finish(Err(gone_before().into_error()), handling),
            // The caller has given up.
            Admission::Expired => handling.fail(),
            Admission::Granted if self.mode.is_tell() => self.run_message(handling),
            Admission::Granted => self.finish(self.deliver(&mut || {}), handling),
        }
        timing.log(admission, &self.target.pattern, &self.runtime);
    }

    /// Counts the call before its caller learns of the outcome.
    fn finish(&self, outcome: Outcome, handling: Arc<Handling>) {
        let is_remote = matches!(self.origin, Origin::Remote { .. });
        if outcome.is_err() || (is_remote && sync::now() >= self.deadline) {
            handling.fail();
        }
        drop(handling);
        self.outcome.give(outcome);
    }

    fn run_message(&self, handling: Arc<Handling>) {
        let mut is_accepted = false;
        let outcome = self.deliver(&mut || {
            is_accepted = true;
            self.outcome.give(Ok("null".to_owned()));
        });
        if !is_accepted {
            return self.finish(outcome, handling);
        }
        let Err(error) = outcome else { return };
        handling.fail();
        drop(handling);
        // The sender is no longer listening, so the log is the only place for the error.
        let reason = if error.is_not_run() { "message_dropped" } else { "message_failed" };
        let pattern = &self.target.pattern;
        // The text of a handler's error may quote the message.
        let code = error.code();
        let problem = format!("an accepted message for {pattern}: {code}");
        self.runtime.counters.refuse(reason, None, &problem);
    }

    fn deliver(&self, on_accepted: &mut dyn FnMut()) -> Outcome {
        self.target.run(Delivery {
            message: &self.message,
            context: &self.context,
            caller: self.caller,
            accept_by: self.deadline,
            need: self.need,
            on_accepted,
        })
    }
}
