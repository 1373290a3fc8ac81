//! The web page's list of actions: each pattern with its providers, state and recent traffic.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use grapevine_cluster::{Name, PeerAddr};
use grapevine_embed::whole_milliseconds;
use grapevine_service::{Pattern, Service};
use serde::Serialize;

use crate::http::pattern_search::PatternSearch;
use crate::http::traffic::{Sample, Traffic};

/// The maximum number of patterns in a response.
const PATTERNS: usize = 100;
/// The maximum number of providers that are named for each pattern.
const PROVIDERS: usize = 6;

#[derive(Serialize)]
pub(super) struct ActionList {
    /// The matching actions that most need attention.
    first: Vec<Action>,
    /// How many actions match.
    count: usize,
    /// How many actions there are. Like `absent` and `failing`, this ignores the search.
    total: usize,
    absent: usize,
    /// How many of the absent patterns have had calls fail in the period.
    failing: usize,
    /// The period that the traffic covers, which ends now.
    period_ms: u64,
    /// Why nothing matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
}

#[derive(Serialize)]
struct Action {
    pattern: Pattern,
    state: State,
    /// Whether it is absent, and calls have recently failed for that reason.
    failing: bool,
    providers: Vec<Provider>,
    provider_count: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_provider: Option<Name>,
    #[serde(flatten)]
    traffic: Traffic,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Served,
    Absent,
    Retired,
    /// It has had recent calls, but nobody offers it any more, and nobody has missed it.
    Gone,
}

#[derive(Serialize)]
struct Provider {
    /// The member's name, or the address of a service outside the cluster.
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<PeerAddr>,
    fallback: bool,
    /// Whether the action is this agent's, and isn't advertised to other members.
    local: bool,
}

/// Why an action deserves attention, with the most urgent reason first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Failing,
    HasErrors,
    Absent,
    /// By the logarithm of the latency, so that similar actions don't keep swapping places.
    Called(Reverse<u32>),
    Idle,
    Retired,
}

impl ActionList {
    /// Lists the actions that match a search, and are in `state` unless that is empty.
    pub(super) fn new(service: &Service, since: &Sample, search: &str, state: &str) -> ActionList {
        let mut actions = Actions::read(service, since);
        let total = actions.len();
        let absent = actions.iter().filter(|action| action.state == State::Absent).count();
        let failing = actions.iter().filter(|action| action.failing).count();

        let search = PatternSearch::new(search);
        let mut hint = None;
        if actions.iter().any(|action| search.matches(&action.pattern)) {
            actions.retain(|action| search.matches(&action.pattern));
            actions.retain(|action| state.is_empty() || action.state.as_str() == state);
            if actions.is_empty() {
                hint = Some(format!("None of the matching actions is {state}."));
            }
        } else if total > 0 {
            hint = Some(search.explain(actions.iter().map(|action| &action.pattern)));
            actions.clear();
        }

        let count = actions.len();
        actions.sort_by_key(Action::rank);
        actions.truncate(PATTERNS);
        let period_ms = whole_milliseconds(since.taken.elapsed());
        ActionList { first: actions, count, total, absent, failing, period_ms, hint }
    }
}

/// Collects what the service knows about each pattern.
#[derive(Default)]
struct Actions(BTreeMap<Pattern, Action>);

impl Actions {
    /// Returns every action, sorted by pattern.
    fn read(service: &Service, since: &Sample) -> Vec<Action> {
        let mut actions = Actions::default();
        actions.add_providers(service);
        for stats in service.stats().patterns {
            let action = actions.entry(&stats.pattern);
            action.traffic = since.until(&stats.pattern, Traffic::from(&stats));
            action.last_provider = stats.last_provider;
            if stats.absent {
                action.state = State::Absent;
                action.failing = action.traffic.refused > 0;
            }
        }
        for pattern in service.retired() {
            let action = actions.entry(&pattern);
            action.state = State::Retired;
            action.failing = false;
        }
        let is_current =
            |action: &Action| action.state != State::Gone || action.traffic.latency_us().is_some();
        actions.0.into_values().filter(is_current).collect()
    }

    fn add_providers(&mut self, service: &Service) {
        let node = service.node();
        let own_peer = Some(node.addr());
        let mut unadvertised = service.patterns();
        for info in service.services() {
            if info.peer == own_peer {
                unadvertised.retain(|pattern| info.patterns.binary_search(pattern).is_err());
            }
            for pattern in &info.patterns {
                self.entry(pattern).add_provider(|| Provider {
                    name: info.name.as_ref().map_or_else(|| info.addr.clone(), Name::to_string),
                    peer: info.peer,
                    fallback: info.fallbacks.binary_search(pattern).is_ok(),
                    local: false,
                });
            }
        }
        for pattern in &unadvertised {
            self.entry(pattern).add_provider(|| Provider {
                name: node.name().to_string(),
                peer: own_peer,
                fallback: false,
                local: true,
            });
        }
    }

    fn entry(&mut self, pattern: &Pattern) -> &mut Action {
        self.0.entry(pattern.clone()).or_insert_with(|| Action {
            pattern: pattern.clone(),
            state: State::Gone,
            failing: false,
            providers: Vec::new(),
            provider_count: 0,
            last_provider: None,
            traffic: Traffic::default(),
        })
    }
}

impl Action {
    fn add_provider(&mut self, provider: impl FnOnce() -> Provider) {
        self.state = State::Served;
        self.provider_count += 1;
        if self.providers.len() < PROVIDERS {
            self.providers.push(provider());
        }
    }

    fn rank(&self) -> Rank {
        match (self.state, self.traffic.latency_us()) {
            _ if self.failing => Rank::Failing,
            _ if self.traffic.has_errors() => Rank::HasErrors,
            (State::Absent, _) => Rank::Absent,
            (_, Some(latency)) => Rank::Called(Reverse(latency.max(1).ilog2())),
            (State::Retired, None) => Rank::Retired,
            (_, None) => Rank::Idle,
        }
    }
}

impl State {
    fn as_str(self) -> &'static str {
        match self {
            State::Served => "served",
            State::Absent => "absent",
            State::Retired => "retired",
            State::Gone => "gone",
        }
    }
}
