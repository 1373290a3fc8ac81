//! Asks the router which of a route's providers gets a call.

use std::sync::Arc;
use std::time::Instant;

use crate::actions::Target;
use crate::call::history::History;
use crate::call::request::Request;
use crate::client::directory::Offer;
use crate::client::provider::Provider;
use crate::outliers::{Health, Record};
use crate::routing::{self, Local, Mark, Preferences, Prospect};
use crate::runtime::Runtime;
use crate::snapshot::Route;
use crate::sync;

/// Where an action runs.
#[derive(Clone, Copy)]
pub(super) enum Place<'a> {
    Local(&'a Local<Target>),
    Remote(&'a Offer),
}

impl<'a> Place<'a> {
    /// Returns all providers of a route, with this member last.
    pub(super) fn all(route: &'a Route) -> impl Iterator<Item = Place<'a>> {
        route.offers().map(Place::Remote).chain(route.own.iter().map(Place::Local))
    }

    /// Returns `None` for this member.
    pub(super) fn provider(self) -> Option<&'a Arc<Provider>> {
        let Place::Remote(offer) = self else { return None };
        Some(&offer.provider)
    }

    pub(super) fn record(self) -> &'a Record {
        match self {
            Place::Local(own) => &own.action.action.record,
            Place::Remote(offer) => &offer.record,
        }
    }

    pub(super) fn is_vacant(self) -> bool {
        match self {
            Place::Local(own) => own.is_vacant,
            Place::Remote(offer) => offer.is_vacant,
        }
    }

    pub(super) fn is_drained(self, runtime: &Runtime) -> bool {
        match self {
            // An action that others can't call is no replica of theirs.
            Place::Local(own) => runtime.drains.is_drained() && !own.names.is_empty(),
            Place::Remote(offer) => offer.provider.is_drained(),
        }
    }
}

impl Request {
    /// Returns the place for the next try, if any is left.
    pub(super) fn place<'r>(&self, route: &'r Route, history: &History) -> Option<Place<'r>> {
        // A call that names its member ignores ejection, and waits there if the pattern is vacant.
        let is_routed = self.metadata.is_routed;
        let places = || Place::all(route).filter(|place| !is_routed || !place.is_vacant());
        let preferences = Preferences {
            is_sharded: self.shard.is_some(),
            prefers_zone: self.runtime.config.prefer_zone,
            can_wait: is_routed && self.can_wait(route, history),
            luck: sync::unpredictable(),
        };
        loop {
            let now = sync::now();
            let prospects =
                Vec::from_iter(places().map(|place| self.prospect(place, route, history, now)));
            let index = routing::select(&prospects, preferences)?;
            let place = places().nth(index)?;
            let is_probe = is_routed && prospects[index].standing.is_probe_due();
            // Another call may have taken the probe meanwhile.
            if !is_probe || self.health(place).admits(now) {
                return Some(place);
            }
        }
    }

    /// Whether a provider that can't take the call now is expected to take it soon.
    pub(super) fn can_wait(&self, route: &Route, history: &History) -> bool {
        (self.metadata.is_routed && route.expects_worker())
            || history.has(&route.pattern, Mark::Awaited)
    }

    /// Sharded calls are judged separately.
    pub(super) fn health<'p>(&self, place: Place<'p>) -> &'p Arc<Health> {
        let record = place.record();
        if self.shard.is_some() { &record.sharded } else { &record.plain }
    }

    fn prospect(
        &self,
        place: Place<'_>,
        route: &Route,
        history: &History,
        now: Instant,
    ) -> Prospect {
        let provider = place.provider();
        let name = || provider.map_or_else(|| self.runtime.node.name(), |it| it.name.clone());
        // This takes a lock, and only matters if there is a joining provider to spare.
        let is_stalled = history.has(&route.pattern, Mark::Joining)
            && provider.is_some_and(|it| it.is_stalled(now));
        Prospect {
            is_local: provider.is_none(),
            is_near: provider.is_some_and(|it| it.is_near),
            is_drained: place.is_drained(&self.runtime),
            is_stalled,
            backoff: provider.map(|it| it.backoff(now)).unwrap_or_default(),
            in_flight: provider.map_or(0, |it| it.in_flight()),
            weight: self.shard.as_ref().map_or(0, |key| name().weight(key)),
            standing: self.health(place).standing(now),
            mark: history.mark(&route.pattern, provider),
        }
    }
}
