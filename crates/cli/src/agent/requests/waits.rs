//! Requests that wait for something, each on a thread of the agent's crew.

use std::time::Duration;

use crate::agent::requests::requester::Requester;
use crate::agent::requests::streams::Stream;
use crate::agent::running::Agent;
use crate::protocol::{Reply, ReplyError};

/// The maximum timeout for a waiting request.
pub const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// A request that takes time.
pub type Wait = Box<dyn FnOnce(&Agent, &Requester) -> Result<Reply, ReplyError> + Send>;

/// How the session responds to a request that it has accepted.
pub enum Outcome {
    Reply(Reply),
    /// A reply from what a joining agent knows so far.
    Partial(Reply),
    /// The reply takes time, and so needs a thread.
    Wait(Wait),
    /// A thread is already working on the request, and will reply.
    Started,
    /// The request has taken effect, but the agent cannot wait to confirm that.
    Unconfirmed(ReplyError),
    /// A stream, which replaces the connection's previous one.
    Stream(Stream),
}

impl Outcome {
    pub const DONE: Outcome = Outcome::Reply(Reply::Done {});

    pub fn wait(
        wait: impl FnOnce(&Agent, &Requester) -> Result<Reply, ReplyError> + Send + 'static,
    ) -> Outcome {
        Outcome::Wait(Box::new(wait))
    }
}
