//! One node in a state that a simulated cluster produced, and its invariants for any input.
//!
//! The tests in this folder and the fuzz targets in `lab/fuzz/` share this module, so it depends
//! only on the library and on `tests/common`.
#![cfg_attr(fuzzing, allow(dead_code))] // The fuzz targets use only a part.

pub mod envelope;
pub mod mutation;
pub mod structure;
pub mod values;

// The modules that need the simulator.
#[cfg(all(fuzzing, feature = "sim"))]
#[path = "../../common/mod.rs"]
pub mod common;
#[cfg(any(test, feature = "sim"))]
pub mod input;
#[cfg(any(test, feature = "sim"))]
pub mod invariants;
#[cfg(any(test, feature = "sim"))]
pub mod states;
#[cfg(any(test, feature = "sim"))]
pub mod subject;

#[cfg(not(fuzzing))]
use crate::tests::common;

use std::net::SocketAddr;

use crate::Peer;

/// The wall clock at the start of each node, in milliseconds since 1970.
pub const START_MS: u64 = 1_720_000_000_000;

/// The node with this last byte in its address.
pub fn peer(at: u8) -> Peer {
    Peer::from(SocketAddr::from(([10, 0, 0, at], 9_000)))
}
