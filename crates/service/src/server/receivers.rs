//! Asks the router which local actions get an incoming request.

use std::sync::Arc;

use crate::actions::{Action, Target};
use crate::error::ActError;
use crate::fields::Fields;
use crate::pattern::Pattern;
use crate::routing::{self, Constraints, Destination};
use crate::runtime::Runtime;
use crate::snapshot::{Decision, Route};

pub(super) struct Receivers {
    /// The action with the most specific pattern, whose threads serve the request.
    pub(super) action: Arc<Action>,
    pub(super) targets: Vec<Target>,
    /// In a call to all, the answers of the workers that must not run it.
    pub(super) refusals: Vec<ActError>,
}

impl Receivers {
    pub(super) fn one(
        runtime: &Runtime,
        message: &Fields<'_>,
        constraints: &Constraints<'_>,
    ) -> Result<Receivers, ActError> {
        let decision = routing::choose(&runtime.candidates(None, message), message, constraints);
        if let Some(target) = decision.route().and_then(Route::target) {
            let action = target.action.clone();
            return Ok(Receivers { action, targets: vec![target], refusals: Vec::new() });
        }
        let is_routed =
            matches!(constraints.destination, Destination::Incoming { chosen: Some(_) });
        if is_routed && matches!(decision, Decision::NotAtMember(_)) {
            // The caller looks for another provider.
            return Err(ActError::vacant());
        }
        let miss = runtime.miss(&decision).map(Box::new);
        Err(ActError::NotFound { message: message.shown(), miss })
    }

    /// `protected` are the recorded patterns that the caller knows of.
    pub(super) fn all(
        runtime: &Runtime,
        message: &Fields<'_>,
        constraints: &Constraints<'_>,
        protected: Vec<Pattern>,
    ) -> Result<Receivers, ActError> {
        let mut candidates = runtime.candidates_for_all(message);
        for pattern in protected.into_iter().filter(|it| it.accepts(message)) {
            candidates.add_record(pattern);
        }
        let workers = routing::choose_for_workers(&candidates, message, constraints);
        let (best, _) = workers.first().ok_or_else(|| ActError::not_found(message.shown()))?;
        let action = best.action.action.clone();
        let mut receivers = Receivers { action, targets: Vec::new(), refusals: Vec::new() };
        for (own, decision) in workers {
            match runtime.miss(&decision) {
                Some(miss) => receivers.refusals.push(miss.into_error(message.shown())),
                None => receivers.targets.push(own.action.clone()),
            }
        }
        Ok(receivers)
    }
}
