//! Runs `tests.json`. `tests/seneca/decisions.test.js` runs the same rows against the Seneca plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use grapevine_cluster::{Name, PeerAddr};
use serde::Deserialize;
use serde_json::{Value, json};

use super::*;
use crate::actions::Stance;
use crate::message::{CallMessage, IntoMessage};
use crate::outliers::Standing;
use crate::pattern::Pattern;
use crate::pattern::matcher::precedence;

/// The member that makes the decision.
const HERE: &str = "here";
/// A service outside the cluster.
const OUTSIDE: &str = "outside";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Row {
    rule: String,
    actions: Vec<Action>,
    /// The cluster's records.
    records: Vec<Pattern>,
    /// The records under this member's name.
    own_records: Vec<Pattern>,
    /// The patterns that this member protects until they have a record.
    unrecorded: Vec<Pattern>,
    /// The members that are drained.
    drains: Vec<String>,
    ignores_zones: bool,
    /// A pattern that is taken to have lost its providers, as `grapevine route` does.
    lost: Option<Pattern>,
    message: String,
    data: Option<Value>,
    call: Call,
    /// See [`Row::describe`].
    expect: String,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Action {
    pattern: Pattern,
    at: Name,
    #[serde(default)]
    is: Vec<Trait>,
    /// The pins behind which a local action is offered.
    #[serde(default)]
    pins: Vec<Pattern>,
    /// How many of this member's calls it has.
    #[serde(default)]
    load: u64,
    worker: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Trait {
    Fallback,
    Vacant,
    /// Other members can't call it.
    Private,
    /// It has refused this call.
    Refusing,
    /// It has asked this call to spare it.
    Joining,
    /// This call's connection to it has broken once.
    Broken,
    InBackoff,
    /// It is in this member's zone.
    Near,
    /// It has calls, but hasn't answered any for a while.
    Stalled,
    /// All of its many recent calls have succeeded.
    Proven,
    /// All of them have failed, but it isn't ejected.
    Failing,
    Ejected,
    /// It is ejected, and due for a trial call.
    ProbeDue,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Call {
    to: Option<Name>,
    shard: Option<String>,
    all: bool,
    observers: bool,
    /// The records that a call to all has brought along.
    protected: Vec<Pattern>,
    incoming: bool,
    chosen: Option<Pattern>,
    at_least: Option<Pattern>,
    exact: bool,
    as_fallback: bool,
    has_fallback: bool,
    made_by: Vec<Pattern>,
    passed: Vec<Pattern>,
    passed_here: Vec<Pattern>,
}

impl Action {
    fn is(&self, wanted: Trait) -> bool {
        self.is.contains(&wanted)
    }

    fn is_here(&self) -> bool {
        self.at == HERE
    }

    fn names(&self) -> Vec<Pattern> {
        if self.is(Trait::Private) {
            Vec::new()
        } else if self.pins.is_empty() {
            vec![self.pattern.clone()]
        } else {
            self.pins.clone()
        }
    }

    fn standing(&self) -> Standing {
        let standing = self.is.iter().find_map(|it| match it {
            Trait::Proven => Some(Standing::PROVEN),
            Trait::Failing => Some(Standing::FAILING),
            Trait::Ejected => Some(Standing::EJECTED),
            Trait::ProbeDue => Some(Standing::PROBE_DUE),
            _ => None,
        });
        standing.unwrap_or_default()
    }
}

impl Offered for Action {
    fn peer(&self) -> Option<PeerAddr> {
        peer_of(&self.at)
    }

    fn name(&self) -> &Name {
        &self.at
    }

    fn stance(&self) -> Stance {
        if self.is(Trait::Fallback) { Stance::Fallback } else { Stance::Ordinary }
    }

    fn is_vacant(&self) -> bool {
        self.is(Trait::Vacant)
    }
}

/// All members have the same address, and differ by their names.
fn peer_of(name: &Name) -> Option<PeerAddr> {
    (*name != OUTSIDE).then(|| SocketAddr::from(([127, 0, 0, 1], 1)).into())
}

impl Row {
    fn candidates(&self, message: &CallMessage) -> Candidates<Action, Action> {
        let actions = self.actions.iter().filter(|it| it.pattern.accepts(message));
        let mut local = Vec::from_iter(actions.clone().filter(|it| it.is_here()).map(|it| Local {
            action: it.clone(),
            pattern: it.pattern.clone(),
            names: it.names(),
            is_open: it.names().iter().any(|name| name.matches_fields(message)),
            is_vacant: it.is(Trait::Vacant),
            is_fallback: it.is(Trait::Fallback),
            worker: it.worker,
        }));
        local.sort_by(|one, other| precedence(&one.pattern, &other.pattern));
        let mut offers = BTreeMap::<_, Vec<_>>::new();
        for action in actions.filter(|it| !it.is_here()) {
            offers.entry(&action.pattern).or_default().push(action.clone());
        }
        let expected = self.records.iter().chain(&self.own_records).chain(&self.unrecorded);
        for pattern in expected.filter(|it| it.accepts(message)) {
            offers.entry(pattern).or_default();
        }
        let mut known = Vec::from_iter(offers.into_iter().map(|(pattern, offers)| Match {
            pattern: pattern.clone(),
            offers: (!offers.is_empty()).then(|| Arc::new(offers)),
            expected: Expected {
                by_cluster: self.records.contains(pattern) || self.unrecorded.contains(pattern),
                by_member: self.own_records.contains(pattern),
                is_unrecorded: self.unrecorded.contains(pattern),
            },
        }));
        known.sort_by(|one, other| precedence(&one.pattern, &other.pattern));
        let mut candidates = Candidates { local, known };
        for pattern in &self.call.protected {
            candidates.add_record(pattern.clone());
        }
        match &self.lost {
            Some(pattern) => candidates.without(pattern, message),
            None => candidates,
        }
    }

    fn constraints(&self) -> Constraints<'_> {
        let call = &self.call;
        let destination = match &call.to {
            Some(name) if *name == HERE => Destination::Here,
            Some(name) if *name == OUTSIDE => Destination::Provider { peer: None, name: None },
            Some(name) => Destination::Provider { peer: peer_of(name), name: Some(name) },
            None if call.incoming => Destination::Incoming { chosen: call.chosen.as_ref() },
            None if call.all => Destination::Here,
            None if call.shard.is_some() => Destination::Shard,
            None => Destination::Anywhere,
        };
        Constraints {
            destination,
            at_least: call.at_least.as_ref(),
            is_exact: call.exact || call.as_fallback,
            as_fallback: call.as_fallback,
            has_fallback: call.has_fallback,
            is_for_observers: call.observers,
            made_by: &call.made_by,
            passed: &call.passed,
            passed_here: &call.passed_here,
        }
    }

    fn decision(&self) -> Decision<Action, Action> {
        let message = self.message();
        choose(&self.candidates(&message), &message, &self.constraints())
    }

    fn message(&self) -> CallMessage {
        let message = match &self.data {
            Some(data) => (self.message.as_str(), data).into_message(),
            None => self.message.as_str().into_message(),
        };
        message.unwrap()
    }

    fn outcome(&self) -> String {
        if !self.call.all {
            return self.describe(self.decision());
        }
        let message = self.message();
        let candidates = self.candidates(&message);
        let workers = choose_for_workers(&candidates, &message, &self.constraints());
        let describe = |(own, decision): (&Local<_>, _)| {
            format!(
                "{}: {}",
                own.worker.unwrap_or(0),
                self.describe(decision).replace(" at here", "")
            )
        };
        Vec::from_iter(workers.into_iter().map(describe)).join("; ")
    }

    /// Returns `run PATTERN at NAMES`, where the names are all those that chance may pick, or one
    /// of the other texts below.
    fn describe(&self, decision: Decision<Action, Action>) -> String {
        match decision {
            Decision::Run(..) => {
                let picks = Vec::from_iter((0..32).filter_map(|luck| self.pick(&decision, luck)));
                let Some((route, _)) = picks.first() else {
                    return match decision.routes().find(|route| route.expects_worker()) {
                        Some(route) => format!("wait for {}", route.pattern),
                        None => "no provider is left".to_owned(),
                    };
                };
                let names =
                    Vec::from_iter(BTreeSet::from_iter(picks.iter().map(|(_, name)| &**name)));
                let verb = if route.as_fallback { "fall back to" } else { "run" };
                format!("{verb} {} at {}", route.pattern, names.join(" or "))
            }
            Decision::Vacant(route) => format!("wait for {}", route.pattern),
            Decision::Absent(pattern) => format!("{pattern} is absent"),
            Decision::NotAtMember(pattern) => format!("{pattern} is not at that member"),
            Decision::NoMatch => "no match".to_owned(),
        }
    }

    fn pick<'d>(
        &self,
        decision: &'d Decision<Action, Action>,
        luck: u64,
    ) -> Option<(&'d Route<Action, Action>, String)> {
        let is_routed = self.call.to.is_none() && !self.call.incoming;
        let mut places = Vec::new();
        let mut prospects = Vec::new();
        for (rank, route) in decision.routes().enumerate() {
            let actions = route.offers().chain(route.own.iter().map(|own| &own.action));
            for action in actions.filter(|it| !is_routed || !it.is(Trait::Vacant)) {
                places.push((route, action.at.to_string()));
                let can_wait = is_routed && route.expects_worker();
                prospects.push(Prospect { rank, can_wait, ..self.prospect(action) });
            }
        }
        let is_sharded = self.call.shard.is_some();
        let preferences = Preferences { is_sharded, prefers_zone: !self.ignores_zones, luck };
        select(&prospects, preferences).map(|index| places.swap_remove(index))
    }

    fn prospect(&self, action: &Action) -> Prospect {
        let marks = [
            (Trait::Refusing, Mark::Excluded),
            (Trait::Joining, Mark::Joining),
            (Trait::Broken, Mark::Broken),
        ];
        let backoff = action.is(Trait::InBackoff).then_some(std::time::Duration::from_secs(1));
        Prospect {
            is_local: action.is_here(),
            is_near: action.is(Trait::Near),
            is_drained: self.drains.contains(&action.at.to_string()),
            is_stalled: action.is(Trait::Stalled),
            in_flight: action.load,
            standing: action.standing(),
            backoff: backoff.unwrap_or_default(),
            weight: self.call.shard.as_ref().map_or(0, |key| action.at.weight(key.as_bytes())),
            mark: marks.into_iter().find(|(it, _)| action.is(*it)).map(|(_, mark)| mark),
            ..Prospect::default()
        }
    }
}

#[test]
fn calls_are_routed_as_in_the_table() {
    let rows: Vec<Row> = serde_json::from_str(include_str!("tests.json")).unwrap();
    let wrong = rows.iter().filter(|row| row.outcome() != row.expect);
    let wrong = Vec::from_iter(wrong.map(|row| format!("{}: {}", row.rule, row.outcome())));
    assert!(!rows.is_empty() && wrong.is_empty(), "{wrong:#?}");
}

/// A row in which these members offer the same pattern.
fn offered_by(actions: &[(&str, &[&str])]) -> Row {
    let action =
        |(at, traits): &(&str, &[&str])| json!({"pattern": "cmd:a", "at": at, "is": traits});
    let actions = Vec::from_iter(actions.iter().map(action));
    serde_json::from_value(json!({"actions": actions, "message": "cmd:a"})).unwrap()
}

#[test]
fn shard_goes_to_the_highest_hash_without_a_preference_for_the_caller_or_its_zone() {
    let mut row = offered_by(&[(HERE, &[]), ("a", &["near"]), ("b", &[])]);
    let mut owners = BTreeSet::new();
    for key in (0..20).map(|number| number.to_string()) {
        let names = row.actions.iter().map(|action| action.at.clone());
        let owner = names.max_by_key(|name| name.weight(key.as_bytes())).unwrap();
        row.call.shard = Some(key);
        assert_eq!(row.outcome(), format!("run cmd:a at {owner}"));
        owners.insert(owner);
    }
    assert_eq!(owners.len(), 3);
}

#[test]
fn equal_providers_get_equal_shares() {
    let row = offered_by(&[("a", &[]), ("b", &[]), ("c", &[])]);
    let decision = row.decision();
    let picks = Vec::from_iter((0..3_000).map(|luck| row.pick(&decision, luck).unwrap().1));
    for name in ["a", "b", "c"] {
        let share = picks.iter().filter(|it| *it == name).count();
        assert!((850..1_150).contains(&share), "{name}: {share}");
    }
}

#[test]
fn route_counts_its_providers() {
    let counts = |actions: &[(&str, &[&str])]| {
        let decision = offered_by(actions).decision();
        let route = decision.route().unwrap();
        (route.serving(), route.has_replicas())
    };
    assert_eq!(counts(&[("a", &[])]), (1, false));
    assert_eq!(counts(&[("a", &["vacant"])]), (0, false));
    assert_eq!(counts(&[("a", &[]), (HERE, &[]), ("b", &["vacant"])]), (2, true));
    assert_eq!(counts(&[("a", &[]), ("b", &["vacant"])]), (1, true));
}

#[test]
fn decision_names_its_pattern_unless_nothing_matches() {
    let rows: Vec<Row> = serde_json::from_str(include_str!("tests.json")).unwrap();
    for row in rows.iter().filter(|row| !row.call.all) {
        let decision = row.decision();
        let pattern = decision.pattern().map(Pattern::to_string);
        assert_eq!(pattern.is_none(), row.expect == "no match", "{}", row.rule);
        // A call that moves or runs out of providers still belongs to its first pattern.
        if let Some(pattern) = pattern
            && !["fall back", "no provider"].iter().any(|it| row.expect.starts_with(it))
        {
            assert!(row.expect.split(' ').any(|word| word == pattern), "{}", row.rule);
        }
    }
}
