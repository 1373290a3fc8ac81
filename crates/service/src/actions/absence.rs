//! Why a local action has no handler, and for how long it keeps less specific actions from standing
//! in for it. `client/absences.rs` has the same for the actions of other members.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use grapevine_cluster::support::DRAIN_TIME;
use log::Level;

use crate::actions::queue::Queue;
use crate::logging::log_limited;
use crate::pattern::{self, Pattern};

/// A withdrawal is part of a stop if the stop follows within this time, because applications tend
/// to release their offers just before their node.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct Absence {
    pub(crate) until: Instant,
    cause: Cause,
}

#[derive(Clone)]
enum Cause {
    /// The last worker has stopped, or the service is stopping.
    Stop,
    /// The application has withdrawn the action, from this inbox if it had one.
    Withdrawal { inbox: Weak<Queue>, since: Instant, follows_drain: bool },
}

/// Why a pattern is no longer absent, although nobody offers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Withdrawn,
    TimedOut,
    /// Its provider still runs, but no longer expects it back. This includes a retirement whose
    /// effect on the provider gets here before the request does.
    GivenUp,
    Forgotten,
    Retired,
    Evicted,
}

impl Absence {
    pub(crate) fn after_stop(until: Instant) -> Absence {
        Absence { until, cause: Cause::Stop }
    }

    /// Returns the brief absence that follows a withdrawal, or lasts for `linger` if that is longer.
    pub(crate) fn after_withdrawal(inbox: Weak<Queue>, linger: Duration, now: Instant) -> Absence {
        let cause = Cause::Withdrawal { inbox, since: now, follows_drain: false };
        Absence { until: now + linger.max(WITHDRAWAL_DELAY), cause }
    }

    pub(crate) fn is_withdrawal_by(&self, queue: &Arc<Queue>) -> bool {
        matches!(&self.cause, Cause::Withdrawal { inbox, .. } if inbox.as_ptr() == Arc::as_ptr(queue))
    }

    pub(crate) fn is_withdrawal(&self) -> bool {
        matches!(self.cause, Cause::Withdrawal { .. })
    }

    /// Returns whether the time is up. A stop waits for the calls of withdrawn actions, so the delay
    /// of a withdrawal begins again once no inbox `is_draining`.
    pub(crate) fn has_ended(&mut self, now: Instant, is_draining: bool) -> bool {
        if let Cause::Withdrawal { since, follows_drain, .. } = &mut self.cause {
            let was_draining = std::mem::replace(follows_drain, is_draining);
            if (is_draining || was_draining) && now < *since + DRAIN_TIME {
                self.until = self.until.max(now + WITHDRAWAL_DELAY);
            }
        }
        now >= self.until
    }
}

impl Ending {
    /// Returns the reason for the log, or `None` if the ending needs no warning.
    pub(crate) fn reason(self) -> Option<&'static str> {
        Some(match self {
            Ending::Withdrawn => return None,
            Ending::TimedOut => "no provider came back in time",
            Ending::GivenUp => "they were retired, or their last provider stopped expecting them",
            Ending::Forgotten => "the last provider has been forgotten",
            Ending::Retired => "they were retired",
            Ending::Evicted => "too many patterns are absent",
        })
    }

    /// Warns that calls for these patterns may reach other actions from now on.
    pub(crate) fn log(self, patterns: &[Pattern]) {
        if let (Some(reason), Some(first)) = (self.reason(), patterns.first()) {
            log_limited!(
                Level::Warn,
                (first, reason),
                "the patterns {} are no longer absent, because {reason}; their calls now go to \
                 less specific actions, if there are any",
                pattern::listed(patterns)
            );
        }
    }
}
