//! Connections: sockets, encryption, and lines in both directions within a memory budget.

pub(crate) mod budget;
pub(crate) mod encryption;
pub(crate) mod frames;
pub(crate) mod handshake;
pub(crate) mod lines;
pub(crate) mod outbox;
pub(crate) mod pieces;
pub(crate) mod sockets;
