//! Entries and large values on their way to this node, with a bounded number of datagrams in
//! flight.
//!
//! A request allows a number of datagrams, its window. The window grows while nothing is lost, and
//! shrinks after losses. It is limited on a slow link, which other traffic needs too. Datagrams are
//! used in any order, and the next request names only the missing parts.

use std::collections::VecDeque;
use std::fmt;
use std::iter;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use crate::instant::Instant;
use crate::peer::Peer;
use crate::protocol::state::{Delta, Progress};
use crate::protocol::wire::{End, Fragment, SAFE_DATAGRAM};

/// The most transfers at once.
const MAX_TRANSFERS: usize = 8;
/// The most transfers of large values, so that one is left for entries.
const MAX_VALUES: usize = MAX_TRANSFERS - 1;
/// The most transfers of large values of one owner, so that the values of others do not wait.
const MAX_VALUES_OF_OWNER: usize = 3;
/// The first window in datagrams: about 60 kB, so that most values need one round trip. Later
/// transfers start with the window that the last one reached.
const FIRST_WINDOW: u16 = 48;
const MAX_FIRST_WINDOW: u16 = 64;
const MIN_WINDOW: u16 = 4;
/// The factor by which the window grows while nothing is lost.
const GROWTH: u16 = 4;
/// One in this many of the datagrams in flight is reserved. No single transfer may use the reserved
/// ones, nor may all large values together. So some are left for entries.
const RESERVED_PART: u16 = 4;
/// The window is halved if more than one in this many datagrams is lost, or after two requests in a
/// row without an answer. After a single one, probably only the request was lost.
const MUCH_LOSS: u16 = 8;
/// An answer may occupy a slow link for this time.
const MAX_OCCUPANCY: Duration = Duration::from_millis(50);
/// A transfer ends after this many requests in a row that brought nothing.
const MAX_ATTEMPTS: u8 = 10;
/// Each of these requests waits longer for its answer than the one before, up to this many times as
/// long as the first.
const MAX_SLOWDOWN: u8 = 4;
/// A request is repeated when its answer is late by this time or more, however steady the round
/// trips are.
const MIN_LATENESS: Duration = Duration::from_millis(20);
const MAX_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest wait for datagrams that others have overtaken. It is a quarter of a round trip if
/// that is longer (RFC 8985, section 7.1).
const MIN_REORDERING: Duration = Duration::from_millis(3);
/// The earlier requests of a transfer whose answers may still arrive.
const FORMER_REQUESTS: usize = 8;
/// The most gaps in a value.
const MAX_GAPS: usize = 256;
/// A full datagram may be smaller than the requested size by this number of bytes.
const OVERHEAD: usize = 100;
/// The memory that an early delta takes in addition to its entries, in bytes.
const EARLY_BYTES: usize = 128;

/// The data that a transfer fetches.
#[derive(Clone, Debug)]
pub enum Target {
    /// The entries that are missing in some maps.
    Entries {
        /// The owners of the maps.
        owners: Vec<Peer>,
        /// The deltas that arrived too early to be applied.
        early: Vec<Early>,
    },
    /// A value that is too large for a datagram.
    Value {
        /// The owner of the value.
        owner: Peer,
        /// The run of the owner.
        generation: u64,
        /// The version of the value.
        version: u64,
        /// The part of the value that has arrived.
        value: Partial,
    },
}

impl Target {
    /// The owner, generation and version of a value. `None` for entries.
    fn value(&self) -> Option<(Peer, u64, u64)> {
        match self {
            Target::Value { owner, generation, version, .. } => {
                Some((*owner, *generation, *version))
            }
            Target::Entries { .. } => None,
        }
    }

    /// Whether nothing is missing any more.
    fn has_arrived(&self) -> bool {
        match self {
            Target::Entries { owners, .. } => owners.is_empty(),
            Target::Value { value, .. } => value.missing().is_empty(),
        }
    }
}

/// A delta that arrived before those that it builds on.
#[derive(Clone, Debug)]
pub struct Early {
    /// The owner of the map.
    pub owner: Peer,
    /// The head of the delta.
    pub delta: Delta,
    /// The entries, as they arrived.
    pub entries: Vec<u8>,
    /// The time of arrival, from which their TTLs count.
    pub arrived: Instant,
}

/// A value of which some bytes are missing.
#[derive(Clone)]
pub struct Partial {
    bytes: Vec<u8>,
    missing: Vec<Range<usize>>,
}

impl fmt::Debug for Partial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes, missing {:?}", self.bytes.len(), self.missing)
    }
}

impl Partial {
    /// A value of this size, of which nothing has arrived.
    pub fn new(size: usize) -> Self {
        Partial { bytes: vec![0; size], missing: iter::once(0..size).collect() }
    }

    /// Adds bytes that have arrived. Returns whether any of them was missing.
    pub fn put(&mut self, offset: usize, bytes: &[u8]) -> bool {
        let end = offset.saturating_add(bytes.len());
        let Some(place) = self.bytes.get_mut(offset..end) else { return false };
        let gaps = self
            .missing
            .iter()
            .flat_map(|gap| [gap.start..gap.end.min(offset), gap.start.max(end)..gap.end]);
        let gaps: Vec<Range<usize>> = gaps.filter(|gap| !gap.is_empty()).collect();
        if bytes.is_empty() || gaps == self.missing || gaps.len() > MAX_GAPS {
            return false;
        }
        place.copy_from_slice(bytes);
        self.missing = gaps;
        true
    }

    /// The ranges that are missing.
    pub fn missing(&self) -> &[Range<usize>] {
        &self.missing
    }

    /// The bytes of the value. Those that are missing are 0.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

/// The datagrams that pass a path, as far as the answers to a transfer show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passes {
    /// No large datagrams were sent.
    Unknown,
    /// Large ones got lost. So may small ones.
    NoLarge,
    /// Large ones got lost, and small ones arrived then: the path may have a small MTU.
    OnlySmall,
    /// Large ones arrived.
    Large,
}

/// A transfer under way.
#[derive(Clone, Debug)]
pub struct Transfer {
    /// The data that is missing.
    pub target: Target,
    /// The node that was asked last.
    pub server: SocketAddr,
    /// The number of datagrams that may be in flight.
    pub window: u16,
    /// The number of requests in a row that brought nothing.
    pub attempts: u8,
    /// The largest datagram that was asked for.
    pub size: u16,
    /// The sizes of datagrams that pass the path, as far as the last answers show it.
    pub passes: Passes,
    /// The ids and times of the requests, the last one at the end.
    requests: VecDeque<(u32, Instant)>,
    answer: Answer,
    deadline: Instant,
}

/// The part of the last answer that has arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Answer {
    first: Option<Instant>,
    last: Instant,
    count: u16,
    /// The number of datagrams sent, as far as it is known.
    sent: u16,
    /// How it ended, if the last datagram has arrived.
    end: Option<End>,
    /// The size of the largest datagram.
    largest: usize,
    /// Whether it brought anything that was missing.
    is_useful: bool,
}

impl Transfer {
    /// A transfer that has not begun.
    pub fn new(target: Target, server: SocketAddr) -> Self {
        Transfer {
            target,
            server,
            window: 0,
            attempts: 0,
            size: 0,
            passes: Passes::Unknown,
            requests: VecDeque::new(),
            answer: Answer::default(),
            deadline: Instant::MAX,
        }
    }

    /// Notes that the last answer had something that was missing.
    pub fn moved(&mut self) {
        self.answer.is_useful = true;
    }

    /// Keeps a delta until those before it have arrived.
    pub fn keep(&mut self, early: Early) {
        let room = usize::from(self.window) * usize::from(self.size);
        let Target::Entries { early: kept, .. } = &mut self.target else { return };
        let size = |early: &Early| early.entries.len() + EARLY_BYTES;
        let is_new = kept
            .iter()
            .all(|other| (other.owner, other.delta.from) != (early.owner, early.delta.from));
        if is_new
            && kept.iter().map(size).sum::<usize>() + size(&early) <= room.max(EARLY_BYTES * 64)
        {
            kept.push(early);
            self.answer.is_useful = true;
        }
    }

    /// Takes out an early delta that can be applied now that the copy is this far.
    pub fn next_early(&mut self, owner: Peer, progress: &Progress) -> Option<Early> {
        let Target::Entries { early, .. } = &mut self.target else { return None };
        let is_next = |early: &Early| {
            early.owner == owner && early.delta.from <= progress.start_for(&early.delta)
        };
        early.iter().position(is_next).map(|index| early.swap_remove(index))
    }

    /// Whether there is nothing more to request: everything has arrived, or the server has no more.
    pub fn is_done(&self) -> bool {
        self.target.has_arrived()
            || !self.is_value() && self.answer.is_whole() && self.answer.end == Some(End::Complete)
    }

    /// Whether so many requests in a row brought nothing that no member seems to have the data.
    pub fn has_used_all_attempts(&self) -> bool {
        self.attempts >= MAX_ATTEMPTS
    }

    fn is_value(&self) -> bool {
        self.target.value().is_some()
    }

    /// When the request with this id was sent. `None` if it does not belong to this transfer.
    fn sent_at(&self, id: u32) -> Option<Instant> {
        self.requests.iter().find(|(other, _)| *other == id).map(|(_, sent)| *sent)
    }

    fn id(&self) -> u32 {
        self.requests.back().map_or(0, |(id, _)| *id)
    }

    /// Adapts the window and [`Transfer::passes`] after an answer has ended.
    fn adapt(&mut self, limit: u16) {
        let answer = &self.answer;
        self.attempts = if answer.is_useful { 0 } else { self.attempts + 1 };
        let lost = answer.sent - answer.count;
        let is_large = usize::from(self.size) > SAFE_DATAGRAM;
        // All but the last datagram for a range are as large as they may be.
        let is_full = answer.largest + OVERHEAD >= usize::from(self.size);
        self.passes = match self.passes {
            Passes::NoLarge if !is_large && (is_full || answer.count > 1) => Passes::OnlySmall,
            _ if is_large && is_full => Passes::Large,
            _ if is_large && (lost > 0 || answer.count == 0) => Passes::NoLarge,
            _ => Passes::Unknown,
        };
        let spread = answer.first.map_or(Duration::ZERO, |first| answer.last - first);
        let next = if self.attempts > 1 || lost > (answer.sent / MUCH_LOSS).max(1) {
            self.window / 2
        } else if spread > MAX_OCCUPANCY {
            (f64::from(answer.count) * MAX_OCCUPANCY.as_secs_f64() / spread.as_secs_f64()) as u16
        } else if lost == 0 && answer.count >= self.window {
            self.window.saturating_mul(GROWTH)
        } else {
            self.window
        };
        self.window = next.max(MIN_WINDOW).min(limit);
    }
}

impl Answer {
    fn is_whole(&self) -> bool {
        self.end.is_some() && self.count >= self.sent
    }
}

/// All transfers to this node.
#[derive(Clone, Debug)]
pub struct Transfers {
    transfers: Vec<Transfer>,
    limit: u16,
    /// The window of the next transfer.
    first_window: u16,
    round_trip: RoundTrip,
}

/// The time from a request to the start of its answer, smoothed, and its mean deviation (RFC 6298,
/// section 2).
#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    mean: Duration,
    deviation: Duration,
}

impl RoundTrip {
    /// Before the first sample.
    const UNKNOWN: RoundTrip =
        RoundTrip { mean: Duration::ZERO, deviation: Duration::from_millis(50) };

    /// The answer may have waited in the socket while this machine was paused, so a longer sample
    /// than `MAX_TIMEOUT` shows nothing.
    fn sample(&mut self, sample: Duration) {
        let sample = sample.min(MAX_TIMEOUT);
        if self.mean.is_zero() {
            *self = RoundTrip { mean: sample, deviation: sample / 2 };
            return;
        }
        self.deviation = (self.deviation * 3 + self.mean.abs_diff(sample)) / 4;
        self.mean = (self.mean * 7 + sample) / 8;
    }

    /// The time after which a request is repeated.
    fn timeout(&self) -> Duration {
        (self.mean + (self.deviation * 4).max(MIN_LATENESS)).min(MAX_TIMEOUT)
    }
}

impl Transfers {
    /// Creates an empty list. At most `limit` datagrams may be in flight.
    pub fn new(limit: usize) -> Self {
        let limit = u16::try_from(limit).unwrap_or(u16::MAX);
        Transfers {
            transfers: Vec::new(),
            limit,
            first_window: FIRST_WINDOW,
            round_trip: RoundTrip::UNKNOWN,
        }
    }

    /// Notes the time between a message and its answer.
    pub fn note_round_trip(&mut self, sample: Duration) {
        self.round_trip.sample(sample);
    }

    /// Whether entries of this owner are under way.
    pub fn has_entries_of(&self, owner: Peer) -> bool {
        self.transfers.iter().any(|transfer| {
            matches!(&transfer.target, Target::Entries { owners, .. } if owners.contains(&owner))
        })
    }

    /// Ends the transfers of values that are not needed any more. `is_needed` gets their owner,
    /// generation and version.
    pub fn retain_values(&mut self, is_needed: impl Fn(Peer, u64, u64) -> bool) {
        self.transfers.retain(|transfer| {
            let value = transfer.target.value();
            value.is_none_or(|(owner, generation, version)| is_needed(owner, generation, version))
        });
    }

    /// Whether this value is under way.
    pub fn has_value(&self, owner: Peer, generation: u64, version: u64) -> bool {
        let value = Some((owner, generation, version));
        self.transfers.iter().any(|transfer| transfer.target.value() == value)
    }

    /// The transfer with this request.
    pub fn get_mut(&mut self, id: u32) -> Option<&mut Transfer> {
        self.transfers.iter_mut().find(|transfer| transfer.sent_at(id).is_some())
    }

    /// Notes that the server has sent all its entries of this owner.
    pub fn complete(&mut self, id: u32, owner: Peer) {
        if let Some(Transfer { target: Target::Entries { owners, .. }, .. }) = self.get_mut(id) {
            owners.retain(|other| *other != owner);
        }
    }

    /// Whether another large value may be requested now.
    pub fn may_fetch_value(&self) -> bool {
        self.values().count() < MAX_VALUES
            && self.transfers.len() < MAX_TRANSFERS
            && self.datagrams_left(true) > 0
    }

    /// Whether another large value of this owner may be requested, if any.
    pub fn may_fetch_value_of(&self, owner: Peer) -> bool {
        self.values().filter(|(other, _)| *other == owner).count() < MAX_VALUES_OF_OWNER
    }

    /// The window that the next request of a transfer may have now. `None` if too much is in
    /// flight.
    pub fn window_of(&self, transfer: &Transfer) -> Option<u16> {
        let window = if transfer.window == 0 { self.first_window } else { transfer.window };
        let window = window.min(self.datagrams_left(transfer.is_value()));
        (self.transfers.len() < MAX_TRANSFERS && window > 0).then_some(window)
    }

    /// The number of further datagrams that may be in flight.
    fn datagrams_left(&self, is_value: bool) -> u16 {
        let minus = |left: u16, window: u16| left.saturating_sub(window);
        let all = self.transfers.iter().map(|transfer| transfer.window).fold(self.limit, minus);
        if !is_value {
            return all;
        }
        let values = self.values().map(|(_, window)| window);
        all.min(values.fold(self.limit - self.limit / RESERVED_PART, minus))
    }

    /// The owners and windows of the large values on their way.
    fn values(&self) -> impl Iterator<Item = (Peer, u16)> + '_ {
        self.transfers
            .iter()
            .filter_map(|transfer| Some((transfer.target.value()?.0, transfer.window)))
    }

    /// Adds a transfer whose request was sent. The id has to be hard to guess, because an answer is
    /// accepted by its id.
    pub fn requested(&mut self, now: Instant, id: u32, mut transfer: Transfer) {
        if transfer.requests.len() == FORMER_REQUESTS {
            transfer.requests.pop_front();
        }
        transfer.requests.push_back((id, now));
        transfer.answer = Answer::default();
        transfer.deadline =
            now + self.round_trip.timeout() * u32::from((transfer.attempts + 1).min(MAX_SLOWDOWN));
        self.transfers.push(transfer);
    }

    /// Notes a datagram of this size that answers a request, and returns its transfer. `None` if
    /// there is no such request.
    pub fn arrived(
        &mut self,
        now: Instant,
        fragment: &Fragment,
        size: usize,
    ) -> Option<&mut Transfer> {
        let (timeout, mean) = (self.round_trip.timeout(), self.round_trip.mean);
        let (sent, transfer) = self
            .transfers
            .iter_mut()
            .find_map(|transfer| Some((transfer.sent_at(fragment.id)?, transfer)))?;
        if transfer.id() != fragment.id {
            // The path is slower than it was thought to be.
            if fragment.sequence == 0 {
                self.round_trip.sample(now - sent);
            }
            return Some(transfer);
        }
        let answer = &mut transfer.answer;
        if answer.first.is_none() {
            self.round_trip.sample(now - sent);
        }
        answer.first.get_or_insert(now);
        answer.last = now;
        answer.count = answer.count.saturating_add(1);
        answer.sent = answer.sent.max(fragment.sequence.saturating_add(1)).max(answer.count);
        answer.largest = answer.largest.max(size);
        if fragment.end != End::No {
            answer.end = Some(fragment.end);
        }
        let pause = if answer.end.is_some() { (mean / 4).max(MIN_REORDERING) } else { timeout };
        transfer.deadline = now + pause;
        Some(transfer)
    }

    /// Takes out the transfer whose last request has this id, if the answer has arrived as a whole
    /// or nothing is missing any more.
    pub fn answered(&mut self, now: Instant, id: u32) -> Option<Transfer> {
        let pause = self.round_trip.mean.max(MIN_LATENESS);
        let index = self.transfers.iter().position(|transfer| transfer.sent_at(id).is_some())?;
        let transfer = &mut self.transfers[index];
        let has_arrived = transfer.target.has_arrived();
        if !has_arrived && (transfer.id() != id || !transfer.answer.is_whole()) {
            return None;
        }
        if !has_arrived && !transfer.answer.is_useful && !transfer.is_done() {
            // The server does not have the data yet.
            transfer.deadline = now + pause;
            return None;
        }
        Some(self.take(index))
    }

    fn take(&mut self, index: usize) -> Transfer {
        let mut transfer = self.transfers.swap_remove(index);
        transfer.adapt(self.limit - self.limit / RESERVED_PART);
        self.first_window = transfer.window.min(MAX_FIRST_WINDOW);
        transfer
    }

    /// Takes out a transfer whose request the server refused, to repeat it with the token that came
    /// with the refusal. `None` if there is no such request, or it was repeated too often.
    pub fn refused(&mut self, now: Instant, id: u32) -> Option<Transfer> {
        let mut transfers = self.transfers.iter().enumerate();
        let (index, sent) =
            transfers.find_map(|(index, transfer)| Some((index, transfer.sent_at(id)?)))?;
        self.round_trip.sample(now - sent);
        let mut transfer = self.transfers.swap_remove(index);
        transfer.requests.retain(|(other, _)| *other != id);
        transfer.attempts += 1;
        Some(transfer).filter(|transfer| !transfer.has_used_all_attempts())
    }

    /// Takes out a transfer whose deadline has passed, to request again what is missing. Call it
    /// until it returns `None`.
    pub fn overdue(&mut self, now: Instant) -> Option<Transfer> {
        let index = self.transfers.iter().position(|transfer| transfer.deadline <= now)?;
        Some(self.take(index))
    }

    /// When the next request has to be repeated.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.transfers.iter().map(|transfer| transfer.deadline).min()
    }
}

#[cfg(test)]
mod tests;
