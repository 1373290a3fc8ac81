//! Creates the simulations that scenarios run on, and shifts their seeds.
//!
//! A checked simulation checks the [invariants](crate::checker) after every step, and panics if one
//! is broken. The checker copies each map that changes, so a measurement with large maps or many
//! members can use an unchecked one instead.

use std::cell::Cell;
use std::{env, thread};

use fastrand::Rng;
use grapevine_cluster::internals::Engine;
use grapevine_cluster::sim::Sim;

use crate::checker::panic_on_violations;

const SHIFT: &str = "GRAPEVINE_TEST_SHIFT";
/// No scenario uses this many seeds, so consecutive shifts have none in common.
const SEEDS_PER_SHIFT: u64 = 1_000_000;

/// Creates a checked simulation for ordinary nodes.
pub fn checked_sim(seed: u64) -> Sim {
    let sim = unchecked_sim(seed);
    panic_on_violations(&mut sim.engine());
    sim
}

/// Creates a checked simulation with access to the cores.
pub fn checked_engine(seed: u64) -> Engine {
    let mut engine = unchecked_engine(seed);
    panic_on_violations(&mut engine);
    engine
}

pub fn unchecked_sim(seed: u64) -> Sim {
    Sim::new(shifted(seed))
}

pub fn unchecked_engine(seed: u64) -> Engine {
    Engine::new(shifted(seed))
}

/// Creates the RNG for a scenario's own choices.
pub fn seeded_rng(seed: u64) -> Rng {
    Rng::with_seed(shifted(seed))
}

/// Replaces a scenario's seed with another one if `GRAPEVINE_TEST_SHIFT` is set to a number. The
/// other functions in this module already do that.
pub fn shifted(seed: u64) -> u64 {
    let Ok(text) = env::var(SHIFT) else { return seed };
    let shift: u64 = text.parse().unwrap_or_else(|_| panic!("{SHIFT} must be a whole number"));
    print_how_to_repeat(shift);
    seed.wrapping_add(shift.wrapping_mul(SEEDS_PER_SHIFT))
}

/// The test runner shows this only if the test fails.
fn print_how_to_repeat(shift: u64) {
    thread_local!(static HAS_PRINTED: Cell<bool> = const { Cell::new(false) });
    if HAS_PRINTED.replace(true) {
        return;
    }
    let long = crate::sized("", "GRAPEVINE_TEST_LONG=1 ");
    println!(
        "to repeat: {long}{SHIFT}={shift} cargo test --test protocol -- --include-ignored {}",
        thread::current().name().unwrap_or_default()
    );
}
