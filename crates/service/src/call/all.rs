//! Calls to all: every handler in the cluster gets the message.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use grapevine_cluster::{Name, PeerAddr};
use log::Level;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::json;

use crate::actions::Target;
use crate::call::history::{History, Stop};
use crate::call::report;
use crate::call::request::Request;
use crate::call::tally::Tally;
use crate::client::provider::Provider;
use crate::error::{ActError, Failure};
use crate::handling::Assignment;
use crate::json::{MAX_PORTABLE_DEPTH, is_portable};
use crate::local::{self, Started};
use crate::lock::Oneshot;
use crate::logging::log_limited;
use crate::pattern::Pattern;
use crate::routing::{self, Constraints, Destination, Mark};
use crate::seneca::{self, Outcome, Routing};
use crate::snapshot::Candidates;
use crate::sync;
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
pub(super) fn gather(request: Request, tally: &mut Tally) -> Result<Vec<Answer<String>>, ActError> {
    if request.shard.is_some() || request.to.is_some() {
        let problem = "a call to all goes to every provider, so it takes no `shard` or `to`";
        return Err(ActError::invalid_message(problem));
    }
    let request = Arc::new(request);
    let answers = request.wait_for_join().and_then(|()| {
        let decision = request.choose();
        if let Some(route) = decision.route() {
            tally.route(&request.runtime, &route.pattern);
        }
        let answers = request.wait(|| ask_everyone(&request));
        if let Err(ActError::NotFound { .. }) = answers {
            let error = request.miss(&decision).unwrap_or_else(|| request.not_found());
            tally.note_miss(&request.runtime, &error);
        }
        answers
    });
    answers
        .map_err(|error| request.unless_stopped(error))
        .inspect_err(|error| report::log_error(&request, None, error))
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

/// Returns the error that makes a call to all count as failed. A worker that a more specific pattern
/// hides is no failure, unless nobody else has answered.
pub(super) fn failure<R>(answers: &[Answer<R>]) -> Option<&ActError> {
    let errors = || answers.iter().filter_map(|answer| answer.result.as_ref().err());
    let has_no_result = errors().count() == answers.len();
    let of_handler = errors().find(|error| !matches!(error, ActError::NotFound { .. }));
    of_handler.or_else(|| errors().next().filter(|_| has_no_result))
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

fn ask_everyone(request: &Arc<Request>) -> Result<Vec<Answer<String>>, ActError> {
    let runtime = &request.runtime;
    let fields = request.fields();
    let candidates = runtime.candidates_for_all(&fields);
    let constraints = Constraints { destination: Destination::Here, ..request.constraints() };
    let refusal = |decision| request.miss(&decision);
    let mut targets = Vec::new();
    let mut refused_here = Vec::new();
    for (own, decision) in routing::choose_for_workers(&candidates, &fields, &constraints) {
        match refusal(decision) {
            Some(error) => refused_here.push(Err(error)),
            None => targets.push(own.action.clone()),
        }
    }
    let here = start_here(request, targets);
    // A provider doesn't know that a private hook has had its turn, so it must not get that record.
    // The cluster's records are always sent, because a joining provider lacks them.
    let recorded = candidates.known.iter().filter(|it| {
        let has_own_record = it.expected.by_member && !constraints.skips_here(&it.pattern);
        it.expected.by_cluster || has_own_record
    });
    let protected = recorded.map(|it| it.pattern.clone()).take(seneca::MAX_PATTERNS);
    let protected = (!constraints.is_for_observers).then(|| protected.collect());
    let mut elsewhere = Vec::new();
    for (pattern, provider) in providers(&candidates, constraints.passed) {
        // A service outside the cluster can't decide for itself.
        let is_decided_here = provider.peer.is_none() && !constraints.is_for_observers;
        let destination = Destination::Provider { peer: None, name: Some(&provider.name) };
        let decide =
            || routing::choose(&candidates, &fields, &Constraints { destination, ..constraints });
        let outcomes = Oneshot::new();
        match is_decided_here.then(decide).and_then(refusal) {
            Some(error) => outcomes.give(vec![Err(error)]),
            None => {
                start(request, pattern.clone(), provider.clone(), protected.clone(), &outcomes);
            }
        }
        elsewhere.push((outcomes, pattern, provider));
    }

    let mut answers = Vec::new();
    let mut add = |pattern, answer: Answer<String>| {
        if let Err(error) = &answer.result {
            log_missing(&answer.name, error);
            report::log_error(request, pattern, error);
        }
        answers.push(answer);
    };
    for result in local::wait_for_all(here).into_iter().chain(refused_here) {
        let answer = Answer { peer: Some(runtime.node.addr()), name: runtime.node.name(), result };
        add(candidates.local.first().map(|own| &own.pattern), answer);
    }
    for (outcomes, pattern, provider) in elsewhere {
        let timed_out = || vec![Err(request.timed_out())];
        for result in outcomes.wait_until(request.deadline).unwrap_or_else(timed_out) {
            add(Some(pattern), Answer { peer: provider.peer, name: provider.name.clone(), result });
        }
    }
    if answers.is_empty() {
        return Err(ActError::not_found(fields.shown()));
    }
    Ok(answers)
}

fn start_here(request: &Request, targets: Vec<Target>) -> Vec<Started> {
    if targets.is_empty() {
        return Vec::new();
    }
    let call = request.local_call();
    let assignments = Assignment::all(&request.runtime, targets, call.received().as_ref());
    assignments.into_iter().map(|it| call.start(it)).collect()
}

/// Returns every other provider that has an action for the message, each with its best pattern.
fn providers<'c>(
    candidates: &'c Candidates,
    passed: &[Pattern],
) -> Vec<(&'c Pattern, &'c Arc<Provider>)> {
    let mut providers = Vec::new();
    for known in candidates.known.iter().filter(|it| !passed.contains(&it.pattern)) {
        providers.extend(known.offers().iter().map(|offer| (&known.pattern, &offer.provider)));
    }
    providers.sort_by(|(_, a), (_, b)| a.addr.cmp(&b.addr).then(b.peer.cmp(&a.peer)));
    // Two members may claim one address, whereas a client route is just another way to it.
    providers.dedup_by(|(_, next), (_, kept)| {
        next.addr == kept.addr && (next.peer == kept.peer || next.peer.is_none())
    });
    providers
}

/// Calls a provider on a dedicated thread, so that a hung provider doesn't hold up the rest.
fn start(
    request: &Arc<Request>,
    pattern: Pattern,
    provider: Arc<Provider>,
    protected: Option<Arc<[Pattern]>>,
    outcomes: &Arc<Oneshot<Vec<Outcome>>>,
) {
    let work = {
        let request = request.clone();
        let outcomes = outcomes.clone();
        move || {
            let answers = ask(&request, &pattern, &provider, protected.as_deref());
            outcomes.give(answers.unwrap_or_else(|error| vec![Err(error)]));
        }
    };
    if threads::spawn("call", work).is_err() {
        outcomes.give(vec![Err(request.runtime.overloaded())]);
    }
}

/// Calls a provider, and returns one outcome for each of its handlers.
fn ask(
    request: &Request,
    pattern: &Pattern,
    provider: &Arc<Provider>,
    protected: Option<&[Pattern]>,
) -> Result<Vec<Outcome>, ActError> {
    let stop = Stop { pattern: pattern.clone(), provider: Some(provider.clone()) };
    let mut history = History::default();
    while history.mark(pattern, Some(provider)).is_none_or(Mark::allows_try) {
        match request.try_provider(provider, pattern, protected.map(Routing::Protected), None) {
            Break(outcome) => return read_outcomes(request, provider, outcome?),
            Continue(setback) => history.note(&stop, setback, sync::now()),
        }
    }
    match history.conclude(None) {
        // The provider has withdrawn its action, so it has no handler that could miss the message.
        None | Some(ActError::NotFound { .. }) => Ok(Vec::new()),
        Some(ActError::Unreachable { .. }) if provider.is_withdrawn() => Ok(Vec::new()),
        Some(error) if error.is_withdrawn() => Ok(Vec::new()),
        Some(error) => Err(error),
    }
}

fn read_outcomes(
    request: &Request,
    provider: &Provider,
    result: String,
) -> Result<Vec<Outcome>, ActError> {
    if provider.peer.is_none() {
        return Ok(vec![Ok(result)]);
    }
    let budget = request.runtime.directory.budget();
    let outcomes = seneca::read_outcomes(&result, budget).map_err(ActError::invalid_result)?;
    let convert = |outcome: Result<&str, _>| {
        outcome.map(str::to_owned).map_err(|error| request.error_of(error, provider))
    };
    Ok(outcomes.into_iter().map(convert).collect())
}
