//! The registered actions, and how their handlers run.

pub(crate) mod group;
pub(crate) mod queue;

use std::sync::Arc;
use std::time::Instant;

use grapevine_cluster::support::ExactNumbers;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::actions::group::{Group, Worker};
use crate::config::ServiceConfig;
use crate::context::Context;
use crate::error::{ActError, Failure, NOT_A_RESULT};
use crate::json;
use crate::json::tokens::Shape;
use crate::lock::Mutex;
use crate::outliers::Record;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::{Matcher, Scope};
use crate::pool::{Pool, Pools};
use crate::seneca::Outcome;
use crate::seneca::json::parsed_bytes;
use crate::threads;
use crate::work::{Need, Work};

/// The handler or inboxes for one pattern, along with the threads that serve its calls.
pub(crate) struct Action {
    kind: Kind,
    pub(crate) pool: Arc<Pool>,
    /// Threads that wait for handlers when another node sends a one-way message or a call to all.
    /// If they ran in `pool`, they could starve the very handlers they are waiting for.
    pub(crate) waiters: Arc<Pool>,
    /// Estimates the memory that a decoded message takes in addition to its text, in bytes.
    pub(crate) parsed_bytes: fn(&str) -> usize,
    /// The outcomes of recent local calls to this action.
    pub(crate) record: Record,
}

enum Kind {
    /// A handler with its argument and result types erased.
    Handler(Box<dyn Fn(Delivery<'_>) -> Outcome + Send + Sync>, Stance),
    Inboxes(Arc<Group>),
}

/// Whether an action can take a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Served,
    /// It has no inbox, but is still on offer because a new one is expected.
    Vacant,
}

/// Which calls a handler or an inbox may get. Not public API.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stance {
    /// Those that it is the best match for.
    Ordinary,
    /// Also those of more specific patterns that have no provider.
    Fallback,
}

/// The stances among the providers of a pattern.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Kinds {
    pub(crate) has_ordinary: bool,
    pub(crate) has_fallback: bool,
}

impl Kinds {
    pub(crate) fn has_any(self) -> bool {
        self.has_ordinary || self.has_fallback
    }
}

impl From<Stance> for Kinds {
    fn from(stance: Stance) -> Kinds {
        Kinds { has_ordinary: stance == Stance::Ordinary, has_fallback: stance == Stance::Fallback }
    }
}

impl FromIterator<Kinds> for Kinds {
    fn from_iter<I: IntoIterator<Item = Kinds>>(all: I) -> Kinds {
        all.into_iter().fold(Kinds::default(), |sum, kinds| Kinds {
            has_ordinary: sum.has_ordinary || kinds.has_ordinary,
            has_fallback: sum.has_fallback || kinds.has_fallback,
        })
    }
}

/// The receiver of a call.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) pattern: Pattern,
    pub(crate) action: Arc<Action>,
    /// What the action was to the caller when it was found.
    presence: Presence,
    /// What an inbox has to be to get the call.
    least: Stance,
    /// For a call to all, the inbox that has to get it.
    worker: Option<Worker>,
}

/// A call on its way to a handler.
pub(crate) struct Delivery<'a> {
    /// A JSON object.
    pub(crate) message: &'a str,
    pub(crate) context: &'a Context,
    /// The [worker](crate::CallOptions::worker) that makes the call.
    pub(crate) caller: Option<u64>,
    /// The sender's deadline. For a one-way message, it is earlier than the context's deadline.
    pub(crate) accept_by: Instant,
    /// Whether the call has to run here, as long as it hasn't been accepted.
    pub(crate) need: Need,
    /// Called when the handler starts, or when the call has entered an inbox.
    pub(crate) on_accepted: &'a mut dyn FnMut(),
}

/// A call that is waiting at a [gate](crate::Service::add_gated). Not public API.
#[doc(hidden)]
pub struct PendingCall<'a> {
    pub context: &'a Context,
    /// When its sender gives up.
    pub deadline: Instant,
    need: Need,
    work: &'a Work,
}

impl PendingCall<'_> {
    /// Whether the service is stopping, and the call should be refused as not run.
    pub fn should_fail_over(&self) -> bool {
        self.need < self.work.required_need()
    }
}

impl Action {
    /// Creates an action whose calls pass `gate` before they count as accepted.
    pub(crate) fn with_handler<P, M, R>(
        gate: impl Fn(&PendingCall<'_>) -> Result<P, Failure> + Send + Sync + 'static,
        handler: impl Fn(P, M) -> Result<R, Failure> + Send + Sync + 'static,
        stance: Stance,
        work: Arc<Work>,
        pools: &Pools,
        config: &ServiceConfig,
    ) -> Arc<Action>
    where
        M: DeserializeOwned,
        R: Serialize,
    {
        let handler = move |delivery: Delivery<'_>| {
            let message = serde_json::from_str(delivery.message)
                .map_err(|error| ActError::invalid_message(json::problem(&error)))?;
            let Delivery { context, accept_by: deadline, need, .. } = delivery;
            let pending = PendingCall { context, deadline, need, work: &work };
            let permit = gate(&pending).map_err(Failure::into_error)?;
            (delivery.on_accepted)();
            encode(&handler(permit, message).map_err(Failure::into_error)?)
        };
        Action::new(Kind::Handler(Box::new(handler), stance), parsed_bytes::<M>, pools, config)
    }

    pub(crate) fn with_inboxes(
        group: Arc<Group>,
        pools: &Pools,
        config: &ServiceConfig,
    ) -> Arc<Action> {
        Action::new(Kind::Inboxes(group), parsed_bytes::<Box<RawValue>>, pools, config)
    }

    fn new(
        kind: Kind,
        parsed_bytes: fn(&str) -> usize,
        pools: &Pools,
        config: &ServiceConfig,
    ) -> Arc<Action> {
        let pool = pools.add(config);
        let waiters = pools.add(config);
        Arc::new(Action { kind, pool, waiters, parsed_bytes, record: Record::default() })
    }

    pub(crate) fn group(&self) -> Option<&Arc<Group>> {
        match &self.kind {
            Kind::Handler(..) => None,
            Kind::Inboxes(group) => Some(group),
        }
    }

    pub(crate) fn kinds(&self) -> Kinds {
        match &self.kind {
            Kind::Handler(_, stance) => (*stance).into(),
            Kind::Inboxes(group) => group.kinds(),
        }
    }

    /// Whether a client of the agent serves it.
    pub(crate) fn has_worker(&self) -> bool {
        self.group().is_some_and(|group| group.workers().iter().any(|it| it.id().is_some()))
    }

    /// Whether the action has neither a handler nor an inbox, and isn't lingering.
    pub(crate) fn is_unused(&self) -> bool {
        self.group().is_some_and(|group| group.is_unused())
    }

    /// An action whose inboxes are all draining can only be called by their own workers.
    pub(crate) fn presence_for(&self, caller: Option<u64>) -> Option<Presence> {
        self.group().map_or(Some(Presence::Served), |group| group.presence_for(caller))
    }
}

impl Drop for Action {
    /// Stops the idle threads. No task can be left, because every task keeps its action alive.
    fn drop(&mut self) {
        self.pool.close();
        self.waiters.close();
    }
}

impl Target {
    pub(crate) fn is_vacant(&self) -> bool {
        self.presence == Presence::Vacant
    }

    pub(crate) fn is_fallback(&self) -> bool {
        let kinds =
            self.worker.as_ref().map_or_else(|| self.action.kinds(), |it| it.stance().into());
        kinds.has_fallback
    }

    /// Returns the part of the action that is a fallback.
    pub(crate) fn into_fallback(self) -> Target {
        Target { least: Stance::Fallback, ..self }
    }

    /// Handlers, and inboxes without a worker ID, belong to the embedding application.
    pub(crate) fn worker(&self) -> Option<u64> {
        self.worker.as_ref()?.id()
    }

    /// Returns one target for each of the action's inboxes, or a vacant one if it has none.
    pub(crate) fn by_worker(self) -> Vec<Target> {
        let Some(workers) = self.action.group().map(|group| group.workers()) else {
            return vec![self];
        };
        if workers.is_empty() {
            return vec![Target { presence: Presence::Vacant, ..self }];
        }
        let served =
            |worker| Target { presence: Presence::Served, worker: Some(worker), ..self.clone() };
        workers.into_iter().map(served).collect()
    }

    /// Runs the handler, or waits for an inbox to answer. A panic is returned as an error.
    pub(crate) fn run(&self, mut delivery: Delivery<'_>) -> Outcome {
        let handler = match (&self.action.kind, &self.worker) {
            (Kind::Handler(handler, _), _) => handler,
            (Kind::Inboxes(_), Some(worker)) => return worker.handle_for_all(&mut delivery),
            (Kind::Inboxes(group), None) => return group.handle(&mut delivery, self.least),
        };
        let context = delivery.context;
        match context.run(|| threads::caught(|| handler(delivery))) {
            Ok(outcome) => outcome,
            Err(panic) => {
                log::error!("a handler panicked while serving {}", self.pattern);
                let text = format!("the handler panicked: {panic}");
                Err(ActError::Failed(Failure::new("handler_panicked", text)))
            }
        }
    }
}

/// Serializes a handler's result as one line of JSON.
fn encode(result: &impl Serialize) -> Outcome {
    let mut text = serde_json::to_string(&ExactNumbers(result))
        .map_err(|error| ActError::Failed(error.into()))?;
    if text.contains('\n') {
        // Strings escape their newlines, so this can only be whitespace in a raw value. Left in, it
        // would cut the response line short.
        text = text.replace('\n', " ");
    }
    // Of all JSON values, only null begins with an `n`.
    if !text.starts_with(['{', '[', 'n']) {
        return Err(ActError::invalid_result(NOT_A_RESULT.to_owned()));
    }
    Shape::of(&text).check_depth().map_err(ActError::invalid_result)?;
    Ok(text)
}

/// The registered actions.
#[derive(Default)]
pub(crate) struct Actions {
    matcher: Mutex<Matcher<Arc<Action>>>,
}

impl Actions {
    /// Adds an action, and returns the action it replaces, if any. Don't hold a lock when you drop
    /// the old action, because values owned by its handler may use the service as they drop.
    #[must_use]
    pub(crate) fn add(&self, pattern: Pattern, action: Arc<Action>) -> Option<Arc<Action>> {
        self.matcher.lock().insert(pattern, action)
    }

    #[must_use]
    pub(crate) fn remove(&self, pattern: &Pattern) -> Option<Arc<Action>> {
        self.matcher.lock().remove(pattern)
    }

    /// Returns the actions that accept a message, the most specific first. They include those
    /// that only draining inboxes of `caller` serve.
    pub(crate) fn matching(&self, caller: Option<u64>, message: &impl Compared) -> Vec<Target> {
        let mut targets = Vec::new();
        for (pattern, action) in self.matcher.lock().matching(message) {
            if let Some(presence) = action.presence_for(caller) {
                targets.push(Target {
                    pattern: pattern.clone(),
                    action: action.clone(),
                    presence,
                    least: Stance::Ordinary,
                    worker: None,
                });
            }
        }
        targets
    }

    /// Finds the best local action for a message, skipping the patterns in `passed`. This tells
    /// what a pin stands for, but doesn't route a call.
    pub(crate) fn find(&self, message: &impl Compared, passed: &[Pattern]) -> Option<Target> {
        let targets = self.matching(None, message);
        let scope = Scope::new(message, targets.iter().map(|target| &target.pattern));
        targets.into_iter().find(|it| scope.includes(&it.pattern) && !passed.contains(&it.pattern))
    }

    /// Whether more than this many actions are in use.
    pub(crate) fn exceeds(&self, limit: usize) -> bool {
        let matcher = self.matcher.lock();
        matcher.len() > limit
            && matcher.iter().filter(|(_, action)| !action.is_unused()).count() > limit
    }

    pub(crate) fn get(&self, pattern: &Pattern) -> Option<Arc<Action>> {
        self.matcher.lock().get_mut(pattern).cloned()
    }

    /// Returns the patterns that are offered to every caller.
    pub(crate) fn patterns(&self) -> Vec<Pattern> {
        self.patterns_where(|action| action.presence_for(None).is_some())
    }

    /// Returns the sorted patterns of the actions that meet a condition.
    pub(crate) fn patterns_where(&self, condition: impl Fn(&Action) -> bool) -> Vec<Pattern> {
        let matcher = self.matcher.lock();
        let selected = matcher.iter().filter(|(_, action)| condition(action));
        let mut patterns: Vec<Pattern> = selected.map(|(pattern, _)| pattern.clone()).collect();
        patterns.sort();
        patterns
    }

    pub(crate) fn clear(&self) {
        // Drop the handlers after the lock is released.
        let removed = std::mem::take(&mut *self.matcher.lock());
        drop(removed);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn line_feeds_are_removed_from_raw_results() {
        let result = RawValue::from_string("{\n  \"a\": \"b\\nc\"\r\n}".to_owned()).unwrap();
        let text = encode(&result).unwrap();
        assert!(!text.contains('\n'), "{text:?}");
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), serde_json::json!({"a": "b\nc"}));
    }
}
