//! Holds a call back until the node has joined. With only some of the members known, it would fail
//! for lack of an action, miss handlers, or go to the wrong shard or to too general an action.

use std::time::Duration;

use log::Level;

use crate::call::request::Request;
use crate::error::ActError;
use crate::logging::log_limited;
use crate::sync;
use crate::work::Phase;

/// The most of its timeout that a call spends waiting, if it can't do without the join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// No event marks the moment at which a join becomes overdue, so the other calls have to poll.
const POLL: Duration = Duration::from_millis(100);

impl Request {
    /// Waits for the join. Once that is overdue, a call that any provider can answer goes ahead if
    /// one is known, so that local actions work while the seeds are down.
    pub(super) fn wait_for_join(&self) -> Result<(), ActError> {
        let runtime = &self.runtime;
        if runtime.is_closed() {
            return Err(ActError::Stopped);
        }
        while let Some(problem) = runtime.why_not_joined() {
            let version = runtime.directory.version();
            let has_action = self.has_action();
            if has_action && self.to.is_some() {
                return Ok(());
            }
            if has_action && runtime.node.is_join_overdue() {
                log_limited!(
                    Level::Warn,
                    (),
                    "calls go to the actions that this node knows, and may miss more specific \
                     ones: {problem}"
                );
                return Ok(());
            }
            let is_for_handler = has_action && self.context.is_some() && !runtime.is_closed();
            if runtime.work.phase() >= Phase::Finishing && !is_for_handler {
                return Err(ActError::Stopped);
            }
            let time_left = self.deadline.saturating_duration_since(sync::now());
            let waited = self.timeout.saturating_sub(time_left);
            let pause = if has_action { POLL } else { JOIN_TIMEOUT.saturating_sub(waited) };
            if time_left.is_zero() || pause.is_zero() {
                return Err(ActError::NotJoined { problem: problem.to_string() });
            }
            // The directory wakes this when an action is offered or the service is stopping.
            let has_news =
                || runtime.directory.version() != version || runtime.why_not_joined().is_none();
            self.wait(|| runtime.node.wait_until(pause.min(time_left), |_| has_news()));
        }
        Ok(())
    }

    /// Whether the call could go to an action that is already known.
    fn has_action(&self) -> bool {
        let is_prior = !self.metadata.passed_here.is_empty();
        let is_peer = |name| self.runtime.node.member(name).is_none_or(|member| !member.is_self);
        let is_for_peer = self.to.as_ref().is_some_and(is_peer);
        let needs_cluster =
            self.mode.is_for_all() || is_prior || is_for_peer || self.shard.is_some();
        !needs_cluster && self.choose().pattern().is_some()
    }
}
