//! Fetching entries and large values of maps: requests, answers, and their effects.

use std::net::SocketAddr;
use std::time::Duration;

use log::Level;

use crate::config::Limits;
use crate::instant::Instant;
use crate::node::membership::event_of;
use crate::node::paths::{Path, Sender};
use crate::node::{Core, Output};
use crate::peer::{Peer, PeerState};
use crate::protocol::state::{
    Applied, Contact, Content, Delta, DeltaEntry, Progress, Record, Replica,
};
use crate::protocol::wire::{
    AnswerLimit, DIGEST_BYTES, DeltaMessage, Deltas, Digest, DigestMessage, End, Entries, Fetch,
    Fragment, Message, OwnerDelta, Piece, SAFE_DATAGRAM, WireContent, WireEntry, put_digest,
    put_range,
};
use crate::reconcile::{
    Early, Packed, Partial, Passes, Target, Transfer, deepest_first, pack_owner, waiting_entries,
};
use crate::stats::Refusal;
use crate::value::Value;

/// The size of a delta, digest, fetch or piece message without its sequence, at most.
const MESSAGE_BYTES: usize = 5 + 3 + 3 + 20 + 9 + 9 + 3;
/// The time for which a node or an owner counts as new.
const NEW_FOR: Duration = Duration::from_secs(3);
/// On a path with a small MTU, one in this many requests tries large datagrams again.
const LARGE_AGAIN: u8 = 64;
/// The number of owners whose large values are considered at once. It is above the number of
/// transfers.
const OWNERS_TRIED: usize = 16;
/// The size of a range of bytes in a request, at most.
const RANGE_BYTES: usize = 10;

/// The owners of entries that are missing here.
#[derive(Debug, Default)]
pub(super) struct Missing(Vec<Peer>);

impl Missing {
    pub(super) fn add(&mut self, owner: Peer) {
        if !self.0.contains(&owner) {
            self.0.push(owner);
        }
    }
}

impl Core {
    /// Answers a request for entries.
    pub(super) fn handle_digests(
        &mut self,
        now: Instant,
        sender: &Sender,
        message: &DigestMessage<'_>,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let digests: Result<Vec<Digest>, _> = message.digests(sender.generation).collect();
        let digests = digests.map_err(|_| Refusal::Malformed)?;
        let mut waiting: Vec<(usize, Digest)> =
            digests.into_iter().map(|digest| (self.count_waiting(&digest), digest)).collect();
        deepest_first(&mut waiting, &mut self.rng);
        let (datagrams, room) = self.answer_room(message.limit);
        let base = self.generation();
        let (mut deltas, mut entries) = (Vec::new(), Vec::new());
        let mut fragment = Fragment { id: message.id, sequence: 0, end: End::No };
        let mut end = End::Complete;
        'digests: for (_, digest) in &mut waiting {
            while pack_owner(
                &self.members,
                now,
                digest,
                (room, room),
                (&mut deltas, &mut entries),
                base,
            ) == Packed::Cut
            {
                if deltas.is_empty() || fragment.sequence + 1 >= datagrams {
                    end = End::LimitReached;
                    break 'digests;
                }
                self.send(
                    &sender.path,
                    &Message::Delta(DeltaMessage { fragment, deltas: &deltas }),
                    out,
                );
                fragment.sequence += 1;
                deltas.clear();
            }
        }
        fragment.end = end;
        if datagrams > 0 {
            self.send(
                &sender.path,
                &Message::Delta(DeltaMessage { fragment, deltas: &deltas }),
                out,
            );
        }
        Ok(())
    }

    /// Answers a request for a large value. The answer is empty if this node does not have it.
    pub(super) fn handle_fetch(
        &mut self,
        sender: &Sender,
        fetch: &Fetch<'_>,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        if fetch.ranges().any(|range| range.is_err()) {
            return Err(Refusal::Malformed);
        }
        let value =
            self.members.map_to_serve(fetch.owner).and_then(|(progress, map, _)| {
                match &map.at(fetch.version)?.content {
                    Content::Value(value) if progress.generation == fetch.generation => {
                        Some(value.clone())
                    }
                    _ => None,
                }
            });
        let (datagrams, room) = self.answer_room(fetch.limit);
        let bytes = value.as_ref().map_or(&[][..], Value::as_bytes);
        let ranges =
            fetch.ranges().flatten().filter_map(|range| Some((range.start, bytes.get(range)?)));
        let pieces = ranges.flat_map(|(start, bytes)| {
            bytes
                .chunks(room.max(1))
                .enumerate()
                .map(move |(n, piece)| (start + n * room.max(1), piece))
        });
        let mut pieces = pieces.peekable();
        let (mut offset, mut bytes) = pieces.next().unwrap_or_default();
        for sequence in 0..datagrams {
            let end = match pieces.peek() {
                None => End::Complete,
                Some(_) if sequence + 1 == datagrams => End::LimitReached,
                Some(_) => End::No,
            };
            let fragment = Fragment { id: fetch.id, sequence, end };
            self.send(&sender.path, &Message::Piece(Piece { fragment, offset, bytes }), out);
            let Some(next) = pieces.next() else { break };
            (offset, bytes) = next;
        }
        Ok(())
    }

    /// The number of datagrams that may answer a request, and the space for the content of each.
    fn answer_room(&self, limit: AnswerLimit) -> (u16, usize) {
        let datagrams = limit.datagrams.min(self.config.limits.transfer_datagrams as u16);
        let size = usize::from(limit.size).min(self.config.max_datagram);
        (datagrams, size.saturating_sub(self.header_bytes() + MESSAGE_BYTES))
    }

    fn count_waiting(&self, digest: &Digest) -> usize {
        self.members.map_to_serve(digest.owner).map_or(0, |(progress, map, _)| {
            progress.answer_from(&digest.progress).map_or(0, |from| waiting_entries(map, from))
        })
    }

    /// Applies entries that this node requested.
    pub(super) fn handle_delta(
        &mut self,
        now: Instant,
        sender: &Sender,
        message: &DeltaMessage<'_>,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let deltas = message.deltas(sender.generation);
        if !deltas.are_well_formed() {
            return Err(Refusal::Malformed);
        }
        let id = message.fragment.id;
        self.transfers.arrived(now, &message.fragment, sender.size).ok_or(Refusal::Unsolicited)?;
        self.apply_deltas(now, sender, deltas, Some(id), &mut Missing::default(), out);
        if let Some(transfer) = self.transfers.answered(now, id) {
            self.go_on(now, transfer, out);
        }
        self.fetch_values(now, sender.path, out);
        Ok(())
    }

    /// Adds a part of a value that this node requested.
    pub(super) fn handle_piece(
        &mut self,
        now: Instant,
        sender: &Sender,
        piece: &Piece<'_>,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let transfer = self
            .transfers
            .arrived(now, &piece.fragment, sender.size)
            .ok_or(Refusal::Unsolicited)?;
        if let Target::Value { value, .. } = &mut transfer.target
            && value.put(piece.offset, piece.bytes)
        {
            transfer.moved();
        }
        if let Some(transfer) = self.transfers.answered(now, piece.fragment.id) {
            self.go_on(now, transfer, out);
            self.fetch_values(now, sender.path, out);
        }
        Ok(())
    }

    /// Requests what a transfer still lacks. Stores its value if that is complete.
    fn go_on(&mut self, now: Instant, transfer: Transfer, out: &mut Output) {
        self.note_path(&transfer, out);
        if !transfer.is_done() {
            self.request_again(now, transfer, out);
            return;
        }
        let Target::Value { owner, generation, version, value } = transfer.target else { return };
        self.free_memory(now, out);
        let Some(member) =
            self.members.get(owner).filter(|member| member.generation() == generation)
        else {
            return;
        };
        let (limits, value) = (self.limits_for(member.map().bytes()), value.into_bytes());
        let (first_event, mut refused, events) = (out.events.len(), Vec::new(), &mut out.events);
        self.members.change(owner, |member| {
            let changed = |change| events.push(event_of(owner, generation, change));
            let refuse = |reason| refused.push(reason);
            member.change_copy(|copy| {
                copy.take_value(now, version, Value::from_bytes(value), &limits, changed, refuse)
            })
        });
        for reason in refused {
            self.refuse(now, reason, transfer.server, out);
        }
        if out.events.len() > first_event && !self.is_known_elsewhere(now, generation) {
            self.rumors.add(now, owner, version - 1);
        }
    }

    /// Counts how often only small datagrams passed the path to a server.
    fn note_path(&mut self, transfer: &Transfer, out: &mut Output) {
        let (server, size) = (transfer.server, self.config.max_datagram);
        let Some(contact) = self.members.contact_mut(Peer::from(server)) else { return };
        contact.lost_large = match transfer.passes {
            Passes::Unknown | Passes::NoLarge => return,
            Passes::Large => 0,
            Passes::OnlySmall => contact.lost_large.saturating_add(1),
        };
        if contact.lost_large == Contact::SMALL_PATH {
            let text = format!(
                "datagrams of {size} bytes from {server} get lost, and smaller ones arrive: the \
                 path has a small MTU; using {SAFE_DATAGRAM} bytes"
            );
            out.log(Level::Warn, text);
        }
    }

    /// Whether this node has just joined, and the owner with this generation was there before. The
    /// other members then have what this one fetches, so it starts no rumors about that.
    fn is_known_elsewhere(&self, now: Instant, generation: u64) -> bool {
        now - self.started < NEW_FOR
            && generation.saturating_add(NEW_FOR.as_millis() as u64) < self.generation()
    }

    /// Applies well-formed deltas. Owners with more missing entries are added to `missing`, unless
    /// the deltas answer the request `request_id`, which has its own list.
    pub(super) fn apply_deltas(
        &mut self,
        now: Instant,
        sender: &Sender,
        deltas: Deltas<'_>,
        request_id: Option<u32>,
        missing: &mut Missing,
        out: &mut Output,
    ) {
        self.free_memory(now, out);
        for part in deltas.flatten() {
            if part.owner == self.me() {
                // Rumors about this node may return to it.
                if !self.is_own_delta(&part) {
                    self.refuse(now, Refusal::OwnState, sender.from, out);
                    let Delta { generation, owner_version: max_version, gc_version, .. } =
                        part.delta;
                    let progress = Progress { generation, max_version, gc_version };
                    let claim = Record { progress, sum: None, ..self.members.own_record() };
                    self.check_own_record(now, &claim, sender.from, out);
                }
                continue;
            }
            self.apply_owner(now, sender.from, &part, request_id, missing, out);
        }
    }

    /// Whether a delta about this node contains only changes that it has made.
    fn is_own_delta(&self, part: &OwnerDelta<'_>) -> bool {
        let (own, map) = (self.members.own().progress(), self.members.own().map());
        let is_own = |entry: WireEntry<'_>| {
            map.get(entry.key).is_some_and(|own| own.version >= entry.version)
        };
        part.delta.generation < own.generation
            || part.delta.generation == own.generation
                && part.delta.owner_version <= own.max_version
                && part
                    .entries
                    .clone()
                    .flatten()
                    .all(|entry| is_own(entry) || entry.version <= own.gc_version)
    }

    fn apply_owner(
        &mut self,
        now: Instant,
        from: SocketAddr,
        part: &OwnerDelta<'_>,
        request_id: Option<u32>,
        missing: &mut Missing,
        out: &mut Output,
    ) {
        let (owner, delta) = (part.owner, &part.delta);
        let Some(member) =
            self.members.get(owner).filter(|member| member.state() != PeerState::Forgotten)
        else {
            return;
        };
        // A new run begins with a record.
        if member.generation() != delta.generation {
            return;
        }
        let (held, since) = (member.progress(), member.since());
        let limits = self.limits_for(member.map().bytes());
        let (first_event, mut refused) = (out.events.len(), Vec::new());
        let events = &mut out.events;
        let mut transfer = request_id.and_then(|id| self.transfers.get_mut(id));
        let applied = self.members.change(owner, |member| {
            member.change_copy(|copy| {
                let mut apply = |copy: &mut Replica,
                                 delta: &Delta,
                                 entries: Entries<'_>,
                                 waited: Duration| {
                    let changed = |change| events.push(event_of(owner, delta.generation, change));
                    let entries = entries.flatten().map(|entry| {
                        let entry = entry_of(&entry);
                        DeltaEntry { ttl: entry.ttl.map(|ttl| ttl.saturating_sub(waited)), ..entry }
                    });
                    copy.apply(now, delta, entries, &limits, changed, |reason| refused.push(reason))
                };
                let applied = apply(copy, delta, part.entries.clone(), Duration::ZERO);
                if let Some(transfer) = &mut transfer {
                    match applied {
                        Applied::Gap => {
                            let entries = part.entries.as_bytes().to_vec();
                            transfer.keep(Early { owner, delta: *delta, entries, arrived: now });
                        }
                        Applied::Forward => transfer.moved(),
                        Applied::Nothing => {}
                    }
                    // Deltas that arrived early may follow now.
                    while let Some(early) = transfer.next_early(owner, &copy.progress()) {
                        let Early { delta, entries, arrived, .. } = early;
                        apply(copy, &delta, Entries::new(&entries, delta.from), now - arrived);
                    }
                }
                (applied, copy.progress())
            })
        });
        for reason in refused {
            self.refuse(now, reason, from, out);
        }
        let Some((applied, progress)) = applied else { return };
        let is_complete = progress.max_version >= delta.owner_version;
        match request_id {
            Some(id) if is_complete && applied != Applied::Gap => {
                self.transfers.complete(id, owner)
            }
            None if applied == Applied::Gap || applied == Applied::Forward && !is_complete => {
                missing.add(owner)
            }
            _ => {}
        }
        self.stats.gaps += u64::from(applied == Applied::Gap);
        let has_just_joined = now - since < NEW_FOR;
        if out.events.len() > first_event
            && (held.max_version > 0 || is_complete && has_just_joined)
            && !(request_id.is_some() && self.is_known_elsewhere(now, delta.generation))
        {
            self.rumors.add(now, owner, held.max_version.max(1));
        }
    }

    /// The limits of a map of this size. `total_bytes` is the part of the memory for all maps that
    /// it may use.
    fn limits_for(&self, bytes: usize) -> Limits {
        let limits = self.config.limits;
        let left = limits.total_bytes.saturating_sub(self.members.copied_bytes());
        Limits { total_bytes: bytes.saturating_add(left), ..limits }
    }

    /// Requests the missing entries of these owners, and large values that are missing, unless they
    /// are on their way.
    pub(super) fn request(&mut self, now: Instant, path: Path, missing: Missing, out: &mut Output) {
        let Missing(mut owners) = missing;
        owners.retain(|owner| !self.transfers.has_entries_of(*owner));
        if !owners.is_empty() {
            let target = Target::Entries { owners, early: Vec::new() };
            self.send_request(now, path, Transfer::new(target, path.to), out);
        }
        self.fetch_values(now, path, out);
    }

    /// Requests large values that have not arrived, as many as may be under way. It starts with a
    /// random owner, so that none of them waits for all values of another one.
    pub(super) fn fetch_values(&mut self, now: Instant, path: Path, out: &mut Output) {
        let members = &self.members;
        self.transfers.retain_values(|owner, generation, version| {
            members.get(owner).is_some_and(|member| {
                member.generation() == generation && member.map().awaits(version)
            })
        });
        let start = self.rng.choice(self.members.alive()).copied().unwrap_or(self.me());
        // All values of some owners may be on their way already.
        let owners: Vec<Peer> = self.members.awaiting(start).take(OWNERS_TRIED).collect();
        for owner in owners {
            while self.transfers.may_fetch_value() && self.transfers.may_fetch_value_of(owner) {
                let Some(target) = self.missing_value(owner) else { break };
                self.send_request(now, path, Transfer::new(target, path.to), out);
            }
        }
    }

    /// The first large value of an owner that has not arrived and is not on its way.
    fn missing_value(&self, owner: Peer) -> Option<Target> {
        let member = self.members.get(owner)?;
        let generation = member.generation();
        let (_, entry) = member.map().awaited().find(|(_, entry)| {
            !member.map().has_given_up(entry.version)
                && !self.transfers.has_value(owner, generation, entry.version)
        })?;
        let value = Partial::new(entry.content.size());
        Some(Target::Value { owner, generation, version: entry.version, value })
    }

    /// Sends a request for what a transfer lacks.
    fn send_request(&mut self, now: Instant, path: Path, mut transfer: Transfer, out: &mut Output) {
        // If too much is in flight, the transfer ends. It begins again after the next heartbeat
        // with another fingerprint.
        let Some(window) = self.transfers.window_of(&transfer) else { return };
        let contact = self.members.get(Peer::from(path.to)).map(|member| &member.contact);
        let is_small = transfer.passes == Passes::NoLarge
            || contact.is_some_and(|contact| contact.has_small_path())
                && self.rng.u8(..LARGE_AGAIN) > 0;
        let size = if is_small { SAFE_DATAGRAM } else { self.config.max_datagram };
        if transfer.server != path.to {
            transfer.passes = Passes::Unknown;
        }
        (transfer.window, transfer.size, transfer.server) = (window, size as u16, path.to);
        let limit = AnswerLimit { datagrams: window, size: size as u16 };
        let (id, space, base) = (
            self.next_request(),
            self.message_room().saturating_sub(MESSAGE_BYTES),
            self.generation(),
        );
        let mut bytes = Vec::new();
        match &mut transfer.target {
            Target::Entries { owners, early } => {
                let mut requested = 0;
                for owner in owners.iter() {
                    if bytes.len() + DIGEST_BYTES > space {
                        break;
                    }
                    requested += 1;
                    for digest in self.digests(*owner, early) {
                        // If there are too many gaps, the last digest asks for everything after it.
                        let is_last = bytes.len() + 2 * DIGEST_BYTES > space;
                        let until = if is_last { 0 } else { digest.until };
                        put_digest(&mut bytes, &Digest { until, ..digest }, base);
                        if is_last {
                            break;
                        }
                    }
                }
                owners.truncate(requested);
                self.send(
                    &path,
                    &Message::Digest(DigestMessage { id, limit, digests: &bytes }),
                    out,
                );
            }
            Target::Value { owner, generation, version, value } => {
                for range in value.missing().iter().take(space / RANGE_BYTES) {
                    put_range(&mut bytes, range);
                }
                let (owner, generation, version) = (*owner, *generation, *version);
                let fetch = Fetch { id, limit, owner, generation, version, ranges: &bytes };
                self.send(&path, &Message::Fetch(fetch), out);
            }
        }
        self.transfers.requested(now, id, transfer);
    }

    /// Ends a transfer after many requests without an answer. Missing entries are requested again
    /// after the next comparison.
    pub(super) fn give_up(&mut self, now: Instant, transfer: &Transfer, out: &mut Output) {
        if let Target::Value { owner, version, .. } = transfer.target {
            self.members.change(owner, |member| member.change_copy(|copy| copy.give_up(version)));
            let path = self.path_to(now, transfer.server);
            self.fetch_values(now, path, out);
        }
    }

    /// Requests again what has not arrived. After requests without an answer, other members are
    /// asked: the owner, which has everything, and random ones, so that not all ask the owner.
    pub(super) fn request_again(&mut self, now: Instant, transfer: Transfer, out: &mut Output) {
        let owner = match &transfer.target {
            Target::Entries { owners, .. } => owners.first(),
            Target::Value { owner, .. } => Some(owner),
        };
        // A member that leaves stays until others have its map.
        let may_answer = |owner: &&Peer| {
            let state = self.members.get(**owner).map(|member| member.state());
            matches!(state, Some(PeerState::Alive | PeerState::Left))
        };
        let owner = owner.filter(may_answer);
        let other = match transfer.attempts {
            0 | 1 => None,
            attempts if attempts % 2 == 0 && owner.is_some() => owner,
            _ => self.rng.choice(self.members.alive()),
        };
        let server = other.map_or(transfer.server, |peer| peer.addr());
        let path = self.path_to(now, server);
        self.send_request(now, path, transfer, out);
    }

    /// Repeats a request that was refused until this node returns a token. Returns whether there is
    /// such a request.
    pub(super) fn retry_request(
        &mut self,
        now: Instant,
        path: Path,
        id: u32,
        out: &mut Output,
    ) -> bool {
        let Some(transfer) = self.transfers.refused(now, id) else { return false };
        self.send_request(now, path, transfer, out);
        true
    }

    /// The requests for the missing entries of a map: all after its progress, except those that
    /// arrived early.
    fn digests(&self, owner: Peer, early: &[Early]) -> Vec<Digest> {
        let mut progress =
            self.members.get(owner).map_or(Progress::default(), |member| member.progress());
        let is_of_run =
            |early: &&Early| early.owner == owner && early.delta.generation == progress.generation;
        let mut heads: Vec<Delta> =
            early.iter().filter(is_of_run).map(|early| early.delta).collect();
        heads.sort_unstable_by_key(|delta| delta.from);
        let (mut digests, mut has_last) = (Vec::new(), false);
        for delta in heads {
            if delta.from > progress.start_for(&delta) {
                digests.push(Digest { owner, progress, until: delta.from });
            }
            progress = delta.progress();
            has_last = delta.to >= delta.owner_version;
        }
        if !has_last {
            digests.push(Digest { owner, progress, until: 0 });
        }
        digests
    }
}

fn entry_of(entry: &WireEntry<'_>) -> DeltaEntry {
    let content = match entry.content {
        WireContent::Value(bytes) => Content::Value(Value::from_bytes(bytes)),
        WireContent::Awaited(size) => Content::Awaited(size),
        WireContent::Deleted => Content::Deleted,
        WireContent::Expired => Content::Expired,
    };
    DeltaEntry { key: entry.key.into(), version: entry.version, content, ttl: entry.ttl }
}

#[cfg(all(test, not(shuttle)))]
mod tests;
