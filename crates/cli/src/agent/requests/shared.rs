//! Requests about shared keys and topics.
//!
//! They wait for the join, and requests on the same connection take effect in the order in which
//! they were sent, except that reads and writes overtake messages. An agent that has booted offline
//! answers reads from its saved keys instead, and rejects writes and backups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::support::is_route;
use grapevine_cluster::{Error, SetOptions, SharedEdit, SharedKeys, SharedWrite, Topic, Value};
use grapevine_embed::value_for;
use serde::Deserialize;

use crate::agent::requests::import::Import;
use crate::agent::requests::joining::{WhenJoined, check_deadline, time_until, wait_time};
use crate::agent::requests::order::{Lane, Order, Ticket};
use crate::agent::requests::requester::Requester;
use crate::agent::requests::waits::Wait;
use crate::agent::running::Agent;
use crate::agent::state::quota::Client;
use crate::agent::state::write_log::Lifetime;
use crate::protocol::shared::Exported;
use crate::protocol::{Fields, Json, Reply, ReplyError};

const BACKUP_ADVICE: &str = "make the backup on another host or, if this is the last one, pass \
    --allow-stale (on the line protocol, `\"backup\": false`)";

/// A read or write of shared keys, or a message to publish.
pub struct Task {
    operation: Operation,
    /// Covers all waiting: for the join, earlier requests, the backlog and the replication.
    timeout: Duration,
    /// Whether the reply to a write waits until another member has a copy.
    awaits_copy: bool,
    /// Whether a read is answered even if the agent is still joining.
    pub is_partial: bool,
}

/// The result of [`Task::attempt`].
pub enum Attempt {
    Done(Reply),
    HasToWait(Task),
}

/// The result of [`Task::start`].
pub struct Started {
    /// What is left to do on another thread.
    pub wait: Wait,
    pub has_written: bool,
}

enum Operation {
    Set { key: String, value: Value, ttl: Option<Duration>, terms: Terms },
    Delete { key: String, terms: Terms },
    Import { import: Import, terms: Terms },
    Get { key: String },
    History { key: String },
    Lost { prefix: String },
    List { prefix: String },
    Export { prefix: String, is_backup: bool },
    Publish { topic: Topic, value: Value },
}

/// What a client says about a write, apart from its keys and values.
struct Terms {
    by: Client,
    if_version: Option<String>,
    if_absent: bool,
    note: Option<String>,
    /// When the client stops waiting, in milliseconds since the Unix epoch.
    deadline_ms: Option<u64>,
}

/// How far an operation has progressed.
enum Progress {
    Done(Reply),
    Written(SharedWrite),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Set {
    key: String,
    pub value: Json,
    ttl_ms: Option<u64>,
    if_version: Option<String>,
    if_absent: Option<bool>,
    note: Option<String>,
    wait: Option<bool>,
    timeout_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Delete {
    key: String,
    if_version: Option<String>,
    note: Option<String>,
    wait: Option<bool>,
    timeout_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Get {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct List {
    prefix: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Export {
    prefix: Option<String>,
    backup: Option<bool>,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Publish {
    topic: String,
    pub value: Json,
    timeout_ms: Option<u64>,
}

impl Task {
    pub fn set(agent: &Agent, set: Set, by: Client) -> Result<Task, ReplyError> {
        let Set { key, value, ttl_ms, if_version, if_absent, note, wait, timeout_ms, deadline_ms } =
            set;
        let if_absent = if_absent == Some(true);
        if if_absent && if_version.is_some() {
            let text = "shared_set: send `if_version` or `if_absent`, not both";
            return Err(ReplyError::new("bad_request", text));
        }
        let value = value_for(&agent.node, &value.0)?;
        let terms = Terms { by, if_version, if_absent, note, deadline_ms };
        let operation =
            Operation::Set { key, value, ttl: ttl_ms.map(Duration::from_millis), terms };
        Ok(Task { awaits_copy: wait == Some(true), ..Task::new(operation, timeout_ms) })
    }

    pub fn delete(delete: Delete, by: Client) -> Task {
        let Delete { key, if_version, note, wait, timeout_ms, deadline_ms } = delete;
        let terms = Terms { by, if_version, if_absent: false, note, deadline_ms };
        Task {
            awaits_copy: wait == Some(true),
            ..Task::new(Operation::Delete { key, terms }, timeout_ms)
        }
    }

    /// The task for an import whose parts have all arrived.
    pub fn import(mut import: Import, by: Client) -> Task {
        let Import { wait, timeout_ms, deadline_ms, .. } = import;
        let note = import.note.take();
        let terms = Terms { by, if_version: None, if_absent: false, note, deadline_ms };
        Task {
            awaits_copy: wait == Some(true),
            ..Task::new(Operation::Import { import, terms }, timeout_ms)
        }
    }

    pub fn history(get: WhenJoined<Get>) -> Task {
        let operation = Operation::History { key: get.request.key };
        Task { is_partial: get.partial, ..Task::new(operation, get.timeout_ms) }
    }

    pub fn lost(list: WhenJoined<List>) -> Task {
        let operation = Operation::Lost { prefix: list.request.prefix.unwrap_or_default() };
        Task { is_partial: list.partial, ..Task::new(operation, list.timeout_ms) }
    }

    pub fn get(get: WhenJoined<Get>) -> Task {
        let operation = Operation::Get { key: get.request.key };
        Task { is_partial: get.partial, ..Task::new(operation, get.timeout_ms) }
    }

    pub fn list(list: WhenJoined<List>) -> Task {
        let operation = Operation::List { prefix: list.request.prefix.unwrap_or_default() };
        Task { is_partial: list.partial, ..Task::new(operation, list.timeout_ms) }
    }

    pub fn export(Export { prefix, backup, timeout_ms }: Export) -> Task {
        let is_backup = backup.unwrap_or(true);
        Task::new(Operation::Export { prefix: prefix.unwrap_or_default(), is_backup }, timeout_ms)
    }

    pub fn publish(agent: &Agent, publish: Publish) -> Result<Task, ReplyError> {
        let topic = agent.node.topic(&publish.topic)?;
        let value = value_for(&agent.node, &publish.value.0)?;
        Ok(Task::new(Operation::Publish { topic, value }, publish.timeout_ms))
    }

    fn new(operation: Operation, timeout_ms: Option<u64>) -> Task {
        Task { operation, timeout: wait_time(timeout_ms), awaits_copy: false, is_partial: false }
    }

    /// Estimates the memory that the task holds while it waits.
    pub fn bytes(&self) -> usize {
        match &self.operation {
            Operation::Set { key, value, terms, .. } => {
                key.len() + value.as_msgpack().len() + terms.bytes()
            }
            Operation::Delete { key, terms } => key.len() + terms.bytes(),
            Operation::Get { key } | Operation::History { key } => key.len(),
            Operation::List { prefix }
            | Operation::Lost { prefix }
            | Operation::Export { prefix, .. } => prefix.len(),
            Operation::Import { import, terms } => import.bytes() + terms.bytes(),
            Operation::Publish { value, .. } => value.as_msgpack().len(),
        }
    }

    /// Carries out the request if that takes no waiting.
    pub fn attempt(self, agent: &Agent, order: &Order) -> Result<Attempt, ReplyError> {
        if let Some(terms) = self.operation.terms() {
            check_deadline(terms.deadline_ms)?;
        }
        if self.lane() == Lane::Keys
            && let Some(error) = offline_error(agent)
        {
            return self.operation.answer_offline(agent, error).map(Attempt::Done);
        }
        if self.awaits_copy || !order.is_clear(self.lane()) || !agent.has_joined() {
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

    pub fn lane(&self) -> Lane {
        if let Operation::Publish { .. } = self.operation { Lane::Messages } else { Lane::Keys }
    }

    /// The key or prefix that the task reads.
    pub fn read_key(&self) -> Option<&str> {
        match &self.operation {
            Operation::Get { key } | Operation::List { prefix: key } => Some(key),
            _ => None,
        }
    }

    pub fn awaits_copy(&self) -> bool {
        self.awaits_copy
    }

    /// Carries out the request without waiting for the join or for a copy.
    pub fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        self.operation.answer(agent)
    }

    /// Carries out a write that only has to wait for a copy, and otherwise reserves a place in the
    /// order.
    pub fn start(self, agent: &Agent, order: &Arc<Order>) -> Result<Started, ReplyError> {
        let lane = self.lane();
        let can_start = self.awaits_copy && order.is_clear(lane) && agent.has_joined();
        let Task { operation, timeout, awaits_copy, .. } = self;
        let deadline = Instant::now() + timeout;
        let finish = move |outcome| -> Wait {
            Box::new(move |_, client| match outcome {
                Progress::Done(reply) => Ok(reply),
                Progress::Written(write) => {
                    if awaits_copy {
                        let left = deadline.saturating_duration_since(Instant::now());
                        write
                            .wait_replicated_unless(left, &|| client.is_gone())
                            .map_err(|error| ReplyError { not_run: false, ..error.into() })?;
                    }
                    Ok(written(&write))
                }
            })
        };
        if can_start {
            return Ok(Started { wait: finish(operation.apply(agent)?), has_written: true });
        }
        let ticket = order.ticket(lane);
        let wait: Wait = Box::new(move |agent, client| {
            if let Operation::Publish { topic, value } = &operation {
                client.wait_for_join(agent, client.time_left(timeout))?;
                ticket.wait_for_turn(deadline)?;
                let left = deadline.saturating_duration_since(Instant::now());
                topic.publish_timeout(value.clone(), left)?;
                return Ok(Reply::Done {});
            }
            let is_write = operation.terms().is_some();
            let outcome = operation
                .apply_in_turn(agent, client, ticket, timeout)
                .map_err(|problem| if is_write { problem.unwritten() } else { problem })?;
            finish(outcome)(agent, client)
        });
        Ok(Started { wait, has_written: false })
    }
}

impl Terms {
    fn bytes(&self) -> usize {
        self.if_version.iter().chain(&self.note).map(String::len).sum()
    }

    fn log(&self, agent: &Agent, verb: &'static str, key: &str, lifetime: Lifetime) {
        if let Some(log) = &agent.write_log {
            log.record(self.by, verb, key, lifetime, self.note.as_deref());
        }
    }

    fn edit<'a>(
        &'a self,
        shared: &'a SharedKeys,
        key: &'a str,
    ) -> Result<SharedEdit<'a>, ReplyError> {
        check_deadline(self.deadline_ms)?;
        let mut edit = shared.edit(key);
        if let Some(version) = &self.if_version {
            edit = edit.if_version(version);
        }
        if self.if_absent {
            edit = edit.if_absent();
        }
        if let Some(note) = &self.note {
            edit = edit.note(note);
        }
        Ok(edit)
    }
}

/// Other optional fields may be null, but a null version usually comes from a missing entry, and
/// would leave the write without any condition.
pub fn check_version_is_not_null(name: &str, fields: &Fields<'_>) -> Result<(), ReplyError> {
    let is = |field: &str, json: &str| fields.get(field).is_some_and(|it| *it == json);
    if is("if_version", "null") && !is("if_absent", "true") {
        let text = format!(
            "{name}: `if_version` must be a shared entry's version, not null; for a key that \
             doesn't exist, use `if_absent`"
        );
        return Err(ReplyError::new("bad_request", text));
    }
    Ok(())
}

fn written(write: &SharedWrite) -> Reply {
    Reply::SharedVersion { version: write.version().map(str::to_owned) }
}

/// The lifetime of the value that a write is about to replace. Only the log needs it.
fn logged_lifetime(agent: &Agent, key: &str) -> Lifetime {
    let entry = agent.write_log.as_ref().and_then(|_| agent.shared.entry_so_far(key));
    if entry.is_some_and(|entry| entry.ttl.is_none()) {
        Lifetime::Lasting
    } else {
        Lifetime::Fleeting
    }
}

/// The reason why the agent hasn't joined, if it has fallen back on its saved keys.
fn offline_error(agent: &Agent) -> Option<Error> {
    if agent.has_joined() {
        return None;
    }
    agent.shared.wait_readable(Duration::ZERO).ok()?;
    agent.node.wait_joined(Duration::ZERO).err()
}

impl Operation {
    /// Only writes have terms.
    fn terms(&self) -> Option<&Terms> {
        match self {
            Operation::Set { terms, .. }
            | Operation::Delete { terms, .. }
            | Operation::Import { terms, .. } => Some(terms),
            _ => None,
        }
    }

    /// Waits for the join and for earlier requests, but not beyond the deadline of a write.
    fn apply_in_turn(
        self,
        agent: &Agent,
        client: &Requester,
        ticket: Ticket,
        timeout: Duration,
    ) -> Result<Progress, ReplyError> {
        let patience =
            self.terms().map_or(timeout, |terms| time_until(terms.deadline_ms).min(timeout));
        let deadline = Instant::now() + patience;
        client.wait_for_shared_keys(agent, client.time_left(timeout).min(patience))?;
        if let Some(error) = offline_error(agent) {
            return self.answer_offline(agent, error).map(Progress::Done);
        }
        ticket.wait_for_turn(deadline)?;
        self.apply(agent)
    }

    /// The order doesn't matter here, because nothing can be written.
    fn answer_offline(self, agent: &Agent, not_joined: Error) -> Result<Reply, ReplyError> {
        match self {
            Operation::Get { .. }
            | Operation::History { .. }
            | Operation::Lost { .. }
            | Operation::List { .. }
            | Operation::Export { .. } => self.answer(agent),
            _ => Err(not_joined.into()),
        }
    }

    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        match self.apply(agent)? {
            Progress::Done(reply) => Ok(reply),
            Progress::Written(write) => Ok(written(&write)),
        }
    }

    fn apply(self, agent: &Agent) -> Result<Progress, ReplyError> {
        let shared = &agent.shared;
        Ok(match self {
            Operation::Set { key, value, ttl, terms } => {
                let lifetime =
                    if ttl.is_none() { Lifetime::Lasting } else { logged_lifetime(agent, &key) };
                let write =
                    terms.edit(shared, &key)?.set_with(value, SetOptions::new().ttl(ttl))?;
                terms.log(agent, "set", &key, lifetime);
                Progress::Written(write)
            }
            Operation::Delete { key, terms } => {
                let lifetime = logged_lifetime(agent, &key);
                let write = terms.edit(shared, &key)?.delete()?;
                terms.log(agent, "deleted", &key, lifetime);
                Progress::Written(write)
            }
            Operation::Import { import, terms } => {
                check_deadline(terms.deadline_ms)?;
                let write = import.write(shared, terms.note.as_deref())?;
                for (key, lifetime) in import.keys().filter(|(key, _)| !is_route(key)) {
                    terms.log(agent, "imported", key, lifetime);
                }
                Progress::Written(write)
            }
            Operation::Get { key } => {
                let missing =
                    || ReplyError::new("not_found", format!("there is no shared key `{key}`"));
                Progress::Done(Reply::SharedEntry(shared.entry_so_far(&key).ok_or_else(missing)?))
            }
            Operation::History { key } => {
                Progress::Done(shared.history(&key).ok_or(Error::Stopped)?.into())
            }
            Operation::Lost { prefix } => {
                Progress::Done(shared.lost_writes(&prefix).ok_or(Error::Stopped)?.into())
            }
            Operation::Export { prefix, is_backup } => {
                let mut entries = shared.snapshot_so_far(&prefix);
                entries.retain(|key| !(is_backup && is_route(key)));
                // A node that has stopped no longer receives changes.
                agent.node.ensure_running()?;
                if is_backup && let Some(reason) = shared.stale_reason() {
                    let text = format!("this agent's keys may be stale: {reason}; {BACKUP_ADVICE}");
                    return Err(ReplyError::new("stale", text));
                }
                Progress::Done(Reply::Exported { entries: Exported(entries) })
            }
            Operation::List { prefix } => {
                Progress::Done(Reply::SharedEntries { entries: shared.snapshot_so_far(&prefix) })
            }
            Operation::Publish { topic, value } => {
                topic.publish_timeout(value, Duration::ZERO)?;
                Progress::Done(Reply::Done {})
            }
        })
    }
}
