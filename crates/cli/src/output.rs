//! The output of a command: its result, or its error message.

use std::borrow::Cow;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use grapevine_cluster::support::{NotText, decode_lossy, decode_text};
use grapevine_service::json;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::value::RawValue;

use crate::protocol::describe;
use crate::shell::Started;

/// The maximum size of a result, in bytes.
pub const MAX_RESULT_BYTES: usize = 8 << 20;
/// The number of bytes that are kept for an error message.
const EXCERPT_BYTES: usize = 1_024;
/// Marks the part that an excerpt leaves out.
const GAP: &str = " [...] ";
/// How often to check whether a command has exited. Its pipes don't reveal that while a background
/// process holds them open.
const CHECK_PERIOD: Duration = Duration::from_millis(20);

/// The output of a command so far.
pub struct Output {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    /// The most that may be printed on standard output, or `None` to keep an excerpt of any amount.
    limit: Option<usize>,
}

/// Why `collect` returned.
pub enum Stopped {
    Ended(ExitStatus),
    /// The command exceeded its time limit.
    TooLate,
    /// The command printed more than its limit.
    TooMuch,
}

/// A command's standard output or standard error, until it is closed.
struct Pipe<R> {
    reader: Option<R>,
    most: usize,
}

impl Output {
    /// Keeps all of standard output up to a limit, and an excerpt of standard error.
    pub fn keeping(limit: usize) -> Output {
        Output { limit: Some(limit), ..Output::for_log() }
    }

    /// Keeps only excerpts, so the command may print any amount.
    pub fn for_log() -> Output {
        Output { stdout: Vec::new(), stderr: Vec::new(), limit: None }
    }

    /// Reads until the command exits. Background processes may hold its pipes open for longer.
    pub fn collect(&mut self, started: &Started, deadline: Instant) -> io::Result<Stopped> {
        let (stdout, stderr) = started.take_outputs();
        let most = self.limit.map_or(EXCERPT_BYTES, |limit| limit + 1);
        let mut stdout = Pipe { reader: stdout, most };
        let mut stderr = Pipe { reader: stderr, most: EXCERPT_BYTES };
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if stdout.reader.is_none() && stderr.reader.is_none() {
                return Ok(started.wait(left)?.map_or(Stopped::TooLate, Stopped::Ended));
            }
            // Check this before the pipes, which then contain everything that the command wrote.
            let ended = started.ended()?;
            if left.is_zero() {
                return Ok(Stopped::TooLate);
            }
            let patience = if ended.is_some() { Duration::ZERO } else { left.min(CHECK_PERIOD) };
            let [more_stdout, more_stderr] = readable([stdout.fd(), stderr.fd()], patience)?;
            if let (Some(status), false, false) = (ended, more_stdout, more_stderr) {
                return Ok(Stopped::Ended(status));
            }
            if more_stdout {
                stdout.read(&mut self.stdout)?;
            }
            if more_stderr {
                stderr.read(&mut self.stderr)?;
            }
            if self.limit.is_some_and(|limit| self.stdout.len() > limit) {
                return Ok(Stopped::TooMuch);
            }
        }
    }

    /// Returns the printed object or array, or null if nothing was printed.
    pub fn result(self) -> Result<Box<RawValue>, String> {
        let text = self.stdout_text().map_err(|error| error.to_string())?;
        if text.trim().is_empty() {
            return Ok(RawValue::NULL.to_owned());
        }
        let result: Box<RawValue> =
            json::from_slice(&mut text.into_owned().into_bytes()).map_err(|error| {
                if error.is_data() { describe(&error) } else { format!("it is not JSON: {error}") }
            })?;
        match result.get().as_bytes().first() {
            Some(b'{' | b'[' | b'n') => Ok(result),
            _ => Err("it is neither an object nor an array".to_owned()),
        }
    }

    pub fn stdout_text(&self) -> Result<Cow<'_, str>, NotText> {
        decode_text(&self.stdout)
    }

    /// Returns the excerpt of standard error after a colon, or nothing if it is empty.
    pub fn stderr_text(&self) -> String {
        labeled(": ", &self.stderr)
    }

    /// Returns both outputs as clauses to append to a message.
    pub fn summary(&self) -> String {
        labeled("; stdout: ", &self.stdout) + &labeled("; stderr: ", &self.stderr)
    }
}

impl<R: Read + AsFd> Pipe<R> {
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.reader.as_ref().map(AsFd::as_fd)
    }

    /// Reads what is available, and keeps up to `most` bytes in total. It drops the middle, because
    /// the reason for a failure usually comes first or last.
    fn read(&mut self, into: &mut Vec<u8>) -> io::Result<()> {
        let Some(reader) = &mut self.reader else { return Ok(()) };
        let mut buffer = [0; 8 << 10];
        match reader.read(&mut buffer) {
            Ok(0) => self.reader = None,
            Ok(count) => {
                into.extend_from_slice(&buffer[..count]);
                if into.len() > self.most {
                    let start = self.most / 2;
                    let end = start + GAP.len() + into.len() - self.most;
                    into.splice(start..end, GAP.bytes());
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn labeled(label: &str, output: &[u8]) -> String {
    match decode_lossy(output).trim() {
        "" => String::new(),
        text => format!("{label}{text}"),
    }
}

/// Waits until one of the pipes is readable or closed. Returns which of them are.
fn readable(pipes: [Option<BorrowedFd<'_>>; 2], patience: Duration) -> io::Result<[bool; 2]> {
    let open = pipes.iter().flatten();
    let mut polled: Vec<PollFd<'_>> =
        open.map(|fd| PollFd::from_borrowed_fd(*fd, PollFlags::IN)).collect();
    let patience = Timespec { tv_sec: 0, tv_nsec: patience.subsec_nanos().into() };
    rustix::io::retry_on_intr(|| poll(&mut polled, Some(&patience)))?;
    let mut polled = polled.iter();
    Ok(pipes.map(|pipe| {
        pipe.is_some() && polled.next().is_some_and(|polled| !polled.revents().is_empty())
    }))
}
