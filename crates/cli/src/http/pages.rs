//! The response for each path.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::{
    Entry, Health, Member, MemberFilter, MemberState, Name, PeerAddr, SharedKeys, Value,
};
use grapevine_service::{Pattern, Service};
use parking_lot::Mutex;
use serde::Serialize;

use crate::http::actions::{ActionList, ActionQuery};
use crate::http::filter;
use crate::http::history::{Counts, History};
use crate::http::offers::{self, Offers};
use crate::http::recorded::Recorded;
use crate::http::shared_list::SharedList;
use crate::http::traffic::Samples;
use crate::http::values::{listed, without_quotes};
use crate::json_text::{self, Object};
use crate::plain::printable_json;
use crate::protocol::{MemberLine, OrphanedDrain};

const JSON: &str = "application/json";
/// How long metrics and lists are cached, since they are expensive to compute in a large cluster.
const FRESH: Duration = Duration::from_secs(1);
/// The maximum number of entries, and of actions, shown for a member.
const ENTRIES: usize = 1_000;
/// The same limit for the keys shown in the member list.
const LISTED_KEYS: usize = 8;
const SCRIPTS: [(&str, &str); 11] = [
    ("/page.js", include_str!("page/page.js")),
    ("/actions.mjs", include_str!("page/actions.mjs")),
    ("/agent.mjs", include_str!("page/agent.mjs")),
    ("/dom.mjs", include_str!("page/dom.mjs")),
    ("/events.mjs", include_str!("page/events.mjs")),
    ("/fields.mjs", include_str!("page/fields.mjs")),
    ("/format.mjs", include_str!("page/format.mjs")),
    ("/members.mjs", include_str!("page/members.mjs")),
    ("/shared.mjs", include_str!("page/shared.mjs")),
    ("/summary.mjs", include_str!("page/summary.mjs")),
    ("/values.mjs", include_str!("page/values.mjs")),
];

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
            Ok(text) => Response::new(JSON, printable_json(text)),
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
        let text = "send the token as the password, with any username, or as a bearer token";
        Response { challenge: true, ..Response::error("401 Unauthorized", text) }
    }

    pub(super) fn without_token() -> Response {
        let text = "the cluster is encrypted, so only /metrics and /health are open to this host's \
                    users; for the web page, start the agent with --http-token-file";
        Response::error("403 Forbidden", text)
    }
}

/// A response body that is computed at most once a second, as long as the query is the same.
#[derive(Default)]
struct Cached(Mutex<Option<(Instant, String, Arc<str>)>>);

impl Cached {
    fn get(&self, query: &str, compute: impl FnOnce() -> String) -> Arc<str> {
        let (mut cached, now) = (self.0.lock(), Instant::now());
        match &*cached {
            Some((since, asked, text)) if now - *since < FRESH && asked == query => text.clone(),
            _ => cached.insert((now, query.to_owned(), compute().into())).2.clone(),
        }
    }
}

/// Computes the responses.
pub(super) struct Pages {
    service: Service,
    shared: SharedKeys,
    history: Arc<Mutex<History>>,
    samples: Arc<Samples>,
    metrics: Cached,
    actions: Cached,
    members: Cached,
    shared_keys: Cached,
}

#[derive(Serialize)]
struct State {
    peer: PeerAddr,
    cluster: String,
    health: Health,
    /// Why other members may have newer shared keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<String>,
    /// How many saved keys are waiting for an operator's decision.
    withheld: usize,
    counts: Counts,
    events: Vec<Recorded>,
    /// The number of the last event.
    last: u64,
}

/// The part of the state that is cached.
#[derive(Serialize)]
struct MemberList {
    members: Vec<ListedMember>,
    orphaned_drains: Vec<OrphanedDrain>,
    #[serde(skip_serializing_if = "Option::is_none")]
    filter_error: Option<String>,
    /// Why the filter or the search for offers has found nobody.
    #[serde(skip_serializing_if = "Option::is_none")]
    filter_hint: Option<String>,
}

#[derive(Serialize)]
struct ListedMember {
    #[serde(flatten)]
    line: MemberLine,
    #[serde(skip_serializing_if = "Option::is_none")]
    offers: Option<Offers>,
    /// Whether the member matches the filter.
    matches: bool,
}

#[derive(Serialize)]
struct MemberDetails {
    #[serde(flatten)]
    line: MemberLine,
    entries: Vec<Entry>,
    /// The first of its actions. If it isn't alive, these are the last ones that it offered.
    actions: Vec<Pattern>,
    action_count: usize,
}

impl Pages {
    pub(super) fn new(service: &Service) -> std::io::Result<Pages> {
        let history = History::record(service)?;
        Ok(Pages {
            service: service.clone(),
            shared: service.node().shared(),
            history,
            samples: Samples::record(service)?,
            metrics: Cached::default(),
            actions: Cached::default(),
            members: Cached::default(),
            shared_keys: Cached::default(),
        })
    }

    /// Whether this path would give away what the cluster's encryption keys protect.
    pub(super) fn needs_token(&self, path: &str) -> bool {
        let is_public = matches!(path.split('?').next(), Some("/metrics" | "/health"));
        !is_public && self.service.node().security().keyring().is_some()
    }

    pub(super) fn get(&self, path: &str) -> Response {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let parameter = |name| {
            let found = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
            found.map(|(_, value)| value).unwrap_or_default()
        };
        if let Some((_, script)) = SCRIPTS.iter().find(|(name, _)| *name == path) {
            return Response::new("text/javascript; charset=utf-8", *script);
        }
        match path {
            "/" => Response::new("text/html; charset=utf-8", include_str!("page/index.html")),
            "/page.css" => Response::new("text/css; charset=utf-8", include_str!("page/page.css")),
            "/metrics" => {
                let text = self
                    .metrics
                    .get("", || self.service.node().metrics() + &self.service.metrics());
                Response::new("text/plain; version=0.0.4; charset=utf-8", text.to_string())
            }
            "/health" => {
                let health = self.service.node().health();
                let status = if health.is_ready() { "200 OK" } else { "503 Service Unavailable" };
                Response { status, ..Response::json(&serde_json::json!({ "health": health })) }
            }
            "/state" => {
                let after = parameter("after").parse().unwrap_or(0);
                let members =
                    self.members(&parameter("filter"), &parameter("keys"), &parameter("offers"));
                self.state(&members, &parameter("kind"), after)
            }
            "/actions" => self.actions(ActionQuery {
                search: &parameter("search"),
                state: &parameter("state"),
                expanded: &parameter("expanded"),
            }),
            "/shared" => self.shared_keys(&parameter("prefix")),
            "/shared/value" => self.shared_value(&parameter("key"), &parameter("version")),
            "/shared/history" => self.key_history(&parameter("key")),
            "/member/value" => {
                let value = self.service.node().value(&*parameter("peer"), &parameter("key"));
                whole(value.as_ref())
            }
            "/member" => self.member(Name::from(&*parameter("peer"))),
            _ => Response::error("404 Not Found", "no such page; try /, /metrics or /health"),
        }
    }

    /// Returns a [`MemberList`] as JSON.
    fn members(&self, filter: &str, keys: &str, search: &str) -> Arc<str> {
        let node = self.service.node();
        self.members.get(&format!("{filter:?} {keys:?} {search:?}"), || {
            let members = node.members(MemberFilter::all());
            let found = filter::apply(node, &members, filter);
            let error = found.as_ref().err().cloned();
            let found = found.unwrap_or_default();
            let mut offers = offers::find(&self.service, search);
            let is_unoffered = !search.is_empty() && offers.is_empty();
            let hint =
                found.hint.or_else(|| is_unoffered.then(|| offers::explain(&self.service, search)));
            let keys = keys.split(',').filter(|key| !key.is_empty()).map(Into::into);
            let keys: Vec<String> = keys.chain(found.keys).take(LISTED_KEYS).collect();
            let line = |info: Member| {
                let offers = offers.remove(&info.peer);
                let matches = found.peers.contains(&info.peer);
                let mut line = MemberLine::new(node, info, &keys);
                for value in line.values.values_mut() {
                    *value = listed(&without_quotes(value));
                }
                ListedMember { line, offers, matches }
            };
            let members = members.into_iter().map(line).collect();
            let orphaned_drains = OrphanedDrain::all(node);
            let list =
                MemberList { members, orphaned_drains, filter_error: error, filter_hint: hint };
            serde_json::to_string(&list).unwrap_or_default()
        })
    }

    fn state(&self, members: &str, kind: &str, after: u64) -> Response {
        let node = self.service.node();
        let history = self.history.lock();
        let events = history.latest(kind, after);
        let counts = history.counts();
        let last = history.last();
        drop(history);
        let state = State {
            peer: node.addr(),
            cluster: node.cluster(),
            health: node.health(),
            stale: self.shared.stale_reason(),
            withheld: node.stats().shared_keys_withheld,
            counts,
            events,
            last,
        };
        // A `RawValue` would refuse the list if a member had a key with serde_json's reserved name.
        let mut state = Object::of(&serde_json::to_string(&state).unwrap_or_default());
        for (name, json) in json_text::fields(members) {
            state.insert(&name, json);
        }
        Response::new(JSON, printable_json(state.to_string()))
    }

    fn actions(&self, query: ActionQuery<'_>) -> Response {
        let text = self.actions.get(&format!("{query:?}"), || {
            let list = ActionList::new(&self.service, &self.samples, query);
            printable_json(serde_json::to_string(&list).unwrap_or_default())
        });
        Response::new(JSON, text.to_string())
    }

    fn shared_keys(&self, prefix: &str) -> Response {
        let text = self.shared_keys.get(prefix, || {
            let list = SharedList::new(&self.shared, prefix);
            printable_json(serde_json::to_string(&list).unwrap_or_default())
        });
        Response::new(JSON, text.to_string())
    }

    /// Returns a key's current value, or the one in its history with this version.
    fn shared_value(&self, key: &str, version: &str) -> Response {
        if version.is_empty() {
            return whole(self.shared.entry_so_far(key).map(|entry| entry.value).as_ref());
        }
        let changes = self.shared.history(key).map(|it| it.changes).unwrap_or_default();
        whole(changes.iter().filter(|it| it.version == version).find_map(|it| it.value.as_ref()))
    }

    fn key_history(&self, key: &str) -> Response {
        if let Err(error) = self.shared.wait_readable(Duration::ZERO) {
            return Response::error("503 Service Unavailable", &error.to_string());
        }
        let Some(mut history) = self.shared.history(key) else {
            return Response::error("503 Service Unavailable", "the agent is stopping");
        };
        for value in history.changes.iter_mut().filter_map(|change| change.value.as_mut()) {
            *value = listed(&value.to_string());
        }
        Response::json(&history)
    }

    fn member(&self, name: Name) -> Response {
        let node = self.service.node();
        let joined = node.wait_joined(Duration::ZERO);
        let Some(info) = node.member(name) else {
            if let Err(error) = joined {
                return Response::error("503 Service Unavailable", &error.to_string());
            }
            let text = "no such member; use /member?peer=NAME or ADDRESS:PORT";
            return Response::error("404 Not Found", text);
        };
        let peer = info.peer;
        let entries = node.first_entries(peer.into(), ENTRIES).into_iter().map(|mut entry| {
            entry.value = listed(&entry.value.to_string());
            entry
        });
        let services =
            self.service.services().into_iter().filter(|service| service.peer == Some(peer));
        let mut actions: Vec<Pattern> = services.flat_map(|service| service.patterns).collect();
        if actions.is_empty() && info.state != MemberState::Alive {
            actions = self.history.lock().withdrawn_by(peer);
        }
        let action_count = actions.len();
        actions.truncate(ENTRIES);
        let line = MemberLine::new(node, info, &[]);
        Response::json(&MemberDetails { line, entries: entries.collect(), actions, action_count })
    }
}

/// Returns a whole value as a string, because JavaScript would round the numbers in it.
fn whole(value: Option<&Value>) -> Response {
    match value {
        Some(value) => Response::json(&value.to_string()),
        None => Response::error("404 Not Found", "no such value; it may have been removed"),
    }
}
