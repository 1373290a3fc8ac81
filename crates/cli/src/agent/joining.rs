//! Holds back answers about the whole cluster until the agent has joined it.
//!
//! A joining agent knows only some of the members, or none. If it answered `find` or `owners` from
//! that view, its clients would conclude that every service is gone and that they own every key.

use std::str::FromStr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use grapevine::Error;

use crate::agent::Agent;
use crate::protocol::{Fields, Problem};

/// How long a request waits for the join by default. The CLI waits longer than this for a reply.
pub const JOIN_WAIT: Duration = Duration::from_secs(10);

/// What a request does while the agent is joining.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WhileJoining {
    /// It is answered as usual, because the answer doesn't depend on unknown members.
    Answer,
    /// It is answered from what the agent knows so far, and the reply says so.
    AnswerInPart,
    /// It waits for the join.
    Wait,
}

/// The request fields that control the wait.
pub struct WaitOptions {
    pub timeout_ms: Option<u64>,
    /// Whether the client prefers an incomplete answer to waiting.
    pub partial: bool,
}

impl WaitOptions {
    /// Removes the options from the fields of the request with this name.
    pub fn take(name: &str, fields: &mut Fields<'_>) -> Result<WaitOptions, Problem> {
        let timeout_ms = take_field(name, fields, "timeout_ms", "a whole number")?;
        let partial = take_field(name, fields, "partial", "true or false")?;
        Ok(WaitOptions { timeout_ms, partial: partial.unwrap_or(false) })
    }
}

impl Agent {
    /// Whether the agent has the cluster state. Once it does, this only reads a flag.
    pub fn has_joined(&self) -> bool {
        self.wait_for_join(Duration::ZERO).is_ok()
    }

    /// Waits until the agent has received the cluster state, including the members' actions.
    pub fn wait_for_join(&self, timeout: Duration) -> Result<(), Error> {
        if !self.joined.load(Ordering::Acquire) {
            self.service.wait_joined(timeout)?;
            self.joined.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Whether the agent has the shared keys of its cluster. Once it does, this only reads a flag.
    pub fn has_shared_keys(&self) -> bool {
        self.wait_for_shared_keys(Duration::ZERO).is_ok()
    }

    /// Waits until the agent has the shared keys of its cluster. That takes longer than the join if
    /// the agent has no seeds, because its cluster then has to find it.
    pub fn wait_for_shared_keys(&self, timeout: Duration) -> Result<(), Error> {
        if !self.got_shared_keys.load(Ordering::Acquire) {
            self.shared.wait_ready(timeout)?;
            self.got_shared_keys.store(true, Ordering::Release);
        }
        Ok(())
    }
}

/// Reads a number or a boolean. Serde would repeat an invalid value in its error, and in a keyring
/// request that value may be a misplaced encryption key.
fn take_field<T: FromStr>(
    name: &str,
    fields: &mut Fields<'_>,
    field: &str,
    expected: &str,
) -> Result<Option<T>, Problem> {
    let value = fields.remove(field).filter(|value| value.get() != "null");
    let parsed = value.map(|value| value.get().parse()).transpose();
    parsed.map_err(|_| Problem::new("bad_request", format!("{name}: `{field}` must be {expected}")))
}
