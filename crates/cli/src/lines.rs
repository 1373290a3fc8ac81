//! Reads lines of bounded length, and writes whole lines.

use std::io::{self, BufWriter, Read, Write};
use std::mem::take;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use zeroize::zeroize_bytes;

use crate::plain::{may_have_controls, printable_json};

/// The read size, which is large enough to bypass the standard input buffer.
const BUFFER_BYTES: usize = 8 << 10;
/// Lines that are ready at the same time are written together, until they add up to this size.
const BATCH_BYTES: usize = 32 << 10;
/// A longer line of JSON is written in pieces of up to twice this size.
const PIECE_BYTES: usize = 64 << 10;

/// Reads lines, skipping any that are too long. A line may contain encryption keys, so its memory
/// is overwritten before the next line is read.
pub struct Lines<R> {
    reader: R,
    buffer: Vec<u8>,
    /// The part of the buffer that was read but not used yet. The rest is zero.
    unused: Range<usize>,
    max_bytes: usize,
    line: Vec<u8>,
}

/// A line without its newline.
#[derive(Debug, PartialEq)]
pub enum Line<'a> {
    Bytes(&'a mut [u8]),
    /// The line was skipped, except for its first few kilobytes.
    TooLong {
        start: &'a [u8],
    },
}

impl<R: Read> Lines<R> {
    pub fn new(reader: R, max_bytes: usize) -> Self {
        let line = Vec::with_capacity(BUFFER_BYTES.min(max_bytes));
        Lines { reader, buffer: vec![0; BUFFER_BYTES], unused: 0..0, max_bytes, line }
    }

    /// Returns the next line, or `None` at the end. The last line doesn't need a newline.
    pub fn next(&mut self) -> io::Result<Option<Line<'_>>> {
        self.next_within(|_| true)
    }

    /// Whether part of the next line has already been read.
    pub fn has_buffered_input(&self) -> bool {
        !self.unused.is_empty()
    }

    /// Whether all of the next line has already been read.
    pub fn has_buffered_line(&self) -> bool {
        memchr::memchr(b'\n', &self.buffer[self.unused.clone()]).is_some()
    }

    /// Overwrites the last line, and releases its memory if it was large.
    pub fn release(&mut self) {
        wipe(&mut self.line);
        self.line.shrink_to(BUFFER_BYTES);
    }

    /// Like [`Lines::next`], but also skips the line if `has_room` refuses its length so far.
    pub fn next_within(
        &mut self,
        mut has_room: impl FnMut(usize) -> bool,
    ) -> io::Result<Option<Line<'_>>> {
        self.release();
        let mut too_long = false;
        let mut any = false;
        loop {
            if self.unused.is_empty() {
                match self.reader.read(&mut self.buffer) {
                    Ok(0) => break,
                    Ok(count) => self.unused = 0..count,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(error) => return Err(error),
                }
            }
            any = true;
            let chunk = &mut self.buffer[self.unused.clone()];
            let end = memchr::memchr(b'\n', chunk);
            let part = &mut chunk[..end.unwrap_or(self.unused.len())];
            if !too_long {
                append(&mut self.line, part);
                too_long = self.line.len() > self.max_bytes || !has_room(self.line.len());
                if too_long {
                    keep_start(&mut self.line);
                }
            }
            self.unused.start += part.len() + usize::from(end.is_some());
            zeroize_bytes(part);
            if end.is_some() {
                break;
            }
        }
        Ok(match (any, too_long) {
            (false, _) => None,
            (true, true) => Some(Line::TooLong { start: &self.line }),
            (true, false) => Some(Line::Bytes(&mut self.line)),
        })
    }
}

impl<R> Drop for Lines<R> {
    fn drop(&mut self) {
        wipe(&mut self.line);
        zeroize_bytes(&mut self.buffer);
    }
}

/// Overwrites a line. Memory beyond its end was overwritten before.
fn wipe(line: &mut Vec<u8>) {
    zeroize_bytes(line);
    line.clear();
}

/// Overwrites and releases all but the start of a line.
fn keep_start(line: &mut Vec<u8>) {
    let start = line[..line.len().min(BUFFER_BYTES)].to_vec();
    wipe(line);
    *line = start;
}

/// Appends to a line. If the line has to move, its old memory is overwritten.
fn append(line: &mut Vec<u8>, part: &[u8]) {
    if line.capacity() - line.len() < part.len() {
        let mut larger = Vec::with_capacity((line.len() + part.len()).max(line.capacity() * 2));
        larger.extend_from_slice(line);
        wipe(line);
        *line = larger;
    }
    line.extend_from_slice(part);
}

/// An output that several threads write lines to.
#[derive(Clone)]
pub struct Writer(Arc<Mutex<Box<dyn Write + Send>>>);

impl Writer {
    pub fn new(output: impl Write + Send + 'static) -> Writer {
        Writer(Arc::new(Mutex::new(Box::new(output))))
    }

    /// Writes a line, which must include its newline.
    pub fn write(&self, line: &str) -> io::Result<()> {
        let mut output = self.lock();
        output.write_all(line.as_bytes())?;
        output.flush()
    }

    /// Writes lines in batches. Other threads can write between two batches.
    pub fn write_all(&self, lines: impl Iterator<Item = String>) -> io::Result<()> {
        let mut lines = lines.fuse();
        while let Some(first) = lines.next() {
            self.write_batch(first, &mut lines)?;
        }
        Ok(())
    }

    /// Writes a line together with as many of the following ones as make a batch.
    pub fn write_batch(
        &self,
        mut batch: String,
        mut following: impl Iterator<Item = String>,
    ) -> io::Result<()> {
        while batch.len() < BATCH_BYTES
            && let Some(line) = following.next()
        {
            batch += &line;
        }
        self.write(&batch)
    }

    /// Writes a line of JSON while it is being formatted, so that a long one is never in memory.
    ///
    /// Drops `held` when it is this line's turn: after waiting for a slow reader, but before the
    /// reader can react to the line.
    pub fn write_json<T>(&self, json: &impl Serialize, held: T) -> io::Result<()> {
        let mut output = self.lock();
        drop(held);
        let line = JsonLine { output: &mut *output, piece: Vec::new() };
        // In a build for size, this collects short tokens much faster than a `Vec` does.
        let mut tokens = BufWriter::with_capacity(1 << 10, line);
        serde_json::to_writer(&mut tokens, json)?;
        tokens.into_inner()?.write_piece("\n")?;
        output.flush()
    }

    fn lock(&self) -> MutexGuard<'_, Box<dyn Write + Send>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Passes JSON on in pieces, and escapes what a terminal would act on. It expects whole characters,
/// which is how `serde_json` writes.
struct JsonLine<'a> {
    output: &'a mut dyn Write,
    piece: Vec<u8>,
}

impl JsonLine<'_> {
    fn write_piece(&mut self, end: &str) -> io::Result<()> {
        if may_have_controls(&self.piece) {
            let piece = String::from_utf8(take(&mut self.piece)).map_err(io::Error::other)?;
            self.piece = printable_json(piece).into_bytes();
        }
        self.piece.extend_from_slice(end.as_bytes());
        self.output.write_all(&self.piece)?;
        self.piece.clear();
        Ok(())
    }
}

impl Write for JsonLine<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.piece.len() >= PIECE_BYTES {
            self.write_piece("")?;
        }
        let starts_character = |&at: &usize| !matches!(bytes[at], 0x80..0xc0);
        let length = (PIECE_BYTES..bytes.len()).find(starts_character).unwrap_or(bytes.len());
        self.piece.reserve(length + "\n".len());
        self.piece.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_piece("")
    }
}

/// Returns whether the other side of a pipe or connection is closed for good.
pub fn has_hung_up(file: &impl AsFd) -> bool {
    // macOS reports a hang-up only to a poll that asks for an event.
    let mut polled = [PollFd::new(file, PollFlags::OUT)];
    let _ = rustix::io::retry_on_intr(|| poll(&mut polled, Some(&Timespec::default())));
    polled[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
}

/// Waits until [`has_hung_up`] is true.
pub fn wait_for_hang_up(file: &impl AsFd) {
    const CHECK_PERIOD: Duration = Duration::from_millis(500);
    while !has_hung_up(file) {
        // Only Linux is sure to end this wait on a hang-up. macOS cannot poll devices.
        let timeout = if cfg!(target_os = "linux") { None } else { CHECK_PERIOD.try_into().ok() };
        let waited = poll(&mut [PollFd::new(file, PollFlags::empty())], timeout.as_ref());
        if waited != Ok(0) && !has_hung_up(file) {
            std::thread::sleep(CHECK_PERIOD);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 1_000;

    #[test]
    fn only_the_end_of_the_reader_is_a_hang_up() {
        let (reader, writer) = std::os::unix::net::UnixStream::pair().unwrap();
        reader.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(!has_hung_up(&writer) && !has_hung_up(&std::fs::File::open("/dev/null").unwrap()));
        drop(reader);
        wait_for_hang_up(&writer);
    }

    #[test]
    fn long_json_is_one_printable_line_wherever_its_pieces_end() {
        for padding in 0..12 {
            let text = "x".repeat(padding) + &"é\u{202e}🍇\u{9b}".repeat(PIECE_BYTES / 3);
            let json = serde_json::json!({"long": text, "many": vec!["\u{202e}"; PIECE_BYTES]});
            let file = tempfile::NamedTempFile::new().unwrap();
            Writer::new(file.reopen().unwrap()).write_json(&json, ()).unwrap();
            let written = std::fs::read_to_string(&file).unwrap();
            assert!(written == printable_json(json.to_string()) + "\n", "with {padding} letters");
        }
    }

    fn read(input: &[u8]) -> Vec<Option<Vec<u8>>> {
        let mut lines = Lines::new(input, MAX);
        let mut all = Vec::new();
        while let Some(line) = lines.next().unwrap() {
            all.push(match line {
                Line::Bytes(bytes) => Some(bytes.to_vec()),
                Line::TooLong { .. } => None,
            });
        }
        all
    }

    #[test]
    fn input_is_split_at_line_ends() {
        assert_eq!(read(b""), []);
        assert_eq!(read(b"a\n\nb"), [Some(b"a".to_vec()), Some(Vec::new()), Some(b"b".to_vec())]);
        assert_eq!(read(b"a\n"), [Some(b"a".to_vec())]);
    }

    #[test]
    fn lines_that_are_too_long_are_skipped() {
        let most = vec![b'x'; MAX];
        let input = [&most[..], b"\n", &most, b"y\nz\n", &vec![b'w'; 1 << 20], b"\nend"].concat();
        assert_eq!(
            read(&input),
            [Some(most), None, Some(b"z".to_vec()), None, Some(b"end".to_vec())]
        );
        assert_eq!(read(&vec![b'x'; MAX + 1]), [None]);
    }
}
