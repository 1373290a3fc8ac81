//! The protocol, as a state machine with no clock, socket, thread or randomness of its own.
//!
//! Each mechanism is a component that owns its state and its next deadline. Components share a
//! `Context` and communicate through `Notice`s. [`Core`] ties them together: it routes messages,
//! deadlines and notices, decides the order in which components run, and implements the
//! application's calls.

// Each module may use only the modules declared before it, and a test enforces that. The first
// group is shared by all components.
mod clock;
pub(crate) mod state;
pub(crate) mod wire;
mod output;
mod path;
mod incidents;
mod bursts;
pub(crate) mod departures;
mod leave_progress;
mod readiness;
mod context;
mod ring;
// Components.
mod admission;
mod view;
mod maps;
mod membership;
pub(crate) mod detector;
mod broadcast;
mod anti_entropy;
mod join;
mod transfer;
mod serve;
mod shared;
mod ping;
pub(crate) mod saving;
pub(crate) mod departure_gossip;
mod failure_notices;
pub(crate) mod layer;
// The state machine that ties them together.
mod core;

pub use core::Core;
pub(crate) use join::JoinId;
pub use output::{LogLine, Output};
pub use shared::SharedChange;
