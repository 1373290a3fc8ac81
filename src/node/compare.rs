//! Comparing the records of live members with another node, when fingerprints differ or two nodes
//! meet.

use std::net::SocketAddr;

use crate::instant::Instant;
use crate::node::paths::{Path, Sender};
use crate::node::spread::{FollowUp, MAX_RECORDS};
use crate::node::{Core, Output};
use crate::peer::Peer;
use crate::protocol::state::{Record, Span};
use crate::protocol::wire::{Compare, Message, PART_BYTES, Part, Retry, put_sum};
use crate::reconcile::describe;
use crate::stats::Refusal;

/// The size of a compare message without its parts, at most.
const MESSAGE_BYTES: usize = 5 + 20 + 3;
/// The most datagrams that answer one comparison. The rest follows when the other side compares
/// again.
const MAX_ANSWERS: usize = 8;
/// The most comparisons that wait for a retry. A program may contact all members that it remembers
/// at once.
const MAX_PENDING: usize = 16_384;

impl Core {
    /// Compares all records with those of another node.
    pub(super) fn compare(&mut self, path: &Path, out: &mut Output) {
        if !path.is_validated {
            self.compare_fingerprints(path, out);
            return;
        }
        let room = self.message_room().saturating_sub(MESSAGE_BYTES);
        let mut parts = Vec::with_capacity(room);
        describe(&self.members, Span::ALL, room, self.generation(), &mut parts);
        self.send_parts(path, None, &parts, out);
    }

    /// Starts a comparison with a node that has not returned a token. It answers with a retry.
    fn compare_fingerprints(&mut self, path: &Path, out: &mut Output) {
        let mut parts = Vec::new();
        put_sum(&mut parts, None, Some(self.members.fingerprint()));
        let id = self.send_parts(path, None, &parts, out);
        if self.comparisons.len() == MAX_PENDING {
            self.comparisons.pop_front();
        }
        self.comparisons.push_back(id);
    }

    /// [`Core::compare`], at most once in an interval.
    pub(super) fn compare_at_times(&mut self, now: Instant, path: &Path, out: &mut Output) {
        if self.last_comparison.is_none_or(|last| now - last >= self.config.interval) {
            self.last_comparison = Some(now);
            self.compare(path, out);
        }
    }

    /// Contacts an address of which this node may know nothing. The node there answers with a
    /// retry.
    pub(super) fn meet(&mut self, now: Instant, addr: SocketAddr, out: &mut Output) {
        if Peer::from(addr) == self.me() {
            return;
        }
        let path = self.path_to(now, addr);
        self.compare_fingerprints(&path, out);
    }

    fn send_parts(
        &mut self,
        path: &Path,
        from: Option<Peer>,
        parts: &[u8],
        out: &mut Output,
    ) -> u32 {
        let id = self.next_request();
        self.send(path, &Message::Compare(Compare { id, from, parts }), out);
        id
    }

    pub(super) fn handle_compare(
        &mut self,
        now: Instant,
        sender: &Sender,
        message: &Compare<'_>,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let parts = message.parts(sender.generation);
        if !parts.are_well_formed() {
            return Err(Refusal::Malformed);
        }
        let (mut different, mut follow_up) = (Vec::with_capacity(MAX_RECORDS), FollowUp::default());
        let mut theirs = Vec::with_capacity(MAX_RECORDS);
        let mut newer = Vec::with_capacity(MAX_RECORDS);
        for (span, part) in parts.flatten() {
            match part {
                Part::Skipped => {}
                Part::Sum(sum) if sum == self.members.sum(span) => {}
                Part::Sum(_) => different.push(span),
                Part::Records(records) => {
                    theirs.clear();
                    theirs.extend(records.flatten());
                    self.compare_records(
                        now,
                        sender,
                        span,
                        &theirs,
                        (&mut newer, &mut follow_up),
                        out,
                    );
                }
            }
        }
        self.answer(sender, newer, different, out);
        self.request(now, sender.path, follow_up.missing, out);
        Ok(())
    }

    /// Applies the records that the other node has in a range. Collects the records that are newer
    /// here, each with the end of its range.
    fn compare_records(
        &mut self,
        now: Instant,
        sender: &Sender,
        span: Span,
        theirs: &[Record],
        (newer, follow_up): (&mut Vec<(Record, Option<Peer>)>, &mut FollowUp),
        out: &mut Output,
    ) {
        let mut new = Vec::with_capacity(MAX_RECORDS);
        for record in theirs {
            let learnt = self.learn(now, record, sender, out);
            if learnt.is_new_run {
                new.push(record.peer);
            }
            if learnt.lacks_entries {
                follow_up.missing.add(record.peer);
            }
            self.resolve_conflict(now, sender, record, learnt, follow_up, out);
        }
        self.introduce(now, &new);
        let known = |peer: Peer| {
            theirs.binary_search_by_key(&peer, |record| record.peer).ok().map(|n| &theirs[n])
        };
        // Newer records of members that the other node knows too. They may have failed or left
        // here.
        let common = theirs.iter().filter_map(|theirs| {
            self.members.record(theirs.peer).filter(|mine| is_newer(mine, theirs))
        });
        newer.extend(common.map(|record| (record, span.to)));
        // Records of live members that the other node does not know.
        let live = self.members.live(span).filter(|(peer, _)| known(*peer).is_none());
        newer.extend(live.filter_map(|(peer, _)| Some((self.members.record(peer)?, span.to))));
        // The other node may have a wrong copy of this node's map.
        let own = self.members.own_record();
        if known(own.peer)
            .is_some_and(|theirs| theirs.progress == own.progress && theirs.sum != own.sum)
        {
            newer.push((own, span.to));
        }
    }

    /// Sends the newer records, and descriptions of the ranges that differ.
    fn answer(
        &mut self,
        sender: &Sender,
        newer: Vec<(Record, Option<Peer>)>,
        mut different: Vec<Span>,
        out: &mut Output,
    ) {
        let room = self.message_room().saturating_sub(MESSAGE_BYTES);
        let mut newer = &newer[..];
        for _ in 0..MAX_ANSWERS {
            newer =
                &newer[self.correct(&sender.path, newer.iter().map(|(record, _)| record), out)..];
        }
        if let Some((first, to)) = newer.first() {
            different.push(Span { from: first.peer, to: *to });
        }
        different.sort_unstable_by_key(|span| span.from);
        if different.len() > MAX_ANSWERS {
            // Perhaps not all of them fit. Start anywhere, so that each range has its turn.
            let start = self.rng.usize(..different.len());
            different.rotate_left(start);
        }
        let base = self.generation();
        let mut different = different.into_iter().peekable();
        for _ in 0..MAX_ANSWERS {
            let Some(first) = different.peek().copied() else { return };
            let (mut parts, mut end) = (Vec::with_capacity(room), Some(first.from));
            let follows = |span: &Span| span.from >= first.from;
            while let Some(span) = different
                .peek()
                .copied()
                .filter(|span| follows(span) && parts.len() + 2 * PART_BYTES <= room)
            {
                let before = parts.len();
                if end != Some(span.from) {
                    put_sum(&mut parts, Some(span.from), None);
                }
                let room = room - parts.len();
                if !describe(&self.members, span, room, base, &mut parts) && before > 0 {
                    // This range gets a datagram of its own.
                    parts.truncate(before);
                    break;
                }
                end = span.to;
                different.next();
            }
            self.send_parts(&sender.path, Some(first.from), &parts, out);
        }
    }

    /// Answers a datagram with a retry. The sender repeats its request with the token and the
    /// generation from the header of the retry. `id` is 0 if the datagram was no request.
    pub(super) fn refuse_request(&mut self, path: &Path, id: u32, out: &mut Output) {
        self.send(path, &Message::Retry(Retry { id }), out);
    }

    /// Repeats a request with the token that came with the refusal.
    pub(super) fn handle_retry(
        &mut self,
        now: Instant,
        sender: &Sender,
        retry: Retry,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        if let Some(index) = self.comparisons.iter().position(|id| *id == retry.id) {
            self.comparisons.remove(index);
            self.is_introduced = true;
            self.compare(&sender.path, out);
            return Ok(());
        }
        if self.retry_request(now, sender.path, retry.id, out) {
            return Ok(());
        }
        // The retry may answer a heartbeat, a probe or a rumor. The member has then restarted, or
        // does not know this run of the node.
        if self.members.get(sender.peer).is_some() {
            self.compare_at_times(now, &sender.path, out);
            return Ok(());
        }
        Err(Refusal::Unsolicited)
    }
}

/// Whether the other node should learn this node's record.
fn is_newer(mine: &Record, theirs: &Record) -> bool {
    mine.is_later_than(theirs)
        || mine.progress.generation == theirs.progress.generation
            && (mine.progress.max_version > theirs.progress.max_version
                || mine.progress.gc_version > theirs.progress.gc_version)
}
