//! The inboxes that serve one pattern, such as those of the workers of a server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::value::RawValue;

use crate::actions::queue::{Answer, Queue, gone_before};
use crate::context::Context;
use crate::lock::{Condvar, Mutex};
use crate::sync;

/// An inbox in a group.
#[derive(Clone)]
struct Member {
    queue: Arc<Queue>,
    /// The time in which the inbox has to answer.
    timeout: Option<Duration>,
}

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
        state.remove(queue);
        state.members.push(Member { queue: queue.clone(), timeout });
        self.changed.notify_all();
    }

    /// Returns whether the caller has to start the thread that waits for the end of `linger`.
    pub(crate) fn remove(&self, queue: &Arc<Queue>, linger: Duration) -> bool {
        let mut state = self.state.lock();
        state.remove(queue);
        if linger.is_zero() {
            return false;
        }
        let has_timer = state.lingers_until.is_some();
        let end = sync::now() + linger;
        state.lingers_until = Some(state.lingers_until.map_or(end, |before| before.max(end)));
        !has_timer
    }

    /// Returns how much longer that thread has to wait, or `None` if the lingering is over.
    pub(crate) fn timer_waits_for(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let left = state.time_left();
        if left.is_zero() {
            state.lingers_until = None;
            return None;
        }
        Some(left)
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
        let mut tried = Vec::new();
        let mut refusal = gone_before();
        while let Some(Member { queue, timeout }) = self.next(&tried, &context) {
            match queue.handle(message, &context, timeout) {
                Err(failure) if failure.is_not_run() => refusal = failure,
                answer => return answer,
            }
            tried.push(queue);
        }
        Err(refusal)
    }

    /// Returns the least busy inbox that was not tried yet. If the group is empty but lingers, this
    /// waits for an inbox.
    fn next(&self, tried: &[Arc<Queue>], context: &Context) -> Option<Member> {
        let mut state = self.state.lock();
        while state.members.is_empty() {
            let left = state.time_left().min(context.time_left());
            if left.is_zero() {
                return None;
            }
            state = self.changed.wait_for(state, left).guard;
        }
        let was_tried = |member: &Member| tried.iter().any(|it| Arc::ptr_eq(it, &member.queue));
        let untried = state.members.iter().enumerate().filter(|(_, member)| !was_tried(member));
        let (index, _) = untried.min_by_key(|(_, member)| member.queue.len())?;
        // Move it to the end, so that equally busy inboxes take turns.
        let member = state.members.remove(index);
        state.members.push(member.clone());
        Some(member)
    }
}

impl State {
    fn remove(&mut self, queue: &Arc<Queue>) {
        self.members.retain(|member| !Arc::ptr_eq(&member.queue, queue));
    }

    fn time_left(&self) -> Duration {
        self.lingers_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(sync::now()))
    }
}
