//! A group of inboxes that serve the same pattern, such as one inbox for each of a server's
//! workers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::actions::queue::{IfFull, Queue, gone_before};
use crate::actions::{Delivery, Kinds, Presence, Stance, encode};
use crate::error::{ActError, Failure};
use crate::lock::{Condvar, Mutex};
use crate::outliers::{self, Health, Verdict};
use crate::seneca::Outcome;
use crate::sync;

/// An inbox in a group.
#[derive(Clone)]
pub(crate) struct Worker {
    queue: Arc<Queue>,
    /// How long the inbox has to answer a call.
    timeout: Option<Duration>,
    health: Arc<Health>,
    stance: Stance,
}

impl Worker {
    pub(crate) fn id(&self) -> Option<u64> {
        self.queue.worker()
    }

    pub(crate) fn stance(&self) -> Stance {
        self.stance
    }

    /// Answers a call to all. No other inbox can stand in for this one, so the call waits for room.
    pub(crate) fn handle_for_all(&self, delivery: &mut Delivery<'_>) -> Outcome {
        self.handle(delivery, IfFull::Wait)
    }

    fn handle(&self, delivery: &mut Delivery<'_>, if_full: IfFull) -> Outcome {
        encode(&self.queue.handle(delivery, self.timeout, if_full).map_err(Failure::into_error)?)
    }
}

/// Two workers are equal if they are the same inbox, even in different groups.
impl PartialEq for Worker {
    fn eq(&self, other: &Worker) -> bool {
        Arc::ptr_eq(&self.queue, &other.queue)
    }
}

/// Which calls an inbox still receives after it has left a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    Nothing,
    /// The calls that its own worker makes, if no other inbox takes them.
    OwnCalls,
}

#[derive(Default)]
pub(crate) struct Group {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// In round-robin order.
    workers: Vec<Worker>,
    /// The inboxes that have left with [`Keep::OwnCalls`].
    draining: Vec<Worker>,
    /// Until this time, the pattern stays on offer even if the group is empty. It is set only while
    /// a timer thread is waiting to remove the pattern.
    lingers_until: Option<Instant>,
    /// What the last inbox was, and so the next one is expected to be.
    last_kinds: Kinds,
}

/// How an inbox leaves a group.
#[derive(Clone, Copy)]
pub(crate) struct Departure {
    pub(crate) linger: Duration,
    pub(crate) keep: Keep,
}

impl Departure {
    pub(crate) const AT_ONCE: Departure = Departure { linger: Duration::ZERO, keep: Keep::Nothing };
}

impl Group {
    pub(crate) fn add(&self, queue: &Arc<Queue>, timeout: Option<Duration>, stance: Stance) {
        let mut state = self.state.lock();
        state.remove(queue);
        state.workers.push(Worker {
            queue: queue.clone(),
            timeout,
            health: Arc::default(),
            stance,
        });
        self.changed.notify_all();
    }

    /// Removes an inbox, and returns whether the caller must start a timer thread for `linger`.
    pub(crate) fn remove(&self, queue: &Arc<Queue>, departure: Departure) -> bool {
        let Departure { linger, keep } = departure;
        let mut state = self.state.lock();
        let place = state.workers.iter().position(|worker| Arc::ptr_eq(&worker.queue, queue));
        let removed = place.map(|place| state.workers.remove(place));
        let was_serving = removed.is_some();
        if let Some(worker) = &removed {
            state.last_kinds = worker.stance.into();
        }
        match keep {
            Keep::Nothing => state.remove(queue),
            Keep::OwnCalls => state.draining.extend(removed),
        }
        if linger.is_zero() || !was_serving {
            return false;
        }
        let has_timer = state.lingers_until.is_some();
        let end = sync::now() + linger;
        state.lingers_until = Some(state.lingers_until.map_or(end, |before| before.max(end)));
        !has_timer
    }

    /// Returns how much longer the timer thread must wait, or `None` if the linger period is over.
    pub(crate) fn timer_waits_for(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let left = state.time_left();
        if left.is_zero() {
            state.lingers_until = None;
            return None;
        }
        Some(left)
    }

    pub(crate) fn is_lingering(&self) -> bool {
        self.state.lock().lingers_until.is_some()
    }

    /// Refuses the calls that are waiting for an inbox.
    pub(crate) fn stop_lingering(&self) {
        self.state.lock().lingers_until = None;
        self.changed.notify_all();
    }

    /// Returns no kinds once the pattern is no longer on offer.
    pub(crate) fn kinds(&self) -> Kinds {
        let state = self.state.lock();
        if state.workers.is_empty() && state.is_offered() {
            return state.last_kinds;
        }
        state.workers.iter().map(|worker| worker.stance.into()).collect()
    }

    /// Whether there is no inbox, not even a draining one, and none is expected.
    pub(crate) fn is_unused(&self) -> bool {
        let state = self.state.lock();
        !state.is_offered() && state.draining.is_empty()
    }

    /// Returns `None` if the pattern doesn't exist for this caller.
    pub(crate) fn presence_for(&self, caller: Option<u64>) -> Option<Presence> {
        let state = self.state.lock();
        if !state.is_vacant_for(caller) {
            return Some(Presence::Served);
        }
        state.is_offered().then_some(Presence::Vacant)
    }

    /// Whether no inbox could take this caller's call at the moment.
    pub(crate) fn is_vacant_for(&self, caller: Option<u64>) -> bool {
        self.state.lock().is_vacant_for(caller)
    }

    pub(crate) fn workers(&self) -> Vec<Worker> {
        self.state.lock().workers.clone()
    }

    /// Gives a call to the least busy inbox, moving on to the next if that inbox doesn't run it.
    /// Only the inboxes with at least this stance count.
    pub(crate) fn handle(&self, delivery: &mut Delivery<'_>, least: Stance) -> Outcome {
        let mut tried = Vec::new();
        let mut refusal = None;
        // The calls that wait here for the next inbox all reach it at once, and can't go elsewhere.
        let has_to_wait = !delivery.context.is_routed() && self.is_vacant_for(delivery.caller);
        let if_full = if has_to_wait { IfFull::Accept } else { IfFull::Refuse };
        while let Some(worker) = self.next(&tried, least, delivery)? {
            let begun = sync::now();
            let outcome = worker.handle(delivery, if_full);
            self.record(&worker, &outcome, begun, delivery);
            match outcome {
                Err(error) if error.is_not_run() => refusal = Some(error),
                outcome => return outcome,
            }
            if delivery.context.time_left().is_zero() {
                break;
            }
            tried.push(worker);
        }
        Err(refusal.unwrap_or_else(|| gone_before().into_error()))
    }

    fn record(&self, worker: &Worker, outcome: &Outcome, begun: Instant, call: &Delivery<'_>) {
        let Some(verdict) = Verdict::of(outcome) else { return };
        let peers = || self.workers().into_iter().map(|worker| worker.health).collect();
        if let Some(decision) = worker.health.record(verdict, begun, sync::now(), peers) {
            decision.log(&"one worker", &call.context.pattern());
        }
    }

    /// Returns the least busy inbox that was not tried yet, or else a draining inbox of the caller.
    /// If there is neither but the group lingers, a call that can't go elsewhere waits for one.
    fn next(
        &self,
        tried: &[Worker],
        least: Stance,
        call: &Delivery<'_>,
    ) -> Result<Option<Worker>, ActError> {
        let mut state = self.state.lock();
        while state.is_vacant_for(call.caller) {
            if call.context.is_routed() {
                return Err(ActError::vacant());
            }
            let left = state.time_left().min(call.accept_by.saturating_duration_since(sync::now()));
            if left.is_zero() {
                return Ok(None);
            }
            drop(state);
            // A draining inbox's own calls must not queue behind the calls that wait here.
            call.context.without_worker(|| self.wait_for_change(left));
            state = self.state.lock();
        }
        let is_eligible = |worker: &&Worker| worker.stance >= least && !tried.contains(worker);
        let now = sync::now();
        let untried = state.workers.iter().filter(is_eligible);
        let mut untried = Vec::from_iter(untried.map(|it| (it, it.health.standing(now))));
        outliers::remove_ejected(&mut untried, |(_, standing)| *standing);
        let untried = untried.into_iter().map(|(worker, _)| worker);
        let Some(worker) = untried.min_by_key(|it| it.queue.len()).cloned() else {
            return Ok(state.draining_of(call.caller).find(is_eligible).cloned());
        };
        // If it is ejected and a probe is due, this call is the probe.
        worker.health.admits(now);
        // Move it to the end, so that equally busy inboxes take turns.
        state.remove(&worker.queue);
        state.workers.push(worker.clone());
        Ok(Some(worker))
    }

    fn wait_for_change(&self, timeout: Duration) {
        let state = self.state.lock();
        if state.workers.is_empty() && state.lingers_until.is_some() {
            drop(self.changed.wait_for(state, timeout));
        }
    }
}

impl State {
    fn remove(&mut self, queue: &Arc<Queue>) {
        self.workers.retain(|worker| !Arc::ptr_eq(&worker.queue, queue));
        self.draining.retain(|worker| !Arc::ptr_eq(&worker.queue, queue));
    }

    fn is_offered(&self) -> bool {
        !self.workers.is_empty() || self.lingers_until.is_some()
    }

    fn is_vacant_for(&self, caller: Option<u64>) -> bool {
        self.workers.is_empty() && self.draining_of(caller).next().is_none()
    }

    fn draining_of(&self, caller: Option<u64>) -> impl Iterator<Item = &Worker> {
        self.draining.iter().filter(move |worker| worker.queue.is_read_by(caller))
    }

    fn time_left(&self) -> Duration {
        self.lingers_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(sync::now()))
    }
}
