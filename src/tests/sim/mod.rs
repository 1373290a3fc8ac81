//! Tests of the simulator, and random runs of clusters in it. `lab/src/torture` has longer runs.

#[cfg(feature = "sim")]
mod determinism;
#[cfg(feature = "encryption")]
mod keys;
#[cfg(feature = "encryption")]
mod replays;
mod scenarios;
#[cfg(feature = "sim")]
mod seeds;
