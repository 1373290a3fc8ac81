//! Actions without a handler, whose calls the application reads and answers at its own pace.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;
use grapevine_cluster::support::PollSignal;
use grapevine_cluster::{Error, Pollable};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::actions::Action;
use crate::actions::absence::Absence;
use crate::actions::group::{Departure, Group, Keep};
use crate::actions::queue::{IncomingCall, Queue};
use crate::cluster::announce_change;
use crate::context::Context;
use crate::error::{Failure, NO_DETAILS};
use crate::handle::{Service, remove_action};
use crate::json;
use crate::lock::Mutex;
use crate::pattern::{IntoPattern, Pattern};
use crate::runtime::Runtime;
use crate::seneca::json::parsed_bytes;
use crate::{sync, threads};

/// The longest that a pattern stays on offer without an inbox.
const MAX_LINGER: Duration = Duration::from_secs(60);

/// A queue of incoming calls, as an alternative to handlers for event loops and language bindings.
///
/// Several inboxes may serve one pattern. Each call then goes to the least busy one, and a
/// [call to all](crate::Call::tell_all) goes to each of them, unless another of the service's
/// handlers or inboxes has a more specific pattern.
///
/// Dropping an inbox [withdraws](Service::remove) its actions. Unread calls then fail over to another provider, or
/// fail with `withdrawn`. Calls that were read but not answered may have run, so they fail with
/// `connection_lost`.
///
/// ```
/// use grapevine_service::Service;
/// use std::time::Duration;
///
/// let service = Service::builder().start()?;
/// let inbox = service.inbox(128);
/// inbox.add("cmd:echo", None)?;
/// let caller = std::thread::spawn(move || service.act::<serde_json::Value>("cmd:echo,n:1"));
///
/// let call = inbox.recv_timeout(Duration::from_secs(10))?;
/// inbox.answer(call.context.id(), Ok(call.message));
/// assert_eq!(caller.join().unwrap()?["n"], 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Inbox {
    service: Service,
    queue: Arc<Queue>,
    /// The patterns whose groups include this inbox, even if it is draining.
    patterns: Mutex<BTreeSet<Pattern>>,
}

impl Service {
    /// Creates an inbox that holds up to `capacity` unanswered calls per pattern, and up to 8 MiB
    /// of unread messages. Calls beyond that fail over, or fail with `overloaded`. The exception is
    /// a call to this very member that has [waited for an inbox](Inbox::withdraw).
    ///
    /// Each waiting call occupies a thread, but these threads don't count toward
    /// [`workers`](crate::ServiceBuilder::workers) until there are more than 64 per worker. A call
    /// doesn't count toward `capacity` while it waits for a nested call made [with its
    /// context](crate::Call::context).
    pub fn inbox(&self, capacity: usize) -> Inbox {
        self.inbox_with(Queue::new(capacity, None))
    }

    /// Creates an [inbox](Service::inbox) for a worker, such as another process, whose handlers
    /// may depend on each other. Several inboxes may belong to one worker.
    ///
    /// When you [withdraw](Inbox::withdraw) all its patterns by passing `None`, the inbox *drains*
    /// until it is closed. It still receives calls made by its own
    /// [`worker`](crate::CallOptions::worker), unless another inbox takes them, but is invisible to
    /// other callers and to calls to all.
    #[doc(hidden)]
    pub fn worker_inbox(&self, capacity: usize, worker: u64) -> Inbox {
        self.inbox_with(Queue::new(capacity, Some(worker)))
    }

    fn inbox_with(&self, queue: Arc<Queue>) -> Inbox {
        let mut inboxes = self.runtime().inboxes.lock();
        inboxes.retain(|inbox| inbox.strong_count() > 0);
        inboxes.push(Arc::downgrade(&queue));
        if self.runtime().is_closed() {
            queue.close();
        }
        Inbox { service: self.clone(), queue, patterns: Mutex::default() }
    }

    /// Returns the context of the call with this [ID](Context::id), if it is waiting in an inbox.
    #[doc(hidden)]
    pub fn context(&self, id: u64) -> Option<Context> {
        self.runtime().inboxes().iter().find_map(|inbox| inbox.context(id))
    }
}

/// Why [`Inbox::add`] has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InboxError {
    /// The service already has a handler for this pattern.
    #[error("{pattern} is already being served; withdraw that action first")]
    #[non_exhaustive]
    AlreadyServed {
        /// The pattern.
        pattern: Pattern,
    },
    /// An error that [`Service::add`] returns too.
    #[error(transparent)]
    Other(#[from] Error),
}

impl InboxError {
    /// Returns a machine-readable error code, such as `already_served`.
    pub fn code(&self) -> &'static str {
        match self {
            InboxError::AlreadyServed { .. } => "already_served",
            InboxError::Other(error) => error.code(),
        }
    }
}

impl Inbox {
    /// Registers an action whose calls are delivered to this inbox. A call fails with
    /// `action_timeout` if you don't answer it within `timeout`, or before its caller gives up.
    ///
    /// # Errors
    /// Returns [`InboxError::AlreadyServed`] if the service has a handler for this pattern, as well
    /// as any error from [`Service::add`].
    pub fn add(
        &self,
        pattern: impl IntoPattern,
        timeout: Option<Duration>,
    ) -> Result<(), InboxError> {
        let pattern = pattern.into_pattern().map_err(Error::from)?;
        let mut patterns = self.patterns.lock();
        let mut groups = self.service.runtime().groups.lock();
        if self.service.runtime().is_closed() {
            return Err(Error::Stopped.into());
        }
        self.queue.set_withdrawn(false);
        match groups.entry(pattern.clone()) {
            Entry::Occupied(group) => {
                let was_vacant = group.get().is_vacant_for(None);
                group.get().add(&self.queue, timeout);
                // A retirement is about the workers that were running at the time.
                let retiring =
                    self.service.runtime().actions.get(&pattern).filter(|it| it.is_retiring());
                if let Some(action) = &retiring {
                    action.set_retiring_until(None);
                }
                if was_vacant || retiring.is_some() {
                    announce_change(self.service.runtime(), Some(&pattern));
                }
            }
            Entry::Vacant(place) => {
                let group = Arc::new(Group::default());
                group.add(&self.queue, timeout);
                let Runtime { pools, config, publishing, actions, .. } = &**self.service.runtime();
                let action = Action::with_inboxes(group.clone(), pools, config);
                let publishing = publishing.lock();
                if actions.get(&pattern).is_some_and(|action| !action.is_unused()) {
                    return Err(InboxError::AlreadyServed { pattern });
                }
                self.service.add_action(pattern.clone(), action, publishing)?;
                place.insert(group);
            }
        }
        patterns.insert(pattern);
        Ok(())
    }

    /// Stops accepting calls for `pattern`, or for all patterns if it is `None`. You can still read
    /// and answer the calls that have already arrived.
    ///
    /// If no other inbox serves the pattern, it stays on offer for `linger` (at most a minute).
    /// During that time, calls go to the pattern's other providers, or else wait for a new inbox, so
    /// a server can replace its workers without failing them.
    ///
    /// Afterward, less specific actions get the pattern's calls. But if you pass `None` and a
    /// `linger`, the inbox counts as a worker that is stopping, so its patterns become
    /// [absent](Service::retire).
    pub fn withdraw(&self, pattern: Option<&Pattern>, linger: Duration) {
        let linger = linger.min(MAX_LINGER);
        let is_worker = self.queue.worker().is_some();
        let is_stop = pattern.is_none() && (is_worker || !linger.is_zero());
        let absence = if is_stop { self.stop_worker() } else { self.withdrawal(linger) };
        let keep = if pattern.is_none() && is_worker { Keep::OwnCalls } else { Keep::Nothing };
        // The application may have drained the pattern first, perhaps from another inbox.
        if let Some(pattern) = pattern {
            withdraw_absent(self.service.runtime(), pattern, &absence);
        }
        self.leave_groups(pattern, linger, keep, &absence);
    }

    /// Stops one of a worker's patterns, as [`Inbox::withdraw`] does for all of them. Not public API.
    #[doc(hidden)]
    pub fn stop_pattern(&self, pattern: &Pattern, linger: Duration) {
        let absence = self.service.runtime().absence_after_stop();
        self.leave_groups(Some(pattern), linger.min(MAX_LINGER), Keep::OwnCalls, &absence);
    }

    fn withdrawal(&self, linger: Duration) -> Absence {
        let absence = Absence::after_withdrawal(Arc::downgrade(&self.queue), linger, sync::now());
        self.service.runtime().unless_stopping(absence)
    }

    /// Makes the withdrawals that haven't taken effect yet part of a stop, and returns its absence.
    fn stop_worker(&self) -> Absence {
        let runtime = self.service.runtime();
        if runtime.turn_into_stops(|absence| absence.is_withdrawal_by(&self.queue)) {
            announce_change(runtime, None);
        }
        runtime.absence_after_stop()
    }

    fn leave_groups(
        &self,
        pattern: Option<&Pattern>,
        linger: Duration,
        keep: Keep,
        absence: &Absence,
    ) {
        let runtime = self.service.runtime();
        let mut patterns = self.patterns.lock();
        let withdrawn: Vec<Pattern> = match pattern {
            Some(pattern) => patterns.get(pattern).into_iter().cloned().collect(),
            None => patterns.iter().cloned().collect(),
        };
        for pattern in &withdrawn {
            let is_retiring = runtime.actions.get(pattern).is_some_and(|it| it.is_retiring());
            let absence = (!is_retiring).then(|| absence.clone());
            withdraw(runtime, pattern, &self.queue, Departure { linger, keep, absence });
            if keep == Keep::Nothing {
                patterns.remove(pattern);
            }
        }
        if !withdrawn.is_empty() {
            announce_change(runtime, pattern);
            runtime.review_absences_soon();
        }
        if pattern.is_none() || patterns.is_empty() {
            self.queue.set_withdrawn(true);
        }
    }

    /// Returns the number of unanswered calls, whether or not they have been read.
    ///
    /// Once you have withdrawn all patterns and this reaches 0, closing the inbox can only affect
    /// calls from its own worker.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Waits until there is something to receive, or until a stopping service recalls calls that
    /// were received. Returns their IDs; they should fail over unless they have started. Not public
    /// API.
    #[doc(hidden)]
    pub fn wait_for_recalls(&self) -> Vec<u64> {
        self.queue.wait_for_recalls()
    }

    /// Gives back the unread calls that another provider could take. Not public API.
    #[doc(hidden)]
    pub fn fail_over(&self) {
        self.queue.give_back_unread(|call| !call.must_run());
    }

    /// Waits until the calls for `pattern`, or all calls, are answered, and returns how many are
    /// left. Not public API.
    #[doc(hidden)]
    pub fn wait_until_answered(&self, pattern: Option<&Pattern>, timeout: Duration) -> usize {
        self.queue.wait_until_answered(pattern, timeout)
    }

    /// Waits up to `timeout` for the next call.
    ///
    /// # Errors
    /// Returns `Timeout` if no call arrives in time, and `Disconnected` once the inbox or its
    /// service is closed.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<IncomingCall, RecvTimeoutError> {
        self.queue.next(timeout)
    }

    /// Answers the call with this [ID](Context::id). A successful answer must be a JSON object, an
    /// array or null. Returns `false` if the call is no longer waiting.
    pub fn answer(&self, id: u64, answer: Result<Box<RawValue>, Failure>) -> bool {
        self.queue.answer(id, answer)
    }

    /// Creates a failure whose details are given as JSON, and are dropped if they would take too
    /// much memory. Not public API.
    #[doc(hidden)]
    pub fn failure(&self, code: &str, message: &str, details: &str) -> serde_json::Result<Failure> {
        // A response contains the details twice.
        if parsed_bytes::<Value>(details) > self.service.runtime().budget.half() / 2 {
            return Ok(Failure::new(code, [message, NO_DETAILS].concat()));
        }
        Ok(match json::parse(details)? {
            Value::Null => Failure::new(code, message),
            details => Failure::new(code, message).with_details(details),
        })
    }

    /// Returns the context of an unanswered call.
    pub fn context(&self, id: u64) -> Option<Context> {
        self.queue.context(id)
    }

    /// Withdraws the actions, as dropping the inbox does, and wakes any threads waiting for a call.
    pub fn close(&self) {
        let absence = match self.queue.worker() {
            Some(_) => self.stop_worker(),
            None => self.withdrawal(Duration::ZERO),
        };
        self.leave_groups(None, Duration::ZERO, Keep::Nothing, &absence);
        self.queue.close();
    }

    /// Adds a file descriptor for your event loop to poll. It is readable while there are unread
    /// calls, and after the inbox is closed.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn pollable(self) -> std::io::Result<Pollable<Self>> {
        let signal = self.poll_signal()?;
        Ok(Pollable::new(self, signal))
    }

    /// Returns the descriptor of [`Inbox::pollable`], and creates it the first time. Not public API.
    #[doc(hidden)]
    pub fn poll_signal(&self) -> std::io::Result<Arc<PollSignal>> {
        if let Some(signal) = self.queue.poll_signal.get() {
            return Ok(signal.clone());
        }
        let new = Arc::new(PollSignal::new()?);
        let signal = self.queue.poll_signal.get_or_init(|| new).clone();
        self.queue.update_readiness();
        Ok(signal)
    }

    /// Runs `listener` after each new call and when the inbox closes, so that many inboxes can
    /// share their readers. It must not wait, and only the first one counts. Not public API.
    #[doc(hidden)]
    pub fn listen(&self, listener: impl Fn() + Send + Sync + 'static) {
        let _ = self.queue.listener.set(Box::new(listener));
    }
}

fn withdraw(runtime: &Arc<Runtime>, pattern: &Pattern, queue: &Arc<Queue>, departure: Departure) {
    let Some(group) = runtime.groups.lock().get(pattern).cloned() else { return };
    let needs_timer = group.remove(queue, departure);
    if needs_timer && start_linger_timer(runtime.clone(), pattern.clone(), group.clone()).is_err() {
        group.stop_lingering();
    }
    remove_if_unused(runtime, pattern);
}

/// Turns the absence of a pattern, if it is absent, into a withdrawal.
fn withdraw_absent(runtime: &Runtime, pattern: &Pattern, withdrawal: &Absence) {
    let action = runtime.actions.get(pattern);
    let Some(group) = action.as_ref().and_then(|action| action.group()) else { return };
    if group.replace_absence(withdrawal, |_| true) {
        group.stop_lingering();
        remove_if_unused(runtime, pattern);
        announce_change(runtime, Some(pattern));
        runtime.review_absences_soon();
    }
}

/// Starts a thread that removes the pattern after it has lingered, unless an inbox took over.
fn start_linger_timer(
    runtime: Arc<Runtime>,
    pattern: Pattern,
    group: Arc<Group>,
) -> std::io::Result<()> {
    threads::spawn("linger", move || {
        while let Some(left) = group.timer_waits_for()
            && !runtime.is_closed()
        {
            let _ = runtime.ended.recv_timeout(left);
        }
        remove_if_unused(&runtime, &pattern);
        if group.is_vacant_for(None) {
            announce_change(&runtime, Some(&pattern));
        }
    })
}

fn remove_if_unused(runtime: &Runtime, pattern: &Pattern) {
    let mut groups = runtime.groups.lock();
    let Some(group) = groups.get(pattern) else { return };
    if group.is_unused() {
        let absent = groups.remove(pattern);
        // A closed service offers nothing anyway.
        let _ = remove_action(runtime, pattern, absent, runtime.publishing.lock());
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("patterns", &*self.patterns.lock()).finish_non_exhaustive()
    }
}
