//! A bounded buffer for a connection's outgoing lines. Senders wait for a slow reader only when it
//! is full.

use std::io;
use std::net::Shutdown;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use grapevine_cluster::support::hang_up;

use crate::lock::{Condvar, Mutex, MutexGuard};
use crate::net::budget::{MemoryBudget, Reservation, SMALL};
use crate::net::encryption::Session;
use crate::net::frames::Sealer;
use crate::net::pieces::{Backlog, PIECE};
use crate::net::sockets::{self, Stream, WRITE_TIMEOUT};
use crate::sync::{self, AtomicBool, AtomicU64, Ordering};
use crate::threads;

/// How many bytes each connection can buffer before it draws on the shared budget.
const OWN_BYTES: usize = 1 << 20;
/// A connection with a backlog is closed if its reader consumes fewer than [`PROGRESS`] bytes in
/// this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS: usize = 64 << 10;
/// A sender waiting for buffer space gives up if the reader consumes fewer than [`PROGRESS`] bytes
/// in this time.
const PATIENCE: Duration = Duration::from_secs(2);
/// The write timeout on a writer thread, which then checks the reader's progress.
const WRITER_TIMEOUT: Duration = Duration::from_millis(100);
/// How many batches a sender writes before handing over to a writer thread.
/// The sender is a caller or handler, so it has other work to do.
const ROUNDS: usize = 64;

/// The sending half of a connection, shared by all senders.
///
/// If no other thread is writing, a sender writes its line itself. Otherwise it appends the line to
/// a buffer that the writing thread sends in one piece, which saves system calls under load. If the
/// reader is slow, a dedicated writer thread takes over, memory permitting.
pub(crate) struct Outbox {
    stream: Arc<Stream>,
    /// Encrypts the lines, unless the connection is plain. Only the writing thread uses it. Lines
    /// in the buffer are not encrypted yet.
    sealer: OnceLock<Mutex<Sealer>>,
    state: Mutex<State>,
    /// Notified when the buffer has space again, if a sender waits for it.
    has_space: Condvar,
    /// The number of bytes that the OS has accepted.
    written: AtomicU64,
    /// Whether further lines are refused. Set while `state` is locked.
    closed: AtomicBool,
}

struct State {
    waiting: Backlog,
    /// Whether long lines are sent in pieces. Otherwise, all lines keep their order.
    splits_long_lines: bool,
    /// Whether a thread is writing. It also sends the lines in `waiting`.
    writing: bool,
    /// The number of bytes that the writing thread has taken.
    taken: usize,
    /// The number of senders waiting for space.
    senders: usize,
    /// How many bytes can be buffered without a reservation.
    own_bytes: usize,
    /// The memory for what exceeds `own_bytes`.
    reservation: Reservation,
    /// Whether the connection was closed because its reader is too slow.
    was_too_slow: bool,
}

impl State {
    /// Reserves memory for buffering a line. Returns `false` if there isn't enough.
    fn reserve(&mut self, len: usize) -> bool {
        let bytes = self.taken + self.waiting.len() + len;
        self.reservation.resize_to_half(bytes.saturating_sub(self.own_bytes))
    }
}

/// Why a line wasn't sent. The peer may have received part of it, but never all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unsent {
    /// The buffer has no space for the line.
    Full,
    Closed,
}

/// The outcome of writing a part of the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Written {
    All,
    /// Another thread writes the rest.
    HandedOver,
    /// The connection is broken, or its reader is too slow.
    Failed,
}

/// The thread that writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    /// A caller or a handler, which has other work to do.
    Sender { return_by: Option<Instant> },
    /// A thread that was started for a slow reader.
    Dedicated,
}

impl Outbox {
    /// Creates the outbox. `budget` is for the unsent data of all connections.
    pub(crate) fn new(stream: &Arc<Stream>, budget: &Arc<MemoryBudget>) -> Arc<Outbox> {
        let state = State {
            waiting: Backlog::default(),
            splits_long_lines: false,
            writing: false,
            taken: 0,
            senders: 0,
            own_bytes: OWN_BYTES,
            reservation: Reservation::none(budget),
            was_too_slow: false,
        };
        Arc::new(Outbox {
            stream: stream.clone(),
            sealer: OnceLock::new(),
            state: Mutex::new(state),
            has_space: Condvar::new(),
            written: AtomicU64::new(0),
            closed: AtomicBool::new(false),
        })
    }

    /// Makes nearly all buffered data count toward the budget. This is for connections that anyone
    /// can open, whose allowances would otherwise add up to gigabytes.
    pub(crate) fn reduce_allowance(&self) {
        self.state.lock().own_bytes = SMALL / 4;
    }

    /// Lets short lines pass long ones, which only another node understands.
    pub(crate) fn split_long_lines(&self) {
        self.state.lock().splits_long_lines = true;
        sockets::limit_unsent(&self.stream, PIECE);
    }

    /// Enables encryption. This must be called before anything is sent.
    pub(crate) fn seal(&self, session: Session) {
        self.sealer.get_or_init(|| Mutex::new(Sealer::new(session)));
    }

    /// Sends a line, which must end in a newline. The buffer grows as far as the budget allows, and
    /// after that this waits for the reader until `deadline`.
    pub(crate) fn send(self: &Arc<Self>, line: &[u8], deadline: Instant) -> Result<(), Unsent> {
        self.send_as(Writer::Sender { return_by: None }, line, deadline)
    }

    /// Like `send`, but never waits for space, and returns by `deadline`.
    pub(crate) fn send_request(
        self: &Arc<Self>,
        line: &[u8],
        deadline: Instant,
    ) -> Result<(), Unsent> {
        self.send_as(Writer::Sender { return_by: Some(deadline) }, line, sync::now())
    }

    fn send_as(
        self: &Arc<Self>,
        sender: Writer,
        line: &[u8],
        deadline: Instant,
    ) -> Result<(), Unsent> {
        let mut state = self.wait_for_space(line.len(), deadline)?;
        if self.is_closed() {
            return Err(Unsent::Closed);
        }
        // Without the memory to buffer a long line, its sender has to write it as a whole.
        let is_split = state.splits_long_lines && line.len() > SMALL && state.reserve(line.len());
        if is_split {
            state.waiting.push_in_pieces(line);
        } else if state.writing {
            state.waiting.push(line);
        }
        if state.writing {
            return Ok(());
        }
        state.writing = true;
        let mut first_piece = Vec::new();
        let mut bytes = line;
        if is_split {
            state.waiting.take(&mut first_piece);
            bytes = &first_piece;
        }
        drop(state);
        match self.write_all(bytes, sender) {
            Written::All => self.write_backlog(sender),
            Written::HandedOver => {}
            Written::Failed => {
                self.close();
                return Err(Unsent::Closed);
            }
        }
        Ok(())
    }

    /// Writes what is left of this sender's line, and what others have buffered in the meantime.
    fn write_backlog(self: &Arc<Self>, sender: Writer) {
        let mut lines = Vec::new();
        let mut rounds = 0;
        while self.take_waiting(&mut lines) {
            rounds += 1;
            if rounds >= ROUNDS && self.hand_over(&lines, sender) {
                return;
            }
            match self.write_all(&lines, sender) {
                Written::All => {}
                Written::HandedOver => return,
                Written::Failed => {
                    self.close();
                    return;
                }
            }
        }
    }

    /// Waits until a line can be buffered or written, or the outbox is closed. Gives up at
    /// `deadline`, and earlier if the reader is stuck.
    fn wait_for_space(
        &self,
        len: usize,
        deadline: Instant,
    ) -> Result<MutexGuard<'_, State>, Unsent> {
        let mut state = self.state.lock();
        // The reader's progress is checked at intervals of `PATIENCE`.
        let mut written_at_last_check = None;
        let mut next_check = None;
        while state.writing && !self.is_closed() && !state.reserve(len) {
            let now = sync::now();
            if next_check.is_none_or(|check| now >= check) {
                let written = self.written.load(Ordering::Relaxed);
                let is_stuck =
                    written_at_last_check.is_some_and(|before| written - before < PROGRESS as u64);
                if now >= deadline || is_stuck {
                    return Err(Unsent::Full);
                }
                written_at_last_check = Some(written);
                next_check = Some(deadline.min(now + PATIENCE));
            }
            state.senders += 1;
            state = self.has_space.wait_until(state, next_check.unwrap_or(now)).guard;
            state.senders -= 1;
        }
        Ok(state)
    }

    /// Takes the next batch. Returns `false` if there is none: this thread must stop writing.
    fn take_waiting(&self, lines: &mut Vec<u8>) -> bool {
        let mut state = self.state.lock();
        state.waiting.take(lines);
        state.taken = lines.len();
        state.reserve(0);
        if state.senders > 0 {
            self.has_space.notify_all();
        }
        state.writing = !lines.is_empty();
        if !state.writing && self.is_closed() {
            let _ = self.stream.shutdown(Shutdown::Write);
        }
        state.writing
    }

    /// Writes `bytes` from `written` on. Encrypted bytes count as written: the sealer keeps them,
    /// and sends them before anything else.
    fn write(&self, bytes: &[u8], written: &mut usize) -> io::Result<()> {
        let Some(sealer) = self.sealer.get() else {
            while *written < bytes.len() {
                *written += self.write_some(&bytes[*written..])?;
            }
            return Ok(());
        };
        let mut sealer = sealer.lock();
        loop {
            while !sealer.rest().is_empty() {
                let sent = self.write_some(sealer.rest())?;
                sealer.on_sent(sent);
            }
            if *written == bytes.len() {
                sealer.free_long_frame();
                return Ok(());
            }
            *written += sealer.seal(&bytes[*written..])?;
        }
    }

    fn write_some(&self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match sockets::write(&self.stream, bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(written) => {
                    self.written.fetch_add(written as u64, Ordering::Relaxed);
                    return Ok(written);
                }
                failed => return failed,
            }
        }
    }

    /// Starts a writer thread for the remaining bytes, so that the sender need not wait. Returns
    /// `false` if there is no memory for them and the sender still has time to write them itself.
    fn hand_over(self: &Arc<Self>, rest: &[u8], from: Writer) -> bool {
        let Writer::Sender { return_by } = from else { return false };
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.taken, rest.len());
        // This exceeds the budget by one line at most, since no other fits until it is written.
        if !state.reserve(0) && return_by.is_none_or(|time| sync::now() < time) {
            state.taken = before;
            return false;
        }
        drop(state);
        let outbox = self.clone();
        let rest = rest.to_vec();
        let started = threads::spawn("writer", move || outbox.write_until_empty(rest));
        if let Err(error) = started {
            log::warn!("closing a connection: cannot start its writer thread: {error}");
            self.close();
        }
        true
    }

    /// The body of a writer thread, which writes `bytes` and then keeps going until the buffer is
    /// empty.
    fn write_until_empty(self: &Arc<Self>, mut bytes: Vec<u8>) {
        let _ = self.stream.set_write_timeout(Some(WRITER_TIMEOUT));
        while self.write_all(&bytes, Writer::Dedicated) == Written::All {
            if !self.take_waiting(&mut bytes) {
                let _ = self.stream.set_write_timeout(Some(WRITE_TIMEOUT));
                return;
            }
        }
        self.close();
    }

    /// Writes the bytes. If the reader is slow, a sender tries to hand the rest over to a writer
    /// thread. Failing that, it waits for [`STALL_TIMEOUT`] at most, even if the reader takes data.
    fn write_all(self: &Arc<Self>, bytes: &[u8], writer: Writer) -> Written {
        let mut written = 0;
        let mut written_before_stall = 0;
        let mut stalled_since = None;
        loop {
            match self.write(bytes, &mut written) {
                Ok(()) => return Written::All,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return Written::Failed,
            }
            if self.hand_over(&bytes[written..], writer) {
                return Written::HandedOver;
            }
            let now = sync::now();
            let has_progressed = written - written_before_stall >= PROGRESS;
            if writer == Writer::Dedicated && has_progressed {
                stalled_since = Some(now);
                written_before_stall = written;
            }
            let since = *stalled_since.get_or_insert(now);
            if now - since > STALL_TIMEOUT {
                self.state.lock().was_too_slow = true;
                return Written::Failed;
            }
        }
    }

    /// Sends a line, unless the outbox is closed. Waits for a slow reader, and closes the
    /// connection if that does not help.
    pub(crate) fn send_or_close(self: &Arc<Self>, line: &[u8]) {
        self.send_or_close_by(line, sync::now() + STALL_TIMEOUT);
    }

    /// Like `send_or_close`, but waits only until `deadline`.
    pub(crate) fn send_or_close_by(self: &Arc<Self>, line: &[u8], deadline: Instant) {
        if self.send(line, deadline) == Err(Unsent::Full) {
            self.state.lock().was_too_slow = true;
            self.close();
        }
    }

    /// Closes the connection in both directions. Lines that were not sent yet are dropped.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        self.closed.store(true, Ordering::SeqCst);
        state.waiting = Backlog::default();
        state.writing = false;
        state.taken = 0;
        state.reserve(0);
        self.has_space.notify_all();
        hang_up(&**self.stream);
    }

    /// Refuses further lines, and shuts down the sending side after the last one. The peer receives
    /// them all, even if it is still sending. If we shut down both sides, the OS would reset the
    /// connection when more data arrived, and drop the last lines.
    pub(crate) fn close_sending(&self) {
        let state = self.state.lock();
        self.closed.store(true, Ordering::SeqCst);
        self.has_space.notify_all();
        if !state.writing {
            let _ = self.stream.shutdown(Shutdown::Write);
        }
    }

    /// Returns whether data is still being sent.
    pub(crate) fn is_sending(&self) -> bool {
        self.state.lock().writing
    }

    /// Returns whether the connection was closed because its reader is too slow.
    pub(crate) fn was_too_slow(&self) -> bool {
        self.state.lock().was_too_slow
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn requests_keep_their_deadline_without_memory() {
        let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = Stream::new(TcpStream::connect(frozen.local_addr().unwrap()).unwrap());
        sockets::prepare(&stream).unwrap();
        let outbox = Outbox::new(&Arc::new(stream), &MemoryBudget::new(0));
        let deadline = sync::now() + Duration::from_millis(20);
        assert_eq!(outbox.send_request(&vec![b'\n'; 16 << 20], deadline), Ok(()));
        assert_eq!(outbox.send_request(b"\n", deadline), Err(Unsent::Full));
        outbox.close();
    }

    /// A partially written frame resumes where it left off.
    #[test]
    fn encrypted_lines_wait_for_a_slow_reader() {
        use crate::net::encryption::sessions;
        use crate::net::frames::Incoming;

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near =
            Arc::new(Stream::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap()));
        sockets::prepare(&near).unwrap();
        let far = Arc::new(Stream::new(listener.accept().unwrap().0));
        let (ours, theirs) = sessions();
        let (outbox, mut incoming) =
            (Outbox::new(&near, &MemoryBudget::new(64 << 20)), Incoming::sealed(&far, theirs));
        outbox.seal(ours);
        let text: Vec<u8> = (0..9_000_001).map(|n: u32| (n % 249) as u8).collect();
        let (long, short) = text.split_at(text.len() - 1_000);
        outbox.send(long, sync::now()).unwrap();
        assert!(outbox.is_sending(), "nobody reads");
        short.chunks(100).for_each(|line| outbox.send(line, sync::now()).unwrap());
        let (mut came, mut buffer) = (Vec::new(), vec![0; 10_000]);
        while came.len() < text.len() {
            match incoming.read(&mut buffer) {
                Ok(read) => came.extend_from_slice(&buffer[..read]),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::Interrupted, "{error}"),
            }
        }
        assert!(came == text);
    }
}
