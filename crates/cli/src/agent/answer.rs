//! Executes line protocol requests.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine::{Error, EventFilter, MemberFilter, Name, Node, PeerAddr, SetOptions, Topic};
use grapevine_embed::{Filter, value_from_json};
use grapevine_service::{self as service, ActError, ServiceInfo};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent::calls::{Act, CallKind};
use crate::agent::import::Import;
use crate::agent::joining::{JOIN_WAIT, WaitOptions, WhileJoining};
use crate::agent::offers::{CallReply, Serve, Withdraw};
use crate::agent::quota::Client;
use crate::agent::request::NAMES;
use crate::agent::resume::{self, Known};
use crate::agent::shared::{self, SharedWatch, SubscribeTopic};
use crate::agent::waits::{MAX_WAIT, Wait};
use crate::agent::{Agent, keyring};
use crate::protocol::services::ServiceLine;
use crate::protocol::{Fields, MemberLine, Problem, Reply, fields_of};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Set {
    key: String,
    value: Box<RawValue>,
    ttl_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Announce {
    key: String,
    value: Box<RawValue>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Update {
    set: BTreeMap<String, Box<RawValue>>,
    delete: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Members {
    filter: Filter,
    keys: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Owners {
    key: String,
    count: Option<usize>,
    #[serde(default)]
    filter: Filter,
    #[serde(default)]
    spread: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ping {
    peer: Name,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Join {
    #[serde(default)]
    seeds: Vec<String>,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WaitJoined {
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WaitFor {
    message: String,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Delete {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    key: String,
    peer: Option<Name>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FindFields {
    prefix: Option<String>,
    key: Option<String>,
}

enum Find {
    Prefix(String),
    Key(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    pub prefix: String,
    #[serde(default)]
    pub resume: bool,
}

/// The fields of `keys` and `state`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Whose {
    peer: Option<Name>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Forget {
    peer: Name,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subscribe {
    prefix: Option<String>,
    #[serde(default)]
    pub resume: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

/// A request whose answer may depend on other members.
enum Query {
    Get(Get),
    Keys(Whose),
    State(Whose),
    Find(Find),
    Members(Members),
    Owners(Owners),
    Services(Nothing),
    Forget(Forget),
    Keyring(keyring::Request),
}

/// The default timeout of `join`, `wait_joined` and `wait_for`.
const WAIT: Duration = Duration::from_secs(10);
/// The default timeout of `ping`.
const PING_WAIT: Duration = Duration::from_secs(2);

/// The outcome of a request. Anything but `Done` and `Partial` is left for the session to execute.
pub enum Asked {
    /// The request was carried out.
    Done(Reply),
    /// The request was carried out with what a joining agent knows so far.
    Partial(Reply),
    /// The client subscribes to these events.
    Events(Subscribe),
    /// The client follows the live view.
    Watch(Watch),
    Shared(shared::Request),
    Import(Import),
    /// The client follows the shared keys.
    SharedWatch(SharedWatch),
    /// The client subscribes to the messages of a topic.
    Messages {
        topic: Topic,
        resume: bool,
    },
    Known(Known),
    Resume,
    Act(Box<Act>),
    Wait(Wait),
    Withdraw(Withdraw),
    Serve(Serve),
    Reply(CallReply),
    Leave,
}

/// Executes a request, or hands it back if it needs the session's state.
pub fn carry_out(
    agent: &Agent,
    client: Client,
    name: &str,
    fields: Fields<'_>,
) -> Result<Asked, Problem> {
    if let Some(kind) = CallKind::of(name) {
        return Act::new(kind, name, fields).map(Box::new).map(Asked::Act);
    }
    let node = &agent.node;
    let reply = match name {
        "set" => set(agent, client, fields_of(name, fields)?)?,
        "update" => update(agent, client, fields_of(name, fields)?)?,
        "delete" => delete(agent, client, fields_of(name, fields)?)?,
        "announce" => announce(agent, client, fields_of(name, fields)?)?,
        "get" | "keys" | "state" | "find" | "members" | "owners" | "services" | "forget" => {
            return query(agent, name, fields);
        }
        "join" => return fields_of(name, fields).map(join),
        "wait_joined" => return fields_of(name, fields).map(wait_joined),
        "ping" => return fields_of(name, fields).map(ping),
        "wait_for" => return fields_of(name, fields).map(wait_for),
        "withdraw" => return fields_of(name, fields).map(Asked::Withdraw),
        "stats" => {
            fields_of::<Nothing>(name, fields)?;
            let stats =
                serde_json::value::to_raw_value(&grapevine_embed::all_stats(&agent.service));
            Reply::Stats { stats: stats.unwrap_or_default() }
        }
        "health" => {
            let (Nothing {}, health) = (fields_of(name, fields)?, node.health());
            let call_timeout_ms = grapevine_embed::whole_milliseconds(agent.call_timeout);
            Reply::Health { health, ready: health.is_ready(), call_timeout_ms }
        }
        "metrics" => {
            fields_of::<Nothing>(name, fields)?;
            Reply::Metrics { metrics: node.metrics() + &agent.service.metrics() }
        }
        "restore" => resume::restore(agent, fields_of(name, fields)?)?,
        "known" => return fields_of(name, fields).map(Asked::Known),
        "resume" => return fields_of(name, fields).map(|Nothing {}| Asked::Resume),
        "serve" => return fields_of(name, fields).map(Asked::Serve),
        "reply" => return fields_of(name, fields).map(Asked::Reply),
        "watch" => {
            let watch = fields_of(name, fields)?;
            node.ensure_running()?;
            return Ok(Asked::Watch(watch));
        }
        "events" => {
            let subscribe = fields_of(name, fields)?;
            node.ensure_running()?;
            return Ok(Asked::Events(subscribe));
        }
        name if shared::NAMES.contains(&name) => {
            let request = shared::Request::parse(agent, name, fields)?;
            if request.is_partial && !agent.has_shared_keys() {
                return request.answer(agent).map(Asked::Partial);
            }
            return Ok(Asked::Shared(request));
        }
        "shared_import" => return fields_of(name, fields).map(Asked::Import),
        "shared_watch" => {
            let watch = fields_of(name, fields)?;
            node.ensure_running()?;
            return Ok(Asked::SharedWatch(watch));
        }
        "subscribe" => {
            let SubscribeTopic { topic, resume } = fields_of(name, fields)?;
            node.ensure_running()?;
            return Ok(Asked::Messages { topic: Topic::new(node, &topic)?, resume });
        }
        name if keyring::NAMES.contains(&name) => return query(agent, name, fields),
        "leave" => {
            fields_of::<Nothing>(name, fields)?;
            return Ok(Asked::Leave);
        }
        other => {
            // A long name may be a misplaced encryption key.
            let shown = if other.len() <= 32 { format!("`{other}`") } else { "name".to_owned() };
            let text = format!("unknown request {shown}; the requests are {NAMES}");
            return Err(Problem::new("unknown_command", text));
        }
    };
    Ok(Asked::Done(reply))
}

/// Answers a query, or defers it if the agent is joining and the answer would be misleading.
fn query(agent: &Agent, name: &str, mut fields: Fields<'_>) -> Result<Asked, Problem> {
    let options = WaitOptions::take(name, &mut fields)?;
    let query = Query::parse(name, fields)?;
    if agent.has_joined() {
        return query.answer(agent).map(Asked::Done);
    }
    match query.while_joining(&agent.node) {
        WhileJoining::Answer => query.answer(agent).map(Asked::Done),
        WhileJoining::Wait if !options.partial => {
            let timeout = options.timeout_ms.map_or(JOIN_WAIT, Duration::from_millis).min(MAX_WAIT);
            Ok(Asked::Wait(Box::new(move |agent, client| {
                client.wait(timeout, |time| agent.wait_for_join(time))?;
                query.answer(agent)
            })))
        }
        WhileJoining::Wait | WhileJoining::AnswerInPart => query.answer(agent).map(Asked::Partial),
    }
}

impl Query {
    fn parse(name: &str, fields: Fields<'_>) -> Result<Query, Problem> {
        Ok(match name {
            "get" => Query::Get(fields_of(name, fields)?),
            "keys" => Query::Keys(fields_of(name, fields)?),
            "state" => Query::State(fields_of(name, fields)?),
            "find" => Query::Find(Find::parse(fields)?),
            "members" => Query::Members(fields_of(name, fields)?),
            "owners" => Query::Owners(fields_of(name, fields)?),
            "services" => Query::Services(fields_of(name, fields)?),
            "forget" => Query::Forget(fields_of(name, fields)?),
            _ => Query::Keyring(keyring::Request::parse(name, fields)?),
        })
    }

    fn while_joining(&self, node: &Node) -> WhileJoining {
        let is_own =
            |name: &Option<Name>| whose(node, name.clone()).is_ok_and(|peer| peer == node.addr());
        match self {
            Query::Get(Get { peer, .. })
            | Query::Keys(Whose { peer })
            | Query::State(Whose { peer })
                if is_own(peer) =>
            {
                WhileJoining::Answer
            }
            // A key that is present can be returned now. A missing key may just not have arrived
            // yet.
            Query::Get(Get { key, peer: Some(peer) }) if node.entry(peer, key).is_some() => {
                WhileJoining::Answer
            }
            // Operators list the members to find out why an agent doesn't join.
            Query::Members(members) if !members.is_search() => WhileJoining::AnswerInPart,
            Query::Keyring(request) => request.while_joining(),
            _ => WhileJoining::Wait,
        }
    }

    fn answer(self, agent: &Agent) -> Result<Reply, Problem> {
        let node = &agent.node;
        Ok(match self {
            Query::Get(request) => get(node, request)?,
            Query::Keys(Whose { peer }) => {
                let entries = node.entries(whose(node, peer)?).into_iter();
                Reply::Keys { keys: entries.map(|entry| entry.key).collect() }
            }
            Query::State(Whose { peer }) => {
                let entries = node.entries(whose(node, peer)?).into_iter();
                Reply::Entries { entries: entries.map(|it| (it.key.clone(), it)).collect() }
            }
            Query::Find(Find::Prefix(prefix)) => Reply::Found { found: node.find(&prefix) },
            Query::Find(Find::Key(key)) => Reply::Found { found: node.find_key(&key) },
            Query::Members(request) => members(node, request),
            Query::Owners(request) => owners(node, &request),
            Query::Services(Nothing {}) => services(agent),
            Query::Forget(Forget { peer }) => {
                node.forget(peer)?;
                Reply::Done {}
            }
            Query::Keyring(request) => request.answer(agent)?,
        })
    }
}

impl Subscribe {
    pub fn filter(&self) -> EventFilter {
        let filter = EventFilter::all().with_current_state();
        match &self.prefix {
            Some(prefix) => filter.key_prefix(prefix.clone()),
            None => filter,
        }
    }
}

impl Find {
    fn parse(fields: Fields<'_>) -> Result<Find, Problem> {
        let FindFields { prefix, key } = fields_of("find", fields)?;
        match (prefix, key) {
            (Some(prefix), None) => Ok(Find::Prefix(prefix)),
            (None, Some(key)) => Ok(Find::Key(key)),
            _ => Err(Problem::new("bad_request", "find: give either `prefix` or `key`")),
        }
    }
}

impl Members {
    /// Whether the client looks for members with a certain zone or entries, and so would draw the
    /// wrong conclusion from an incomplete list.
    fn is_search(&self) -> bool {
        let Filter { zone, with_keys, with_values, with_text, .. } = &self.filter;
        zone.is_some() || !with_keys.is_empty() || !with_values.is_empty() || !with_text.is_empty()
    }
}

fn set(agent: &Agent, client: Client, Set { key, value, ttl_ms }: Set) -> Result<Reply, Problem> {
    let value = value_from_json(value.get())?;
    let ttl = ttl_ms.map(Duration::from_millis);
    let write = || agent.node.set_with(&key, value, SetOptions::new().ttl(ttl));
    Ok(Reply::Version { version: agent.announcements.lock().overwrite(client, &[&key], write)? })
}

fn announce(
    agent: &Agent,
    client: Client,
    Announce { key, value }: Announce,
) -> Result<Reply, Problem> {
    let value = value_from_json(value.get())?;
    let memory = &agent.quotas.held_bytes;
    let version = agent.announcements.lock().announce(&agent.node, memory, client, key, value)?;
    Ok(Reply::Version { version })
}

fn update(agent: &Agent, client: Client, Update { set, delete }: Update) -> Result<Reply, Problem> {
    let values = set.iter().map(|(key, value)| Ok((&**key, Some(value_from_json(value.get())?))));
    let values: Vec<_> = values.collect::<Result<_, Error>>()?;
    let changes = delete.iter().map(|key| (&**key, None)).chain(values).collect();
    let keys: Vec<&str> = delete.iter().chain(set.keys()).map(String::as_str).collect();
    agent.announcements.lock().overwrite(client, &keys, || agent.node.update(changes))?;
    Ok(Reply::Done {})
}

fn wait_time(timeout_ms: Option<u64>) -> Duration {
    timeout_ms.map_or(WAIT, Duration::from_millis).min(MAX_WAIT)
}

fn join(Join { seeds, timeout_ms }: Join) -> Asked {
    Asked::Wait(Box::new(move |agent, _| {
        agent.node.join(seeds, wait_time(timeout_ms))?;
        Ok(joined(&agent.node))
    }))
}

fn wait_joined(WaitJoined { timeout_ms }: WaitJoined) -> Asked {
    Asked::Wait(Box::new(move |agent, client| {
        client.wait(wait_time(timeout_ms), |time| agent.node.wait_joined(time))?;
        Ok(joined(&agent.node))
    }))
}

fn joined(node: &Node) -> Reply {
    Reply::Joined { alive: node.members(&MemberFilter::alive()).len() }
}

fn ping(Ping { peer, timeout_ms }: Ping) -> Asked {
    let timeout = timeout_ms.map_or(PING_WAIT, Duration::from_millis).min(MAX_WAIT);
    Asked::Wait(Box::new(move |agent, client| {
        // A member that is already known can be pinged, which may show why a join is stuck.
        if agent.node.member(&peer).is_none() {
            client.wait(timeout, |time| agent.wait_for_join(time))?;
        }
        let round_trip = agent.node.ping(peer, timeout)?;
        Ok(Reply::RoundTrip { round_trip_ms: round_trip.as_micros() as f64 / 1e3 })
    }))
}

fn wait_for(WaitFor { message, timeout_ms }: WaitFor) -> Asked {
    Asked::Wait(Box::new(move |agent, client| {
        let message = service::message(&message, None)?;
        let wait = |time| agent.service.wait_for(message.clone(), time);
        match client.wait(wait_time(timeout_ms), wait) {
            Err(ActError::NotFound { .. }) => Ok(Reply::Offered { found: false }),
            found => Ok(found.map(|()| Reply::Offered { found: true })?),
        }
    }))
}

fn members(node: &Node, Members { filter, keys }: Members) -> Reply {
    let members = filter.members(node).into_iter();
    Reply::Members { members: members.map(|info| MemberLine::new(node, info, &keys)).collect() }
}

fn services(agent: &Agent) -> Reply {
    let own = Some(agent.node.addr());
    let line = |info: ServiceInfo| ServiceLine { is_self: info.peer == own, info };
    Reply::Services { services: agent.service.services().into_iter().map(line).collect() }
}

fn owners(node: &Node, Owners { key, count, filter, spread }: &Owners) -> Reply {
    let count = count.unwrap_or(1);
    let filter = filter.to_member_filter();
    let owners = if *spread {
        node.spread_owners(key, count, &filter)
    } else {
        node.owners(key, count, &filter)
    };
    let members = owners.into_iter().filter_map(|peer| node.member(peer));
    Reply::Members { members: members.map(|info| MemberLine::new(node, info, &[])).collect() }
}

fn delete(agent: &Agent, client: Client, Delete { key }: Delete) -> Result<Reply, Problem> {
    let deleted = agent.announcements.lock().delete(&agent.node, client, &key)?;
    let version = deleted.ok_or_else(|| not_found(agent.node.addr(), &key))?;
    Ok(Reply::Version { version })
}

fn get(node: &Node, Get { key, peer }: Get) -> Result<Reply, Problem> {
    let peer = whose(node, peer)?;
    node.entry(peer, &key).map(Reply::Entry).ok_or_else(|| not_found(peer, &key))
}

/// Returns the peer with this name or address, or this node if no name is given.
fn whose(node: &Node, name: Option<Name>) -> Result<PeerAddr, Problem> {
    let Some(name) = name else { return Ok(node.addr()) };
    Ok(node.member(&name).ok_or(Error::UnknownPeer(name))?.peer)
}

fn not_found(peer: PeerAddr, key: &str) -> Problem {
    Problem::new("not_found", format!("{peer} has no key `{key}`"))
}
