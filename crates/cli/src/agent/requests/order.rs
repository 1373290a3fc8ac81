//! Keeps a connection's requests in order while they wait on separate threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use grapevine_service::log_limited;
use log::Level;
use parking_lot::{Condvar, Mutex};

use crate::protocol::ReplyError;

/// The requests of one connection that have not taken effect yet. The quotas bound their number.
#[derive(Default)]
pub struct Order {
    tickets: Mutex<Tickets>,
}

/// Each ticket is woken separately, because hundreds may be waiting.
type Tickets = BTreeMap<u64, (Lane, Arc<Condvar>)>;

/// Which requests go first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Reads and writes only wait for each other, because messages may be throttled.
    Keys,
    /// A message waits for all earlier requests, because it may refer to a write.
    Messages,
}

/// A place in the order. Dropping it lets later requests proceed.
pub struct Ticket {
    order: Arc<Order>,
    lane: Lane,
    number: u64,
    turn: Arc<Condvar>,
}

impl Order {
    /// Whether a new request would have nothing to wait for.
    pub fn is_clear(&self, lane: Lane) -> bool {
        first_in(&self.tickets.lock(), lane).is_none()
    }

    /// Takes a ticket at the back of the queue.
    pub fn ticket(self: &Arc<Order>, lane: Lane) -> Ticket {
        let mut tickets = self.tickets.lock();
        let number = tickets.last_key_value().map_or(0, |(last, _)| last + 1);
        let turn = Arc::new(Condvar::new());
        tickets.insert(number, (lane, turn.clone()));
        Ticket { order: self.clone(), lane, number, turn }
    }
}

impl Ticket {
    /// Waits until the tickets that go first are dropped.
    pub fn wait_for_turn(&self, deadline: Instant) -> Result<(), ReplyError> {
        let mut tickets = self.order.tickets.lock();
        while first_in(&tickets, self.lane).is_some_and(|(first, _)| first != self.number) {
            if self.turn.wait_until(&mut tickets, deadline).timed_out() {
                let text = "earlier requests on this connection are still waiting; publish more \
                            slowly, or use a longer timeout";
                drop(tickets);
                log_limited!(target: module_path!(), Level::Debug, (), "refusing a request: {text}");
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
        for lane in [Lane::Keys, Lane::Messages] {
            if let Some((_, turn)) = first_in(&tickets, lane) {
                turn.notify_one();
            }
        }
    }
}

/// The first ticket that the requests in a lane wait for.
fn first_in(tickets: &Tickets, lane: Lane) -> Option<(u64, &Condvar)> {
    let mut tickets = tickets.iter();
    let (number, (_, turn)) =
        tickets.find(|(_, (its, _))| lane == Lane::Messages || *its == lane)?;
    Some((*number, turn))
}
