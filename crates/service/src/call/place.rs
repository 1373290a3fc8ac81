//! Asks the router which provider gets a call.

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
use crate::snapshot::{Decision, Route};
use crate::sync;

/// Where an action runs.
#[derive(Clone, Copy)]
pub(super) enum Place<'a> {
    Local(&'a Local<Target>),
    Remote(&'a Offer),
}

/// The place that gets a try.
pub(super) struct Selected<'a> {
    pub(super) route: &'a Route,
    pub(super) place: Place<'a>,
    pub(super) prospect: Prospect,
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
    pub(super) fn take_place<'d>(
        &self,
        decision: &'d Decision,
        history: &History,
    ) -> Option<Selected<'d>> {
        loop {
            let selected = self.select(decision, history)?;
            let is_probe = self.metadata.is_routed && selected.prospect.standing.is_probe_due();
            // Another call may have taken the probe meanwhile.
            if !is_probe || self.health(selected.place).admits(sync::now()) {
                return Some(selected);
            }
        }
    }

    /// Like [`Request::take_place`], but without any effect.
    pub(super) fn select<'d>(
        &self,
        decision: &'d Decision,
        history: &History,
    ) -> Option<Selected<'d>> {
        let routes = decision.routes().take(if history.allows_move() { usize::MAX } else { 1 });
        // A call that names its member waits there if the pattern is vacant.
        let has_handler = |place: &Place<'_>| !self.metadata.is_routed || !place.is_vacant();
        let now = sync::now();
        let mut prospects = Vec::new();
        for (rank, route) in routes.clone().enumerate() {
            let can_wait = self.metadata.is_routed && self.can_wait(route, history);
            let prospect =
                |place| Prospect { rank, can_wait, ..self.prospect(place, route, history, now) };
            prospects.extend(Place::all(route).filter(has_handler).map(prospect));
        }
        let preferences = Preferences {
            is_sharded: self.shard.is_some(),
            prefers_zone: self.runtime.config.prefer_zone,
            luck: sync::unpredictable(),
        };
        let index = routing::select(&prospects, preferences)?;
        let places = |route| Place::all(route).filter(has_handler).map(move |place| (route, place));
        let (route, place) = routes.flat_map(places).nth(index)?;
        Some(Selected { route, place, prospect: prospects[index] })
    }

    /// Whether a route has a provider that should take calls, as far as this call has found out.
    pub(super) fn is_in_service(&self, route: &Route, history: &History) -> bool {
        Place::all(route).any(|place| {
            let has_left = history.has_left(&route.pattern, place.provider());
            !place.is_vacant() && !place.is_drained(&self.runtime) && !has_left
        })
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
            ..Prospect::default()
        }
    }
}
