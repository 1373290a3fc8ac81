//! Runs a scenario with several seeds, and reports its figures.
//!
//! `--nocapture` shows the figures of each test. `GRAPEVINE_TEST_LONG=1` selects the full sizes and
//! five seeds.

use std::thread;

use crate::sized;

/// The result of a scenario with one seed.
pub struct Verdict {
    pub passed: bool,
    /// The measured figures.
    pub seen: String,
}

/// Runs a scenario with each seed, and prints its figures. Panics if any run fails.
#[track_caller]
pub fn check(scenario: impl Fn(u64) -> Verdict) {
    let test = thread::current();
    let mut failed = Vec::new();
    for seed in 1..=sized(1, 5) {
        let Verdict { passed, seen } = scenario(seed);
        let result = if passed { "ok" } else { "FAILED" };
        println!("{}, seed {seed}: {result}; {seen}", test.name().unwrap_or_default());
        if !passed {
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "failed with the seeds {failed:?}");
}
