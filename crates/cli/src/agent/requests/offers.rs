//! `serve`: lets the agent's clients, written in any language, answer calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use grapevine_cluster::RecvTimeoutError;
use grapevine_embed::whole_milliseconds;
use grapevine_service::{Failure, Inbox, InboxError, Interest, Pattern, PrivateActions};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent::requests::waits::{MAX_WAIT, Outcome};
use crate::agent::running::Agent;
use crate::lines::Writer;
use crate::plain::spelled_out;
use crate::protocol::{EventLine, Reply, ReplyError, line};

/// How many calls per pattern can wait for one client, by default and at most.
const DEFAULT_CAPACITY: usize = 128;
const MAX_CAPACITY: usize = 1_024;
const TIMEOUT: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(86_400);

/// The worker ID of the next connection. The IDs that clients choose are below this range.
static NEXT_WORKER: AtomicU64 = AtomicU64::new(1 << 63);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Serve {
    #[serde(deserialize_with = "written_pattern")]
    pattern: Pattern,
    timeout_ms: Option<u64>,
    worker: Option<u64>,
    capacity: Option<usize>,
    #[serde(default)]
    fallback: bool,
}

/// What a client with a router of its own has, but doesn't offer.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Private {
    #[serde(default)]
    actions: Vec<Pattern>,
    #[serde(default)]
    priors: Vec<Pattern>,
}

/// Parses a pattern by the rules for applications, which are stricter than those for members.
fn written_pattern<'de, D: serde::Deserializer<'de>>(reader: D) -> Result<Pattern, D::Error> {
    spelled_out(&String::deserialize(reader)?).parse().map_err(serde::de::Error::custom)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Withdraw {
    pattern: Option<Pattern>,
    /// Whether the pattern is withdrawn as if its connection were stopping.
    #[serde(default)]
    stop: bool,
    #[serde(default)]
    linger_ms: u64,
    timeout_ms: Option<u64>,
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
    details: Option<Box<RawValue>>,
    #[serde(default)]
    not_run: bool,
    /// Whether `not_run` is about a nested request, whose error the client has passed on.
    #[serde(default)]
    reported: bool,
}

/// The patterns that the client at the other end of a connection serves.
pub struct Offers {
    agent: Arc<Agent>,
    writer: Writer,
    /// `None` until the client serves its first pattern.
    inbox: Option<Arc<Inbox>>,
    private: Option<PrivateActions>,
    worker: u64,
}

impl Offers {
    pub fn new(agent: &Arc<Agent>, writer: &Writer) -> Offers {
        let worker = NEXT_WORKER.fetch_add(1, Ordering::Relaxed);
        Offers { agent: agent.clone(), writer: writer.clone(), inbox: None, private: None, worker }
    }

    /// The worker that this connection belongs to.
    pub fn worker(&self) -> u64 {
        self.worker
    }

    /// Serves a pattern: matching messages are sent to the client.
    pub fn serve(
        &mut self,
        Serve { pattern, timeout_ms, worker, capacity, fallback }: Serve,
    ) -> Result<Reply, ReplyError> {
        let worker = worker.unwrap_or(self.worker);
        if self.inbox.is_some() && worker != self.worker {
            let text = "serve: `worker` must be the same as in the first `serve` of a connection";
            return Err(ReplyError::new("bad_request", text));
        }
        let timeout = timeout_ms.map(Duration::from_millis);
        if let Some(timeout) = timeout.filter(|timeout| !TIMEOUT.contains(timeout)) {
            let text = format!(
                "serve: timeout_ms is {}; the range is 1 to 86400000",
                whole_milliseconds(timeout)
            );
            return Err(ReplyError::new("bad_request", text));
        }
        let capacity = capacity.unwrap_or(DEFAULT_CAPACITY);
        if !(1..=MAX_CAPACITY).contains(&capacity) {
            let text = format!("serve: capacity is {capacity}; the range is 1 to {MAX_CAPACITY}");
            return Err(ReplyError::new("bad_request", text));
        }
        let inbox = match &self.inbox {
            Some(inbox) => inbox,
            None => {
                self.worker = worker;
                let inbox = Arc::new(self.agent.service.worker_inbox(capacity, worker));
                let calls = inbox.clone();
                let writer = self.writer.clone();
                thread::Builder::new()
                    .name("calls".to_owned())
                    .spawn(move || write_calls(&calls, &writer))
                    .map_err(|error| ReplyError::no_thread(&error))?;
                self.inbox.insert(inbox)
            }
        };
        let added = if fallback {
            inbox.add_fallback(pattern, timeout)
        } else {
            inbox.add(pattern, timeout)
        };
        added.map_err(|error| match error {
            InboxError::Other(error) => ReplyError::of_serving(error),
            error => ReplyError::new(error.code(), error.to_string()),
        })?;
        Ok(Reply::Done {})
    }

    /// Has the patterns recorded that hide the client's own actions, until it disconnects.
    pub fn add_private(
        &mut self,
        Private { actions, priors }: Private,
    ) -> Result<Reply, ReplyError> {
        let private = self.private.get_or_insert_with(|| PrivateActions::new(&self.agent.service));
        let mut fallbacks = Vec::new();
        for pattern in actions {
            if private.add(&pattern)? {
                fallbacks.push(pattern);
            }
        }
        for pattern in &priors {
            private.add_prior(pattern)?;
        }
        Ok(Reply::Fallbacks { fallbacks })
    }

    /// A client with private actions has a router of its own, which has to follow the routes.
    pub fn interest(&self) -> Interest {
        if self.private.is_some() { Interest::OffersAndRoutes } else { Interest::Offers }
    }

    /// Forwards the client's reply to the caller.
    pub fn reply(&self, CallReply { call, result, error }: CallReply) -> Result<Reply, ReplyError> {
        let bad = |text: &str| ReplyError::new("bad_request", format!("reply: {text}"));
        let unknown = || {
            let text = format!(
                "call {call} is not waiting for a reply; it was already answered or timed out"
            );
            ReplyError::new("unknown_call", text)
        };
        let inbox = self.inbox.as_ref().ok_or_else(unknown)?;
        let answer = match (result, error) {
            (Some(_), Some(_)) => return Err(bad("send a `result` or an `error`, not both")),
            (None, Some(ErrorFields { code, message, details, not_run, reported })) => {
                let code = code.as_deref().unwrap_or("act_execute");
                let details = details.as_deref().unwrap_or(RawValue::NULL);
                let failure = inbox
                    .failure(code, &message, details.get())
                    .map_err(|error| bad(&format!("details: {error}")))?;
                Err(if not_run && !reported { failure.not_run() } else { failure })
            }
            (result, None) => {
                let result = result.unwrap_or_else(|| RawValue::NULL.to_owned());
                if !matches!(result.get().as_bytes().first(), Some(b'{' | b'[' | b'n')) {
                    return Err(bad(
                        "`result` is neither an object, an array nor null; wrap the value, as in \
                         {\"value\": 5}",
                    ));
                }
                Ok(result)
            }
        };
        if !inbox.answer(call, answer) {
            return Err(unknown());
        }
        Ok(Reply::Done {})
    }

    /// Fails a call whose reply is unusable, so that its caller doesn't wait for the timeout.
    pub fn reject_reply(&self, call: u64, problem: &ReplyError) {
        if let Some(inbox) = &self.inbox {
            let text = format!("the handler's reply cannot be used: {}", problem.message);
            inbox.answer(call, Err(Failure::new("result_not_objarr", text)));
        }
    }

    /// Stops sending calls to the client. It can still answer the calls it has received, and if it
    /// withdraws all of its patterns, it can still call them itself.
    pub fn withdraw(&mut self, withdraw: Withdraw) -> Outcome {
        let Withdraw { pattern, stop, linger_ms, timeout_ms } = withdraw;
        let Some(inbox) = self.inbox.clone() else {
            return Outcome::Reply(Reply::Withdrawn { waiting: 0 });
        };
        let linger = Duration::from_millis(linger_ms);
        match &pattern {
            Some(pattern) if stop => inbox.stop_pattern(pattern, linger),
            pattern => inbox.withdraw(pattern.as_ref(), linger),
        }
        let wait = move |timeout| inbox.wait_until_answered(pattern.as_ref(), timeout);
        let timeout = Duration::from_millis(timeout_ms.unwrap_or(0)).min(MAX_WAIT);
        let waiting = wait(Duration::ZERO);
        if timeout.is_zero() || waiting == 0 {
            return Outcome::Reply(Reply::Withdrawn { waiting });
        }
        // A disconnect closes the inbox, which ends this wait too.
        Outcome::wait(move |_, _| Ok(Reply::Withdrawn { waiting: wait(timeout) }))
    }

    /// The number of calls that the client still has to answer.
    fn waiting(&self) -> usize {
        self.inbox.as_ref().map_or(0, |inbox| inbox.waiting())
    }

    /// Withdraws all patterns, and fails any calls that are waiting for the client.
    pub fn close(&mut self) {
        let waiting = self.waiting();
        if waiting > 0 {
            log::warn!(
                "a worker has disconnected with {waiting} unanswered calls or messages; to stop \
                 without losing any, it has to withdraw its patterns first"
            );
        }
        if let Some(inbox) = self.inbox.take() {
            inbox.close();
        }
        self.private = None;
    }
}

impl Drop for Offers {
    fn drop(&mut self) {
        self.close();
    }
}

fn write_calls(inbox: &Inbox, writer: &Writer) {
    let write = |event| {
        if writer.write(&line(&event)).is_err() {
            inbox.close();
        }
    };
    loop {
        let calls = inbox.wait_for_recalls();
        if !calls.is_empty() {
            write(EventLine::Finishing { calls });
        }
        match inbox.recv_timeout(Duration::ZERO) {
            Ok(call) => write(EventLine::Call(call)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
