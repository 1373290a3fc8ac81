//! Transfers: a node fetches the entries and large values that rumors do not carry.
//!
//! This is the receiver's half of Scuttlebutt (van Renesse et al. 2008), and `serve` is the other.
//! The receiver sets the pace, because it can see what was lost and how fast the rest arrived. It
//! asks for no more than the path to the server has room for. When there is more to fetch than
//! that, the transfers take turns.

mod assembly;
mod entries;
mod join_sources;
mod missing;
mod outcome;
mod requests;
mod value;
mod running;
mod servers;

use std::collections::VecDeque;
use std::time::Duration;

use crate::config::Limits;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::logging::debug;
use crate::protocol::membership::maps;
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Awaited, Members, Peer, Progress, SortedMap, ValueKind};
use crate::protocol::wire::{
    AnswerLimit, DIGEST_BYTES, DeltaMessage, End, Piece, UPDATE_DATAGRAMS,
};
use crate::stats::Refusal;
use crate::value::Key;

pub(crate) use assembly::Assembly;
use entries::{EntriesTransfer, Scope};
use join_sources::JoinSources;
use missing::{MissingEntries, MissingValues};
pub(crate) use outcome::Ended;
use outcome::{Outcome, Queued};
pub(crate) use requests::Requests;
use running::{Share, Step, Target, Transfer};
pub(crate) use value::ValueKey;
use value::ValueTransfer;

/// The maximum number of concurrent transfers of entries.
const MAX_ENTRY_TRANSFERS: usize = 64;
/// The same for values. An owner leaves as many of these slots free as it takes.
const MAX_VALUE_TRANSFERS: usize = 128;
/// The transfer of a value begins once this many more datagrams may be in flight.
const ROOM_TO_BEGIN: usize = 2;
/// A node counts as behind while the data it receives has been missing for longer than this, plus
/// four round trips. Lasting entries wait this long for transient ones.
const BEHIND_AFTER: Duration = Duration::from_secs(1);

/// All transfers to this node.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    /// In the order of their last requests. Those without a pending one are waiting for room.
    running: Vec<Transfer>,
    entries: SortedMap<PeerAddr, MissingEntries>,
    values: SortedMap<PeerAddr, MissingValues>,
    /// The owners in `values` that are waiting for their next turn.
    turns: VecDeque<PeerAddr>,
    /// Whether anything has happened that may allow a new transfer to start.
    has_changed: bool,
    behind_until: Instant,
    /// The same, leaving out the maps of remote owners.
    behind_locally_until: Instant,
    /// When a pause or a silent server last held up the transfers, which is not overload.
    interrupted: Instant,
    /// `Some` while this node is joining.
    join_sources: Option<JoinSources>,
}

impl Transfers {
    /// Schedules a map to be fetched from `source`, unless the copy reaches `progress` first.
    pub(crate) fn fetch_entries(
        &mut self,
        cx: &Context,
        owner: PeerAddr,
        progress: Progress,
        source: Path,
        is_recent: bool,
    ) {
        if !lacks(cx, owner, &progress) {
            return;
        }
        for transfer in &mut self.running {
            transfer.note_announcement(cx.now, owner, source.peer());
        }
        let source = servers::nearest(cx, source, owner);
        let new = MissingEntries { source, progress, is_recent, since: cx.now };
        let mut missing = self.entries.get(&owner).copied().unwrap_or(new);
        if !progress.is_behind(&missing.progress) {
            missing.source = source;
            missing.progress = progress;
        }
        self.entries.insert(owner, missing);
        self.has_changed = true;
    }

    /// Fetches a map's large values from `source`, unless the owner is already sending some.
    pub(crate) fn fetch_values(&mut self, now: Instant, owner: PeerAddr, source: Path) {
        // An owner may serve only one member at a time, so `source` could be waiting for this node.
        let from_owner = self.running.iter().find(|it| it.is_getting_value_from(owner));
        let source = from_owner.map_or(source, |transfer| transfer.server);
        let old = self.values.get(&owner);
        let lead = old.map_or(0, |missing| missing.lead);
        let since = old.and_then(|missing| missing.since).or(Some(now));
        self.values.insert(owner, MissingValues { source, lead, since });
        self.queue(owner);
    }

    fn queue(&mut self, owner: PeerAddr) {
        if !self.turns.contains(&owner) {
            self.turns.push_back(owner);
        }
        self.has_changed = true;
    }

    /// Retries abandoned transfers of values and transient entries. If the owner is gone, that is
    /// only worthwhile for what is transient, because that will never be written again. Its other
    /// values get a new source if theirs is gone too.
    pub(crate) fn handle_interval(&mut self, cx: &mut Context) {
        let now = cx.now;
        for owner in cx.members.awaiting().collect::<Vec<_>>() {
            maps::change_copy(cx, owner, |copy, _| copy.give_up_on_expired(now));
            let is_alive = cx.members.is_alive(owner);
            let source =
                if is_alive { Some(cx.path_to(owner)) } else { servers::random(cx, owner) };
            let (Some(source), Some(member)) = (source, cx.members.get(owner)) else { continue };
            let lacks_values = if is_alive {
                self.values.get(&owner).is_none()
            } else {
                let is_orphaned = |it: &MissingValues| !cx.members.is_alive(it.source.peer());
                let mut transient =
                    member.map().awaited_values().by_deadline(ValueKind::Transient, now);
                transient.next().is_some() || self.values.get(&owner).is_some_and(is_orphaned)
            };
            if lacks_values {
                self.fetch_values(now, owner, source);
            } else if is_alive {
                // A message that would have been too late on a busy link may make it now.
                self.queue(owner);
            }
            if !self.is_fetching(owner, Scope::All) {
                let is_recent = true;
                self.fetch_entries(cx, owner, member.progress(), source, is_recent);
            }
        }
        let lacks_values = |member: &Peer| !member.map().has_all_values();
        self.values.retain(|owner| cx.members.get(*owner).is_some_and(lacks_values));
        // What has been postponed may be due by now, or forgotten.
        self.entries.retain(|owner| cx.members.get(*owner).is_some());
        self.turns.retain(|owner| cx.members.get(*owner).is_some());
        self.has_changed = true;
    }

    /// Whether data has been missing for longer than a transfer should take.
    pub(crate) fn is_behind(&self, now: Instant) -> bool {
        now < self.behind_until
    }

    /// Whether it would help if this peer sent less. A peer on the local network has no part in
    /// the delay of a remote owner's data.
    pub(crate) fn is_behind_for(&self, cx: &Context, peer: PeerAddr) -> bool {
        self.is_behind(cx.now)
            && (cx.now < self.behind_locally_until || cx.path_state(peer).is_remote())
    }

    /// Whether the late data includes some from this owner's map.
    pub(crate) fn is_behind_on(&self, now: Instant, owner: PeerAddr) -> bool {
        let is_late = |transfer: &Transfer| now - transfer.since > BEHIND_AFTER * 3;
        self.is_behind(now)
            && self.running.iter().any(|it| is_late(it) && it.owner() == Some(owner))
    }

    /// Whether a live member's entries that were already missing at `time` are still being fetched.
    pub(crate) fn is_fetching_since(&self, members: &Members, time: Instant) -> bool {
        let is_awaited = |owner, since| since <= time && members.is_alive(owner);
        let has_awaited = |transfer: &Transfer| match &transfer.target {
            Target::Entries(entries) => entries.owners().any(|it| is_awaited(it, transfer.since)),
            Target::Value(_) => false,
        };
        self.running.iter().any(has_awaited)
            || self.entries.iter().any(|(owner, missing)| is_awaited(*owner, missing.since))
    }

    /// Whether a snapshot of this map is on its way.
    pub(crate) fn is_fetching_snapshot(&self, owner: PeerAddr) -> bool {
        let mut snapshots = self.running.iter().filter(|transfer| transfer.is_outpaced());
        snapshots.any(|it| {
            it.has_entries_of(owner, Scope::All) || it.has_entries_of(owner, Scope::Lasting)
        })
    }

    /// The number of maps with missing entries or values.
    pub(crate) fn backlog(&self) -> usize {
        let running = self.running.iter().filter(|transfer| !transfer.is_value());
        self.entries.len() + self.values.len() + running.count()
    }

    /// Discards answers that may have sat in the socket during a pause, because their TTLs would be
    /// too long.
    pub(crate) fn resume(&mut self, now: Instant) {
        self.interrupted = now;
        for transfer in &mut self.running {
            transfer.requests.cancel();
        }
    }

    pub(crate) fn handle_delta(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        message: &DeltaMessage<'_>,
    ) -> Result<(), Refusal> {
        let fragment = &message.fragment;
        let index = self.find(fragment.id)?;
        if fragment.end == End::Queued {
            self.running[index].requests.on_queued(cx, fragment.id);
            self.running[index].referral = message.referral;
            self.note_lateness(cx, index);
            self.running[index].note_offer(cx);
            return Ok(());
        }
        self.note_lateness(cx, index);
        let Transfer { target, server, requests, .. } = &mut self.running[index];
        let Target::Entries(entries) = target else { return Err(Refusal::Unsolicited) };
        let is_useful = entries.put_all(cx, server, message.deltas(sender.generation), cx.now);
        requests.on_arrived(cx, fragment, sender.size, is_useful);
        Ok(())
    }

    pub(crate) fn handle_piece(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        piece: &Piece<'_>,
    ) -> Result<(), Refusal> {
        let fragment = &piece.fragment;
        let index = self.find(fragment.id)?;
        if piece.bytes.is_empty() {
            let transfer = &mut self.running[index];
            let source = transfer.owner().and_then(|owner| self.values.get(&owner));
            if source.is_none_or(|missing| missing.source.to != transfer.server.to) {
                // Even a promise is no good, because that member may be waiting for this node.
                transfer.requests.on_rejected(cx, fragment.id);
            } else {
                transfer.requests.on_refused(cx, fragment);
            }
            return Ok(());
        }
        self.note_lateness(cx, index);
        self.running[index].note_offer(cx);
        let Transfer { target, server, requests, .. } = &mut self.running[index];
        let is_useful = match target {
            Target::Entries(entries) => entries.put_piece(cx, server, piece, sender.generation)?,
            Target::Value(value) => value.put(cx.now, &cx.config.limits, piece),
        };
        requests.on_arrived(cx, fragment, sender.size, is_useful);
        Ok(())
    }

    /// Repeats a request with the token that came with its refusal.
    pub(crate) fn handle_retry(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        id: u32,
    ) -> Result<(), Refusal> {
        let index = self.find(id)?;
        let mut transfer = self.running.remove(index);
        transfer.requests.on_rejected(cx, id);
        transfer.requests.cancel_server_of(id);
        self.go_on(cx, transfer, Some(cx.source(sender)));
        Ok(())
    }

    /// Whether a value is going to be fetched from anyone but `requester`. While this node's own
    /// requests come to nothing, the requester is better off asking the owner.
    pub(crate) fn can_promise(&self, members: &Members, name: &ValueKey, requester: &Path) -> bool {
        let member = members.of_generation(name.owner, name.generation);
        let is_stuck = |transfer: &Transfer| {
            // The first few may only show that the owner is farther away than this node thought.
            transfer.requests.failures() >= outcome::MAX_FAILURES / 2
                && transfer.name().is_some_and(|it| it.owner == name.owner)
        };
        member.is_some_and(|member| member.map().awaits(&name.key).is_some())
            && !self.running.iter().any(is_stuck)
            && self.values.get(&name.owner).is_some_and(|missing| missing.source.to != requester.to)
    }

    /// The index of the running transfer that made this request.
    fn find(&self, id: u32) -> Result<usize, Refusal> {
        let index = self.running.iter().position(|transfer| transfer.requests.has_request(id));
        index.ok_or(Refusal::Unsolicited)
    }

    /// Marks this node as behind if a server is answering, but the data is long overdue.
    fn note_lateness(&mut self, cx: &Context, index: usize) {
        let transfer = &self.running[index];
        // A nearby server may only stand in for a distant owner.
        let to_owner = transfer.owner().map_or(Duration::ZERO, |it| cx.path_state(it).unloaded());
        let rtt = cx.path_state(transfer.server.peer()).unloaded().max(to_owner);
        let waited = cx.now - transfer.since.max(self.interrupted);
        if waited > BEHIND_AFTER + rtt * 4 && !self.is_part_of_join(&cx.members, transfer) {
            // This lasts until the next answer, or the neighbors would send useless changes again.
            let next_request =
                transfer.requests.deadline().filter(|_| transfer.requests.is_queued());
            let until = next_request.unwrap_or(cx.now) + rtt + BEHIND_AFTER / 2;
            self.behind_until = self.behind_until.max(until);
            if transfer.owner().is_some_and(|owner| !cx.path_state(owner).is_remote()) {
                self.behind_locally_until = self.behind_locally_until.max(until);
            }
        }
    }

    /// Whether this node or the owner is joining. A large state takes a while to fetch, but that is
    /// not overload, because it needs only one copy of each map.
    fn is_part_of_join(&self, members: &Members, transfer: &Transfer) -> bool {
        self.join_sources.is_some() || transfer.is_for_arrival(members)
    }

    fn is_fetching(&self, owner: PeerAddr, scope: Scope) -> bool {
        self.running.iter().any(|transfer| transfer.has_entries_of(owner, scope))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.running.iter().filter_map(|transfer| transfer.requests.deadline()).min()
    }

    /// Continues transfers whose answers are finished or overdue, and starts new ones. Set
    /// `is_joining` while this node is fetching a cluster's state.
    pub(crate) fn flush(&mut self, cx: &mut Context, is_joining: bool) {
        if !is_joining {
            self.join_sources = None;
        } else if self.join_sources.is_none() {
            self.join_sources = Some(JoinSources::default());
        }
        // Backward, because a transfer that continues moves to the end of the list.
        for index in (0..self.running.len()).rev() {
            self.advance(cx, index);
        }
        for index in 0..self.running.len() {
            self.overtake_if_late(cx, index);
        }
        for index in 0..self.running.len() {
            self.request_if_room(cx, index);
        }
        if std::mem::take(&mut self.has_changed) {
            self.begin_entries(cx);
            self.begin_values(cx);
        }
    }

    fn advance(&mut self, cx: &mut Context, index: usize) {
        match self.running[index].review(cx) {
            Step::Wait => {}
            Step::Request => {
                let transfer = self.running.remove(index);
                self.go_on(cx, transfer, None);
            }
            Step::AskOwner(owner) => {
                let mut transfer = self.running.remove(index);
                transfer.announcer = None;
                self.go_on(cx, transfer, Some(owner));
            }
            Step::End => {
                let mut transfer = self.running.remove(index);
                self.end_request(cx, &mut transfer);
                if let Some(name) = transfer.name() {
                    self.queue(name.owner);
                }
            }
        }
    }

    /// Learns from the last request of a transfer.
    fn end_request(&mut self, cx: &mut Context, transfer: &mut Transfer) -> Ended {
        self.has_changed = true;
        let requests = &mut transfer.requests;
        if requests.is_pending() && requests.has_timed_out() {
            cx.stats.retries += 1;
        }
        if requests.failures() > 0 && requests.outcome() == Outcome::Silent {
            self.interrupted = cx.now;
        }
        requests.end(cx)
    }

    /// Lines a transfer up for its next request, switching to `server` if one is given.
    fn go_on(&mut self, cx: &mut Context, mut transfer: Transfer, server: Option<Path>) {
        let ended = self.end_request(cx, &mut transfer);
        if ended.is_last_attempt() {
            debug!(
                cx,
                Replication,
                "giving up on {} for now, after {:.1?} ({ended})",
                transfer.describe(&cx.members),
                cx.now - transfer.since
            );
            if let Some(name) = transfer.name() {
                self.values.remove(&name.owner);
            }
            return;
        }
        self.postpone_departed(cx, &mut transfer);
        if transfer.owner().is_none() {
            return;
        }
        // Values that wait in the same line follow this one. If it is arriving, they let it finish,
        // because only a whole value can be read or passed on. If it leaves a busy or silent
        // server, they needn't each find that out for themselves.
        let is_leading = ended.has_progressed
            || ended.queued == Queued::Still
            || ended.outcome == Outcome::Silent;
        let follows = |other: &mut Transfer| is_leading && other.waits_with(&transfer);
        let mut followers: Vec<Transfer> = self.running.extract_if(.., follows).collect();
        let missing = transfer.name().and_then(|name| self.values.get_mut(&name.owner));
        let source = missing.map(|missing| &mut missing.source);
        let next = || servers::next(cx, &mut transfer, ended, source, self.join_sources.as_mut());
        if let Some(server) = server.or_else(next) {
            let is_next_join_source = transfer.announcer.is_some() && ended.has_progressed;
            if server.to != transfer.server.to && !is_next_join_source {
                debug!(
                    cx,
                    Replication,
                    "the transfer of {} moves to {} ({ended})",
                    transfer.describe(&cx.members),
                    cx.members.label(server.peer())
                );
            }
            transfer.server = server;
            for follower in &mut followers {
                follower.server = server;
            }
        }
        self.running.push(transfer);
        self.running.extend(followers);
    }

    /// Moves the maps that have to [wait for the join](waits_for_join) back to the missing ones.
    fn postpone_departed(&mut self, cx: &Context, transfer: &mut Transfer) {
        let Transfer { target: Target::Entries(entries), server, since, .. } = transfer else {
            return;
        };
        for owner in entries.owners().filter(|owner| waits_for_join(cx, *owner)) {
            let progress =
                Progress { max_version: u64::MAX, ..Scope::Lasting.progress(&cx.members, owner) };
            let missing =
                MissingEntries { source: *server, progress, is_recent: false, since: *since };
            self.entries.insert(owner, missing);
        }
        entries.retain(|owner| !waits_for_join(cx, owner));
    }

    /// Adds a second transfer for the lasting entries, if the first one is taking long. Entries
    /// arrive in order, so they could otherwise wait behind transient ones until their TTLs end.
    fn overtake_if_late(&mut self, cx: &Context, index: usize) {
        let transfer = &self.running[index];
        let Target::Entries(entries) = &transfer.target else { return };
        if transfer.requests.is_pending() || cx.now - transfer.overtaken < BEHIND_AFTER {
            return;
        }
        let is_held_up = |owner: &PeerAddr| {
            entries.scope() == Scope::All
                && cx.members.get(*owner).is_some_and(|member| member.map().has_transient())
                && !self.is_fetching(*owner, Scope::Lasting)
        };
        let owners: Vec<_> = entries.owners().filter(is_held_up).collect();
        // A member that only stands in for the owner is likely to be just as far behind.
        let is_asked = |it: &PeerAddr| cx.members.is_alive(*it) && transfer.requests.has_asked(*it);
        let server = transfer.owner().filter(is_asked).map_or(transfer.server, |it| cx.path_to(it));
        self.running[index].overtaken = cx.now;
        if !owners.is_empty() {
            let target = Target::Entries(EntriesTransfer::overtaking(owners));
            self.running.push(Transfer::new(target, server, cx.now));
        }
    }

    /// Sends the next request of a transfer that is waiting, if the path has room for it.
    fn request_if_room(&mut self, cx: &mut Context, index: usize) {
        if self.running[index].requests.is_pending() {
            return;
        }
        servers::avoid_silent(cx, &mut self.running[index]);
        let transfer = &self.running[index];
        let peer = transfer.server.peer();
        let room = Requests::room(cx, peer);
        // The answer to a question is usually a single datagram, which isn't worth a turn.
        if room == 0 && !(transfer.requests.is_first() && transfer.target.is_question()) {
            return;
        }
        let mut free = self.free(&cx.config.limits, transfer.share());
        if transfer.is_value() && (transfer.requests.is_postponed() || !self.turns.is_empty()) {
            // Neither a huge value nor a small send budget may hold up everyone else's values.
            free = free.saturating_sub(ROOM_TO_BEGIN);
        }
        let most = room.min(free);
        // Joining doesn't wait for the send budget.
        let is_exempt = self.is_part_of_join(&cx.members, transfer);
        let Transfer { target, server, requests, .. } = &mut self.running[index];
        match target {
            Target::Entries(entries) => {
                let needed = entries.needed(&cx.members, &cx.config.limits);
                // The server's datagrams may be small, and it sends an update whole or not at all.
                let (id, limit) = requests.begin(cx, peer, needed.min(most).max(UPDATE_DATAGRAMS));
                entries.request(cx, server, id, AnswerLimit { is_exempt, ..limit });
            }
            Target::Value(value) => match value.complete_version() {
                None => {
                    let (id, limit) =
                        requests.begin(cx, peer, value.needed(cx.room()).min(most).max(1));
                    value.request(cx, server, id, AnswerLimit { is_exempt, ..limit });
                }
                // The value is waiting for its entry, which usually comes with the next rumor.
                Some(max_version) => {
                    let has_waited = requests.failures() > 0;
                    requests.wait_for_data(cx, peer);
                    if has_waited {
                        let ValueKey { owner, generation, .. } = value.name;
                        let progress = Progress { generation, max_version, gc_version: 0 };
                        let source = *server;
                        let is_recent = true;
                        self.fetch_entries(cx, owner, progress, source, is_recent);
                    }
                }
            },
        }
    }

    /// The number of further datagrams that may be in flight.
    fn free(&self, limits: &Limits, share: Share) -> usize {
        let limit = limits.transfer_datagrams;
        let is_value = share == Share::Values;
        let same_kind = self.running.iter().filter(|transfer| transfer.is_value() == is_value);
        let reserved = if share == Share::FirstEntries { limit / 8 } else { limit / 4 };
        let free_in_total = limit.saturating_sub(in_flight(self.running.iter()));
        let free_in_share = (limit - reserved).saturating_sub(in_flight(same_kind));
        free_in_total.min(free_in_share)
    }

    /// Whether another transfer may begin.
    fn may_begin(&self, limits: &Limits, share: Share) -> bool {
        let is_value = share == Share::Values;
        let same_kind = self.running.iter().filter(|transfer| transfer.is_value() == is_value);
        let needed = if is_value { ROOM_TO_BEGIN } else { 1 };
        let slots = if is_value { MAX_VALUE_TRANSFERS } else { MAX_ENTRY_TRANSFERS };
        same_kind.count() < slots && self.free(limits, share) >= needed
    }

    /// Begins a transfer of data that `source` has announced.
    fn begin(&mut self, cx: &mut Context, target: Target, source: Path, since: Instant) {
        // Only the source can tell whether it has anything more, and usually it doesn't.
        let join_sources = self.join_sources.as_mut().filter(|_| !target.is_question());
        let join_source =
            join_sources.and_then(|join_sources| join_sources.next(cx, source.peer()));
        // A token may have arrived since the announcement.
        let source = if source.echo.is_some() { source } else { cx.path_to(source.peer()) };
        let server = join_source.map_or(source, |join_source| cx.path_to(join_source));
        let announcer = self.join_sources.is_some().then_some(source);
        self.running.push(Transfer { announcer, ..Transfer::new(target, server, since) });
        self.request_if_room(cx, self.running.len() - 1);
    }

    /// Requests the map that has waited longest, along with other maps from the same source, for as
    /// long as there is capacity.
    fn begin_entries(&mut self, cx: &mut Context) {
        let scope = usual_scope(cx);
        while self.may_begin(&cx.config.limits, Share::FirstEntries) {
            // One transfer per source waits for room. The other maps can then share a request.
            let waiting = self.running.iter().filter(|it| !it.is_value() && it.requests.is_first());
            let waiting: Vec<_> = waiting.map(|it| it.announcer.unwrap_or(it.server).to).collect();
            let all =
                self.entries.iter().filter(|(_, missing)| !waiting.contains(&missing.source.to));
            let unrequested = all.filter(|(owner, _)| {
                !self.is_fetching(**owner, scope) && !waits_for_join(cx, **owner)
            });
            let oldest = unrequested.clone().min_by_key(|(_, missing)| missing.since);
            let Some((&oldest_owner, &oldest)) = oldest else { return };
            let mut owners: Vec<(PeerAddr, u64)> = unrequested
                .filter(|(owner, missing)| **owner >= oldest_owner && missing.is_like(&oldest))
                .map(|(owner, missing)| (*owner, missing.progress.max_version))
                .take(cx.room() / DIGEST_BYTES)
                .collect();
            // Rumors may have brought some of the entries while they were waiting.
            owners.retain(|(owner, _)| {
                let missing = self.entries.remove(owner);
                missing.is_some_and(|(_, missing)| lacks(cx, *owner, &missing.progress))
            });
            if !owners.is_empty() {
                let target = Target::Entries(EntriesTransfer::new(owners, scope, oldest.is_recent));
                self.begin(cx, target, oldest.source, oldest.since);
            }
        }
    }

    /// Requests one value per owner, round-robin.
    fn begin_values(&mut self, cx: &mut Context) {
        while self.may_begin(&cx.config.limits, Share::Values)
            && let Some(owner) = self.next_turn(cx)
        {
            self.begin_next_value(cx, owner);
        }
    }

    /// The next owner whose value may begin.
    fn next_turn(&mut self, cx: &Context) -> Option<PeerAddr> {
        let index = self.turns.iter().position(|owner| !waits_for_join(cx, *owner))?;
        self.turns.remove(index)
    }

    fn begin_next_value(&mut self, cx: &mut Context, owner: PeerAddr) {
        let member = cx.members.get(owner).filter(|member| !member.map().has_all_values());
        let Some(member) = member else {
            self.values.remove(&owner);
            return;
        };
        let Some(missing) = self.values.get_mut(&owner) else { return };
        let running = self.running.iter().filter(|it| it.is_value() && it.owner() == Some(owner));
        let taken = self.running.iter().filter(|it| it.is_value()).count();
        // The owner gets its next turn when one of these ends. It may not fill all the slots, even
        // with promises, which have next to nothing in flight.
        let is_full = in_flight(running.clone()) >= cx.config.limits.transfer_datagrams / 2
            || running.clone().count() >= MAX_VALUE_TRANSFERS.saturating_sub(taken);
        let waiting = running.clone().filter(|it| is_full || !it.requests.is_pending());
        let mut waiting: Vec<ValueKind> = waiting.filter_map(Transfer::kind).collect();
        if is_full {
            // Only one renewal and one message may still begin, because those would expire.
            waiting.push(ValueKind::Permanent);
        }
        let is_running =
            |key: &Key| running.clone().filter_map(Transfer::name).any(|name| name.key == *key);
        let source = servers::nearest(cx, missing.source, owner);
        let path_state = cx.path_state(source.peer());
        // The server's copy of a transient value expires a little earlier than this node's, and the
        // values that are under way share the path.
        let margin = path_state.timeout(Duration::ZERO, 0) * 4;
        let sharing = taken + 1;
        let arrival = |awaited: &Awaited| {
            cx.now + margin + path_state.time_for(awaited.entry.value_id().size * sharing)
        };
        let may_begin = |key: &Key, awaited: &Awaited| {
            let kind = ValueKind::of(key, awaited);
            let is_too_late =
                || kind == ValueKind::Transient && awaited.entry.deadline <= Some(arrival(awaited));
            !is_too_late() && !is_running(key)
        };
        let values = member.map().awaited_values();
        let Some((key, awaited)) = missing.next(values, &waiting, cx.now + margin, &may_begin)
        else {
            if waiting.is_empty() {
                missing.since = None;
            }
            return;
        };
        let name = ValueKey { owner, generation: member.generation(), key: key.clone() };
        let kind = ValueKind::of(key, awaited);
        let value = ValueTransfer::new(name, kind, awaited.entry.value_id(), awaited.after);
        let since = missing.since.unwrap_or(cx.now);
        self.begin(cx, Target::Value(value), source, since);
        self.turns.push_back(owner);
    }
}

/// The entries that this node fetches. Transient ones from before its join are of no use to it.
fn usual_scope(cx: &Context) -> Scope {
    if cx.has_joined() { Scope::All } else { Scope::Lasting }
}

/// A join needs only the maps of live members, so the others mustn't take up its link.
fn waits_for_join(cx: &Context, owner: PeerAddr) -> bool {
    !cx.has_joined() && !cx.members.is_alive(owner)
}

fn in_flight<'a>(transfers: impl Iterator<Item = &'a Transfer>) -> usize {
    // A promise may take seconds, and mustn't keep other values from beginning meanwhile.
    let count = |requests: &Requests| match requests.outcome() {
        Outcome::Promised => requests.in_flight().saturating_sub(ROOM_TO_BEGIN),
        _ => requests.in_flight(),
    };
    transfers.map(|transfer| count(&transfer.requests)).sum()
}

/// Whether a copy with this progress has entries that are missing here.
fn lacks(cx: &Context, owner: PeerAddr, progress: &Progress) -> bool {
    let is_known = cx.members.of_generation(owner, progress.generation).is_some();
    is_known && usual_scope(cx).progress(&cx.members, owner).is_behind(progress)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::MemberState;
    use crate::protocol::congestion::Flight;
    use crate::protocol::membership;
    use crate::protocol::state::{Content, Delta, DeltaEntry, ValueId};
    use crate::protocol::wire::{End, Fragment};

    #[test]
    fn transfer_does_not_wait_for_room_at_a_silent_server_that_has_left() {
        let cx = &mut Context::with_peers(2);
        let [owner, other] = [0, 1].map(|index| cx.members.alive()[index]);
        membership::report(cx, owner, MemberState::Left, None);
        let path_state = cx.path_state_mut(owner);
        path_state.requested = path_state.room();
        while !path_state.is_silent() {
            path_state.on_timed_out(Instant::ZERO, Instant::ZERO);
        }
        let mut transfers = Transfers::default();
        let entries = EntriesTransfer::new(vec![(owner, 5)], Scope::All, true);
        transfers.begin(cx, Target::Entries(entries), cx.path_to(owner), cx.now);
        assert!(transfers.running[0].requests.has_asked(other));
    }

    #[test]
    fn large_values_leave_room_for_entries() {
        let cx = &mut Context::with_peers(1);
        let mut transfers = Transfers::default();
        let owner = cx.members.alive()[0];
        let now = cx.now;
        let path_state = cx.path_state_mut(owner);
        let delays = path_state.sample(now, Duration::from_millis(1));
        path_state.incoming.adapt(
            Instant::ZERO,
            Flight { bytes: 1 << 20, span: Duration::ZERO },
            delays,
        );
        while transfers.free(&cx.config.limits, Share::Values) > 0 {
            let name = ValueKey { owner, generation: 1, key: "large".into() };
            let value = ValueTransfer::new(
                name,
                ValueKind::Permanent,
                ValueId { size: 60_000, hash: 1 },
                0,
            );
            transfers.begin(cx, Target::Value(value), cx.path_to(owner), cx.now);
        }
        assert_eq!(
            transfers.free(&cx.config.limits, Share::Entries),
            cx.config.limits.transfer_datagrams / 4
        );
    }

    #[test]
    fn value_is_not_promised_to_the_member_that_it_is_expected_from() {
        let cx = &mut Context::with_peers(3);
        let [owner, source, other] = [0, 1, 2].map(|index| cx.members.alive()[index]);
        let name = ValueKey { owner, generation: 1, key: "large".into() };
        let delta = Delta { generation: 1, to: 2, owner_version: 2, ..Delta::default() };
        let entries = std::iter::once(DeltaEntry {
            key: name.key.clone(),
            version: 2,
            content: Content::Awaited(ValueId { size: 60_000, hash: 1 }),
            ttl: None,
            continues: false,
        });
        let limits = cx.config.limits;
        cx.members.change(owner, |member| {
            member.change_copy(|copy| copy.apply(cx.now, &delta, entries, &limits, drop, drop))
        });
        let mut transfers = Transfers::default();
        transfers.fetch_values(cx.now, owner, cx.path_to(source));
        assert!(transfers.can_promise(&cx.members, &name, &cx.path_to(other)));
        assert!(!transfers.can_promise(&cx.members, &name, &cx.path_to(source)));
    }

    #[test]
    fn promised_value_leaves_room_for_another_to_begin() {
        let cx = &mut Context::with_peers(1);
        let owner = cx.members.alive()[0];
        let name = ValueKey { owner, generation: 1, key: "large".into() };
        let value =
            ValueTransfer::new(name, ValueKind::Permanent, ValueId { size: 60_000, hash: 1 }, 0);
        let mut transfers = Transfers::default();
        transfers.running.push(Transfer::new(Target::Value(value), cx.path_to(owner), cx.now));
        let free = transfers.free(&cx.config.limits, Share::Values);
        let (id, _) = transfers.running[0].requests.begin(cx, owner, free);
        assert!(!transfers.may_begin(&cx.config.limits, Share::Values));
        let promise = Fragment { id, sequence: 0, end: End::No };
        transfers.running[0].requests.on_refused(cx, &promise);
        assert!(transfers.may_begin(&cx.config.limits, Share::Values));
    }

    #[test]
    fn join_does_not_wait_for_the_entries_of_a_member_that_is_gone() {
        let cx = &mut Context::with_peers(2);
        let owner = cx.members.alive()[0];
        let mut transfers = Transfers::default();
        let entries = EntriesTransfer::new(vec![(owner, 5)], Scope::All, true);
        transfers.begin(cx, Target::Entries(entries), cx.path_to(owner), cx.now);
        assert!(transfers.is_fetching_since(&cx.members, cx.now));
        membership::report(cx, owner, MemberState::Left, None);
        assert!(!transfers.is_fetching_since(&cx.members, cx.now));
    }
}
