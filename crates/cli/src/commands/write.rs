//! Sends a shared write, a retirement or a drain so that it never starts after the command has
//! given up. LINE_PROTOCOL.md describes the rule, which all clients share.

use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use grapevine_embed::{unix_milliseconds, whole_milliseconds};

use crate::args::ControlArgs;
use crate::client::{Client, Field, error_reply};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::protocol::ReplyError;

/// The timeout of a retirement or a drain, which only covers the join.
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the agent then waits for a confirmation.
const CONFIRMATION_TIME: Duration = Duration::from_secs(10);
/// No agent waits longer.
const MAX_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The time from the timeout to the deadline, which lets a timeout of zero work, and again from
/// the deadline to giving up, so that the agent's own error can arrive.
const MARGIN: Duration = Duration::from_millis(500);

const HANGS: &str = "the agent is not responding; check whether its process is suspended or busy";
const UNCERTAIN: &str = "the write may have been made, so check before you retry: ";

/// A connection to an agent that is about to get a write.
pub struct Writer {
    pub client: Client,
    pub health: Object,
    timeout_at: Instant,
    fate: Arc<OnceLock<Fate>>,
}

/// Whichever happens first rules out the other.
enum Fate {
    Sent { give_up_at: Instant },
    Abandoned,
}

/// Connects, and lets `send` make the write. Returns the agent's reply, or an error in that form.
///
/// The work runs on a thread that the command can abandon, because even connecting blocks once a
/// hanging agent's backlog is full.
pub fn run(
    agent: &ControlArgs,
    timeout: Duration,
    send: impl FnOnce(&mut Writer) -> Result<Object, Failure> + Send + 'static,
) -> Object {
    let timeout = timeout.min(MAX_TIMEOUT);
    let timeout_at = Instant::now() + timeout;
    let fate = Arc::new(OnceLock::new());
    let control = agent.control.clone();
    let writer_fate = fate.clone();
    let converse = move || {
        let mut client = Client::connect(control.as_deref())?;
        client.remove_timeout()?;
        // This also keeps the write away from an agent that already hangs.
        let health = client.exchange("health", &[])?;
        if health.has("error") {
            return Ok(health);
        }
        send(&mut Writer { client, health, timeout_at, fate: writer_fate })
    };
    let (sender, replies) = mpsc::channel();
    let thread = thread::Builder::new().name("write".to_owned());
    if let Err(error) = thread.spawn(move || drop(sender.send(converse()))) {
        let text = format!("cannot start a thread: {error}");
        return error_reply(&ReplyError::overloaded(text).unwritten());
    }
    let mut outcome = replies.recv_timeout(timeout + 2 * MARGIN).ok();
    let fate = fate.get_or_init(|| Fate::Abandoned);
    if let (None, Fate::Sent { give_up_at }) = (&outcome, fate) {
        outcome = replies.recv_timeout(give_up_at.saturating_duration_since(Instant::now())).ok();
    }
    let reply = match outcome {
        Some(Ok(reply)) => reply,
        Some(Err(failure)) => new_error("no_agent", failure.text().unwrap_or_default()),
        None => new_error("timed_out", HANGS),
    };
    with_outcome(reply, fate)
}

impl Writer {
    /// What is left of the timeout.
    pub fn time_left(&self) -> Duration {
        self.timeout_at.saturating_duration_since(Instant::now())
    }

    /// Sends the request that makes the write.
    pub fn write(&mut self, name: &str, mut fields: Vec<(&str, Field)>) -> Result<Object, Failure> {
        let left = self.time_left();
        fields.push(("timeout_ms", whole_milliseconds(left).into()));
        let deadline = SystemTime::now() + left + MARGIN;
        fields.push(("deadline_ms", unix_milliseconds(deadline).into()));
        let mut give_up_at = Instant::now() + left + 2 * MARGIN;
        if !name.starts_with("shared_") {
            give_up_at += CONFIRMATION_TIME;
        }
        match self.fate.get_or_init(|| Fate::Sent { give_up_at }) {
            Fate::Sent { .. } => self.client.exchange(name, &fields),
            Fate::Abandoned => Err(Failure::failed(HANGS)),
        }
    }
}

/// Whether the write was made despite this error, which then only says that it isn't safe yet.
pub fn is_unconfirmed(error: &Object) -> bool {
    ["not_replicated", "not_saved"].iter().any(|code| error.get("code") == *code)
}

fn new_error(code: &'static str, text: &str) -> Object {
    error_reply(&ReplyError::new(code, text))
}

/// Makes an error say whether the write was made, unless the agent has said so.
fn with_outcome(reply: Object, fate: &Fate) -> Object {
    let Some(error) = reply.object("error").filter(|it| !it.has("not_run")) else { return reply };
    let code = error.text("code").unwrap_or_default();
    let message = error.text("message").unwrap_or_default();
    let mut error = ReplyError { code: code.into(), message, details: None, not_run: false };
    match (fate, &*error.code) {
        (Fate::Abandoned, _) => error = error.unwritten(),
        (_, "no_agent" | "timed_out" | "stopped") => error.message.insert_str(0, UNCERTAIN),
        _ => return reply,
    }
    error_reply(&error)
}
