//! The web page's list of actions: each pattern with its providers, state and recent traffic.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use grapevine_cluster::{Name, PeerAddr};
use grapevine_embed::whole_milliseconds;
use grapevine_service::{Drained, Pattern, ProviderStats, Service, ServiceStats};
use serde::Serialize;

use crate::http::pattern_search::PatternSearch;
use crate::http::traffic::{Failures, Sample, Samples, Traffic};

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
    /// Their calls are moving to a fallback.
    moving: usize,
    /// They are absent and wanted, but none of their own calls in the period has failed.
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
    /// Whether any of its calls in the period has moved to a fallback, and it still has a provider
    /// in service.
    moving: bool,
    /// Whether it has calls in progress, but none has ended for several seconds.
    #[serde(skip)]
    waiting: bool,
    /// The fallback that takes its calls while it is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    stand_in: Option<Pattern>,
    /// A narrower absent pattern whose calls fail, now that this one has no provider either.
    #[serde(skip_serializing_if = "Option::is_none")]
    needed_by: Option<Pattern>,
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
    /// Whether this agent has ejected it for the pattern.
    ejected: bool,
}

/// Why an action deserves attention, with the most urgent reason first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Its absence may be why the calls of another pattern fail.
    Needed,
    /// By the share of failed calls, in tenths, so that similar actions keep their places.
    Failing(Reverse<u64>),
    Moving,
    Absent,
    /// It may hang, which its latency only shows once a call has timed out.
    Waiting,
    /// By the logarithm of the latency, for the same reason.
    Called(Reverse<u32>),
    Idle,
    Retired,
}

impl ActionList {
    pub(super) fn new(service: &Service, samples: &Samples, query: ActionQuery<'_>) -> ActionList {
        let since = samples.oldest();
        let ActionQuery { search, state, expanded } = query;
        let stats = service.stats();
        let failures = since.failures_until(&stats);
        let mut actions = Actions::read(service, stats, &since, &samples.recent(), expanded);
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
                Rank::Needed => alarms.absent += 1,
                Rank::Moving => alarms.moving += 1,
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
        measured: ServiceStats,
        since: &Sample,
        recent: &Sample,
        expanded: &str,
    ) -> Vec<Action> {
        let mut actions = Actions::default();
        for pattern in service.absent() {
            actions.entry(&pattern).state = State::Absent;
        }
        for stats in measured.patterns {
            let action = actions.entry(&stats.pattern);
            action.traffic = since.until(&stats.pattern, Traffic::from(&stats));
            action.failing = action.traffic.error_percent() > 0;
            action.calls_in_progress = stats.calls_in_progress;
            action.requests_in_progress = stats.requests_in_progress;
            let has_ended_any =
                recent.until(&stats.pattern, Traffic::from(&stats)).latency_us().is_some();
            action.waiting = action.is_busy() && !has_ended_any;
            action.last_provider = stats.last_provider;
            if stats.absent {
                action.state = State::Absent;
            }
        }
        actions.add_providers(service, &measured.providers);
        for pattern in service.retired() {
            actions.entry(&pattern).state = State::Retired;
        }
        for action in actions.0.values_mut().filter(|action| action.state == State::Absent) {
            action.stand_in = service.stand_in_for(&action.pattern);
        }
        actions.mark_lost_fallbacks();
        actions.0.retain(|_, action| action.state != State::Gone || action.has_calls());
        for action in actions.0.values_mut() {
            action.list_providers(expanded);
        }
        actions.0.into_values().collect()
    }

    /// Marks a pattern if it has no provider, and the calls of a narrower absent pattern
    /// fail. Those calls never count as its own, but its providers may have been their fallback.
    fn mark_lost_fallbacks(&mut self) {
        let failing = self.0.values().filter(|it| it.state == State::Absent && it.failing);
        let failing = Vec::from_iter(failing.map(|action| action.pattern.clone()));
        let is_down = |it: &Action| matches!(it.state, State::Gone | State::Absent) && !it.failing;
        for action in self.0.values_mut().filter(|it| is_down(it) && it.stand_in.is_none()) {
            action.needed_by = failing.iter().find(|it| it.is_within(&action.pattern)).cloned();
            if action.needed_by.is_some() {
                action.state = State::Absent;
            }
        }
    }

    fn add_providers(&mut self, service: &Service, called: &[ProviderStats]) {
        let node = service.node();
        let own_peer = Some(node.addr());
        let drained = Drained::all(node);
        let mut unadvertised = service.patterns();
        for info in service.services() {
            if info.peer == own_peer {
                unadvertised.retain(|pattern| info.patterns.binary_search(pattern).is_err());
            }
            let stats = called.iter().find(|stats| stats.addr == info.addr);
            let is_drained = info.name.as_ref().is_some_and(|name| drained.contains_key(name));
            for pattern in &info.patterns {
                let provider = Provider {
                    name: info.name.as_ref().map_or_else(|| info.addr.clone(), Name::to_string),
                    peer: info.peer,
                    fallback: info.fallbacks.binary_search(pattern).is_ok(),
                    local: false,
                    ejected: stats.is_some_and(|stats| stats.ejected.contains(pattern)),
                };
                let action = self.entry(pattern);
                action.add_provider(provider);
                action.moving |= action.traffic.moved > 0 && !is_drained;
            }
        }
        let is_drained = drained.contains_key(&node.name());
        for pattern in &unadvertised {
            let action = self.entry(pattern);
            action.add_provider(Provider {
                name: node.name().to_string(),
                peer: own_peer,
                fallback: false,
                local: true,
                ejected: false,
            });
            action.moving |= action.traffic.moved > 0 && !is_drained;
        }
    }

    fn entry(&mut self, pattern: &Pattern) -> &mut Action {
        self.0.entry(pattern.clone()).or_insert_with(|| Action {
            pattern: pattern.clone(),
            id: format!("{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(pattern)),
            state: State::Gone,
            failing: false,
            moving: false,
            waiting: false,
            stand_in: None,
            needed_by: None,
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
    fn add_provider(&mut self, provider: Provider) {
        self.state = State::Served;
        self.providers.push(provider);
    }

    /// Counts the providers, sorts them by name, with the ejected ones first, and cuts the list off.
    fn list_providers(&mut self, expanded: &str) {
        self.provider_count = self.providers.len();
        self.providers.sort_by(|one, other| {
            other.ejected.cmp(&one.ejected).then_with(|| one.name.cmp(&other.name))
        });
        self.providers.truncate(if self.id == expanded { EXPANDED_PROVIDERS } else { PROVIDERS });
    }

    fn has_calls(&self) -> bool {
        self.traffic.latency_us().is_some() || self.is_busy()
    }

    fn is_busy(&self) -> bool {
        self.calls_in_progress > 0 || self.requests_in_progress > 0
    }

    fn rank(&self) -> Rank {
        match (self.state, self.traffic.latency_us()) {
            _ if self.needed_by.is_some() => Rank::Needed,
            _ if self.failing => Rank::Failing(Reverse(self.traffic.error_percent() / 10)),
            _ if self.moving => Rank::Moving,
            (State::Absent, _) if self.stand_in.is_none() => Rank::Absent,
            _ if self.waiting => Rank::Waiting,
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
