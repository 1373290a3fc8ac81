//! The calls that commands and programs answer at the moment.
//!
//! Each has a number. A client that names it makes a call on behalf of the handler: the call has
//! the same context, and another command may run while it waits.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use grapevine_service::{Context, Inbox};

/// With so many calls, those that have timed out in an inbox are removed.
const TIDY_AT: usize = 1_024;

/// The calls that are being answered, by [number](Context::id).
#[derive(Default)]
pub struct Handled(Mutex<HashMap<u64, Handling>>);

/// A call that is being answered.
#[derive(Clone)]
pub struct Handling {
    pub context: Context,
    handler: Handler,
    /// The calls that the handler makes.
    pub calls: InFlight,
    /// The number of these calls that it waits for.
    waits: Arc<AtomicUsize>,
}

#[derive(Clone)]
pub enum Handler {
    /// A command, which holds a permit of this semaphore.
    Command(Semaphore),
    Program(Weak<Inbox>),
}

impl Handled {
    pub fn begin(&self, context: Context, handler: Handler) {
        let mut calls = lock(&self.0);
        if calls.len() >= TIDY_AT {
            calls.retain(|_, handling| handling.is_under_way());
        }
        let (id, waits) = (context.id(), Arc::default());
        calls.insert(id, Handling { context, handler, calls: InFlight::default(), waits });
    }

    pub fn end(&self, number: u64) {
        lock(&self.0).remove(&number);
    }

    /// Returns the call with this number. `None` if it has ended.
    pub fn get(&self, number: u64) -> Option<Handling> {
        lock(&self.0).get(&number).cloned().filter(Handling::is_under_way)
    }
}

impl Handling {
    fn is_under_way(&self) -> bool {
        let Handler::Program(inbox) = &self.handler else { return true };
        inbox.upgrade().is_some_and(|inbox| inbox.context(self.context.id()).is_some())
    }

    /// Waits for a call that the handler makes. The permit of a command is free meanwhile:
    /// otherwise two services that call each other could block each other.
    pub fn wait<R>(&self, wait: impl FnOnce() -> R) -> R {
        let Handler::Command(permits) = &self.handler else { return wait() };
        if self.waits.fetch_add(1, Ordering::SeqCst) == 0 {
            permits.give_back();
        }
        let result = wait();
        if self.waits.fetch_sub(1, Ordering::SeqCst) == 1 {
            lock(&permits.0.taken).busy += 1;
        }
        result
    }
}

/// The number of calls under way.
#[derive(Clone, Default)]
pub struct InFlight(Arc<AtomicUsize>);

/// A call that is counted until this is dropped.
pub struct Counted(InFlight);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl InFlight {
    /// Counts one more call, if there are fewer than `most`.
    pub fn enter(&self, most: usize) -> Option<Counted> {
        let counted = Counted(self.clone());
        (self.0.fetch_add(1, Ordering::SeqCst) < most).then_some(counted)
    }
}

/// Limits the number of commands that run at the same time.
#[derive(Clone)]
pub struct Semaphore(Arc<Inner>);

struct Inner {
    limit: usize,
    taken: Mutex<Taken>,
    given_back: Condvar,
}

#[derive(Default)]
struct Taken {
    /// Handlers that run and do not wait for a call. Negative if some have ended before their
    /// calls.
    busy: isize,
    /// All handlers that run.
    all: usize,
}

/// The right to run a handler, until this is dropped.
pub struct Permit<'a>(&'a Semaphore);

impl Semaphore {
    /// The most commands that run or wait for calls. Each is a process with four open files here.
    const MAX: usize = 256;

    pub fn new(limit: usize) -> Semaphore {
        Semaphore(Arc::new(Inner { limit, taken: Mutex::default(), given_back: Condvar::new() }))
    }

    pub fn limit(&self) -> usize {
        self.0.limit
    }

    /// Waits for a permit. `None` if there is none within `patience`.
    pub fn take(&self, patience: Duration) -> Option<Permit<'_>> {
        let Inner { limit, taken, given_back } = &*self.0;
        let is_full =
            |taken: &mut Taken| taken.busy >= *limit as isize || taken.all >= Semaphore::MAX;
        let waited = given_back.wait_timeout_while(lock(taken), patience, is_full);
        let (mut taken, timed_out) = waited.unwrap_or_else(PoisonError::into_inner);
        if timed_out.timed_out() {
            return None;
        }
        taken.busy += 1;
        taken.all += 1;
        Some(Permit(self))
    }

    fn give_back(&self) {
        lock(&self.0.taken).busy -= 1;
        self.0.given_back.notify_one();
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        lock(&self.0.0.taken).all -= 1;
        self.0.give_back();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
