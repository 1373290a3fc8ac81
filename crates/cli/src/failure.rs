//! The errors that end the program, with their exit status.

use std::fmt::Display;
use std::io::{self, Write};

use grapevine::Error;

use crate::plain::printable;

/// An error that ends the program. It is printed on one line of standard error.
#[derive(Debug)]
pub enum Failure {
    /// Wrong usage. The exit status is 2.
    Usage(String),
    /// Any other failure. The exit status is 1.
    Failed(String),
    /// The reader of standard output has gone. Nothing is printed, and the exit status is 0.
    NobodyReads,
}

impl Failure {
    /// A failure with this text.
    pub fn failed(what: impl Display) -> Failure {
        Failure::Failed(what.to_string())
    }

    /// Prints the error, and returns the exit status.
    pub fn report(self) -> u8 {
        let (text, status) = match self {
            Failure::Usage(text) => (text, 2),
            Failure::Failed(text) => (text, 1),
            Failure::NobodyReads => return 0,
        };
        // If standard error is closed, only the exit status is left.
        let _ = writeln!(io::stderr(), "grapevine: {}", printable(&text));
        status
    }
}

/// Converts errors of starting a node.
impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Config { setting, problem } => {
                let problem = problem.replace("`listen`", "--listen").replace("`bind`", "--bind");
                Failure::Usage(format!("--{}: {problem}", setting.replace(['.', '_'], "-")))
            }
            error => Failure::failed(error),
        }
    }
}

/// Converts errors of writing to standard output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::NobodyReads,
            _ => Failure::Failed(format!("input or output failed: {error}")),
        }
    }
}
