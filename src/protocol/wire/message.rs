//! The messages. docs/PROTOCOL.md describes their encoding.

use std::time::Duration;

use crate::msgpack::{Malformed, Reader, Write};
use crate::peer::Peer;
use crate::protocol::state::Status;
use crate::protocol::wire::deltas::Deltas;
use crate::protocol::wire::header::{Header, open};
use crate::protocol::wire::records::{
    Digests, Parts, Ranges, Records, put_boundary, read_boundary, read_peer,
};
use crate::protocol::wire::seal::Seal;
use crate::stats::Refusal;

const HEARTBEAT: u8 = 1;
const PROBE: u8 = 2;
const REPORT: u8 = 3;
const RUMOR: u8 = 4;
const ACK: u8 = 5;
const COMPARE: u8 = 6;
const DIGEST: u8 = 7;
const DELTA: u8 = 8;
const FETCH: u8 = 9;
const PIECE: u8 = 10;
const RETRY: u8 = 11;

/// Sent to the watchers of a member once in an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Rises with each heartbeat of a run.
    pub counter: u64,
    /// The status of the sender.
    pub status: Status,
    /// The sender's [fingerprint](crate::protocol::state::Members::fingerprint) of all live members.
    pub fingerprint: u64,
}

/// Asks for a sign of life of a member. The member itself answers with a [`Heartbeat`], its other
/// watchers with a [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The member.
    pub peer: Peer,
}

/// The last heartbeat that a watcher has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// The member.
    pub peer: Peer,
    /// Its last heartbeat.
    pub counter: u64,
    /// The time since then.
    pub age: Duration,
}

/// The rates of flow control, in bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    /// The rate at which the sender wants to write.
    pub wanted: u64,
    /// The rate at which it may write.
    pub permitted: u64,
}

/// Changes of members, with what they wrote if it fits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rumor<'a> {
    /// Returned by the [`Ack`]. 0 if none is expected.
    pub id: u32,
    /// For flow control.
    pub rates: Rates,
    /// The records of the members, 64 at most.
    pub records: &'a [u8],
    /// The latest changes of their maps.
    pub deltas: &'a [u8],
}

/// Confirms a rumor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The id of the rumor.
    pub id: u32,
    /// The records that were new to the receiver: bit n stands for the record n.
    pub new_records: u64,
    /// The change of the permitted rate of the rumor's sender, in bytes per second.
    pub rate_change: i64,
}

/// Compares the records of live members in a range of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compare<'a> {
    /// Rises with each request of a run.
    pub id: u32,
    /// The start of the range. `None` for that of all addresses.
    pub from: Option<Peer>,
    /// The sums or records of the sender, for each part of the range.
    pub parts: &'a [u8],
}

/// The datagrams that may answer a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnswerLimit {
    /// Their number.
    pub datagrams: u16,
    /// The size of each in bytes, at most.
    pub size: u16,
}

/// Asks for the entries that the sender lacks, as the digest of Scuttlebutt does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestMessage<'a> {
    /// Returned by the answer. Rises with each request of a run.
    pub id: u32,
    /// The datagrams that may answer.
    pub limit: AnswerLimit,
    /// The owners, with the progress of the sender's copies.
    pub digests: &'a [u8],
}

/// Identifies a datagram of an answer, which may take several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// The id of the request.
    pub id: u32,
    /// The number of this datagram in the answer, from 0.
    pub sequence: u16,
    /// Whether it is the last one.
    pub end: End,
}

/// A part of the answer to a [`DigestMessage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeltaMessage<'a> {
    /// The answer that it belongs to.
    pub fragment: Fragment,
    /// The entries.
    pub deltas: &'a [u8],
}

/// Asks for a value that is too large for a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch<'a> {
    /// Returned by the answer. Rises with each request of a run.
    pub id: u32,
    /// The datagrams that may answer.
    pub limit: AnswerLimit,
    /// The owner of the value.
    pub owner: Peer,
    /// The run of the owner.
    pub generation: u64,
    /// The version of the value.
    pub version: u64,
    /// The ranges of bytes that are missing.
    pub ranges: &'a [u8],
}

/// A part of the answer to a [`Fetch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece<'a> {
    /// The answer that it belongs to.
    pub fragment: Fragment,
    /// The index of the first byte in the value.
    pub offset: usize,
    /// Some bytes of the value. None if the sender does not have it.
    pub bytes: &'a [u8],
}

/// Whether another datagram follows in an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Another datagram follows.
    No,
    /// The answer is complete.
    Complete,
    /// The answer has as many datagrams as the request permits, but there is more to send.
    LimitReached,
}

/// Refuses a request until the sender's address is validated, or until the sender knows the run of
/// the receiver. The header has the token and the generation that the sender needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    /// The id of the request; 0 for any other datagram.
    pub id: u32,
}

/// A decoded datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened<'a> {
    /// The sender and the receiver.
    pub header: Header<'a>,
    /// The content.
    pub message: Message<'a>,
    /// The index of the key that decrypted it. `None` for a plain datagram.
    pub key: Option<usize>,
}

/// Any message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // Each type describes itself.
pub enum Message<'a> {
    Heartbeat(Heartbeat),
    Probe(Probe),
    Report(Report),
    Rumor(Rumor<'a>),
    Ack(Ack),
    Compare(Compare<'a>),
    Digest(DigestMessage<'a>),
    Delta(DeltaMessage<'a>),
    Fetch(Fetch<'a>),
    Piece(Piece<'a>),
    Retry(Retry),
}

impl<'a> Message<'a> {
    /// Appends the datagram to `out`. One with a key id is [sealed](Seal::seal) before it is sent.
    pub fn encode(&self, header: &Header<'_>, out: &mut Vec<u8>) {
        let start = out.len();
        header.begin(self.kind(), out);
        match self {
            Message::Heartbeat(Heartbeat { counter, status, fingerprint }) => {
                [*counter, status.to_wire(), *fingerprint]
                    .into_iter()
                    .for_each(|number| out.put_uint(number));
            }
            Message::Probe(Probe { peer }) => out.put_bin(&peer.to_wire()),
            Message::Report(Report { peer, counter, age }) => {
                out.put_bin(&peer.to_wire());
                out.put_uint(*counter);
                out.put_uint(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
            }
            Message::Rumor(Rumor { id, rates, records, deltas }) => {
                [u64::from(*id), rates.wanted, rates.permitted]
                    .into_iter()
                    .for_each(|number| out.put_uint(number));
                out.put_bin(records);
                out.put_bin(deltas);
            }
            Message::Ack(Ack { id, new_records, rate_change }) => {
                out.put_uint(u64::from(*id));
                out.put_uint(*new_records);
                out.put_int(*rate_change);
            }
            Message::Compare(Compare { id, from, parts }) => {
                out.put_uint(u64::from(*id));
                put_boundary(out, *from);
                out.put_bin(parts);
            }
            Message::Digest(DigestMessage { id, limit, digests }) => {
                out.put_uint(u64::from(*id));
                limit.put(out);
                out.put_bin(digests);
            }
            Message::Delta(DeltaMessage { fragment, deltas }) => {
                fragment.put(out);
                out.put_bin(deltas);
            }
            Message::Fetch(Fetch { id, limit, owner, generation, version, ranges }) => {
                out.put_uint(u64::from(*id));
                limit.put(out);
                out.put_bin(&owner.to_wire());
                out.put_uint(*generation);
                out.put_uint(*version);
                out.put_bin(ranges);
            }
            Message::Piece(Piece { fragment, offset, bytes }) => {
                fragment.put(out);
                out.put_uint(*offset as u64);
                out.put_bin(bytes);
            }
            Message::Retry(Retry { id }) => out.put_uint(u64::from(*id)),
        }
        header.finish(start, out);
    }

    /// Decodes a plain datagram. The sequences in it are checked when they are read.
    ///
    /// # Errors
    /// The reason why the datagram cannot be used.
    #[cfg(any(all(test, not(shuttle)), feature = "sim", fuzzing))]
    pub fn decode(datagram: &'a [u8]) -> Result<(Header<'a>, Message<'a>), Refusal> {
        let (kind, header, reader, _) = open(datagram, &Seal::NONE, None)?;
        Message::read(kind, reader).map(|message| (header, message))
    }

    /// Decodes a datagram that `seal` accepts. An encrypted one is decrypted into `buffer`.
    ///
    /// # Errors
    /// The reason why the datagram cannot be used.
    pub fn open(
        datagram: &'a [u8],
        seal: &Seal,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Opened<'a>, Refusal> {
        let (kind, header, reader, key) = open(datagram, seal, Some(buffer))?;
        Message::read(kind, reader).map(|message| Opened { header, message, key })
    }

    fn read(kind: u8, mut reader: Reader<'a>) -> Result<Message<'a>, Refusal> {
        match Message::read_fields(kind, &mut reader) {
            Some(Ok(message)) if reader.is_empty() => Ok(message),
            Some(_) => Err(Refusal::Malformed),
            None => Err(Refusal::UnknownKind),
        }
    }

    fn read_fields(kind: u8, reader: &mut Reader<'a>) -> Option<Result<Message<'a>, Malformed>> {
        Some(match kind {
            HEARTBEAT => Heartbeat::read(reader).map(Message::Heartbeat),
            PROBE => Probe::read(reader).map(Message::Probe),
            REPORT => Report::read(reader).map(Message::Report),
            RUMOR => Rumor::read(reader).map(Message::Rumor),
            ACK => Ack::read(reader).map(Message::Ack),
            COMPARE => Compare::read(reader).map(Message::Compare),
            DIGEST => DigestMessage::read(reader).map(Message::Digest),
            DELTA => DeltaMessage::read(reader).map(Message::Delta),
            FETCH => Fetch::read(reader).map(Message::Fetch),
            PIECE => Piece::read(reader).map(Message::Piece),
            RETRY => reader.uint().map(|id| Message::Retry(Retry { id })),
            _ => return None,
        })
    }

    /// The name of the kind in lower case, for logs.
    #[cfg(any(all(test, not(shuttle)), feature = "sim"))]
    pub fn name(&self) -> &'static str {
        match self {
            Message::Heartbeat(_) => "heartbeat",
            Message::Probe(_) => "probe",
            Message::Report(_) => "report",
            Message::Rumor(_) => "rumor",
            Message::Ack(_) => "ack",
            Message::Compare(_) => "compare",
            Message::Digest(_) => "digest",
            Message::Delta(_) => "delta",
            Message::Fetch(_) => "fetch",
            Message::Piece(_) => "piece",
            Message::Retry(_) => "retry",
        }
    }

    fn kind(&self) -> u8 {
        match self {
            Message::Heartbeat(_) => HEARTBEAT,
            Message::Probe(_) => PROBE,
            Message::Report(_) => REPORT,
            Message::Rumor(_) => RUMOR,
            Message::Ack(_) => ACK,
            Message::Compare(_) => COMPARE,
            Message::Digest(_) => DIGEST,
            Message::Delta(_) => DELTA,
            Message::Fetch(_) => FETCH,
            Message::Piece(_) => PIECE,
            Message::Retry(_) => RETRY,
        }
    }
}

impl Heartbeat {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (counter, status) = (reader.uint()?, reader.uint()?);
        let status = Status::from_wire(status).ok_or(Malformed)?;
        Ok(Heartbeat { counter, status, fingerprint: reader.uint()? })
    }
}

impl Probe {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Probe { peer: read_peer(reader)? })
    }
}

impl Report {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (peer, counter) = (read_peer(reader)?, reader.uint()?);
        Ok(Report { peer, counter, age: Duration::from_millis(reader.uint()?) })
    }
}

impl<'a> Rumor<'a> {
    /// The records. `base` is the generation in the header.
    pub fn records(&self, base: u64) -> Records<'a> {
        Records::new(self.records, base)
    }

    /// The changes of maps. `base` is the generation in the header.
    pub fn deltas(&self, base: u64) -> Deltas<'a> {
        Deltas::new(self.deltas, base)
    }

    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let (id, wanted, permitted) = (reader.uint()?, reader.uint()?, reader.uint()?);
        Ok(Rumor {
            id,
            rates: Rates { wanted, permitted },
            records: reader.bin()?,
            deltas: reader.bin()?,
        })
    }
}

impl Ack {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Ack { id: reader.uint()?, new_records: reader.uint()?, rate_change: reader.int()? })
    }
}

impl<'a> Compare<'a> {
    /// The parts of the range. `base` is the generation in the header.
    pub fn parts(&self, base: u64) -> Parts<'a> {
        Parts::new(self.parts, self.from, base)
    }

    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(Compare { id: reader.uint()?, from: read_boundary(reader)?, parts: reader.bin()? })
    }
}

impl<'a> DigestMessage<'a> {
    /// The owners. `base` is the generation in the header.
    pub fn digests(&self, base: u64) -> Digests<'a> {
        Digests::new(self.digests, base)
    }

    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(DigestMessage {
            id: reader.uint()?,
            limit: AnswerLimit::read(reader)?,
            digests: reader.bin()?,
        })
    }
}

impl<'a> DeltaMessage<'a> {
    /// The entries. `base` is the generation in the header.
    pub fn deltas(&self, base: u64) -> Deltas<'a> {
        Deltas::new(self.deltas, base)
    }

    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(DeltaMessage { fragment: Fragment::read(reader)?, deltas: reader.bin()? })
    }
}

impl<'a> Fetch<'a> {
    /// The ranges of bytes that are missing.
    pub fn ranges(&self) -> Ranges<'a> {
        Ranges::new(self.ranges)
    }

    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let (id, limit, owner) = (reader.uint()?, AnswerLimit::read(reader)?, read_peer(reader)?);
        let (generation, version) = (reader.uint()?, reader.uint()?);
        Ok(Fetch { id, limit, owner, generation, version, ranges: reader.bin()? })
    }
}

impl<'a> Piece<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(Piece {
            fragment: Fragment::read(reader)?,
            offset: reader.uint()?,
            bytes: reader.bin()?,
        })
    }
}

impl AnswerLimit {
    fn put(self, out: &mut Vec<u8>) {
        out.put_uint(u64::from(self.datagrams));
        out.put_uint(u64::from(self.size));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(AnswerLimit { datagrams: reader.uint()?, size: reader.uint()? })
    }
}

impl Fragment {
    fn put(self, out: &mut Vec<u8>) {
        [u64::from(self.id), u64::from(self.sequence), self.end as u64]
            .into_iter()
            .for_each(|n| out.put_uint(n));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (id, sequence) = (reader.uint()?, reader.uint()?);
        let end = match reader.uint::<u8>()? {
            0 => End::No,
            1 => End::Complete,
            2 => End::LimitReached,
            _ => return Err(Malformed),
        };
        Ok(Fragment { id, sequence, end })
    }
}
