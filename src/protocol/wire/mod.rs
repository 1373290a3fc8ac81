//! The encoding of datagrams. docs/PROTOCOL.md describes it, with test vectors.
//!
//! Decoding borrows from the datagram and allocates nothing. An invalid datagram leads to a
//! [`Refusal`](crate::stats::Refusal), never to a panic.

mod deltas;
mod envelope;
mod header;
#[cfg(feature = "encryption")]
mod keys;
#[cfg(not(feature = "encryption"))]
#[path = "no_keys.rs"]
mod keys;
mod message;
mod records;
mod seal;

pub use crate::msgpack::Malformed;
pub(crate) use deltas::{DELTA_HEAD_BYTES, ENTRY_HEAD_BYTES};
pub use deltas::{Deltas, Entries, OwnerDelta, WireContent, WireEntry, put_delta, put_entry};
pub use envelope::{
    ENVELOPE_BYTES, HEAD_BYTES, NO_KEY, PROTOCOL_VERSION, SAFE_DATAGRAM, SEALED_ENVELOPE_BYTES,
    checksum,
};
pub use header::{Header, run_hash};
pub use message::{
    Ack, AnswerLimit, Compare, DeltaMessage, DigestMessage, End, Fetch, Fragment, Heartbeat,
    Message, Opened, Piece, Probe, Rates, Report, Retry, Rumor,
};
pub(crate) use records::{DIGEST_BYTES, PART_BYTES, RECORD_BYTES};
pub use records::{
    Digest, Digests, Part, Parts, Ranges, Records, put_digest, put_list, put_range, put_record,
    put_sum,
};
pub use seal::Seal;
