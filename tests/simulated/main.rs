//! Clusters under load and on bad networks, in the simulator. Times are in seconds.
//!
//! A *wrong failure* is a `PeerFailed` at a healthy member, about a healthy member that it can
//! reach. A *flap* is a failure of one sick member, as one other member reports it.
//!
//! `--nocapture` shows the figures of each test. `GRAPEVINE_TEST_LONG=1` selects the full sizes and
//! five seeds. `GRAPEVINE_TEST_SEED=7` selects a single seed.

mod crashes;
mod deployment;
mod helpers;
mod joining;
mod load;
mod maps;
mod names;
mod networks;
mod owners;
mod partitions;
mod ping;
mod reader;
mod round_trips;
mod sick_members;
mod updates;
mod world;
mod zones;

use std::{env, thread};

/// The result of a scenario with one seed.
struct Verdict {
    passed: bool,
    /// The measured figures.
    seen: String,
}

/// Runs a scenario with each seed, and prints its figures. Panics if any run fails.
#[track_caller]
fn check(scenario: impl Fn(u64) -> Verdict) {
    let only = env::var("GRAPEVINE_TEST_SEED").map(|seed| seed.parse().expect("a number"));
    let test = thread::current();
    let mut failed = Vec::new();
    for seed in only.map_or(1..=sized(1, 5), |seed| seed..=seed) {
        let Verdict { passed, seen } = scenario(seed);
        let result = if passed { "ok" } else { "FAILED" };
        println!("{}, seed {seed}: {result}; {seen}", test.name().unwrap_or_default());
        if !passed {
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "failed with the seeds {failed:?}");
}

/// Returns `long` if the environment variable `GRAPEVINE_TEST_LONG` is set, otherwise `quick`.
fn sized<T>(quick: T, long: T) -> T {
    if env::var_os("GRAPEVINE_TEST_LONG").is_some() { long } else { quick }
}
