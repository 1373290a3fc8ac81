//! `serve`: clients of the agent that answer calls. They are programs in any language.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use grapevine::Value;
use grapevine_embed::whole_milliseconds;
use grapevine_service::{Failure, Inbox, Pattern, ServiceConfig};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent::Agent;
use crate::agent::handled::{Handled, Handler};
use crate::lines::Writer;
use crate::protocol::{EventLine, Problem, Reply, line};

/// The limit of calls that wait for one program.
const CALLS: usize = 128;
const TIMEOUT: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(86_400);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Serve {
    pattern: Pattern,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Withdraw {
    pattern: Option<Pattern>,
    #[serde(default)]
    linger_ms: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CallReply {
    call: u64,
    #[serde(default)]
    result: Option<Box<RawValue>>,
    error: Option<ErrorFields>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ErrorFields {
    code: Option<String>,
    message: String,
    details: Option<Value>,
    #[serde(default)]
    not_run: bool,
}

/// The patterns that the program at the other end of a connection serves.
pub struct Offers {
    agent: Arc<Agent>,
    writer: Writer,
    /// `None` until the program serves its first pattern.
    inbox: Option<Arc<Inbox>>,
}

impl Offers {
    pub fn new(agent: &Arc<Agent>, writer: &Writer) -> Offers {
        Offers { agent: agent.clone(), writer: writer.clone(), inbox: None }
    }

    /// Serves a pattern: matching messages are sent to the program.
    pub fn serve(&mut self, Serve { pattern, timeout_ms }: Serve) -> Result<Reply, Problem> {
        let timeout = timeout_ms.map_or(ServiceConfig::default().timeout, Duration::from_millis);
        if !TIMEOUT.contains(&timeout) {
            let text = format!(
                "serve: timeout_ms is {}; the range is 1 to 86400000",
                whole_milliseconds(timeout)
            );
            return Err(Problem::new("bad_request", text));
        }
        let inbox = match &self.inbox {
            Some(inbox) => inbox,
            None => {
                let inbox = Arc::new(self.agent.service.inbox(CALLS));
                let (calls, writer) = (inbox.clone(), self.writer.clone());
                let handled = self.agent.handled.clone();
                let writing = thread::Builder::new().name("calls".to_owned());
                writing.spawn(move || write_calls(&calls, &writer, &handled)).map_err(|error| {
                    Problem::new("overloaded", format!("cannot start a thread: {error}"))
                })?;
                self.inbox.insert(inbox)
            }
        };
        inbox.add(pattern, Some(timeout)).map_err(Problem::of_serving)?;
        Ok(Reply::Done {})
    }

    /// Passes a reply of the program on to the caller.
    pub fn reply(&self, CallReply { call, result, error }: CallReply) -> Result<Reply, Problem> {
        let bad = |text: &str| Problem::new("bad_request", format!("reply: {text}"));
        let answer = match (result, error) {
            (Some(_), Some(_)) => return Err(bad("there is both a `result` and an `error`")),
            (None, Some(ErrorFields { code, message, details, not_run })) => {
                let failure =
                    Failure::new(code.unwrap_or_else(|| "act_execute".to_owned()), message);
                let failure = if not_run { failure.not_run() } else { failure };
                Err(match details {
                    Some(details) => {
                        failure.with_details(serde_json::to_value(details).unwrap_or_default())
                    }
                    None => failure,
                })
            }
            (result, None) => {
                let result = result.unwrap_or_else(|| RawValue::NULL.to_owned());
                if !matches!(result.get().as_bytes().first(), Some(b'{' | b'[' | b'n')) {
                    return Err(bad("`result` is neither an object, an array nor null"));
                }
                Ok(result)
            }
        };
        if !self.inbox.as_ref().is_some_and(|inbox| inbox.answer(call, answer)) {
            let text = format!(
                "call {call} does not wait for a reply; it was answered already, or timed out"
            );
            return Err(Problem::new("unknown_call", text));
        }
        self.agent.handled.end(call);
        Ok(Reply::Done {})
    }

    /// Sends no further calls to the program. It can still answer those that it has.
    pub fn withdraw(&self, Withdraw { pattern, linger_ms }: &Withdraw) -> Reply {
        if let Some(inbox) = &self.inbox {
            inbox.withdraw(pattern.as_ref(), Duration::from_millis(*linger_ms));
        }
        Reply::Withdrawn { waiting: self.inbox.as_ref().map_or(0, |inbox| inbox.waiting()) }
    }

    /// Withdraws all patterns. Calls that wait for the program end in an error.
    pub fn close(&mut self) {
        self.inbox.take().iter().for_each(|inbox| inbox.close());
    }
}

impl Drop for Offers {
    fn drop(&mut self) {
        self.close();
    }
}

fn write_calls(inbox: &Arc<Inbox>, writer: &Writer, handled: &Handled) {
    while let Ok(call) = inbox.recv_timeout(Duration::MAX) {
        handled.begin(call.context.clone(), Handler::Program(Arc::downgrade(inbox)));
        if writer.write(&line(&EventLine::Call(call))).is_err() {
            inbox.close();
        }
    }
}
