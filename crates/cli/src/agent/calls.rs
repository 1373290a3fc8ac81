//! `act` and `tell_all`: calls that clients of the agent make. Each has its own thread.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use grapevine_service::{self as service, CallOptions, Context, Message};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent::Agent;
use crate::agent::handled::{Handling, InFlight};
use crate::agent::joining::JOIN_WAIT;
use crate::lines::Writer;
use crate::protocol::{Fields, Problem, Reply, fields_of, reply_line};

/// The limit of concurrent calls per connection. Further ones are refused, not left unread, because
/// the client may answer calls over the same connection.
const CALLS: usize = 64;
/// The limit for all connections together. Calls continue after their connection was closed.
const CALLS_IN_ALL: usize = 512;
/// The limit of calls made to answer one call. They do not count as calls of their connection:
/// otherwise programs that call each other could block each other.
const CALLS_FOR_ONE: usize = 16;

/// The request that makes a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    Act,
    TellAll,
}

pub struct Act {
    kind: CallKind,
    message: Message,
    /// The number of the call that the client answers by making this one.
    for_call: Option<u64>,
    options: CallOptions,
}

#[derive(Deserialize)]
struct Subject {
    /// An object, or a text like `role:api,cmd:add`.
    message: Box<RawValue>,
    /// Further fields of the message.
    data: Option<Box<RawValue>>,
    for_call: Option<u64>,
}

/// Starts a call, and writes the reply when it has ended. `replying` is held until then.
pub fn start(
    agent: &Arc<Agent>,
    of_connection: &InFlight,
    writer: &Writer,
    replying: Sender<()>,
    id: &RawValue,
    act: Act,
) -> Result<(), Problem> {
    let refused = |most: usize, whose: &str| {
        let text = format!("{most} calls are already under way {whose}; wait until one has ended");
        overloaded(text)
    };
    let handling = act.for_call.and_then(|number| agent.handled.get(number));
    let counted = match &handling {
        Some(handling) => {
            let counted = handling.calls.enter(CALLS_FOR_ONE);
            [Some(counted.ok_or_else(|| refused(CALLS_FOR_ONE, "to answer one call"))?), None]
        }
        None => {
            let counted =
                of_connection.enter(CALLS).ok_or_else(|| refused(CALLS, "on this connection"))?;
            let in_all = agent.calls.enter(CALLS_IN_ALL);
            [
                Some(counted),
                Some(in_all.ok_or_else(|| refused(CALLS_IN_ALL, "on all connections"))?),
            ]
        }
    };
    let (agent, writer, id) = (agent.clone(), writer.clone(), id.to_owned());
    let call = move || {
        let _replying = replying;
        // The end of the agent waits for the reply.
        let _writing = agent.writing();
        let reply = act.call(&agent, handling);
        let [of_connection, in_all] = counted;
        // Release this first: a client that does not read its reply must not use up the calls of
        // others.
        drop(in_all);
        // The client may have closed the connection.
        let _ = writer.write(&reply_line(&id, reply));
        drop(of_connection);
    };
    let started = thread::Builder::new().name("call".to_owned()).spawn(call);
    started
        .map(drop)
        .map_err(|error: io::Error| overloaded(format!("cannot start a thread: {error}")))
}

fn overloaded(text: String) -> Problem {
    Problem { not_run: true, ..Problem::new("overloaded", text) }
}

impl Act {
    pub fn new(kind: CallKind, fields: Fields<'_>) -> Result<Act, Problem> {
        let request = match kind {
            CallKind::Act => "act",
            CallKind::TellAll => "tell_all",
        };
        let is_subject =
            |(name, _): &(String, _)| ["message", "data", "for_call"].contains(&&**name);
        let (subject, options) = fields.into_iter().partition(is_subject);
        let Subject { message, data, for_call } = fields_of(request, subject)?;
        let options = fields_of(request, options)?;
        let pattern: String =
            serde_json::from_str(message.get()).unwrap_or_else(|_| message.to_string());
        let message = service::message(&pattern, data.as_deref().map(RawValue::get))?;
        Ok(Act { kind, message, for_call, options })
    }

    fn call(self, agent: &Agent, handling: Option<Handling>) -> Result<Reply, Problem> {
        match &handling {
            Some(handling) => handling.wait(|| self.send(agent, Some(&handling.context))),
            None => self.send(agent, None),
        }
    }

    fn send(mut self, agent: &Agent, context: Option<&Context>) -> Result<Reply, Problem> {
        if !agent.has_joined() && self.needs_cluster(agent) {
            self.wait_for_join(agent)?;
        }
        let mut call = agent.service.call(self.message).options(self.options);
        if let Some(context) = context {
            call = call.context(context);
        }
        match self.kind {
            CallKind::Act => Ok(Reply::Result { result: call.send()? }),
            CallKind::TellAll => Ok(Reply::Sent { sent: call.tell_all()? }),
        }
    }

    /// Whether the outcome depends on members that a joining agent may not know yet. A call that
    /// any provider can answer goes ahead if one is known, so that the workers of an agent can call
    /// each other while its seeds are down.
    fn needs_cluster(&self, agent: &Agent) -> bool {
        let options = &self.options;
        let is_sharded = options.shard.is_some() || self.message.contains_key("shard$");
        let is_for_peer = options.to.as_ref().is_some_and(|name| {
            agent.node.member(name).is_none_or(|info| info.peer != agent.node.addr())
        });
        let is_for_all = self.kind == CallKind::TellAll;
        let selects_providers = is_for_all || options.prior || is_sharded || is_for_peer;
        selects_providers || agent.service.wait_for(self.message.clone(), Duration::ZERO).is_err()
    }

    /// Waits for the join, and subtracts the wait from the timeout of the call.
    fn wait_for_join(&mut self, agent: &Agent) -> Result<(), Problem> {
        let in_message = self.message.get("timeout$").and_then(serde_json::Value::as_f64);
        let in_message = in_message.and_then(|ms| Duration::try_from_secs_f64(ms / 1e3).ok());
        let timeout = self.options.timeout.into_iter().chain(in_message).min();
        let timeout = timeout.unwrap_or(agent.call_timeout);
        let start = Instant::now();
        let joined = agent.wait_for_join(timeout.min(JOIN_WAIT));
        self.options.timeout = Some(timeout.saturating_sub(start.elapsed()));
        joined.map_err(|error| Problem { not_run: true, ..error.into() })
    }
}
