//! Answers requests for entries, large values and pages of shared keys.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;

use crate::config::Limits;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Content, Entry, Members, ServedMap, ValueId};
use crate::protocol::transfer::Transfers;
use crate::protocol::transfer::budget::Budget;
use crate::protocol::transfer::pages::Pages;
use crate::protocol::transfer::snapshots::Snapshots;
use crate::protocol::transfer::value::Name;
use crate::protocol::transfer::window::MIN_WINDOW;
use crate::protocol::wire::{
    AnswerLimit, DeltaMessage, Digest, DigestMessage, End, Fetch, Fragment, Message, Packed,
    Packer, Piece, Pull, UPDATE_ROOM,
};
use crate::value::MESSAGE_PREFIX;

/// The maximum number of values, and of snapshots, kept for running transfers. It also limits the
/// requests waiting for a value.
pub(super) const MAX_KEPT: usize = 128;
/// The maximum number of requests waiting for the send budget. One turn may hold half of them.
const MAX_QUEUED: usize = 2_048;
/// Kept values, snapshots and waiting requests are dropped after this long without a request.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(10);
/// The limit on the total size of all snapshots, in full maps.
const SNAPSHOT_MAPS: usize = 4;
/// A node counts as overloaded for this long after a request had to wait for the send budget.
const OVERLOADED_FOR: Duration = Duration::from_secs(1);
/// Maps are ranked by their missing entries, counted up to this number.
const COUNTED_ENTRIES: usize = 128;

#[derive(Debug)]
struct Request {
    arrived: Instant,
    path: Path,
    id: u32,
    limit: AnswerLimit,
    wanted: Wanted,
}

#[derive(Debug)]
enum Wanted {
    Entries { digests: Vec<Digest>, wants_snapshot: bool },
    Value(WantedValue),
    Page { query: Vec<u8> },
}

#[derive(Debug)]
struct WantedValue {
    name: Name,
    value: ValueId,
    after: u64,
    /// Empty for the whole value.
    ranges: Vec<Range<usize>>,
}

/// A value that was served recently.
#[derive(Debug)]
struct ServedValue {
    at: Instant,
    name: Name,
    entry: Entry,
}

/// A group of queued requests. The groups are served round-robin, in the order of this type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    owner: Option<PeerAddr>,
    is_value: bool,
}

impl Request {
    /// Requests take turns by owner, and within that by kind, so that neither a write loop nor its
    /// large values can crowd out other changes.
    fn turn(&self) -> Turn {
        match &self.wanted {
            Wanted::Entries { digests, .. } => {
                Turn { owner: digests.first().map(|digest| digest.owner), is_value: false }
            }
            Wanted::Value(wanted) => Turn { owner: Some(wanted.name.owner), is_value: true },
            Wanted::Page { .. } => Turn { owner: None, is_value: true },
        }
    }

    /// The lowest version of this node's map that the request asks for, if it may be a message.
    fn own_version(&self, members: &Members) -> Option<u64> {
        if let Wanted::Entries { digests, .. } = &self.wanted {
            let own = digests.iter().find(|digest| digest.owner == members.me())?;
            return Some(own.progress.max_version.saturating_add(1));
        }
        let Wanted::Value(WantedValue { name, .. }) = &self.wanted else { return None };
        let is_own_message = name.owner == members.me() && name.key.starts_with(MESSAGE_PREFIX);
        members.own().map().get(&name.key).filter(|_| is_own_message).map(|entry| entry.version)
    }

    /// Whether both requests belong to the same transfer. A receiver runs only one transfer at a
    /// time for each map, for each large value, and for this node's shared keys.
    fn repeats(&self, other: &Request) -> bool {
        if self.path.to != other.path.to {
            return false;
        }
        match (&self.wanted, &other.wanted) {
            (Wanted::Entries { digests, .. }, Wanted::Entries { digests: others, .. }) => {
                let Some(first) = digests.first() else { return false };
                others.iter().any(|other| other.owner == first.owner)
            }
            (Wanted::Value(wanted), Wanted::Value(other)) => wanted.name == other.name,
            (Wanted::Page { .. }, Wanted::Page { .. }) => true,
            _ => false,
        }
    }
}

/// Serves the maps of all members.
#[derive(Debug, Default)]
pub(crate) struct Server {
    /// Recently served values, newest first. Keeping them lets a transfer finish even if the owner
    /// overwrites the value.
    served: VecDeque<ServedValue>,
    snapshots: Snapshots,
    pages: Pages,
    /// Requests for values that this node is still fetching itself. Holding on to them means that
    /// each extra hop costs only half a round trip.
    waiting: Vec<Request>,
    budget: Budget,
    /// Requests waiting for the send budget, oldest first.
    queued: VecDeque<Request>,
    last_turn: Turn,
    overloaded_until: Instant,
}

impl Server {
    pub(crate) fn handle_digests(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        message: &DigestMessage<'_>,
    ) {
        let DigestMessage { id, limit, wants_snapshot, .. } = *message;
        let digests = message.digests(sender.generation).flatten().collect();
        let wanted = Wanted::Entries { digests, wants_snapshot };
        self.accept(cx, Request { arrived: cx.now, path: sender.path, id, limit, wanted });
    }

    pub(crate) fn handle_fetch(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        fetch: &Fetch<'_>,
        transfers: &Transfers,
    ) {
        let Fetch { id, limit, owner, generation, key, value, after, .. } = *fetch;
        let name = Name { owner, generation, key: key.into() };
        let wanted = WantedValue { name, value, after, ranges: fetch.ranges().flatten().collect() };
        let has_value = self.find(&cx.members, &wanted).is_some();
        let is_coming = transfers.can_promise(&wanted.name, &sender.path);
        let wanted = Wanted::Value(wanted);
        let request = Request { arrived: cx.now, path: sender.path, id, limit, wanted };
        self.waiting.retain(|other| !request.repeats(other));
        if has_value {
            self.accept(cx, request);
        } else if is_coming && self.waiting.len() < MAX_KEPT {
            send_no_value(cx, &request, value, End::No);
            self.waiting.push(request);
        } else {
            send_no_value(cx, &request, value, End::Complete);
        }
    }

    pub(crate) fn handle_pull(&mut self, cx: &mut Context, sender: &Sender, pull: &Pull<'_>) {
        let Pull { id, limit, query } = *pull;
        let wanted = Wanted::Page { query: query.to_vec() };
        self.accept(cx, Request { arrived: cx.now, path: sender.path, id, limit, wanted });
    }

    /// Answers the requests that were waiting for one of this owner's values.
    pub(crate) fn value_arrived(&mut self, cx: &mut Context, owner: PeerAddr) {
        for request in std::mem::take(&mut self.waiting) {
            let has_arrived = match &request.wanted {
                Wanted::Value(wanted) => {
                    wanted.name.owner == owner && self.find(&cx.members, wanted).is_some()
                }
                Wanted::Entries { .. } | Wanted::Page { .. } => false,
            };
            if has_arrived {
                self.accept(cx, request);
            } else {
                self.waiting.push(request);
            }
        }
    }

    pub(crate) fn handle_interval(&mut self, now: Instant, limits: &Limits) {
        self.served.retain(|served| now - served.at < KEPT_FOR);
        self.waiting.retain(|request| now - request.arrived < KEPT_FOR);
        self.queued.retain(|request| now - request.arrived < KEPT_FOR);
        self.pages.drop_unused(now);
        self.trim_snapshots(now, limits);
    }

    /// How long a writer should wait, if requests are waiting for the send budget.
    pub(crate) fn retry_after(&self, now: Instant) -> Option<Duration> {
        (now < self.overloaded_until).then(|| self.overloaded_until - now)
    }

    /// The number of requests waiting for the send budget.
    pub(crate) fn backlog(&self) -> usize {
        self.queued.len()
    }

    /// Counts rumors of this size against the send budget.
    pub(crate) fn count_rumors(&mut self, cx: &Context, bytes: u64) {
        if bytes > 0 {
            self.budget.refill(cx);
            self.budget.spend_on_rumors(bytes);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        if self.queued.is_empty() { None } else { Some(self.budget.available_at()) }
    }

    /// Answers the queued requests that the send budget allows.
    pub(crate) fn flush(&mut self, cx: &mut Context) {
        while !self.queued.is_empty() {
            self.budget.refill(cx);
            // A leaving node has stopped writing, and has little time to pass on its last changes.
            let has_left = cx.members.own_record().status.state() == MemberState::Left;
            let available = if has_left { usize::MAX } else { self.budget.available() };
            if available == 0 {
                return;
            }
            let Some(mut request) = self.take_next() else { return };
            request.limit = within_budget(request.limit, available);
            let before = cx.stats.bytes_sent;
            self.answer(cx, request);
            self.budget.spend_on_answer(cx.stats.bytes_sent - before);
        }
    }

    /// Takes the oldest request of the next turn out of the queue.
    fn take_next(&mut self) -> Option<Request> {
        let turns = self.queued.iter().map(Request::turn).enumerate();
        let later_turns = turns.clone().filter(|(_, turn)| *turn > self.last_turn);
        let (index, turn) = match later_turns.min_by_key(|(_, turn)| *turn) {
            Some(next) => next,
            // The round is over, so the next one begins.
            None => turns.min_by_key(|(_, turn)| *turn)?,
        };
        self.last_turn = turn;
        self.queued.remove(index)
    }

    /// Answers a request now, or tells the sender that it has to wait for the send budget.
    fn accept(&mut self, cx: &mut Context, request: Request) {
        let earlier = self.queued.iter().position(|other| request.repeats(other));
        if request.limit.is_exempt {
            if let Some(index) = earlier {
                self.queued.remove(index);
            }
            self.answer(cx, request);
            return;
        }
        cx.requested_version =
            request.own_version(&cx.members).map(|it| (request.path.to.into(), it));
        let Request { path, id, .. } = request;
        // A turn that has few requests finds room even when a write loop has filled the queue.
        let same_turn = self.queued.iter().filter(|other| other.turn() == request.turn()).count();
        let is_full = self.queued.len() + same_turn >= MAX_QUEUED;
        match earlier {
            Some(index) => self.queued[index] = request,
            // The sender will ask again.
            None if is_full => {}
            None => self.queued.push_back(request),
        }
        self.flush(cx);
        if !self.queued.is_empty() {
            self.overloaded_until = cx.now + OVERLOADED_FOR;
            let fragment = Fragment { id, sequence: 0, end: End::Queued };
            cx.send(&path, &Message::Delta(DeltaMessage { fragment, deltas: &[] }));
        }
    }

    fn answer(&mut self, cx: &mut Context, request: Request) {
        match &request.wanted {
            Wanted::Entries { digests, wants_snapshot } => {
                let mut snapshots = None;
                if *wants_snapshot {
                    self.prepare_snapshots(
                        cx.now,
                        &cx.members,
                        &cx.config.limits,
                        &request.path,
                        digests,
                    );
                    snapshots = Some(&self.snapshots);
                }
                send_entries(cx, &request, digests, snapshots);
            }
            Wanted::Value(wanted) => self.send_value(cx, &request, wanted),
            Wanted::Page { query } => match self.pages.answer(cx, request.path.to, query) {
                Some((page, ranges)) => send_pieces(cx, &request, &page, ranges),
                None => send_no_value(cx, &request, ValueId::default(), End::Complete),
            },
        }
    }

    fn prepare_snapshots(
        &mut self,
        now: Instant,
        members: &Members,
        limits: &Limits,
        receiver: &Path,
        digests: &[Digest],
    ) {
        for same_owner in digests.chunk_by(|a, b| a.owner == b.owner) {
            // The first digest of each owner starts at the lowest version.
            self.snapshots.prepare(members, now, receiver.to, &same_owner[0]);
            self.trim_snapshots(now, limits);
        }
    }

    fn trim_snapshots(&mut self, now: Instant, limits: &Limits) {
        self.snapshots.trim(now, limits.map_bytes.saturating_mul(SNAPSHOT_MAPS));
    }

    /// Sends the requested ranges of a value or, failing that, a later value in full.
    fn send_value(&mut self, cx: &mut Context, request: &Request, wanted: &WantedValue) {
        let Some(entry) = self.find(&cx.members, wanted).cloned() else {
            return send_no_value(cx, request, wanted.value, End::Complete);
        };
        if !matches!(entry.content, Content::Value(_)) {
            return send_no_value(cx, request, wanted.value, End::Complete);
        }
        let is_requested_value = entry.value_id() == wanted.value;
        let ranges = if is_requested_value { wanted.ranges.clone() } else { Vec::new() };
        send_pieces(cx, request, &entry, ranges);
        let served = ServedValue { at: cx.now, name: wanted.name.clone(), entry };
        self.keep_served(served, &cx.config.limits);
    }

    /// Keeps a value for further requests. Together, these values take no more memory than one map.
    fn keep_served(&mut self, new: ServedValue, limits: &Limits) {
        let id = new.entry.value_id();
        self.served.retain(|old| old.name != new.name || old.entry.value_id() != id);
        self.served.push_front(new);
        self.served.truncate(MAX_KEPT);
        let mut total = 0;
        self.served.retain(|served| {
            total += served.entry.content.size();
            total <= limits.map_bytes
        });
    }

    /// Finds the requested value, or else a later one that the request accepts.
    fn find<'a>(&'a self, members: &'a Members, wanted: &WantedValue) -> Option<&'a Entry> {
        let WantedValue { name, value, after, .. } = wanted;
        let ServedMap { progress, map, .. } = members.map_to_serve(name.owner)?;
        let current = map
            .get(&name.key)
            .filter(|entry| entry.content.size() > 0 && progress.generation == name.generation);
        if current.is_some_and(|entry| entry.value_id() == *value) {
            return current;
        }
        for served in &self.served {
            if served.name == *name && served.entry.value_id() == *value {
                return Some(&served.entry);
            }
        }
        current.filter(|entry| entry.version > *after)
    }
}

/// Lowers a limit to the datagrams that `available` bytes pay for, but not below the minimum
/// window.
fn within_budget(limit: AnswerLimit, available: usize) -> AnswerLimit {
    let affordable = (available / usize::from(limit.size.max(1))).max(MIN_WINDOW);
    let affordable = u16::try_from(affordable).unwrap_or(u16::MAX);
    AnswerLimit { datagrams: limit.datagrams.min(affordable), ..limit }
}

/// Sends these ranges of an entry's value, or all of it if there are none.
fn send_pieces(cx: &mut Context, request: &Request, entry: &Entry, mut ranges: Vec<Range<usize>>) {
    let Content::Value(bytes) = &entry.content else { return };
    let value = entry.value_id();
    let version = entry.version;
    let ttl = entry.ttl(cx.now);
    ranges.retain(|range| range.end <= value.size);
    if ranges.is_empty() {
        ranges.push(0..value.size);
    }
    let mut answer = Answer::new(cx, request);
    let room = answer.room;
    let split = |range: Range<usize>| {
        let offsets = range.clone().step_by(room);
        offsets.zip(bytes.as_msgpack()[range].chunks(room))
    };
    let mut pieces = ranges.into_iter().flat_map(split).peekable();
    while answer.left > 0
        && let Some((offset, bytes)) = pieces.next()
    {
        let is_complete = pieces.peek().is_none();
        let fragment = answer.next_fragment(is_complete);
        let piece = Piece { fragment, value, version, ttl, offset, bytes };
        cx.send(&request.path, &Message::Piece(piece));
    }
}

fn send_no_value(cx: &mut Context, request: &Request, value: ValueId, end: End) {
    let fragment = Fragment { id: request.id, sequence: 0, end };
    let piece = Piece { fragment, value, version: 0, ttl: None, offset: 0, bytes: &[] };
    cx.send(&request.path, &Message::Piece(piece));
}

fn send_entries(
    cx: &mut Context,
    request: &Request,
    digests: &[Digest],
    snapshots: Option<&Snapshots>,
) {
    let now = cx.now;
    let base = cx.generation();
    let put = |packer: &mut Packer, members: &Members, digest: &mut Digest| {
        let snapshot = snapshots.and_then(|snapshots| snapshots.get(request.path.to, digest));
        match snapshot {
            Some(snapshot) => packer.put_from(snapshot, base, now, digest, 0),
            None => packer.put(members, now, digest, 0),
        }
    };
    let mut digests = in_serving_order(&cx.members, &mut cx.rng, digests);
    let mut answer = Answer::new(cx, request);
    let mut packer = Packer::for_answers(answer.room);
    while answer.left > 0 {
        packer.clear();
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
            answer.send_in_pieces(cx, larger.deltas(), digests.is_empty());
        } else {
            answer.send(cx, packer.deltas(), digests.is_empty());
        }
    }
}

/// Gaps come first, because the receiver has to buffer whatever lies behind them. Maps with few
/// missing entries follow, so that a busy owner can't hide the others. Ties are broken at random.
///
/// Scuttlebutt serves the deepest map first (van Renesse et al. 2008, section 3.2), but it has a
/// single message per round. Here the receiver asks again until it has everything.
fn in_serving_order(members: &Members, rng: &mut Rng, digests: &[Digest]) -> VecDeque<Digest> {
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
        if is_gap {
            // A map's gaps are served in version order.
            ranked.push(Ranked { rank: 0, tiebreaker: digest.until, digest });
        } else {
            let missing = served.map.after(from).take(COUNTED_ENTRIES).count();
            ranked.push(Ranked { rank: 1 + missing, tiebreaker: rng.u64(..), digest });
        }
    }
    ranked.sort_unstable_by_key(|ranked| (ranked.rank, ranked.tiebreaker));
    ranked.into_iter().map(|ranked| ranked.digest).collect()
}

/// The answer to a request, while it is being sent.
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
    fn new(cx: &Context, request: &Request) -> Answer {
        Answer {
            path: request.path,
            id: request.id,
            sequence: 0,
            left: request.limit.datagrams.min(cx.config.limits.transfer_datagrams as u16),
            room: cx.room_in(request.limit.size.into()).max(1),
        }
    }

    /// Sends deltas in one datagram. Set `is_complete` if there is nothing more to send.
    fn send(&mut self, cx: &mut Context, deltas: &[u8], is_complete: bool) {
        let fragment = self.next_fragment(is_complete);
        cx.send(&self.path, &Message::Delta(DeltaMessage { fragment, deltas }));
    }

    /// Splits deltas across several datagrams. If the answer has too few left, it ends there
    /// instead, and the receiver asks again.
    fn send_in_pieces(&mut self, cx: &mut Context, deltas: &[u8], is_complete: bool) {
        let pieces = deltas.chunks(self.room);
        if deltas.is_empty() || pieces.len() > self.left.into() {
            self.left = 1;
            let is_complete = false;
            self.send(cx, &[], is_complete);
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
        fragment
    }
}
