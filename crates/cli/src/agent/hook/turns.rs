//! Hands events to several threads, but the events of one member one at a time, and in order.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::protocol::EventLine;

/// How many events may wait for their member, while later ones about other members go ahead.
const MAX_WAITING: usize = 64;

#[derive(Default)]
pub struct Turns {
    state: Mutex<State>,
    has_room: Condvar,
    /// Held from reading an event until it is in `state`, so that none overtakes another.
    reading: Mutex<()>,
}

#[derive(Default)]
struct State {
    running: Vec<Arc<EventLine>>,
    waiting: VecDeque<Arc<EventLine>>,
}

impl Turns {
    /// Passes events from `read` to `run`, until `read` has no more. Several threads may call this.
    pub fn work(&self, read: impl Fn() -> Option<Arc<EventLine>>, run: impl Fn(&EventLine)) {
        let mut has_more = true;
        loop {
            // An event that has to wait is taken by the thread that runs its predecessor.
            let next = self.state.lock().start_next();
            match next {
                Some(event) => {
                    self.has_room.notify_all();
                    run(&event);
                    self.state.lock().running.retain(|it| !Arc::ptr_eq(it, &event));
                }
                None if has_more => has_more = self.read_one(&read),
                None => return,
            }
        }
    }

    /// Returns whether there was another event.
    fn read_one(&self, read: impl Fn() -> Option<Arc<EventLine>>) -> bool {
        let _reading = self.reading.lock();
        self.has_room.wait_while(&mut self.state.lock(), |it| it.waiting.len() >= MAX_WAITING);
        let Some(event) = read() else { return false };
        self.state.lock().waiting.push_back(event);
        true
    }
}

impl State {
    fn start_next(&mut self) -> Option<Arc<EventLine>> {
        let is_ready = |&place: &usize| {
            let mut earlier = self.running.iter().chain(self.waiting.range(..place));
            !earlier.any(|it| is_same_member(it, &self.waiting[place]))
        };
        let place = (0..self.waiting.len()).find(is_ready)?;
        let event = self.waiting.remove(place)?;
        self.running.push(event.clone());
        Some(event)
    }
}

/// A member may return at another address, and an address under another name. Events without a
/// peer are about this node.
fn is_same_member(one: &EventLine, other: &EventLine) -> bool {
    one.peer() == other.peer() || one.peer_name() == other.peer_name()
}
