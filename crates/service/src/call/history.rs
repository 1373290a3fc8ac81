//! What has happened to a call so far, and what that means for its next try and its final error.

use std::sync::Arc;
use std::time::Instant;

use crate::client::provider::Provider;
use crate::error::{ActError, code};
use crate::pattern::Pattern;
use crate::routing::Mark;

/// How many times a call is retried over a new connection to the same provider.
const RECONNECTIONS: usize = 16;

/// A try after which a call can go on.
pub(super) enum Setback {
    /// The provider is still joining, and would rather not take the call.
    Joining(ActError),
    /// The provider has refused the call, or has given up on an idempotent one.
    Refused(ActError),
    /// The local worker that had an idempotent call is gone.
    WorkerLost(ActError),
    /// The connection broke, with this problem. If the call may have run, it is idempotent.
    Broken {
        problem: String,
        may_have_run: bool,
    },
    Unreachable(String),
    /// The provider asks for a new connection.
    Reconnect,
}

/// A pattern at one provider, where `None` is this member.
#[derive(Clone)]
pub(super) struct Stop {
    pub(super) pattern: Pattern,
    pub(super) provider: Option<Arc<Provider>>,
}

#[derive(Default)]
pub(super) struct History {
    marks: Vec<(Stop, Mark)>,
    /// The providers that have said that they no longer offer the pattern.
    left: Vec<Stop>,
    /// The patterns that the call has moved away from.
    moved_from: Vec<Pattern>,
    /// Whether a provider has said that the call belongs to a better pattern, which is absent.
    is_hidden: bool,
    /// Once an awaited worker is back, the call retries an overloaded provider until this time.
    rush_ends: Option<Instant>,
    reconnections: usize,
    /// The addresses that failed, each with its reason.
    problems: Vec<(String, String)>,
    /// The last error after which the action may have run.
    lost: Option<ActError>,
    /// The most specific refusal.
    refused: Option<ActError>,
}

impl Setback {
    fn is_withdrawal(&self) -> bool {
        let Setback::Refused(error) = self else { return false };
        error.is_vacant()
            || error.is_withdrawn()
            || matches!(error, ActError::NotFound { .. } | ActError::Stopped)
    }

    /// For the log, because the provider's own words could contain a value.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Setback::Joining(_) => "the provider is still joining",
            Setback::Refused(error) if error.is_vacant() => {
                "the provider has no handler for the pattern"
            }
            Setback::Refused(ActError::Overloaded { .. }) => "the provider is overloaded",
            Setback::Refused(ActError::NotFound { .. }) => "the provider doesn't have the action",
            Setback::Refused(_) => "the provider refused it or gave up",
            Setback::WorkerLost(_) => "its worker is gone",
            Setback::Broken { .. } => "the connection broke",
            Setback::Unreachable(_) => "it could not connect",
            Setback::Reconnect => "the provider asked for a new connection",
        }
    }
}

impl Stop {
    fn is(&self, pattern: &Pattern, provider: Option<&Arc<Provider>>) -> bool {
        let is_same_provider = match (&self.provider, provider) {
            (Some(own), Some(other)) => own.is_same_as(other),
            (own, other) => own.is_none() && other.is_none(),
        };
        is_same_provider && self.pattern == *pattern
    }
}

impl History {
    pub(super) fn mark(&self, pattern: &Pattern, provider: Option<&Arc<Provider>>) -> Option<Mark> {
        self.marks.iter().find(|(stop, _)| stop.is(pattern, provider)).map(|(_, mark)| *mark)
    }

    /// Whether any provider of a pattern has this mark.
    pub(super) fn has(&self, pattern: &Pattern, mark: Mark) -> bool {
        self.marks.iter().any(|(stop, other)| *other == mark && stop.pattern == *pattern)
    }

    /// Whether a provider has said that it no longer offers a pattern.
    pub(super) fn has_left(&self, pattern: &Pattern, provider: Option<&Arc<Provider>>) -> bool {
        self.left.iter().any(|stop| stop.is(pattern, provider))
    }

    /// If the call belongs to a better pattern, moving on to a fallback would skip an action.
    pub(super) fn allows_move(&self) -> bool {
        !self.is_hidden
    }

    /// Notes that the call moves from a pattern to a fallback, and returns whether that is new.
    pub(super) fn note_move(&mut self, from: &Pattern) -> bool {
        let is_new = !self.moved_from.contains(from);
        if is_new {
            self.moved_from.push(from.clone());
        }
        is_new
    }

    pub(super) fn note(&mut self, stop: &Stop, setback: Setback, now: Instant) {
        let before = self.mark(&stop.pattern, stop.provider.as_ref());
        if setback.is_withdrawal() && !self.has_left(&stop.pattern, stop.provider.as_ref()) {
            self.left.push(stop.clone());
        }
        let addr = || stop.provider.as_ref().map(|it| it.addr.clone()).unwrap_or_default();
        let broken = if before == Some(Mark::Broken) { Mark::Excluded } else { Mark::Broken };
        let mark = match setback {
            Setback::Joining(_) if before.is_none() => Mark::Joining,
            Setback::Joining(error) | Setback::Refused(error) => self.note_refusal(error, now),
            Setback::WorkerLost(error) => match self.lost.replace(error) {
                // There may be other workers.
                None => return,
                Some(_) => Mark::Excluded,
            },
            Setback::Broken { problem, may_have_run } => {
                if may_have_run {
                    let problem = problem.clone();
                    self.lost = Some(ActError::ConnectionLost { addr: addr(), problem });
                }
                self.problems.push((addr(), problem));
                broken
            }
            Setback::Unreachable(problem) => {
                self.problems.push((addr(), problem));
                Mark::Excluded
            }
            Setback::Reconnect if self.reconnections < RECONNECTIONS => {
                self.reconnections += 1;
                return;
            }
            Setback::Reconnect => {
                self.problems.push((addr(), "it keeps asking for a new connection".to_owned()));
                broken
            }
        };
        self.marks.retain(|(other, _)| !other.is(&stop.pattern, stop.provider.as_ref()));
        self.marks.push((stop.clone(), mark));
    }

    /// Keeps a refusal for the final error, and returns its provider's mark.
    pub(super) fn note_refusal(&mut self, error: ActError, now: Instant) -> Mark {
        if error.is_vacant() {
            return Mark::Awaited;
        }
        self.is_hidden |= matches!(error, ActError::NotFound { miss: Some(_), .. });
        // The calls that have waited arrive together, and may not all fit in the new inbox.
        let is_rush =
            error.code() == code::OVERLOADED && self.rush_ends.is_some_and(|end| now < end);
        let temporary = if is_rush { Mark::Awaited } else { Mark::Postponed };
        let mark = if error.is_temporary() { temporary } else { Mark::Excluded };
        if !error.is_not_run() {
            // If the call fails in the end, its error must not say that nothing has run.
            self.lost = Some(error.clone());
        }
        // "Overloaded" is more specific than "not found".
        if matches!(self.refused, None | Some(ActError::NotFound { .. })) {
            self.refused = Some(error);
        }
        mark
    }

    /// Gives the providers whose refusal was temporary another chance.
    pub(super) fn begin_round(&mut self) {
        self.marks.retain(|(_, mark)| !matches!(mark, Mark::Postponed | Mark::Awaited));
    }

    pub(super) fn begin_rush(&mut self, now: Instant, deadline: Instant) {
        // Leave half of the time for the handler, because a refusal beats a timeout.
        self.rush_ends = Some(now + deadline.saturating_duration_since(now) / 2);
    }

    /// Drops the errors of the tries that have run nothing.
    pub(super) fn forget_refusals(&mut self) {
        self.refused = None;
        self.problems.clear();
    }

    /// Keeps the last try's error from saying that nothing has run, if an earlier try may have.
    pub(super) fn most_truthful(self, error: ActError) -> ActError {
        self.lost.filter(|_| error.is_not_run()).unwrap_or(error)
    }

    /// Returns the most specific error for a call that has nowhere left to go, unless that is a
    /// plain "not found". `miss` is the error for its pattern's absence, if it is absent.
    pub(super) fn conclude(self, miss: Option<ActError>) -> Option<ActError> {
        let refused =
            self.refused.filter(|it| !matches!(it, ActError::NotFound { miss: None, .. }));
        let problems = Some(self.problems).filter(|problems| !problems.is_empty());
        self.lost
            .or(refused)
            .or(miss)
            .or(problems.map(|problems| ActError::Unreachable { problems }))
    }
}

#[cfg(test)]
mod tests;
