//! The rules for calls in which a handler passes its message on.
//!
//! A message that is sent in one piece is all pattern. If a handler copies the message that it has
//! received, its caller's data would become part of that pattern, and the pins wouldn't apply.

use std::borrow::Cow;

use crate::call::request::Request;
use crate::context::Context;
use crate::error::ActError;
use crate::fields::Fields;
use crate::message::CallMessage;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::runtime::Runtime;

/// Finds the unanswered call whose message is being forwarded as data, by an application that reads
/// an inbox and hasn't named a context.
pub(super) fn forwarded_call(runtime: &Runtime, message: &CallMessage) -> Option<Context> {
    let is_forwarded = |call: &Context| {
        has_keys_of(message, call.pattern())
            && Fields::read_unchecked(call.message()).is_ok_and(|it| message.has_in_data(&it))
    };
    runtime.inboxes().iter().flat_map(|inbox| inbox.contexts()).find(is_forwarded)
}

/// Returns whether a nested call's pattern may replace this field of its data. It may if the field
/// is a copy from the pattern that the handler was called by, because that has done its job.
pub(super) fn may_replace(context: &Context, key: &str, text: Option<Cow<'_, str>>) -> bool {
    // This usual case doesn't need the received message, which may be large.
    if text.is_some() && context.pattern().compared(key) == text {
        return true;
    }
    context.was_called_by(key)
        && Fields::read_unchecked(context.message()).is_ok_and(|it| it.compared(key) == text)
}

/// Refuses a nested call if keys that were copied from the handler's caller select an unrelated
/// action, which that caller couldn't have selected directly.
pub(super) fn check(request: &Request, context: &Context) -> Result<(), ActError> {
    let runtime = &request.runtime;
    let own = context.pattern();
    let is_pinned = !runtime.config.pins.is_empty() && !runtime.offered_as(own).is_empty();
    if !is_pinned && context.pattern_keys().is_none() {
        return Ok(());
    }
    let sent = request.fields();
    let may_be_a_copy = has_keys_of(&sent, own);
    if !may_be_a_copy {
        return Ok(());
    }
    let received = Fields::read_unchecked(context.message()).map_err(ActError::invalid_message)?;
    let received = received.with_pattern_keys(context.pattern_keys());
    let skipped = [&request.metadata.passed[..], &request.metadata.passed_here].concat();
    let here = runtime.actions.find(&sent, &skipped).map(|target| target.pattern);
    let chosen = request.choose().pattern().cloned();
    for action in here.iter().chain(&chosen).filter(|action| !has_keys_of(*action, own)) {
        let is_private =
            is_pinned && here.as_ref() == Some(action) && runtime.offered_as(action).is_empty();
        for (key, _) in action.pairs() {
            let is_copied =
                own.compared(key).is_none() && received.compared(key) == sent.compared(key);
            // The handler has named this action itself, and has passed the key as data.
            let is_chosen = sent.is_data(key) && request.metadata.passed_here.is_empty();
            let has_become_pattern = received.is_data(key) && !sent.is_data(key);
            if is_copied && !is_chosen && (is_private || has_become_pattern) {
                return Err(ActError::invalid_message(format!(
                    "the handler of {own} has passed on its caller's key `{key}`, which selects an \
                     unrelated action; write a new pattern, and pass the message as its data"
                )));
            }
        }
    }
    Ok(())
}

fn has_keys_of(message: &impl Compared, pattern: &Pattern) -> bool {
    pattern.pairs().all(|(key, _)| message.compared(key).is_some())
}
