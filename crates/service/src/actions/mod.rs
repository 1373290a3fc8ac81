//! The registered actions, and how their handlers run.

pub(crate) mod group;
pub(crate) mod queue;

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::context::Context;
use crate::error::{ActError, Failure};
use crate::json;
use crate::lock::Mutex;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::Matcher;
use crate::seneca::Outcome;
use crate::seneca::json::parsed_bytes;
use crate::threads;

/// A handler with its argument and result types erased.
pub(crate) struct Action {
    handler: Box<dyn Fn(&str) -> Outcome + Send + Sync>,
    /// Estimates the memory that a decoded message takes in addition to its text, in bytes.
    pub(crate) parsed_bytes: fn(&str) -> usize,
}

impl Action {
    pub(crate) fn new<M, R>(
        handler: impl Fn(M) -> Result<R, Failure> + Send + Sync + 'static,
    ) -> Arc<Action>
    where
        M: DeserializeOwned,
        R: Serialize,
    {
        let handler = move |message: &str| {
            let message = serde_json::from_str(message)
                .map_err(|error| ActError::InvalidMessage(json::problem(&error)))?;
            let result = handler(message).map_err(ActError::Failed)?;
            let mut text =
                serde_json::to_string(&result).map_err(|error| ActError::Failed(error.into()))?;
            if text.contains('\n') {
                // This is whitespace in a raw value, because strings escape line feeds. It would
                // end the line in which the result is sent.
                text = text.replace('\n', " ");
            }
            // Of all JSON values, only null begins with an `n`.
            if !text.starts_with(['{', '[', 'n']) {
                let problem = format!("{text} is neither an object, an array nor null");
                return Err(ActError::InvalidResult(problem));
            }
            Ok(text)
        };
        Arc::new(Action { handler: Box::new(handler), parsed_bytes: parsed_bytes::<M> })
    }

    /// Runs the handler with a message as JSON. A panic becomes the error of the call.
    pub(crate) fn run(&self, message: &str, context: Context) -> Outcome {
        match context.run(|| threads::caught(|| (self.handler)(message))) {
            Ok(outcome) => outcome,
            Err(panic) => {
                log::error!("a handler panicked: {panic}");
                let text = format!("the handler panicked: {panic}");
                Err(ActError::Failed(Failure::new("handler_panicked", text)))
            }
        }
    }
}

/// The registered actions.
#[derive(Default)]
pub(crate) struct Actions {
    matcher: Mutex<Matcher<Arc<Action>>>,
}

impl Actions {
    /// Adds an action. Returns the one that it replaces, if any. Drop that one without holding a
    /// lock: values that a handler owns may use the service when they are dropped.
    #[must_use]
    pub(crate) fn add(&self, pattern: Pattern, action: Arc<Action>) -> Option<Arc<Action>> {
        self.matcher.lock().insert(pattern, action)
    }

    #[must_use]
    pub(crate) fn remove(&self, pattern: &Pattern) -> Option<Arc<Action>> {
        self.matcher.lock().remove(pattern)
    }

    /// Finds the action for a message. Patterns in `passed` count as missing.
    pub(crate) fn find(
        &self,
        message: &impl Compared,
        passed: &[Pattern],
    ) -> Option<(Pattern, Arc<Action>)> {
        self.matcher
            .lock()
            .find(message, passed)
            .map(|(pattern, action)| (pattern.clone(), action.clone()))
    }

    pub(crate) fn len(&self) -> usize {
        self.matcher.lock().iter().count()
    }

    pub(crate) fn patterns(&self) -> Vec<Pattern> {
        let mut patterns: Vec<Pattern> =
            self.matcher.lock().iter().map(|(pattern, _)| pattern.clone()).collect();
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
    use serde_json::value::RawValue;

    use super::*;
    use crate::context::Metadata;
    use crate::message::Message;
    use crate::pool::Pool;
    use crate::sync;

    #[test]
    fn line_feeds_are_removed_from_raw_results() {
        let result = RawValue::from_string("{\n  \"a\": \"b\\nc\"\r\n}".to_owned()).unwrap();
        let action = Action::new(move |_: Message| Ok(result.clone()));
        let context = Context::new(
            Metadata::default(),
            sync::now(),
            "a:1".parse().unwrap(),
            &Pool::new(1, 1),
        );
        let text = action.run("{}", context).unwrap();
        assert!(!text.contains('\n'), "{text:?}");
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), serde_json::json!({"a": "b\nc"}));
    }
}
