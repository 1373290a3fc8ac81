//! Rumors: sending changes to other members, and applying those that arrive.

use std::time::Duration;

use crate::instant::Instant;
use crate::node::fetch::Missing;
use crate::node::membership::Learnt;
use crate::node::paths::{Path, Sender};
use crate::node::{Core, Output};
use crate::peer::{Peer, PeerState};
use crate::protocol::state::{Member, Progress, Record};
use crate::protocol::wire::{Ack, Digest, Message, RECORD_BYTES, Rates, Rumor, put_record};
use crate::reconcile::{Packed, pack_owner};
use crate::stats::Refusal;
use fastrand::Rng;

/// The size of a rumor message without its sequences, at most.
const MESSAGE_BYTES: usize = 5 + 2 * 9 + 2 * 3;
/// The most records in a wave, because its confirmation has a bit for each. It is also the first
/// capacity of the lists for one message; see "Memory" in docs/DECISIONS.md.
pub(super) const MAX_RECORDS: usize = 64;
/// `rumor_bytes` are for this time, or for an interval if that is shorter.
const BUDGET_PERIOD: Duration = Duration::from_secs(1);
/// The longest time between two announcements of a node that leaves.
const MAX_ANNOUNCEMENT_PAUSE: Duration = Duration::from_millis(100);
/// The most doubtful reports of one message that are passed on.
const MAX_PASSED_ON: usize = 16;

/// What the records of one message lead to.
#[derive(Debug, Default)]
pub(super) struct FollowUp {
    pub(super) missing: Missing,
    /// The members to which a doubtful report was passed on.
    passed_on: Vec<Peer>,
}

impl FollowUp {
    /// Allows one report for each of a few members, so that one datagram cannot cause many.
    fn may_pass_on(&mut self, peer: Peer) -> bool {
        let is_allowed = self.passed_on.len() < MAX_PASSED_ON && !self.passed_on.contains(&peer);
        self.passed_on.extend(is_allowed.then_some(peer));
        is_allowed
    }
}

impl Core {
    /// Sends the next wave of rumors if it is due.
    pub(super) fn send_rumors(&mut self, now: Instant, out: &mut Output) {
        if self.rumors.next_wave().is_none_or(|due| now < due) {
            return;
        }
        let mut receivers = sample(self.members.alive(), self.config.fanout, &mut self.rng);
        if receivers.is_empty() {
            // A member that joins later compares all records.
            self.rumors.clear();
            return;
        }
        if self.rumors.waves() % 2 == 1 {
            // Random receivers miss a few members. So every second wave goes to the next members on
            // the ring: if all members do this, the rumor reaches the whole ring.
            receivers = self.watchers.of_this_node();
        }
        let room = self.message_room().saturating_sub(MESSAGE_BYTES);
        let (mut records, mut deltas) = (Vec::with_capacity(room), Vec::with_capacity(room));
        let (mut owners, mut accused) = (Vec::with_capacity(MAX_RECORDS), Vec::new());
        let (alive, mut is_overflowing) = (self.members.alive().len(), false);
        for rumor in self.rumors.least_sent() {
            if owners.len() == MAX_RECORDS || records.len() + deltas.len() + RECORD_BYTES > room {
                break;
            }
            let Some(record) = self.members.record(rumor.owner) else {
                self.rumors.retain(|other| other.owner != rumor.owner);
                continue;
            };
            put_record(&mut records, &record, self.generation());
            owners.push((rumor.owner, record.progress.max_version));
            if record.status.state() != PeerState::Alive
                && self.rng.f64() * (alive as f64) < self.config.fanout as f64
            {
                // A few members, not all, also send it to the member itself, which refutes a false
                // report.
                accused.push(rumor.owner);
            }
            is_overflowing |=
                !self.put_changes(now, &record, rumor.from, room - records.len(), &mut deltas);
        }
        if self.rumors.next_wave().is_none() {
            // All rumors were about members that are removed.
            return;
        }
        accused.retain(|peer| *peer != self.me());
        receivers.extend(accused);
        let size = receivers.len() * (records.len() + deltas.len() + MESSAGE_BYTES);
        if now - self.budget_since >= self.config.interval.min(BUDGET_PERIOD) {
            (self.budget_since, self.rumor_budget) = (now, self.config.rumor_bytes);
        }
        // The first wave in a period is sent even if it exceeds `rumor_bytes`.
        if size > self.rumor_budget && self.rumor_budget < self.config.rumor_bytes {
            self.rumors.postpone(now);
            return;
        }
        self.flow.message(is_overflowing);
        let (ids, size) = self.send_rumor(now, &receivers, &records, &deltas, out);
        self.rumor_budget = self.rumor_budget.saturating_sub(size);
        self.rumors.sent(now, &ids, owners);
    }

    /// Sends a rumor to each receiver. Returns their ids, and the size of all datagrams.
    fn send_rumor(
        &mut self,
        now: Instant,
        receivers: &[Peer],
        records: &[u8],
        deltas: &[u8],
        out: &mut Output,
    ) -> (Vec<u32>, usize) {
        let (rates, mut ids, mut size) = (self.rates(now), Vec::new(), 0);
        for receiver in receivers {
            self.last_rumor = self.last_rumor.wrapping_add(1).max(1);
            ids.push(self.last_rumor);
            let rumor = Rumor { id: self.last_rumor, rates, records, deltas };
            let path = self.path_to(now, receiver.addr());
            size += self.send(&path, &Message::Rumor(rumor), out);
        }
        (ids, size)
    }

    /// Reports to some members that this node leaves, together with its changes that may not have
    /// been sent yet.
    pub(super) fn announce_leave(&mut self, now: Instant, listeners: usize, out: &mut Output) {
        let record = self.members.own_record();
        let (mut records, mut deltas) = (Vec::new(), Vec::new());
        put_record(&mut records, &record, self.generation());
        if let Some(from) = self.rumors.base_version(record.peer) {
            let room = self.message_room().saturating_sub(MESSAGE_BYTES + records.len());
            self.put_changes(now, &record, from, room, &mut deltas);
        }
        let mut peers = self.members.alive().to_vec();
        if peers.is_empty() {
            // An isolated node regards live peers as failed.
            let is_alive =
                |(_, member): &(Peer, &Member)| member.status().state() == PeerState::Alive;
            peers.extend(self.members.iter().filter(is_alive).map(|(peer, _)| peer));
        }
        let receivers = sample(&peers, listeners, &mut self.rng);
        let (ids, _) = self.send_rumor(now, &receivers, &records, &deltas, out);
        self.leaving.iter_mut().for_each(|leaving| leaving.ids.extend(&ids));
        self.next_heartbeat = now + (self.config.interval / 10).min(MAX_ANNOUNCEMENT_PAUSE);
    }

    /// If this node and the sender of a rumor are both leaving, informs all live members, once.
    /// When most of a cluster leaves, a sample may contain no member that stays.
    fn announce_leave_to_all(&mut self, now: Instant, sender: Peer, out: &mut Output) {
        if let Some(leaving) = &mut self.leaving
            && !leaving.has_informed_all
            && self.members.get(sender).is_some_and(|member| member.state() == PeerState::Left)
        {
            leaving.has_informed_all = true;
            self.announce_leave(now, usize::MAX, out);
        }
    }

    /// Appends the changes of a member after version `from`. Returns `false` if not all of them
    /// fit: receivers then request the rest.
    fn put_changes(
        &self,
        now: Instant,
        record: &Record,
        from: u64,
        room: usize,
        deltas: &mut Vec<u8>,
    ) -> bool {
        // Version 1 is the start of a run, and has no entry.
        if record.progress.max_version <= from.max(1)
            || record.status.state() == PeerState::Forgotten
        {
            return true;
        }
        let progress = Progress { max_version: from, ..record.progress };
        let mut digest = Digest { owner: record.peer, progress, until: 0 };
        let full_room = self.message_room().saturating_sub(MESSAGE_BYTES + RECORD_BYTES);
        let buffers = (deltas, &mut Vec::new());
        pack_owner(&self.members, now, &mut digest, (room, full_room), buffers, self.generation())
            == Packed::All
    }

    fn rates(&self, now: Instant) -> Rates {
        Rates { wanted: self.write_rate.get(now) as u64, permitted: self.flow.permitted() as u64 }
    }

    /// Sends records that the receiver lacks, as many as fit into a datagram. They need no
    /// confirmation. Returns their number.
    pub(super) fn correct<'a>(
        &mut self,
        path: &Path,
        records: impl IntoIterator<Item = &'a Record>,
        out: &mut Output,
    ) -> usize {
        let mut records = records.into_iter().peekable();
        if records.peek().is_none() {
            return 0;
        }
        let room = self.message_room().saturating_sub(MESSAGE_BYTES);
        let (mut bytes, mut count) = (Vec::with_capacity(room + RECORD_BYTES), 0);
        for record in records {
            let before = bytes.len();
            put_record(&mut bytes, record, self.generation());
            if bytes.len() > room {
                bytes.truncate(before);
                break;
            }
            count += 1;
        }
        if count > 0 {
            self.send(path, &Message::Rumor(Rumor { records: &bytes, ..Rumor::default() }), out);
        }
        count
    }

    pub(super) fn handle_rumor(
        &mut self,
        now: Instant,
        sender: &Sender,
        rumor: &Rumor<'_>,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let base = sender.generation;
        let mut records = Vec::with_capacity(MAX_RECORDS);
        for record in rumor.records(base) {
            records.push(record.map_err(|_| Refusal::Malformed)?);
        }
        if !rumor.deltas(base).are_well_formed() {
            return Err(Refusal::Malformed);
        }
        let (mut new_records, mut new) = (0, Vec::with_capacity(MAX_RECORDS));
        let (mut follow_up, mut outdated) = (FollowUp::default(), Vec::new());
        for (n, record) in records.iter().enumerate() {
            let learnt = self.learn(now, record, sender, out);
            if learnt.is_new_run {
                new.push(record.peer);
            }
            if learnt.is_new {
                new_records |= 1_u64.checked_shl(n as u32).unwrap_or(0);
            }
            self.resolve_conflict(now, sender, record, learnt, &mut follow_up, out);
            // The sender missed a change of status, or has a wrong copy of this node's map.
            let is_outdated = |mine: &Record| {
                mine.is_later_than(record)
                    || mine.peer == self.me()
                        && mine.progress == record.progress
                        && mine.sum != record.sum
            };
            outdated.extend(self.members.record(record.peer).filter(is_outdated));
        }
        self.correct(&sender.path, &outdated, out);
        self.apply_deltas(now, sender, rumor.deltas(base), None, &mut follow_up.missing, out);
        for record in &records {
            let member = self.members.get(record.peer);
            if member.is_some_and(|member| {
                member.state() != PeerState::Forgotten
                    && member.generation() == record.progress.generation
                    && member.progress().is_behind(&record.progress)
            }) {
                follow_up.missing.add(record.peer);
            }
        }
        self.request(now, sender.path, follow_up.missing, out);
        match rumor.id {
            0 => self.introduce(now, &new),
            _ => new.iter().for_each(|peer| self.rumors.add(now, *peer, 0)),
        }
        if rumor.id != 0 && !self.awaits_last_changes(sender.peer, &records) {
            self.confirm(now, &sender.path, rumor, new_records, out);
        }
        self.announce_leave_to_all(now, sender.peer, out);
        Ok(())
    }

    /// Confirms a rumor. `new_records` has a bit for each of its records that was new here.
    fn confirm(
        &mut self,
        now: Instant,
        path: &Path,
        rumor: &Rumor<'_>,
        new_records: u64,
        out: &mut Output,
    ) {
        // Rates are shared only if the rumor is new here, so that a repeated one changes nothing.
        let Rates { wanted, permitted } = rumor.rates;
        let rate_change = match new_records {
            0 => 0,
            _ => self.flow.share(self.write_rate.get(now), wanted as f64, permitted as f64) as i64,
        };
        self.send(&path.bare(), &Message::Ack(Ack { id: rumor.id, new_records, rate_change }), out);
    }

    /// Whether the sender of a rumor with these records is leaving, and this node still lacks a
    /// part of its map. The rumor is then not confirmed yet, so that the sender stays and can send
    /// the rest.
    fn awaits_last_changes(&self, peer: Peer, records: &[Record]) -> bool {
        let Some(member) = self.members.get(peer) else { return false };
        let is_ahead =
            |record: &Record| record.peer == peer && member.progress().is_behind(&record.progress);
        member.state() == PeerState::Left
            && (member.map().is_waiting() || records.iter().any(is_ahead))
    }

    /// Passes a doubtful record on to the member, so that it can refute it. Fetches a map again if
    /// the owner's record shows that the copy is wrong.
    pub(super) fn resolve_conflict(
        &mut self,
        now: Instant,
        sender: &Sender,
        record: &Record,
        learnt: Learnt,
        follow_up: &mut FollowUp,
        out: &mut Output,
    ) {
        let interval = self.config.interval;
        let retry = |member: &mut Member| member.change_copy(|copy| copy.retry_values(now));
        if learnt.is_conflict && self.members.change(record.peer, retry) == Some(true) {
            // Only values are missing, which this node has given up. The sender has them.
            self.fetch_values(now, sender.path, out);
            return;
        }
        if learnt.is_doubtful && follow_up.may_pass_on(record.peer)
            || learnt.is_impossible && self.limits.questions.allows(now, interval, 4)
        {
            let path = self.path_to(now, record.peer.addr());
            self.correct(&path, &[*record], out);
            return;
        }
        if !learnt.is_conflict {
            return;
        }
        let Some(member) = self.members.get(record.peer) else { return };
        let (mut mine, expected) = (member.record(record.peer), member.map().owner_version);
        let is_answer = sender.peer == record.peer && expected <= record.progress.max_version;
        let limit = match is_answer {
            true => &mut self.limits.refetches,
            false => &mut self.limits.questions,
        };
        if !limit.allows(now, interval, 4) {
            return;
        }
        if is_answer {
            self.members.change(record.peer, |member| {
                member.change_copy(|copy| copy.refetch(record.progress.max_version))
            });
            follow_up.missing.add(record.peer);
        } else {
            // Only the owner knows which copy is right, and whether it has ever reached the version
            // that this one waits for. It answers with its own record.
            mine.progress.max_version = mine.progress.max_version.max(expected);
            let path = self.path_to(now, record.peer.addr());
            self.correct(&path, &[mine], out);
        }
    }

    pub(super) fn handle_ack(&mut self, now: Instant, ack: &Ack) -> Result<(), Refusal> {
        if let Some(leaving) = &mut self.leaving
            && let Some(index) = leaving.ids.iter().position(|id| *id == ack.id)
        {
            leaving.ids.swap_remove(index);
            leaving.confirmed += 1;
            return Ok(());
        }
        let round_trip =
            self.rumors.confirmed(now, ack.id, ack.new_records).ok_or(Refusal::Unsolicited)?;
        self.transfers.note_round_trip(round_trip);
        self.flow.shared(ack.rate_change as f64);
        Ok(())
    }
}

/// Draws up to `count` different peers (Floyd's algorithm).
pub(super) fn sample(peers: &[Peer], count: usize, rng: &mut Rng) -> Vec<Peer> {
    if peers.len() <= count {
        return peers.to_vec();
    }
    let mut drawn = Vec::with_capacity(count);
    for last in peers.len() - count..peers.len() {
        let peer = peers[rng.usize(..=last)];
        drawn.push(if drawn.contains(&peer) { peers[last] } else { peer });
    }
    drawn
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_different_and_even() {
        let peer = |port| Peer::from(std::net::SocketAddr::from(([127, 0, 0, 1], port)));
        let peers: Vec<Peer> = (1..21).map(peer).collect();
        let (mut rng, mut counts) = (Rng::with_seed(7), vec![0; peers.len()]);
        for _ in 0..20_000 {
            let mut drawn = sample(&peers, 3, &mut rng);
            drawn.sort_unstable();
            drawn.dedup();
            assert_eq!(drawn.len(), 3);
            drawn.iter().for_each(|peer| counts[usize::from(peer.addr().port()) - 1] += 1);
        }
        assert!(counts.iter().all(|count| (2_700..3_300).contains(count)), "{counts:?}");
    }
}
