//! One node in a state that a simulated cluster produced, and its invariants for any input.
//!
//! The tests in `security` and the fuzz targets in `lab/fuzz/` share this module.

pub mod envelope;
pub mod files;
pub mod input;
pub mod invariants;
pub mod log;
pub mod mutation;
pub mod states;
pub mod structure;
pub mod subject;
pub mod values;

use std::net::SocketAddr;

use grapevine_cluster::PeerAddr;

/// The wall clock at the start of each node, in milliseconds since 1970.
pub const START_MS: u64 = 1_720_000_000_000;

/// The node with this last byte in its address.
pub fn peer(at: u8) -> PeerAddr {
    PeerAddr::from(SocketAddr::from(([10, 0, 0, at], 9_000)))
}
