//! Answers to requests for entries and large values.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::context::Context;
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Content, Entry, ValueId};
use crate::protocol::transfer::Transfers;
use crate::protocol::transfer::value::Name;
use crate::protocol::wire::{
    AnswerLimit, DeltaMessage, Digest, DigestMessage, End, Fetch, Fragment, Message, Packed,
    Packer, Piece, UPDATE_ROOM, deepest_first, waiting_entries,
};

/// The most values that are kept for running transfers, and the most requests that wait.
const MAX_KEPT: usize = 128;
/// Both are dropped after this time without a request.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// A request for a large value.
#[derive(Debug)]
struct Request {
    arrived: Instant,
    path: Path,
    id: u32,
    limit: AnswerLimit,
    name: Name,
    value: ValueId,
    after: u64,
}

/// Serves the maps of all members.
#[derive(Debug, Default)]
pub(crate) struct Server {
    /// The values that were served lately, the latest first. A transfer can finish although the
    /// owner has overwritten its value.
    served: VecDeque<(Instant, Name, Entry)>,
    /// Requests for values that this node is fetching itself. So a value crosses each further
    /// member in half a round trip.
    waiting: Vec<Request>,
}

impl Server {
    pub(crate) fn handle_digests(cx: &mut Context, sender: &Sender, message: &DigestMessage<'_>) {
        let depth = |digest: &Digest| {
            let (progress, map, _) = cx.members.map_to_serve(digest.owner)?;
            Some(waiting_entries(map, progress.answer_from(&digest.progress)?))
        };
        let digests = message.digests(sender.generation).flatten();
        let mut digests: Vec<_> =
            digests.flat_map(|digest| Some((depth(&digest)?, digest))).collect();
        deepest_first(&mut digests, &mut cx.rng);
        let (left, room) = answer_room(cx, message.limit);
        let mut answer = Answer { path: sender.path, id: message.id, sequence: 0, left, room };
        let mut packer = Packer::new(room, false);
        let mut digests = &mut digests[..];
        while answer.left > 0 {
            packer.clear();
            while let Some((_, digest)) = digests.first_mut()
                && packer.put(&cx.members, cx.now, digest, 0) == Packed::All
            {
                digests = &mut digests[1..];
            }
            if packer.deltas().is_empty()
                && let Some((_, digest)) = digests.first_mut()
            {
                // The next update doesn't fit into an empty datagram.
                let mut larger = Packer::new(UPDATE_ROOM, false);
                if larger.put(&cx.members, cx.now, digest, 0) == Packed::All {
                    digests = &mut digests[1..];
                }
                answer.send_in_pieces(cx, larger.deltas(), digests.is_empty());
            } else {
                answer.send(cx, packer.deltas(), digests.is_empty());
            }
        }
    }

    pub(crate) fn handle_fetch(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        fetch: &Fetch<'_>,
        transfers: &Transfers,
    ) {
        let Fetch { id, limit, owner, generation, key, value, after, .. } = *fetch;
        let (path, name) = (sender.path, Name { owner, generation, key: key.into() });
        self.waiting.retain(|other| (other.path.to, &other.name) != (path.to, &name));
        let request = Request { arrived: cx.now, path, id, limit, name, value, after };
        if self.serve(cx, &request, fetch.ranges().flatten().collect()) {
            return;
        }
        let waits = transfers.is_fetching(&request.name) && self.waiting.len() < MAX_KEPT;
        self.waiting.extend(waits.then_some(request));
        let fragment = Fragment { id, sequence: 0, end: end_of(!waits, false) };
        let piece = Piece { fragment, value, version: 0, ttl: None, offset: 0, bytes: &[] };
        cx.send(&path, &Message::Piece(piece));
    }

    /// Answers the requests that have waited for a value of this owner.
    pub(crate) fn value_arrived(&mut self, cx: &mut Context, owner: Peer) {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting
            .retain(|request| request.name.owner != owner || !self.serve(cx, request, Vec::new()));
        self.waiting = waiting;
    }

    pub(crate) fn handle_interval(&mut self, now: Instant) {
        self.served.retain(|(at, ..)| now - *at < KEPT_FOR);
        self.waiting.retain(|request| now - request.arrived < KEPT_FOR);
    }

    /// Sends these ranges of the requested value, or else a whole value. Returns whether this node
    /// has one that the request accepts.
    fn serve(
        &mut self,
        cx: &mut Context,
        request: &Request,
        mut ranges: Vec<Range<usize>>,
    ) -> bool {
        let Some(entry) = self.find(cx, request) else { return false };
        let Content::Value(bytes) = &entry.content else { return false };
        let (value, version, ttl) = (entry.value_id(), entry.version, entry.ttl(cx.now));
        ranges.retain(|range| value == request.value && range.end <= value.size);
        ranges.extend(ranges.is_empty().then_some(0..value.size));
        let (datagrams, room) = answer_room(cx, request.limit);
        let split = |range: Range<usize>| {
            range.clone().step_by(room).zip(bytes.as_bytes()[range].chunks(room))
        };
        let mut pieces = ranges.into_iter().flat_map(split).peekable();
        for sequence in 0..datagrams {
            let Some((offset, bytes)) = pieces.next() else { break };
            let end = end_of(pieces.peek().is_none(), sequence + 1 == datagrams);
            let fragment = Fragment { id: request.id, sequence, end };
            let piece = Piece { fragment, value, version, ttl, offset, bytes };
            cx.send(&request.path, &Message::Piece(piece));
        }
        self.served.retain(|(_, name, old)| (name, old.value_id()) != (&request.name, value));
        self.served.push_front((cx.now, request.name.clone(), entry.clone()));
        // Together they take no more memory than one map may.
        let mut total = 0;
        self.served.truncate(MAX_KEPT);
        self.served.retain(|(.., entry)| {
            total += entry.content.size();
            total <= cx.config.limits.map_bytes
        });
        true
    }

    fn find(&self, cx: &Context, Request { name, value, after, .. }: &Request) -> Option<Entry> {
        let (progress, map, _) = cx.members.map_to_serve(name.owner)?;
        let present = map
            .get(&name.key)
            .filter(|entry| entry.content.size() > 0 && progress.generation == name.generation);
        let served = self.served.iter().filter(|(_, other, _)| other == name);
        let mut entries = present.into_iter().chain(served.map(|(.., entry)| entry));
        let requested = entries.find(|entry| entry.value_id() == *value);
        requested.or(present.filter(|entry| entry.version > *after)).cloned()
    }
}

/// The answer to a request for entries, while it is being sent.
struct Answer {
    path: Path,
    id: u32,
    sequence: u16,
    /// The number of datagrams that may still follow.
    left: u16,
    /// The room in each datagram.
    room: usize,
}

impl Answer {
    /// Sends deltas in one datagram. `is_complete` if nothing that was requested remains.
    fn send(&mut self, cx: &mut Context, deltas: &[u8], is_complete: bool) {
        let fragment = self.next_fragment(is_complete);
        cx.send(&self.path, &Message::Delta(DeltaMessage { fragment, deltas }));
    }

    /// Sends deltas in several datagrams. If too few are left, it ends the answer instead, and the
    /// receiver asks again.
    fn send_in_pieces(&mut self, cx: &mut Context, deltas: &[u8], is_complete: bool) {
        let pieces = deltas.chunks(self.room);
        if deltas.is_empty() || pieces.len() > self.left.into() {
            self.left = 1;
            return self.send(cx, &[], false);
        }
        let value = ValueId::of(deltas);
        for (offset, bytes) in (0..).step_by(self.room).zip(pieces) {
            let is_last = offset + bytes.len() == deltas.len();
            let fragment = self.next_fragment(is_complete && is_last);
            let piece = Piece { fragment, value, version: 0, ttl: None, offset, bytes };
            cx.send(&self.path, &Message::Piece(piece));
        }
    }

    fn next_fragment(&mut self, is_complete: bool) -> Fragment {
        let end = end_of(is_complete, self.left == 1);
        let fragment = Fragment { id: self.id, sequence: self.sequence, end };
        self.sequence += 1;
        self.left = if is_complete { 0 } else { self.left - 1 };
        fragment
    }
}

/// The number of datagrams that may answer a request, and the room in each.
fn answer_room(cx: &Context, limit: AnswerLimit) -> (u16, usize) {
    let datagrams = limit.datagrams.min(cx.config.limits.transfer_datagrams as u16);
    (datagrams, cx.room_in(limit.size.into()).max(1))
}

fn end_of(is_complete: bool, is_last: bool) -> End {
    match (is_complete, is_last) {
        (true, _) => End::Complete,
        (false, true) => End::LimitReached,
        (false, false) => End::No,
    }
}
