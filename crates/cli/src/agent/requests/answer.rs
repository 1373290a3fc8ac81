//! Requests about the agent's own keys, its status and the members.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::{Error, MemberFilter, Name, Node, PeerAddr, SetOptions};
use grapevine_embed::{Filter, value_for};
use grapevine_service::{self as service, ActError, Drained, ServiceInfo, Unlisted};
use serde::Deserialize;

use crate::agent::requests::joining::{Query, WhileJoining, wait_time};
use crate::agent::requests::waits::{MAX_WAIT, Outcome};
use crate::agent::running::Agent;
use crate::agent::state::ledger::Kind;
use crate::agent::state::quota::Client;
use crate::json_text;
use crate::protocol::services::ServiceLine;
use crate::protocol::{
    FEATURES, Fields, Json, MemberLine, OrphanedDrain, Reply, ReplyError, fields_of,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Set {
    key: String,
    pub value: Json,
    ttl_ms: Option<u64>,
    #[serde(default)]
    restorable: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Announce {
    key: String,
    pub value: Json,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Update {
    set: BTreeMap<String, Json>,
    delete: Vec<String>,
    restorable: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Members {
    filter: Filter,
    keys: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Owners {
    key: String,
    count: Option<usize>,
    #[serde(default)]
    filter: Filter,
    #[serde(default)]
    spread: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ping {
    peer: Name,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Join {
    #[serde(default)]
    seeds: Vec<String>,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitJoined {
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitFor {
    message: String,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Delete {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Get {
    key: String,
    peer: Option<Name>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FindFields {
    prefix: Option<String>,
    key: Option<String>,
}

pub enum Find {
    Prefix(String),
    Key(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keys {
    peer: Option<Name>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Forget {
    peer: Name,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Services {}

/// The default timeout of `ping`.
const PING_WAIT: Duration = Duration::from_secs(2);

impl Update {
    pub fn parse(name: &str, fields: Fields<'_>) -> Result<Update, ReplyError> {
        let set = fields.get("set").copied().unwrap_or_default();
        let mut update: Update = fields_of(name, fields)?;
        for (key, text) in json_text::fields(set) {
            update.set.insert(key, Json(text.to_owned()));
        }
        Ok(update)
    }
}

impl Query for Get {
    fn while_joining(&self, node: &Node) -> WhileJoining {
        // A key that is present can be returned now. A missing key may just not have arrived yet.
        let is_present =
            self.peer.as_ref().is_some_and(|peer| node.entry(peer, &self.key).is_some());
        if is_present || is_own(node, self.peer.clone()) {
            WhileJoining::Answer
        } else {
            WhileJoining::Wait
        }
    }

    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        // An unknown member has no keys, but the message helps with a misspelled name.
        let peer = whose(&agent.node, self.peer)
            .map_err(|unknown| ReplyError::new("not_found", unknown.message))?;
        agent
            .node
            .entry(peer, &self.key)
            .map(Reply::Entry)
            .ok_or_else(|| not_found(peer, &self.key))
    }
}

impl Query for Keys {
    fn while_joining(&self, node: &Node) -> WhileJoining {
        if is_own(node, self.peer.clone()) { WhileJoining::Answer } else { WhileJoining::Wait }
    }

    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        let entries = agent.node.entries(whose(&agent.node, self.peer)?);
        Ok(Reply::Keys { keys: entries.into_iter().map(|entry| entry.key).collect() })
    }
}

impl Query for Find {
    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        let found = match self {
            Find::Prefix(prefix) => agent.node.find(&prefix),
            Find::Key(key) => agent.node.find_key(&key),
        };
        Ok(Reply::Found { found })
    }
}

impl Query for Members {
    fn while_joining(&self, _: &Node) -> WhileJoining {
        // Operators list the members to find out why an agent doesn't join.
        if self.filter.is_search() { WhileJoining::Wait } else { WhileJoining::AnswerInPart }
    }

    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        let members = self.filter.members(&agent.node).into_iter();
        let line = |info| MemberLine::new(&agent.node, info, &self.keys);
        // A member that is gone matches no filter, and a joining agent can't tell who is gone.
        let is_unfiltered = self.filter.states.is_empty() && !self.filter.is_search();
        let orphaned_drains = if is_unfiltered && agent.has_joined() {
            OrphanedDrain::all(&agent.node)
        } else {
            Vec::new()
        };
        Ok(Reply::Members { members: members.map(line).collect(), orphaned_drains })
    }
}

impl Query for Owners {
    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        let node = &agent.node;
        let count = self.count.unwrap_or(1);
        let filter = self.filter.to_member_filter();
        let owners = if self.spread {
            node.spread_owners(&self.key, count, &filter)
        } else {
            node.owners(&self.key, count, &filter)
        };
        let members = owners.into_iter().filter_map(|peer| node.member(peer));
        let line = |info| MemberLine::new(node, info, &[]);
        Ok(Reply::Members { members: members.map(line).collect(), orphaned_drains: Vec::new() })
    }
}

impl Query for Services {
    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        let own = Some(agent.node.addr());
        let line = |info: ServiceInfo| ServiceLine { is_self: info.peer == own, info };
        let services = agent.service.services();
        let Unlisted { local, local_fallbacks, absent } = agent.service.unlisted_beside(&services);
        let services = services.into_iter().map(line).collect();
        if agent.service.is_closed() {
            return Err(grapevine_cluster::Error::Stopped.into());
        }
        Ok(Reply::Services {
            services,
            local,
            local_fallbacks,
            absent,
            retired: agent.service.retired(),
        })
    }
}

impl Query for Forget {
    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        agent.node.forget(self.peer)?;
        Ok(Reply::Done {})
    }
}

impl Find {
    pub fn parse(name: &str, fields: Fields<'_>) -> Result<Find, ReplyError> {
        let FindFields { prefix, key } = fields_of(name, fields)?;
        match (prefix, key) {
            (Some(prefix), None) => Ok(Find::Prefix(prefix)),
            (None, Some(key)) => Ok(Find::Key(key)),
            _ => Err(ReplyError::new("bad_request", "find: give either `prefix` or `key`")),
        }
    }
}

pub fn set(
    agent: &Agent,
    client: Client,
    Set { key, value, ttl_ms, restorable }: Set,
) -> Result<Reply, ReplyError> {
    let value = value_for(&agent.node, &value.0)?;
    let ttl = ttl_ms.map(Duration::from_millis);
    let kind = if restorable { Kind::Set } else { Kind::Final };
    let write = |node: &Node| node.set_with(&key, value, SetOptions::new().ttl(ttl));
    let (version, stamp) = agent.own_keys.lock().overwrite(client, &[(&key, kind)], write)?;
    Ok(Reply::Written { version: Some(version), stamp: restorable.then_some(stamp) })
}

pub fn announce(
    agent: &Agent,
    client: Client,
    Announce { key, value }: Announce,
) -> Result<Reply, ReplyError> {
    let value = value_for(&agent.node, &value.0)?;
    agent.own_keys.lock().announce(&agent.quotas.held_bytes, client, &key, value)
}

pub fn update(
    agent: &Agent,
    client: Client,
    Update { set, delete, restorable }: Update,
) -> Result<Reply, ReplyError> {
    let values =
        set.iter().map(|(key, value)| Ok((&**key, Some(value_for(&agent.node, &value.0)?))));
    let values: Vec<_> = values.collect::<Result<_, Error>>()?;
    let changes = delete.iter().map(|key| (&**key, None)).chain(values).collect();
    let kind = if restorable { Kind::Set } else { Kind::Final };
    let deleted = delete.iter().map(|key| (&**key, Kind::Final));
    let keys: Vec<_> = deleted.chain(set.keys().map(|key| (&**key, kind))).collect();
    let ((), stamp) =
        agent.own_keys.lock().overwrite(client, &keys, |node| node.update(changes))?;
    Ok(Reply::Written { version: None, stamp: restorable.then_some(stamp) })
}

pub fn join(Join { seeds, timeout_ms }: Join) -> Outcome {
    Outcome::wait(move |agent, client| {
        agent.node.join_unless(&seeds, wait_time(timeout_ms), &|| client.is_gone())?;
        // The client's next call has to see the actions that came with the join.
        agent.service.wait_joined(Duration::ZERO)?;
        Ok(joined(&agent.node))
    })
}

pub fn wait_joined(WaitJoined { timeout_ms }: WaitJoined) -> Outcome {
    Outcome::wait(move |agent, client| {
        client.wait_for_join(agent, wait_time(timeout_ms))?;
        agent.node.ensure_running()?;
        Ok(joined(&agent.node))
    })
}

fn joined(node: &Node) -> Reply {
    Reply::Joined { alive: node.members(MemberFilter::alive()).len() }
}

pub fn ping(Ping { peer, timeout_ms }: Ping) -> Outcome {
    let timeout = timeout_ms.map_or(PING_WAIT, Duration::from_millis).min(MAX_WAIT);
    Outcome::wait(move |agent, client| {
        // A member that is already known can be pinged, which may show why a join is stuck.
        if agent.node.member(&peer).is_none() {
            client.wait_for_join(agent, timeout)?;
        }
        let round_trip = agent.node.ping_unless(peer, timeout, &|| client.is_gone())?;
        Ok(Reply::RoundTrip { round_trip_ms: round_trip.as_micros() as f64 / 1e3 })
    })
}

pub fn wait_for(WaitFor { message, timeout_ms }: WaitFor) -> Outcome {
    Outcome::wait(move |agent, client| {
        let message = service::message(&message, None)?;
        match agent.service.wait_for_unless(message, wait_time(timeout_ms), &|| client.is_gone()) {
            Err(ActError::NotFound { .. }) => Ok(Reply::Offered { found: false }),
            found => Ok(found.map(|()| Reply::Offered { found: true })?),
        }
    })
}

pub fn stats(agent: &Agent) -> Reply {
    let stats = serde_json::value::to_raw_value(&grapevine_embed::all_stats(&agent.service));
    Reply::Stats { stats: stats.unwrap_or_default() }
}

pub fn health(agent: &Agent) -> Reply {
    let health = agent.node.health();
    let call_timeout_ms = grapevine_embed::whole_milliseconds(agent.call_timeout);
    let peer = agent.node.addr();
    let name = agent.node.name();
    let cluster = agent.node.cluster();
    let duplicate = agent.node.member(peer).is_some_and(|own| own.duplicate);
    let drained = Drained::of(&agent.node, &name).is_some();
    let ready = health.is_participating();
    let restoring = agent.is_restoring();
    let overdue = !ready && agent.node.is_join_overdue();
    Reply::Health {
        health,
        ready,
        peer,
        name,
        cluster,
        duplicate,
        drained,
        restoring,
        overdue,
        features: FEATURES,
        call_timeout_ms,
        value_bytes: grapevine_cluster::support::value_limit(&agent.node),
    }
}

pub fn metrics(agent: &Agent) -> Reply {
    Reply::Metrics { metrics: agent.node.metrics() + &agent.service.metrics() }
}

pub fn delete(agent: &Agent, client: Client, Delete { key }: Delete) -> Result<Reply, ReplyError> {
    let deleted = agent.own_keys.lock().delete(client, &key)?;
    Ok(deleted.map_or(Reply::Done {}, |version| Reply::Version { version }))
}

fn is_own(node: &Node, name: Option<Name>) -> bool {
    whose(node, name).is_ok_and(|peer| peer == node.addr())
}

/// Returns the peer with this name or address, or this node if no name is given.
fn whose(node: &Node, name: Option<Name>) -> Result<PeerAddr, ReplyError> {
    let Some(name) = name else { return Ok(node.addr()) };
    Ok(node.member(&name).ok_or(Error::unknown_peer(name))?.peer)
}

fn not_found(peer: PeerAddr, key: &str) -> ReplyError {
    ReplyError::new("not_found", format!("{peer} has no key `{key}`"))
}
