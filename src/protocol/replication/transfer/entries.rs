//! Fetches missing map entries, using Scuttlebutt's digests and deltas (van Renesse et al. 2008,
//! section 3).

use std::collections::VecDeque;

use crate::config::{Config, Limits};
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::membership::maps;
use crate::protocol::path::Path;
use crate::protocol::replication::transfer::assembly::Assembly;
use crate::protocol::state::{Applied, Delta, Members, Progress, ValueId, insert_sorted};
use crate::protocol::wire::{
    AnswerLimit, DIGEST_BYTES, Deltas, Digest, DigestMessage, Entries, Message, OwnerDelta, Piece,
    UPDATE_ROOM, put_digest,
};
use crate::stats::Refusal;

/// The reorder buffer holds this many times `limits.transfer_datagrams`, so that a transfer keeps
/// its pace while it repairs a loss.
const BUFFERED_WINDOWS: usize = 2;

/// A delta in the reorder buffer, waiting for the earlier deltas that it builds on.
#[derive(Debug)]
struct Buffered {
    owner: PeerAddr,
    delta: Delta,
    entries: Vec<u8>,
    /// The entries' TTLs are measured from this time.
    arrived: Instant,
}

/// A delta that arrives in pieces, because it contains an update that exceeds one datagram.
#[derive(Debug)]
struct Partial {
    id: ValueId,
    assembly: Assembly,
    /// The entries' TTLs are measured from this time.
    arrived: Instant,
}

/// Which entries a transfer is after.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    /// All but the [transient](crate::protocol::state::is_transient) ones.
    Lasting,
}

impl Scope {
    /// How far a copy has got with these entries.
    pub(super) fn progress(self, members: &Members, owner: PeerAddr) -> Progress {
        match (members.get(owner), self) {
            (Some(member), Scope::All) => member.full_progress(),
            (Some(member), Scope::Lasting) => member.progress(),
            (None, _) => Progress::default(),
        }
    }
}

/// A map that is incomplete.
#[derive(Debug)]
struct Wanted {
    owner: PeerAddr,
    /// The version that was announced. A join source may not have reached it.
    announced: u64,
    /// The owner's version according to the latest delta, or the announced version until one
    /// arrives.
    goal: u64,
    /// The first delta that arrived.
    first: Option<Delta>,
}

/// Fetches entries. Deltas can arrive in any order, and each further request lists only the gaps.
#[derive(Debug)]
pub(super) struct EntriesTransfer {
    wanted: Vec<Wanted>,
    /// Whether a map changes so fast that only a snapshot of it can be fetched.
    is_outpaced: bool,
    /// Whether other members may be missing the entries too.
    is_recent: bool,
    scope: Scope,
    /// Whether a server has omitted transient entries that were asked for.
    was_shortchanged: bool,
    buffer: Vec<Buffered>,
    /// Oldest first. A repeated answer usually contains the same bytes, so it can fill their gaps.
    partials: VecDeque<Partial>,
}

impl EntriesTransfer {
    /// `owners` are paired with the versions that were announced.
    pub(super) fn new(owners: Vec<(PeerAddr, u64)>, scope: Scope, is_recent: bool) -> Self {
        let wanted = |(owner, announced)| Wanted { owner, announced, goal: announced, first: None };
        EntriesTransfer {
            wanted: owners.into_iter().map(wanted).collect(),
            is_outpaced: false,
            is_recent,
            scope,
            was_shortchanged: false,
            buffer: Vec::new(),
            partials: VecDeque::new(),
        }
    }

    /// Asks for any lasting entries. There are rarely many, so the first request leaves the window
    /// to the transfer that this one overtakes.
    pub(super) fn overtaking(owners: Vec<PeerAddr>) -> Self {
        let wanted = |owner| Wanted { owner, announced: u64::MAX, goal: 0, first: None };
        let wanted = owners.into_iter().map(wanted).collect();
        let is_recent = false;
        EntriesTransfer { wanted, ..EntriesTransfer::new(Vec::new(), Scope::Lasting, is_recent) }
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.wanted.iter().map(|wanted| wanted.owner)
    }

    pub(super) fn scope(&self) -> Scope {
        self.scope
    }

    /// Whether the server of the last request lacks some of the entries that it was asked for.
    pub(super) fn was_shortchanged(&self) -> bool {
        self.was_shortchanged
    }

    /// Whether the transfer asks for snapshots, in which case it has to stick with its server.
    pub(super) fn is_outpaced(&self) -> bool {
        self.is_outpaced
    }

    /// Whether the transfer asks for whatever its source has, rather than for an announced version.
    pub(super) fn is_open_ended(&self) -> bool {
        self.wanted.iter().all(|wanted| wanted.announced == u64::MAX)
    }

    /// Keeps only the maps for which `is_wanted` returns true.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(PeerAddr) -> bool) {
        self.wanted.retain(|wanted| is_wanted(wanted.owner));
        self.buffer.retain(|buffered| is_wanted(buffered.owner));
    }

    /// Drops the maps whose missing entries have arrived in some other way. A transfer with a
    /// `referral` would trail a steady writer forever, so it leaves later entries to the next one.
    pub(super) fn drop_complete(&mut self, members: &Members, referral: Option<PeerAddr>) {
        self.wanted.retain(|wanted| {
            let progress = self.scope.progress(members, wanted.owner);
            let lacks_later = referral.is_none() && progress.max_version < wanted.goal;
            progress.in_transfer() || progress.max_version < wanted.announced || lacks_later
        });
        self.buffer.retain(|buffered| self.wanted.iter().any(|it| it.owner == buffered.owner));
    }

    /// The number of datagrams to ask for: one for each missing version, but no more than can be
    /// buffered. A delta that doesn't fit would be dropped, and leave another gap.
    pub(super) fn needed(&self, members: &Members, limits: &Limits) -> usize {
        let mut versions: u64 = 0;
        for wanted in &self.wanted {
            let reached = self.scope.progress(members, wanted.owner).max_version;
            let missing = wanted.goal.saturating_sub(reached).max(1);
            versions = versions.saturating_add(missing);
        }
        usize::try_from(versions).unwrap_or(usize::MAX).min(self.buffer_room(limits))
    }

    fn buffer_room(&self, limits: &Limits) -> usize {
        (limits.transfer_datagrams * BUFFERED_WINDOWS).saturating_sub(self.buffer.len())
    }

    pub(super) fn request(&mut self, cx: &mut Context, path: &Path, id: u32, limit: AnswerLimit) {
        let digests = self.encode_digests(&cx.members, cx.room(), cx.generation());
        let wants_snapshot = self.is_outpaced;
        let omits_transient = self.scope == Scope::Lasting;
        self.was_shortchanged = false;
        let request =
            DigestMessage { id, limit, wants_snapshot, omits_transient, digests: &digests };
        cx.send_request(path, &Message::Digest(request));
    }

    /// Encodes the digests of all maps in `room` bytes. `base` is the generation in the header.
    fn encode_digests(&self, members: &Members, room: usize, base: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (index, owner) in self.owners().enumerate() {
            let reserved = (self.wanted.len() - index + 1) * DIGEST_BYTES;
            for digest in self.digests(owner, self.scope.progress(members, owner)) {
                if bytes.len() + reserved > room {
                    // There are too many gaps, so the last digest asks for everything after it.
                    put_digest(&mut bytes, &Digest { until: 0, ..digest }, base);
                    break;
                }
                put_digest(&mut bytes, &digest, base);
            }
        }
        bytes
    }

    /// The digests that request every entry after `progress` that isn't already buffered.
    fn digests(&self, owner: PeerAddr, mut progress: Progress) -> Vec<Digest> {
        let buffered = self.buffer.iter().filter(|buffered| buffered.owner == owner);
        let mut heads = Vec::new();
        for delta in buffered.map(|buffered| buffered.delta) {
            if delta.generation == progress.generation && delta.from > progress.start_for(&delta) {
                insert_sorted(&mut heads, delta, |head| head.from);
            }
        }
        let mut digests = Vec::new();
        let mut has_last = false;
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

    /// Adds a piece of a delta, and processes the delta once it is complete. `base` is the
    /// generation in the header. Returns whether the delta contained anything new.
    pub(super) fn put_piece(
        &mut self,
        cx: &mut Context,
        source: &Path,
        piece: &Piece<'_>,
        base: u64,
    ) -> Result<bool, Refusal> {
        let id = piece.value;
        if id.size > UPDATE_ROOM || piece.offset.saturating_add(piece.bytes.len()) > id.size {
            return Err(Refusal::Malformed);
        }
        let mut partial = self.take_partial(id, cx.now);
        partial.assembly.put(piece.offset, piece.bytes);
        if !partial.assembly.is_complete() {
            if self.partials.len() >= cx.config.limits.transfer_datagrams {
                self.partials.pop_front();
            }
            self.partials.push_back(partial);
            return Ok(false);
        }
        let bytes = partial.assembly.take_bytes();
        let deltas = Deltas::new(&bytes, base);
        if ValueId::of(&bytes) != id || !deltas.are_well_formed() {
            return Err(Refusal::Malformed);
        }
        Ok(self.put_all(cx, source, deltas, partial.arrived))
    }

    /// Takes the incomplete delta with this ID out of the queue, or begins a new one.
    fn take_partial(&mut self, id: ValueId, now: Instant) -> Partial {
        if let Some(index) = self.partials.iter().position(|partial| partial.id == id)
            && let Some(partial) = self.partials.remove(index)
        {
            return partial;
        }
        Partial { id, assembly: Assembly::new(id.size), arrived: now }
    }

    /// Applies or buffers deltas. Returns whether they contained anything new.
    pub(super) fn put_all(
        &mut self,
        cx: &mut Context,
        source: &Path,
        deltas: Deltas<'_>,
        arrived: Instant,
    ) -> bool {
        let mut is_useful = false;
        for part in deltas.flatten() {
            if self.put(cx, source, &part, arrived) {
                is_useful = true;
            }
        }
        is_useful
    }

    fn put(
        &mut self,
        cx: &mut Context,
        source: &Path,
        part: &OwnerDelta<'_>,
        arrived: Instant,
    ) -> bool {
        let owner = part.owner;
        let held = self.scope.progress(&cx.members, owner);
        let applied = maps::apply(cx, source, part, cx.now - arrived, self.is_recent);
        self.follow_owner(&cx.members, owner, part.delta);
        if self.scope == Scope::All && part.delta.omits_transient {
            self.was_shortchanged = true;
            return applied == Applied::Forward;
        }
        let is_early =
            part.delta.generation == held.generation && part.delta.from > held.max_version;
        if applied == Applied::Gap || is_early {
            // `apply` counts only the gaps in lasting entries.
            cx.stats.gaps += u64::from(applied != Applied::Gap);
            return self.keep(&cx.config, part, arrived);
        }
        self.apply_buffered(cx, source, owner);
        let reached = self.scope.progress(&cx.members, owner).max_version;
        self.wanted.retain(|wanted| {
            let is_done = wanted.owner == owner && reached >= wanted.goal.max(wanted.announced);
            !is_done
        });
        applied == Applied::Forward
    }

    /// Updates the goal for a map from the owner's version in a delta.
    fn follow_owner(&mut self, members: &Members, owner: PeerAddr, delta: Delta) {
        let Some(wanted) = self.wanted.iter_mut().find(|wanted| wanted.owner == owner) else {
            return;
        };
        wanted.goal = delta.owner_version;
        let first = wanted.first.get_or_insert(delta);
        // Transient entries aren't overwritten, and a second transfer takes care of the others.
        let is_overtaken = self.scope == Scope::All
            && members.get(owner).is_some_and(|member| member.map().has_transient());
        if is_outpaced(first, &delta) && !is_overtaken {
            self.is_outpaced = true;
        }
    }

    /// Buffers a delta until its predecessors arrive. Returns whether it was new and there was
    /// room.
    fn keep(&mut self, config: &Config, part: &OwnerDelta<'_>, arrived: Instant) -> bool {
        let OwnerDelta { owner, delta, .. } = *part;
        let entries = part.entries.as_bytes();
        let is_repeated =
            self.buffer.iter().any(|old| old.owner == owner && old.delta.from == delta.from);
        let fits = self.buffer_room(&config.limits) > 0
            && entries.len() <= config.max_datagram.max(UPDATE_ROOM);
        if is_repeated || !fits {
            return false;
        }
        self.buffer.push(Buffered { owner, delta, entries: entries.to_vec(), arrived });
        true
    }

    /// Applies a map's buffered deltas that are no longer blocked by a gap.
    fn apply_buffered(&mut self, cx: &mut Context, source: &Path, owner: PeerAddr) {
        while let Some(buffered) = self.next_buffered(&cx.members, owner) {
            let entries = Entries::new(&buffered.entries, buffered.delta.from);
            let part = OwnerDelta { owner, delta: buffered.delta, entries };
            maps::apply(cx, source, &part, cx.now - buffered.arrived, self.is_recent);
        }
    }

    fn next_buffered(&mut self, members: &Members, owner: PeerAddr) -> Option<Buffered> {
        let held = self.scope.progress(members, owner);
        let is_next =
            |next: &Buffered| next.owner == owner && next.delta.from <= held.start_for(&next.delta);
        let index = self.buffer.iter().position(is_next)?;
        Some(self.buffer.swap_remove(index))
    }
}

/// Whether a delta shows that its map changes faster than it arrives. `first` is the first delta of
/// the transfer.
fn is_outpaced(first: &Delta, delta: &Delta) -> bool {
    // The copy has reached its original goal, but is still incomplete.
    let has_goal_moved = first.owner_version <= delta.to && delta.to < delta.owner_version;
    // Dropping tombstones can force the transfer to start over.
    let has_dropped_tombstones = delta.gc_version > first.gc_version;
    has_goal_moved || has_dropped_tombstones
}

#[cfg(test)]
#[cfg(not(shuttle))]
mod tests {
    use super::*;
    use crate::protocol::replication::transfer::running::{Target, Transfer};
    use crate::protocol::replication::transfer::servers;
    use crate::protocol::wire::{End, Fragment, SAFE_DATAGRAM};

    #[test]
    fn forged_pieces_are_refused_or_take_bounded_memory() {
        let cx = &mut Context::with_peers(1);
        let owner = cx.members.alive()[0];
        let path = cx.path_to(owner);
        let mut transfer = EntriesTransfer::new(vec![(owner, 9)], Scope::All, true);
        let mut put = |value, offset| {
            let fragment = Fragment { id: 1, sequence: 0, end: End::No };
            let piece = Piece { fragment, value, version: 0, ttl: None, offset, bytes: b"junk" };
            transfer.put_piece(cx, &path, &piece, 1)
        };
        assert_eq!(put(ValueId { size: usize::MAX, hash: 0 }, 0), Err(Refusal::Malformed));
        assert_eq!(put(ValueId { size: 800, hash: 0 }, usize::MAX), Err(Refusal::Malformed));
        assert_eq!(put(ValueId { size: 4, hash: 0 }, 0), Err(Refusal::Malformed));
        assert_eq!(put(ValueId::of(b"junk"), 0), Err(Refusal::Malformed));
        for hash in 0..1_000 {
            assert_eq!(put(ValueId { size: 800, hash }, 0), Ok(false));
        }
        assert_eq!(transfer.partials.len(), cx.config.limits.transfer_datagrams);
    }

    #[test]
    fn request_for_many_gaps_fits_into_a_small_datagram() {
        let cx = &mut Context::with_peers(1);
        let owner = cx.members.alive()[0];
        let path = cx.path_to(owner);
        let mut transfer = EntriesTransfer::new(vec![(owner, 9)], Scope::All, true);
        for from in (10..9_000).step_by(10) {
            let delta = Delta {
                generation: 1,
                from,
                to: from + 1,
                owner_version: 9_000,
                ..Delta::default()
            };
            let part = OwnerDelta { owner, delta, entries: Entries::new(&[], from) };
            transfer.put(cx, &path, &part, cx.now);
        }
        assert_eq!(transfer.needed(&cx.members, &cx.config.limits), 0, "the buffer is full");
        transfer.request(cx, &path, 1, AnswerLimit::default());
        let (_, datagram) = cx.out.datagrams().next().unwrap();
        assert!((900..=SAFE_DATAGRAM).contains(&datagram.len()), "{} bytes", datagram.len());
        let Ok((_, Message::Digest(request))) = Message::decode(datagram) else { panic!() };
        let digests: Vec<Digest> = request.digests(1).flatten().collect();
        let (last, others) = digests.split_last().unwrap();
        assert!(last.until == 0 && others.iter().all(|digest| digest.until > 0), "{digests:?}");
    }

    #[test]
    fn outpaced_transfer_leaves_a_busy_server_that_has_sent_nothing() {
        let cx = &mut Context::with_peers(2);
        let [owner, other] = [0, 1].map(|index| cx.members.alive()[index]);
        let mut entries = EntriesTransfer::new(vec![(owner, 5)], Scope::All, true);
        entries.is_outpaced = true;
        let mut transfer = Transfer::new(Target::Entries(entries), cx.path_to(owner), cx.now);
        // The next server is chosen at random, but must never be the same one.
        for _ in 0..20 {
            let (id, _) = transfer.requests.begin(cx, owner, 1);
            transfer.requests.on_queued(cx, id);
            let ended = transfer.requests.end(cx);
            let next = servers::next(cx, &mut transfer, ended, None, None);
            assert_eq!(next.map(|path| path.peer()), Some(other));
        }
    }
}
