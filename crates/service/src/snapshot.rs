//! Takes the snapshots that calls are routed by.

use crate::actions::Target;
use crate::client::directory::Offer;
use crate::error::{Miss, Reason};
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::routing::{self, Local};
use crate::runtime::Runtime;

pub(crate) type Candidates = routing::Candidates<Target, Offer>;
pub(crate) type Decision = routing::Decision<Target, Offer>;
pub(crate) type Route = routing::Route<Target, Offer>;

impl Runtime {
    /// Returns the patterns that accept a message. `caller` is the worker that makes the call.
    pub(crate) fn candidates(&self, caller: Option<u64>, message: &impl Compared) -> Candidates {
        let known = self.directory.matching(message);
        self.with_local(known, self.actions.matching(caller, message), message)
    }

    /// Like [`Runtime::candidates`], but lists a local action once for each of its workers.
    pub(crate) fn candidates_for_all(&self, message: &impl Compared) -> Candidates {
        let known = self.directory.matching(message);
        let targets = self.actions.matching(None, message).into_iter();
        self.with_local(known, targets.flat_map(Target::by_worker), message)
    }

    /// Returns what to tell a caller if a decision is against its call, and names a pattern.
    pub(crate) fn miss(&self, decision: &Decision) -> Option<Miss> {
        match decision {
            Decision::Absent(pattern) => Some(self.absence(pattern.clone())),
            Decision::NotAtMember(pattern) => Some(Miss::new(pattern.clone(), Reason::NotAtMember)),
            _ => None,
        }
    }

    pub(crate) fn absence(&self, pattern: Pattern) -> Miss {
        let last_provider = self.routes.last_provider(&pattern);
        Miss::new(pattern, Reason::Absent { last_provider })
    }

    fn with_local(
        &self,
        known: Vec<routing::Match<Offer>>,
        targets: impl IntoIterator<Item = Target>,
        message: &impl Compared,
    ) -> Candidates {
        let local = targets.into_iter().map(|target| Local {
            pattern: target.pattern.clone(),
            names: self.offered_as(&target.pattern),
            is_open: self.is_open_to_others(&target.pattern, message),
            is_vacant: target.is_vacant(),
            is_fallback: target.is_fallback(),
            worker: target.worker(),
            action: target,
        });
        Candidates { local: local.collect(), known }
    }
}

impl Route {
    /// Returns the local action, restricted to the workers that may take the call.
    pub(crate) fn target(&self) -> Option<Target> {
        let target = self.own.as_ref()?.action.clone();
        Some(if self.as_fallback { target.into_fallback() } else { target })
    }
}
