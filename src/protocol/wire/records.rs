//! Sequences in a `bin`: member records, requests for entries, and the parts of a comparison.

use std::ops::Range;
use std::time::Duration;

use crate::member::PeerAddr;
use crate::msgpack::{Malformed, Reader, Write};
use crate::protocol::state::{Progress, Record, Software, Span, Status};
use crate::zone::Zone;

/// Appends a member record. `base` is the generation in the message header.
pub fn put_record(out: &mut Vec<u8>, record: &Record, base: u64) {
    let Record { peer, status, software, progress, sum, zone } = *record;
    let Software { version: [major, minor, patch], protocols } = software;
    out.put_array(if zone.is_some() { 10 } else { 9 });
    put_owner(out, peer, progress.generation, base);
    out.put_uint(status.to_wire());
    out.put_uint(u32::from_be_bytes([0, major, minor, patch]).into());
    out.put_uints(&protocols.map(u64::from));
    out.put_uints(&[progress.max_version, progress.gc_version]);
    out.put_optional(sum.map(u64::from));
    if let Some(zone) = zone {
        out.put_str(zone.as_str());
    }
}

/// The maximum size of a record without a zone: array 1, address 20, generation 9, status 5,
/// software 9, versions 9 each, sum 5.
pub(crate) const RECORD_BYTES: usize = 1 + 20 + 9 + 5 + 9 + 2 * 9 + 5;

/// The maximum size of a record with this zone.
pub(crate) fn room_for_record(zone: Option<&Zone>) -> usize {
    RECORD_BYTES + zone.map_or(0, |zone| 2 + zone.as_str().len())
}

/// Reads member records, stopping after the first malformed one.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    reader: Reader<'a>,
    base: u64,
}

impl<'a> Records<'a> {
    pub(crate) fn new(bytes: &'a [u8], base: u64) -> Self {
        Records { reader: Reader::new(bytes), base }
    }

    fn read(&mut self) -> Result<Record, Malformed> {
        self.reader.array(9..=10, |reader, fields| {
            let (peer, generation) = read_owner(reader, self.base)?;
            let status = Status::from_wire(reader.uint()?).ok_or(Malformed)?;
            let [0, major, minor, patch] = reader.uint::<u32>()?.to_be_bytes() else {
                return Err(Malformed);
            };
            let protocols = [reader.uint()?, reader.uint()?];
            let software = Software { version: [major, minor, patch], protocols };
            let progress =
                Progress { generation, max_version: reader.uint()?, gc_version: reader.uint()? };
            let sum = reader.optional()?;
            let has_zone = fields > 9 && !reader.nil();
            let zone = if has_zone { Some(read_zone(reader)?) } else { None };
            Ok(Record { peer, status, software, progress, sum, zone })
        })
    }
}

/// How one generation of a member ended, and how far its messages went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    /// The member.
    pub peer: PeerAddr,
    /// The generation that ended.
    pub generation: u64,
    /// Whether it left. Otherwise it failed, or restarted without leaving.
    pub has_left: bool,
    /// The version of its last count of messages, or 0 if it isn't known to have published.
    pub version: u64,
    /// The time since it may last have published.
    pub age: Duration,
}

/// The maximum size of a departure: array 1, address 20, flags 1, three numbers 9 each.
pub(crate) const DEPARTURE_BYTES: usize = 1 + 20 + 1 + 3 * 9;

/// Appends a departure. `base` is the generation in the message header.
pub fn put_departure(out: &mut Vec<u8>, departure: &Departure, base: u64) {
    out.put_array(5);
    put_owner(out, departure.peer, departure.generation, base);
    out.put_uints(&[departure.has_left.into(), departure.version, millis(departure.age)]);
}

/// Reads departures, stopping after the first malformed one.
#[derive(Clone, Debug)]
pub struct DepartureList<'a> {
    pub(super) reader: Reader<'a>,
    pub(super) base: u64,
}

impl DepartureList<'_> {
    fn read(&mut self) -> Result<Departure, Malformed> {
        self.reader.array(5..=5, |reader, _| {
            let (peer, generation) = read_owner(reader, self.base)?;
            let has_left = reader.uint::<u64>()? & 1 == 1;
            let version = reader.uint()?;
            let age = Duration::from_millis(reader.uint()?);
            Ok(Departure { peer, generation, has_left, version, age })
        })
    }
}

/// A request for the entries that the sender's copy of one map is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The owner.
    pub owner: PeerAddr,
    /// How up to date the sender's copy is.
    pub progress: Progress,
    /// The highest version requested, or 0 for no limit.
    pub until: u64,
}

/// Appends a request for entries. `base` is the generation in the message header.
pub fn put_digest(out: &mut Vec<u8>, digest: &Digest, base: u64) {
    put_owner(out, digest.owner, digest.progress.generation, base);
    out.put_uints(&[digest.progress.max_version, digest.progress.gc_version, digest.until]);
}

/// The maximum size of a request for entries: address 20, generation 9, versions 9 each.
pub(crate) const DIGEST_BYTES: usize = 20 + 9 + 3 * 9;

/// Reads requests for entries, stopping after the first malformed one.
#[derive(Clone, Debug)]
pub struct Digests<'a> {
    reader: Reader<'a>,
    base: u64,
}

impl<'a> Digests<'a> {
    pub(crate) fn new(bytes: &'a [u8], base: u64) -> Self {
        Digests { reader: Reader::new(bytes), base }
    }

    fn read(&mut self) -> Result<Digest, Malformed> {
        let (owner, generation) = read_owner(&mut self.reader, self.base)?;
        Ok(Digest {
            owner,
            progress: Progress {
                generation,
                max_version: self.reader.uint()?,
                gc_version: self.reader.uint()?,
            },
            until: self.reader.uint()?,
        })
    }
}

/// Appends a byte range, as its start and length.
pub fn put_range(out: &mut Vec<u8>, range: &Range<usize>) {
    out.put_uint(range.start as u64);
    out.put_uint(range.len() as u64);
}

/// Reads byte ranges, stopping after the first malformed one.
#[derive(Clone, Debug)]
pub struct Ranges<'a> {
    reader: Reader<'a>,
}

impl<'a> Ranges<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Ranges { reader: Reader::new(bytes) }
    }

    fn read(&mut self) -> Result<Range<usize>, Malformed> {
        let start: usize = self.reader.uint()?;
        let len: usize = self.reader.uint()?;
        if len == 0 {
            return Err(Malformed);
        }
        let end = start.checked_add(len).ok_or(Malformed)?;
        Ok(start..end)
    }
}

pub(super) fn flag(bit: u64, is_set: bool) -> u64 {
    if is_set { bit } else { 0 }
}

/// Appends the ack of the rumor with this ID, which arrived `delay` ago.
pub fn put_ack(out: &mut Vec<u8>, id: u16, delay: Duration) {
    out.put_uints(&[id.into(), millis(delay)]);
}

/// Reads acks with their delays, stopping after the first malformed one.
#[derive(Clone, Debug)]
pub struct Acks<'a> {
    pub(super) reader: Reader<'a>,
}

impl Acks<'_> {
    fn read(&mut self) -> Result<(u16, Duration), Malformed> {
        let id = self.reader.uint()?;
        let delay = Duration::from_millis(self.reader.uint()?);
        Ok((id, delay))
    }
}

/// How a comparison describes the sender's records in one address range.
#[derive(Clone, Debug)]
pub enum Part<'a> {
    /// The range is not compared.
    Skipped,
    /// The sum of the record hashes.
    Sum(u64),
    /// The records themselves.
    Records(Records<'a>),
}

/// Appends a part that ends at `to`: `None` to skip it, or `Some` with a sum.
pub fn put_sum(out: &mut Vec<u8>, to: Option<PeerAddr>, sum: Option<u64>) {
    put_boundary(out, to);
    out.put_optional(sum);
}

/// Appends a part that ends at `to` with all records in it.
pub fn put_list(out: &mut Vec<u8>, to: Option<PeerAddr>, records: &[u8]) {
    put_boundary(out, to);
    out.put_bin(records);
}

/// The maximum size of a part, excluding its records: boundary 20, sum 9 or length 3.
pub(crate) const PART_BYTES: usize = 29;

/// Reads the parts of a comparison with their ranges, stopping after the first malformed one.
#[derive(Clone, Debug)]
pub struct Parts<'a> {
    reader: Reader<'a>,
    /// `None` once a part has reached the end of the address space.
    from: Option<PeerAddr>,
    base: u64,
}

impl<'a> Parts<'a> {
    pub(crate) fn new(bytes: &'a [u8], from: Option<PeerAddr>, base: u64) -> Self {
        Parts { reader: Reader::new(bytes), from: Some(from.unwrap_or(PeerAddr::LOWEST)), base }
    }

    fn read(&mut self) -> Result<(Span, Part<'a>), Malformed> {
        let from = self.from.ok_or(Malformed)?;
        let to = read_boundary(&mut self.reader)?;
        if to.is_some_and(|to| to <= from) {
            return Err(Malformed);
        }
        self.from = to;
        let part = if self.reader.nil() {
            Part::Skipped
        } else if self.reader.at_bin() {
            Part::Records(Records::new(self.reader.bin()?, self.base))
        } else {
            Part::Sum(self.reader.uint()?)
        };
        Ok((Span { from, to }, part))
    }

    /// Whether all parts can be read, and all records are in order and within their part.
    pub fn are_well_formed(&self) -> bool {
        self.clone().all(|part| match part {
            Ok((span, Part::Records(records))) => are_sorted_within(span, records),
            Ok(_) => true,
            Err(Malformed) => false,
        })
    }
}

/// Whether all records can be read, lie within the span, and are in ascending address order.
fn are_sorted_within(span: Span, records: Records<'_>) -> bool {
    let mut previous = None;
    for record in records {
        let Ok(Record { peer, .. }) = record else { return false };
        let is_in_order = previous.is_none_or(|previous| previous < peer);
        if !is_in_order || !span.contains(peer) {
            return false;
        }
        previous = Some(peer);
    }
    true
}

/// Implements `Iterator` for a reader. It yields `Err` for the first malformed item, then stops.
macro_rules! reads {
    ($reader:ident, $item:ty) => {
        impl<'a> Iterator for $reader<'a> {
            type Item = Result<$item, Malformed>;

            fn next(&mut self) -> Option<Self::Item> {
                if self.reader.is_empty() {
                    return None;
                }
                let item = self.read();
                if item.is_err() {
                    self.reader = Reader::default();
                }
                Some(item)
            }
        }
    };
}

pub(super) use reads;

reads!(Acks, (u16, Duration));
reads!(Records, Record);
reads!(DepartureList, Departure);
reads!(Digests, Digest);
reads!(Ranges, Range<usize>);
reads!(Parts, (Span, Part<'a>));

/// Appends the start or end of a range. `None` leaves the range open on that side.
pub(super) fn put_boundary(out: &mut Vec<u8>, boundary: Option<PeerAddr>) {
    match boundary {
        Some(peer) => out.put_bin(&peer.to_wire()),
        None => out.put_nil(),
    }
}

pub(super) fn read_boundary(reader: &mut Reader<'_>) -> Result<Option<PeerAddr>, Malformed> {
    if reader.nil() { Ok(None) } else { read_peer(reader).map(Some) }
}

pub(super) fn read_peer(reader: &mut Reader<'_>) -> Result<PeerAddr, Malformed> {
    PeerAddr::from_wire(reader.bin()?).ok_or(Malformed)
}

fn read_zone(reader: &mut Reader<'_>) -> Result<Zone, Malformed> {
    Zone::new(reader.str()?).ok_or(Malformed)
}

fn put_owner(out: &mut Vec<u8>, owner: PeerAddr, generation: u64, base: u64) {
    out.put_bin(&owner.to_wire());
    out.put_int(generation.wrapping_sub(base).cast_signed());
}

fn read_owner(reader: &mut Reader<'_>, base: u64) -> Result<(PeerAddr, u64), Malformed> {
    let owner = read_peer(reader)?;
    let generation = base.wrapping_add(reader.int()?.cast_unsigned());
    Ok((owner, generation))
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
