//! Requests about shared keys and topics.
//!
//! They all need the agent to have joined, and requests on the same connection take effect in the
//! order in which they were sent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine::{Error, SetOptions, SharedWrite, Topic, Value};
use grapevine_embed::value_from_json;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent::Agent;
use crate::agent::import::Import;
use crate::agent::joining::{JOIN_WAIT, WaitOptions};
use crate::agent::order::Order;
use crate::agent::waits::{MAX_WAIT, Wait};
use crate::protocol::{Fields, Problem, Reply, fields_of};

/// The requests that [`Request::parse`] reads.
pub const NAMES: [&str; 6] =
    ["shared_set", "shared_delete", "shared_get", "shared_list", "shared_export", "publish"];

/// A read or write of shared keys, or a message to publish.
pub struct Request {
    operation: Operation,
    /// Covers all waiting: for the join, earlier requests, the backlog and the replication.
    timeout: Duration,
    /// Whether the reply to a write waits until another member has a copy.
    awaits_copy: bool,
    /// Whether a read is answered even if the agent is still joining.
    pub is_partial: bool,
    /// The size of the request's fields.
    pub bytes: usize,
}

/// The result of [`Request::attempt`].
pub enum Attempt {
    Done(Reply),
    HasToWait(Request),
}

enum Operation {
    Set { key: String, value: Value, ttl: Option<Duration> },
    Delete { key: String },
    Import(Import),
    Get { key: String },
    List { prefix: String },
    Export { prefix: String },
    Publish { topic: Topic, value: Value },
}

/// How far an operation has progressed.
enum Outcome {
    Done(Reply),
    Written(SharedWrite),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Set {
    key: String,
    value: Box<RawValue>,
    ttl_ms: Option<u64>,
    wait: Option<bool>,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Delete {
    key: String,
    wait: Option<bool>,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    prefix: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Export {
    prefix: Option<String>,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Publish {
    topic: String,
    value: Box<RawValue>,
    timeout_ms: Option<u64>,
}

/// The fields of `shared_watch`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedWatch {
    pub prefix: Option<String>,
    #[serde(default)]
    pub resume: bool,
}

/// The fields of `subscribe`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubscribeTopic {
    pub topic: String,
    #[serde(default)]
    pub resume: bool,
}

impl Request {
    /// The request for an import whose parts have all arrived.
    pub fn import(import: Import) -> Request {
        Request {
            timeout: import.timeout_ms.map_or(JOIN_WAIT, Duration::from_millis).min(MAX_WAIT),
            awaits_copy: import.wait == Some(true),
            is_partial: false,
            bytes: import.bytes(),
            operation: Operation::Import(import),
        }
    }

    /// Reads a request with one of the [`NAMES`].
    pub fn parse(agent: &Agent, name: &str, mut fields: Fields<'_>) -> Result<Request, Problem> {
        let bytes = fields.values().map(|value| value.get().len()).sum();
        let request = |operation, timeout_ms: Option<u64>| Request {
            operation,
            timeout: timeout_ms.map_or(JOIN_WAIT, Duration::from_millis).min(MAX_WAIT),
            awaits_copy: false,
            is_partial: false,
            bytes,
        };
        Ok(match name {
            "shared_set" => {
                let Set { key, value, ttl_ms, wait, timeout_ms } = fields_of(name, fields)?;
                let value = value_from_json(value.get())?;
                let operation =
                    Operation::Set { key, value, ttl: ttl_ms.map(Duration::from_millis) };
                Request { awaits_copy: wait == Some(true), ..request(operation, timeout_ms) }
            }
            "shared_delete" => {
                let Delete { key, wait, timeout_ms } = fields_of(name, fields)?;
                let operation = Operation::Delete { key };
                Request { awaits_copy: wait == Some(true), ..request(operation, timeout_ms) }
            }
            "shared_get" => {
                let WaitOptions { timeout_ms, partial } = WaitOptions::take(name, &mut fields)?;
                let Get { key } = fields_of(name, fields)?;
                Request { is_partial: partial, ..request(Operation::Get { key }, timeout_ms) }
            }
            "shared_list" => {
                let WaitOptions { timeout_ms, partial } = WaitOptions::take(name, &mut fields)?;
                let List { prefix } = fields_of(name, fields)?;
                let operation = Operation::List { prefix: prefix.unwrap_or_default() };
                Request { is_partial: partial, ..request(operation, timeout_ms) }
            }
            "shared_export" => {
                let Export { prefix, timeout_ms } = fields_of(name, fields)?;
                request(Operation::Export { prefix: prefix.unwrap_or_default() }, timeout_ms)
            }
            _ => {
                let Publish { topic, value, timeout_ms } = fields_of(name, fields)?;
                let topic = Topic::new(&agent.node, &topic)?;
                let value = value_from_json(value.get())?;
                request(Operation::Publish { topic, value }, timeout_ms)
            }
        })
    }

    /// Whether the agent has as much of the cluster's state as the request needs.
    pub fn is_ready(&self, agent: &Agent) -> bool {
        self.operation.wait_until_ready(agent, Duration::ZERO).is_ok()
    }

    /// Carries out the request if that takes no waiting.
    pub fn attempt(self, agent: &Agent, order: &Order) -> Result<Attempt, Problem> {
        if self.awaits_copy || !order.is_empty() || !self.is_ready(agent) {
            return Ok(Attempt::HasToWait(self));
        }
        let Operation::Publish { topic, value } = &self.operation else {
            return self.answer(agent).map(Attempt::Done);
        };
        match topic.publish_timeout(value.clone(), Duration::ZERO) {
            Ok(()) => Ok(Attempt::Done(Reply::Done {})),
            Err(Error::Overloaded { .. }) => Ok(Attempt::HasToWait(self)),
            Err(error) => Err(error.into()),
        }
    }

    pub fn awaits_copy(&self) -> bool {
        self.awaits_copy
    }

    /// Carries out the request without waiting for the join or for a copy.
    pub fn answer(self, agent: &Agent) -> Result<Reply, Problem> {
        match self.operation.apply(agent)? {
            Outcome::Done(reply) => Ok(reply),
            Outcome::Written(_) => Ok(Reply::Done {}),
        }
    }

    /// Carries out a write that only has to wait for a copy, and otherwise reserves a place in the
    /// order. Returns what is left to do on another thread.
    pub fn start(self, agent: &Agent, order: &Arc<Order>) -> Result<Wait, Problem> {
        let can_start = self.awaits_copy && order.is_empty() && self.is_ready(agent);
        let Request { operation, timeout, awaits_copy, .. } = self;
        let deadline = Instant::now() + timeout;
        let finish = move |outcome| -> Wait {
            Box::new(move |_, client| match outcome {
                Outcome::Done(reply) => Ok(reply),
                Outcome::Written(write) => {
                    if awaits_copy {
                        let left = deadline.saturating_duration_since(Instant::now());
                        client.wait(left, |time| write.wait_replicated(time))?;
                    }
                    Ok(Reply::Done {})
                }
            })
        };
        if can_start {
            return operation.apply(agent).map(finish);
        }
        let ticket = order.ticket();
        Ok(Box::new(move |agent, client| {
            client.wait(timeout, |time| operation.wait_until_ready(agent, time))?;
            if let Err(problem) = ticket.wait_for_turn(deadline) {
                // Report the cause if the earlier requests are waiting for the shared keys.
                agent.wait_for_shared_keys(Duration::ZERO)?;
                return Err(problem);
            }
            if let Operation::Publish { topic, value } = &operation {
                let left = deadline.saturating_duration_since(Instant::now());
                client.wait(left, |time| topic.publish_timeout(value.clone(), time))?;
                return Ok(Reply::Done {});
            }
            let outcome = operation.apply(agent)?;
            drop(ticket);
            finish(outcome)(agent, client)
        }))
    }
}

impl Operation {
    fn wait_until_ready(&self, agent: &Agent, timeout: Duration) -> Result<(), Error> {
        match self {
            Operation::Publish { .. } => agent.wait_for_join(timeout),
            _ => agent.wait_for_shared_keys(timeout),
        }
    }

    fn apply(self, agent: &Agent) -> Result<Outcome, Problem> {
        let shared = &agent.shared;
        Ok(match self {
            Operation::Set { key, value, ttl } => {
                Outcome::Written(shared.set_with(&key, value, SetOptions::new().ttl(ttl))?)
            }
            Operation::Delete { key } => Outcome::Written(shared.delete(&key)?),
            Operation::Import(import) => Outcome::Written(import.write(shared)?),
            Operation::Get { key } => {
                let missing =
                    || Problem::new("not_found", format!("there is no shared key `{key}`"));
                Outcome::Done(Reply::SharedEntry(shared.entry(&key).ok_or_else(missing)?))
            }
            Operation::Export { prefix } => {
                let entries = shared.list(&prefix).into_iter().map(Into::into).collect();
                // A node that has stopped no longer receives changes.
                agent.node.ensure_running()?;
                Outcome::Done(Reply::Exported { entries })
            }
            Operation::List { prefix } => {
                Outcome::Done(Reply::SharedEntries { entries: shared.list(&prefix) })
            }
            Operation::Publish { topic, value } => {
                topic.publish_timeout(value, Duration::ZERO)?;
                Outcome::Done(Reply::Done {})
            }
        })
    }
}
