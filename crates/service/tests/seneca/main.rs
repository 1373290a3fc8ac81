//! Calls between services and the real Seneca, 0.9.3 and 3.38.0. `npm ci --prefix tests/seneca`
//! at the top of the repository installs them. Without it the tests are skipped.
//!
//! The tests start about a hundred Node.js processes.

mod concurrent_calls;
mod line_rules;
mod node;
mod reconnects;
mod relay;
mod seneca_clients;
mod seneca_servers;
mod seneca_versions;
mod service;
mod topologies;
