//! An incoming connection, over which another program makes calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::lock::{Condvar, Mutex, MutexGuard};
use crate::net::outbox::Outbox;
use crate::sync::{AtomicBool, AtomicU64, Ordering};

/// The reader of a connection waits while this number of requests is in progress.
const MAX_IN_FLIGHT: usize = 1_024;
/// The interval at which a waiting reader checks whether its connection was closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The program at the other end of an incoming connection.
pub(crate) struct Caller {
    pub(crate) id: u64,
    pub(crate) addr: SocketAddr,
    pub(crate) outbox: Arc<Outbox>,
    in_flight: Mutex<InFlight>,
    finished: Condvar,
    /// When the last line arrived, or else the connection, in milliseconds since 1970.
    used: AtomicU64,
    /// Whether the caller has completed the handshake, or needs none.
    has_handshake: AtomicBool,
    /// Whether its requests are read. Before that, nothing may be sent but the handshake.
    is_served: AtomicBool,
}

#[derive(Default)]
struct InFlight {
    requests: usize,
    /// Whether the reader waits until requests have finished.
    is_awaited: bool,
}

impl Caller {
    /// Creates the caller. `now` is in milliseconds since 1970.
    pub(crate) fn new(
        id: u64,
        addr: SocketAddr,
        outbox: Arc<Outbox>,
        now: u64,
        has_handshake: bool,
    ) -> Caller {
        Caller {
            id,
            addr,
            outbox,
            in_flight: Mutex::default(),
            finished: Condvar::new(),
            used: AtomicU64::new(now),
            has_handshake: AtomicBool::new(has_handshake),
            is_served: AtomicBool::new(false),
        }
    }

    /// Records that the handshake is complete.
    pub(crate) fn complete_handshake(&self, now: u64) {
        self.use_at(now);
        self.has_handshake.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_handshake(&self) -> bool {
        self.has_handshake.load(Ordering::Relaxed)
    }

    /// Records that requests are read from now on.
    pub(crate) fn serve(&self) {
        self.is_served.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_served(&self) -> bool {
        self.is_served.load(Ordering::SeqCst)
    }

    /// Records the time of a line.
    pub(crate) fn use_at(&self, now: u64) {
        self.used.store(now, Ordering::Relaxed);
    }

    /// Returns the time of the last line. `None` while requests are in progress or answers are
    /// sent.
    pub(crate) fn idle_since(&self) -> Option<u64> {
        let is_idle = self.in_flight.lock().requests == 0 && !self.outbox.is_sending();
        if is_idle { Some(self.used.load(Ordering::Relaxed)) } else { None }
    }

    /// Counts a request as in progress. Waits while there are too many.
    pub(crate) fn begin(&self) {
        let mut in_flight = self.wait_for(MAX_IN_FLIGHT - 1);
        in_flight.requests += 1;
    }

    /// Counts a request as finished.
    pub(crate) fn finish(&self) {
        let mut in_flight = self.in_flight.lock();
        in_flight.requests -= 1;
        // Without a waiting thread, this would still cost a system call.
        if in_flight.is_awaited {
            self.finished.notify_all();
        }
    }

    /// Waits until all answers are sent, or the connection is closed.
    pub(crate) fn wait_until_done(&self) {
        let mut in_flight = self.wait_for(0);
        while self.outbox.is_sending() {
            in_flight = self.finished.wait_for(in_flight, CHECK_INTERVAL).guard;
        }
    }

    /// Waits until at most `most` requests are in progress, or the connection is closed.
    fn wait_for(&self, most: usize) -> MutexGuard<'_, InFlight> {
        let mut in_flight = self.in_flight.lock();
        while in_flight.requests > most && !self.outbox.is_closed() {
            in_flight.is_awaited = true;
            in_flight = self.finished.wait_for(in_flight, CHECK_INTERVAL).guard;
        }
        in_flight.is_awaited = false;
        in_flight
    }
}
