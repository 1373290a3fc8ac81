//! The protocol, without I/O.

pub(crate) mod state;
pub(crate) mod wire;
