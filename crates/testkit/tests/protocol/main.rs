//! Scenarios for the gossip protocol, by subject. Almost all of them run on virtual time.
//!
//! `GRAPEVINE_TEST_LONG=1` runs them at full size: with more members and seeds, and for longer.

#[macro_use]
extern crate grapevine_watchdog;

mod aging;
mod cases;
mod detection;
mod examples;
mod false_alarms;
mod logging;
mod membership;
mod model;
mod random_runs;
mod resources;
mod security;
mod sharing;
mod simulator;
mod state;
mod wire;
