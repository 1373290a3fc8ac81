//! Interoperability tests against the real Seneca, versions 0.9.3 and 3.38.0. They are skipped
//! until you run `npm ci --prefix tests/seneca` in the repository root.
//!
//! The tests start dozens of Node.js processes.

#[macro_use]
extern crate grapevine_watchdog;

mod concurrent_calls;
mod line_rules;
mod node;
mod reconnects;
mod relay;
mod seneca_clients;
mod seneca_servers;
mod service;
mod topologies;
