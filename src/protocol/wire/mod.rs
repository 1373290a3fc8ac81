//! The encoding of datagrams. docs/PROTOCOL.md describes it, with test vectors.
//!
//! Decoding borrows from the datagram and allocates nothing. An invalid datagram leads to a
//! [`Refusal`](crate::stats::Refusal), never to a panic.

mod deltas;
mod envelope;
mod header;
#[cfg(feature = "encryption")]
mod cipher;
#[cfg(not(feature = "encryption"))]
#[path = "no_cipher.rs"]
mod cipher;
mod message;
mod pack;
mod records;
mod seal;

pub use crate::msgpack::Malformed;
pub use deltas::{Deltas, Entries, OwnerDelta, WireContent, WireEntry, put_delta, put_entry};
pub use envelope::{
    ENVELOPE_BYTES, HEAD_BYTES, NO_KEY, SAFE_DATAGRAM, SEALED_ENVELOPE_BYTES, checksum,
};
pub use header::{Header, run_hash};
pub use message::{
    AnswerLimit, Compare, DeltaMessage, DigestMessage, End, FIELD_BYTES, Fetch, Fragment,
    Heartbeat, Message, Opened, Piece, Probe, RecordsMessage, Report, Retry, Rumor,
};
pub use pack::{Packed, Packer, deepest_first, waiting_entries};
pub use records::{
    Acks, Digest, Digests, Part, Parts, Ranges, Records, put_ack, put_digest, put_list, put_range,
    put_record, put_sum,
};
pub(crate) use records::{DIGEST_BYTES, PART_BYTES, RECORD_BYTES};
pub use seal::Seal;
