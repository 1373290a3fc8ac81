//! A deterministic simulator for testing your application against crashes, partitions and lossy
//! networks.
//!
//! [`Sim::start`] returns an ordinary [`Node`] that runs the real protocol on virtual time. Calls
//! that would block, such as [`Watch::recv_timeout`](crate::Watch::recv_timeout), advance the
//! simulation instead, so an hour in a 100-node cluster takes seconds to minutes. The same seed
//! produces the same run on every 64-bit machine, which is why a simulation refuses to be used by
//! [a second thread](Sim#panics).
//!
//! This module is provisional: its API may change in 0.2, and a seed's run in any release.
//!
//! ```
//! use grapevine_cluster::sim::Sim;
//! use grapevine_cluster::{Change, Node};
//! use std::time::Duration;
//!
//! let sim = Sim::new(7);
//! let server = sim.start(Node::builder().initial("service/web", "10.0.0.7:80"))?;
//! let client = sim.start(Node::builder().seed(server.addr()))?;
//! let watch = client.watch("service/");
//! assert!(matches!(watch.recv(), Some(Change::Added(_))));
//!
//! sim.isolate(server.addr());
//! assert!(matches!(watch.recv(), Some(Change::Removed(_))));
//! assert!(sim.elapsed() < Duration::from_secs(5));
//! # Ok::<(), grapevine_cluster::Error>(())
//! ```
//!
//! To crash a node, call [`Node::stop`] or [`Sim::cut_power`]. To restart it, start a new node with
//! the same `bind` address. Seeds can be hostnames: see [`Sim::set_hostname`].
//! To put a host behind a slow or distant link, call [`Sim::set_links`].
//! [Data directories](crate::Builder::data_dir) are kept in memory, and identified by their paths.
//! A key file is read only at the start, and a service can't start on a simulated node.

mod access;
mod clock;
mod control;
mod disk;
mod dns;
mod draws;
mod engine;
mod handle;
mod host;
mod intruder;
mod link;
mod monitor;
mod network;
mod statistics;
mod trace;

#[cfg(doc)]
use crate::node::Node;
pub use disk::DiskFaults;
pub use dns::DnsFaults;
pub use handle::Sim;
pub use link::Link;
pub use network::{Faults, Scope};

pub(crate) use internals::*;

/// The engine, for `crate::internals`.
pub(crate) mod internals {
    pub use super::access::{PeerSnapshot, Snapshot};
    pub use super::clock::START_MS;
    pub use super::draws::{Draws, Purpose};
    pub use super::engine::Engine;
    pub use super::handle::with_core;
    pub use super::intruder::{Intruder, Outbox};
    pub use super::monitor::{Cause, Monitor, Step, Violation};
    pub use super::network::REPLAY_AFTER;
    pub use super::statistics::Statistics;
}
