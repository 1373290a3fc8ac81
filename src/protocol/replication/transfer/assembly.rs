//! Reassembles bytes that arrive in pieces, in any order.

use std::iter;
use std::ops::Range;

use crate::protocol::wire::put_range;

/// The maximum number of gaps to track. A piece that would create more is dropped.
const MAX_GAPS: usize = 256;
/// The maximum encoded size of a byte range in a request.
const RANGE_BYTES: usize = 10;

/// Puts pieces together, and tracks which ranges are still missing.
#[derive(Debug)]
pub(crate) struct Assembly {
    size: usize,
    /// Empty before the first piece.
    bytes: Vec<u8>,
    missing: Vec<Range<usize>>,
}

impl Assembly {
    pub(crate) fn new(size: usize) -> Self {
        Assembly { size, bytes: Vec::new(), missing: iter::once(0..size).collect() }
    }

    pub(crate) fn has_begun(&self) -> bool {
        !self.bytes.is_empty()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    pub(crate) fn missing(&self) -> &[Range<usize>] {
        &self.missing
    }

    /// Encodes as many of the missing ranges as fit in `room` bytes.
    pub(crate) fn encode_missing(&self, room: usize) -> Vec<u8> {
        let mut ranges = Vec::new();
        for range in self.missing.iter().take(room / RANGE_BYTES) {
            put_range(&mut ranges, range);
        }
        ranges
    }

    /// Adds a piece. Returns whether it filled in any missing bytes.
    pub(crate) fn put(&mut self, start: usize, piece: &[u8]) -> bool {
        let end = start.saturating_add(piece.len());
        let mut gaps = Vec::new();
        for gap in &self.missing {
            let before_piece = gap.start..gap.end.min(start);
            let after_piece = gap.start.max(end)..gap.end;
            for rest in [before_piece, after_piece] {
                if !rest.is_empty() {
                    gaps.push(rest);
                }
            }
        }
        if end > self.size || gaps == self.missing || gaps.len() > MAX_GAPS {
            return false;
        }
        if !self.has_begun() {
            self.bytes = vec![0; self.size];
        }
        self.bytes[start..end].copy_from_slice(piece);
        self.missing = gaps;
        true
    }

    pub(crate) fn take_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}
