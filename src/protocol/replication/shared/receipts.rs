//! Finds out whether another member has this node's shared keys.
//!
//! A peer sends a receipt whenever it has fetched everything in this node's table. A writer that
//! waits, or a node that is about to leave, asks for that with a handover. A writer only asks about
//! the changes since its first unconfirmed write, which stays cheap in a large and busy table.
//!
//! A receipt covers a range of changes, so nothing is tracked per key. The ack of a rumor wouldn't
//! do, because a rumor only announces a large value.

use std::time::Duration;

use crate::error::Error;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::{Context, Notice};
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Members, is_route};
use crate::protocol::wire::{Handover, Message, Receipt};
use crate::value::Key;

/// How often the last member looks for a successor before it leaves.
const SEARCH_PERIOD: Duration = Duration::from_millis(100);

/// Tracks how much of the table is safe with a peer. The numbers count the table's changes.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    /// This node's latest write.
    written: Option<(u64, Key)>,
    /// Peers have had all of this node's own writes up to this change.
    replicated: u64,
    /// The latest change that somebody has waited for.
    awaited: u64,
    /// The last peer that was known to have the table, as the hash of its generation and its
    /// address.
    holder: Option<Path>,
    /// The holder has all changes up to this one.
    held: u64,
    /// The changes up to this one may have come from a member that is gone.
    orphaned: u64,
    /// The peer that got the last handover.
    asked: Option<PeerAddr>,
    /// The peers that can't confirm the awaited write because they are leaving, with their
    /// generations.
    declined: Vec<(PeerAddr, u64)>,
    attempts: u32,
    next_attempt: Instant,
    leaving: Option<Leaving>,
}

/// The state of a node that is about to leave. Earlier receipts don't count then, because their
/// senders may be gone.
#[derive(Debug, Default)]
struct Leaving {
    /// A peer that stays has all changes up to this one.
    handed_over: u64,
    /// The peers that have everything, but are leaving too.
    others: Vec<PeerAddr>,
}

impl Receipts {
    /// Notes that the changes after `since`, up to `change`, are this node's own.
    pub(crate) fn note_write(&mut self, since: u64, change: u64, key: Key) {
        if !self.has_unconfirmed_write() {
            self.replicated = since;
        }
        self.written = Some((change, key));
    }

    /// Starts asking peers for a receipt that covers this change.
    pub(crate) fn request(&mut self, change: u64) {
        self.awaited = self.awaited.max(change);
    }

    /// Whether a peer has had this change, or there is nobody who could.
    pub(crate) fn is_replicated(&self, members: &Members, change: u64) -> bool {
        let is_alone =
            members.alive().is_empty() && members.in_state(MemberState::Failed).is_empty();
        is_alone || self.replicated >= change
    }

    /// Tells a peer that this node has its changes after `since`, up to `changes`.
    pub(crate) fn send(&mut self, cx: &mut Context, path: &Path, since: u64, changes: u64) {
        self.holder = self.holder.or(Some(*path));
        let is_leaving = self.leaving.is_some();
        cx.send(path, &Message::Receipt(Receipt { since, changes, is_leaving }));
    }

    /// Notes that a peer has left, failed or restarted, and taken its copy of the table with it.
    pub(crate) fn on_peer_gone(&mut self, cx: &Context) {
        self.orphaned = cx.table.changes();
    }

    /// A heartbeat with this node's sum is as good as a receipt.
    pub(crate) fn handle_heartbeat(&mut self, cx: &mut Context, sender: &Sender, table_sum: u64) {
        if table_sum == cx.table.sum() {
            self.confirm(cx, sender, 0, cx.table.changes());
        }
    }

    pub(crate) fn handle_receipt(&mut self, cx: &mut Context, sender: &Sender, receipt: Receipt) {
        let Receipt { since, changes, is_leaving } = receipt;
        if sender.is_stranger || since > self.replicated || changes > cx.table.changes() {
            return;
        }
        // A peer that is leaving only hands over what it had when it began.
        if is_leaving && self.leaving.is_none() {
            return self.pass_over(&cx.members, sender);
        }
        self.confirm(cx, sender, since, changes);
        // The receipt of a member that is gone may be late or a replay, and keeps nothing safe.
        if since == 0
            && cx.members.is_alive(sender.peer)
            && let Some(leaving) = &mut self.leaving
        {
            if !is_leaving {
                leaving.handed_over = leaving.handed_over.max(changes);
            } else if changes >= self.awaited && !leaving.others.contains(&sender.peer) {
                leaving.others.push(sender.peer);
            }
        }
        if self.asked == Some(sender.peer) {
            self.start_over();
        }
    }

    /// Gives a peer more time while it is working on the handover.
    pub(crate) fn handle_pull(&mut self, cx: &Context, peer: PeerAddr) {
        // Its pulls may belong to a long comparison that the handover is queued behind, so a second
        // peer gets a chance regardless.
        if self.asked == Some(peer) && self.attempts > 1 {
            self.next_attempt =
                self.next_attempt.max(cx.now + cx.path_state(peer).timeout(Duration::ZERO, 0) * 4);
        }
    }

    pub(crate) fn next_deadline(&self, members: &Members) -> Option<Instant> {
        let has_work = self.has_candidates(members) || self.leaving.is_some();
        (self.is_waiting() && has_work).then_some(self.next_attempt)
    }

    /// In a rolling restart, a seed may be back already without this node having found it yet.
    pub(crate) fn look_for_successor(&mut self, cx: &mut Context) {
        let is_due = self.next_deadline(&cx.members).is_some_and(|due| due <= cx.now);
        if is_due && !self.has_candidates(&cx.members) {
            self.next_attempt = cx.now + SEARCH_PERIOD;
            cx.notify(Notice::NeedsSuccessor);
        }
    }

    /// Sends a handover if one is due. The first goes to `neighbor`, which probably has the changes
    /// already.
    pub(crate) fn flush(
        &mut self,
        cx: &mut Context,
        neighbor: impl Fn(&Context) -> Option<PeerAddr>,
    ) {
        if !self.is_waiting() {
            return self.start_over();
        }
        self.declined.retain(|&(peer, old)| cx.members.of_generation(peer, old).is_some());
        if cx.now < self.next_attempt {
            return;
        }
        let candidates: Vec<PeerAddr> = self.candidates(&cx.members).collect();
        let neighbor = neighbor(cx).filter(|peer| self.attempts == 0 && candidates.contains(peer));
        let Some(peer) = neighbor.or_else(|| cx.rng.choice(candidates)) else { return };
        let since = if self.has_unconfirmed_write() { self.replicated } else { 0 };
        let handover = Handover { since, changes: cx.table.changes(), table_sum: cx.table.sum() };
        cx.send(&cx.path_to(peer), &Message::Handover(handover));
        self.asked = Some(peer);
        self.attempts = self.attempts.saturating_add(1);
        self.next_attempt = cx.now + cx.path_state(peer).timeout(Duration::ZERO, self.attempts);
    }

    /// Starts handing over the table, which has had this many changes.
    pub(crate) fn begin_leaving(&mut self, changes: u64) {
        self.leaving.get_or_insert_default();
        self.awaited = changes;
        self.start_over();
    }

    /// Whether the table is safe with a peer that stays, or waiting any longer is pointless.
    pub(crate) fn is_ready_to_leave(&self, cx: &Context, waited: Duration) -> bool {
        if !self.is_waiting() {
            return true;
        }
        // Peers that fail in the middle of a handover may be back in a moment.
        let is_interrupted = cx.members.alive().is_empty()
            && !cx.members.in_state(MemberState::Failed).is_empty()
            && cx.leave_progress.as_ref().is_some_and(|it| it.continues(cx.now, Duration::ZERO));
        if is_interrupted || self.has_candidates(&cx.members) {
            return false;
        }
        let successor_wait = (cx.config.interval * 2).max(Duration::from_secs(1));
        cx.members.is_empty() || waited >= successor_wait
    }

    /// Returns an error if there are peers, but shared keys could be lost with this node.
    pub(crate) fn check_handover(&self, cx: &Context) -> Result<(), Error> {
        if let Some((change, key)) = &self.written
            && !self.is_replicated(&cx.members, *change)
        {
            return Err(not_replicated(&cx.members, key));
        }
        let is_running = |holder: Path| {
            let peer = PeerAddr::from(holder.to);
            cx.members.is_alive(peer) && cx.path_to(peer).receiver == holder.receiver
        };
        let is_unfinished =
            cx.has_joined() && self.is_waiting() && self.has_candidates(&cx.members);
        let has_other_copy = self.holder.is_some_and(is_running) && self.held >= self.orphaned;
        if is_unfinished
            && !has_other_copy
            && let Some(key) = cx.table.rows().keys().find(|key| !is_route(key))
        {
            return Err(not_replicated(&cx.members, key));
        }
        Ok(())
    }

    /// The peer that got the last handover.
    pub(crate) fn asked(&self) -> Option<PeerAddr> {
        self.asked
    }

    /// Whether a receipt is still needed.
    pub(crate) fn is_waiting(&self) -> bool {
        let confirmed = self.leaving.as_ref().map_or(self.replicated, |it| it.handed_over);
        confirmed < self.awaited
    }

    fn has_unconfirmed_write(&self) -> bool {
        self.written.as_ref().is_some_and(|(change, _)| *change > self.replicated)
    }

    fn has_candidates(&self, members: &Members) -> bool {
        self.candidates(members).next().is_some()
    }

    fn confirm(&mut self, cx: &mut Context, sender: &Sender, since: u64, changes: u64) {
        if since == 0 {
            self.holder = Some(cx.path_to(sender.peer));
            self.held = changes;
        }
        if changes > self.replicated {
            self.replicated = changes;
            cx.out.has_progress = true;
        }
    }

    /// Stops asking a peer that is leaving, and turns to the next one without a backoff.
    fn pass_over(&mut self, members: &Members, sender: &Sender) {
        let is_current = members.of_generation(sender.peer, sender.generation).is_some();
        if !is_current || self.has_declined(sender.peer) {
            return;
        }
        self.declined.push((sender.peer, sender.generation));
        if self.asked == Some(sender.peer) {
            self.attempts = 0;
            self.next_attempt = Instant::ZERO;
        }
    }

    fn has_declined(&self, peer: PeerAddr) -> bool {
        self.declined.iter().any(|(other, _)| *other == peer)
    }

    fn start_over(&mut self) {
        self.declined.clear();
        self.asked = None;
        self.attempts = 0;
        self.next_attempt = Instant::ZERO;
    }

    /// The peers that could send the receipt.
    fn candidates(&self, members: &Members) -> impl Iterator<Item = PeerAddr> {
        let leaving = self.leaving.as_ref().map_or(&[][..], |leaving| &leaving.others);
        let alive = members.alive().iter().copied();
        alive.filter(|peer| !leaving.contains(peer) && !self.has_declined(*peer))
    }
}

/// The error for a key that no peer has confirmed.
pub(crate) fn not_replicated(members: &Members, key: &str) -> Error {
    let failed = members.in_state(MemberState::Failed).last();
    let failed = failed.filter(|_| members.alive().is_empty());
    Error::NotReplicated {
        key: key.to_owned(),
        failed_peer: failed.map(|peer| members.name(*peer).to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::context::leave_progress::LeaveProgress;
    use crate::protocol::membership;
    use crate::protocol::state::{SharedRecord, Stamp};

    fn sender(cx: &Context, peer: PeerAddr) -> Sender {
        let path = cx.path_to(peer);
        Sender { peer, generation: 1, from: path.to, path, size: 50, is_stranger: false }
    }

    #[test]
    fn replayed_receipt_of_a_departed_peer_does_not_end_a_handover() {
        let cx = &mut Context::with_peers(2);
        let record = SharedRecord::new("key", &Stamp::default().encode(Some(&[1])), None);
        cx.table.insert(&"key".into(), record);
        let peers = [0, 1].map(|index| cx.members.alive()[index]);
        membership::report(cx, peers[0], MemberState::Left, None);
        let mut receipts = Receipts::default();
        receipts.begin_leaving(1);
        let is_waiting = peers.map(|peer| {
            let sender = sender(cx, peer);
            receipts.handle_receipt(
                cx,
                &sender,
                Receipt { since: 0, changes: 1, is_leaving: false },
            );
            receipts.is_waiting()
        });
        assert_eq!(is_waiting, [true, false]);
    }

    #[test]
    fn writer_asks_each_leaving_peer_once_without_waiting_in_between() {
        let cx = &mut Context::with_peers(50);
        let mut receipts = Receipts::default();
        receipts.request(1);
        for _ in 0..50 {
            assert!(receipts.next_deadline(&cx.members).is_some_and(|due| due <= cx.now));
            receipts.flush(cx, |cx| Some(cx.members.alive()[0]));
            let sender = sender(cx, receipts.asked().unwrap());
            let receipt = Receipt { since: 0, changes: 0, is_leaving: true };
            receipts.handle_receipt(cx, &sender, receipt);
        }
        assert_eq!(receipts.next_deadline(&cx.members), None);

        let peer = cx.members.alive()[7];
        let mut record = cx.members.get(peer).unwrap().record(peer);
        record.progress.generation += 1;
        cx.members.change(peer, |member| member.restart(Instant::ZERO, &record, |_| ()));
        receipts.flush(cx, |_| None);
        assert_eq!(receipts.asked(), Some(peer));
    }

    #[test]
    fn handover_that_was_making_progress_outlasts_a_short_outage() {
        let cx = &mut Context::with_peers(1);
        let began = cx.now;
        let mut receipts = Receipts::default();
        receipts.begin_leaving(1);
        let mut leave_progress = LeaveProgress::new(began, &cx.table, cx.members.own().map());
        leave_progress.step(began + Duration::from_secs(10));
        cx.leave_progress = Some(leave_progress);
        membership::report(cx, cx.members.alive()[0], MemberState::Failed, None);
        let gives_up = [15, 21].map(Duration::from_secs).map(|waited| {
            cx.now = began + waited;
            receipts.is_ready_to_leave(cx, waited)
        });
        assert_eq!(gives_up, [false, true]);
    }
}
