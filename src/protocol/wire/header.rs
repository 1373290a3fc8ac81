//! The header of every message.

use std::hash::Hasher;
use std::num::NonZeroU32;

use siphasher::sip::SipHasher13;

use crate::member::PeerAddr;
use crate::msgpack::{Malformed, Reader, Write};
use crate::protocol::wire::envelope::{
    ENVELOPE_BYTES, MAGIC, NO_KEY, PROTOCOL_VERSION, SEALED_ENVELOPE_BYTES, check, checksum,
};
use crate::protocol::wire::records::read_peer;
use crate::protocol::wire::seal::Seal;
use crate::stats::Refusal;

/// The header of every message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// The ID of the encryption key, or 0 for plaintext. On the wire, this is part of the envelope.
    pub key_id: u8,
    /// The name of the sender's cluster. It is empty in an encrypted datagram, where the tag
    /// authenticates it.
    pub cluster: &'a str,
    /// The sender's advertised address.
    pub sender: PeerAddr,
    /// The sender's generation. Generations in the message are encoded as differences from this
    /// one.
    pub generation: u64,
    /// The [hash](generation_hash) of the intended receiver's generation, or 0 if the sender
    /// doesn't know it. It can also be the [hash](seed_hash) of a seed that the receiver must
    /// have.
    pub receiver: u32,
    /// The token that the receiver issued, which validates the sender's address.
    pub echo: Option<NonZeroU32>,
    /// A token for the receiver to echo.
    pub token: Option<NonZeroU32>,
}

impl Header<'_> {
    /// Begins a datagram at the end of `out` with this header for a message of the given kind.
    pub(super) fn begin(&self, kind: u8, out: &mut Vec<u8>) {
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&[PROTOCOL_VERSION, self.key_id]);
        out.put_uint(u64::from(kind));
        out.put_str(self.cluster);
        out.put_bin(&self.sender.to_wire());
        out.put_uint(self.generation);
        out.put_uint(u64::from(self.receiver));
        for token in [self.echo, self.token] {
            out.put_optional(token.map(|token| token.get().into()));
        }
    }

    /// Finishes the datagram that [`Header::begin`] started at `start`. A plaintext datagram gets
    /// its checksum here; an encrypted one gets its tag later, when it is sealed.
    pub(super) fn finish(&self, start: usize, out: &mut Vec<u8>) {
        if self.key_id == NO_KEY {
            let checksum = checksum(&out[start..]);
            out.extend_from_slice(&checksum);
        }
    }

    /// The maximum size of the header and the envelope.
    pub fn bytes(&self) -> usize {
        let envelope = if self.key_id == NO_KEY { ENVELOPE_BYTES } else { SEALED_ENVELOPE_BYTES };
        // kind: 1; cluster: at most 2 + n; sender: 2 + n; generation: at most 9; receiver, echo,
        // token: at most 5 each.
        envelope + 1 + 2 + self.cluster.len() + 2 + self.sender.to_wire().len() + 9 + 15
    }
}

/// A datagram whose envelope and header have been read.
pub(super) struct Unwrapped<'a> {
    /// The kind of the message.
    pub(super) kind: u64,
    pub(super) header: Header<'a>,
    /// The fields of the message.
    pub(super) body: Reader<'a>,
    /// The index of the key that decrypted it. `None` for a plaintext datagram.
    pub(super) key: Option<usize>,
}

/// Opens a datagram, and decrypts it into `buffer` if necessary. Without a buffer, only plaintext
/// datagrams are accepted.
pub(super) fn open<'a>(
    datagram: &'a [u8],
    seal: &Seal,
    buffer: Option<&'a mut Vec<u8>>,
) -> Result<Unwrapped<'a>, Refusal> {
    if datagram.len() < ENVELOPE_BYTES || datagram[..2] != MAGIC {
        return Err(Refusal::UnknownProtocol);
    }
    if datagram[2] != PROTOCOL_VERSION {
        return Err(Refusal::UnknownVersion);
    }
    let key_id = datagram[3];
    let (body, key) = match key_id {
        NO_KEY if seal.takes_plain() => (check(datagram)?, None),
        NO_KEY => return Err(Refusal::Unencrypted),
        _ => {
            let buffer = buffer.ok_or(Refusal::UnknownKey)?;
            let (body, key) = seal.open(key_id, datagram, buffer)?;
            (body, Some(key))
        }
    };
    let mut reader = Reader::new(body);
    let (kind, header) =
        read_header(&mut reader, key_id).map_err(|Malformed| Refusal::Malformed)?;
    Ok(Unwrapped { kind, header, body: reader, key })
}

/// Hashes a node's address and generation for [`Header::receiver`]. The result is never 0.
pub fn generation_hash(peer: PeerAddr, generation: u64) -> u32 {
    let mut hasher = SipHasher13::new();
    hasher.write(&peer.to_wire());
    hasher.write(&generation.to_le_bytes());
    (hasher.finish() as u32).max(1)
}

/// Hashes a seed, which is `HOST:PORT`, for [`Header::receiver`]. The result is never 0.
pub fn seed_hash(seed: &str) -> u32 {
    let text = match seed.parse::<PeerAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => seed.to_ascii_lowercase(),
    };
    (SipHasher13::new().hash(text.as_bytes()) as u32).max(1)
}

fn read_header<'a>(reader: &mut Reader<'a>, key_id: u8) -> Result<(u64, Header<'a>), Malformed> {
    let kind = reader.uint()?;
    let header = Header {
        key_id,
        cluster: reader.str()?,
        sender: read_peer(reader)?,
        generation: reader.uint()?,
        receiver: reader.uint()?,
        echo: read_token(reader)?,
        token: read_token(reader)?,
    };
    // An encrypted datagram doesn't name its cluster, because the tag authenticates it.
    if key_id != NO_KEY && !header.cluster.is_empty() {
        return Err(Malformed);
    }
    Ok((kind, header))
}

fn read_token(reader: &mut Reader<'_>) -> Result<Option<NonZeroU32>, Malformed> {
    let Some(number) = reader.optional()? else { return Ok(None) };
    let token = NonZeroU32::new(number).ok_or(Malformed)?;
    Ok(Some(token))
}
