//! Makes sure that a command with `--json` prints its outcome once, wherever it fails.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::client::error_reply;
use crate::failure::Failure;
use crate::json_text::Object;
use crate::plain::printable_json;
use crate::protocol::ReplyError;

/// A command can fail after it has printed a reply, as `health` does. A process runs one command.
static HAS_REPLIED: AtomicBool = AtomicBool::new(false);

/// Formats the reply that the command is about to print.
pub fn reply_line(reply: &Object) -> String {
    HAS_REPLIED.store(true, Ordering::Relaxed);
    printable_json(reply.to_string())
}

/// Prints a failure as an error reply, unless the command has already printed a reply.
pub fn print_failure(failure: &Failure) {
    if HAS_REPLIED.load(Ordering::Relaxed) {
        return;
    }
    let reply = match failure {
        // Most usage errors are found before it is known whether `--json` was given.
        Failure::Usage(_) | Failure::NobodyReads => return,
        Failure::Request { error, .. } => Object::of(&format!(r#"{{"error":{error}}}"#)),
        Failure::InUse(text) | Failure::Conflict(text) | Failure::Failed(text) => {
            error_reply(&ReplyError::new("cli_failed", text))
        }
    };
    // The command fails, whether or not anyone reads the reply.
    let _ = writeln!(io::stdout(), "{}", reply_line(&reply));
}
