//! Gives every test a deadline, which `cargo test` can't do by itself.
//!
//! `#[macro_use] extern crate grapevine_watchdog;` at the top of a test binary replaces `#[test]`
//! with a version that calls [`start`]. The unit tests of published crates do without it, because
//! they must also run from their packages.

use std::io::{self, Write};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{env, process, thread};

pub use grapevine_watchdog_attribute::test;

/// Far longer than the tests' own timeouts, because those explain more and fail only one test.
const TIMEOUT_SECONDS: u64 = 600;
const LONG_TIMEOUT_SECONDS: u64 = 6 * 3_600;

/// Ends the process unless it is dropped in time. There is no way to end only a test's thread.
#[must_use]
pub struct Watchdog {
    _running: Sender<()>,
}

/// Watches the test on this thread.
pub fn start() -> Watchdog {
    let timeout = timeout();
    let test = thread::current();
    let (running, ended) = mpsc::channel();
    thread::spawn(move || {
        if ended.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            // `eprintln` would write to the captured output, which is lost at the exit.
            let _ = writeln!(
                io::stderr(),
                "\nFAILED: {} is still running after {timeout:?}; to allow more seconds, set \
                 GRAPEVINE_TEST_TIMEOUT",
                test.name().unwrap_or("a test")
            );
            process::exit(101);
        }
    });
    Watchdog { _running: running }
}

fn timeout() -> Duration {
    Duration::from_secs(match env::var("GRAPEVINE_TEST_TIMEOUT") {
        Ok(text) => text.parse().expect("GRAPEVINE_TEST_TIMEOUT must be a number of seconds"),
        Err(_) if env::var_os("GRAPEVINE_TEST_LONG").is_some() => LONG_TIMEOUT_SECONDS,
        Err(_) => TIMEOUT_SECONDS,
    })
}
