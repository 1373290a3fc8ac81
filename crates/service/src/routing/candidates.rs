//! What a routing decision is made from. `A` is a handle to a local action, and `O` is an offer.

use std::sync::Arc;

use grapevine_cluster::{Name, PeerAddr};

use crate::actions::Stance;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::precedence;

/// The patterns that accept one message. In both lists, the most specific comes first.
#[derive(Clone)]
pub(crate) struct Candidates<A, O> {
    pub(crate) local: Vec<Local<A>>,
    pub(crate) known: Vec<Match<O>>,
}

/// One of this member's actions.
#[derive(Clone)]
pub(crate) struct Local<A> {
    pub(crate) action: A,
    pub(crate) pattern: Pattern,
    /// The patterns under which other members see it. With pins, they may differ from its own.
    pub(crate) names: Vec<Pattern>,
    /// Whether the pins let others call it with this message.
    pub(crate) is_open: bool,
    /// Whether it has lost its last worker, but is expected to get another.
    pub(crate) is_vacant: bool,
    /// Whether any of its handlers or workers is a fallback.
    pub(crate) is_fallback: bool,
    /// In a call to all, the worker that has it. `None` is the embedding application.
    pub(crate) worker: Option<u64>,
}

/// A pattern that is offered elsewhere or expected.
#[derive(Clone)]
pub(crate) struct Match<O> {
    pub(crate) pattern: Pattern,
    /// `None` if nobody else offers it.
    pub(crate) offers: Option<Arc<Vec<O>>>,
    pub(crate) expected: Expected,
}

/// Why a pattern keeps its place without a provider; see [`crate::routes`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Expected {
    pub(crate) by_cluster: bool,
    /// It is, or was, one of this member's private patterns.
    pub(crate) by_member: bool,
    /// Only this member knows that the cluster should expect it.
    pub(crate) is_unrecorded: bool,
}

/// Another provider's offer of one pattern.
pub(crate) trait Offered: Clone {
    /// `None` for a service outside the cluster.
    fn peer(&self) -> Option<PeerAddr>;
    fn name(&self) -> &Name;
    fn stance(&self) -> Stance;
    /// See [`Local::is_vacant`].
    fn is_vacant(&self) -> bool;
}

/// What limits the choice for one call.
#[derive(Clone, Copy, Default)]
pub(crate) struct Constraints<'a> {
    pub(crate) destination: Destination<'a>,
    /// Only this pattern or a more specific version may answer.
    pub(crate) at_least: Option<&'a Pattern>,
    /// Not even a more specific version of `at_least`, or of the chosen pattern, may answer.
    pub(crate) is_exact: bool,
    /// The call belongs to a more specific pattern, so only a fallback may answer.
    pub(crate) as_fallback: bool,
    /// The caller has a fallback of its own, so a pattern without a handler is absent at once.
    pub(crate) has_fallback: bool,
    /// It is a call to all whose receivers overlap on purpose, as Seneca's observers do, so no
    /// pattern hides another.
    pub(crate) is_for_observers: bool,
    /// The actions whose handlers have led to the call. As a fallback, one of them would make the
    /// same call again.
    pub(crate) made_by: &'a [Pattern],
    /// The patterns whose actions have passed the call on.
    pub(crate) passed: &'a [Pattern],
    /// Like `passed`, but only for this member's actions.
    pub(crate) passed_here: &'a [Pattern],
}

/// Where a call may run.
#[derive(Clone, Copy, Default)]
pub(crate) enum Destination<'a> {
    #[default]
    Anywhere,
    /// Anywhere, as long as every member would choose the same provider.
    Shard,
    /// At one other provider.
    Provider {
        /// `None` for a service outside the cluster.
        peer: Option<PeerAddr>,
        /// The directory may still list the previous member at that address.
        name: Option<&'a Name>,
    },
    /// Here, for a call that this member makes.
    Here,
    /// Here, for a request that has arrived.
    Incoming {
        /// The pattern that the caller has routed by, if any.
        chosen: Option<&'a Pattern>,
    },
}

impl<A, O: Offered> Candidates<A, O> {
    /// Returns the snapshot as it would be if a pattern lost its providers.
    pub(crate) fn without(mut self, gone: &Pattern, message: &impl Compared) -> Self {
        self.local.retain(|own| own.pattern != *gone && own.name_for(message) != Some(gone));
        self.known.retain(|it| it.pattern != *gone || it.expected != Expected::default());
        if let Some(expected) = self.known.iter_mut().find(|it| it.pattern == *gone) {
            expected.offers = None;
        }
        self
    }

    /// Adds a record that a caller knows of, and that a joining member may not have yet.
    pub(crate) fn add_record(&mut self, pattern: Pattern) {
        let place = self.known.binary_search_by(|it| precedence(&it.pattern, &pattern));
        let place = place.unwrap_or_else(|place| {
            self.known
                .insert(place, Match { pattern, offers: None, expected: Expected::default() });
            place
        });
        self.known[place].expected.by_cluster = true;
    }

    /// Whether any member has an action for a pattern, or is about to get another worker for it.
    pub(super) fn has_provider(&self, pattern: &Pattern) -> bool {
        let known = self.known.iter().filter(|it| it.pattern == *pattern);
        known.flat_map(Match::offers).any(|offer| offer.peer().is_some())
            || self.local.iter().any(|own| own.goes_by(pattern))
    }
}

impl<A> Local<A> {
    pub(super) fn goes_by(&self, pattern: &Pattern) -> bool {
        self.pattern == *pattern || self.names.contains(pattern)
    }

    /// Returns the pattern by which other members would send this message to the action.
    pub(super) fn name_for(&self, message: &impl Compared) -> Option<&Pattern> {
        let names = self.names.iter().filter(|it| **it == self.pattern || it.accepts(message));
        names.min_by(|one, other| precedence(one, other))
    }
}

impl Expected {
    /// Whether the pattern keeps its place for the calls that this member makes, of whatever kind.
    pub(crate) fn binds_own_calls(self) -> bool {
        self.by_cluster || self.by_member
    }
}

impl<O> Match<O> {
    pub(crate) fn offers(&self) -> &[O] {
        self.offers.as_deref().map_or(&[], Vec::as_slice)
    }
}

impl Constraints<'_> {
    /// A caller that has chosen a pattern may also have checked it, as a gateway's allow list does.
    /// An unrelated pattern that the caller doesn't know of must not take its place.
    pub(crate) fn may_answer(&self, pattern: &Pattern) -> bool {
        self.at_least.is_none_or(|least| {
            if self.is_exact { pattern == least } else { pattern.is_within(least) }
        })
    }

    /// Whether this member's action with this pattern has had its turn.
    pub(crate) fn skips_here(&self, own: &Pattern) -> bool {
        self.passed.contains(own) || self.passed_here.contains(own)
    }
}
