//! Filling datagrams with deltas, depth first, up to their size.

use std::cmp::Reverse;

use fastrand::Rng;

use crate::instant::Instant;
use crate::protocol::state::{Map, Members, Offer};
use crate::protocol::wire::{DELTA_HEAD_BYTES, Digest, ENTRY_HEAD_BYTES, put_delta, put_entry};

/// Owners are ranked by their waiting entries, counted up to this number: a datagram holds no more
/// small ones.
const COUNTED_ENTRIES: usize = 128;

/// The result of [`pack_owner`].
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

/// Appends the entries that `digest` requests to `out`, up to `room` bytes. Moves `digest` past
/// them, as if they had arrived.
///
/// `full_room` is the room in an empty datagram. Of a value that does not fit into it, only the
/// size is sent, and the receiver fetches it separately. `entries` is a buffer to work in. `base`
/// is the generation in the header of the message.
pub fn pack_owner(
    members: &Members,
    now: Instant,
    digest: &mut Digest,
    (room, full_room): (usize, usize),
    (out, entries): (&mut Vec<u8>, &mut Vec<u8>),
    base: u64,
) -> Packed {
    let Some((progress, map, last)) = members.map_to_serve(digest.owner) else {
        return Packed::All;
    };
    let Some(mut previous) = progress.answer_up_to(last, &digest.progress) else {
        return Packed::All;
    };
    let Some(space) = room.checked_sub(out.len() + DELTA_HEAD_BYTES) else { return Packed::Cut };
    entries.clear();
    let until = if digest.until == 0 { u64::MAX } else { digest.until };
    let offer = progress.offer(map, last, &digest.progress, |key, entry| {
        let (head, size) = (key.len() + ENTRY_HEAD_BYTES, entry.content.size());
        let is_whole = DELTA_HEAD_BYTES + head + size <= full_room;
        let fits = entry.version <= until
            && entries.len() + head + if is_whole { size } else { 0 } <= space;
        if fits {
            put_entry(entries, key, entry, previous, now, is_whole);
            previous = entry.version;
        }
        fits
    });
    let Some(Offer { mut delta, cut }) = offer else { return Packed::All };
    let is_cut = cut.is_some_and(|version| version <= until);
    if is_cut && delta.to == delta.from {
        return Packed::Cut;
    }
    if cut.is_some() && !is_cut {
        delta.to = until.max(delta.from);
    }
    put_delta(out, digest.owner, &delta, entries, base);
    digest.progress = delta.progress();
    if is_cut { Packed::Cut } else { Packed::All }
}
