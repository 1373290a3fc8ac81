//! The response for each path.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::value::RawValue;

use crate::http::history::{History, Recorded};
use crate::http::metrics;
use crate::member::{Peer, PeerInfo, PeerState};
use crate::node::Node;
use crate::node::entry::PeerEntry;
use crate::protocol::state::Members;
use crate::service::{Pattern, Service};
use crate::sync::{self, Mutex};
use crate::value::is_listed;

const JSON: &str = "application/json";
/// The metrics and the list of members are expensive in a large cluster, and cached for this time.
const FRESH: Duration = Duration::from_secs(1);
/// The maximum number of entries of a member, and the maximum length of a value in characters.
const ENTRIES: usize = 1_000;
const VALUE_CHARS: usize = 2_000;

/// A response without its headers.
pub(super) struct Response {
    pub(super) status: &'static str,
    pub(super) content_type: &'static str,
    pub(super) body: Cow<'static, str>,
    /// Whether to ask the browser for the token.
    pub(super) challenge: bool,
}

impl Response {
    fn new(content_type: &'static str, body: impl Into<Cow<'static, str>>) -> Response {
        Response { status: "200 OK", content_type, body: body.into(), challenge: false }
    }

    fn json<T: Serialize>(value: &T) -> Response {
        match serde_json::to_string(value) {
            Ok(text) => Response::new(JSON, text),
            Err(error) => Response::error("500 Internal Server Error", &error.to_string()),
        }
    }

    pub(super) fn error(status: &'static str, text: &str) -> Response {
        Response { status, ..Response::new("text/plain; charset=utf-8", format!("{text}\n")) }
    }

    pub(super) fn forbidden(has_token: bool) -> Response {
        if !has_token {
            let text = "use the IP address of this host, or localhost; other names need a token";
            return Response::error("403 Forbidden", text);
        }
        let text = "send the token as the password, with any user name, or as a bearer token";
        Response { challenge: true, ..Response::error("401 Unauthorized", text) }
    }
}

/// Whether a node takes part in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Health {
    /// The node knows another member that is alive. Status 200.
    Joined,
    /// The node is the first one, without seeds except itself, or the last one: all others have
    /// left. Status 200.
    Alone,
    /// No seed has answered yet, or the last other member was forgotten after a failure. Status
    /// 503.
    Joining,
    /// No other member can be reached. Status 503.
    ///
    /// Do not restart the node for that reason: it rejoins by itself. In a cluster of two, this is
    /// also the state after the other node has failed.
    Isolated,
    /// The node is leaving, or has stopped. Status 503.
    Leaving,
}

impl Health {
    /// Returns the health of a node.
    pub fn of(node: &Node) -> Health {
        if node.check().is_err() {
            return Health::Leaving;
        }
        let shared = node.shared();
        shared.read(|core, _| match core.members() {
            _ if core.has_left() => Health::Leaving,
            members if !members.alive().is_empty() && core.stats().isolated => Health::Isolated,
            members if !members.alive().is_empty() => Health::Joined,
            members if !members.in_state(PeerState::Failed).is_empty() => Health::Isolated,
            members if shared.has_other_seeds() && !has_outlived_others(members) => Health::Joining,
            _ => Health::Alone,
        })
    }

    /// Returns whether the program of this node should receive requests.
    pub fn is_good(self) -> bool {
        matches!(self, Health::Joined | Health::Alone)
    }
}

/// Whether the last other member has left. It may be forgotten since then.
fn has_outlived_others(members: &Members) -> bool {
    let last = |state| members.in_state(state).last().and_then(|peer| members.get(*peer));
    let last = last(PeerState::Left).or_else(|| last(PeerState::Forgotten));
    let has_left = [PeerState::Left, PeerState::Forgotten];
    last.is_some_and(|member| has_left.contains(&member.status().state()))
}

/// A text that is computed at most once a second.
#[derive(Default)]
struct Cached(Mutex<Option<(Instant, Arc<str>)>>);

impl Cached {
    fn get(&self, compute: impl FnOnce() -> String) -> Arc<str> {
        let mut cached = self.0.lock();
        let now = sync::now();
        if let Some((_, text)) = cached.as_ref().filter(|(since, _)| now - *since < FRESH) {
            return text.clone();
        }
        let text: Arc<str> = compute().into();
        *cached = Some((now, text.clone()));
        text
    }
}

/// Computes the responses.
pub(super) struct Pages {
    service: Service,
    history: Arc<Mutex<History>>,
    metrics: Cached,
    members: Cached,
}

#[derive(Serialize)]
struct State<'a> {
    peer: Peer,
    cluster: String,
    health: Health,
    members: &'a RawValue,
    events: Vec<Recorded>,
    /// The number of the last event.
    last: u64,
}

#[derive(Serialize)]
struct Member {
    #[serde(flatten)]
    info: PeerInfo,
    entries: Vec<MemberEntry>,
    actions: Vec<Pattern>,
}

#[derive(Serialize)]
struct MemberEntry {
    key: String,
    value: String,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

impl Pages {
    pub(super) fn new(service: &Service) -> std::io::Result<Pages> {
        let history = History::record(service)?;
        Ok(Pages {
            service: service.clone(),
            history,
            metrics: Cached::default(),
            members: Cached::default(),
        })
    }

    pub(super) fn get(&self, path: &str) -> Response {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let parameter = |name| {
            query.split('&').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == name)
        };
        match path {
            "/" => Response::new("text/html; charset=utf-8", include_str!("page/index.html")),
            "/page.css" => Response::new("text/css; charset=utf-8", include_str!("page/page.css")),
            "/page.js" => {
                Response::new("text/javascript; charset=utf-8", include_str!("page/page.js"))
            }
            "/metrics" => {
                let text = self.metrics.get(|| metrics::write(&self.service));
                Response::new("text/plain; version=0.0.4; charset=utf-8", text.to_string())
            }
            "/health" => {
                let health = Health::of(self.service.node());
                let status = if health.is_good() { "200 OK" } else { "503 Service Unavailable" };
                Response { status, ..Response::json(&serde_json::json!({ "health": health })) }
            }
            "/state" => self
                .state(parameter("after").and_then(|(_, number)| number.parse().ok()).unwrap_or(0)),
            "/member" => {
                // Browsers encode the three signs of an address.
                let decoded = |peer: &str| {
                    let peer = peer.to_ascii_uppercase().replace("%3A", ":");
                    peer.replace("%5B", "[").replace("%5D", "]").parse().ok()
                };
                match parameter("peer").and_then(|(_, peer)| decoded(peer)) {
                    Some(peer) => self.member(peer),
                    None => {
                        Response::error("400 Bad Request", "expected /member?peer=ADDRESS:PORT")
                    }
                }
            }
            _ => {
                Response::error("404 Not Found", "no such page; there are /, /metrics and /health")
            }
        }
    }

    fn state(&self, after: u64) -> Response {
        let node = self.service.node();
        let members = self.members.get(|| {
            let members: Vec<PeerInfo> =
                node.peer_info(node.peer()).into_iter().chain(node.peers()).collect();
            serde_json::to_string(&members).unwrap_or_default()
        });
        let (events, last) = self.history.lock().after(after);
        let cluster = node.shared().read(|core, _| core.config().cluster.clone());
        let health = Health::of(node);
        match serde_json::from_str(&members) {
            Ok(members) => {
                Response::json(&State { peer: node.peer(), cluster, health, members, events, last })
            }
            Err(error) => Response::error("500 Internal Server Error", &error.to_string()),
        }
    }

    fn member(&self, peer: Peer) -> Response {
        let node = self.service.node();
        let Some(info) = node.peer_info(peer) else {
            return Response::error("404 Not Found", "this node knows no member with this address");
        };
        let now = node.now();
        let first = node.shared().read(|core, now| {
            let entries = core.map(peer).into_iter().flat_map(|map| map.readable("", now));
            let entries = entries.filter(|(key, ..)| is_listed(key, "")).take(ENTRIES);
            entries.map(|entry| PeerEntry::new(peer, entry)).collect::<Vec<_>>()
        });
        let entries = first.into_iter().map(|entry| MemberEntry {
            key: entry.key.to_string(),
            value: entry.value.to_string().chars().take(VALUE_CHARS).collect(),
            version: entry.version,
            ttl_ms: entry
                .deadline
                .map(|deadline| u64::try_from((deadline - now).as_millis()).unwrap_or(u64::MAX)),
        });
        let services =
            self.service.services().into_iter().filter(|service| service.peer == Some(peer));
        let actions = services.flat_map(|service| service.patterns).collect();
        Response::json(&Member { info, entries: entries.collect(), actions })
    }
}
