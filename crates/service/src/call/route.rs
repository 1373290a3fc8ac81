//! Chooses the pattern for a call, among the local and the remote actions together.

use std::cmp::Ordering;

use grapevine_cluster::Name;

use crate::actions::Target;
use crate::call::attempt::Attempt;
use crate::client::directory::{Offer, Offers};
use crate::outliers::Record;
use crate::pattern::Pattern;
use crate::pattern::matcher::{Scope, precedence};
use crate::seneca::json::Fields;

/// The most specific pattern for a message, and everyone who offers it.
pub(super) struct Route {
    pub(super) pattern: Pattern,
    pub(super) own: Option<Target>,
    offers: Option<Offers>,
}

impl Route {
    fn local((pattern, own): (Pattern, Target)) -> Route {
        Route { pattern, own: Some(own), offers: None }
    }

    fn remote((pattern, offers): (Pattern, Offers)) -> Route {
        Route { pattern, own: None, offers: Some(offers) }
    }

    /// Whether a provider has lost its last worker, but is expected to get another.
    pub(super) fn expects_worker(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.is_vacant)
            || self.offers().iter().any(|offer| offer.is_vacant)
    }

    pub(super) fn has_replicas(&self) -> bool {
        self.offers().len() + self.own.iter().len() > 1
    }

    /// The number of places that have a handler.
    pub(super) fn serving(&self) -> usize {
        let here = self.own.iter().filter(|own| !own.is_vacant).count();
        here + self.offers().iter().filter(|offer| !offer.is_vacant).count()
    }

    pub(super) fn offers(&self) -> &[Offer] {
        self.offers.as_deref().map_or(&[], Vec::as_slice)
    }
}

impl Attempt {
    /// Returns `None` if nobody has an action for the message.
    pub(super) fn route(&self, fields: &Fields<'_>) -> Option<Route> {
        match &self.to {
            Some(name) => self.route_to(name, fields).filter(|it| self.may_answer(&it.pattern)),
            None => self.best_route(fields),
        }
    }

    /// A caller that has chosen a pattern may also have checked it, as a gateway's allow list does.
    /// An unrelated pattern that the caller doesn't know of must not take its place.
    pub(super) fn may_answer(&self, pattern: &Pattern) -> bool {
        self.at_least.as_ref().is_none_or(|least| pattern.is_within(least))
    }

    /// Returns the patterns that the local search skips because they have passed the call on.
    pub(super) fn skipped_here(&self) -> Vec<Pattern> {
        [self.metadata.passed.as_slice(), self.metadata.passed_here.as_slice()].concat()
    }

    fn best_route(&self, fields: &Fields<'_>) -> Option<Route> {
        let passed = &self.metadata.passed;
        let remote = self.runtime.directory.matching(fields);
        // All members must agree on a key's provider, so they can't consider private actions.
        let needs_offer = self.shard.is_some() && remote.iter().any(|(it, _)| !passed.contains(it));
        let mut local = Vec::new();
        for own in self.runtime.actions.matching(self.caller, fields) {
            match self.offered_as(&own.pattern, fields) {
                Some(offered) => local.push((offered, own)),
                None if needs_offer => {}
                None => local.push((own.pattern.clone(), own)),
            }
        }
        let patterns = local.iter().map(|(it, _)| it).chain(remote.iter().map(|(it, _)| it));
        let scope = Scope::new(fields, patterns);
        let skipped_here = self.skipped_here();
        let local = local
            .into_iter()
            .filter(|(offered, _)| self.may_answer(offered))
            .find(|(_, own)| scope.includes(&own.pattern) && !skipped_here.contains(&own.pattern));
        let remote = remote
            .into_iter()
            .filter(|(it, _)| self.may_answer(it))
            .find(|(it, _)| scope.includes(it) && !passed.contains(it));
        match (local.map(Route::local), remote.map(Route::remote)) {
            (Some(local), Some(remote)) => {
                Some(match precedence(&local.pattern, &remote.pattern) {
                    Ordering::Less => local,
                    Ordering::Equal => Route { own: local.own, ..remote },
                    Ordering::Greater => remote,
                })
            }
            (local, remote) => local.or(remote),
        }
    }

    /// Returns the pattern by which other members would send this message to a local action. With
    /// pins, that may not be the action's own pattern.
    pub(super) fn offered_as(&self, own: &Pattern, fields: &Fields<'_>) -> Option<Pattern> {
        let offered = self.runtime.offered_as(own).into_iter();
        offered.filter(|it| it == own || it.accepts(fields)).min_by(precedence)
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
            own.is_vacant = false;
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
                let provider = offers.iter().find(is_named)?.provider.clone();
                let offer = Offer { provider, record: Record::default(), is_vacant: false };
                Some(Route::remote((pattern, vec![offer].into())))
            },
        )
    }
}
