//! Requests with which an operator explains and changes where calls go.

use std::time::{Duration, Instant};

use grapevine_cluster::{Error, Name};
use grapevine_embed::leaves_routes_unchanged;
use grapevine_service::{CallMessage, Drained, Pattern, Record, Service};
use serde::Deserialize;

use crate::agent::requests::calls::take_message;
use crate::agent::requests::joining::{Query, check_deadline, time_until, wait_time};
use crate::agent::requests::waits::Outcome;
use crate::agent::running::Agent;
use crate::protocol::{Fields, NoFields, Reply, ReplyError, fields_of};

pub struct Route(Box<CallMessage>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retire {
    pattern: Pattern,
    timeout_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainMember {
    peer: Name,
    note: Option<String>,
    ttl_ms: Option<u64>,
    timeout_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UndrainMember {
    peer: Name,
    timeout_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportRecords {
    records: Vec<Record>,
    note: Option<String>,
    wait: Option<bool>,
    timeout_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

impl Route {
    pub fn parse(name: &str, mut fields: Fields<'_>) -> Result<Route, ReplyError> {
        let message = take_message(name, &mut fields)?;
        fields_of(name, fields).map(|NoFields {}| Route(Box::new(message)))
    }
}

impl Query for Route {
    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        Ok(Reply::Route(Box::new(agent.service.call(*self.0).explain()?)))
    }
}

pub fn retire(Retire { pattern, timeout_ms, deadline_ms }: Retire) -> Outcome {
    write_in_time(timeout_ms, deadline_ms, move |service| {
        service.retire(pattern).map(|()| Reply::Retired { known: true }).map_err(with_outcome)
    })
}

pub fn drain(DrainMember { peer, note, ttl_ms, timeout_ms, deadline_ms }: DrainMember) -> Outcome {
    let drain = Drained { note, ttl: ttl_ms.map(Duration::from_millis) };
    write_in_time(timeout_ms, deadline_ms, move |service| {
        service.drain_member(peer, drain).map(|name| Reply::Named { name }).map_err(with_outcome)
    })
}

pub fn undrain(UndrainMember { peer, timeout_ms, deadline_ms }: UndrainMember) -> Outcome {
    write_in_time(timeout_ms, deadline_ms, move |service| {
        service.undrain_member(peer).map(|name| Reply::Named { name }).map_err(with_outcome)
    })
}

pub fn import_records(import: ImportRecords) -> Outcome {
    let ImportRecords { records, note, wait, timeout_ms, deadline_ms } = import;
    let start = Instant::now();
    write_in_time(timeout_ms, deadline_ms, move |service| {
        let (records, write) = service.import_records(&records, &note.unwrap_or_default())?;
        let time_left = wait_time(timeout_ms).saturating_sub(start.elapsed());
        let awaited = write.filter(|_| wait == Some(true));
        let unconfirmed = awaited.and_then(|write| write.wait_replicated(time_left).err());
        Ok(Reply::ImportedRecords { records, unconfirmed: unconfirmed.map(ReplyError::from) })
    })
}

/// Converts the error of a retirement or a drain, and marks it if nothing was written.
fn with_outcome(error: Error) -> ReplyError {
    if leaves_routes_unchanged(&error) { ReplyError::from(error).unwritten() } else { error.into() }
}

/// Makes a write after the join, unless its client has given up by then.
fn write_in_time(
    timeout_ms: Option<u64>,
    deadline_ms: Option<u64>,
    write: impl FnOnce(&Service) -> Result<Reply, ReplyError> + Send + 'static,
) -> Outcome {
    Outcome::wait(move |agent, client| {
        let patience = client.time_left(wait_time(timeout_ms)).min(time_until(deadline_ms));
        let joined = client.wait_for_join(agent, patience).map_err(ReplyError::from);
        joined.and_then(|()| check_deadline(deadline_ms)).map_err(ReplyError::unwritten)?;
        if client.is_gone() {
            return Err(ReplyError::new("timed_out", "the request was canceled").unwritten());
        }
        write(&agent.service)
    })
}
