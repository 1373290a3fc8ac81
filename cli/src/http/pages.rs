//! The response for each path.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine::service::{Pattern, Service};
use grapevine::{Health, Peer, PeerEntry, PeerInfo, Value};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::http::history::{History, Recorded};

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

/// A text that is computed at most once a second.
#[derive(Default)]
struct Cached(Mutex<Option<(Instant, Arc<str>)>>);

impl Cached {
    fn get(&self, compute: impl FnOnce() -> String) -> Arc<str> {
        let mut cached = self.0.lock();
        let now = Instant::now();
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
    entries: Vec<PeerEntry>,
    actions: Vec<Pattern>,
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
            let found = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
            found.map(|(_, value)| value).unwrap_or_default()
        };
        match path {
            "/" => Response::new("text/html; charset=utf-8", include_str!("page/index.html")),
            "/page.css" => Response::new("text/css; charset=utf-8", include_str!("page/page.css")),
            "/page.js" => {
                Response::new("text/javascript; charset=utf-8", include_str!("page/page.js"))
            }
            "/metrics" => {
                let text =
                    self.metrics.get(|| self.service.node().metrics() + &self.service.metrics());
                Response::new("text/plain; version=0.0.4; charset=utf-8", text.to_string())
            }
            "/health" => {
                let health = self.service.node().health();
                let status = if health.is_good() { "200 OK" } else { "503 Service Unavailable" };
                Response { status, ..Response::json(&serde_json::json!({ "health": health })) }
            }
            "/state" => self.state(parameter("after").parse().unwrap_or(0)),
            "/member" => match parameter("peer").parse() {
                Ok(peer) => self.member(peer),
                Err(_) => Response::error("400 Bad Request", "expected /member?peer=ADDRESS:PORT"),
            },
            _ => {
                Response::error("404 Not Found", "no such page; there are /, /metrics and /health")
            }
        }
    }

    fn state(&self, after: u64) -> Response {
        let node = self.service.node();
        let members =
            self.members.get(|| serde_json::to_string(&node.members()).unwrap_or_default());
        let (events, last) = self.history.lock().after(after);
        let cluster = node.cluster();
        let health = node.health();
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
        let entries = node.entries(peer).into_iter().take(ENTRIES).filter_map(|mut entry| {
            // The page shows the value as text.
            let text: String = entry.value.to_string().chars().take(VALUE_CHARS).collect();
            entry.value = Value::encode(&text).ok()?;
            Some(entry)
        });
        let services =
            self.service.services().into_iter().filter(|service| service.peer == Some(peer));
        let actions = services.flat_map(|service| service.patterns).collect();
        Response::json(&Member { info, entries: entries.collect(), actions })
    }
}
