//! Spaces out an application's lookups of a seed. Unlike DNS, a cloud's API has no cache in front
//! of it, and limits the rate of requests.

use std::time::Duration;

use crate::instant::Instant;

/// The longest time for which a result is reused while it leads to no live member. This keeps
/// the rate below twenty lookups a minute. A new cluster waits for its first lookup, this time and
/// two intervals, all of which has to fit in the 10 s after which reads give up.
pub(super) const REUSE_WHILE_NEEDED: Duration = Duration::from_millis(3_200);
/// The same for routine checks. With the default interval, they are 30 to 90 s apart anyway.
pub(super) const ROUTINE_REUSE: Duration = Duration::from_secs(30);
/// How long the members of a running cluster may take for a lookup.
pub(super) const SLOW_LOOKUP: Duration = Duration::from_secs(3);
const SHORTEST_REUSE: Duration = Duration::from_secs(1);
/// A lookup that takes longer than this is reported.
const OVERDUE: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Pacing {
    first_request: Option<Instant>,
    /// When the last lookup that has finished was requested.
    last_request: Instant,
    last_result: Instant,
    /// When the lookup that is under way was requested.
    requested: Option<Instant>,
}

impl Pacing {
    /// Whether the last result is too old. Its lifetime doubles up to `longest_reuse`, because
    /// lists change most while hosts are starting. Its age includes the time that the lookup took,
    /// or members with a slow one would find a new seed only after it had started a cluster.
    pub(super) fn is_due(&self, now: Instant, longest_reuse: Duration) -> bool {
        let Some(first) = self.first_request else { return true };
        now - self.last_request >= (self.last_request - first).clamp(SHORTEST_REUSE, longest_reuse)
    }

    pub(super) fn has_recent_result(&self, now: Instant) -> bool {
        now - self.last_result < REUSE_WHILE_NEEDED
    }

    pub(super) fn on_requested(&mut self, now: Instant) {
        self.requested.get_or_insert(now);
    }

    pub(super) fn on_finished(&mut self, now: Instant) {
        self.last_request = self.requested.take().unwrap_or(now);
        self.first_request.get_or_insert(self.last_request);
        self.last_result = now;
    }

    /// How long the current lookup has been running, if that is too long.
    pub(super) fn overdue(&self, now: Instant) -> Option<Duration> {
        self.requested.map(|requested| now - requested).filter(|waited| *waited >= OVERDUE)
    }
}
