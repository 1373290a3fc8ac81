//! Cluster membership, failure detection and shared state for programs without an async runtime.
//!
//! Each [`Node`] has a map of keys and values. Grapevine copies every map to every member by gossip
//! over UDP, and detects the members that fail. All calls are plain and blocking; background
//! threads do the rest.
//!
//! ```
//! use grapevine::{Change, Node};
//! use std::time::Duration;
//!
//! let server = Node::builder().bind("127.0.0.1:0").start()?;
//! server.set("service/web", "10.0.0.7:80")?;
//!
//! let client = Node::builder().seed(server.peer().to_string()).start()?;
//! let watch = client.watch("service/");
//! let change = watch.recv_timeout(Duration::from_secs(10));
//! assert!(matches!(
//!     change,
//!     Some(Change::Added(entry)) if entry.value.to_string() == r#""10.0.0.7:80""#
//! ));
//!
//! server.leave(Duration::from_secs(5))?;
//! let change = watch.recv_timeout(Duration::from_secs(10));
//! assert!(matches!(change, Some(Change::Removed(_))));
//! # Ok::<(), grapevine::Error>(())
//! ```
//!
//! # Features
//! - `encryption` (default): pre-shared keys, in the module `keyring`.
//! - `service`: call actions on other nodes, in the module `service`.
//! - `http`: metrics, health and a page about the cluster, in the module `http`.
//! - `sim`: test a program on a simulated cluster, in the module `sim`.
//!
//! # Papers
//! - van Renesse, Dumitriu, Gough, Thomas: "Efficient Reconciliation and Flow Control for
//!   Anti-Entropy Protocols", LADIS 2008.
//! - Hayashibara, Défago, Yared, Katayama: "The φ Accrual Failure Detector", 2004.

#![forbid(unsafe_code)]
#![warn(missing_docs)]
// `internals` exports more of the core modules than this crate uses.
#![cfg_attr(feature = "sim", warn(unreachable_pub))]
#![cfg_attr(not(feature = "sim"), allow(unused_imports))]

// The lowest layer comes first. Each module uses only those before it; see `tests/layers.rs`.
// Vocabulary.
mod sync;
mod instant;
mod msgpack;
mod member;
mod error;
#[cfg(feature = "encryption")]
pub mod keyring;
mod value;
mod event;
mod stats;
mod config;
// One member: as a state machine, on threads, and as programs see it.
#[cfg_attr(not(feature = "sim"), allow(dead_code))]
mod protocol;
mod runtime;
mod node;
// On top.
#[cfg(all(feature = "service", not(all(test, shuttle))))]
pub mod service;
#[cfg(all(feature = "http", not(all(test, shuttle))))]
pub mod http;
#[cfg(any(feature = "sim", all(test, not(shuttle))))]
pub mod sim;
#[cfg(all(test, not(shuttle)))]
#[allow(unreachable_pub)]
mod tests;

pub use config::{Config, DetectorConfig, Limits};
pub use error::Error;
pub use event::{Event, EventFilter, EventKind};
pub use instant::Instant;
pub use member::{Peer, PeerInfo, PeerState};
#[cfg(feature = "encryption")]
pub use node::KeyFileWatch;
pub use node::{Builder, Change, Node, PeerEntry, Watch};
#[cfg(unix)]
pub use runtime::pollable::Pollable;
pub use runtime::subscription::Subscription;
pub use runtime::transport;
pub use stats::{Refusal, Refused, Stats};
pub use value::{Key, Value};

/// The harness that the fuzz targets in `lab/fuzz/` share with the tests.
#[cfg(fuzzing)]
#[doc(hidden)]
#[path = "tests/hostile/harness/mod.rs"]
pub mod fuzzing;

/// The types of the core, for the simulator, experiments and benchmarks. Any release may change
/// them.
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod internals {
    pub use crate::protocol::{Core, LogLine, Output, detector::*, state::*, wire::*};
}

/// Compiles the program in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Compiles the recipes.
#[cfg(all(doctest, feature = "encryption"))]
#[doc = include_str!("../docs/RECIPES.md")]
struct Recipes;

/// Compiles the programs in the guide to services.
#[cfg(all(doctest, feature = "service"))]
#[doc = include_str!("../docs/SERVICES.md")]
struct Services;
