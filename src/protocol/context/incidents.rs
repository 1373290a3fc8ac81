//! Counts the failures and restarts of each member, to show which ones flap or crash-loop.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::Name;
use crate::protocol::clock::Limiter;
use crate::protocol::context::output::Output;
use crate::protocol::logging::log_at;

/// A member's counts are dropped after this long without an incident.
const KEPT_FOR: Duration = Duration::from_secs(3_600);
/// The maximum number of members for which counts are kept.
const MAX_MEMBERS: usize = 1_024;
/// A member is unstable if it has more than `BURST` incidents in a row, less than `PERIOD` apart
/// on average. A crash counts twice: once as a failure, and once as a restart.
const PERIOD: Duration = Duration::from_secs(300);
const BURST: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incident {
    Failure,
    Restart,
}

/// The recent incidents of one member.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) name: Name,
    pub(crate) failures: u64,
    pub(crate) restarts: u64,
    last: Instant,
    rate: Limiter,
}

impl History {
    fn new(name: Name, now: Instant) -> Self {
        History { name, failures: 0, restarts: 0, last: now, rate: Limiter::default() }
    }
}

/// The members with recent incidents, most recent last. They are tracked by name, because a
/// crash-looping pod may get a new address each time.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    members: Vec<History>,
    warnings: Limiter,
}

impl Incidents {
    /// Counts an incident, and logs a warning if the member has them too often.
    pub(crate) fn count(
        &mut self,
        now: Instant,
        name: &Name,
        incident: Incident,
        out: &mut Output,
    ) {
        self.members.retain(|history| now - history.last < KEPT_FOR);
        let mut history = match self.members.iter().position(|history| history.name == *name) {
            Some(index) => self.members.remove(index),
            None => History::new(name.clone(), now),
        };
        history.last = now;
        match incident {
            Incident::Failure => history.failures += 1,
            Incident::Restart => history.restarts += 1,
        }
        let is_unstable = !history.rate.allows(now, PERIOD, BURST);
        if is_unstable && self.warnings.allows_once_a_minute(now) {
            let History { failures, restarts, .. } = history;
            log_at!(
                out,
                Warn,
                Membership,
                "{name} is unstable (recent failures: {failures}, restarts: {restarts}); check its \
                 logs, CPU load and network"
            );
        }
        if self.members.len() == MAX_MEMBERS {
            self.members.remove(0);
        }
        self.members.push(history);
    }

    pub(crate) fn recent(&self, now: Instant) -> impl Iterator<Item = &History> {
        self.members.iter().filter(move |history| now - history.last < KEPT_FOR)
    }
}
