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

use crate::actions::group::{Departure, Group, Keep};
use crate::actions::queue::{IncomingCall, Queue};
use crate::actions::{Action, Stance};
use crate::cluster::{announce_change, publish, release_if_retired};
use crate::context::Context;
use crate::error::{Failure, NO_DETAILS};
use crate::handle::{Service, remove_action};
use crate::json;
use crate::lock::Mutex;
use crate::pattern::{IntoPattern, Pattern};
use crate::runtime::Runtime;
use crate::seneca::json::parsed_bytes;
use crate::threads;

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
        self.add_as(pattern, timeout, Stance::Ordinary)
    }

    /// Like [`Inbox::add`], for a [fallback](Service::add_fallback).
    ///
    /// # Errors
    /// Returns the same errors as [`Inbox::add`].
    pub fn add_fallback(
        &self,
        pattern: impl IntoPattern,
        timeout: Option<Duration>,
    ) -> Result<(), InboxError> {
        self.add_as(pattern, timeout, Stance::Fallback)
    }

    fn add_as(
        &self,
        pattern: impl IntoPattern,
        timeout: Option<Duration>,
        stance: Stance,
    ) -> Result<(), InboxError> {
        let pattern = pattern.into_pattern().map_err(Error::from)?;
        let runtime = self.service.runtime();
        let stance = runtime.stance(&pattern, stance);
        let mut patterns = self.patterns.lock();
        let mut groups = runtime.groups.lock();
        if runtime.is_closed() {
            return Err(Error::Stopped.into());
        }
        self.queue.set_withdrawn(false);
        match groups.entry(pattern.clone()) {
            Entry::Occupied(group) => {
                let group = group.get();
                let before = (group.is_vacant_for(None), group.kinds());
                group.add(&self.queue, timeout, stance);
                if (group.is_vacant_for(None), group.kinds()) != before {
                    let publishing = runtime.publishing.lock();
                    let published = publish(runtime, Some(&pattern));
                    drop(publishing);
                    if published.is_err() {
                        group.remove(&self.queue, Departure::AT_ONCE);
                        announce_change(runtime, None);
                    }
                    runtime.directory.notify_changed();
                    published?;
                }
            }
            Entry::Vacant(place) => {
                let group = Arc::new(Group::default());
                group.add(&self.queue, timeout, stance);
                let Runtime { pools, config, publishing, actions, .. } = &**runtime;
                let action = Action::with_inboxes(group.clone(), pools, config);
                let publishing = publishing.lock();
                if actions.get(&pattern).is_some_and(|action| !action.is_unused()) {
                    return Err(InboxError::AlreadyServed { pattern });
                }
                self.service.add_action(pattern.clone(), action, publishing)?;
                place.insert(group);
            }
        }
        drop(groups);
        runtime.routes.on_start(runtime.names_of(&pattern));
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
    /// A [fallback](Service::add_fallback) takes those calls at once. Without one, a pattern that
    /// hides another action is [absent](Service::retire) afterward.
    pub fn withdraw(&self, pattern: Option<&Pattern>, linger: Duration) {
        let is_worker = self.queue.worker().is_some();
        let keep = if pattern.is_none() && is_worker { Keep::OwnCalls } else { Keep::Nothing };
        self.leave_groups(pattern, Departure { linger: linger.min(MAX_LINGER), keep });
    }

    /// Stops one of a worker's patterns, as [`Inbox::withdraw`] does for all of them. Not public API.
    #[doc(hidden)]
    pub fn stop_pattern(&self, pattern: &Pattern, linger: Duration) {
        let departure = Departure { linger: linger.min(MAX_LINGER), keep: Keep::OwnCalls };
        self.leave_groups(Some(pattern), departure);
    }

    fn leave_groups(&self, pattern: Option<&Pattern>, departure: Departure) {
        let runtime = self.service.runtime();
        let mut patterns = self.patterns.lock();
        let withdrawn: Vec<Pattern> = match pattern {
            Some(pattern) => patterns.get(pattern).into_iter().cloned().collect(),
            None => patterns.iter().cloned().collect(),
        };
        for pattern in &withdrawn {
            withdraw(runtime, pattern, &self.queue, departure);
            if departure.keep == Keep::Nothing {
                patterns.remove(pattern);
            }
        }
        if !withdrawn.is_empty() {
            announce_change(runtime, pattern);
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
        self.leave_groups(None, Departure::AT_ONCE);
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
    release_if_retired(runtime, pattern);
    remove_if_unused(runtime, pattern);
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
        groups.remove(pattern);
        // A closed service offers nothing anyway.
        let _ = remove_action(runtime, pattern, runtime.publishing.lock());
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
