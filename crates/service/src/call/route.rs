//! Chooses the pattern for a call, among the local and the remote actions together.

use std::cmp::Ordering;

use grapevine_cluster::Name;

use crate::actions::{Presence, Target};
use crate::call::attempt::Attempt;
use crate::client::directory::{Offer, Offers};
use crate::fields::Fields;
use crate::outliers::Record;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::{Scope, precedence};
use crate::runtime::Runtime;

/// The most specific pattern for a message, and everyone who offers it. If nobody does, it is
/// absent.
pub(crate) struct Route {
    pub(super) pattern: Pattern,
    pub(super) own: Option<Target>,
    offers: Option<Offers>,
    /// Whether the local action is [`Presence::Withdrawing`].
    is_withdrawing_here: bool,
    /// Whether other patterns may match the message too.
    pub(super) has_alternatives: bool,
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
}

impl Route {
    fn local((pattern, own): (Pattern, Target)) -> Route {
        let is_withdrawing_here = own.presence == Presence::Withdrawing;
        let own = Some(own).filter(|own| !own.is_absent());
        Route { pattern, own, offers: None, is_withdrawing_here, has_alternatives: true }
    }

    fn remote((pattern, offers): (Pattern, Offers)) -> Route {
        let offers = Some(offers);
        Route { pattern, own: None, offers, is_withdrawing_here: false, has_alternatives: true }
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
        }
    }

    /// Returns `None` if no pattern matches the message.
    pub(crate) fn best_route(&self, fields: &impl Compared) -> Option<Route> {
        let Search { passed, passed_here, .. } = self;
        let remote = self.runtime.directory.matching(fields);
        // All members must agree on a key's provider, so they can't consider private actions.
        let needs_offer = self.is_sharded && remote.iter().any(|(it, _)| !passed.contains(it));
        let mut local = Vec::new();
        for own in self.runtime.actions.matching(self.caller, fields) {
            match self.offered_as(&own.pattern, fields) {
                Some(offered) => local.push((offered, own)),
                None if needs_offer => {}
                None => local.push((own.pattern.clone(), own)),
            }
        }
        // A caller with a router of its own has patterns that aren't known here.
        let has_alternatives = local.len() + remote.len() > 1 || self.at_least.is_some();
        let patterns = local.iter().map(|(it, _)| it).chain(remote.iter().map(|(it, _)| it));
        let scope = Scope::new(fields, patterns);
        let is_skipped = |own| passed.contains(own) || passed_here.contains(own);
        let local = local
            .iter()
            .filter(|(offered, _)| self.may_answer(offered))
            .find(|(_, own)| scope.includes(&own.pattern) && !is_skipped(&own.pattern));
        let remote = remote
            .into_iter()
            .filter(|(it, _)| self.may_answer(it))
            .find(|(it, _)| scope.includes(it) && !passed.contains(it));
        let route = match (local.cloned().map(Route::local), remote.map(Route::remote)) {
            (Some(local), Some(remote)) => match precedence(&local.pattern, &remote.pattern) {
                Ordering::Less => local,
                Ordering::Equal => Route { offers: remote.offers, ..local },
                Ordering::Greater => remote,
            },
            (local, remote) => local.or(remote)?,
        };
        Some(Route { has_alternatives, ..route })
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
            None => search.best_route(fields),
        }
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
        }
    }

    /// Returns the patterns that the local search skips because they have passed the call on.
    pub(super) fn skipped_here(&self) -> Vec<Pattern> {
        [self.metadata.passed.as_slice(), self.metadata.passed_here.as_slice()].concat()
    }

    /// Whether an absent route is about to be retired, unless its last provider stops.
    pub(super) fn is_withdrawing(&self, route: &Route) -> bool {
        route.is_withdrawing_here || self.runtime.directory.is_withdrawing(&route.pattern)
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
            let mut own =
                runtime.actions.ranked(self.caller, fields, &self.skipped_here()).next()?;
            if own.is_vacant() {
                own.presence = Presence::Served;
            }
            return Some(Route::local((own.pattern.clone(), own)));
        }
        // The directory may still list the previous member at this address.
        let is_named = |offer: &&Offer| {
            let provider = &offer.provider;
            provider.peer == Some(peer) && (name.as_addr().is_some() || provider.name == *name)
        };
        let matching = runtime.directory.matching(fields).into_iter();
        matching.filter(|(it, _)| !self.metadata.passed.contains(it)).find_map(
            |(pattern, offers)| {
                if offers.is_empty() && runtime.directory.is_absent_from(&pattern, name) {
                    return Some(Route::remote((pattern, offers)));
                }
                let provider = offers.iter().find(is_named)?.provider.clone();
                let offer = Offer { provider, record: Record::default(), is_vacant: false };
                Some(Route::remote((pattern, vec![offer].into())))
            },
        )
    }
}
