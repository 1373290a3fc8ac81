//! Helpers that the integration tests share.
#![allow(dead_code)] // Each test program uses only a part.

#[cfg(target_os = "linux")]
pub mod event_loop;
pub mod skip;

use std::thread;
use std::time::{Duration, Instant};

/// The timeout of every wait.
pub const LONG: Duration = secs(60);

pub const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Waits for a condition that no event reports.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !holds() {
        assert!(Instant::now() < deadline, "not within {LONG:?}: {what}");
        thread::sleep(ms(2));
    }
}

/// Whether every cluster has a key and requires encryption. The `GRAPEVINE_TEST_KEYED` environment
/// variable enables it.
pub fn is_keyed() -> bool {
    std::env::var_os("GRAPEVINE_TEST_KEYED").is_some()
}

/// The number of reserved keys that a node has from its start: with pre-shared keys, their ids.
pub fn reserved() -> u64 {
    is_keyed().into()
}
