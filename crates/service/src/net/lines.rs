//! Reads lines from a connection, enforcing size and time limits.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::ServiceConfig;
use crate::json::replace_lone_surrogates;
use crate::net::budget::{MemoryBudget, Reservation, SMALL};
use crate::net::frames::Incoming;
use crate::net::handshake::Handshake;
use crate::net::pieces::{self, Assembly, LineRefused, PIECE};
use crate::sync;

/// The initial size of the buffer, in bytes. Idle connections keep up to [`SMALL`].
const CHUNK: usize = 4 << 10;
/// How many bytes of a refused line are returned, which is enough to include the envelope.
const BEGINNING: usize = 16 << 10;
/// How long a long line waits for memory before it is refused.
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

/// Why there are no more lines.
#[derive(Debug)]
pub(crate) enum Ending {
    /// The other side has closed the connection. An incomplete last line is dropped.
    Closed,
    /// A line took longer than allowed.
    TooSlow,
    /// The received data failed authentication.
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
    /// `buffer[start..end]` has been received but not yet returned, and `buffer[start..searched]`
    /// contains no newline.
    start: usize,
    searched: usize,
    end: usize,
    /// When the first byte of the incomplete line arrived.
    begun: Option<Instant>,
    /// Whether the rest of the incomplete line is skipped.
    skipping: bool,
    /// Only other nodes may send a line in pieces.
    accepts_pieces: bool,
    assembly: Assembly,
}

impl Lines {
    /// Creates the reader. Reads of the connection must have a timeout, so that slow lines are
    /// noticed.
    pub(crate) fn new(
        handshake: Handshake,
        config: &ServiceConfig,
        budget: &Arc<MemoryBudget>,
    ) -> Lines {
        let limit = config.message_bytes;
        let time = config.line_time;
        Lines {
            incoming: handshake.incoming,
            limit,
            time,
            buffer: Vec::new(),
            reservation: Reservation::none(budget),
            start: 0,
            searched: 0,
            end: 0,
            begun: None,
            skipping: false,
            accepts_pieces: handshake.is_with_node,
            assembly: Assembly::new(limit, BUDGET_TIMEOUT.min(time), budget),
        }
    }

    /// Returns the next non-empty line, without its line ending.
    pub(crate) fn next(&mut self) -> Result<Line<'_>, Ending> {
        loop {
            self.assembly.free_if_done();
            if let Some(line) = self.take_buffered_line() {
                if self.accepts_pieces && pieces::is_piece(&self.buffer[line.clone()]) {
                    match self.assembly.add(&self.buffer[line]) {
                        Ok(false) => continue,
                        Ok(true) => return Ok(whole(self.assembly.line())),
                        Err(refused) => return Ok(beginning(self.assembly.line(), refused)),
                    }
                }
                if line.len() > self.limit {
                    return Ok(beginning(&self.buffer[line], LineRefused::TooLong));
                }
                return Ok(whole(&mut self.buffer[line]));
            }
            if self.assembly.is_overdue(self.time) {
                return Err(Ending::TooSlow);
            }
            if self.skipping {
                self.start = self.end;
            }
            if let Err(refused) = self.make_room() {
                let line = self.start..self.end;
                self.start = self.end;
                self.skipping = true;
                return Ok(beginning(&self.buffer[line], refused));
            }
            if !self.read()? {
                return Ok(Line::None);
            }
        }
    }

    /// Consumes the next complete line in the buffer, and returns its position without the line
    /// ending. Empty lines, and the rest of a refused line, are passed over.
    fn take_buffered_line(&mut self) -> Option<Range<usize>> {
        while let Some(offset) = memchr::memchr(b'\n', &self.buffer[self.searched..self.end]) {
            let line_feed = self.searched + offset;
            let mut line = self.start..line_feed;
            self.start = line_feed + 1;
            self.searched = self.start;
            self.begun = None;
            if self.skipping {
                self.skipping = false;
                continue;
            }
            if self.buffer[line.clone()].ends_with(b"\r") {
                line.end -= 1;
            }
            if !line.is_empty() {
                return Some(line);
            }
        }
        self.searched = self.end;
        None
    }

    /// Makes room in the buffer for more of the incomplete line.
    fn make_room(&mut self) -> Result<(), LineRefused> {
        let len = self.end - self.start;
        let limit = if self.accepts_pieces { self.limit.max(PIECE) } else { self.limit };
        if len == 0 {
            self.start = 0;
            self.searched = 0;
            self.end = 0;
            if self.buffer.len() > SMALL {
                self.buffer = Vec::new();
                self.reservation.resize(0, Duration::ZERO);
            }
        } else if len > limit + 1 {
            // The extra byte allows for a CRLF line ending.
            return Err(LineRefused::TooLong);
        } else if self.end == self.buffer.len() && self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            self.searched -= self.start;
            self.start = 0;
            self.end = len;
        }
        if self.end == self.buffer.len() {
            let size = (self.buffer.len() * 2).max(CHUNK).min(limit + CHUNK);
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
            let has_data = match read {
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
            if has_data {
                return Ok(true);
            }
        }
    }
}

fn whole(line: &mut [u8]) -> Line<'_> {
    replace_lone_surrogates(line);
    Line::Whole(line)
}

fn beginning(line: &[u8], refused: LineRefused) -> Line<'_> {
    Line::Beginning(&line[..line.len().min(BEGINNING)], refused)
}
