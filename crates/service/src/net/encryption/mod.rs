//! Encrypts service connections with the Noise protocol and the node's encryption keys. See
//! docs/internals/CALL_PROTOCOL.md for the wire format.

mod noise;
mod ring;

#[cfg(test)]
pub(crate) use noise::tests::sessions;
pub(crate) use ring::{Keys, Protection, Session};

/// A handshake starts like a datagram: with these two bytes, the version, and the key ID.
pub(crate) const MAGIC: [u8; 2] = *b"GV";
pub(crate) const PREAMBLE_BYTES: usize = 4;
/// The size of each of the two messages: a public key and a tag.
pub(crate) const MESSAGE_BYTES: usize = 48;
/// The size of the authentication tag, which encryption adds to the data.
pub(crate) const TAG_BYTES: usize = 16;

/// The caller's first message.
pub(crate) type Hello = [u8; PREAMBLE_BYTES + MESSAGE_BYTES];
/// The second message: the answer to the caller.
pub(crate) type Answer = [u8; MESSAGE_BYTES];

/// Why a connection is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    /// The name of the counter.
    pub(crate) reason: &'static str,
    /// The explanation for the log.
    pub(crate) problem: &'static str,
}
