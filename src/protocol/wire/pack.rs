//! Packs deltas into datagrams without exceeding the size limit.

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::state::{Delta, Entry, Members, Offer, ServedMap, is_transient};
use crate::protocol::wire::deltas::{DELTA_HEAD_BYTES, ENTRY_HEAD_BYTES, put_delta, put_entry};
use crate::protocol::wire::records::Digest;
use crate::value::Key;

/// The maximum size of an update, chosen to fit in a datagram that is safe on any path.
///
/// An update travels in a single delta, so that no copy ever holds part of one. With a small
/// `max_datagram`, that delta is fetched in pieces, so this limit doesn't depend on any member's
/// settings.
pub const UPDATE_BYTES: usize = 800;
/// The size of an entry in an update, excluding its key and value.
pub const UPDATE_ENTRY_BYTES: usize = 12;
/// Enough room for a delta containing any single update. The extra bytes are for the first entry,
/// whose version may take more space than the rest.
pub const UPDATE_ROOM: usize = DELTA_HEAD_BYTES + UPDATE_BYTES + UPDATE_ENTRY_BYTES;
/// The number of minimum-size datagrams needed to hold `UPDATE_ROOM` bytes.
pub const UPDATE_DATAGRAMS: usize = 3;

/// A renewed value up to this size is simply sent again, because using its ID would save little.
const SMALL_VALUE: usize = 32;
/// Entries up to this total size are sent even on a lazy link, because fetching them would cost
/// more.
const SMALL_ENTRIES: usize = 64;

/// The result of [`Packer::put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packed {
    /// All the requested entries are in the datagram, or there were none.
    All,
    /// There are more entries. The digest has been advanced past the entries that fit.
    Cut,
}

/// Collects deltas, for one datagram at a time.
///
/// If a value doesn't fit, only its ID is sent. A delta never contains a partial update, so with
/// less room than [`UPDATE_ROOM`], the packer may get stuck at one.
#[derive(Debug, Default)]
pub struct Packer {
    deltas: Vec<u8>,
    entries: Vec<u8>,
    previous: Option<PeerAddr>,
    room: usize,
    is_rumor: bool,
    /// Whether to leave out transient entries.
    pub omits_transient: bool,
    /// Whether to say only how far each map has got, so that the receiver can fetch the entries.
    pub is_lazy: bool,
    /// Whether to mark the next deltas as rare changes.
    pub is_rare: bool,
}

impl Packer {
    /// Creates a packer for answers to requests, with `room` bytes in each datagram.
    pub fn for_answers(room: usize) -> Self {
        Packer { room, ..Packer::default() }
    }

    /// Creates a packer for rumors, with `room` bytes in each datagram.
    ///
    /// A rumor carries only the ID of a renewed value. It carries a partial delta only if the whole
    /// delta wouldn't fit even in an empty datagram.
    pub fn for_rumors(room: usize) -> Self {
        let deltas = Vec::with_capacity(room);
        let entries = Vec::with_capacity(room);
        Packer { deltas, entries, is_rumor: true, ..Packer::for_answers(room) }
    }

    /// The deltas so far.
    pub fn deltas(&self) -> &[u8] {
        &self.deltas
    }

    /// Appends the entries that `digest` requests, and moves `digest` past them. `used` bytes of
    /// the room are taken by something else.
    pub fn put(
        &mut self,
        members: &Members,
        now: Instant,
        digest: &mut Digest,
        used: usize,
    ) -> Packed {
        let Some(copy) = members.map_to_serve(digest.owner) else { return Packed::All };
        self.put_from(copy, members.own().progress().generation, now, digest, used)
    }

    /// Like [`Packer::put`], but reads from the given copy. `base` is the generation in the header.
    pub fn put_from(
        &mut self,
        copy: ServedMap<'_>,
        base: u64,
        now: Instant,
        digest: &mut Digest,
        used: usize,
    ) -> Packed {
        let ServedMap { progress, map, mut last } = copy;
        let omitted = map.omitted();
        let start = progress.answer_up_to(last, &digest.progress);
        let has_declined = start.is_some_and(|start| start < omitted.declined_up_to);
        if has_declined && self.is_rumor {
            // The receiver is better off waiting for a neighbor that has everything.
            return Packed::All;
        }
        // A rumor would otherwise have to stop before the first missing one, and hold up the rest.
        let passes_over = self.is_rumor && omitted.missing_after.is_some();
        let omits_transient = self.omits_transient || has_declined || passes_over;
        if !omits_transient && let Some(version) = omitted.missing_after {
            last = last.min(version);
        }
        let Some(from) = progress.answer_up_to(last, &digest.progress) else {
            return Packed::All;
        };
        let used = used + self.deltas.len();
        let Some(space) = self.room.checked_sub(used + DELTA_HEAD_BYTES) else {
            return Packed::Cut;
        };
        let until = if digest.until == 0 { u64::MAX } else { digest.until };
        self.entries.clear();
        let mut writer = EntryWriter {
            out: &mut self.entries,
            now,
            room: self.room,
            space: if self.is_lazy { space.min(SMALL_ENTRIES) } else { space },
            until,
            omits_transient,
            has_omitted: omits_transient && (has_declined || omitted.missing_after.is_some()),
            receiver_has_values: self.is_rumor && from > 1,
            previous: from,
            previous_continues: false,
            boundary: Boundary { version: from, bytes: 0 },
            is_full: false,
        };
        let offer =
            progress.offer(map, last, &digest.progress, |key, entry| writer.put(key, entry));
        let Some(Offer { mut delta, cut }) = offer else { return Packed::All };
        let EntryWriter { boundary, has_omitted, mut is_full, .. } = writer;
        delta = Delta { omits_transient: has_omitted, is_rare: self.is_rare, ..delta };
        if is_full && self.is_lazy {
            self.entries.clear();
            delta = Delta { from: last, to: last, ..delta };
            is_full = false;
        } else if is_full {
            // No honest owner writes an update this large. Split it, or it would block all later
            // entries.
            let is_forged = used + boundary.bytes == 0 && self.room >= UPDATE_ROOM;
            if !is_forged {
                self.entries.truncate(boundary.bytes);
                delta.to = boundary.version;
            }
            let needs_next_datagram = if self.is_rumor { used > 0 } else { delta.to == delta.from };
            if needs_next_datagram {
                return Packed::Cut;
            }
        } else if cut.is_some() {
            // The next entry lies beyond the requested range, so the delta covers all of the range.
            delta.to = until.max(delta.to);
        }
        put_delta(&mut self.deltas, self.previous, digest.owner, &delta, &self.entries, base);
        self.previous = Some(digest.owner);
        digest.progress = delta.progress();
        if is_full { Packed::Cut } else { Packed::All }
    }
}

/// Encodes the entries of one delta, until the datagram is full or the requested range ends.
struct EntryWriter<'a> {
    out: &'a mut Vec<u8>,
    now: Instant,
    /// The room in an empty datagram.
    room: usize,
    /// The room that this datagram has left for entries.
    space: usize,
    /// The highest requested version.
    until: u64,
    omits_transient: bool,
    has_omitted: bool,
    /// Whether the receiver can be expected to have renewed values already.
    receiver_has_values: bool,
    /// The version of the previous entry.
    previous: u64,
    /// Whether the previous entry's update continues with the next version.
    previous_continues: bool,
    /// The last place at which the delta may end.
    boundary: Boundary,
    is_full: bool,
}

/// A place between two updates.
#[derive(Clone, Copy)]
struct Boundary {
    /// The version of the entry before it.
    version: u64,
    /// The size of the entries before it.
    bytes: usize,
}

impl EntryWriter<'_> {
    /// Appends an entry. Returns `false` if it doesn't fit, or wasn't requested.
    fn put(&mut self, key: &Key, entry: &Entry) -> bool {
        let before = self.out.len();
        let follows = self.previous_continues && entry.version == self.previous + 1;
        if !follows {
            self.boundary = Boundary { version: self.previous, bytes: before };
            if entry.version > self.until {
                return false;
            }
        }
        if is_transient(key) {
            self.has_omitted |= self.omits_transient;
            let has_expired = entry.deadline.is_some_and(|deadline| deadline <= self.now);
            if self.omits_transient || has_expired {
                return true;
            }
        }
        let is_in_update = follows || entry.continues;
        let is_whole = self.sends_whole_value(key, entry, is_in_update);
        put_entry(self.out, key, entry, self.previous, self.now, is_whole);
        if self.out.len() > self.space {
            self.out.truncate(before);
            self.is_full = true;
            return false;
        }
        self.previous = entry.version;
        self.previous_continues = entry.continues;
        true
    }

    /// Whether to send the value itself, rather than its ID.
    fn sends_whole_value(&self, key: &Key, entry: &Entry, is_in_update: bool) -> bool {
        let size = entry.content.size();
        if size == 0 {
            return true;
        }
        let needed = DELTA_HEAD_BYTES + ENTRY_HEAD_BYTES + key.len() + size;
        if is_in_update {
            // Sent as an ID, the value would arrive later than the rest of its update.
            return needed <= self.room.max(UPDATE_ROOM);
        }
        let is_known = self.receiver_has_values && entry.is_renewal && size > SMALL_VALUE;
        needed <= self.room && !is_known
    }
}
