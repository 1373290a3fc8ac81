//! Logs and counts what happens to a call on its way.

use std::sync::Arc;
use std::time::Instant;

use log::Level;

use crate::call::place::Place;
use crate::call::request::Request;
use crate::client::provider::Provider;
use crate::error::{ActError, Reason, code};
use crate::logging::log_limited;
use crate::outliers::{Decision, Health, Verdict};
use crate::pattern::Pattern;
use crate::seneca::Outcome;
use crate::snapshot::Route;
use crate::stats::count;
use crate::sync;

/// The errors of a provider that aren't the application's own.
const SYSTEM_CODES: [&str; 7] = [
    code::TIMED_OUT,
    code::RESULT,
    code::OVERLOADED,
    code::CONNECTION_LOST,
    code::TOO_LARGE,
    "command_not_run",
    "command_timed_out",
];

/// Counts and logs a call that goes to a fallback although its pattern has a provider in service.
pub(super) fn count_move(request: &Request, from: &Pattern) {
    if let Some(meter) = request.runtime.meter(from) {
        meter.ended().moved_calls += 1;
    }
    log_limited!(
        Level::Warn,
        from,
        "a call for {from} goes to a fallback, because its providers have refused it or can't be \
         reached; if that goes on, check them"
    );
}

/// Records the outcome of a call that began at `begun` for outlier ejection. `health` belongs to one
/// of the route's providers.
pub(super) fn judge(
    request: &Request,
    route: &Route,
    health: &Arc<Health>,
    outcome: &Outcome,
    begun: Instant,
) {
    // Calls to a chosen member say little about how it compares with the others.
    if request.to.is_some() {
        return;
    }
    let Some(verdict) = Verdict::of(outcome) else { return };
    let peers = || Place::all(route).map(|place| request.health(place).clone()).collect();
    let Some(decision) = health.record(verdict, begun, sync::now(), peers) else { return };
    if let Decision::Ejected { .. } = decision {
        count(&request.runtime.counters.ejections);
    }
    let place = Place::all(route).find(|place| Arc::ptr_eq(request.health(*place), health));
    let provider = place.and_then(Place::provider);
    let name = provider.map_or_else(|| request.runtime.node.name(), |it| it.name.clone());
    decision.log(&name, &route.pattern);
}

/// Counts and logs a failover between two providers, where `None` is this node.
pub(super) fn fail_over(
    request: &Request,
    from: Option<&Provider>,
    to: Option<&Provider>,
    reason: &str,
) {
    count(&request.runtime.counters.failovers);
    let name =
        |it: Option<&Provider>| it.map_or_else(|| "this node".to_owned(), Provider::to_string);
    log_limited!(
        Level::Debug,
        (),
        "a call fails over from {} to {}, because {reason}",
        name(from),
        name(to)
    );
}

/// Logs a provider's error, unless it is the application's own.
pub(super) fn log_answer(
    request: &Request,
    pattern: &Pattern,
    provider: &Provider,
    error: &ActError,
) {
    if SYSTEM_CODES.contains(&error.code()) {
        log_limited!(
            Level::Debug,
            provider.addr,
            "{provider} answered {} with {}; its log says why",
            describe(request, Some(pattern)),
            error.code()
        );
    }
}

/// Logs how a call has ended, unless the error is the application's own.
pub(super) fn log_error(request: &Request, routed_by: Option<&Pattern>, error: &ActError) {
    if let ActError::NotFound { miss: Some(miss), .. } = error
        && miss.reason != Reason::NotAtMember
    {
        let level = if request.has_fallback { Level::Debug } else { Level::Warn };
        log_limited!(
            level,
            miss.pattern,
            "a call found no action, because {:?} has lost its last provider",
            miss.pattern.to_string()
        );
        return;
    }
    let level = match error {
        ActError::Failed(_) | ActError::InvalidMessage { .. } | ActError::InvalidResult { .. } => {
            return;
        }
        ActError::Overloaded { .. } | ActError::MessageTooLarge { .. } => Level::Warn,
        // These are normal during a restart, or else their cause has its own warning.
        ActError::NotFound { .. }
        | ActError::NotJoined { .. }
        | ActError::TimedOut { .. }
        | ActError::ConnectionLost { .. }
        | ActError::Unreachable { .. }
        | ActError::Stopped => Level::Debug,
    };
    let reason = || match error {
        // This error's text quotes a part of the message.
        ActError::NotFound { .. } => "no eligible member offers a matching action".to_owned(),
        _ => error.to_string(),
    };
    log_limited!(
        level,
        error.code(),
        "{} failed with {}: {:?}",
        describe(request, routed_by),
        error.code(),
        reason()
    );
}

/// Names a call by a pattern that an action has registered, because messages contain values.
fn describe(request: &Request, routed_by: Option<&Pattern>) -> String {
    let len = request.message.len();
    match routed_by {
        Some(pattern) => format!("a call for {:?} with a {len}-byte message", pattern.to_string()),
        None => format!("a call with a {len}-byte message"),
    }
}
