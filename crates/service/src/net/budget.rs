//! A memory budget for messages.

use std::sync::Arc;
use std::time::Duration;

use crate::lock::{Condvar, Mutex};
use crate::sync;

/// Connection buffers up to this many bytes don't count toward the budget, because the connection
/// limit already bounds them.
pub(crate) const SMALL: usize = 64 << 10;

/// A memory budget.
pub(crate) struct MemoryBudget {
    limit: usize,
    /// The number of bytes reserved.
    used: Mutex<usize>,
    given_back: Condvar,
}

/// A part of the budget. Dropping it returns the memory.
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl MemoryBudget {
    pub(crate) fn new(limit: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { limit, used: Mutex::new(0), given_back: Condvar::new() })
    }

    pub(crate) fn half(&self) -> usize {
        self.limit / 2
    }
}

impl Reservation {
    pub(crate) fn none(budget: &Arc<MemoryBudget>) -> Reservation {
        Reservation { budget: budget.clone(), bytes: 0 }
    }

    /// Takes a reservation of this size. Returns `None` if the budget is used up.
    pub(crate) fn take(budget: &Arc<MemoryBudget>, bytes: usize) -> Option<Reservation> {
        let mut reservation = Reservation::none(budget);
        if reservation.resize(bytes, Duration::ZERO) { Some(reservation) } else { None }
    }

    /// Changes the size of the reservation, without waiting. Returns `false`, and changes nothing,
    /// if `bytes` is more than half of the budget, or if the budget is used up.
    pub(crate) fn resize_to_half(&mut self, bytes: usize) -> bool {
        bytes <= self.budget.half() && self.resize(bytes, Duration::ZERO)
    }

    /// Resizes the reservation, waiting up to `timeout` for memory. Returns `false` and leaves the
    /// reservation unchanged if the wait times out.
    ///
    /// A reservation is capped at three quarters of the budget, so that even the largest message
    /// leaves room for small ones.
    pub(crate) fn resize(&mut self, bytes: usize, timeout: Duration) -> bool {
        let bytes = bytes.min(self.budget.limit - self.budget.limit / 4);
        if bytes == self.bytes {
            return true;
        }
        let mut used = self.budget.used.lock();
        let mut deadline = None;
        let mut timed_out = timeout.is_zero();
        loop {
            let others = *used - self.bytes;
            let shrinks = bytes < self.bytes;
            if shrinks || others + bytes <= self.budget.limit {
                *used = others + bytes;
                self.bytes = bytes;
                if shrinks {
                    self.budget.given_back.notify_all();
                }
                return true;
            }
            if timed_out {
                return false;
            }
            let deadline = *deadline.get_or_insert_with(|| sync::now() + timeout);
            let waited = self.budget.given_back.wait_until(used, deadline);
            used = waited.guard;
            timed_out = waited.timed_out;
        }
    }

    /// Moves all reserved memory to a new reservation.
    pub(crate) fn split_off(&mut self) -> Reservation {
        Reservation { budget: self.budget.clone(), bytes: std::mem::take(&mut self.bytes) }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0, Duration::ZERO);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_reservations_return_their_memory() {
        let budget = MemoryBudget::new(4 * SMALL);
        let first = Reservation::take(&budget, 3 * SMALL);
        assert!(first.is_some());
        assert!(Reservation::take(&budget, 2 * SMALL).is_none());
        let mut small = Reservation::take(&budget, SMALL).unwrap();
        let mut fits = |bytes| small.resize(bytes, Duration::ZERO);
        assert!(!fits(2 * SMALL));
        drop(first);
        assert!(fits(2 * SMALL) && fits(4 * SMALL));
        // An oversized reservation succeeds, and still leaves room for other reservations.
        assert!(fits(9 * SMALL));
        assert!(Reservation::take(&budget, 2 * SMALL).is_none());
        let other = Reservation::take(&budget, SMALL);
        assert!(other.is_some() && Reservation::take(&budget, 1).is_none());
        drop(small);
        assert!(Reservation::take(&budget, 9 * SMALL).is_some());
    }

    #[test]
    fn waiting_reservations_get_returned_memory() {
        let budget = MemoryBudget::new(4 * SMALL);
        let mut reservations = [(); 2].map(|()| Reservation::take(&budget, 2 * SMALL).unwrap());
        // This wait times out.
        let mut more = Reservation::none(&budget);
        assert!(!more.resize(2 * SMALL, Duration::from_millis(1)));
        for less in [0, 1] {
            std::thread::scope(|scope| {
                let waiting = scope.spawn(|| more.resize(2 * SMALL, Duration::from_secs(60)));
                assert!(reservations[less].resize(0, Duration::ZERO));
                assert!(waiting.join().unwrap());
            });
            more = Reservation::none(&budget);
        }
    }
}
