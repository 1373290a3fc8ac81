//! Anti-entropy: two nodes compare the records of all members when they join, or when their
//! fingerprints differ. This repairs whatever rumors have missed.

mod checksums;
mod ranges;

use std::collections::VecDeque;
use std::time::Duration;

use fastrand::Rng;

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::logging::{debug, is_on};
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Members, Record, Span, insert_sorted};
use crate::protocol::wire::{Compare, Message, PART_BYTES, Part, put_sum};
use crate::stats::Refusal;

use checksums::Checksums;
use ranges::describe;

/// The maximum number of datagrams of each kind in the answer to one comparison. The rest follows
/// when the other side compares again.
const MAX_ANSWERS: usize = 8;
/// The maximum number of comparisons that can be waiting for a retry.
const MAX_PENDING: usize = 1_024;
/// The average number of intervals between map comparisons in a busy cluster, where fingerprints
/// always differ because rumors are in flight.
const BUSY_INTERVALS: u32 = 20;
/// The maximum number of intervals between reviews of the members that have failed or left.
const REVIEW_INTERVALS: u32 = 128;
/// After a member returns, this node compares eagerly for this many intervals, then runs a review.
const CATCH_UP_INTERVALS: u32 = 3;
/// While more than this many peers are pending, a node compares only once per `CROWDED_PAUSE`.
const CROWD: usize = 8;
const CROWDED_PAUSE: Duration = Duration::from_millis(500);

/// Decides when to start a comparison, and answers comparisons from peers.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    /// The IDs of comparisons that may be answered with a retry.
    pending: VecDeque<u32>,
    is_introduced: bool,
    comparisons: Limiter,
    crowded_comparisons: Limiter,
    /// The time of the next comparison if the cluster stays busy.
    next_when_busy: Instant,
    /// The number of intervals since a member last returned.
    calm: u32,
    /// The number of intervals until the next review.
    review_in: u32,
    checksums: Checksums,
}

impl AntiEntropy {
    /// Whether another node has answered. It may then list this node as a peer, even if this node
    /// lists none yet.
    pub(crate) fn is_introduced(&self) -> bool {
        self.is_introduced
    }

    /// Notes that this node or a peer was unreachable, and may have missed rumors.
    pub(crate) fn catch_up(&mut self) {
        self.calm = 0;
        self.review_in = self.review_in.min(CATCH_UP_INTERVALS);
    }

    /// Compares with a peer that may have failed or restarted. A restarted peer answers with a
    /// retry.
    pub(crate) fn reconnect(&mut self, cx: &mut Context, peer: PeerAddr) {
        let mut path = Path { is_validated: false, ..cx.path_to(peer) };
        if !cx.members.is_alive(peer) {
            // The peer may have echoed a token without storing it, because it didn't know this
            // node.
            path.token = Some(cx.tokens.give(cx.now, path.to));
        }
        if peer != cx.me() && self.may_compare(cx.now, &cx.members) {
            self.compare(cx, &path);
        }
    }

    /// Compares with a node that has answered a first contact.
    pub(crate) fn introduce(&mut self, cx: &mut Context, path: &Path) {
        self.is_introduced = true;
        self.compare(cx, path);
    }

    /// Compares with a peer whose fingerprint differs from this node's. `is_busy` tells whether
    /// maps are changing so often that this is to be expected.
    pub(crate) fn handle_heartbeat(
        &mut self,
        cx: &mut Context,
        peer: PeerAddr,
        fingerprint: u64,
        is_busy: bool,
    ) {
        // That doesn't postpone the next comparison, because both may have missed the same change.
        if fingerprint == cx.members.fingerprint() {
            return;
        }
        let only_maps_differ = agrees_on_members(&cx.members, fingerprint);
        let has_caught_up = self.calm >= CATCH_UP_INTERVALS;
        let can_wait = is_busy && only_maps_differ && has_caught_up;
        if !can_wait || cx.now >= self.next_when_busy {
            self.compare_if_allowed(cx, &cx.path_to(peer));
        }
    }

    /// Runs a review if one is due. While this node is cut off from its neighbors, it also compares
    /// with `substitute` to get the changes it is missing.
    pub(crate) fn handle_interval(&mut self, cx: &mut Context, substitute: Option<PeerAddr>) {
        self.checksums.retry_skipped(cx);
        self.calm = self.calm.saturating_add(1);
        self.review_in = self.review_in.saturating_sub(1);
        if let Some(peer) = substitute
            && cx.members.is_alive(peer)
        {
            self.compare(cx, &cx.path_to(peer));
        }
        if self.review_in == 0 {
            // Reviews get smaller and less frequent as long as no member returns.
            self.review_in = self.calm.clamp(CATCH_UP_INTERVALS, REVIEW_INTERVALS);
            let datagrams = if self.calm <= 2 * CATCH_UP_INTERVALS { MAX_ANSWERS } else { 1 };
            review(cx, datagrams);
        }
    }

    /// Repeats a comparison with the token that came with its refusal.
    pub(crate) fn handle_retry(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        id: u32,
    ) -> Result<(), Refusal> {
        if let Some(index) = self.pending.iter().rposition(|other| *other == id) {
            self.pending.remove(index);
            self.introduce(cx, &sender.path);
            return Ok(());
        }
        // The retry may be for a heartbeat, a probe or a rumor, which means that the member has
        // restarted or doesn't know this node's generation.
        if cx.members.get(sender.peer).is_none() {
            return Err(Refusal::Unsolicited);
        }
        self.compare_if_allowed(cx, &sender.path);
        Ok(())
    }

    /// Compares this node's copy of a map with a record of it; see [`Checksums::check`].
    pub(crate) fn check_map(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        record: &Record,
        is_recent: bool,
    ) {
        self.checksums.check(cx, sender, record, is_recent);
    }

    /// Starts a comparison, at most once per interval.
    fn compare_if_allowed(&mut self, cx: &mut Context, path: &Path) {
        if self.comparisons.allows(cx.now, cx.config.interval, 1)
            && self.may_compare(cx.now, &cx.members)
        {
            self.postpone(cx.now, cx.config.interval, &mut cx.rng);
            self.compare(cx, path);
        }
    }

    /// While many maps are on their way, nearly every range differs. A comparison then lists all
    /// members, only to find what this node is already fetching, and slows those fetches down.
    fn may_compare(&mut self, now: Instant, members: &Members) -> bool {
        let is_crowded = members.pending().nth(CROWD).is_some();
        !is_crowded || self.crowded_comparisons.allows(now, CROWDED_PAUSE, 1)
    }

    /// Schedules the next comparison for a busy cluster.
    fn postpone(&mut self, now: Instant, interval: Duration, rng: &mut Rng) {
        let intervals = rng.u32(BUSY_INTERVALS / 2..=BUSY_INTERVALS * 3 / 2);
        self.next_when_busy = now + interval * intervals;
    }

    fn compare(&mut self, cx: &mut Context, path: &Path) {
        let id = send_comparison(cx, path);
        if !path.is_validated {
            if self.pending.len() == MAX_PENDING {
                self.pending.pop_front();
            }
            self.pending.push_back(id);
        }
    }
}

/// Whether the sender of a fingerprint knows the same live members as this node. The lower half of
/// a fingerprint covers the members, but not their maps.
pub(crate) fn agrees_on_members(members: &Members, fingerprint: u64) -> bool {
    fingerprint as u32 == members.fingerprint() as u32
}

/// Logs what a peer's records show that rumors have missed. Call this before applying them.
pub(crate) fn log_differences(cx: &mut Context, peer: PeerAddr, theirs: &[Record]) {
    if !is_on!(cx.out, Debug, Replication) {
        return;
    }
    let is_news = |record: &&Record| match cx.members.record(record.peer) {
        Some(mine) => record.is_later_than(&mine) || mine.progress.is_behind(&record.progress),
        None => record.status.state() == MemberState::Alive,
    };
    let mut news = theirs.iter().filter(is_news);
    let Some(first) = news.next() else { return };
    debug!(
        cx,
        Replication,
        "comparing with {} finds news of {}: it is {} at version {}, and this node has version {} \
         (members with news: {})",
        cx.members.label(peer),
        cx.members.label(first.peer),
        first.status.state(),
        first.progress.max_version,
        cx.members.record(first.peer).map_or(0, |mine| mine.progress.max_version),
        1 + news.count()
    );
}

/// Sends a comparison covering all members, and returns its ID. An unvalidated address gets only
/// the fingerprint.
pub(crate) fn send_comparison(cx: &mut Context, path: &Path) -> u32 {
    let id = cx.next_request();
    let mut parts = Vec::with_capacity(cx.room());
    if path.is_validated {
        describe(&cx.members, Span::ALL, cx.room(), &mut parts);
    } else {
        put_sum(&mut parts, None, Some(cx.members.fingerprint()));
    }
    let table_sum = cx.table.sum();
    cx.send(path, &Message::Compare(Compare { id, from: None, parts: &parts, table_sum }));
    id
}

/// Sends the records of members that have failed or left to a random peer, which corrects any that
/// are outdated. Fingerprints don't cover these records, so this node may have missed the news that
/// a member left or was forgotten.
fn review(cx: &mut Context, datagrams: usize) {
    let Some(peer) = cx.sample(1).pop() else { return };
    let mut records: Vec<Record> =
        cx.members.ended().flat_map(|peer| cx.members.record(peer)).collect();
    for record in &mut records {
        // A peer that failed because this node was isolated still has the status *alive*, which
        // would make the receiver add it.
        if record.status.state() == MemberState::Alive {
            record.status = record.status.with(MemberState::Failed);
        }
    }
    cx.rng.shuffle(&mut records);
    send_records(cx, &cx.path_to(peer), &records, datagrams);
}

/// Sends as many records as fit in `datagrams` datagrams, and returns how many were sent.
fn send_records(cx: &mut Context, path: &Path, records: &[Record], datagrams: usize) -> usize {
    let mut sent = 0;
    for _ in 0..datagrams {
        sent += cx.send_records(path, &records[sent..]);
    }
    sent
}

/// Answers a comparison by sending the records that are newer here and describing the ranges that
/// differ. `theirs` holds all the records from the comparison, which have already been applied.
pub(crate) fn answer(cx: &mut Context, sender: &Sender, compare: &Compare<'_>, theirs: &[Record]) {
    let mut different = Vec::new();
    let mut newer = Vec::new();
    // For each record in `newer`, the rest of its range.
    let mut remainders = Vec::new();
    for (span, part) in compare.parts(sender.generation).flatten() {
        match part {
            Part::Sum(sum) if sum != cx.members.sum(span) => different.push(span),
            Part::Skipped | Part::Sum(_) => {}
            Part::Records(records) => {
                let corrections = records.flatten().filter_map(|old| correction(&cx.members, &old));
                for record in corrections.chain(missing_from(theirs, &cx.members, span)) {
                    newer.push(record);
                    remainders.push(Span { from: record.peer, to: span.to });
                }
            }
        }
    }
    let sent = send_records(cx, &sender.path, &newer, MAX_ANSWERS);
    if let Some(unsent) = remainders.get(sent) {
        insert_sorted(&mut different, *unsent, |span| span.from);
    }
    describe_ranges(cx, &sender.path, different);
}

/// This node's record of a member, if the other node's record is outdated or wrong.
fn correction(members: &Members, theirs: &Record) -> Option<Record> {
    let mine = members.record(theirs.peer)?;
    let is_same_generation = mine.progress.generation == theirs.progress.generation;
    let has_newer_map = mine.progress.max_version > theirs.progress.max_version
        || mine.progress.gc_version > theirs.progress.gc_version;
    let is_outdated = mine.is_later_than(theirs) || (is_same_generation && has_newer_map);
    (is_outdated || members.is_wrong_copy(theirs)).then_some(mine)
}

/// The records of the live members in a range that aren't among `theirs`, which is sorted.
fn missing_from(theirs: &[Record], members: &Members, span: Span) -> impl Iterator<Item = Record> {
    members
        .live(span)
        .filter(|(peer, _)| theirs.binary_search_by_key(peer, |record| record.peer).is_err())
        .filter_map(|(peer, _)| members.record(peer))
}

/// Sends comparisons of these sorted ranges, in at most [`MAX_ANSWERS`] datagrams.
fn describe_ranges(cx: &mut Context, path: &Path, mut spans: Vec<Span>) {
    if spans.len() > MAX_ANSWERS {
        // They may not all fit, so start at a random range to give each one a chance.
        let start = cx.rng.usize(..spans.len());
        spans.rotate_left(start);
    }
    let mut spans = VecDeque::from(spans);
    for _ in 0..MAX_ANSWERS {
        let Some(from) = spans.front().map(|span| span.from) else { return };
        let parts = describe_next_ranges(&cx.members, from, &mut spans, cx.room());
        let id = cx.next_request();
        let table_sum = cx.table.sum();
        cx.send(
            path,
            &Message::Compare(Compare { id, from: Some(from), parts: &parts, table_sum }),
        );
    }
}

/// Takes as many ranges from the front of `spans` as fit in one comparison that starts at `from`,
/// and returns its parts.
fn describe_next_ranges(
    members: &Members,
    from: PeerAddr,
    spans: &mut VecDeque<Span>,
    room: usize,
) -> Vec<u8> {
    let mut parts = Vec::with_capacity(room);
    let mut end = Some(from);
    while let Some(span) = spans.front().copied() {
        // The ranges in a comparison must be in ascending order.
        let has_wrapped_around = span.from < from;
        let is_full = parts.len() + 2 * PART_BYTES > room;
        if has_wrapped_around || is_full {
            break;
        }
        let before = parts.len();
        if end != Some(span.from) {
            // A part without a sum skips the addresses between two ranges.
            put_sum(&mut parts, Some(span.from), None);
        }
        let is_useful = describe(members, span, room - parts.len(), &mut parts);
        if !is_useful && before > 0 {
            // This range gets a datagram of its own.
            parts.truncate(before);
            break;
        }
        end = span.to;
        spans.pop_front();
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_waits_for_many_peers_compares_rarely() {
        let cx = &mut Context::with_peers(20);
        let mut anti_entropy = AntiEntropy::default();
        let peers = cx.members.alive().to_vec();
        for peer in &peers {
            cx.members.set_doubted(*peer, true);
        }
        for peer in &peers {
            anti_entropy.reconnect(cx, *peer);
            cx.now = cx.now + Duration::from_millis(50);
        }
        assert_eq!(cx.stats.datagrams_sent, 2);
    }

    #[test]
    fn busy_cluster_compares_its_maps_rarely() {
        let cx = &mut Context::with_peers(1);
        let mut anti_entropy = AntiEntropy::default();
        for _ in 0..200 {
            cx.now = cx.now + cx.config.interval;
            anti_entropy.handle_interval(cx, None);
            let peer = cx.members.alive()[0];
            let fingerprint = cx.members.fingerprint() ^ (1 << 40);
            anti_entropy.handle_heartbeat(cx, peer, fingerprint, true);
        }
        assert!((8..=22).contains(&cx.stats.datagrams_sent), "{}", cx.stats.datagrams_sent);
    }
}
