//! The answer to one request, which goes out a datagram at a time, at the pace that the request
//! asks for.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;

use crate::instant::Instant;
use crate::protocol::context::Context;
use crate::protocol::path::Path;
use crate::protocol::replication::serve::snapshots::{Receiver, Snapshots};
use crate::protocol::state::{Content, Entry, Members, ValueId, insert_sorted};
use crate::protocol::wire::{
    AnswerLimit, DeltaMessage, Digest, End, Fragment, Message, Packed, Packer, Piece, UPDATE_ROOM,
};

/// Maps are ranked by their missing entries, counted up to this number.
const COUNTED_ENTRIES: usize = 128;
/// Datagrams go out this much ahead of their time, so that a thread needn't wake up for each.
const PACING_SLACK: Duration = Duration::from_millis(4);

#[derive(Debug)]
pub(super) struct Answer {
    datagrams: Datagrams,
    rest: Rest,
}

/// What remains to be sent.
#[derive(Debug)]
pub(super) enum Rest {
    Entries { digests: VecDeque<Digest>, wants_snapshot: bool, omits_transient: bool },
    Pieces { entry: Entry, ranges: VecDeque<Range<usize>> },
}

/// Numbers the datagrams of an answer, and keeps to its limits.
#[derive(Debug)]
struct Datagrams {
    path: Path,
    id: u32,
    sequence: u16,
    /// How many may still follow.
    left: u16,
    /// The room in each.
    room: usize,
    gap: Duration,
    /// When the next one is due.
    due: Instant,
}

impl Answer {
    pub(super) fn new(cx: &Context, path: Path, id: u32, limit: AnswerLimit, rest: Rest) -> Self {
        let datagrams = Datagrams {
            path,
            id,
            sequence: 0,
            left: limit.datagrams.min(cx.config.limits.transfer_datagrams as u16),
            room: cx.room_in(limit.size.into()).max(1),
            gap: Duration::from_micros(limit.gap_micros.into()),
            due: cx.now,
        };
        Answer { datagrams, rest }
    }

    /// When the next datagram is due, unless the answer is over.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        (self.datagrams.left > 0).then_some(self.datagrams.due)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_deadline().is_some_and(|due| due <= now + PACING_SLACK)
    }

    /// Whether it is about a value or a page that fits in one datagram.
    pub(super) fn has_single_piece(&self) -> bool {
        match &self.rest {
            Rest::Entries { .. } => false,
            Rest::Pieces { entry, .. } => entry.content.size() <= self.datagrams.room,
        }
    }

    pub(super) fn has_more_pieces(&self) -> bool {
        matches!(self.rest, Rest::Pieces { .. }) && self.datagrams.left > 0
    }

    /// Sends the next datagram.
    pub(super) fn send(&mut self, cx: &mut Context, snapshots: &Snapshots) {
        match &mut self.rest {
            Rest::Entries { digests, wants_snapshot, omits_transient } => {
                let snapshots = wants_snapshot.then_some(snapshots);
                self.datagrams.send_entries(cx, digests, snapshots, *omits_transient);
            }
            Rest::Pieces { entry, ranges } => self.datagrams.send_piece(cx, entry, ranges),
        }
    }
}

impl Rest {
    /// These ranges of an entry's value, or all of it if there are none.
    pub(super) fn pieces(entry: Entry, mut ranges: Vec<Range<usize>>) -> Rest {
        let size = entry.content.size();
        ranges.retain(|range| !range.is_empty() && range.end <= size);
        if ranges.is_empty() {
            ranges.push(0..size);
        }
        Rest::Pieces { entry, ranges: ranges.into() }
    }

    /// Whether the receiver lacks pieces, although later ones have arrived.
    pub(super) fn fills_gap(&self) -> bool {
        let Rest::Pieces { entry, ranges } = self else { return false };
        ranges.front().is_some_and(|range| range.end < entry.content.size())
    }
}

impl Datagrams {
    fn send_piece(&mut self, cx: &mut Context, entry: &Entry, ranges: &mut VecDeque<Range<usize>>) {
        let (Content::Value(bytes), Some(range)) = (&entry.content, ranges.pop_front()) else {
            self.left = 0;
            return;
        };
        let end = range.end.min(range.start + self.room);
        if end < range.end {
            ranges.push_front(end..range.end);
        }
        let piece = Piece {
            fragment: self.next_fragment(ranges.is_empty()),
            value: entry.value_id(),
            version: entry.version,
            ttl: entry.ttl(cx.now),
            offset: range.start,
            bytes: &bytes.as_msgpack()[range.start..end],
        };
        cx.send(&self.path, &Message::Piece(piece));
    }

    /// Sends the next datagram of entries, and moves `digests` past them.
    fn send_entries(
        &mut self,
        cx: &mut Context,
        digests: &mut VecDeque<Digest>,
        snapshots: Option<&Snapshots>,
        omits_transient: bool,
    ) {
        let now = cx.now;
        let base = cx.generation();
        let receiver = Receiver { addr: self.path.to, omits_transient };
        let put = |packer: &mut Packer, members: &Members, digest: &mut Digest| {
            packer.omits_transient = omits_transient;
            match snapshots.and_then(|snapshots| snapshots.get(receiver, digest)) {
                Some(snapshot) => packer.put_from(snapshot, base, now, digest, 0),
                None => packer.put(members, now, digest, 0),
            }
        };
        let mut packer = Packer::for_answers(self.room);
        while let Some(digest) = digests.front_mut()
            && put(&mut packer, &cx.members, digest) == Packed::All
        {
            digests.pop_front();
        }
        if packer.deltas().is_empty()
            && let Some(digest) = digests.front_mut()
        {
            // The next update doesn't fit in an empty datagram.
            let mut larger = Packer::for_answers(UPDATE_ROOM);
            if put(&mut larger, &cx.members, digest) == Packed::All {
                digests.pop_front();
            }
            self.send_in_pieces(cx, larger.deltas(), digests.is_empty());
        } else {
            self.send_deltas(cx, packer.deltas(), digests.is_empty());
        }
    }

    /// Sends deltas in one datagram. Set `is_complete` if there is nothing more to send.
    fn send_deltas(&mut self, cx: &mut Context, deltas: &[u8], is_complete: bool) {
        let fragment = self.next_fragment(is_complete);
        cx.send(&self.path, &Message::Delta(DeltaMessage { fragment, deltas, referral: None }));
    }

    /// Splits deltas across several datagrams. If the answer has too few left, it ends there
    /// instead, and the receiver asks again.
    fn send_in_pieces(&mut self, cx: &mut Context, deltas: &[u8], is_complete: bool) {
        let pieces = deltas.chunks(self.room);
        if deltas.is_empty() || pieces.len() > self.left.into() {
            self.left = 1;
            let is_complete = false;
            self.send_deltas(cx, &[], is_complete);
            return;
        }
        let value = ValueId::of(deltas);
        for (index, bytes) in pieces.enumerate() {
            let offset = index * self.room;
            let is_last = offset + bytes.len() == deltas.len();
            let fragment = self.next_fragment(is_complete && is_last);
            let piece = Piece { fragment, value, version: 0, ttl: None, offset, bytes };
            cx.send(&self.path, &Message::Piece(piece));
        }
    }

    fn next_fragment(&mut self, is_complete: bool) -> Fragment {
        let end = if is_complete {
            End::Complete
        } else if self.left == 1 {
            End::LimitReached
        } else {
            End::No
        };
        let fragment = Fragment { id: self.id, sequence: self.sequence, end };
        self.sequence += 1;
        self.left = if is_complete { 0 } else { self.left - 1 };
        self.due = self.due + self.gap;
        fragment
    }
}

/// Gaps come first, because the receiver has to buffer whatever lies behind them. Maps with few
/// missing entries follow, so that a busy owner can't hide the others. Ties are broken at random.
///
/// Scuttlebutt serves the deepest map first (van Renesse et al. 2008, section 3.2), but it has a
/// single message per round. Here the receiver asks again until it has everything.
pub(super) fn in_serving_order(
    members: &Members,
    rng: &mut Rng,
    digests: &[Digest],
) -> VecDeque<Digest> {
    struct Ranked {
        rank: usize,
        tiebreaker: u64,
        digest: Digest,
    }

    let mut ranked = Vec::new();
    for &digest in digests {
        let Some(served) = members.map_to_serve(digest.owner) else { continue };
        let Some(from) = served.progress.answer_from(&digest.progress) else { continue };
        let is_gap = digest.until != 0;
        let next = if is_gap {
            // A map's gaps are served in version order.
            Ranked { rank: 0, tiebreaker: digest.until, digest }
        } else {
            let missing = served.map.after(from).take(COUNTED_ENTRIES).count();
            Ranked { rank: 1 + missing, tiebreaker: rng.u64(..), digest }
        };
        insert_sorted(&mut ranked, next, |it| (it.rank, it.tiebreaker));
    }
    ranked.into_iter().map(|ranked| ranked.digest).collect()
}
