//! Holds back answers about the whole cluster until the agent has joined it.
//!
//! A joining agent knows only some of the members, or none. If it answered `find` or `owners` from
//! that view, its clients would conclude that every service is gone and that they own every key.

use std::str::FromStr;
use std::time::{Duration, SystemTime};

use grapevine_cluster::Node;
use grapevine_embed::unix_milliseconds;
use serde::de::DeserializeOwned;

use crate::agent::requests::waits::{MAX_WAIT, Outcome};
use crate::agent::running::Agent;
use crate::protocol::{Fields, Reply, ReplyError, fields_of};

/// How long a request waits for the join by default. The CLI waits longer than this for a reply.
pub const JOIN_WAIT: Duration = Duration::from_secs(10);

/// What a request does while the agent is joining.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WhileJoining {
    /// It is answered as usual, because the answer doesn't depend on unknown members.
    Answer,
    /// It is answered from what the agent knows so far, and the reply says so.
    AnswerInPart,
    /// It waits for the join.
    Wait,
}

/// A request whose answer may depend on other members.
pub trait Query: Send + 'static {
    fn while_joining(&self, _node: &Node) -> WhileJoining {
        WhileJoining::Wait
    }

    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError>;
}

/// A request, along with the fields that control its wait for the join.
pub struct WhenJoined<T> {
    pub request: T,
    pub timeout_ms: Option<u64>,
    /// Whether the client prefers an incomplete answer to waiting.
    pub partial: bool,
}

impl<T> WhenJoined<T> {
    pub fn parse(name: &str, fields: Fields<'_>) -> Result<Self, ReplyError>
    where
        T: DeserializeOwned,
    {
        WhenJoined::parse_with(name, fields, fields_of)
    }

    /// Reads `timeout_ms` and `partial`, and leaves the other fields to `parse`.
    pub fn parse_with(
        name: &str,
        mut fields: Fields<'_>,
        parse: fn(&str, Fields<'_>) -> Result<T, ReplyError>,
    ) -> Result<Self, ReplyError> {
        let timeout_ms = take_field(name, &mut fields, "timeout_ms", "a whole number")?;
        let partial = take_field(name, &mut fields, "partial", "true or false")?.unwrap_or(false);
        Ok(WhenJoined { request: parse(name, fields)?, timeout_ms, partial })
    }
}

impl<Q: Query> WhenJoined<Q> {
    /// Answers the query, or defers it if the agent is joining and the answer would be misleading.
    pub fn answer(self, agent: &Agent) -> Result<Outcome, ReplyError> {
        let WhenJoined { request, timeout_ms, partial } = self;
        if agent.has_joined() {
            return request.answer(agent).map(Outcome::Reply);
        }
        match request.while_joining(&agent.node) {
            WhileJoining::Answer => request.answer(agent).map(Outcome::Reply),
            WhileJoining::Wait if !partial => Ok(Outcome::wait(move |agent, client| {
                client.wait_for_join(agent, client.time_left(wait_time(timeout_ms)))?;
                request.answer(agent)
            })),
            WhileJoining::Wait | WhileJoining::AnswerInPart => {
                request.answer(agent).map(Outcome::Partial)
            }
        }
    }
}

/// How long a request with this `timeout_ms` field waits.
pub fn wait_time(timeout_ms: Option<u64>) -> Duration {
    timeout_ms.map_or(JOIN_WAIT, Duration::from_millis).min(MAX_WAIT)
}

/// The time until a `deadline_ms`. A timeout would only start once the agent reads the request,
/// however long the agent was paused before.
pub fn time_until(deadline_ms: Option<u64>) -> Duration {
    let now_ms = unix_milliseconds(SystemTime::now());
    let left = |deadline: u64| Duration::from_millis(deadline.saturating_sub(now_ms));
    deadline_ms.map_or(Duration::MAX, left)
}

/// Refuses a write whose client has stopped waiting for it.
pub fn check_deadline(deadline_ms: Option<u64>) -> Result<(), ReplyError> {
    if time_until(deadline_ms).is_zero() {
        let text = "the deadline passed before the agent got to the request; check whether the \
                    agent or its client was suspended or overloaded, or has another clock";
        return Err(ReplyError::new("timed_out", text));
    }
    Ok(())
}

/// Reads a number or a boolean. Serde would repeat an invalid value in its error, and in a keyring
/// request that value may be a misplaced encryption key.
fn take_field<T: FromStr>(
    name: &str,
    fields: &mut Fields<'_>,
    field: &str,
    expected: &str,
) -> Result<Option<T>, ReplyError> {
    let value = fields.remove(field).filter(|value| *value != "null");
    let parsed = value.map(str::parse).transpose();
    parsed.map_err(|_| {
        ReplyError::new("bad_request", format!("{name}: `{field}` must be {expected}"))
    })
}
