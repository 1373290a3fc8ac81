//! Chooses the pattern for a call, among the local and the remote actions together.

use grapevine_cluster::Name;

use crate::actions::{Presence, Stance, Target};
use crate::call::attempt::Attempt;
use crate::client::directory::{Expected, Match, Offer, Offers};
use crate::fields::Fields;
use crate::outliers::Record;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::{Scope, precedence};
use crate::runtime::Runtime;
use crate::seneca::Choice;

/// The most specific pattern for a message, and everyone who offers it. If nobody does, it is
/// absent.
pub(crate) struct Route {
    pub(super) pattern: Pattern,
    pub(super) own: Option<Target>,
    offers: Option<Offers>,
    /// Whether the call belongs to a more specific pattern that has no provider.
    pub(super) as_fallback: bool,
}

/// What limits the choice of a pattern.
pub(crate) struct Search<'a> {
    runtime: &'a Runtime,
    /// The [worker](crate::CallOptions::worker) that makes the call.
    caller: Option<u64>,
    is_sharded: bool,
    at_least: Option<&'a Pattern>,
    is_exact: bool,
    passed: &'a [Pattern],
    passed_here: &'a [Pattern],
    /// A pattern to treat as if it had lost its providers.
    gone: Option<&'a Pattern>,
}

impl Route {
    fn new(pattern: Pattern, own: Option<Target>, offers: Option<Offers>) -> Route {
        Route { pattern, own, offers, as_fallback: false }
    }

    /// Leaves out the providers that aren't fallbacks.
    fn into_fallback(self) -> Route {
        let offers = self.offers().iter().filter(|offer| offer.stance == Stance::Fallback);
        let offers = Some(Vec::from_iter(offers.cloned()).into());
        let own = self.own.as_ref().and_then(Target::as_fallback);
        Route { pattern: self.pattern, own, offers, as_fallback: true }
    }

    pub(super) fn choice(&self, unless_joining: bool) -> Choice<'_> {
        Choice { pattern: &self.pattern, unless_joining, as_fallback: self.as_fallback }
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.own.is_none() && self.offers().is_empty()
    }

    /// Whether a provider has lost its last worker, but is expected to get another.
    pub(super) fn expects_worker(&self) -> bool {
        self.own.as_ref().is_some_and(Target::is_vacant)
            || self.offers().iter().any(|offer| offer.is_vacant)
    }

    pub(super) fn has_replicas(&self) -> bool {
        self.offers().len() + self.own.iter().len() > 1
    }

    /// The number of places that have a handler.
    pub(super) fn serving(&self) -> usize {
        let here = self.own.iter().filter(|own| !own.is_vacant()).count();
        here + self.offers().iter().filter(|offer| !offer.is_vacant).count()
    }

    pub(super) fn offers(&self) -> &[Offer] {
        self.offers.as_deref().map_or(&[], Vec::as_slice)
    }
}

impl<'a> Search<'a> {
    /// Returns the search for a call without options.
    pub(crate) fn new(runtime: &'a Runtime) -> Search<'a> {
        Search {
            runtime,
            caller: None,
            is_sharded: false,
            at_least: None,
            is_exact: false,
            passed: &[],
            passed_here: &[],
            gone: None,
        }
    }

    /// Returns this search as it would be if a pattern lost its providers.
    pub(super) fn without(self, pattern: &'a Pattern) -> Search<'a> {
        Search { gone: Some(pattern), ..self }
    }

    /// Returns `None` if no pattern matches the message.
    pub(crate) fn best_route(&self, fields: &impl Compared) -> Option<Route> {
        self.with_ranking(fields, |ranked| choose(ranked))
    }

    /// Passes the routes that a message can take to `read`, the most specific first.
    pub(super) fn with_ranking<R>(
        &self,
        fields: &impl Compared,
        read: impl FnOnce(&mut dyn Iterator<Item = Route>) -> R,
    ) -> R {
        let Search { passed, passed_here, .. } = self;
        let mut remote = self.runtime.directory.matching(fields);
        let mut here = self.runtime.actions.matching(self.caller, fields);
        if let Some(gone) = self.gone {
            let is_offered_so = |own: &Pattern| self.offered_as(own, fields).as_ref() == Some(gone);
            here.retain(|own| own.pattern != *gone && !is_offered_so(&own.pattern));
            remote.retain(|it| it.pattern != *gone || it.expected != Expected::default());
            if let Some(expected) = remote.iter_mut().find(|it| it.pattern == *gone) {
                expected.offers = None;
            }
        }
        let is_public = |it: &Match| it.offers.is_some() || it.expected.by_cluster;
        // All members must agree on a key's provider, so they can't consider private actions.
        let needs_offer = self.is_sharded
            && remote.iter().any(|it| is_public(it) && !passed.contains(&it.pattern));
        // An expected pattern isn't absent if this member has it.
        let is_here = |it: &Match| here.iter().any(|own| own.pattern == it.pattern);
        remote.retain(|it| it.offers.is_some() || !is_here(it) && (is_public(it) || !needs_offer));
        let mut local = Vec::new();
        for own in here {
            match self.offered_as(&own.pattern, fields) {
                Some(offered) => local.push((offered, own)),
                None if needs_offer => {}
                None => local.push((own.pattern.clone(), own)),
            }
        }
        let patterns = local.iter().map(|(it, _)| it).chain(remote.iter().map(|it| &it.pattern));
        let scope = Scope::new(fields, patterns);
        let is_skipped = |own: &Pattern| passed.contains(own) || passed_here.contains(own);
        let mut local = local
            .into_iter()
            .filter(|(offered, _)| self.may_answer(offered))
            .filter(|(_, own)| scope.includes(&own.pattern) && !is_skipped(&own.pattern))
            .peekable();
        let mut remote = remote
            .into_iter()
            .filter(|it| self.may_answer(&it.pattern))
            .filter(|it| scope.includes(&it.pattern) && !passed.contains(&it.pattern))
            .peekable();
        read(&mut std::iter::from_fn(|| {
            let is_first = |(own, _): &(Pattern, Target)| {
                remote.peek().is_none_or(|it| precedence(own, &it.pattern).is_le())
            };
            Some(match local.next_if(is_first) {
                Some((pattern, own)) => {
                    let offers =
                        remote.next_if(|it| it.pattern == pattern).and_then(|it| it.offers);
                    Route::new(pattern, Some(own), offers)
                }
                None => remote.next().map(|it| Route::new(it.pattern, None, it.offers))?,
            })
        }))
    }

    /// A caller that has chosen a pattern may also have checked it, as a gateway's allow list does.
    /// An unrelated pattern that the caller doesn't know of must not take its place.
    pub(super) fn may_answer(&self, pattern: &Pattern) -> bool {
        self.at_least.is_none_or(|least| {
            if self.is_exact { pattern == least } else { pattern.is_within(least) }
        })
    }

    /// Returns the pattern by which other members would send this message to a local action. With
    /// pins, that may not be the action's own pattern.
    pub(super) fn offered_as(&self, own: &Pattern, fields: &impl Compared) -> Option<Pattern> {
        let offered = self.runtime.offered_as(own).into_iter();
        offered.filter(|it| it == own || it.accepts(fields)).min_by(precedence)
    }
}

impl Attempt {
    /// Returns `None` if no pattern matches the message.
    pub(super) fn route(&self, fields: &Fields<'_>) -> Option<Route> {
        let search = self.search();
        match &self.to {
            Some(name) => self.route_to(name, fields).filter(|it| search.may_answer(&it.pattern)),
            None => search.best_route(fields).map(|route| self.restrict(route)),
        }
    }

    /// Applies the options of a caller that has a router of its own.
    fn restrict(&self, route: Route) -> Route {
        let route = if self.as_fallback { route.into_fallback() } else { route };
        if self.has_fallback && route.serving() == 0 {
            return Route::new(route.pattern, None, None);
        }
        route
    }

    pub(super) fn search(&self) -> Search<'_> {
        Search {
            runtime: &self.runtime,
            caller: self.caller,
            is_sharded: self.shard.is_some(),
            at_least: self.at_least.as_ref(),
            is_exact: self.metadata.is_exact,
            passed: &self.metadata.passed,
            passed_here: &self.metadata.passed_here,
            gone: None,
        }
    }

    /// Returns the patterns that the local search skips because they have passed the call on.
    pub(super) fn skipped_here(&self) -> Vec<Pattern> {
        [self.metadata.passed.as_slice(), self.metadata.passed_here.as_slice()].concat()
    }

    /// Considers only the member with this name. The call has nowhere else to go, so it ignores
    /// ejection, and waits at that member if the pattern is vacant.
    fn route_to(&self, name: &Name, fields: &Fields<'_>) -> Option<Route> {
        let runtime = &self.runtime;
        let peer = match name.as_addr() {
            Some(peer) => peer,
            None => runtime.node.member(name.clone())?.peer,
        };
        if peer == runtime.node.addr() {
            let skipped = self.skipped_here();
            let ranked = runtime.actions.ranked(self.caller, fields, &skipped);
            return Some(match best_here(runtime, ranked, fields, &skipped, |_| true)? {
                Ok(mut own) => {
                    own.presence = Presence::Served;
                    Route::new(own.pattern.clone(), Some(own), None)
                }
                Err(absent) => Route::new(absent, None, None),
            });
        }
        // The directory may still list the previous member at this address.
        let is_named = |offer: &&Offer| {
            let provider = &offer.provider;
            provider.peer == Some(peer) && (name.as_addr().is_some() || provider.name == *name)
        };
        let passed = &self.metadata.passed;
        let matching = runtime.directory.matching(fields).into_iter();
        let (pattern, offer) =
            matching.filter(|it| !passed.contains(&it.pattern)).find_map(|it| {
                let offer = it.offers?.iter().find(is_named)?.clone();
                Some((it.pattern, Offer { record: Record::default(), is_vacant: false, ..offer }))
            })?;
        // The provider checks this too, but it may still be joining.
        if offer.stance == Stance::Ordinary
            && let Some(absent) = hiding(runtime, &pattern, fields, passed, |it| it.by_cluster)
        {
            return Some(Route::new(absent, None, None));
        }
        Some(Route::new(pattern, None, Some(vec![offer].into())))
    }
}

/// Returns the first of these routes, or if that has no handler, the fallback that comes next.
fn choose(mut ranked: impl Iterator<Item = Route>) -> Option<Route> {
    let mut best = ranked.next()?;
    if best.serving() > 0 {
        return Some(best);
    }
    for fallback in ranked.filter(|route| !route.is_absent()).map(Route::into_fallback) {
        if fallback.is_absent() {
            // A call never skips an action.
            break;
        }
        if fallback.serving() > 0 {
            return Some(fallback);
        }
        if best.is_absent() {
            best = fallback;
        }
    }
    Some(best)
}

/// Chooses among this member's `ranked` actions, for a call that can't go elsewhere. The error is a
/// better pattern that it lacks. Only the expected patterns that meet the condition count.
pub(crate) fn best_here(
    runtime: &Runtime,
    ranked: impl Iterator<Item = Target>,
    message: &impl Compared,
    passed: &[Pattern],
    condition: fn(Expected) -> bool,
) -> Option<Result<Target, Pattern>> {
    let mut ranked = ranked.peekable();
    let absent = hiding(runtime, &ranked.peek()?.pattern, message, passed, condition);
    let absent = absent.map(|pattern| Route::new(pattern, None, None));
    let own = ranked.map(|own| Route::new(own.pattern.clone(), Some(own), None));
    let route = choose(absent.into_iter().chain(own))?;
    Some(route.own.ok_or(route.pattern))
}

/// Returns the expected pattern, if any, that should get a message instead of the pattern `own`.
pub(crate) fn hiding(
    runtime: &Runtime,
    own: &Pattern,
    message: &impl Compared,
    passed: &[Pattern],
    condition: fn(Expected) -> bool,
) -> Option<Pattern> {
    let expected = runtime.directory.expected_for(message, condition);
    if expected.is_empty() {
        return None;
    }
    let scope = Scope::new(message, expected.iter().chain([own]));
    let pins = runtime.offered_as(own);
    let better = expected.iter().filter(|it| precedence(it, own).is_lt() && scope.includes(it));
    better.filter(|it| !passed.contains(it)).find(|it| !pins.contains(it)).cloned()
}
