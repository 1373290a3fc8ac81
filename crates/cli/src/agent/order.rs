//! Keeps a connection's requests in order while they wait on separate threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use crate::protocol::ReplyError;

/// The requests of one connection that have not taken effect yet. The quota of waiting requests
/// bounds their number.
#[derive(Default)]
pub struct Order {
    /// Each ticket is woken separately, because hundreds may be waiting.
    tickets: Mutex<BTreeMap<u64, Arc<Condvar>>>,
}

/// A place in the order. Dropping it lets later requests proceed.
pub struct Ticket {
    order: Arc<Order>,
    number: u64,
    turn: Arc<Condvar>,
}

impl Order {
    /// Whether all requests have taken effect.
    pub fn is_empty(&self) -> bool {
        self.tickets.lock().is_empty()
    }

    /// Takes a ticket at the back of the queue.
    pub fn ticket(self: &Arc<Order>) -> Ticket {
        let mut tickets = self.tickets.lock();
        let number = tickets.last_key_value().map_or(0, |(last, _)| last + 1);
        let turn = tickets.entry(number).or_default().clone();
        Ticket { order: self.clone(), number, turn }
    }
}

impl Ticket {
    /// Waits until all earlier tickets are dropped.
    pub fn wait_for_turn(&self, deadline: Instant) -> Result<(), ReplyError> {
        let mut tickets = self.order.tickets.lock();
        while tickets.keys().next() != Some(&self.number) {
            if self.turn.wait_until(&mut tickets, deadline).timed_out() {
                let text = "earlier requests on this connection are still waiting; publish more \
                            slowly, or use a longer timeout";
                return Err(ReplyError::overloaded(text.to_owned()));
            }
        }
        Ok(())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut tickets = self.order.tickets.lock();
        tickets.remove(&self.number);
        if let Some(next) = tickets.values().next() {
            next.notify_one();
        }
    }
}
