//! What a caller has asked for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::Name;

use crate::context::{Context, Metadata};
use crate::error::ActError;
use crate::fields::{Fields, Index};
use crate::pattern::Pattern;
use crate::routing::{self, Constraints, Destination};
use crate::runtime::Runtime;
use crate::seneca::Mode;
use crate::snapshot::Decision;
use crate::work::{Permit, Phase};

/// A call that has been admitted.
pub(crate) struct Request {
    pub(super) runtime: Arc<Runtime>,
    pub(super) permit: Arc<Permit>,
    /// The message: a JSON object without directives.
    pub(super) message: Arc<str>,
    pub(super) index: Index,
    pub(super) metadata: Metadata,
    /// The context of the handler that makes the call, if any.
    pub(super) context: Option<Context>,
    /// The [worker](crate::CallOptions::worker) that makes the call.
    pub(super) caller: Option<u64>,
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
    pub(super) mode: Mode,
    pub(super) idempotent: bool,
    pub(super) shard: Option<Vec<u8>>,
    /// The only node that may run the action.
    pub(super) to: Option<Name>,
    /// See [`Constraints::at_least`].
    pub(super) at_least: Option<Pattern>,
    /// See [`Constraints::as_fallback`].
    pub(super) as_fallback: bool,
    /// See [`Constraints::has_fallback`].
    pub(super) has_fallback: bool,
    /// See [`Constraints::made_by`].
    pub(super) made_by: Vec<Pattern>,
    /// The result if no node has the action, as JSON.
    pub(super) default: Option<String>,
}

impl Request {
    pub(super) fn fields(&self) -> Fields<'_> {
        let fields = Fields::indexed(&self.message, &self.index);
        fields.with_pattern_keys(self.metadata.pattern_keys.clone())
    }

    /// Chooses the pattern among the actions that are known now.
    pub(super) fn choose(&self) -> Decision {
        let mut constraints = self.constraints();
        if let Some(name) = &self.to {
            let Some(destination) = self.destination_of(name) else { return Decision::NoMatch };
            constraints.destination = destination;
        }
        let fields = self.fields();
        routing::choose(&self.runtime.candidates(self.caller, &fields), &fields, &constraints)
    }

    /// Returns the constraints other than `to`.
    pub(super) fn constraints(&self) -> Constraints<'_> {
        let is_sharded = self.shard.is_some();
        Constraints {
            destination: if is_sharded { Destination::Shard } else { Destination::Anywhere },
            at_least: self.at_least.as_ref(),
            is_exact: self.metadata.is_exact,
            as_fallback: self.as_fallback && self.metadata.is_routed,
            has_fallback: self.has_fallback,
            is_for_observers: self.mode.is_for_all() && self.at_least.is_some(),
            made_by: &self.made_by,
            passed: &self.metadata.passed,
            passed_here: &self.metadata.passed_here,
        }
    }

    /// Returns `None` if no member has this name.
    fn destination_of<'a>(&self, name: &'a Name) -> Option<Destination<'a>> {
        let node = &self.runtime.node;
        let (peer, name) = match name.as_addr() {
            Some(peer) => (peer, None),
            None => (node.member(name.clone())?.peer, Some(name)),
        };
        if peer == node.addr() {
            return Some(Destination::Here);
        }
        Some(Destination::Provider { peer: Some(peer), name })
    }

    /// Waits for a result. If the caller is a handler, another handler can run while it waits.
    pub(super) fn wait<R>(&self, wait: impl FnOnce() -> R) -> R {
        match &self.context {
            Some(context) => context.wait(wait),
            None => wait(),
        }
    }

    /// Returns the error for a decision whose pattern has no provider for this call.
    pub(super) fn miss(&self, decision: &Decision) -> Option<ActError> {
        Some(self.runtime.miss(decision)?.into_error(self.fields().shown()))
    }

    /// Returns the error for a call that matches nothing. It names the pattern that would have
    /// taken the call, if this member has seen it go.
    pub(super) fn not_found(&self) -> ActError {
        let fields = self.fields();
        let constraints = self.constraints();
        let is_wanted = |it: &Pattern| constraints.may_answer(it) && !constraints.skips_here(it);
        let departed = self.runtime.routes.departed(&fields, is_wanted);
        let miss = departed.map(|pattern| Box::new(self.runtime.absence(pattern).unrecorded()));
        ActError::NotFound { message: fields.shown(), miss }
    }

    pub(super) fn timed_out(&self) -> ActError {
        ActError::TimedOut { after: self.timeout }
    }

    /// Replaces an error that this service's stop has caused.
    pub(super) fn unless_stopped(&self, error: ActError) -> ActError {
        let is_due_to_stop = match &error {
            // A bystander's next agent may have the action.
            ActError::NotFound { .. } => self.runtime.is_closed() || self.permit.is_bystander(),
            ActError::Unreachable { .. } | ActError::Overloaded { .. } => self.runtime.is_closed(),
            error => error.is_withdrawn() && self.runtime.work.phase() > Phase::Running,
        };
        if is_due_to_stop { ActError::Stopped } else { error }
    }
}
