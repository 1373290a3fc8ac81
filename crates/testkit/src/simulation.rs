//! Creates the simulations that scenarios run on.
//!
//! They check the [invariants](crate::checker) after every step, and panic if one is broken. The
//! checker copies each map that changes, so a measurement with large maps or many members can opt
//! out by calling `Sim::new` or `Engine::new` instead.

use grapevine::internals::Engine;
use grapevine::sim::Sim;

use crate::checker::panic_on_violations;

/// Creates a checked simulation for ordinary nodes.
pub fn checked_sim(seed: u64) -> Sim {
    let sim = Sim::new(seed);
    panic_on_violations(&mut sim.engine());
    sim
}

/// Creates a checked simulation with access to the cores.
pub fn checked_engine(seed: u64) -> Engine {
    let mut engine = Engine::new(seed);
    panic_on_violations(&mut engine);
    engine
}
