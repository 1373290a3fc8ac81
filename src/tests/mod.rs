//! Tests of whole nodes, most of them on virtual time.

mod addresses;
pub(crate) mod common;
#[cfg(not(windows))] // With MinGW, the counting allocator calls itself.
mod costs;
mod detection;
#[cfg(feature = "encryption")]
mod hostile;
mod joining;
mod large_state;
mod load;
#[cfg(not(windows))]
mod memory;
mod model;
mod members;
#[cfg(all(feature = "sim", not(windows)))]
mod reads;
mod rumors;
mod regressions;
mod properties;
#[cfg(feature = "encryption")]
mod protocol;
#[cfg(feature = "encryption")]
mod releases;
mod restarts;
mod sim;
#[path = "../../tests/common/skip.rs"]
pub(crate) mod skip;
mod outside_datagrams;
mod suspicion;
mod transfers;
#[cfg(feature = "encryption")]
mod upgrades;
