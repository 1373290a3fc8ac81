//! Lists the routes that a call can take, the most specific first. A protected pattern that the
//! call's destination lacks is listed without providers.

use std::sync::Arc;

use grapevine_cluster::{Name, PeerAddr};

use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::{Scope, precedence};
use crate::routing::candidates::{Candidates, Constraints, Destination, Local, Match, Offered};
use crate::routing::route::Route;

pub(crate) fn rank<A: Clone, O: Offered>(
    candidates: &Candidates<A, O>,
    message: &impl Compared,
    constraints: &Constraints<'_>,
) -> Vec<Route<A, O>> {
    let routes = match constraints.destination {
        Destination::Anywhere | Destination::Shard => {
            return in_cluster(candidates, message, constraints);
        }
        Destination::Provider { peer, name } => {
            Vec::from_iter(at_provider(candidates, peer, name, constraints))
        }
        Destination::Incoming { chosen: Some(chosen) } => {
            let mut local = candidates.local.iter();
            let own = local.find(|own| is_as_chosen(own, chosen, constraints));
            Vec::from_iter(own.cloned().map(Route::local))
        }
        Destination::Here | Destination::Incoming { chosen: None } => {
            reachable(&candidates.local, message, constraints).cloned().map(Route::local).collect()
        }
    };
    behind_protection(routes, candidates, message, constraints)
}

/// Returns the local actions that may get a call which can't go elsewhere.
pub(super) fn reachable<'c, A>(
    local: &'c [Local<A>],
    message: &impl Compared,
    constraints: &Constraints<'_>,
) -> impl Iterator<Item = &'c Local<A>> {
    let scope = Scope::new(message, local.iter().map(|own| &own.pattern));
    let is_incoming = matches!(constraints.destination, Destination::Incoming { .. });
    local
        .iter()
        .filter(move |own| scope.includes(&own.pattern) && !constraints.skips_here(&own.pattern))
        .filter(move |own| own.is_open || !is_incoming)
}

/// Puts the protected pattern, if any, that outranks one provider's `routes` in front of them.
pub(super) fn behind_protection<A, O: Offered>(
    mut routes: Vec<Route<A, O>>,
    candidates: &Candidates<A, O>,
    message: &impl Compared,
    constraints: &Constraints<'_>,
) -> Vec<Route<A, O>> {
    let Some(best) = routes.first() else { return routes };
    let is_protected = |it: &&Match<O>| match constraints.destination {
        // The caller has seen to the others.
        Destination::Incoming { chosen: Some(_) } => {
            it.expected.is_unrecorded && !candidates.has_provider(&it.pattern)
        }
        Destination::Incoming { chosen: None } => it.expected.by_cluster,
        _ => it.expected.binds_own_calls(),
    };
    let protected = candidates.known.iter().filter(is_protected).map(|it| &it.pattern);
    let scope = Scope::new(message, protected.clone().chain([&best.pattern]));
    // A pin stands for the action behind it, but only against its own pattern and wider ones.
    let is_met_by_pin = |record: &Pattern| {
        let mut pins = best.own.iter().flat_map(|own| &own.names);
        pins.any(|it| it.accepts(message) && it.is_within(record) && precedence(it, record).is_le())
    };
    let hiding = protected
        .filter(|it| precedence(it, &best.pattern).is_lt() && scope.includes(it))
        .find(|it| !constraints.skips_here(it) && !is_met_by_pin(it));
    if let Some(pattern) = hiding {
        routes.insert(0, Route::absent(pattern.clone()));
    }
    routes
}

/// Merges the local actions with the offered and the expected patterns.
fn in_cluster<A: Clone, O: Offered>(
    Candidates { local, known }: &Candidates<A, O>,
    message: &impl Compared,
    constraints: &Constraints<'_>,
) -> Vec<Route<A, O>> {
    let passed = constraints.passed;
    let is_public = |it: &Match<O>| it.offers.is_some() || it.expected.by_cluster;
    // All members must agree on a key's provider, so they can't consider private actions.
    let needs_offer = matches!(constraints.destination, Destination::Shard)
        && known.iter().any(|it| is_public(it) && !passed.contains(&it.pattern));
    // An expected pattern isn't absent if this member has it.
    let is_here = |it: &Match<O>| local.iter().any(|own| own.pattern == it.pattern);
    let remote = known.iter().filter(|it| it.offers.is_some() || !is_here(it));
    // It keeps its place for a shard too, which then has no other provider to agree on.
    let is_only_expected =
        |own: &Local<A>| known.iter().any(|it| it.pattern == own.pattern && it.offers.is_none());
    let named = local.iter().filter_map(|own| match own.name_for(message) {
        Some(name) => Some((name, own)),
        None if needs_offer && !is_only_expected(own) => None,
        None => Some((&own.pattern, own)),
    });
    let names = named.clone().map(|(name, _)| name);
    let scope = Scope::new(message, names.chain(remote.clone().map(|it| &it.pattern)));
    let named = named
        // The data can't lift an action by selecting an unrelated pin.
        .map(|(name, own)| (if scope.includes(name) { name } else { &own.pattern }, own))
        .filter(|(name, _)| constraints.may_answer(name))
        .filter(|(_, own)| scope.includes(&own.pattern) && !constraints.skips_here(&own.pattern));
    let mut remote = remote
        .filter(|it| constraints.may_answer(&it.pattern))
        .filter(|it| scope.includes(&it.pattern) && !passed.contains(&it.pattern))
        .peekable();
    let elsewhere = |it: &Match<O>| Route::new(it.pattern.clone(), None, it.offers.clone());
    let mut routes = Vec::new();
    for (name, own) in named {
        while let Some(better) = remote.next_if(|it| precedence(&it.pattern, name).is_lt()) {
            routes.push(elsewhere(better));
        }
        let offers = remote.next_if(|it| it.pattern == *name).and_then(|it| it.offers.clone());
        routes.push(Route::new(name.clone(), Some(own.clone()), offers));
    }
    routes.extend(remote.map(elsewhere));
    routes
}

/// Returns the best offer of one provider, which makes the final choice among its actions.
fn at_provider<A, O: Offered>(
    candidates: &Candidates<A, O>,
    peer: Option<PeerAddr>,
    name: Option<&Name>,
    constraints: &Constraints<'_>,
) -> Option<Route<A, O>> {
    let is_named = |offer: &&O| offer.peer() == peer && name.is_none_or(|it| it == offer.name());
    let mut known = candidates.known.iter().filter(|it| !constraints.passed.contains(&it.pattern));
    known.find_map(|it| {
        let offer = it.offers().iter().find(is_named)?.clone();
        Some(Route::new(it.pattern.clone(), None, Some(Arc::new(vec![offer]))))
    })
}

/// Whether an action is the one that a caller has chosen, or a more specific version that the caller
/// hasn't heard of yet. A less specific one won't do, because another member may have the chosen one.
fn is_as_chosen<A>(own: &Local<A>, chosen: &Pattern, constraints: &Constraints<'_>) -> bool {
    let is_more_specific =
        || own.pattern.is_within(chosen) && precedence(&own.pattern, chosen).is_lt();
    let fits = own.goes_by(chosen) || (!constraints.is_exact && is_more_specific());
    fits && own.is_open && !constraints.skips_here(&own.pattern)
}
