//! The encoding of datagrams. docs/internals/PROTOCOL.md describes it.
//!
//! Decoding borrows from the datagram and allocates nothing, apart from the lists in a query. An
//! invalid datagram leads to a [`Refusal`](crate::stats::Refusal), never to a panic.
//!
//! Values are encoded with `rmp-serde`, but datagrams use `rmp` directly. Besides not allocating,
//! they have to skip the fields that later versions add, and be filled up to an exact size, all of
//! which is simpler by hand.

mod envelope;
#[cfg(feature = "encryption")]
mod cipher;
#[cfg(not(feature = "encryption"))]
#[path = "no_cipher.rs"]
mod cipher;
mod records;
mod deltas;
mod pack;
mod seal;
mod header;
mod shared;
mod message;

#[cfg(feature = "sim")]
pub use crate::msgpack::Malformed;
pub use deltas::*;
pub use envelope::*;
pub use header::{Header, generation_hash, seed_hash};
pub use message::{
    AnswerLimit, Compare, DeltaMessage, DeparturesMessage, DigestMessage, End, FIELD_BYTES, Fetch,
    Fragment, Handover, Heartbeat, MAX_GAP_MICROS, MAX_SITE, Message, Opened, Piece, Ping, Probe,
    Pull, Receipt, RecordsMessage, Report, Retry, Rumor,
};
pub use pack::{Packed, Packer, UPDATE_BYTES, UPDATE_DATAGRAMS, UPDATE_ENTRY_BYTES, UPDATE_ROOM};
pub use records::*;
pub use seal::Seal;
pub use shared::*;
