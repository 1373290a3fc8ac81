//! Actions without a handler: the program reads their calls, and answers them when it likes.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;
use serde_json::value::RawValue;

use crate::error::Error;
#[cfg(unix)]
use crate::runtime::pollable::{Pollable, Readiness};
use crate::service::config::config;
use crate::service::lock::Mutex;
use crate::service::server::actions::Action;
use crate::service::server::queue::{IncomingCall, Queue};
use crate::service::{Context, Failure, IntoPattern, Pattern, Service};

/// A queue of incoming calls, for event loops and for programs in other languages.
///
/// Dropping it withdraws its actions. Unread calls then fail over to another provider, or fail as
/// `withdrawn`. The others may have run, and fail as `connection_lost`.
///
/// ```
/// use grapevine::service::Service;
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
    patterns: Mutex<BTreeSet<Pattern>>,
}

impl Service {
    /// Creates an inbox in which up to `capacity` calls wait for answers, with up to 8 MiB of
    /// unread messages. Further calls fail over, or fail as `overloaded`.
    ///
    /// Each call also takes one of the [`workers`](crate::service::ServiceConfig::workers). It does
    /// not count while it waits for a call that was made [with its
    /// context](crate::service::Call::context).
    pub fn inbox(&self, capacity: usize) -> Inbox {
        let (queue, mut inboxes) = (Queue::new(capacity), self.shared().inboxes.lock());
        inboxes.retain(|inbox| inbox.strong_count() > 0);
        inboxes.push(Arc::downgrade(&queue));
        if self.shared().is_closed() {
            queue.close();
        }
        Inbox { service: self.clone(), queue, patterns: Mutex::default() }
    }
}

impl Inbox {
    /// Registers an action whose calls arrive here. They fail as `action_timeout` if they have no
    /// answer within `timeout`; by default, when their callers give up.
    ///
    /// # Errors
    /// Those of [`Service::add`]. [`Error::AlreadyServed`] if the service has this pattern outside
    /// of this inbox.
    pub fn add(&self, pattern: impl IntoPattern, timeout: Option<Duration>) -> Result<(), Error> {
        let pattern =
            pattern.into_pattern().map_err(|error| config("pattern", error.to_string()))?;
        let (queue, mut patterns) = (self.queue.clone(), self.patterns.lock());
        let action = Action::new(move |message: Box<RawValue>| queue.handle(message, timeout));
        self.service.add_action(pattern.clone(), action, patterns.contains(&pattern))?;
        patterns.insert(pattern);
        Ok(())
    }

    /// Waits for the next call, for at most `timeout`.
    ///
    /// # Errors
    /// `Timeout`, or `Disconnected` once the inbox or its service is closed.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<IncomingCall, RecvTimeoutError> {
        self.queue.next(timeout)
    }

    /// Answers the call with this [id](Context::id), with a JSON object, an array or null. Returns
    /// `false` if it no longer waits.
    pub fn answer(&self, id: u64, answer: Result<Box<RawValue>, Failure>) -> bool {
        self.queue.answer(id, answer)
    }

    /// Returns the context of a call that waits for its answer.
    pub fn context(&self, id: u64) -> Option<Context> {
        self.queue.context(id)
    }

    /// Withdraws the actions, as dropping the inbox does. Threads that wait for a call return.
    pub fn close(&self) {
        for pattern in std::mem::take(&mut *self.patterns.lock()) {
            // A service that is closed offers nothing anyway.
            let _ = self.service.remove(&pattern);
        }
        self.queue.close();
    }

    /// Adds a file descriptor that is readable while calls wait, and once the inbox is closed.
    ///
    /// # Errors
    /// Those of the system, if the process has too many open files.
    #[cfg(unix)]
    pub fn pollable(self) -> std::io::Result<Pollable<Self>> {
        let new = Arc::new(Readiness::new()?);
        let readiness = self.queue.readiness.get_or_init(|| new).clone();
        self.queue.update_readiness();
        Ok(Pollable::new(self, readiness))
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
