//! Anti-entropy: two nodes compare the records of all members when they join, or when their
//! fingerprints differ. This repairs all that rumors have missed.

mod checksums;
mod ranges;

use std::collections::VecDeque;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Record, Span};
use crate::protocol::wire::{Compare, Message, PART_BYTES, Part, put_sum};
use crate::stats::Refusal;

use checksums::Checksums;
use ranges::describe;

/// The most datagrams of each kind that answer one comparison. The rest follows when the other side
/// compares again.
const MAX_ANSWERS: usize = 8;
/// The most comparisons that wait for a retry.
const MAX_PENDING: usize = 1_024;
/// The time between two comparisons of maps in a busy cluster, in intervals. Fingerprints always
/// differ there, because rumors are on their way.
const BUSY_INTERVALS: u32 = 20;
/// The longest time between two reviews of the members that have ended, in intervals.
const REVIEW_INTERVALS: u32 = 128;
/// After a member has returned, comparisons are frequent for this many intervals. A review follows.
const CATCH_UP_INTERVALS: u32 = 3;
/// A node that waits for more peers than this to arrive compares only once in `CROWDED_PAUSE`.
const CROWD: usize = 8;
const CROWDED_PAUSE: Duration = Duration::from_millis(500);

/// Decides when to compare, and answers the comparisons of others.
#[derive(Debug, Default)]
pub(super) struct AntiEntropy {
    /// The ids of comparisons that may be answered with a retry.
    pending: VecDeque<u32>,
    is_introduced: bool,
    comparisons: Limiter,
    crowded_comparisons: Limiter,
    /// The time of the next comparison if the cluster stays busy.
    next_when_busy: Instant,
    /// The number of intervals since a member has returned.
    calm: u32,
    /// The number of intervals until the next review.
    review_in: u32,
    checksums: Checksums,
}

impl AntiEntropy {
    /// Whether another node has answered. It may then list this node as a peer, even if this node
    /// lists none yet.
    pub(super) fn is_introduced(&self) -> bool {
        self.is_introduced
    }

    /// Notes that this node or a peer was out of reach, and may have missed rumors.
    pub(super) fn catch_up(&mut self) {
        (self.calm, self.review_in) = (0, self.review_in.min(CATCH_UP_INTERVALS));
    }

    /// Compares with a peer that may have failed or restarted. It then answers with a retry.
    pub(super) fn reconnect(&mut self, cx: &mut Context, peer: Peer) {
        let mut path = Path { is_validated: false, ..cx.path_to(peer) };
        if !cx.members.is_alive(peer) {
            // It may have returned a token without knowing this node, and so without keeping it.
            path.token = Some(cx.tokens.give(cx.now, path.to));
        }
        if peer != cx.me() && self.may_compare(cx) {
            self.compare(cx, &path);
        }
    }

    /// Compares with a node that has answered a first contact.
    pub(super) fn introduce(&mut self, cx: &mut Context, path: &Path) {
        self.is_introduced = true;
        self.compare(cx, path);
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        cx: &mut Context,
        peer: Peer,
        fingerprint: u64,
        is_busy: bool,
    ) {
        let difference = fingerprint ^ cx.members.fingerprint();
        // The lower half covers the members, and not their maps.
        let can_wait = is_busy && difference as u32 == 0 && self.calm >= CATCH_UP_INTERVALS;
        if difference == 0 {
            self.postpone(cx);
        } else if !can_wait || cx.now >= self.next_when_busy {
            self.compare_at_times(cx, &cx.path_to(peer));
        }
    }

    /// A node that is cut off from its neighbours gets changes from a `substitute`.
    pub(super) fn handle_interval(&mut self, cx: &mut Context, substitute: Option<Peer>) {
        (self.calm, self.review_in) =
            (self.calm.saturating_add(1), self.review_in.saturating_sub(1));
        if let Some(peer) = substitute.filter(|peer| cx.members.is_alive(*peer)) {
            self.compare(cx, &cx.path_to(peer));
        }
        if self.review_in == 0 {
            // Reviews become rarer and smaller while no member returns.
            self.review_in = self.calm.clamp(CATCH_UP_INTERVALS, REVIEW_INTERVALS);
            review(cx, if self.calm <= 2 * CATCH_UP_INTERVALS { MAX_ANSWERS } else { 1 });
        }
    }

    /// Repeats a comparison with the token that came with its refusal.
    pub(super) fn handle_retry(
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
        // The retry may answer a heartbeat, a probe or a rumor. The member has then restarted, or
        // does not know this generation of the node.
        cx.members.get(sender.peer).ok_or(Refusal::Unsolicited)?;
        self.compare_at_times(cx, &sender.path);
        Ok(())
    }

    /// [`Checksums::check`].
    pub(super) fn check_map(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        record: &Record,
        is_recent: bool,
    ) {
        self.checksums.check(cx, sender, record, is_recent);
    }

    fn compare_at_times(&mut self, cx: &mut Context, path: &Path) {
        if self.comparisons.allows(cx.now, cx.config.interval, 1) && self.may_compare(cx) {
            self.postpone(cx);
            self.compare(cx, path);
        }
    }

    /// While many maps are on their way, nearly every range differs. A comparison then lists all
    /// members, only to find what this node is already fetching, and slows those fetches down.
    fn may_compare(&mut self, cx: &Context) -> bool {
        let is_crowded = cx.members.pending().nth(CROWD).is_some();
        !is_crowded || self.crowded_comparisons.allows(cx.now, CROWDED_PAUSE, 1)
    }

    fn postpone(&mut self, cx: &mut Context) {
        let intervals = cx.rng.u32(BUSY_INTERVALS / 2..=BUSY_INTERVALS * 3 / 2);
        self.next_when_busy = cx.now + cx.config.interval * intervals;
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

/// Sends a comparison of all members, and returns its id. An address that is not validated gets
/// only the fingerprint.
pub(super) fn send_comparison(cx: &mut Context, path: &Path) -> u32 {
    let id = cx.next_request();
    let mut parts = Vec::with_capacity(cx.room());
    if path.is_validated {
        describe(&cx.members, Span::ALL, cx.room(), cx.generation(), &mut parts);
    } else {
        put_sum(&mut parts, None, Some(cx.members.fingerprint()));
    }
    cx.send(path, &Message::Compare(Compare { id, from: None, parts: &parts }));
    id
}

/// Sends records of members that have ended to a random member, which answers the outdated ones.
/// Fingerprints do not cover them, so this node may have missed that one left or was forgotten.
fn review(cx: &mut Context, datagrams: usize) {
    let Some(peer) = cx.sample(1).pop() else { return };
    let mut records: Vec<Record> =
        cx.members.ended().flat_map(|peer| cx.members.record(peer)).collect();
    // The receiver would add a member that was alive when this node became isolated.
    records.iter_mut().for_each(|record| {
        record.status = record.status.max(record.status.with(PeerState::Failed))
    });
    cx.rng.shuffle(&mut records);
    send_records(cx, &cx.path_to(peer), &records, datagrams);
}

/// Sends as many of the records as fit into this many datagrams, and returns their number.
fn send_records(cx: &mut Context, path: &Path, records: &[Record], datagrams: usize) -> usize {
    let mut sent = 0;
    for _ in 0..datagrams {
        sent += cx.send_records(path, &records[sent..]);
    }
    sent
}

/// Answers a comparison whose records, `theirs`, were applied: sends the records that are newer
/// here, and describes the ranges that differ.
pub(super) fn answer(cx: &mut Context, sender: &Sender, compare: &Compare<'_>, theirs: &[Record]) {
    let (members, mut different, mut newer) = (&cx.members, Vec::new(), Vec::new());
    for (span, part) in compare.parts(sender.generation).flatten() {
        match part {
            Part::Sum(sum) if sum != members.sum(span) => different.push(span),
            Part::Skipped | Part::Sum(_) => {}
            Part::Records(records) => {
                // Members that both know may have failed or left here.
                let is_outdated = |theirs: &Record| {
                    members.is_wrong_copy(theirs)
                        || members.record(theirs.peer).is_some_and(|mine| is_newer(&mine, theirs))
                };
                newer.extend(records.flatten().filter(is_outdated).map(|old| (old.peer, span.to)));
                let is_unknown =
                    |peer: &Peer| theirs.binary_search_by_key(peer, |its| its.peer).is_err();
                let unknown = members.live(span).map(|(peer, _)| peer).filter(is_unknown);
                newer.extend(unknown.map(|peer| (peer, span.to)));
            }
        }
    }
    let records: Vec<Record> = newer.iter().flat_map(|(peer, _)| members.record(*peer)).collect();
    let sent = send_records(cx, &sender.path, &records, MAX_ANSWERS);
    different.extend(newer.get(sent).map(|(from, to)| Span { from: *from, to: *to }));
    describe_ranges(cx, &sender.path, different);
}

fn describe_ranges(cx: &mut Context, path: &Path, mut spans: Vec<Span>) {
    spans.sort_unstable_by_key(|span| span.from);
    if spans.len() > MAX_ANSWERS {
        // Perhaps not all of them fit. Start anywhere, so that each range has its turn.
        let start = cx.rng.usize(..spans.len());
        spans.rotate_left(start);
    }
    let (room, base, mut spans) = (cx.room(), cx.generation(), spans.into_iter().peekable());
    for _ in 0..MAX_ANSWERS {
        let Some(from) = spans.peek().map(|span| span.from) else { return };
        let (mut parts, mut end) = (Vec::with_capacity(room), Some(from));
        while let Some(span) = spans.peek().filter(|span| span.from >= from)
            && parts.len() + 2 * PART_BYTES <= room
        {
            let before = parts.len();
            if end != Some(span.from) {
                put_sum(&mut parts, Some(span.from), None);
            }
            if !describe(&cx.members, *span, room - parts.len(), base, &mut parts) && before > 0 {
                // This range gets a datagram of its own.
                parts.truncate(before);
                break;
            }
            end = span.to;
            spans.next();
        }
        let id = cx.next_request();
        cx.send(path, &Message::Compare(Compare { id, from: Some(from), parts: &parts }));
    }
}

/// Whether the other node should learn this node's record.
fn is_newer(mine: &Record, theirs: &Record) -> bool {
    mine.is_later_than(theirs)
        || mine.progress.generation == theirs.progress.generation
            && (mine.progress.max_version > theirs.progress.max_version
                || mine.progress.gc_version > theirs.progress.gc_version)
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
        let (cx, mut anti_entropy) = (&mut Context::with_peers(1), AntiEntropy::default());
        for _ in 0..200 {
            cx.now = cx.now + cx.config.interval;
            anti_entropy.handle_interval(cx, None);
            let (peer, fingerprint) = (cx.members.alive()[0], cx.members.fingerprint() ^ 1 << 40);
            anti_entropy.handle_heartbeat(cx, peer, fingerprint, true);
        }
        assert!((8..=22).contains(&cx.stats.datagrams_sent), "{}", cx.stats.datagrams_sent);
    }
}
