//! Reads lines from a connection, with limits for their size and time.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::json::replace_lone_surrogates;
use crate::net::budget::{MemoryBudget, Reservation, SMALL};
use crate::net::frames::Incoming;
use crate::sync;

/// The initial size of the buffer, in bytes. Idle connections keep up to [`SMALL`].
const CHUNK: usize = 4 << 10;
/// The part of a refused line that is returned, in bytes. It includes the envelope.
const BEGINNING: usize = 16 << 10;
/// The time for which a long line waits for memory before it is refused.
pub(crate) const BUDGET_TIMEOUT: Duration = Duration::from_secs(1);

/// The next line.
#[derive(Debug, PartialEq)]
pub(crate) enum Line<'a> {
    Whole(&'a [u8]),
    /// The beginning of a refused line. The rest of it is skipped.
    Beginning(&'a [u8], LineRefused),
    /// No line arrived for a while. The caller can check whether the connection may stay open.
    None,
}

/// The reason for refusing a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LineRefused {
    /// The line is longer than allowed.
    TooLong,
    /// The memory budget for long lines is used up.
    NoMemory,
}

/// The reason why there are no more lines.
#[derive(Debug)]
pub(crate) enum Ending {
    /// The other side has closed the connection. An incomplete last line is dropped.
    Closed,
    /// A line took longer than allowed.
    TooSlow,
    /// The received data is not authentic.
    Unauthentic(io::Error),
    Broken(io::Error),
}

/// The lines of a connection.
pub(crate) struct Lines {
    incoming: Incoming,
    limit: usize,
    time: Duration,
    buffer: Vec<u8>,
    reservation: Reservation,
    /// `buffer[start..end]` was received, but is not returned yet. `buffer[start..searched]`
    /// contains no end of a line.
    start: usize,
    searched: usize,
    end: usize,
    /// The time at which the first byte of the incomplete line arrived.
    begun: Option<Instant>,
    /// Whether the rest of the incomplete line is skipped.
    skipping: bool,
}

impl Lines {
    /// Creates the reader. Reads of `incoming` must have a time-out, so that slow lines are
    /// noticed.
    pub(crate) fn new(
        incoming: Incoming,
        limit: usize,
        time: Duration,
        budget: &Arc<MemoryBudget>,
    ) -> Lines {
        let (buffer, reservation) = (Vec::new(), Reservation::none(budget));
        Lines {
            incoming,
            limit,
            time,
            buffer,
            reservation,
            start: 0,
            searched: 0,
            end: 0,
            begun: None,
            skipping: false,
        }
    }

    /// Returns the next line that is not empty, without its end.
    pub(crate) fn next(&mut self) -> Result<Line<'_>, Ending> {
        loop {
            match memchr::memchr(b'\n', &self.buffer[self.searched..self.end]) {
                Some(at) => {
                    let (from, mut to) = (self.start, self.searched + at);
                    (self.start, self.searched) = (to + 1, to + 1);
                    self.begun = None;
                    if std::mem::take(&mut self.skipping) {
                        continue;
                    }
                    if self.buffer[from..to].ends_with(b"\r") {
                        to -= 1;
                    }
                    match to - from {
                        0 => continue,
                        len if len > self.limit => {
                            return Ok(self.beginning(from, to, LineRefused::TooLong));
                        }
                        _ => {
                            replace_lone_surrogates(&mut self.buffer[from..to]);
                            return Ok(Line::Whole(&self.buffer[from..to]));
                        }
                    }
                }
                None => self.searched = self.end,
            }
            if self.skipping {
                (self.start, self.searched) = (self.end, self.end);
            }
            if let Err(refused) = self.make_room() {
                let (from, to) = (self.start, self.end);
                (self.start, self.skipping) = (self.end, true);
                return Ok(self.beginning(from, to, refused));
            }
            if !self.read()? {
                return Ok(Line::None);
            }
        }
    }

    fn beginning(&self, from: usize, to: usize, refused: LineRefused) -> Line<'_> {
        Line::Beginning(&self.buffer[from..to.min(from + BEGINNING)], refused)
    }

    /// Makes room in the buffer for more of the incomplete line.
    fn make_room(&mut self) -> Result<(), LineRefused> {
        let len = self.end - self.start;
        if len == 0 {
            (self.start, self.searched, self.end) = (0, 0, 0);
            if self.buffer.len() > SMALL {
                self.buffer = Vec::new();
                self.reservation.resize(0, Duration::ZERO);
            }
        } else if len > self.limit + 1 {
            // The end of a line may take two bytes.
            return Err(LineRefused::TooLong);
        } else if self.end == self.buffer.len() && self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.searched, self.end, self.start) = (self.searched - self.start, len, 0);
        }
        if self.end == self.buffer.len() {
            let size = (self.buffer.len() * 2).max(CHUNK).min(self.limit + CHUNK);
            let counted = if size <= SMALL { 0 } else { size };
            if !self.reservation.resize(counted, BUDGET_TIMEOUT.min(self.time)) {
                return Err(LineRefused::NoMemory);
            }
            self.buffer.resize(size, 0);
        }
        Ok(())
    }

    /// Reads more data. Returns `false` if none arrived in time and no line is incomplete.
    fn read(&mut self) -> Result<bool, Ending> {
        loop {
            if self.start < self.end || self.incoming.is_within_a_frame() {
                self.begun.get_or_insert_with(sync::now);
            }
            let read = self.incoming.read(&mut self.buffer[self.end..]);
            let now = sync::now();
            let came = match read {
                Ok(0) => return Err(Ending::Closed),
                Ok(read) => {
                    self.end += read;
                    self.begun.get_or_insert(now);
                    true
                }
                Err(error) => match error.kind() {
                    io::ErrorKind::Interrupted => false,
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut if self.begun.is_none() => {
                        return Ok(false);
                    }
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => false,
                    io::ErrorKind::InvalidData => return Err(Ending::Unauthentic(error)),
                    _ => return Err(Ending::Broken(error)),
                },
            };
            if self.begun.is_some_and(|begun| now - begun > self.time) {
                return Err(Ending::TooSlow);
            }
            if came {
                return Ok(true);
            }
        }
    }
}
