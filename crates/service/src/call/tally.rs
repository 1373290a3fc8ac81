//! Counts a call at its caller: once in the totals, and once for its pattern.

use std::fmt;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Instant;

use crate::error::{ActError, Reason};
use crate::lock::Mutex;
use crate::meters::Meter;
use crate::pattern::Pattern;
use crate::runtime::Runtime;
use crate::stats::{count, uncount};
use crate::sync;

/// What is known about a call for its count. If it is dropped, the call doesn't count.
#[derive(Default)]
pub(super) struct Tally {
    routed: Option<Routed>,
    /// Whether the call's pattern has turned out to be absent.
    is_absent: bool,
}

/// Makes several attempts count as one call, which ends like the last of them when this is dropped.
/// Not public API.
#[doc(hidden)]
pub struct Attempts {
    runtime: Arc<Runtime>,
    begun: Instant,
    last: Mutex<Option<(Tally, Option<ActError>)>>,
}

/// A call in progress for a pattern.
struct Routed {
    pattern: Pattern,
    meter: Option<Arc<Meter>>,
}

impl Tally {
    /// Makes the call count for this pattern from now on.
    pub(super) fn route(&mut self, runtime: &Runtime, pattern: &Pattern) {
        if self.routed.as_ref().is_some_and(|routed| routed.pattern == *pattern) {
            return;
        }
        let meter = runtime.meter(pattern);
        if let Some(meter) = &meter {
            count(&meter.calls_in_progress);
        }
        self.routed = Some(Routed { pattern: pattern.clone(), meter });
    }

    pub(super) fn is_routed(&self) -> bool {
        self.routed.is_some()
    }

    /// Makes the call count for the pattern that an error says it has missed, if any.
    pub(super) fn note_miss(&mut self, runtime: &Runtime, error: &ActError) {
        if let ActError::NotFound { miss: Some(miss), .. } = error {
            self.route(runtime, &miss.pattern);
            self.is_absent = matches!(miss.reason, Reason::Absent { .. });
        }
    }

    /// Counts the call, unless it is one of several `attempts`.
    pub(super) fn end(
        self,
        runtime: &Runtime,
        begun: Instant,
        attempts: Option<Arc<Attempts>>,
        error: Option<&ActError>,
    ) {
        match attempts {
            Some(attempts) => *attempts.last.lock() = Some((self, error.cloned())),
            None => self.count(runtime, begun, error),
        }
    }

    /// Counts the call, with the error that its caller gets.
    fn count(mut self, runtime: &Runtime, begun: Instant, error: Option<&ActError>) {
        let time = sync::now() - begun;
        let counters = &runtime.counters;
        counters.call_time.add(time);
        count(&counters.calls);
        if let Some(error) = error {
            self.note_miss(runtime, error);
            count(&counters.call_errors);
            if self.routed.is_none() && matches!(error, ActError::NotFound { .. }) {
                count(&counters.unmatched_calls);
            }
        }
        let Some(Routed { pattern, meter: Some(meter) }) = &self.routed else { return };
        if self.is_absent {
            runtime.meters.set_missed(pattern);
        }
        let mut ended = meter.ended();
        ended.calls += 1;
        ended.call_time = ended.call_time.saturating_add(time);
        if error.is_some() {
            ended.call_errors += 1;
        }
        if self.is_absent {
            ended.absent_calls += 1;
        }
    }
}

impl Attempts {
    pub(crate) fn new(runtime: Arc<Runtime>) -> Attempts {
        Attempts { runtime, begun: sync::now(), last: Mutex::default() }
    }
}

// `CallOptions` stays unwind safe. A panic can at most leave a call uncounted.
impl RefUnwindSafe for Attempts {}

impl fmt::Debug for Attempts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attempts").finish_non_exhaustive()
    }
}

impl Drop for Attempts {
    fn drop(&mut self) {
        if let Some((tally, error)) = self.last.lock().take() {
            tally.count(&self.runtime, self.begun, error.as_ref());
        }
    }
}

impl Drop for Routed {
    fn drop(&mut self) {
        if let Some(meter) = &self.meter {
            uncount(&meter.calls_in_progress);
        }
    }
}
