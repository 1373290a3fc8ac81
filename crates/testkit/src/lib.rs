//! Test machinery for Grapevine. It is never published, and reaches the core of the library through
//! `grapevine_cluster::internals`.
//!
//! A scenario runs on the simulator, which checks the [invariants](checker) after every step. There
//! are three harnesses:
//!
//! - [`nodes`] starts ordinary `Node`s. Use it when the public API shows what you want to check.
//! - [`Net`] gives access to the cores, and accepts [forged](forge) datagrams.
//! - [`world`] measures detection times and counts wrong failures on bad networks.
//!
//! [`torture`] draws whole deployments from a seed, and [`hostile`] takes datagrams apart for the
//! tests and the fuzz targets.

#[cfg(test)]
#[macro_use]
extern crate grapevine_watchdog;

pub mod busy;
pub mod checker;
pub mod forge;
pub mod hostile;
pub mod keyed;
pub mod liar;
pub mod net;
pub mod nodes;
pub mod recorder;
mod simulation;
mod time;
pub mod torture;
mod with;
pub mod world;

pub use keyed::config;
pub use net::Net;
pub use simulation::{
    checked_engine, checked_sim, seeded_rng, shifted, unchecked_engine, unchecked_sim,
};
pub use time::{LONG, ms, secs, sized, until};
