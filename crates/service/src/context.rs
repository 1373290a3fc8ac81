//! The context that travels with a call, and with any calls that its handler makes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::Value;

use crate::message::Message;
use crate::pattern::Pattern;
use crate::pool::Pool;
use crate::sync::{self, AtomicU64, Ordering};
use crate::work::{Need, Work};

/// Starts at a random number, so that call IDs are unlikely to collide between processes.
static LAST_ID: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(sync::unpredictable() >> 12));

thread_local! {
    /// The context of the handler that runs on this thread.
    static CURRENT: RefCell<Option<Context>> = const { RefCell::new(None) };
}

/// The part of a context that is passed along with a call.
#[derive(Clone, Debug, Default)]
pub(super) struct Metadata {
    /// The transaction ID, which is shared by a call and all the calls that it leads to.
    pub(super) transaction: Arc<str>,
    /// The data that callers attached to the call, as a JSON object.
    pub(super) custom: Option<Arc<str>>,
    /// The patterns whose actions have passed the call on to the next best action. The search for
    /// that action skips them, on all nodes.
    pub(super) passed: Vec<Pattern>,
    /// Like `passed`, but for local actions, including ones that other nodes can't call. This list
    /// never goes on the wire.
    pub(super) passed_here: Vec<Pattern>,
    /// The fallbacks whose handlers have led to this call, directly or through other actions.
    pub(super) made_by: Vec<Pattern>,
    /// The keys of the message that came from the caller's pattern, if the others are data.
    pub(super) pattern_keys: Option<Arc<[String]>>,
    /// The pins that have let a remote call in. This never goes on the wire.
    pub(super) pins: Vec<Pattern>,
    /// Whether the caller has chosen a pattern rather than a member, and so looks for another
    /// provider if the pattern is vacant here.
    pub(super) is_routed: bool,
    /// Whether only the chosen pattern may run, and no more specific version of it.
    pub(super) is_exact: bool,
    /// This never goes on the wire.
    pub(super) need: Need,
    /// See [`Cause::Detached`](crate::work::Cause::Detached). This never goes on the wire.
    pub(super) detached_depth: u8,
    /// This never goes on the wire.
    pub(super) waiter: Waiter,
}

impl Metadata {
    /// The memory taken by the parts that a caller can make large.
    pub(super) fn bytes(&self) -> usize {
        let patterns = self.passed.iter().chain(&self.made_by);
        let passed = patterns.flat_map(Pattern::pairs).flat_map(<[&str; 2]>::from);
        let keys = self.pattern_keys.as_deref().unwrap_or_default().iter().map(String::as_str);
        let texts = passed.chain(keys).chain(self.custom.as_deref());
        texts.map(|text| size_of::<String>() + text.len()).sum()
    }
}

/// What keeps a call from some of the more specific versions of its action. An application with a
/// router of its own needs this for the actions that it has added since the call was routed.
#[derive(Serialize)]
pub(super) struct Restrictions<'a> {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    passed: BTreeSet<&'a Pattern>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pattern_keys: Option<&'a [String]>,
    #[serde(skip_serializing_if = "<[Pattern]>::is_empty")]
    pins: &'a [Pattern],
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    exact: bool,
    /// Such a router must not send the handler's own calls to one of these as a fallback.
    #[serde(skip_serializing_if = "<[Pattern]>::is_empty")]
    made_by: &'a [Pattern],
}

/// Who waits for a handler's result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Waiter {
    #[default]
    Caller,
    /// The thread that collects the answers to another node's call to all, until its deadline.
    Collector,
    /// It is a one-way message.
    Nobody,
}

/// Information about the call being handled, such as its deadline and custom data.
///
/// Calls that a handler makes on its own thread inherit the context, including the deadline. From
/// other threads, pass it explicitly with [`Call::context`](crate::Call::context).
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
///     // Partial results on time are better than complete results too late.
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
    /// The message, as JSON.
    message: Arc<str>,
    metadata: Metadata,
    deadline: Instant,
    /// The pattern of the action that answers.
    own: Pattern,
    pool: Arc<Pool>,
    work: Arc<Work>,
    id: u64,
    /// The number of nested calls that the handler is waiting for.
    waits: AtomicU64,
}

impl Context {
    /// Returns the context of the handler running on this thread, or `None` outside a handler.
    pub fn current() -> Option<Context> {
        CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
    }

    /// Returns how much longer the caller will wait, or zero if it has given up.
    ///
    /// Nobody waits for the result of [`tell`](crate::Call::tell) or
    /// [`tell_all`](crate::Call::tell_all), so their handlers get ten minutes.
    pub fn time_left(&self) -> Duration {
        self.inner.deadline.saturating_duration_since(sync::now())
    }

    /// Returns the data attached with [`Call::custom`](crate::Call::custom) or Seneca's `custom$`.
    pub fn custom(&self) -> Message {
        self.custom_json().and_then(|custom| serde_json::from_str(custom).ok()).unwrap_or_default()
    }

    /// Returns the custom data as a JSON object, unless there is none. Not public API.
    #[doc(hidden)]
    pub fn custom_json(&self) -> Option<&str> {
        self.inner.metadata.custom.as_deref()
    }

    /// Returns the transaction ID, which a call shares with all its nested calls on every node.
    pub fn transaction(&self) -> &str {
        &self.inner.metadata.transaction
    }

    /// Whether the service is stopping, and the call should be refused as not run if it is still
    /// waiting in a queue. Not public API.
    #[doc(hidden)]
    pub fn should_fail_over(&self) -> bool {
        self.inner.metadata.need < self.inner.work.required_need()
    }

    /// Whether this is a one-way message, which is lost if the handler refuses it. Not public API.
    #[doc(hidden)]
    pub fn is_one_way(&self) -> bool {
        self.inner.metadata.waiter == Waiter::Nobody
    }

    pub(super) fn new(
        message: Arc<str>,
        metadata: Metadata,
        deadline: Instant,
        own: Pattern,
        pool: &Arc<Pool>,
        work: &Arc<Work>,
    ) -> Context {
        let inner = Inner {
            message,
            metadata,
            deadline,
            own,
            pool: pool.clone(),
            work: work.clone(),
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

    /// Whether the call is handled by the service that has this work.
    pub(super) fn is_part_of(&self, work: &Arc<Work>) -> bool {
        Arc::ptr_eq(&self.inner.work, work)
    }

    /// How many of the service's incoming calls can't end before this handler does.
    pub(super) fn own_calls(&self) -> usize {
        match self.inner.metadata.waiter {
            Waiter::Collector if !self.time_left().is_zero() => 2,
            _ => 1,
        }
    }

    pub(super) fn is_routed(&self) -> bool {
        self.inner.metadata.is_routed
    }

    pub(super) fn must_run(&self) -> bool {
        self.inner.metadata.need == Need::Certain
    }

    pub(super) fn detached_depth(&self) -> u8 {
        self.inner.metadata.detached_depth
    }

    pub(super) fn pattern_keys(&self) -> Option<Arc<[String]>> {
        self.inner.metadata.pattern_keys.clone()
    }

    /// Whether a key is in the action's pattern, in a pin that has let the call in, or in a pattern
    /// that the caller has kept apart from its data. A message that came in one piece doesn't tell
    /// which of its other keys were meant as data.
    pub(super) fn was_called_by(&self, key: &str) -> bool {
        let Metadata { pattern_keys, pins, .. } = &self.inner.metadata;
        let patterns = pins.iter().chain([&self.inner.own]);
        let routed = patterns.flat_map(Pattern::pairs).map(|(key, _)| key);
        let written = pattern_keys.as_deref().unwrap_or_default().iter().map(String::as_str);
        routed.chain(written).any(|named| named == key)
    }

    /// Leaves out the pins if every version of the action meets them anyway.
    pub(super) fn restrictions(&self) -> Restrictions<'_> {
        let Metadata { passed, passed_here, pattern_keys, pins, .. } = &self.inner.metadata;
        let own = &self.inner.own;
        Restrictions {
            passed: passed.iter().chain(passed_here).collect(),
            pattern_keys: pattern_keys.as_deref(),
            pins: if pins.iter().any(|pin| own.is_within(pin)) { &[] } else { pins },
            exact: self.inner.metadata.is_exact,
            made_by: &self.inner.metadata.made_by,
        }
    }

    pub(super) fn message(&self) -> &str {
        &self.inner.message
    }

    /// The metadata of a call that the handler makes.
    pub(super) fn for_call(&self) -> Metadata {
        let Metadata { transaction, custom, made_by, detached_depth, .. } = &self.inner.metadata;
        Metadata {
            transaction: transaction.clone(),
            custom: custom.clone(),
            made_by: made_by.clone(),
            detached_depth: *detached_depth,
            ..Metadata::default()
        }
    }

    /// The metadata of the same call when the handler passes it on to the next best action.
    pub(super) fn for_prior(&self) -> Metadata {
        Metadata { pins: Vec::new(), ..self.inner.metadata.clone() }
    }

    /// Returns the call's ID, which is unique in this process and fits in a JavaScript number.
    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// Returns the pattern of the action that is handling the call.
    pub fn pattern(&self) -> &Pattern {
        &self.inner.own
    }

    /// Waits for the result of a call that the handler made.
    pub(super) fn wait<R>(&self, wait: impl FnOnce() -> R) -> R {
        // A handler has only one place to give up, however many calls it makes at once.
        if self.inner.waits.fetch_add(1, Ordering::SeqCst) == 0 {
            self.inner.pool.begin_wait();
        }
        let result = wait();
        if self.inner.waits.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.inner.pool.end_wait();
        }
        result
    }

    /// Lets another handler run while this one waits.
    pub(super) fn without_worker<R>(&self, wait: impl FnOnce() -> R) -> R {
        self.inner.pool.wait(wait)
    }

    /// Whether the handler is waiting for a nested call.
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
