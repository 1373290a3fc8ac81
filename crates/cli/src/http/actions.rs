//! The web page's list of actions: each pattern with its providers, state and recent traffic.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use grapevine_cluster::{Name, PeerAddr};
use grapevine_embed::whole_milliseconds;
use grapevine_service::{Pattern, PatternStats, Service};
use serde::Serialize;

use crate::http::pattern_search::PatternSearch;
use crate::http::traffic::{Failures, Sample, Traffic};

/// The maximum number of patterns in a response.
const PATTERNS: usize = 100;
/// The maximum number of providers that are named for each pattern.
const PROVIDERS: usize = 6;
/// The same limit for a pattern whose providers the user has expanded.
const EXPANDED_PROVIDERS: usize = 1_000;

/// What the page asks for.
#[derive(Clone, Copy, Debug)]
pub(super) struct ActionQuery<'a> {
    pub(super) search: &'a str,
    /// Any state matches if this is empty.
    pub(super) state: &'a str,
    /// The `id` of the action whose providers are all wanted.
    pub(super) expanded: &'a str,
}

#[derive(Serialize)]
pub(super) struct ActionList {
    /// The matching actions that most need attention.
    first: Vec<Action>,
    /// How many actions match.
    count: usize,
    /// How many actions there are. Like the alarms and failures, this ignores the search.
    total: usize,
    #[serde(flatten)]
    alarms: Alarms,
    #[serde(flatten)]
    failures: Failures,
    /// The period that the traffic covers, which ends now.
    period_ms: u64,
    /// Why nothing matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
}

/// How many actions need attention. Each counts once at most.
#[derive(Default, Serialize)]
struct Alarms {
    /// Some of their calls in the period have failed.
    failing: usize,
    /// They are absent, but their calls in the period have ended without an error.
    absent: usize,
    /// They are absent, and this agent has had no calls for them in the period.
    uncalled: usize,
}

#[derive(Serialize)]
struct Action {
    pattern: Pattern,
    /// Stands for the pattern in requests, which a long pattern wouldn't fit into.
    id: String,
    state: State,
    /// Whether any of its calls in the period has failed.
    failing: bool,
    /// The fallback that takes its calls while it is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    stand_in: Option<Pattern>,
    calls_in_progress: u64,
    requests_in_progress: u64,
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
    /// By the share of failed calls, in tenths, so that similar actions keep their places.
    Failing(Reverse<u64>),
    Absent,
    /// By the logarithm of the latency, for the same reason.
    Called(Reverse<u32>),
    Idle,
    Retired,
}

impl ActionList {
    pub(super) fn new(service: &Service, since: &Sample, query: ActionQuery<'_>) -> ActionList {
        let ActionQuery { search, state, expanded } = query;
        let stats = service.stats();
        let failures = since.failures_until(&stats);
        let mut actions = Actions::read(service, stats.patterns, since, expanded);
        let total = actions.len();
        let alarms = Alarms::of(&actions);

        let search = PatternSearch::new(search, actions.iter().map(|action| &action.pattern));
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
        ActionList { first: actions, count, total, alarms, failures, period_ms, hint }
    }
}

impl Alarms {
    fn of(actions: &[Action]) -> Alarms {
        let mut alarms = Alarms::default();
        for action in actions {
            match action.rank() {
                Rank::Failing(_) => alarms.failing += 1,
                Rank::Absent if action.has_calls() => alarms.absent += 1,
                Rank::Absent => alarms.uncalled += 1,
                _ => {}
            }
        }
        alarms
    }
}

/// Collects what the service knows about each pattern.
#[derive(Default)]
struct Actions(BTreeMap<Pattern, Action>);

impl Actions {
    /// Returns every action, sorted by pattern.
    fn read(
        service: &Service,
        measured: Vec<PatternStats>,
        since: &Sample,
        expanded: &str,
    ) -> Vec<Action> {
        let mut actions = Actions::default();
        for pattern in service.absent() {
            actions.entry(&pattern).state = State::Absent;
        }
        for stats in measured {
            let action = actions.entry(&stats.pattern);
            action.traffic = since.until(&stats.pattern, Traffic::from(&stats));
            action.failing = action.traffic.error_percent() > 0;
            action.calls_in_progress = stats.calls_in_progress;
            action.requests_in_progress = stats.requests_in_progress;
            action.last_provider = stats.last_provider;
            if stats.absent {
                action.state = State::Absent;
            }
        }
        actions.add_providers(service, expanded);
        for pattern in service.retired() {
            actions.entry(&pattern).state = State::Retired;
        }
        for action in actions.0.values_mut().filter(|action| action.state == State::Absent) {
            action.stand_in = service.stand_in_for(&action.pattern);
        }
        let is_current = |action: &Action| action.state != State::Gone || action.has_calls();
        actions.0.into_values().filter(is_current).collect()
    }

    fn add_providers(&mut self, service: &Service, expanded: &str) {
        let node = service.node();
        let own_peer = Some(node.addr());
        let mut unadvertised = service.patterns();
        for info in service.services() {
            if info.peer == own_peer {
                unadvertised.retain(|pattern| info.patterns.binary_search(pattern).is_err());
            }
            for pattern in &info.patterns {
                self.entry(pattern).add_provider(expanded, || Provider {
                    name: info.name.as_ref().map_or_else(|| info.addr.clone(), Name::to_string),
                    peer: info.peer,
                    fallback: info.fallbacks.binary_search(pattern).is_ok(),
                    local: false,
                });
            }
        }
        for pattern in &unadvertised {
            self.entry(pattern).add_provider(expanded, || Provider {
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
            id: format!("{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(pattern)),
            state: State::Gone,
            failing: false,
            stand_in: None,
            calls_in_progress: 0,
            requests_in_progress: 0,
            providers: Vec::new(),
            provider_count: 0,
            last_provider: None,
            traffic: Traffic::default(),
        })
    }
}

impl Action {
    fn add_provider(&mut self, expanded: &str, provider: impl FnOnce() -> Provider) {
        self.state = State::Served;
        self.provider_count += 1;
        let limit = if self.id == expanded { EXPANDED_PROVIDERS } else { PROVIDERS };
        if self.providers.len() < limit {
            self.providers.push(provider());
        }
    }

    fn has_calls(&self) -> bool {
        self.traffic.latency_us().is_some()
            || self.calls_in_progress > 0
            || self.requests_in_progress > 0
    }

    fn rank(&self) -> Rank {
        match (self.state, self.traffic.latency_us()) {
            _ if self.failing => Rank::Failing(Reverse(self.traffic.error_percent() / 10)),
            (State::Absent, _) if self.stand_in.is_none() => Rank::Absent,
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
