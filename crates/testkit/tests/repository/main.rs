//! Checks of the repository itself: its layers, and whether the docs match the code.

#[macro_use]
extern crate grapevine_watchdog;

mod deadlines;
mod guarantees;
mod layers;
mod recipes;
mod seeds;
mod tutorial;

/// The top directory of the repository.
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
