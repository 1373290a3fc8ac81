//! The format of the files in a data directory, which FILES.md specifies. Each is a log whose
//! first frame is a snapshot:
//!
//! ```text
//! | header | mark | mark | snapshot | frame | frame | ... | zeros |
//! ```
//!
//! A file is created at its final size, so an append allocates nothing and can't expose old disk
//! blocks. An append writes a frame and syncs it, and only then notes the new end in a *commit
//! mark*. That tells a crash from damage, like the persist records of Alagappan et al. 2018
//! ("Protocol-Aware Recovery for Consensus-Based Storage", section 3.3.3): everything up to the
//! mark must be intact, while anything may follow it. The reader never has to search for a frame,
//! so it can't mistake a value for one.
//!
//! A mark needs no sync of its own, because intact frames beyond it count too. There are two marks,
//! which take turns, so that a torn one leaves the other.
//!
//! The usual rule is to drop a bad last frame, unless an intact one follows it. That silently loses
//! confirmed writes if the file is truncated or its last block rots. The mark costs a second block
//! per save, and leaves one gap: if the power fails before the mark is on the disk, and the last
//! frame is damaged too, that frame passes for unfinished.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

const MAGIC: &[u8] = b"GVDD";
const VERSION: u8 = 1;
/// The size of a header, apart from the cluster name.
const HEADER_OVERHEAD: usize = 22;
/// A mark is an offset and its checksum.
const MARK_BYTES: usize = 16;
/// A frame has a length, a time and a checksum besides its body.
const FRAME_OVERHEAD: usize = 24;

type Checksum = [u8; 8];

/// What one save has written.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Frame {
    /// The wall clock at the time of the save, in milliseconds since 1970.
    pub(super) saved_ms: u64,
    pub(super) body: Vec<u8>,
}

impl Frame {
    /// Returns `prefix` followed by the frame, and the frame's checksum.
    fn encode(self, prefix: &[u8], last_checksum: Checksum) -> (Vec<u8>, Checksum) {
        let len = (self.body.len() as u64).to_be_bytes();
        let saved_ms = self.saved_ms.to_be_bytes();
        let checksum = checksum(&[&last_checksum, &len, &saved_ms, &self.body]);
        let head = [prefix, &len, &saved_ms].concat();
        // The body may be many megabytes, so it stays in its buffer.
        let mut bytes = self.body;
        bytes.extend_from_slice(&head);
        bytes.rotate_right(head.len());
        bytes.extend_from_slice(&checksum);
        (bytes, checksum)
    }

    /// Returns the frame that `bytes` start with, and its checksum.
    fn decode(bytes: &[u8], last_checksum: Checksum) -> Option<(Frame, Checksum)> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (saved_ms, rest) = rest.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u64::from_be_bytes(*len).try_into().ok()?)?;
        let expected = *rest.first_chunk()?;
        if checksum(&[&last_checksum, len, saved_ms, body]) != expected {
            return None;
        }
        Some((Frame { saved_ms: u64::from_be_bytes(*saved_ms), body: body.to_vec() }, expected))
    }
}

/// The writer's position in a log.
#[derive(Clone, Debug)]
pub(super) struct Tail {
    /// The offsets of the marks, older one first.
    marks: [usize; 2],
    /// The offset of the next frame.
    end: usize,
    file_size: usize,
    /// Each checksum covers the one before it, so a frame is only valid in its own place.
    last_checksum: Checksum,
}

/// The two writes that append a frame. The first must be on the disk before the second begins.
pub(super) struct Append {
    pub(super) frame_offset: usize,
    pub(super) frame: Vec<u8>,
    pub(super) mark_offset: usize,
    pub(super) mark: Vec<u8>,
}

impl Tail {
    /// Encodes a new file, with `room` bytes for more frames.
    pub(super) fn create(cluster: &str, snapshot: Frame, room: usize) -> (Tail, Vec<u8>) {
        let header_len = HEADER_OVERHEAD + cluster.len();
        let end = header_len + 2 * MARK_BYTES + FRAME_OVERHEAD + snapshot.body.len();
        let file_size = end + room;
        let size = (file_size as u64).to_be_bytes();
        let fields = [MAGIC, &[VERSION, cluster.len() as u8], cluster.as_bytes(), &size].concat();
        let header_checksum = checksum(&[&fields]);
        let mark = encode_mark(end);
        let prefix = [&fields[..], &header_checksum, &mark, &mark].concat();
        let (mut bytes, last_checksum) = snapshot.encode(&prefix, header_checksum);
        bytes.resize(file_size, 0);
        let marks = [header_len, header_len + MARK_BYTES];
        (Tail { marks, end, file_size, last_checksum }, bytes)
    }

    /// Encodes the next frame, or returns `None` if it doesn't fit.
    pub(super) fn append(&mut self, frame: Frame) -> Option<Append> {
        if self.end + FRAME_OVERHEAD + frame.body.len() > self.file_size {
            return None;
        }
        let frame_offset = self.end;
        let mark_offset = self.marks[0];
        let (frame, checksum) = frame.encode(&[], self.last_checksum);
        self.last_checksum = checksum;
        self.end += frame.len();
        self.marks.reverse();
        Some(Append { frame_offset, frame, mark_offset, mark: encode_mark(self.end) })
    }
}

/// The verified contents of a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Log {
    pub(super) cluster: String,
    pub(super) snapshot: Frame,
    /// Oldest first.
    pub(super) appended: Vec<Frame>,
    /// Whether the last append was interrupted.
    pub(super) is_torn: bool,
}

/// Why a file can't be used.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unreadable {
    Damaged,
    UnknownVersion(u8),
}

impl Log {
    pub(super) fn decode(file: &[u8]) -> Result<Log, Unreadable> {
        let (header, rest) = Header::decode(file).ok_or(Unreadable::Damaged)?;
        if header.version != VERSION {
            return Err(Unreadable::UnknownVersion(header.version));
        }
        if (file.len() as u64) < header.file_size {
            return Err(Unreadable::Damaged);
        }
        let (first_mark, rest) = rest.split_first_chunk().ok_or(Unreadable::Damaged)?;
        let (second_mark, mut rest) = rest.split_first_chunk().ok_or(Unreadable::Damaged)?;
        let marks = [first_mark, second_mark].map(decode_mark);
        let committed = marks[0].max(marks[1]).ok_or(Unreadable::Damaged)?;

        let mut frames = Vec::new();
        let mut last_checksum = header.checksum;
        while let Some((frame, checksum)) = Frame::decode(rest, last_checksum) {
            rest = &rest[FRAME_OVERHEAD + frame.body.len()..];
            last_checksum = checksum;
            frames.push(frame);
        }
        let end = (file.len() - rest.len()) as u64;
        let has_torn_mark = marks.contains(&None);
        let has_torn_frame = rest.iter().any(|byte| *byte != 0);
        // A mark is written once its frame is on the disk, so no crash tears the two together.
        let is_last_save_damaged = has_torn_mark && has_torn_frame && end == committed;
        if frames.is_empty() || end < committed || is_last_save_damaged {
            return Err(Unreadable::Damaged);
        }
        Ok(Log {
            cluster: String::from_utf8_lossy(header.cluster).into_owned(),
            snapshot: frames.remove(0),
            appended: frames,
            is_torn: has_torn_mark || has_torn_frame,
        })
    }
}

/// The part of a file that is the same in every version of the format.
struct Header<'a> {
    version: u8,
    cluster: &'a [u8],
    file_size: u64,
    checksum: Checksum,
}

impl Header<'_> {
    /// Returns the header and the rest of the file.
    fn decode(file: &[u8]) -> Option<(Header<'_>, &[u8])> {
        let (&[version, cluster_len], rest) = file.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (cluster, rest) = rest.split_at_checked(usize::from(cluster_len))?;
        let (size, rest) = rest.split_first_chunk()?;
        let checksum = checksum(&[&file[..file.len() - rest.len()]]);
        let header = Header { version, cluster, file_size: u64::from_be_bytes(*size), checksum };
        Some((header, rest.strip_prefix(&checksum)?))
    }
}

fn encode_mark(end: usize) -> Vec<u8> {
    let end = (end as u64).to_be_bytes();
    [end, checksum(&[&end])].concat()
}

fn decode_mark(mark: &[u8; MARK_BYTES]) -> Option<u64> {
    let (end, expected) = mark.split_first_chunk()?;
    (checksum(&[end]) == expected).then_some(u64::from_be_bytes(*end))
}

/// The checksum of these parts, back to back.
fn checksum(parts: &[&[u8]]) -> Checksum {
    let mut hasher = SipHasher13::new();
    for part in parts {
        hasher.write(part);
    }
    hasher.finish().to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_version_is_not_mistaken_for_damage() {
        let fields = b"GVDD\x02\x01canything";
        let file = [&fields[..], &checksum(&[fields]), b"and more"].concat();
        assert_eq!(Log::decode(&file), Err(Unreadable::UnknownVersion(2)));
    }
}
