//! Filling datagrams with deltas, depth first, up to their size.

use std::cmp::Reverse;

use fastrand::Rng;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::state::{Map, Members, Offer};
use crate::protocol::wire::deltas::{DELTA_HEAD_BYTES, ENTRY_HEAD_BYTES, put_delta, put_entry};
use crate::protocol::wire::records::Digest;

/// A renewed value up to this size is sent again, because its id would save little.
const SMALL_VALUE: usize = 32;
/// Owners are ranked by their waiting entries, counted up to this number: a datagram holds no more
/// small ones.
const COUNTED_ENTRIES: usize = 128;

/// The result of [`Packer::put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packed {
    /// The datagram has all requested entries of the owner, or there were none.
    All,
    /// There are more entries. The request now begins after those in the datagram.
    Cut,
}

/// The number of entries after version `from`, counted up to `COUNTED_ENTRIES`.
pub fn waiting_entries(map: &Map, from: u64) -> usize {
    map.after(from).take(COUNTED_ENTRIES).count()
}

/// Sorts owners by their waiting entries, the largest number first and ties at random: depth first
/// (van Renesse et al. 2008, section 3.2).
pub fn deepest_first<T>(waiting: &mut [(usize, T)], rng: &mut Rng) {
    rng.shuffle(waiting);
    waiting.sort_by_key(|(entries, _)| Reverse(*entries));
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
        let Some((progress, map, last)) = members.map_to_serve(digest.owner) else {
            return Packed::All;
        };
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
        // The last place at which the delta may end: the size of the entries, and the version.
        let (mut boundary, mut continues) = ((0, previous), false);
        let offer = progress.offer(map, last, &digest.progress, |key, entry| {
            let (before, size) = (self.entries.len(), entry.content.size());
            let follows =
                std::mem::replace(&mut continues, entry.continues) && entry.version == previous + 1;
            if !follows {
                boundary = (before, previous);
            }
            let is_renewal = entry.is_renewal && !follows && !continues;
            let is_whole = size == 0
                || DELTA_HEAD_BYTES + ENTRY_HEAD_BYTES + key.len() + size <= self.room
                    && !(has_values && is_renewal && size > SMALL_VALUE);
            put_entry(&mut self.entries, key, entry, previous, now, is_whole);
            previous = entry.version;
            let fits = entry.version <= until && self.entries.len() <= space;
            if !fits {
                self.entries.truncate(before);
            }
            fits
        });
        let Some(Offer { mut delta, cut }) = offer else { return Packed::All };
        let is_cut = cut.is_some_and(|version| version <= until);
        // An update is split only if it does not fit into an empty datagram.
        if is_cut && used + boundary.0 > 0 {
            self.entries.truncate(boundary.0);
            delta.to = boundary.1;
        }
        if is_cut && if self.is_rumor { used > 0 } else { delta.to == delta.from } {
            return Packed::Cut;
        }
        if cut.is_some() && !is_cut {
            delta.to = until.max(delta.from);
        }
        let owners = (self.previous.replace(digest.owner), digest.owner);
        let base = members.own().progress().generation;
        put_delta(&mut self.deltas, owners, &delta, &self.entries, base);
        digest.progress = delta.progress();
        if is_cut { Packed::Cut } else { Packed::All }
    }
}
