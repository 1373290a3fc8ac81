//! Requests that wait for something, each on a dedicated thread.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::agent::running::Agent;
use crate::agent::streams::Stream;
use crate::protocol::{Problem, Reply};

/// The maximum timeout for a waiting request.
pub const MAX_WAIT: Duration = Duration::from_secs(3_600);
/// How often to check whether the client is still connected.
const CHECK_PERIOD: Duration = Duration::from_millis(250);

/// A request that takes time.
pub type Wait = Box<dyn FnOnce(&Agent, &Requester) -> Result<Reply, Problem> + Send>;

/// How the session responds to a request that it has accepted.
pub enum Outcome {
    Reply(Reply),
    /// A reply from what a joining agent knows so far.
    Partial(Reply),
    /// The reply takes time, and so needs a thread.
    Wait(Wait),
    /// A thread is already working on the request, and will reply.
    Started,
    /// A stream, which replaces the connection's previous one.
    Stream(Stream),
}

impl Outcome {
    pub const DONE: Outcome = Outcome::Reply(Reply::Done {});

    pub fn wait(
        wait: impl FnOnce(&Agent, &Requester) -> Result<Reply, Problem> + Send + 'static,
    ) -> Outcome {
        Outcome::Wait(Box::new(wait))
    }
}

/// The client that waits for a reply.
pub struct Requester(Weak<()>);

impl Requester {
    /// The client counts as connected until `connection` is dropped.
    pub fn new(connection: &Arc<()>) -> Requester {
        Requester(Arc::downgrade(connection))
    }

    /// Calls `wait` with a short timeout, repeating for as long as it times out. Gives up after
    /// `timeout`, or once the client has disconnected.
    pub fn wait<T, E>(
        &self,
        timeout: Duration,
        mut wait: impl FnMut(Duration) -> Result<T, E>,
    ) -> Result<T, E> {
        let start = Instant::now();
        loop {
            let waited = start.elapsed();
            let time = timeout.saturating_sub(waited).min(CHECK_PERIOD);
            let outcome = wait(time);
            let has_timed_out = outcome.is_err() && start.elapsed() >= waited + time;
            let is_connected = self.0.strong_count() > 0;
            if !has_timed_out || !is_connected || start.elapsed() >= timeout {
                return outcome;
            }
        }
    }
}
