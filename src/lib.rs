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
//! let client = Node::builder().seed(server.peer()).start()?;
//! let watch = client.watch("service/");
//! let change = watch.recv_timeout(Duration::from_secs(10));
//! assert!(matches!(
//!     change,
//!     Ok(Change::Added(entry)) if entry.value.to_string() == r#""10.0.0.7:80""#
//! ));
//!
//! server.leave(Duration::from_secs(5))?;
//! let change = watch.recv_timeout(Duration::from_secs(10));
//! assert!(matches!(change, Ok(Change::Removed(_))));
//! # Ok::<(), grapevine::Error>(())
//! ```
//!
//! # Features
//! - `encryption` (default): pre-shared keys, in the module `keyring`.
//! - `sim`: test your own code on a simulated cluster, in the module `sim`.
//!
//! To call actions on other nodes, add the crate `grapevine-service`.
//!
//! # Papers
//! - van Renesse, Dumitriu, Gough, Thomas: "Efficient Reconciliation and Flow Control for
//!   Anti-Entropy Protocols", LADIS 2008.
//! - Hayashibara, Défago, Yared, Katayama: "The φ Accrual Failure Detector", 2004.

#![forbid(unsafe_code)]
#![warn(missing_docs)]
// Under shuttle, the functions in `support` take the private threads and locks of the model.
#![cfg_attr(all(test, shuttle), allow(private_interfaces))]
// No input may cause a panic. `println` panics if standard output is closed.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

// The lowest layer comes first. Each module uses only those before it; a test checks that.
// Vocabulary.
mod sync;
mod process;
mod instant;
mod msgpack;
mod member;
mod zone;
mod error;
#[cfg(feature = "encryption")]
pub mod keyring;
mod value;
mod event;
mod stats;
mod config;
// One member: as a state machine, on threads, and as programs see it.
#[cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
mod protocol;
mod runtime;
mod node;
#[doc(hidden)]
pub mod support;
// On top.
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(all(test, not(shuttle)))]
mod test_support;

pub use config::{Config, DEFAULT_PORT, DetectorConfig, Limits};
pub use crossbeam_channel::{RecvTimeoutError, TryRecvError};
pub use error::Error;
pub use event::{Event, EventFilter, EventKind};
pub use member::{Name, ParsePeerError, Peer, PeerInfo, PeerState};
pub use node::{Builder, Change, Extension, Health, Node, PeerEntry, Watch};
#[cfg(feature = "encryption")]
pub use node::{KeyFileWatch, KeyUsage, KeyringReader};
pub use runtime::pollable::Pollable;
pub use runtime::subscription::Subscription;
pub use runtime::transport;
pub use stats::{Refusal, Refused, Stats};
pub use value::{Key, Value};

/// The types of the core, for the testkit, experiments and benchmarks. Any release may change
/// them.
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod internals {
    pub use crate::instant::Instant;
    pub use crate::protocol::{Core, LogLine, Output, detector::*, state::*, wire::*};
    pub use crate::sim::{DnsFaults, Faults, Scope, internals::*};
    pub use crate::zone::Zone;

    /// Moves a node that is still joining to another address, as a change of the network would.
    pub fn change_address(node: &crate::Node, new: crate::Peer) {
        if let Some(threads) = node.threads() {
            threads.act(&mut Output::new(), |core, now, out| core.change_address(now, new, out));
        }
    }
}

/// Compiles the program in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Compiles the recipes.
#[cfg(all(doctest, feature = "encryption", feature = "sim"))]
#[doc = include_str!("../docs/RECIPES.md")]
struct Recipes;
