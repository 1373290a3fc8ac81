//! The loop that takes a call from one provider to the next, until one of them takes it.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::Level;

use crate::actions::Target;
use crate::actions::queue::gone_before;
use crate::call::history::{History, Stop};
use crate::call::place::{Place, Selected};
use crate::call::report;
use crate::call::request::Request;
use crate::call::tally::Tally;
use crate::client::connection::Reply;
use crate::client::provider::{Provider, SentAhead};
use crate::error::ActError;
use crate::lock::Oneshot;
use crate::logging::log_limited;
use crate::net::budget::SMALL;
use crate::outliers::Health;
use crate::pattern::Pattern;
use crate::routing::Mark;
use crate::seneca::{Choice, Mode, Outcome, Routing};
use crate::snapshot::{Decision, Route};
use crate::sync;
use crate::work::{Cause, Need, Role};

/// How often a call that waits for a worker looks at the other providers again. Gossip says nothing
/// about an overload or an ejection, and may skip a brief vacancy.
const RETRY_PERIOD: Duration = Duration::from_millis(250);

/// A call to one handler.
pub(super) struct Driver {
    pub(super) request: Request,
    state: State,
    history: History,
    /// The pattern of the latest decision that had one.
    routed_by: Option<Pattern>,
    /// This member's action for the latest decision.
    own: Option<Target>,
    /// How many providers had a handler when the call last waited for a worker.
    serving_at_wait: Option<usize>,
    tally: Tally,
}

#[derive(Default)]
enum State {
    #[default]
    Joining,
    Routing(After),
    AwaitingWorker {
        /// The directory's version when the call was routed.
        version: u64,
        /// How many providers had a handler then.
        serving: usize,
    },
    Sending(Box<Try>),
    Done(Outcome),
}

/// What has led a call to be routed.
enum After {
    Join,
    /// `from` is `None` for this member.
    Setback {
        from: Option<Arc<Provider>>,
        reason: &'static str,
    },
    Wait,
}

/// One try at one provider.
struct Try {
    route: Route,
    receiver: Receiver,
    health: Arc<Health>,
    unless_joining: bool,
    begun: Instant,
    sent: Option<SentAhead>,
}

enum Receiver {
    Local(Target),
    Remote(Arc<Provider>),
}

impl Driver {
    pub(super) fn new(request: Request) -> Driver {
        let history = History::default();
        let tally = Tally::default();
        Driver {
            request,
            state: State::Joining,
            history,
            routed_by: None,
            own: None,
            serving_at_wait: None,
            tally,
        }
    }

    /// Takes the first step and sends the request, if that takes no waiting. [`Driver::run`] has to
    /// follow, and doesn't wait if the reply is a result.
    pub(super) fn send_ahead(&mut self) -> Option<Arc<Oneshot<Reply>>> {
        let request = &self.request;
        // A nested call has to tell its handler's pool that it waits.
        let may_wait = request.context.is_some() || request.runtime.why_not_joined().is_some();
        if may_wait || request.runtime.is_closed() || request.message.len() > SMALL {
            return None;
        }
        let decision = request.choose();
        self.remember(&decision);
        let mut first = self.next_try(&decision)?;
        first.sent = first
            .provider()
            .and_then(|it| self.request.send_ahead(it, first.routing(&self.request)));
        let reply = first.sent.as_ref().map(|sent| sent.pending.reply.clone());
        self.state = State::Sending(Box::new(first));
        reply
    }

    pub(super) fn run(mut self) -> (Outcome, Tally) {
        loop {
            self.state = match std::mem::take(&mut self.state) {
                State::Joining => self.join(),
                State::Routing(after) => self.route(after),
                State::AwaitingWorker { version, serving } => self.await_worker(version, serving),
                State::Sending(next) => self.send(*next),
                State::Done(outcome) => return (outcome, self.tally),
            };
        }
    }

    fn join(&mut self) -> State {
        match self.request.wait_for_join() {
            Ok(()) => State::Routing(After::Join),
            Err(error) => self.fail(error),
        }
    }

    /// Finds the next place to try.
    ///
    /// If the best pattern is vacant and nobody else can take the call, it waits. The pattern soon
    /// gets a handler, becomes absent or is retired, and only in the last case may the call go to a
    /// less specific one.
    fn route(&mut self, after: After) -> State {
        let (decision, version) = self.decide();
        self.remember(&decision);
        if decision.route().is_none() {
            return self.give_up(decision);
        }
        let serving = decision.routes().map(Route::serving).sum();
        // The worker may also return while the call is trying another provider.
        if self.serving_at_wait.take_if(|before| serving > *before).is_some() {
            self.history.begin_rush(sync::now(), self.request.deadline);
        }
        if let Some(next) = self.next_try(&decision) {
            if let After::Setback { from, reason } = after {
                let to = next.provider().map(|it| &**it);
                report::fail_over(&self.request, from.as_deref(), to, reason);
            }
            return State::Sending(Box::new(next));
        }
        if self.is_for_callers_fallback() {
            // "Not found" tells the caller's own router to go on.
            self.count_moves(decision.routes());
            self.history.forget_refusals();
            return self.give_up(decision);
        }
        let awaited = decision.routes().find(|route| self.request.can_wait(route, &self.history));
        let Some(pattern) = awaited.map(|route| route.pattern.clone()) else {
            return self.give_up(decision);
        };
        self.tally.route(&self.request.runtime, &pattern);
        log_limited!(Level::Debug, pattern, "a call waits for the next worker for {pattern}");
        State::AwaitingWorker { version, serving }
    }

    fn await_worker(&mut self, version: u64, serving: usize) -> State {
        let Request { runtime, deadline, .. } = &self.request;
        let retry_at = sync::now() + RETRY_PERIOD;
        let until = if serving == 0 { *deadline } else { retry_at.min(*deadline) };
        self.request.wait(|| runtime.directory.wait_for_change(version, until));
        let now = sync::now();
        if now >= *deadline {
            self.history.note_refusal(gone_before().into_error(), now);
            return self.give_up(Decision::NoMatch);
        }
        self.history.begin_round();
        self.serving_at_wait = Some(serving);
        State::Routing(After::Wait)
    }

    fn send(&mut self, mut next: Try) -> State {
        let request = &self.request;
        let sent = next.sent.take();
        // A request that was sent ahead may have run, whatever has happened since.
        if sent.is_none() && request.runtime.is_closed() {
            return self.fail(ActError::Stopped);
        }
        let tried = request.wait(|| match &next.receiver {
            Receiver::Local(target) => request.try_here(target.clone()),
            Receiver::Remote(provider) => {
                request.try_provider(provider, &next.route.pattern, next.routing(request), sent)
            }
        });
        let setback = match tried {
            Break(outcome) => {
                report::judge(request, &next.route, &next.health, &outcome, next.begun);
                return outcome.map_or_else(|error| self.fail(error), |it| State::Done(Ok(it)));
            }
            Continue(setback) => setback,
        };
        let now = sync::now();
        let reason = setback.reason();
        let stop = Stop { provider: next.provider().cloned(), pattern: next.route.pattern };
        self.history.note(&stop, setback, now);
        if now >= request.deadline {
            return self.fail(request.timed_out());
        }
        State::Routing(After::Setback { from: stop.provider, reason })
    }

    /// Chooses the pattern, and also returns the directory's version from before that. A call only
    /// fails for lack of an action once the directory is up to date.
    fn decide(&self) -> (Decision, u64) {
        let runtime = &self.request.runtime;
        let mut has_caught_up = false;
        loop {
            let version = runtime.directory.version();
            let decision = self.request.choose();
            let is_final = match decision {
                Decision::Run(..) | Decision::Vacant(_) => true,
                Decision::NoMatch => has_caught_up,
                _ => has_caught_up && runtime.directory.version() == version,
            };
            if is_final {
                return (decision, version);
            }
            if !std::mem::replace(&mut has_caught_up, true) {
                runtime.catch_up(self.request.deadline);
            }
        }
    }

    fn remember(&mut self, decision: &Decision) {
        self.routed_by = decision.pattern().cloned().or(self.routed_by.take());
        self.own = decision.route().and_then(Route::target);
    }

    /// Whether the caller has a fallback of its own, which the call may move to.
    fn is_for_callers_fallback(&self) -> bool {
        self.request.has_fallback && self.history.allows_move()
    }

    /// Counts the call for the routes that it leaves to a fallback although they are in service.
    /// Otherwise, a provider that refuses everything would show no errors.
    fn count_moves<'r>(&mut self, left: impl Iterator<Item = &'r Route>) {
        for route in left {
            if self.request.is_in_service(route, &self.history)
                && self.history.note_move(&route.pattern)
            {
                report::count_move(&self.request, &route.pattern);
            }
        }
    }

    fn next_try(&mut self, decision: &Decision) -> Option<Try> {
        let Selected { route, place, prospect } =
            self.request.take_place(decision, &self.history)?;
        if prospect.is_drained && self.is_for_callers_fallback() {
            return None;
        }
        self.count_moves(decision.routes().take(prospect.rank));
        self.routed_by = Some(route.pattern.clone());
        self.tally.route(&self.request.runtime, &route.pattern);
        let Driver { request, history, .. } = self;
        let begun = sync::now();
        // If all replicas are joining, there may be no time to ask each of them.
        let is_late = history.has(&route.pattern, Mark::Joining)
            && request.deadline.saturating_duration_since(begun) < request.timeout / 4 * 3;
        Some(Try {
            route: route.clone(),
            receiver: match place {
                Place::Local(_) => Receiver::Local(route.target()?),
                Place::Remote(offer) => Receiver::Remote(offer.provider.clone()),
            },
            health: request.health(place).clone(),
            unless_joining: route.has_replicas() && prospect.mark.is_none() && !is_late,
            begun,
            sent: None,
        })
    }

    /// Ends a call that has nowhere left to go.
    fn give_up(&mut self, decision: Decision) -> State {
        let request = &self.request;
        if let Some(route) = decision.route()
            && !self.tally.is_routed()
        {
            self.tally.route(&request.runtime, &route.pattern);
        }
        let miss = request.miss(&decision);
        let error = std::mem::take(&mut self.history).conclude(miss);
        let error = error.unwrap_or_else(|| request.not_found());
        match (&error, &request.default) {
            (ActError::NotFound { .. }, Some(default)) if request.mode == Mode::Act => {
                self.tally.note_miss(&request.runtime, &error);
                State::Done(Ok(default.clone()))
            }
            _ => self.fail(error),
        }
    }

    fn fail(&mut self, error: ActError) -> State {
        let error = std::mem::take(&mut self.history).most_truthful(error);
        let error = self.request.unless_stopped(error);
        report::log_error(&self.request, self.routed_by.as_ref(), &error);
        if self.readmit(&error) { State::Joining } else { State::Done(Err(error)) }
    }

    /// Lets a call queue again if a stop gave it back and nobody else took it, because the handler
    /// of another action may be waiting for it without having passed on its context.
    fn readmit(&mut self, error: &ActError) -> bool {
        let Request { runtime, caller, metadata, permit, .. } = &mut self.request;
        // A worker can also stop while the service keeps running.
        let is_given_back =
            *error == ActError::Stopped || (error.is_withdrawn() && caller.is_some());
        let may_be_awaited = is_given_back
            && metadata.need == Need::None
            && self.own.as_ref().is_some_and(|own| runtime.has_other_handler(*caller, own));
        let admit = || runtime.work.admit(Role::Caller, Cause::PossiblyNested);
        let Some(renewed) = may_be_awaited.then(admit).flatten() else { return false };
        *permit = Arc::new(renewed);
        metadata.need = Need::Possible;
        true
    }
}

impl Try {
    fn provider(&self) -> Option<&Arc<Provider>> {
        let Receiver::Remote(provider) = &self.receiver else { return None };
        Some(provider)
    }

    fn routing(&self, request: &Request) -> Option<Routing<'_>> {
        let Route { pattern, as_fallback, .. } = &self.route;
        let choice =
            Choice { pattern, unless_joining: self.unless_joining, as_fallback: *as_fallback };
        request.metadata.is_routed.then_some(Routing::Chosen(choice))
    }
}
