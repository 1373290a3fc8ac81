//! The context of a call: it travels with the call, and with the calls that its handler makes.

use std::cell::RefCell;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::message::Message;
use crate::pattern::Pattern;
use crate::pool::Pool;
use crate::sync::{self, AtomicU64, Ordering};

/// Starts at a random number, so that no other process has a call with the same one.
static LAST_ID: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(sync::unpredictable() >> 12));

thread_local! {
    /// The context of the handler that runs on this thread.
    static CURRENT: RefCell<Option<Context>> = const { RefCell::new(None) };
}

/// The part of a context that is sent.
#[derive(Clone, Debug, Default)]
pub(super) struct Metadata {
    /// The transaction id, which is shared by a call and all the calls that it leads to.
    pub(super) transaction: Arc<str>,
    /// The data that callers attached to the call, as a JSON object.
    pub(super) custom: Option<Arc<str>>,
    /// The patterns whose actions have passed the call on to the next best action. The search for
    /// that action skips them, on all nodes.
    pub(super) passed: Vec<Pattern>,
    /// The same for the actions of this program only. It includes actions that other nodes cannot
    /// call, and is not sent.
    pub(super) passed_here: Vec<Pattern>,
}

/// The context of the call that a handler answers.
///
/// Calls that a handler makes on its own thread inherit its context, including its deadline. On
/// other threads, hand the context over with [`Call::context`](crate::Call::context).
///
/// ```
/// # use grapevine_service::{Failure, Service};
/// # let service = Service::builder().start()?;
/// use grapevine_service::Context;
/// use serde_json::{Value, json};
///
/// service.add("cmd:search", |message: Value| {
///     let context = Context::current().expect("a handler has a context");
///     let mut found = Vec::new();
///     // Some results in time are better than all of them too late.
///     while context.time_left().as_millis() > 100 && found.len() < 3 {
///         found.push(json!({"page": found.len(), "user": context.custom().get("user")}));
///     }
///     Ok(found)
/// })?;
/// let found: Value = service.call("cmd:search").custom(json!({"user": "anna"})).send()?;
/// assert_eq!(found[2], json!({"page": 2, "user": "anna"}));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Context {
    inner: Arc<Inner>,
}

struct Inner {
    metadata: Metadata,
    deadline: Instant,
    /// The pattern of the action that answers.
    own: Pattern,
    pool: Arc<Pool>,
    id: u64,
    /// The number of calls that the handler waits for.
    waits: AtomicU64,
}

impl Context {
    /// Returns the context of the handler that runs on this thread. `None` outside of handlers.
    pub fn current() -> Option<Context> {
        CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
    }

    /// Returns how much longer the caller will wait, or zero if it has given up.
    ///
    /// Nobody waits for a message that was sent with [`tell`](crate::Call::tell) or
    /// [`tell_all`](crate::Call::tell_all), so it has ten minutes.
    pub fn time_left(&self) -> Duration {
        self.inner.deadline.saturating_duration_since(sync::now())
    }

    /// Returns the data that callers attached to the call: Seneca's `custom$`.
    pub fn custom(&self) -> Message {
        let custom = self.inner.metadata.custom.as_deref();
        custom.and_then(|custom| serde_json::from_str(custom).ok()).unwrap_or_default()
    }

    /// Returns the transaction id. All calls that one call leads to share it, on every node.
    pub fn transaction(&self) -> &str {
        &self.inner.metadata.transaction
    }

    pub(super) fn new(
        metadata: Metadata,
        deadline: Instant,
        own: Pattern,
        pool: &Arc<Pool>,
    ) -> Context {
        let inner = Inner {
            metadata,
            deadline,
            own,
            pool: pool.clone(),
            id: LAST_ID.fetch_add(1, Ordering::Relaxed),
            waits: AtomicU64::new(0),
        };
        Context { inner: Arc::new(inner) }
    }

    /// Runs a handler with this context.
    pub(super) fn run<R>(&self, handler: impl FnOnce() -> R) -> R {
        // In an `atexit` handler, the thread-local variables are already gone.
        let outer = CURRENT.try_with(|current| current.replace(Some(self.clone())));
        let result = handler();
        if let Ok(outer) = outer {
            CURRENT.set(outer);
        }
        result
    }

    /// The metadata of a call that the handler makes.
    pub(super) fn for_call(&self) -> Metadata {
        Metadata { passed: Vec::new(), passed_here: Vec::new(), ..self.inner.metadata.clone() }
    }

    /// The metadata of the same call when the handler passes it on to the next best action.
    pub(super) fn for_prior(&self) -> Metadata {
        self.inner.metadata.clone()
    }

    /// Returns a number that identifies the call in this process. JavaScript can represent it.
    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// Returns the pattern of the action that answers.
    pub fn pattern(&self) -> &Pattern {
        &self.inner.own
    }

    /// Waits for the result of a call that the handler made.
    pub(super) fn wait<R>(&self, wait: impl FnOnce() -> R) -> R {
        self.inner.waits.fetch_add(1, Ordering::SeqCst);
        let result = self.inner.pool.wait(wait);
        self.inner.waits.fetch_sub(1, Ordering::SeqCst);
        result
    }

    /// Lets another handler run while this one waits.
    pub(super) fn without_worker<R>(&self, wait: impl FnOnce() -> R) -> R {
        self.inner.pool.wait(wait)
    }

    /// Whether the handler waits for a call that it has made.
    pub(super) fn is_waiting(&self) -> bool {
        self.inner.waits.load(Ordering::SeqCst) > 0
    }
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("transaction", &self.transaction())
            .field("custom", &Value::Object(self.custom()))
            .finish_non_exhaustive()
    }
}
