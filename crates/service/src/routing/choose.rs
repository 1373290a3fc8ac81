//! Chooses the pattern for a call.

use std::collections::BTreeMap;

use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::routing::candidates::{Candidates, Constraints, Destination, Local, Offered};
use crate::routing::ranking::{behind_protection, rank, reachable};
use crate::routing::route::Route;

/// What happens to a call.
pub(crate) enum Decision<A, O> {
    /// It goes to a provider of this route or, if none of them takes it, of the fallbacks that follow.
    Run(Route<A, O>, Vec<Route<A, O>>),
    /// It waits for this route's next worker.
    Vacant(Route<A, O>),
    /// It fails, because its pattern has no provider.
    Absent(Pattern),
    /// It fails, because its pattern only has providers that the call can't go to.
    NotAtMember(Pattern),
    NoMatch,
}

impl<A, O> Decision<A, O> {
    pub(crate) fn route(&self) -> Option<&Route<A, O>> {
        match self {
            Decision::Run(route, _) | Decision::Vacant(route) => Some(route),
            Decision::Absent(_) | Decision::NotAtMember(_) | Decision::NoMatch => None,
        }
    }

    /// Returns the routes that the call may take, in order.
    pub(crate) fn routes(&self) -> impl Iterator<Item = &Route<A, O>> + Clone {
        let fallbacks = if let Decision::Run(_, fallbacks) = self { &fallbacks[..] } else { &[] };
        self.route().into_iter().chain(fallbacks)
    }

    pub(crate) fn pattern(&self) -> Option<&Pattern> {
        match self {
            Decision::Absent(pattern) | Decision::NotAtMember(pattern) => Some(pattern),
            _ => self.route().map(|route| &route.pattern),
        }
    }
}

impl<A, O: Offered> Candidates<A, O> {
    /// Returns the decision for a call whose only destination lacks its pattern.
    pub(crate) fn lack(&self, pattern: Pattern) -> Decision<A, O> {
        if self.has_provider(&pattern) {
            Decision::NotAtMember(pattern)
        } else {
            Decision::Absent(pattern)
        }
    }
}

pub(crate) fn choose<A: Clone, O: Offered>(
    candidates: &Candidates<A, O>,
    message: &impl Compared,
    constraints: &Constraints<'_>,
) -> Decision<A, O> {
    decide(rank(candidates, message, constraints), candidates, constraints)
}

/// Decides a call to all for whatever serves each local worker's best pattern, as if the call had
/// named that worker.
pub(crate) fn choose_for_workers<'c, A: Clone, O: Offered>(
    candidates: &'c Candidates<A, O>,
    message: &impl Compared,
    constraints: &Constraints<'_>,
) -> Vec<(&'c Local<A>, Decision<A, O>)> {
    // A caller with its own router only knows of the actions that are on offer.
    let is_known = |own: &Local<A>| {
        constraints.may_answer(&own.pattern)
            || own.name_for(message).is_some_and(|name| !constraints.passed.contains(name))
    };
    let decision = |own: &Local<A>| {
        let route = Route::local(own.clone());
        if constraints.is_for_observers {
            return Decision::Run(route, Vec::new());
        }
        decide(
            behind_protection(vec![route], candidates, message, constraints),
            candidates,
            constraints,
        )
    };
    let mut best_by_worker = BTreeMap::new();
    reachable(&candidates.local, message, constraints)
        .filter(|own| !own.is_vacant && is_known(own))
        .filter(|own| *best_by_worker.entry(own.worker).or_insert(&own.pattern) == &own.pattern)
        .map(|own| (own, decision(own)))
        .collect()
}

/// Applies the rules for absent patterns and fallbacks to a ranking.
fn decide<A, O: Offered>(
    ranked: Vec<Route<A, O>>,
    candidates: &Candidates<A, O>,
    constraints: &Constraints<'_>,
) -> Decision<A, O> {
    let chosen = match constraints.destination {
        Destination::Incoming { chosen } => chosen,
        _ => None,
    };
    let mut ranked = ranked.into_iter();
    let Some(best) = ranked.next() else {
        let is_missing = |it: &&Pattern| !candidates.local.iter().any(|own| own.goes_by(it));
        return chosen.filter(is_missing).cloned().map_or(Decision::NoMatch, Decision::NotAtMember);
    };
    let is_routed = matches!(constraints.destination, Destination::Anywhere | Destination::Shard);
    let made_by = if is_routed { constraints.made_by } else { &[] };
    let (mut route, mut fallbacks) = with_fallbacks(best, ranked, made_by);
    if !constraints.may_answer(&route.pattern) {
        return Decision::NoMatch;
    }
    if constraints.as_fallback {
        route = route.into_fallback();
    }
    if !is_routed {
        fallbacks.clear();
    }
    if route.is_absent() {
        return if is_routed {
            Decision::Absent(route.pattern)
        } else {
            candidates.lack(route.pattern)
        };
    }
    // A call that has nowhere else to go waits for a worker at its provider.
    if route.has_handler() || !is_routed {
        Decision::Run(route, fallbacks)
    } else if constraints.has_fallback {
        Decision::Absent(route.pattern)
    } else {
        Decision::Vacant(route)
    }
}

/// Returns the route that a call tries or waits for first, and the fallbacks that it may move to.
/// `first` is its best route, and `ranked` are the rest.
fn with_fallbacks<A, O: Offered>(
    mut first: Route<A, O>,
    ranked: impl Iterator<Item = Route<A, O>>,
    made_by: &[Pattern],
) -> (Route<A, O>, Vec<Route<A, O>>) {
    let mut others = Vec::new();
    // A call never skips an action, so it gets no further than the first one that can't stand in.
    let fallbacks = ranked
        .filter(|route| !route.is_absent())
        .take_while(|route| !route.leads_to(made_by))
        .map(Route::into_fallback)
        .take_while(|route| !route.is_absent());
    for fallback in fallbacks {
        if first.has_handler() {
            others.extend(Some(fallback).filter(Route::has_handler));
        } else if fallback.has_handler() || first.is_absent() {
            first = fallback;
        }
    }
    (first, others)
}
