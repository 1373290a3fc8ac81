//! The connection that every long-running command uses to outlive its agent.
//!
//! A command calls [`Link::connect`] and [`Link::wait`] in a loop. The link decides when to try
//! again, and tells the user what it is waiting for.

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::client::Client;
use crate::commands::note;
use crate::failure::Failure;
use crate::json_text::Object;

/// How often to try an agent that is unavailable. There is no backoff, because a new agent only
/// gives its clients a moment to come back.
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub struct Link {
    /// The first socket that worked is kept, because another default socket may belong to another
    /// cluster.
    control: Option<PathBuf>,
    has_connected: bool,
    state: State,
    /// The latest report to the user.
    status: String,
    waker: Waker,
    woken: UnixStream,
}

enum State {
    Closed,
    Open(Client),
    RetryAt(Instant),
}

/// Lets another thread interrupt [`Link::wait`].
#[derive(Clone)]
pub struct Waker(Arc<UnixStream>);

impl Link {
    /// Prepares a link to this control socket, or to the default one.
    pub fn new(control: Option<PathBuf>) -> Result<Link, Failure> {
        let (waker, woken) = UnixStream::pair()?;
        let waker = Waker(Arc::new(waker));
        Ok(Link {
            control,
            has_connected: false,
            state: State::Closed,
            status: String::new(),
            waker,
            woken,
        })
    }

    /// Connects if that is necessary and due, and lets `start` send its requests. Returns whether
    /// there is a new connection, and fails only if a retry would not help.
    pub fn connect(
        &mut self,
        start: impl FnOnce(&mut Client) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        match self.state {
            State::Open(_) => return Ok(false),
            State::RetryAt(time) if Instant::now() < time => return Ok(false),
            State::RetryAt(_) | State::Closed => {}
        }
        let mut client = match Client::connect(self.control()) {
            Ok(client) => client,
            // A restarted agent's socket is private for a moment, before its group gets access.
            Err(failure @ Failure::Request { is_final: true, .. }) if !self.has_connected => {
                return Err(failure);
            }
            Err(failure) => {
                self.retry_after(&failure);
                return Ok(false);
            }
        };
        self.control = Some(client.path().to_owned());
        self.has_connected = true;
        match start(&mut client) {
            Ok(()) => self.state = State::Open(client),
            Err(failure @ Failure::Request { is_final: true, .. }) => return Err(failure),
            Err(failure) => self.retry_after(&failure),
        }
        Ok(self.client().is_some())
    }

    /// Sleeps until there is something to do, and returns the agent's next line if there is one.
    /// The deadline, a [`Waker`], a lost connection and a retry that is due all end the wait too.
    pub fn wait(&mut self, deadline: Option<Instant>) -> Option<Object> {
        if !self.wait_for_input(deadline) {
            return None;
        }
        let client = self.client()?;
        let failure = match client.line() {
            Ok(Some(line)) => return Some(line),
            Err(failure) if !client.has_ended() => failure,
            // An agent that is killed may leave half a line behind.
            Ok(None) | Err(_) => client.stream_ended(),
        };
        self.retry_after(&failure);
        None
    }

    /// Drops the connection, and schedules the next attempt.
    pub fn retry_after(&mut self, failure: &Failure) {
        self.state = State::RetryAt(Instant::now() + RETRY_PAUSE);
        if let Some(problem) = failure.text() {
            self.report(&format!("waiting for the agent: {problem}"));
        }
    }

    /// Closes the connection, and waits until the agent has cleaned up after it.
    pub fn close(&mut self) {
        if let State::Open(client) = std::mem::replace(&mut self.state, State::Closed) {
            client.close();
        }
    }

    /// Reports the command's status on standard error, unless it is unchanged.
    pub fn report(&mut self, status: &str) {
        if self.status != status {
            note(status);
            self.status = status.to_owned();
        }
    }

    pub fn client(&mut self) -> Option<&mut Client> {
        match &mut self.state {
            State::Open(client) => Some(client),
            State::RetryAt(_) | State::Closed => None,
        }
    }

    pub fn control(&self) -> Option<&Path> {
        self.control.as_deref()
    }

    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Returns whether the connection is readable.
    fn wait_for_input(&self, mut deadline: Option<Instant>) -> bool {
        let mut polled = vec![PollFd::new(&self.woken, PollFlags::IN)];
        match &self.state {
            State::Open(client) if client.has_buffered_input() => return true,
            State::Open(client) => {
                polled.push(PollFd::from_borrowed_fd(client.as_fd(), PollFlags::IN));
            }
            State::RetryAt(time) => deadline = earliest([deadline, Some(*time)]),
            State::Closed => {}
        }
        let left = deadline.map(|time| time.saturating_duration_since(Instant::now()));
        let timeout = left.and_then(|left| Timespec::try_from(left).ok());
        // If a signal interrupts this, the command just goes around its loop.
        let _ = poll(&mut polled, timeout.as_ref());
        let is_ready = |polled: &PollFd<'_>| !polled.revents().is_empty();
        if polled.first().is_some_and(is_ready) {
            let _ = (&self.woken).read(&mut [0; 64]);
        }
        polled.get(1).is_some_and(is_ready)
    }
}

impl Waker {
    pub fn wake(&self) {
        // This fails only if the link is gone.
        let _ = (&*self.0).write_all(&[0]);
    }
}

/// The first of these deadlines, where `None` means never.
pub fn earliest(deadlines: impl IntoIterator<Item = Option<Instant>>) -> Option<Instant> {
    deadlines.into_iter().flatten().min()
}
