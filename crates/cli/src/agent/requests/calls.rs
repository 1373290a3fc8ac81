//! `act`, `act_all` and `tell_all`: calls made by the agent's clients.

use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use grapevine_cluster::{Error, Health};
use grapevine_service::{self as service, ActError, CallMessage, CallOptions, Context};
use serde::Deserialize;

use crate::agent::running::Agent;
use crate::agent::state::resume::SETTLE_TIME;
use crate::json_text;
use crate::plain::spelled_out;
use crate::protocol::{Fields, RESTORE_TIME, Reply, ReplyError, bad_fields, fields_of};

/// The minimum pause before retrying a call whose action wasn't found.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The request that makes a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    Act,
    ActAll,
    TellAll,
}

#[derive(Clone)]
pub struct Act {
    kind: CallKind,
    message: CallMessage,
    options: CallOptions,
    /// When the client stops waiting, as the time since the Unix epoch.
    deadline: Option<Duration>,
    /// The call that `for_call` named when the request was read.
    context: Option<Context>,
    /// Whether the client has outlived an earlier agent.
    pub is_resumed: bool,
}

#[derive(Deserialize)]
struct Deadline {
    deadline_ms: Option<u64>,
}

impl Act {
    pub fn parse(
        kind: CallKind,
        request: &str,
        mut options: Fields<'_>,
    ) -> Result<Act, ReplyError> {
        let message = take_message(request, &mut options)?;
        let Deadline { deadline_ms } =
            fields_of(request, options.remove_entry("deadline_ms").into_iter().collect())?;
        if let Some(custom) = options.get("custom") {
            service::json::check(custom).map_err(ActError::invalid_message)?;
            service::json::check_exact(custom).map_err(ActError::invalid_message)?;
        }
        let raw = options.into_iter().map(|(name, json)| Ok((name, serde_json::from_str(json)?)));
        let options = raw
            .collect::<serde_json::Result<_>>()
            .and_then(CallOptions::with_routing)
            .map_err(|error| bad_fields(request, &error))?;
        let deadline = deadline_ms.map(Duration::from_millis);
        Ok(Act { kind, message, options, deadline, context: None, is_resumed: false })
    }

    /// Whether a handler makes this call.
    pub fn is_nested(&self) -> bool {
        self.options.for_call.is_some()
    }

    /// Sets the worker that makes the call, unless the request names one.
    pub fn set_default_worker(&mut self, worker: u64) {
        self.options.worker.get_or_insert(worker);
    }

    /// Lets the call go to another member while the agent is waiting to stop.
    pub fn mark_as_bystander(&mut self) {
        self.options.is_bystander = self.kind == CallKind::Act && !self.is_nested();
    }

    /// Admits the call and resolves `for_call` in request order, because a `leave` or the reply to
    /// that call may be read before this call's thread has started.
    pub fn accept(&mut self, agent: &Agent) {
        self.context = self.options.for_call.and_then(|id| agent.service.context(id));
        agent.service.admit(&mut self.options, self.context.as_ref());
    }

    /// Counts a call that the agent doesn't make.
    pub fn count_as_refused(self, agent: &Agent) {
        agent.service.call(self.message).options(self.options).count_as_refused();
    }

    /// Makes the call, and waits for its outcome.
    pub fn call(mut self, agent: &Agent) -> Result<Reply, ReplyError> {
        // A relative timeout would start now, even if the request sat waiting for a paused agent,
        // so cap it with the deadline.
        if let Some(deadline) = self.deadline {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let time_left = deadline.saturating_sub(now);
            if time_left.is_zero() {
                self.count_as_refused(agent);
                let text = "the call's deadline passed before the agent read the request";
                return Err(ReplyError {
                    not_run: true,
                    ..ReplyError::new("action_timeout", text)
                });
            }
            self.options.timeout = Some(self.own_timeout(agent).min(time_left));
        }
        if let Some(context) = self.context.take() {
            self.options.for_call = None;
            return self
                .send_when_ready(agent, Some(&context))
                .map_err(|it| for_handler(agent, it));
        }
        // The service can look up calls that clients answer, but not calls that commands answer.
        let Some(command) = self.options.for_call.and_then(|id| agent.commands.running(id)) else {
            return self.send_when_ready(agent, None).map_err(|error| for_next_agent(agent, error));
        };
        self.options.for_call = None;
        command.job.pause(|| self.send_when_ready(agent, Some(&command.context)))
    }

    /// After a restart, waits for the action. The wait counts toward the timeout.
    fn send_when_ready(
        mut self,
        agent: &Agent,
        context: Option<&Context>,
    ) -> Result<Reply, ReplyError> {
        let is_settling = self.is_resumed && agent.started.elapsed() < SETTLE_TIME;
        if !is_settling {
            return self.send(agent, context);
        }
        self.options.attempts = Some(agent.service.attempts());
        let timeout = self.timeout(agent, context);
        let start = Instant::now();
        let time_left = || timeout.saturating_sub(start.elapsed());
        // Until the workers are back, a call would miss handlers, or go to too general an action.
        thread::sleep(RESTORE_TIME.saturating_sub(agent.started.elapsed()).min(time_left() / 2));
        let patience = || SETTLE_TIME.saturating_sub(agent.started.elapsed()).min(time_left());
        loop {
            let mut attempt = self.clone();
            attempt.options.timeout = Some(time_left());
            let outcome = attempt.send(agent, context);
            let is_missing = matches!(
                &outcome,
                Err(ReplyError { code, not_run: true, .. }) if code == "act_not_found"
            );
            if !is_missing || self.options.prior {
                return outcome;
            }
            // `wait_for` returns immediately if the action is offered only by providers that this
            // call can't use.
            thread::sleep(RETRY_PAUSE.min(patience()));
            let is_offered = agent.service.wait_for(self.message.clone(), patience()).is_ok();
            if !is_offered || patience() < RETRY_PAUSE {
                return outcome;
            }
        }
    }

    fn send(self, agent: &Agent, context: Option<&Context>) -> Result<Reply, ReplyError> {
        let mut call = agent.service.call(self.message).options(self.options);
        if let Some(context) = context {
            call = call.context(context);
        }
        match self.kind {
            CallKind::Act => Ok(Reply::Result { result: call.send()? }),
            CallKind::ActAll => Ok(Reply::Answers { answers: call.act_all()? }),
            CallKind::TellAll => Ok(Reply::Sent { sent: call.tell_all()? }),
        }
    }

    /// The time that the service would give this call.
    fn timeout(&self, agent: &Agent, context: Option<&Context>) -> Duration {
        let own = self.own_timeout(agent);
        if self.options.detached {
            return own;
        }
        context.map_or(own, |outer| own.min(outer.time_left()))
    }

    /// This call's own timeout, ignoring the deadline of any enclosing call.
    fn own_timeout(&self, agent: &Agent) -> Duration {
        let in_message = self.message.timeout();
        self.options.timeout.into_iter().chain(in_message).min().unwrap_or(agent.call_timeout)
    }
}

/// Reads a request's `message` and `data`.
pub fn take_message(request: &str, fields: &mut Fields<'_>) -> Result<CallMessage, ReplyError> {
    // An object, or a string like `role:api,cmd:add`.
    let message = fields.remove("message");
    let message =
        message.ok_or_else(|| bad_fields(request, &serde::de::Error::missing_field("message")))?;
    let data = fields.remove("data").filter(|data| *data != "null");
    let pattern = json_text::string(message);
    Ok(service::message(pattern.as_deref().map_or(message, spelled_out), data)?)
}

/// Keeps a handler from waiting for the next agent while this one is waiting for the handler.
fn for_handler(agent: &Agent, error: ReplyError) -> ReplyError {
    if error.code == "stopped" && error.not_run && !agent.service.is_closed() {
        return ReplyError { code: "withdrawn".into(), ..error };
    }
    error
}

/// Reports a call that was given back during a leave as `stopped`, so that its client retries it.
fn for_next_agent(agent: &Agent, error: ReplyError) -> ReplyError {
    let is_given_back = error.code == "withdrawn" && error.not_run;
    if is_given_back && matches!(agent.node.health(), Health::Leaving | Health::Stopped) {
        return Error::Stopped.into();
    }
    error
}
