//! Counts a call at the member that handles it: once in the totals, and once for each pattern whose
//! handlers get it. Each is counted when the last handler that holds it lets go.

use std::sync::Arc;
use std::time::Instant;

use crate::actions::Target;
use crate::meters::Meter;
use crate::pattern::Pattern;
use crate::runtime::Runtime;
use crate::stats::{Counters, count, uncount};
use crate::sync::{self, AtomicBool, Ordering};

/// A call that counts as received.
pub(crate) struct Received {
    counters: Arc<Counters>,
    arrived: Instant,
    has_failed: AtomicBool,
}

/// A call in progress at the handlers of one pattern.
pub(crate) struct Handling {
    meter: Option<Arc<Meter>>,
    /// `None` for a local call whose caller learns how it ends, and counts that.
    received: Option<Arc<Received>>,
    has_failed: AtomicBool,
}

/// A handler that gets a call, along with the call's count.
pub(crate) struct Assignment {
    pub(crate) target: Target,
    pub(crate) handling: Arc<Handling>,
}

impl Received {
    pub(crate) fn new(runtime: &Runtime, arrived: Instant) -> Arc<Received> {
        let counters = runtime.counters.clone();
        count(&counters.requests);
        Arc::new(Received { counters, arrived, has_failed: AtomicBool::new(false) })
    }

    /// Counts a call that is refused before it is queued for the actions with these patterns.
    pub(crate) fn refuse(runtime: &Runtime, arrived: Instant, targets: Vec<Target>) {
        let received = Received::new(runtime, arrived);
        received.fail();
        for assignment in Assignment::all(runtime, targets, Some(&received)) {
            assignment.handling.fail();
        }
    }

    pub(crate) fn fail(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        if *self.has_failed.get_mut() {
            count(&self.counters.request_errors);
        }
        self.counters.request_time.add(sync::now() - self.arrived);
    }
}

impl Handling {
    fn new(runtime: &Runtime, pattern: &Pattern, received: Option<Arc<Received>>) -> Arc<Handling> {
        let meter = runtime.meter(pattern);
        if let Some(meter) = &meter {
            count(&meter.requests_in_progress);
        }
        Arc::new(Handling { meter, received, has_failed: AtomicBool::new(false) })
    }

    /// Makes the call count as failed, whatever its other handlers do.
    pub(crate) fn fail(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
        if let Some(received) = &self.received {
            received.fail();
        }
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        let Some(meter) = &self.meter else { return };
        uncount(&meter.requests_in_progress);
        let Some(received) = &self.received else { return };
        let time = sync::now() - received.arrived;
        let mut ended = meter.ended();
        ended.requests += 1;
        ended.request_time = ended.request_time.saturating_add(time);
        if *self.has_failed.get_mut() {
            ended.request_errors += 1;
        }
    }
}

impl Assignment {
    pub(crate) fn one(
        runtime: &Runtime,
        target: Target,
        received: Option<Arc<Received>>,
    ) -> Assignment {
        Assignment { handling: Handling::new(runtime, &target.pattern, received), target }
    }

    /// The workers of one pattern share their count. They follow each other in `targets`.
    pub(crate) fn all(
        runtime: &Runtime,
        targets: Vec<Target>,
        received: Option<&Arc<Received>>,
    ) -> Vec<Assignment> {
        let mut all: Vec<Assignment> = Vec::with_capacity(targets.len());
        for target in targets {
            let assignment = match all.last().filter(|it| it.target.pattern == target.pattern) {
                Some(sibling) => Assignment { target, handling: sibling.handling.clone() },
                None => Assignment::one(runtime, target, received.cloned()),
            };
            all.push(assignment);
        }
        all
    }
}
