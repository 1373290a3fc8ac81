//! The `grapevine` CLI, which runs an agent in the foreground or sends commands to a running agent.
//!
//! Besides the libraries' public API, it uses hidden items, so it depends on their exact versions.
//! `protocol` formats machine-readable output, while `plain` and `table` format output for people.
//!
//! This crate is a library only so that the Python package can bundle the CLI. Its two functions
//! may change in any release.

// The CLI depends on Unix sockets.
#![cfg(unix)]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::needless_for_each))]
// No input may cause a panic. `println` panics if standard output is closed.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

// The lowest layer comes first. Each module uses only those before it; a test checks that.
mod json_text;
mod plain;
mod logging;
mod failure;
mod input;
mod lines;
mod shell;
mod gossip_port;
mod place;
mod table;
mod protocol;
mod output;
mod events;
mod help;
mod args;
mod private_options;
mod variables;
mod client;
mod commands;
mod http;
mod agent;

use std::ffi::OsString;
use std::io::Write;

use clap::CommandFactory;

use args::{Args, Command};
use commands::json_output;
use failure::Failure;
pub use place::{check_control, find_control_socket};

/// Runs the CLI with these arguments and returns its exit status. Call it only once per process.
pub fn main(words: Vec<OsString>) -> u8 {
    let words = match private_options::insert(words) {
        Ok(words) => words,
        Err(failure) => return failure.report(),
    };
    let args = Args::of_process(words);
    match args.command {
        Command::Agent(_) => drop(logging::start()),
        _ => logging::of_environment("warn").init(),
    }
    let ended = run(args);
    // This also makes room for the error.
    let is_read = logging::flush();
    let Err(failure) = ended else { return 0 };
    let status = failure.report();
    if is_read {
        logging::flush();
    }
    status
}

fn run(args: Args) -> Result<(), Failure> {
    if args.uses_default_agent {
        // Commands that wait for their agent would otherwise keep trying.
        gossip_port::of_environment().map_err(Failure::Usage)?;
    }
    match args.command {
        Command::Agent(_) => agent::run(),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Args::command(), "grapevine", &mut script);
            Ok(std::io::stdout().write_all(&script)?)
        }
        Command::Version => Ok(write!(std::io::stdout(), "{}", Args::command().render_version())?),
        other if args.json => commands::run(other).inspect_err(json_output::print_failure),
        other => commands::run(other),
    }
}
