//! The state of an incoming connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::lock::{Condvar, Mutex, MutexGuard};
use crate::net::handshake::Handshake;
use crate::net::outbox::Outbox;
use crate::server::ServerKind;
use crate::sync::{AtomicBool, Ordering};

/// A connection's reader pauses while this many requests are in progress.
const MAX_IN_FLIGHT: usize = 1_024;
/// The interval at which a waiting reader checks whether its connection was closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The client at the other end of an incoming connection.
pub(crate) struct Caller {
    pub(crate) id: u64,
    pub(crate) addr: SocketAddr,
    pub(crate) outbox: Arc<Outbox>,
    /// The number of requests in progress.
    in_flight: Mutex<usize>,
    finished: Condvar,
    pub(crate) kind: ServerKind,
    progress: Mutex<Progress>,
    /// Whether we have started reading requests. Until then, only the handshake may be sent.
    is_served: AtomicBool,
    /// Whether it is a Grapevine node, which hangs up when it is asked to reconnect.
    is_node: AtomicBool,
}

/// How far a connection has come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It needs a handshake, but its thread hasn't run yet.
    Accepted,
    /// We are waiting for the first message of the handshake, or that message was a replay.
    Silent,
    /// The first message of the handshake has arrived.
    Greeted,
    /// It needs no handshake, and hasn't sent a line yet.
    Unused,
    /// It has completed an encrypted handshake or sent a line.
    Established,
}

#[derive(Clone, Copy)]
pub(crate) struct Progress {
    pub(crate) stage: Stage,
    /// When the stage was reached or the last line arrived, in milliseconds since 1970.
    pub(crate) at: u64,
}

impl Caller {
    pub(crate) fn new(
        id: u64,
        addr: SocketAddr,
        outbox: Arc<Outbox>,
        kind: ServerKind,
        progress: Progress,
    ) -> Caller {
        Caller {
            id,
            addr,
            outbox,
            in_flight: Mutex::default(),
            finished: Condvar::new(),
            kind,
            progress: Mutex::new(progress),
            is_served: AtomicBool::new(false),
            is_node: AtomicBool::new(false),
        }
    }

    /// Records that the connection has made progress.
    pub(crate) fn reach(&self, stage: Stage, now: u64) {
        *self.progress.lock() = Progress { stage, at: now };
    }

    pub(crate) fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    /// Records that we have started reading requests.
    pub(crate) fn serve(&self, handshake: &Handshake) {
        self.is_node.store(handshake.is_with_node, Ordering::SeqCst);
        self.is_served.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_node(&self) -> bool {
        self.is_node.load(Ordering::SeqCst)
    }

    pub(crate) fn is_served(&self) -> bool {
        self.is_served.load(Ordering::SeqCst)
    }

    /// Returns whether no requests or answers are in progress.
    pub(crate) fn is_idle(&self) -> bool {
        *self.in_flight.lock() == 0 && !self.outbox.is_sending()
    }

    /// Counts a request as in progress. While there are too many, this waits, and calls `make_room`
    /// at intervals.
    pub(crate) fn begin(&self, make_room: impl Fn()) {
        let mut in_flight = self.wait_for(MAX_IN_FLIGHT - 1, make_room);
        *in_flight += 1;
    }

    /// Counts a request as finished.
    pub(crate) fn finish(&self) {
        *self.in_flight.lock() -= 1;
        self.finished.notify_all();
    }

    /// Waits until all answers are sent, or the connection is closed.
    pub(crate) fn wait_until_done(&self) {
        let mut in_flight = self.wait_for(0, || {});
        while self.outbox.is_sending() {
            in_flight = self.finished.wait_for(in_flight, CHECK_INTERVAL).guard;
        }
    }

    /// Waits until at most `most` requests are in progress, or the connection is closed.
    fn wait_for(&self, most: usize, make_room: impl Fn()) -> MutexGuard<'_, usize> {
        let mut in_flight = self.in_flight.lock();
        while *in_flight > most && !self.outbox.is_closed() {
            in_flight = self.finished.wait_for(in_flight, CHECK_INTERVAL).guard;
            if *in_flight > most {
                drop(in_flight);
                make_room();
                in_flight = self.in_flight.lock();
            }
        }
        in_flight
    }
}
