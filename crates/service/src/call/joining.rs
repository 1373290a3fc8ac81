//! Holds a call back until the node has joined. With only some of the members known, it would fail
//! for lack of an action, miss handlers, or go to the wrong shard.

use std::time::Duration;

use grapevine::Error;

use crate::call::attempt::Attempt;
use crate::error::ActError;
use crate::seneca::Mode;
use crate::seneca::json::Fields;
use crate::sync;
use crate::work::Phase;

/// The most of its timeout that a call spends waiting for the join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

impl Attempt {
    /// Waits for the join, or until the call no longer needs it.
    pub(super) fn wait_for_join(&self, fields: &Fields<'_>) -> Result<(), ActError> {
        let obstacle = || match self.runtime.wait_joined(Duration::ZERO) {
            Err(error @ Error::NotJoined(_)) if self.needs_cluster(fields) => Some(error),
            _ => None,
        };
        if obstacle().is_none() {
            return Ok(());
        }
        let timeout = self.deadline.saturating_duration_since(sync::now()).min(JOIN_TIMEOUT);
        // The directory wakes this when an action is offered or the service is stopping.
        let is_stopping = || self.runtime.work.phase() >= Phase::Finishing;
        let is_over = || is_stopping() || obstacle().is_none();
        self.wait(|| self.runtime.node.wait_until(timeout, |_| is_over()));
        match obstacle() {
            None => Ok(()),
            Some(_) if is_stopping() => Err(ActError::Stopped),
            Some(error) => Err(ActError::NotJoined(error.to_string())),
        }
    }

    /// A call that any provider can answer goes ahead if one is known, so that local actions can
    /// call each other while the seeds are down.
    fn needs_cluster(&self, fields: &Fields<'_>) -> bool {
        let runtime = &self.runtime;
        let is_for_all = matches!(self.mode, Mode::ActAll | Mode::TellAll);
        let is_prior = !self.metadata.passed_here.is_empty();
        let is_peer = |name| runtime.node.member(name).is_none_or(|member| !member.is_self);
        let is_for_peer = self.to.as_ref().is_some_and(is_peer);
        let is_here = || runtime.actions.find(fields, &[]).is_some();
        let is_offered = runtime.directory.wait_for(fields, sync::now(), is_here);
        is_for_all || is_prior || is_for_peer || self.shard.is_some() || !is_offered
    }
}
