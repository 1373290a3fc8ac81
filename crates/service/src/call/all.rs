//! Calls to all: every handler in the cluster gets the message.

use std::sync::Arc;

use grapevine_cluster::{Name, PeerAddr};
use log::Level;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::json;

use crate::call::attempt::{Attempt, Tried};
use crate::client::provider::Provider;
use crate::error::{ActError, Failure};
use crate::fields::Fields;
use crate::json::{MAX_PORTABLE_DEPTH, is_portable};
use crate::local::{self, Started};
use crate::lock::Oneshot;
use crate::logging::log_limited;
use crate::seneca::{self, Outcome};
use crate::threads;

/// One handler's answer to a [call to all](crate::Call::act_all).
///
/// It serializes to the fields `peer`, `name`, and either `result` or `error`. An answer that is
/// nested more than 100 levels deep, or that contains a number beyond the range of `f64`, is
/// serialized as an error, because many JSON parsers would reject the other answers along with it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Answer<R> {
    /// The member that runs the handler, or `None` for a service outside the cluster.
    pub peer: Option<PeerAddr>,
    /// The member's name, or the address of a service outside the cluster.
    pub name: Name,
    /// What the handler returned, or why it didn't.
    pub result: Result<R, ActError>,
}

impl<R: Serialize> Serialize for Answer<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(peer) = &self.peer {
            map.serialize_entry("peer", peer)?;
        }
        map.serialize_entry("name", &self.name)?;
        match &self.result {
            Ok(result) if is_portable(result) => map.serialize_entry("result", result)?,
            Err(error) if is_portable(error) => map.serialize_entry("error", error)?,
            _ => {
                let problem = format!(
                    "the answer is nested more than {MAX_PORTABLE_DEPTH} levels deep, or contains a \
                     number that doesn't fit in 64 bits; return such data as a string"
                );
                map.serialize_entry("error", &ActError::invalid_result(problem))?;
            }
        }
        map.end()
    }
}

/// Sends the message to every handler at the same time, and waits for all of them.
pub(super) fn gather(attempt: Attempt) -> Result<Vec<Answer<String>>, ActError> {
    if attempt.shard.is_some() || attempt.to.is_some() {
        let problem = "a call to all goes to every provider, so it takes no `shard` or `to`";
        return Err(ActError::invalid_message(problem));
    }
    let attempt = Arc::new(attempt);
    attempt.within_service(|fields| {
        let answers = attempt.wait(|| ask_everyone(&attempt, fields));
        if answers.is_empty() {
            return Err(ActError::not_found(fields.shown()));
        }
        for answer in &answers {
            if let Err(error) = &answer.result {
                log_missing(&answer.name, error);
                attempt.log_error(fields, error);
            }
        }
        Ok(answers)
    })
}

/// Returns the number of handlers that have accepted a message, or an error if any has not.
pub(super) fn count_accepted(mut answers: Vec<Answer<String>>) -> Result<usize, ActError> {
    let handlers = answers.len();
    answers.retain(|answer| answer.result.is_err());
    let sent = handlers - answers.len();
    let errors = || answers.iter().filter_map(|it| Some((&it.name, it.result.as_ref().err()?)));
    // If the error says that nothing has run, that must be true of every handler.
    let uncertain = errors().find(|(_, error)| !error.is_not_run());
    let Some((name, error)) = uncertain.or_else(|| errors().next()) else { return Ok(sent) };
    if sent == 0 {
        return Err(error.clone());
    }
    let text = format!("only {sent} of {handlers} handlers accepted the message; {name}: {error}");
    let failure = Failure::new("incomplete", text);
    Err(ActError::Failed(failure.with_details(json!({ "sent": sent, "failed": answers }))))
}

fn log_missing(name: &Name, error: &ActError) {
    if let ActError::TimedOut { after } = error {
        log_limited!(
            Level::Debug,
            name,
            "a call to all got no answer from {name} within {after:.1?}"
        );
    }
}

fn ask_everyone(attempt: &Arc<Attempt>, fields: &Fields<'_>) -> Vec<Answer<String>> {
    let runtime = &attempt.runtime;
    let call = attempt.local_call();
    // A caller with its own router only knows of the actions that are on offer.
    let is_known = |offered| !attempt.metadata.passed.contains(&offered);
    let search = attempt.search();
    let is_open =
        |own: &_| search.may_answer(own) || search.offered_as(own, fields).is_some_and(is_known);
    let targets = runtime.actions.find_all(fields, &attempt.skipped_here(), is_open);
    let here: Vec<Started> = targets.into_iter().map(|target| call.start(target)).collect();
    let mut elsewhere = Vec::new();
    for provider in runtime.directory.all(fields, &attempt.metadata.passed) {
        elsewhere.push((start(attempt, &provider), provider));
    }

    let mut answers = Vec::new();
    for result in local::wait_for_all(here) {
        answers.push(Answer { peer: Some(runtime.node.addr()), name: runtime.node.name(), result });
    }
    for (outcomes, provider) in elsewhere {
        let timed_out = || vec![Err(ActError::TimedOut { after: attempt.timeout })];
        for result in outcomes.wait_until(attempt.deadline).unwrap_or_else(timed_out) {
            answers.push(Answer { peer: provider.peer, name: provider.name.clone(), result });
        }
    }
    answers
}

/// Calls a provider on a dedicated thread, so that a hung provider doesn't hold up the rest.
fn start(attempt: &Arc<Attempt>, provider: &Arc<Provider>) -> Arc<Oneshot<Vec<Outcome>>> {
    let outcomes = Oneshot::new();
    let work = {
        let attempt = attempt.clone();
        let provider = provider.clone();
        let outcomes = outcomes.clone();
        move || outcomes.give(ask(&attempt, &provider).unwrap_or_else(|error| vec![Err(error)]))
    };
    if threads::spawn("call", work).is_err() {
        outcomes.give(vec![Err(attempt.runtime.overloaded())]);
    }
    outcomes
}

/// Calls a provider, and returns one outcome for each of its handlers.
fn ask(attempt: &Attempt, provider: &Arc<Provider>) -> Result<Vec<Outcome>, ActError> {
    let fields = attempt.fields();
    let mut tried = Tried::default();
    while !tried.has_excluded(provider) {
        let Some(result) = attempt.try_provider(&fields, provider, None, &mut tried)? else {
            continue;
        };
        if provider.peer.is_none() {
            return Ok(vec![Ok(result)]);
        }
        let mut outcomes = Vec::new();
        let budget = attempt.runtime.directory.budget();
        for outcome in seneca::read_outcomes(&result, budget).map_err(ActError::invalid_result)? {
            outcomes.push(match outcome {
                Ok(result) => Ok(result.to_owned()),
                Err(error) => Err(attempt.error_of(error, &fields, provider)),
            });
        }
        return Ok(outcomes);
    }
    match tried.conclude(&fields) {
        // The provider has withdrawn its action, so it has no handler that could miss the message.
        ActError::NotFound { .. } => Ok(Vec::new()),
        ActError::Unreachable { .. } if provider.is_withdrawn() => Ok(Vec::new()),
        error if error.is_withdrawn() => Ok(Vec::new()),
        error => Err(error),
    }
}
