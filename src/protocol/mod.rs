//! The protocol, as a state machine with no clock, socket, thread or randomness of its own.
//!
//! Each mechanism is a component that owns its state and its next deadline. Components share a
//! `Context` and communicate through `Notice`s. [`Core`] ties them together: it routes messages,
//! deadlines and notices, decides the order in which components run, and implements the
//! application's calls.

// Here and in every folder, a module may use only the modules declared before it, and a test
// enforces that. The first group is shared by all components.
mod clock;
pub(crate) mod logging;
pub(crate) mod state;
pub(crate) mod wire;
mod path;
mod congestion;
mod readiness;
mod phase;
pub(crate) mod context;
// Components.
mod admission;
mod membership;
pub(crate) mod detector;
mod replication;
mod join;
pub(crate) mod saving;
pub(crate) mod layer;
// The state machine that ties them together.
mod core;

pub use context::output::{LogLine, Output};
pub use core::Core;
pub(crate) use join::JoinId;
pub(crate) use phase::Phase;
pub(crate) use replication::shared::Verdict;
pub use replication::shared::{SharedChange, WriteTerms};
