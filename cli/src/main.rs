//! The program `grapevine`. It runs a node in the foreground, and sends commands to a running one.
//!
//! It uses only the public API of the library. `protocol` formats output for programs, `plain` and
//! `table` for people.

#![forbid(unsafe_code)]
// No input may cause a panic. `println` panics if standard output is closed.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

#[cfg(not(unix))]
compile_error!("the program `grapevine` talks over Unix sockets; on other systems use the library");

// The lowest layer comes first. Each module uses only those before it; see `tests/layers.rs`.
mod plain;
mod logging;
mod failure;
mod lines;
mod place;
mod table;
mod protocol;
mod events;
mod args;
mod client;
mod commands;
mod top;
mod http;
mod agent;

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use clap::CommandFactory;

use args::{Args, Command};
use failure::Failure;

/// How long to wait at the end of an agent until its log is written.
const FLUSH_TIME: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let args = Args::of_process();
    let log = match args.command {
        Command::Agent(_) => logging::start().ok(),
        _ => {
            logging::of_environment("warn").init();
            None
        }
    };
    let ended = run(args.command);
    // If nobody reads the log, printing an error would block.
    let is_read = log.is_none_or(|log| log.flush(FLUSH_TIME));
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) if is_read => failure.report(),
        Err(_) => ExitCode::FAILURE,
    }
}

fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Agent(_) => agent::run(),
        Command::Top(args) => top::run(&args),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Args::command(), "grapevine", &mut script);
            Ok(std::io::stdout().write_all(&script)?)
        }
        other => commands::run(other),
    }
}
