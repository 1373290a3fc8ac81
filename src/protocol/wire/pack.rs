//! Filling datagrams with deltas, up to their size.

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::state::{Map, Members, Offer, Progress};
use crate::protocol::wire::deltas::{DELTA_HEAD_BYTES, ENTRY_HEAD_BYTES, put_delta, put_entry};
use crate::protocol::wire::records::Digest;

/// The largest size of an update. It fits into a datagram that passes any path.
pub const UPDATE_BYTES: usize = 800;
/// The size of an entry in an update, besides its key and value.
pub const UPDATE_ENTRY_BYTES: usize = 12;
/// The room in which a delta with any one update fits. The version of its first entry may take
/// more bytes than the others.
pub const UPDATE_ROOM: usize = DELTA_HEAD_BYTES + UPDATE_BYTES + UPDATE_ENTRY_BYTES;
/// The number of the smallest datagrams that together offer `UPDATE_ROOM`.
pub const UPDATE_DATAGRAMS: usize = 3;

/// A renewed value up to this size is sent again, because its id would save little.
const SMALL_VALUE: usize = 32;

/// The result of [`Packer::put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packed {
    /// The datagram has all requested entries of the owner, or there were none.
    All,
    /// There are more entries. The request now begins after those in the datagram.
    Cut,
}

/// Collects the deltas of one datagram after the other.
#[derive(Debug)]
pub struct Packer {
    deltas: Vec<u8>,
    entries: Vec<u8>,
    previous: Option<Peer>,
    room: usize,
    is_rumor: bool,
}

impl Packer {
    /// Creates a packer for datagrams with `room` bytes. Of a value that does not fit, only the id
    /// is sent.
    ///
    /// A rumor also has only the id of a renewed value. It has a part of a delta only if the whole
    /// would not fit into any datagram.
    ///
    /// A delta never contains a part of an update. With less than [`UPDATE_ROOM`], the packer may
    /// therefore be unable to get past one.
    pub fn new(room: usize, is_rumor: bool) -> Self {
        Packer { deltas: Vec::new(), entries: Vec::new(), previous: None, room, is_rumor }
    }

    /// The deltas so far.
    pub fn deltas(&self) -> &[u8] {
        &self.deltas
    }

    /// Begins the next datagram.
    pub fn clear(&mut self) {
        self.deltas.clear();
        self.previous = None;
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

    /// [`Packer::put`] from a given copy, in the form that [`Members::map_to_serve`] returns.
    /// `base` is the generation in the header.
    pub fn put_from(
        &mut self,
        (progress, map, last): (Progress, &Map, u64),
        base: u64,
        now: Instant,
        digest: &mut Digest,
        used: usize,
    ) -> Packed {
        let Some(mut previous) = progress.answer_up_to(last, &digest.progress) else {
            return Packed::All;
        };
        let used = used + self.deltas.len();
        let Some(space) = self.room.checked_sub(used + DELTA_HEAD_BYTES) else {
            return Packed::Cut;
        };
        let has_values = self.is_rumor && previous > 1;
        let until = if digest.until == 0 { u64::MAX } else { digest.until };
        self.entries.clear();
        // The last place at which the delta may end, and the size of the entries before it.
        let mut boundary = previous;
        let mut boundary_bytes = 0;
        let mut continues = false;
        let mut is_cut = false;
        let offer = progress.offer(map, last, &digest.progress, |key, entry| {
            let before = self.entries.len();
            let follows = continues && entry.version == previous + 1;
            continues = entry.continues;
            if !follows {
                boundary = previous;
                boundary_bytes = before;
                if entry.version > until {
                    return false;
                }
            }
            let size = entry.content.size();
            let needed = DELTA_HEAD_BYTES + ENTRY_HEAD_BYTES + key.len() + size;
            let is_whole = if follows || continues {
                // Sent as an id, the value would arrive later than the rest of its update.
                needed <= self.room.max(UPDATE_ROOM)
            } else {
                let is_known = has_values && entry.is_renewal && size > SMALL_VALUE;
                needed <= self.room && !is_known
            };
            put_entry(&mut self.entries, key, entry, previous, now, is_whole || size == 0);
            previous = entry.version;
            is_cut = self.entries.len() > space;
            if is_cut {
                self.entries.truncate(before);
            }
            !is_cut
        });
        let Some(Offer { mut delta, cut }) = offer else { return Packed::All };
        // No owner writes an update this large. It is split, or it would block all later entries.
        let is_forged = used + boundary_bytes == 0 && self.room >= UPDATE_ROOM;
        if is_cut && !is_forged {
            self.entries.truncate(boundary_bytes);
            delta.to = boundary;
        }
        if is_cut && if self.is_rumor { used > 0 } else { delta.to == delta.from } {
            return Packed::Cut;
        }
        if cut.is_some() && !is_cut {
            delta.to = until.max(delta.to);
        }
        let owners = (self.previous.replace(digest.owner), digest.owner);
        put_delta(&mut self.deltas, owners, &delta, &self.entries, base);
        digest.progress = delta.progress();
        if is_cut { Packed::Cut } else { Packed::All }
    }
}
