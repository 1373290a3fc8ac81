//! `act`: calls that clients of the agent make. Each has its own thread.

use std::io;
use std::sync::Arc;
use std::thread;

use crossbeam_channel::Sender;
use grapevine::service::{self, ActError, CallOptions, Message};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent::Agent;
use crate::agent::handled::{Handling, InFlight};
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

pub struct Act {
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
        let _ = writer.write(&reply_line(&id, reply.map_err(Problem::from)));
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
    pub fn new(fields: Fields<'_>) -> Result<Act, Problem> {
        let is_subject =
            |(name, _): &(String, _)| ["message", "data", "for_call"].contains(&&**name);
        let (subject, options) = fields.into_iter().partition(is_subject);
        let Subject { message, data, for_call } = fields_of("act", subject)?;
        let options = fields_of("act", options)?;
        let pattern: String =
            serde_json::from_str(message.get()).unwrap_or_else(|_| message.to_string());
        let message = service::message(&pattern, data.as_deref().map(RawValue::get))?;
        Ok(Act { message, for_call, options })
    }

    fn call(self, agent: &Agent, handling: Option<Handling>) -> Result<Reply, ActError> {
        let to_all = self.options.all;
        let mut call = agent.service.call(self.message).options(self.options);
        if let Some(handling) = &handling {
            call = call.context(&handling.context);
        }
        let send = || match to_all {
            true => call.send().map(|sent| Reply::Sent { sent }),
            false => call.send().map(|result| Reply::Result { result }),
        };
        match &handling {
            Some(handling) => handling.wait(send),
            None => send(),
        }
    }
}
