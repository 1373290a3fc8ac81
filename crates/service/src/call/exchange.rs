//! Gives a call to one provider, and says what its reply means.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use crate::actions::Target;
use crate::call::history::Setback;
use crate::call::report;
use crate::call::request::Request;
use crate::client::connection::Reply;
use crate::client::provider::{Awaited, Provider, SentAhead};
use crate::config::with_time_to_answer;
use crate::error::{ActError, code};
use crate::handling::Assignment;
use crate::local::{LocalCall, Origin};
use crate::pattern::Pattern;
use crate::seneca::{self, Mode, Outcome, Routing, WireError};
use crate::sync;

/// How much earlier than its caller a provider may time out, due to rounding and clock drift.
const DEADLINE_MARGIN: Duration = Duration::from_millis(50);

/// Whether a try has ended its call.
pub(super) type Tried = ControlFlow<Outcome, Setback>;

impl Request {
    /// Gives the call to a local action.
    pub(super) fn try_here(&self, target: Target) -> Tried {
        if self.permit.is_bystander() {
            // The service is stopping, and its handlers take no new work.
            return Continue(Setback::Refused(ActError::Stopped));
        }
        let call = self.local_call();
        match call.start(Assignment::one(&self.runtime, target, call.received())).wait() {
            Err(error) if error.should_fail_over() => Continue(Setback::Refused(error)),
            Err(error) if self.idempotent && error.code() == code::CONNECTION_LOST => {
                Continue(Setback::WorkerLost(error))
            }
            outcome => Break(outcome),
        }
    }

    /// Sends the request, if that takes no waiting. [`Request::try_provider`] has to follow.
    pub(super) fn send_ahead(
        &self,
        provider: &Provider,
        routing: Option<Routing<'_>>,
    ) -> Option<SentAhead> {
        provider.send_ahead(
            self.deadline,
            self.awaited_from(provider),
            self.line(provider, routing),
        )
    }

    /// Sends the request, unless it was `sent` ahead, and waits for the reply.
    pub(super) fn try_provider(
        &self,
        provider: &Arc<Provider>,
        pattern: &Pattern,
        routing: Option<Routing<'_>>,
        sent: Option<SentAhead>,
    ) -> Tried {
        let line = || self.line(provider, routing);
        let error = match provider.call(self.deadline, self.awaited_from(provider), sent, line) {
            Reply::Result(result) => return Break(Ok(result)),
            Reply::Error(error) => return self.on_error(error, provider, pattern),
            Reply::Dropped(problem) => ActError::invalid_result(problem.to_owned()),
            Reply::TooLong(len) => {
                ActError::MessageTooLarge { len, limit: self.runtime.config.message_bytes }
            }
            Reply::TimedOut | Reply::Silence | Reply::Late => self.timed_out(),
            Reply::Lost(problem) if self.idempotent => {
                return Continue(Setback::Broken { problem, may_have_run: true });
            }
            Reply::Lost(problem) => {
                ActError::ConnectionLost { addr: provider.addr.clone(), problem }
            }
            Reply::NotSent(problem) => {
                return Continue(Setback::Broken { problem, may_have_run: false });
            }
            Reply::Unreachable(problem) => return Continue(Setback::Unreachable(problem)),
            Reply::Reconnect => return Continue(Setback::Reconnect),
        };
        Break(Err(error))
    }

    /// Converts the error that a provider has sent.
    pub(super) fn error_of(&self, error: WireError, provider: &Provider) -> ActError {
        let fields = self.fields();
        let is_not_run = error.is_not_run(&fields);
        match error.into_error(is_not_run, &provider.addr, self.timeout, self.message.len()) {
            // The provider only says that it lacks the pattern.
            ActError::NotFound { message, miss: Some(miss) } => {
                let decision = self.runtime.candidates(self.caller, &fields).lack(miss.pattern);
                ActError::NotFound { message, miss: self.runtime.miss(&decision).map(Box::new) }
            }
            error => error,
        }
    }

    pub(super) fn local_call(&self) -> LocalCall<'_> {
        LocalCall {
            runtime: &self.runtime,
            permit: &self.permit,
            message: &self.message,
            metadata: &self.metadata,
            mode: self.mode,
            timeout: self.timeout,
            deadline: self.deadline,
            origin: if self.context.is_some() { Origin::Handler } else { Origin::Application },
            caller: self.caller,
        }
    }

    fn on_error(&self, error: WireError, provider: &Provider, pattern: &Pattern) -> Tried {
        let is_joining = error.is_refusal(code::NOT_JOINED);
        let may_be_repeated = self.idempotent && error.may_be_repeated();
        let error = self.error_of(error, provider);
        if is_joining {
            return Continue(Setback::Joining(error));
        }
        report::log_answer(self, pattern, provider, &error);
        let time_left = self.deadline.saturating_duration_since(sync::now());
        if error.code() == code::TIMED_OUT && time_left < DEADLINE_MARGIN {
            // This provider has used up the time, so the next one must not get the blame.
            sync::thread::sleep(time_left);
            return Break(Err(self.timed_out()));
        }
        if error.should_fail_over() || may_be_repeated {
            Continue(Setback::Refused(error))
        } else {
            Break(Err(error))
        }
    }

    fn awaited_from(&self, provider: &Provider) -> Awaited {
        if self.mode.is_tell() && provider.peer.is_none() {
            Awaited::Nothing
        } else if self.idempotent {
            Awaited::IdempotentAnswer
        } else {
            Awaited::Answer
        }
    }

    /// Serializes the request, using the remaining time as its timeout.
    fn line(&self, provider: &Provider, routing: Option<Routing<'_>>) -> String {
        let now = sync::now();
        let time_left = self.deadline.saturating_duration_since(now);
        let (mode, timeout) = match provider.peer {
            None if self.mode.is_tell() => (None, self.timeout),
            None => (Some(Mode::Act), time_left),
            // Even if one handler hangs, the other handlers' answers must arrive in time.
            Some(_) if self.mode.is_for_all() => (Some(self.mode), with_time_to_answer(time_left)),
            Some(_) => (Some(self.mode), time_left),
        };
        let sent = self.runtime.milliseconds(now);
        // A service outside the cluster has its own patterns behind the pin that we know it by.
        let routing = routing.filter(|_| provider.peer.is_some());
        let instance = &self.runtime.instance;
        seneca::request(instance, sent, mode, timeout, &self.metadata, routing, &self.message)
    }
}
