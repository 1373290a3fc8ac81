//! The protocol, as a state machine with no clock, socket, thread or randomness of its own.
//!
//! Each mechanism is a component that owns its state and its next deadline. Components share a
//! `Context`, and inform each other with a `Notice`. [`Core`] only routes messages, deadlines
//! and notices.

// Each module uses only those before it; a test checks that.
// Shared by all components.
pub(crate) mod state;
pub(crate) mod wire;
mod clock;
mod output;
mod path;
mod incidents;
mod context;
mod ring;
// Components.
mod admission;
mod listing;
mod maps;
mod membership;
pub(crate) mod detector;
mod broadcast;
mod anti_entropy;
mod join;
mod transfer;
mod ping;
pub(crate) mod layer;
// The whole.
mod core;

pub(crate) use clock::Limiter;
pub use core::Core;
pub(crate) use join::JoinId;
pub use output::{LogLine, Output};
