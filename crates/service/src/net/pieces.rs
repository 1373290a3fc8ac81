//! Between two nodes, a long line travels in pieces, so that short lines can pass it.
//!
//! Each piece is a line of its own that starts with [`MORE`] or [`LAST`], which no JSON text does.
//! Long lines follow one another, so a reader only assembles one at a time.
//!
//! A second connection for large calls wouldn't be enough. A caller can't know which result will be
//! large, and by the time it finds out, its small calls have been sent.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::net::budget::{MemoryBudget, Reservation, SMALL};
use crate::sync;

/// The length of a piece with its marker and newline. It fills exactly one encrypted frame.
pub(crate) const PIECE: usize = 16 << 10;
/// Starts every piece of a line but the last.
const MORE: u8 = b'+';
const LAST: u8 = b'=';

/// Lines that wait to be sent.
#[derive(Default)]
pub(crate) struct Backlog {
    whole: Vec<u8>,
    pieces: VecDeque<Vec<u8>>,
    piece_bytes: usize,
}

impl Backlog {
    /// The number of bytes that wait.
    pub(crate) fn len(&self) -> usize {
        self.whole.len() + self.piece_bytes
    }

    pub(crate) fn push(&mut self, line: &[u8]) {
        self.whole.extend_from_slice(line);
    }

    /// Adds a line that later ones may pass.
    pub(crate) fn push_in_pieces(&mut self, line: &[u8]) {
        let text = line.strip_suffix(b"\n").unwrap_or(line);
        let mut chunks = text.chunks(PIECE - 2).peekable();
        while let Some(chunk) = chunks.next() {
            let marker = if chunks.peek().is_some() { MORE } else { LAST };
            let piece = [&[marker], chunk, b"\n"].concat();
            self.piece_bytes += piece.len();
            self.pieces.push_back(piece);
        }
    }

    /// Replaces `batch` with what to send next: all whole lines, and then enough pieces to outweigh
    /// them. That leaves long lines at least half of a busy connection.
    pub(crate) fn take(&mut self, batch: &mut Vec<u8>) {
        // Free the memory of a large batch.
        if batch.capacity() > SMALL {
            *batch = Vec::new();
        }
        batch.clear();
        std::mem::swap(&mut self.whole, batch);
        let enough = 2 * batch.len();
        while batch.len() <= enough
            && let Some(piece) = self.pieces.pop_front()
        {
            self.piece_bytes -= piece.len();
            batch.extend_from_slice(&piece);
        }
    }
}

/// The reason for refusing a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LineRefused {
    /// The line is longer than allowed.
    TooLong,
    /// The memory budget for long lines is used up.
    NoMemory,
}

/// A long line that is being put together.
pub(crate) struct Assembly {
    limit: usize,
    /// How long to wait for memory.
    patience: Duration,
    line: Vec<u8>,
    reservation: Reservation,
    /// When the first piece arrived. `None` between lines.
    begun: Option<Instant>,
    /// Whether the remaining pieces are skipped.
    is_refused: bool,
}

impl Assembly {
    pub(crate) fn new(limit: usize, patience: Duration, budget: &Arc<MemoryBudget>) -> Assembly {
        Assembly {
            limit,
            patience,
            line: Vec::new(),
            reservation: Reservation::none(budget),
            begun: None,
            is_refused: false,
        }
    }

    /// Adds a piece, without its newline. Returns whether the line is now complete. After an error,
    /// the rest of that line is skipped.
    pub(crate) fn add(&mut self, piece: &[u8]) -> Result<bool, LineRefused> {
        let Some((&marker, text)) = piece.split_first() else { return Ok(false) };
        let is_last = marker == LAST;
        self.begun = if is_last { None } else { self.begun.or_else(|| Some(sync::now())) };
        if self.is_refused {
            self.is_refused = !is_last;
            return Ok(false);
        }
        let appended = self.append(text);
        self.is_refused = appended.is_err() && !is_last;
        appended.map(|()| is_last)
    }

    /// The line so far. If it was refused, this is its beginning.
    pub(crate) fn line(&mut self) -> &mut [u8] {
        &mut self.line
    }

    /// Frees a line that is complete or was refused.
    pub(crate) fn free_if_done(&mut self) {
        if self.begun.is_none() || self.is_refused {
            self.line = Vec::new();
            self.reservation.resize(0, Duration::ZERO);
        }
    }

    /// Whether a line has been incomplete for longer than `time`.
    pub(crate) fn is_overdue(&self, time: Duration) -> bool {
        self.begun.is_some_and(|begun| sync::now() - begun > time)
    }

    fn append(&mut self, text: &[u8]) -> Result<(), LineRefused> {
        let len = self.line.len() + text.len();
        if self.line.is_empty() {
            // Keep the envelope in any case, so that a refusal can name the call.
            self.line.extend_from_slice(&text[..text.len().min(PIECE)]);
        }
        if len > self.limit {
            return Err(LineRefused::TooLong);
        }
        if len > self.line.capacity() {
            let size = len.next_power_of_two().min(self.limit);
            if size > SMALL && !self.reservation.resize(size, self.patience) {
                return Err(LineRefused::NoMemory);
            }
            self.line.reserve_exact(size - self.line.len());
        }
        let missing = len - self.line.len();
        self.line.extend_from_slice(&text[text.len() - missing..]);
        Ok(())
    }
}

pub(crate) fn is_piece(line: &[u8]) -> bool {
    matches!(line.first(), Some(&(MORE | LAST)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(byte: u8, len: usize) -> Vec<u8> {
        [vec![byte; len], vec![b'\n']].concat()
    }

    #[test]
    fn short_lines_pass_a_long_one_but_leave_it_half_of_the_connection() {
        let mut backlog = Backlog::default();
        let mut batch = Vec::new();
        backlog.push_in_pieces(&line(b'l', 1 << 20));
        backlog.take(&mut batch);
        assert_eq!(batch.len(), PIECE);
        for _ in 0..100 {
            backlog.push(&line(b's', 999));
        }
        backlog.take(&mut batch);
        let (short, pieces) = batch.split_at(100_000);
        assert!(!short.contains(&b'l'));
        assert_eq!(pieces.len(), 7 * PIECE);
    }

    #[test]
    fn memory_of_long_lines_is_freed() {
        let mut backlog = Backlog::default();
        let mut batch = Vec::new();
        backlog.push(&line(b'l', 8 << 20));
        backlog.take(&mut batch);
        assert!(batch.len() > 8 << 20);
        backlog.take(&mut batch);
        assert!(backlog.whole.capacity() + batch.capacity() <= 2 * SMALL);
    }

    #[test]
    fn a_refused_line_is_reported_once_and_spares_the_next() {
        let cases = [(100_000, 1 << 20, LineRefused::TooLong), (1 << 20, 0, LineRefused::NoMemory)];
        for (limit, free, reason) in cases {
            let budget = MemoryBudget::new(4 << 20);
            let _others = [2 << 20, (2 << 20) - free].map(|it| Reservation::take(&budget, it));
            let mut backlog = Backlog::default();
            backlog.push_in_pieces(&line(b'a', 200_000));
            backlog.push_in_pieces(&line(b'b', 50_000));
            let mut assembly = Assembly::new(limit, Duration::ZERO, &budget);
            let mut outcomes = Vec::new();
            for piece in backlog.pieces {
                assembly.free_if_done();
                let added = assembly.add(&piece[..piece.len() - 1]);
                if added != Ok(false) {
                    outcomes.push((added, assembly.line()[0]));
                }
            }
            assert_eq!(outcomes, [(Err(reason), b'a'), (Ok(true), b'b')]);
            assert_eq!(assembly.line().len(), 50_000);
        }
    }

    #[test]
    fn a_line_without_its_last_piece_becomes_overdue() {
        let mut assembly = Assembly::new(100, Duration::ZERO, &MemoryBudget::new(0));
        assert_eq!(assembly.add(b"+{"), Ok(false));
        while !assembly.is_overdue(Duration::ZERO) {}
        assert_eq!(assembly.add(b"=}"), Ok(true));
        assert!(!assembly.is_overdue(Duration::ZERO));
    }
}
