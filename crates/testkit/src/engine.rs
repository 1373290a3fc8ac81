//! Helpers for scenarios that use the simulator's engine directly, and return its errors.

use std::error::Error;

use grapevine::internals::Engine;
use grapevine::{Config, PeerAddr};

use crate::checker::Checks;
use crate::secs;

/// The result of a test, which fails with any error.
pub type TestResult<T = ()> = Result<T, Box<dyn Error>>;

/// Starts a checked cluster with default settings, and runs it until it is idle.
pub fn settled_cluster(seed: u64, size: usize) -> TestResult<(Engine, Vec<PeerAddr>)> {
    let mut sim = Engine::new(seed).checked();
    let nodes = sim.cluster(size, Config::default())?;
    sim.settle(secs(30))?;
    sim.run_for(secs(20))?;
    Ok((sim, nodes))
}
