//! Real nodes on the loopback interface: sockets, threads, handles and subscriptions.
//!
//! Every wait is for a condition, and has a timeout far above the usual time, so the tests also
//! succeed on a busy machine.

#[macro_use]
extern crate grapevine_watchdog;

#[path = "../common/mod.rs"]
mod common;

mod addresses;
mod early_reads;
mod ending;
#[cfg(target_os = "linux")]
mod event_loops;
mod faults;
mod handles;
mod health;
mod harness;
mod lookups;
mod maps;
mod memory_network;
mod discovery;
mod select;
#[cfg(target_os = "linux")]
mod yielding;

use harness::*;
