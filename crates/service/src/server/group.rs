//! The inboxes that serve one pattern, such as those of the workers of a server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::value::RawValue;

use crate::context::Context;
use crate::lock::{Condvar, Mutex};
use crate::server::queue::{Answer, Queue, gone_before};
use crate::sync;

/// An inbox, with the time in which it has to answer.
type Member = (Arc<Queue>, Option<Duration>);

#[derive(Default)]
pub(crate) struct Group {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// In the order of their turns.
    members: Vec<Member>,
    /// Until then, calls wait for an inbox if there is none. `None` unless a thread waits for that
    /// time, to remove the pattern.
    lingers_until: Option<Instant>,
}

impl Group {
    pub(crate) fn add(&self, queue: &Arc<Queue>, timeout: Option<Duration>) {
        let mut state = self.state.lock();
        state.members.retain(|(other, _)| !Arc::ptr_eq(other, queue));
        state.members.push((queue.clone(), timeout));
        self.changed.notify_all();
    }

    /// Returns whether the caller has to start the thread that waits for the end of `linger`.
    pub(crate) fn remove(&self, queue: &Arc<Queue>, linger: Duration) -> bool {
        let mut state = self.state.lock();
        state.members.retain(|(other, _)| !Arc::ptr_eq(other, queue));
        let before = state.lingers_until;
        state.lingers_until = before.max((!linger.is_zero()).then(|| sync::now() + linger));
        before.is_none() && !linger.is_zero()
    }

    /// The time for which that thread still has to wait. After `None` it ends.
    pub(crate) fn timer_waits_for(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        state.lingers_until.take_if(|end| *end <= sync::now());
        state.lingers_until.map(|_| state.time_left())
    }

    /// Refuses the calls that wait for an inbox.
    pub(crate) fn stop_lingering(&self) {
        self.state.lock().lingers_until = None;
        self.changed.notify_all();
    }

    /// Whether there is no inbox, and none is expected.
    pub(crate) fn is_unused(&self) -> bool {
        let state = self.state.lock();
        state.members.is_empty() && state.lingers_until.is_none()
    }

    /// Gives a call to the least busy inbox, and to the next one if it is not run there.
    pub(crate) fn handle(&self, message: &RawValue) -> Answer {
        let context = Context::current().ok_or_else(gone_before)?;
        let (mut tried, mut refusal) = (Vec::new(), gone_before());
        while let Some((queue, timeout)) = self.next(&tried, &context) {
            match queue.handle(message, &context, timeout) {
                Err(failure) if failure.is_not_run() => refusal = failure,
                answer => return answer,
            }
            tried.push(queue);
        }
        Err(refusal)
    }

    fn next(&self, tried: &[Arc<Queue>], context: &Context) -> Option<Member> {
        let mut state = self.state.lock();
        while state.members.is_empty() {
            let left =
                Some(state.time_left().min(context.time_left())).filter(|it| !it.is_zero())?;
            state = self.changed.wait_for(state, left).0;
        }
        let is_untried =
            |index: &usize| !tried.iter().any(|it| Arc::ptr_eq(it, &state.members[*index].0));
        let untried = (0..state.members.len()).filter(is_untried);
        let index = untried.min_by_key(|index| state.members[*index].0.len())?;
        state.members[index..].rotate_left(1);
        state.members.last().cloned()
    }
}

impl State {
    fn time_left(&self) -> Duration {
        self.lingers_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(sync::now()))
    }
}
