//! The line protocol: its names, and the conversion of the library's types to JSON.

pub mod keyring;
pub mod services;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use grapevine::Instant;
use grapevine::service::{Message, Pattern, ServiceStats};
use grapevine::{Error, Event, EventKind, PeerEntry, PeerInfo, Stats, Value};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::json;
use crate::plain::printable_json;
use keyring::SecretKeyLine;
use services::ServiceLine;

/// The error of a reply.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// A code of [`Error`], one of the agent, or that of a failed call.
    pub code: Cow<'static, str>,
    pub message: String,
    /// Further data from the handler.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<serde_json::Value>>,
    /// Whether a call failed before any action was run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub not_run: bool,
}

impl Problem {
    pub fn new(code: &'static str, message: impl Into<String>) -> Problem {
        Problem { code: code.into(), message: message.into(), details: None, not_run: false }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let message = match &error {
            Error::KeyTooLong { len, limit } => {
                format!("the key has {len} bytes; the maximum is {limit}")
            }
            Error::ValueTooLarge { len, limit } => format!(
                "the value has {len} bytes; the maximum is {limit}; split it into several keys"
            ),
            Error::MapFull { keys, bytes } => {
                format!("the map is full with {keys} keys in {bytes} bytes; delete some first")
            }
            Error::TimedOut(after) => format!(
                "too few peers confirmed within {after:?} that this node leaves; it has stopped, \
                 but some may report it as failed; use a longer --leave-time"
            ),
            _ => error.to_string(),
        };
        Problem::new(error.code(), message)
    }
}

/// A reply. Empty fields are left out.
#[derive(Debug, Default, Serialize)]
pub struct Reply {
    pub id: Box<RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ok: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Problem>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entries: Option<BTreeMap<String, EntryLine>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub found: Option<Vec<FoundLine>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub members: Option<Vec<MemberLine>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub services: Option<Vec<ServiceLine>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<Box<RawValue>>,
    /// The number of members to which a message was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<StatsLine>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keyring: Option<Vec<SecretKeyLine>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
    /// Whether the key file was changed too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saved: Option<bool>,
}

impl Reply {
    /// The reply to the request with this id.
    pub fn to(id: Box<RawValue>, carried_out: Result<Reply, Problem>) -> Reply {
        match carried_out {
            Ok(reply) => Reply { id, ok: Some(true), ..reply },
            Err(problem) => Reply { id, error: Some(problem), ..Reply::default() },
        }
    }
}

/// An entry in the replies to `get` and `state`.
#[derive(Debug, Serialize)]
pub struct EntryLine {
    pub value: Box<RawValue>,
    pub version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

impl EntryLine {
    pub fn new(entry: &PeerEntry, now: Instant) -> EntryLine {
        let ttl_ms = entry.deadline.map(|deadline| milliseconds(deadline - now));
        EntryLine { value: json(&entry.value), version: entry.version, ttl_ms }
    }
}

/// An entry of a live member, in the reply to `find`.
#[derive(Debug, Serialize)]
pub struct FoundLine {
    peer: String,
    key: String,
    #[serde(flatten)]
    entry: EntryLine,
}

impl FoundLine {
    pub fn new(entry: &PeerEntry, now: Instant) -> FoundLine {
        FoundLine {
            peer: entry.peer.to_string(),
            key: entry.key.to_string(),
            entry: EntryLine::new(entry, now),
        }
    }
}

/// A member in the reply to `members`.
#[derive(Debug, Serialize)]
pub struct MemberLine {
    #[serde(flatten)]
    pub info: PeerInfo,
    #[serde(rename = "self")]
    pub is_self: bool,
}

/// The counters in the reply to `stats`.
#[derive(Debug, Serialize)]
pub struct StatsLine {
    #[serde(flatten)]
    pub node: Stats,
    pub service: ServiceStats,
}

/// An event. Empty fields are left out.
#[derive(Debug, Default, Serialize)]
pub struct EventLine {
    pub event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub control: Option<String>,
    /// The address for calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<String>,
    /// The address for plain calls, with or without keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen_plain: Option<String>,
    /// The address of the HTTP server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phi: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patterns: Option<Vec<Pattern>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pattern: Option<Pattern>,
    /// A text for people, or the message of a call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transaction: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom: Option<Message>,
}

impl EventLine {
    /// The number of events that a slow reader missed.
    pub fn missed(count: u64) -> EventLine {
        EventLine { event: EventKind::Missed.as_str(), count: Some(count), ..EventLine::default() }
    }

    /// Converts an event at `now` on the node's clock. Returns `None` if its kind is unknown.
    pub fn new(event: &Event, now: Instant) -> Option<EventLine> {
        let mut line = EventLine {
            event: event.kind().as_str(),
            peer: event.peer().map(|peer| peer.to_string()),
            key: event.key().map(str::to_owned),
            ..EventLine::default()
        };
        match event {
            Event::NewPeer { generation, .. }
            | Event::PeerAlive { generation, .. }
            | Event::PeerLeft { generation, .. }
            | Event::PeerForgotten { generation, .. } => line.generation = Some(*generation),
            Event::PeerFailed { generation, phi, .. } => {
                (line.generation, line.phi) = (Some(*generation), *phi)
            }
            Event::Update { generation, value, version, deadline, .. } => {
                (line.generation, line.version) = (Some(*generation), Some(*version));
                line.value = Some(json(value));
                line.ttl_ms = deadline.map(|deadline| milliseconds(deadline - now));
            }
            Event::Delete { generation, version, .. }
            | Event::Expire { generation, version, .. } => {
                (line.generation, line.version) = (Some(*generation), Some(*version));
            }
            Event::Isolated | Event::Reconnected => {}
            Event::Paused { duration } => line.duration_ms = Some(milliseconds(*duration)),
            Event::AddressConflict { addr, generation } => {
                (line.generation, line.addr) = (Some(*generation), Some(addr.to_string()));
            }
            Event::WrongCluster { addr, cluster } => {
                (line.cluster, line.addr) = (Some(cluster.clone()), Some(addr.to_string()));
            }
            Event::Missed { count } => line.count = Some(*count),
            Event::Stopped { panicked } => {
                let text = |thread| format!("the node's thread {thread} panicked, which is a bug");
                line.message = panicked.and_then(|thread| to_raw_value(&text(thread)).ok());
            }
            _ => return None,
        }
        Some(line)
    }
}

/// Formats a line of the protocol, including its end.
pub fn line<T: Serialize>(of: &T) -> String {
    // This cannot fail for text, numbers and parsed JSON.
    let json = serde_json::to_string(of)
        .unwrap_or_else(|error| format!("{{\"error\":{:?}}}", error.to_string()));
    // The line may be printed on a terminal.
    printable_json(json) + "\n"
}

/// Formats a value as JSON. Types that JSON lacks take the nearest form.
pub fn json(value: &Value) -> Box<RawValue> {
    RawValue::from_string(value.to_string()).unwrap_or_default()
}

/// Rounds up, so that a live entry never has a TTL of 0.
pub fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}

/// Parses JSON such as `1`, `[1, 2]` or `true`. Any other text is a string.
pub fn value_of(text: &str) -> serde_json::Value {
    json::parse(text.as_bytes()).unwrap_or_else(|_| text.into())
}
