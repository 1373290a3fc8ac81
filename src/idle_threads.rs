//! The idle threads of a pool.

use std::sync::{Arc, Condvar, MutexGuard, PoisonError};
use std::time::Duration;

/// Wakes the thread that became idle last, so that the others time out once the load has fallen.
/// A single condition variable would rotate through all of them, and restart their timers.
///
/// It belongs in the pool's state, behind the pool's lock.
#[derive(Debug, Default)]
pub struct IdleThreads(Vec<Arc<Condvar>>);

impl IdleThreads {
    /// Waits until this thread is woken, or for `timeout`, and returns whether it was woken. Each
    /// thread has a `bell` of its own.
    pub fn wait<'l, T>(
        mut state: MutexGuard<'l, T>,
        list: fn(&mut T) -> &mut IdleThreads,
        bell: &Arc<Condvar>,
        timeout: Duration,
    ) -> (MutexGuard<'l, T>, bool) {
        list(&mut state).0.push(bell.clone());
        let place = |state: &mut T| list(state).0.iter().rposition(|it| Arc::ptr_eq(it, bell));
        let waited = bell.wait_timeout_while(state, timeout, |state| place(state).is_some());
        state = waited.unwrap_or_else(PoisonError::into_inner).0;
        let Some(place) = place(&mut state) else { return (state, true) };
        list(&mut state).0.remove(place);
        (state, false)
    }

    /// Returns the bell of the thread to wake. Notify it after releasing the lock.
    #[must_use]
    pub fn take_latest(&mut self) -> Option<Arc<Condvar>> {
        self.0.pop()
    }

    /// Wakes every thread.
    pub fn wake_all(&mut self) {
        for bell in self.0.drain(..) {
            bell.notify_one();
        }
    }

    /// Whether no thread is waiting to be woken.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
