//! Tells the threads that run handlers which offer has a call.
//!
//! Each thread polls a descriptor of its own, so a call wakes one thread, which then runs the
//! handler itself. With a shared descriptor, that thread would have to wake another to take its
//! place.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use grapevine_cluster::support::PollSignal;
use grapevine_cluster::{Error, Pollable};
use pyo3::prelude::*;

use crate::convert::{Problem, Result};
use crate::guest;
use crate::owned::Owned;

#[derive(Default)]
struct Shared(Mutex<State>);

#[derive(Default)]
struct State {
    /// An offer for each ring that no thread has taken yet.
    rings: VecDeque<Arc<Offer>>,
    /// The waiting threads. The latest goes first, so that the others can time out.
    seated: Vec<Arc<PollSignal>>,
    is_closed: bool,
}

struct Offer {
    number: u64,
    /// How many threads may work for it. Each reads calls until there are none, so further rings
    /// are dropped.
    threads: usize,
    /// Changed only while the state is locked.
    rings: AtomicUsize,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wakes a thread after unlocking, because it needs the lock at once.
fn wake_one(mut state: MutexGuard<'_, State>) {
    let seat = state.seated.pop();
    drop(state);
    if let Some(seat) = seat {
        seat.set();
    }
}

#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Board(Owned<Shared>);

#[pymethods]
impl Board {
    #[new]
    fn new() -> Board {
        guest::prepare();
        Board(Owned::new(Shared::default()))
    }

    fn bell(&self, number: u64, threads: usize) -> Result<Bell> {
        let offer = Arc::new(Offer { number, threads, rings: AtomicUsize::new(0) });
        Ok(Bell(Owned::new(Ringer { board: self.0.get()?, offer })))
    }

    fn seat(&self) -> Result<Seat> {
        guest::prepare();
        let signal = Arc::new(PollSignal::unset()?);
        let waiter = Waiter { board: self.0.get()?, signal: signal.clone() };
        Ok(Seat(Owned::new(Pollable::new(waiter, signal))))
    }

    /// Ends the waits of all seats.
    fn close(&self) {
        let Some(board) = self.0.close() else { return };
        let mut state = board.lock();
        state.is_closed = true;
        for seat in state.seated.drain(..) {
            seat.set();
        }
    }
}

/// Reports that an offer has a call, or has ended.
#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Bell(pub(crate) Owned<Ringer>);

#[pymethods]
impl Bell {
    /// Does nothing in a forked child.
    fn ring(&self) {
        if let Ok(ringer) = self.0.get() {
            ringer.ring();
        }
    }
}

pub(crate) struct Ringer {
    board: Arc<Shared>,
    offer: Arc<Offer>,
}

impl Ringer {
    pub(crate) fn ring(&self) {
        let mut state = self.board.lock();
        if self.offer.rings.load(Ordering::Relaxed) < self.offer.threads {
            self.offer.rings.fetch_add(1, Ordering::Relaxed);
            state.rings.push_back(self.offer.clone());
            wake_one(state);
        }
    }
}

/// A source of the numbers of offers, for one thread.
#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Seat(Owned<Pollable<Waiter>>);

#[pymethods]
impl Seat {
    fn fileno(&self) -> Result<RawFd> {
        Ok(self.0.get()?.as_raw_fd())
    }

    /// If there is no ring, the next one may make the descriptor readable.
    fn take(&self) -> Result<Option<u64>> {
        let waiter = self.0.get()?;
        let mut state = waiter.stand_up();
        if state.is_closed {
            return Err(Problem::from(Error::Stopped));
        }
        let Some(offer) = state.rings.pop_front() else {
            waiter.signal.clear();
            state.seated.push(waiter.signal.clone());
            return Ok(None);
        };
        offer.rings.fetch_sub(1, Ordering::Relaxed);
        Ok(Some(offer.number))
    }

    fn close(&self) {
        self.0.close();
    }
}

struct Waiter {
    board: Arc<Shared>,
    signal: Arc<PollSignal>,
}

impl Waiter {
    fn stand_up(&self) -> MutexGuard<'_, State> {
        let mut state = self.board.lock();
        state.seated.retain(|seat| !Arc::ptr_eq(seat, &self.signal));
        state
    }
}

impl Drop for Waiter {
    /// A ring may have chosen this thread just before it left.
    fn drop(&mut self) {
        let state = self.stand_up();
        if !state.rings.is_empty() {
            wake_one(state);
        }
    }
}
