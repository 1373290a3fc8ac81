//! Fatal errors and their exit statuses.

use std::fmt::Display;
use std::io;

use grapevine_cluster::Error;
use grapevine_cluster::support::is_in_use;

use crate::logging::note;

/// The failure of a stop that has cut work short.
pub const DROPPED_WORK: &str = "the agent has stopped without finishing all calls and messages; its \
                                log has the details, and --leave-timeout gives them more time";

/// A fatal error, printed as a single line on standard error.
#[derive(Debug)]
pub enum Failure {
    /// A usage error. The exit status is 2.
    Usage(String),
    /// A request was rejected, or got no reply. The exit status is 1.
    Request {
        text: String,
        /// The error as JSON, in the form of the line protocol.
        error: String,
        /// Whether a retry would fail in the same way.
        is_final: bool,
    },
    /// Another process holds an address, a directory or a control socket. The exit status is 1.
    InUse(String),
    /// The condition of a write doesn't hold. The exit status is 3.
    Conflict(String),
    /// Any other failure. The exit status is 1.
    Failed(String),
    /// Standard output was closed by its reader. Nothing is printed, and the exit status is 0.
    NobodyReads,
}

impl Failure {
    /// A failure with this text.
    pub fn failed(what: impl Display) -> Failure {
        Failure::Failed(what.to_string())
    }

    /// The message for the user, if there is one.
    pub fn text(&self) -> Option<&str> {
        match self {
            Failure::Usage(text)
            | Failure::Request { text, .. }
            | Failure::InUse(text)
            | Failure::Conflict(text)
            | Failure::Failed(text) => Some(text),
            Failure::NobodyReads => None,
        }
    }

    /// Prints the error, and returns the exit status.
    pub fn report(self) -> u8 {
        let Some(text) = self.text() else { return 0 };
        note(text);
        match self {
            Failure::Usage(_) => 2,
            Failure::Conflict(_) => 3,
            _ => 1,
        }
    }
}

/// Converts errors from starting a node.
impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Config { setting, problem, .. } => {
                let problem = problem.replace("`listen`", "--listen").replace("`bind`", "--bind");
                Failure::Usage(format!("--{}: {problem}", setting.replace(['.', '_'], "-")))
            }
            error if is_in_use(&error) => Failure::InUse(error.to_string()),
            error => Failure::failed(error),
        }
    }
}

/// Converts errors from writing to standard output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::NobodyReads,
            _ => Failure::Failed(format!("input or output failed: {error}")),
        }
    }
}
