//! A pattern, and the places where it can run.

use std::sync::Arc;

use crate::actions::Stance;
use crate::pattern::Pattern;
use crate::routing::candidates::{Local, Offered};

/// A pattern and its providers. If it has none, it is absent.
#[derive(Clone)]
pub(crate) struct Route<A, O> {
    pub(crate) pattern: Pattern,
    pub(crate) own: Option<Local<A>>,
    offers: Option<Arc<Vec<O>>>,
    /// Whether the call belongs to a more specific pattern, so that only fallbacks count.
    pub(crate) as_fallback: bool,
}

impl<A, O: Offered> Route<A, O> {
    pub(super) fn new(
        pattern: Pattern,
        own: Option<Local<A>>,
        offers: Option<Arc<Vec<O>>>,
    ) -> Route<A, O> {
        Route { pattern, own, offers, as_fallback: false }
    }

    pub(super) fn absent(pattern: Pattern) -> Route<A, O> {
        Route::new(pattern, None, None)
    }

    pub(super) fn local(own: Local<A>) -> Route<A, O> {
        Route::new(own.pattern.clone(), Some(own), None)
    }

    /// Leaves out the providers that aren't fallbacks.
    pub(super) fn into_fallback(self) -> Route<A, O> {
        Route { own: self.own.filter(|own| own.is_fallback), as_fallback: true, ..self }
    }

    pub(crate) fn offers(&self) -> impl Iterator<Item = &O> {
        let all = self.offers.iter().flat_map(|offers| offers.iter());
        all.filter(|offer| !self.as_fallback || offer.stance() == Stance::Fallback)
    }

    /// Whether it includes one of the actions with these patterns.
    pub(super) fn leads_to(&self, actions: &[Pattern]) -> bool {
        actions.contains(&self.pattern)
            || self.own.as_ref().is_some_and(|own| actions.contains(&own.pattern))
    }

    pub(super) fn is_absent(&self) -> bool {
        self.vacancies().next().is_none()
    }

    pub(super) fn has_handler(&self) -> bool {
        self.vacancies().any(|is_vacant| !is_vacant)
    }

    /// Whether a provider has lost its last worker, but is expected to get another.
    pub(crate) fn expects_worker(&self) -> bool {
        self.vacancies().any(|is_vacant| is_vacant)
    }

    pub(crate) fn has_replicas(&self) -> bool {
        self.vacancies().nth(1).is_some()
    }

    /// The number of providers that have a handler.
    pub(crate) fn serving(&self) -> usize {
        self.vacancies().filter(|is_vacant| !is_vacant).count()
    }

    /// Says for each provider whether it is vacant.
    fn vacancies(&self) -> impl Iterator<Item = bool> {
        self.own.iter().map(|own| own.is_vacant).chain(self.offers().map(O::is_vacant))
    }
}
