//! The line protocol: its replies and events. The library defines how its own types are serialized.

pub mod keyring;
pub mod reply_line;
pub mod services;
pub mod shared;

use std::borrow::Cow;
use std::collections::{BTreeMap, btree_map};
use std::time::Duration;

use grapevine_cluster::support::{RESERVED_KEY, SharedSnapshot, hide_keys, hide_value};
use grapevine_cluster::{
    Entry, Error, Event, Health, Key, Member, Name, Node, PeerAddr, SharedEntry, Value,
};
use grapevine_service::log_limited;
use grapevine_service::{Drained, IncomingCall, ServiceEvent};
use log::Level;
use serde::Serialize;
use serde::de::value::{MapAccessDeserializer, StringDeserializer};
use serde::de::{DeserializeOwned, DeserializeSeed, IgnoredAny, MapAccess};
use serde_json::value::RawValue;

use crate::plain::printable_json;
use services::{SERVICE_EVENTS, ServiceLine};

/// The states in which members are listed.
pub const STATES: [&str; 4] = ["joining", "alive", "failed", "left"];

/// The feature that our clients require of an agent.
pub const ROUTES: &str = "routes";

/// What `health` lists for clients, because an agent refuses a request with a field that it lacks.
pub const FEATURES: &[&str] = &["shared_edits", ROUTES];

/// A drained agent withdraws the announced keys under this prefix.
pub const SERVICE_PREFIX: &str = "service/";

/// The time that clients have to reconnect to a new agent, and to offer their patterns again.
pub const RESTORE_TIME: Duration = Duration::from_secs(1);

/// The fields of a request, as slices of its text.
pub type Fields<'a> = BTreeMap<String, &'a str>;

/// A field that stays JSON. Unlike a `RawValue`, it can hold serde_json's reserved key.
///
/// Serde can't provide such text, so deserializing only checks that the field is there. The parser
/// of the request or the file then fills it in.
#[derive(Default)]
pub struct Json(pub String);

impl<'de> serde::Deserialize<'de> for Json {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Json, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Json::default())
    }
}

/// Refuses any field.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoFields {}

/// Reads the fields of the request with this name.
pub fn fields_of<T: DeserializeOwned>(name: &str, fields: Fields<'_>) -> Result<T, ReplyError> {
    let reader = FieldReader { fields: fields.into_iter(), value: "" };
    T::deserialize(MapAccessDeserializer::new(reader)).map_err(|error| bad_fields(name, &error))
}

/// Hands the fields of a request to serde.
struct FieldReader<'a> {
    fields: btree_map::IntoIter<String, &'a str>,
    /// The value of the latest key.
    value: &'a str,
}

impl<'a> MapAccess<'a> for FieldReader<'a> {
    type Error = serde_json::Error;

    fn next_key_seed<K: DeserializeSeed<'a>>(
        &mut self,
        seed: K,
    ) -> serde_json::Result<Option<K::Value>> {
        let Some((name, value)) = self.fields.next() else { return Ok(None) };
        self.value = value;
        seed.deserialize(StringDeserializer::new(name)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'a>>(&mut self, seed: V) -> serde_json::Result<V::Value> {
        seed.deserialize(&mut serde_json::Deserializer::from_str(self.value))
    }
}

pub fn bad_fields(name: &str, error: &serde_json::Error) -> ReplyError {
    ReplyError::new("bad_request", format!("{name}: {}", describe(error)))
}

/// Describes an error in a request or a backup. It may name a field, but doesn't quote a string
/// that is in the wrong place.
pub fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    if text.starts_with("unsupported nesting of RawValue") {
        return format!("the key {RESERVED_KEY} is reserved");
    }
    if text.starts_with("invalid type: string") { hide_value(&text) } else { text }
}

/// The error in a reply.
#[derive(Clone, Debug, Serialize)]
pub struct ReplyError {
    /// The error code, which comes from [`Error`], from the agent or from a failed call.
    pub code: Cow<'static, str>,
    pub message: String,
    /// Additional data from the handler.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<serde_json::Value>>,
    /// Whether a call failed before any action was run, or a shared write before it was made.
    #[serde(flatten, serialize_with = "serialize_not_run")]
    pub not_run: bool,
}

/// Adds `reported`, so that a handler that replies with this error doesn't disown its own work.
fn serialize_not_run<S: serde::Serializer>(not_run: &bool, to: S) -> Result<S::Ok, S::Error> {
    let flags: &[&str] = if *not_run { &["not_run", "reported"] } else { &[] };
    to.collect_map(flags.iter().map(|flag| (flag, true)))
}

impl ReplyError {
    pub fn new(code: &'static str, message: impl Into<String>) -> ReplyError {
        ReplyError {
            code: code.into(),
            message: hide_keys(&message.into()),
            details: None,
            not_run: false,
        }
    }

    /// The error for a request that the agent has no capacity for.
    pub fn overloaded(message: impl Into<String>) -> ReplyError {
        ReplyError { not_run: true, ..ReplyError::new("overloaded", message) }
    }

    /// Marks an error from before a shared write, and says so in words.
    pub fn unwritten(mut self) -> ReplyError {
        // Some errors already say that nothing was written or imported.
        if !self.message.starts_with("nothing was ") {
            self.message.insert_str(0, "nothing was written: ");
        }
        ReplyError { not_run: true, ..self }
    }

    pub fn no_thread(error: &std::io::Error) -> ReplyError {
        log_limited!(
            target: module_path!(),
            Level::Warn,
            (),
            "cannot start a thread for a request: {error}"
        );
        ReplyError::overloaded(format!("cannot start a thread: {error}"))
    }
}

impl From<Error> for ReplyError {
    fn from(error: Error) -> ReplyError {
        let option = match error {
            Error::LeaveUnconfirmed { .. } => ": --leave-timeout",
            Error::CutOff { .. } => ", or use --force",
            _ => "",
        };
        let not_run = matches!(error, Error::Stopped);
        ReplyError { not_run, ..ReplyError::new(error.code(), format!("{error}{option}")) }
    }
}

/// The content of a successful reply.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Reply {
    Done {},
    Version {
        version: u64,
    },
    Written {
        #[serde(skip_serializing_if = "Option::is_none")]
        version: Option<u64>,
        /// Identifies the write in a later `restore`.
        #[serde(skip_serializing_if = "Option::is_none")]
        stamp: Option<u64>,
    },
    Entry(Entry),
    Keys {
        keys: Vec<Key>,
    },
    Found {
        found: Vec<Entry>,
    },
    SharedEntry(SharedEntry),
    SharedVersion {
        #[serde(skip_serializing_if = "Option::is_none")]
        version: Option<String>,
    },
    History {
        since_ms: u64,
        changes: Vec<shared::PastLine>,
    },
    SharedEntries {
        entries: SharedSnapshot,
    },
    Exported {
        entries: shared::Exported,
    },
    /// The keys that an agent withholds, in the form of an export.
    Withheld {
        entries: Vec<shared::ExportedEntry>,
    },
    Members {
        members: Vec<MemberLine>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        orphaned_drains: Vec<OrphanedDrain>,
    },
    /// The number of live members, this node included.
    Joined {
        alive: usize,
    },
    RoundTrip {
        round_trip_ms: f64,
    },
    Services {
        services: Vec<ServiceLine>,
        /// The patterns whose only action is one that other members can't call.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        local: Vec<grapevine_service::Pattern>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        local_fallbacks: Vec<grapevine_service::Pattern>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        absent: Vec<grapevine_service::Pattern>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        retired: Vec<grapevine_service::Pattern>,
    },
    /// The private actions that the agent's settings make fallbacks.
    Fallbacks {
        fallbacks: Vec<grapevine_service::Pattern>,
    },
    /// The agent has left, but has dropped calls or messages.
    Left {
        dropped: bool,
    },
    /// An unknown pattern is an error, so `known` is always true.
    Retired {
        known: bool,
    },
    ImportedRecords {
        records: grapevine_service::ImportedRecords,
        /// This isn't the request's error, because the client needs to know what was added.
        #[serde(skip_serializing_if = "Option::is_none")]
        unconfirmed: Option<ReplyError>,
    },
    Route(Box<grapevine_service::Explanation>),
    /// The member that a request was about, which it may have given by address.
    Named {
        name: Name,
    },
    Result {
        result: Box<RawValue>,
    },
    Answers {
        answers: Vec<grapevine_service::Answer<Box<RawValue>>>,
    },
    /// The number of handlers that have accepted a message.
    Sent {
        sent: usize,
    },
    Stats {
        stats: Box<RawValue>,
    },
    Health {
        health: Health,
        /// Whether the agent has joined and isn't leaving. It is true for a duplicate, because
        /// `watch --exec` stops updating without it, and may be older than the agent.
        ready: bool,
        peer: PeerAddr,
        name: Name,
        cluster: String,
        /// Whether another member holds this agent's name.
        duplicate: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        drained: bool,
        /// Whether keys are still waiting for the previous agent's clients.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        restoring: bool,
        /// Whether the agent should have found its cluster by now, but hasn't.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        overdue: bool,
        /// Lets a client time out a call even if the agent hangs.
        call_timeout_ms: u64,
        value_bytes: usize,
        features: &'static [&'static str],
    },
    Metrics {
        metrics: String,
    },
    /// The number of calls that the client still has to answer.
    Withdrawn {
        waiting: usize,
    },
    /// Whether an action is offered.
    Offered {
        found: bool,
    },
    Restored {
        failed: Vec<FailedKey>,
        /// The keys that no later agent will restore either.
        dropped: Vec<String>,
    },
    Keyring(keyring::KeyringLine),
}

/// A key that `restore` could not set.
#[derive(Debug, Serialize)]
pub struct FailedKey {
    pub key: String,
    pub error: ReplyError,
}

/// A member, with its values for whichever of the requested keys it has.
#[derive(Debug, Serialize)]
pub struct MemberLine {
    #[serde(flatten)]
    info: Member,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub values: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drained: Option<Drained>,
}

impl MemberLine {
    pub fn new(node: &Node, info: Member, keys: &[String]) -> MemberLine {
        let value = |key: &String| Some((key.clone(), node.value(info.peer, key)?));
        let drained = Drained::of(node, &info.name);
        MemberLine { values: keys.iter().filter_map(value).collect(), drained, info }
    }
}

/// A drain for a name that no member has anymore. It applies to the next member with that name.
#[derive(Debug, Serialize)]
pub struct OrphanedDrain {
    name: Name,
    #[serde(flatten)]
    drain: Drained,
}

impl OrphanedDrain {
    pub fn all(node: &Node) -> Vec<OrphanedDrain> {
        let mut drains = Drained::all(node);
        drains.retain(|name, _| node.member(name).is_none_or(|member| member.name != *name));
        drains.into_iter().map(|(name, drain)| OrphanedDrain { name, drain }).collect()
    }
}

/// An event, whose name is in the `event` field.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum EventLine {
    Started(Started),
    /// A call for a client that serves its pattern.
    Call(IncomingCall),
    /// The agent is stopping, so the client should give back these calls unless they have started.
    Finishing {
        calls: Vec<u64>,
    },
    /// The agent is exiting, and the requests that it hasn't answered have had no effect.
    Goodbye,
    /// The number of node and service events that a slow reader missed.
    Missed {
        count: u64,
    },
    #[serde(untagged)]
    Node(Event),
    #[serde(untagged)]
    Service(ServiceEvent),
}

/// An agent's first event, which lists its sockets.
#[derive(Debug, Serialize)]
pub struct Started {
    pub peer: PeerAddr,
    pub name: Name,
    pub generation: u64,
    pub cluster: String,
    /// The addresses of `control`, `listen`, `listen_plain` and `http`, where configured.
    #[serde(flatten)]
    pub sockets: BTreeMap<&'static str, String>,
}

impl EventLine {
    pub fn name(&self) -> &'static str {
        let [offered, changed, withdrawn] = SERVICE_EVENTS;
        match self {
            EventLine::Started(_) => "started",
            EventLine::Call(_) => "call",
            EventLine::Finishing { .. } => "finishing",
            EventLine::Goodbye => "goodbye",
            EventLine::Node(event) => event.kind().as_str(),
            EventLine::Service(ServiceEvent::Offered(_)) => offered,
            EventLine::Service(ServiceEvent::Changed(_)) => changed,
            EventLine::Service(ServiceEvent::Withdrawn(_)) => withdrawn,
            EventLine::Missed { .. } | EventLine::Service(_) => "missed",
        }
    }

    pub fn peer(&self) -> Option<PeerAddr> {
        match self {
            EventLine::Node(event) => event.peer(),
            EventLine::Service(
                ServiceEvent::Offered(info)
                | ServiceEvent::Changed(info)
                | ServiceEvent::Withdrawn(info),
            ) => info.peer,
            _ => None,
        }
    }

    /// The name of the member that the event is about, or else its address.
    pub fn peer_name(&self) -> Option<Name> {
        let name = match self {
            EventLine::Node(event) => event.name(),
            EventLine::Service(
                ServiceEvent::Offered(info)
                | ServiceEvent::Changed(info)
                | ServiceEvent::Withdrawn(info),
            ) => info.name.as_ref(),
            _ => None,
        };
        name.cloned().or(self.peer().map(Name::from))
    }

    pub fn of_node(event: Event) -> EventLine {
        match event {
            Event::Missed { count, .. } => EventLine::Missed { count },
            event => EventLine::Node(event),
        }
    }

    /// Returns `None` for the service's `Stopped` event, which the node reports too.
    pub fn of_service(event: ServiceEvent) -> Option<EventLine> {
        match event {
            ServiceEvent::Missed { count, .. } => Some(EventLine::Missed { count }),
            ServiceEvent::Stopped => None,
            event => Some(EventLine::Service(event)),
        }
    }
}

/// Formats a protocol line, including its newline.
pub fn line<T: Serialize>(of: &T) -> String {
    // This cannot fail for text, numbers and parsed JSON.
    let json = serde_json::to_string(of)
        .unwrap_or_else(|error| format!("{{\"error\":{:?}}}", error.to_string()));
    // The line may be printed on a terminal.
    printable_json(json) + "\n"
}
