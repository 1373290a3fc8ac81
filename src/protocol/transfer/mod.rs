//! Transfers: a node fetches the entries and large values that rumors do not carry.
//!
//! The receiver sets the pace by limiting the number of datagrams in flight. When there is more to
//! fetch than that allows, owners take turns, but a transfer that has started is allowed to finish.

mod assembly;
mod budget;
mod entries;
mod helpers;
mod pages;
mod server;
mod snapshots;
mod value;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::config::Limits;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::departures::{COUNT_KEY, RETENTION};
use crate::protocol::path::{Path, RoundTrip, Sender};
use crate::protocol::state::{Member, Members, Progress};
use crate::protocol::wire::{
    AnswerLimit, DIGEST_BYTES, DeltaMessage, End, Piece, UPDATE_DATAGRAMS,
};
use crate::stats::Refusal;
use crate::value::{Key, MESSAGE_PREFIX};

pub(super) use assembly::Assembly;
use entries::EntriesTransfer;
use helpers::Helpers;
pub(super) use server::Server;
use value::{Name, ValueTransfer};
use window::MIN_WINDOW;
pub(super) use window::{FIRST_WINDOW, Window};

/// The maximum number of concurrent transfers of each kind.
const MAX_TRANSFERS: usize = 64;
/// The transfer of a value begins once this many more datagrams may be in flight.
const ROOM_TO_BEGIN: usize = MIN_WINDOW / 2;
/// A node counts as behind while the data it receives has been missing for longer than this, plus
/// four round trips.
const BEHIND_AFTER: Duration = Duration::from_secs(1);
/// Messages expire, so this many bytes of them may go ahead of each of their owner's other values.
const MESSAGE_LEAD: usize = 256 << 10;

#[derive(Debug)]
enum Target {
    Entries(EntriesTransfer),
    Value(ValueTransfer),
}

/// The part of `limits.transfer_datagrams` that a request may use. Entries and values may each use
/// three quarters, so that neither waits for the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Share {
    Entries,
    /// The first request for entries may use an extra eighth, so that a few missing entries don't
    /// get stuck behind a large map.
    FirstEntries,
    Values,
}

#[derive(Debug)]
struct Transfer {
    target: Target,
    server: Path,
    /// The member that announced the data, as long as requests go to helpers instead.
    announcer: Option<Path>,
    window: Window,
    /// When the data was found to be missing.
    since: Instant,
}

/// What a running transfer needs next.
enum Step {
    /// Its answer is still on the way.
    Wait,
    /// Its answer has ended or is overdue, so it needs another request.
    Request,
    /// Its server has nothing more, so it continues with this owner.
    AskOwner(Path),
    /// It has nothing left to fetch.
    End,
}

impl Transfer {
    /// The name of the value, or `None` for a transfer of entries.
    fn name(&self) -> Option<&Name> {
        match &self.target {
            Target::Value(value) => Some(&value.name),
            Target::Entries(_) => None,
        }
    }

    fn is_value(&self) -> bool {
        matches!(self.target, Target::Value(_))
    }

    /// Acts on the last answer, storing a finished value or giving up on maps that the server can't
    /// complete, and decides what to do next.
    fn review(&mut self, cx: &mut Context) -> Step {
        let asks_helper = self.asks_helper();
        let is_helper_exhausted = asks_helper && self.window.has_no_more();
        let is_due = self.window.deadline() <= cx.now || is_helper_exhausted;
        match &mut self.target {
            Target::Entries(entries) => {
                let is_server_exhausted = self.window.is_complete() && !asks_helper;
                if is_server_exhausted {
                    entries.retain(|owner| {
                        is_worth_asking(&cx.members, owner, &self.server, &self.window)
                    });
                }
                let Some(owner) = entries.owners().next() else { return Step::End };
                if is_server_exhausted {
                    return Step::AskOwner(cx.path_to(owner));
                }
            }
            Target::Value(value) => {
                let may_finish = is_due || value.complete_version().is_some();
                if may_finish && value.finish(cx, self.server.to) {
                    return Step::End;
                }
            }
        }
        if is_due { Step::Request } else { Step::Wait }
    }

    /// Whether the last request went to a helper other than the announcer.
    fn asks_helper(&self) -> bool {
        self.announcer.is_some_and(|announcer| announcer.to != self.server.to)
    }

    fn is_outpaced(&self) -> bool {
        matches!(&self.target, Target::Entries(entries) if entries.is_outpaced())
    }

    fn share(&self) -> Share {
        if self.is_value() { Share::Values } else { Share::Entries }
    }

    /// The owner of the value, or of the first map.
    fn owner(&self) -> Option<PeerAddr> {
        match &self.target {
            Target::Entries(entries) => entries.owners().next(),
            Target::Value(value) => Some(value.name.owner),
        }
    }

    /// Whether the transfer is for a member that has just joined or restarted.
    fn is_for_arrival(&self, members: &Members) -> bool {
        match &self.target {
            Target::Entries(entries) => entries.owners().any(|owner| is_arriving(members, owner)),
            Target::Value(value) => is_arriving(members, value.name.owner),
        }
    }

    fn has_entries_of(&self, owner: PeerAddr) -> bool {
        match &self.target {
            Target::Entries(entries) => entries.owners().any(|other| other == owner),
            Target::Value(_) => false,
        }
    }
}

/// A map with missing entries that haven't been requested yet.
#[derive(Clone, Copy, Debug)]
struct MissingEntries {
    source: Path,
    /// The source's progress.
    progress: Progress,
    is_recent: bool,
    since: Instant,
}

impl MissingEntries {
    /// Whether both can be fetched with one request.
    fn is_like(&self, other: &MissingEntries) -> bool {
        self.source.to == other.source.to && self.is_recent == other.is_recent
    }
}

/// A map with large values that have not arrived.
#[derive(Debug)]
struct MissingValues {
    source: Path,
    /// The key that was requested last. Keys take turns too.
    last: Key,
    /// The bytes of messages that have been requested since then.
    lead: usize,
    /// When values started waiting to be requested.
    since: Option<Instant>,
}

/// All transfers to this node.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    running: Vec<Transfer>,
    entries: BTreeMap<PeerAddr, MissingEntries>,
    values: BTreeMap<PeerAddr, MissingValues>,
    /// The owners in `values` that are waiting for their next turn.
    turns: VecDeque<PeerAddr>,
    /// The window size that the last transfer reached.
    last_window: Option<usize>,
    /// Whether anything has happened that may allow a new transfer to start.
    has_changed: bool,
    behind_until: Instant,
    /// When a pause or a silent server last held up the transfers, which is not overload.
    interrupted: Instant,
    /// `Some` while this node is joining.
    helpers: Option<Helpers>,
    /// Messages that expire by this time were published before this node had joined.
    old_messages_until: Instant,
}

impl Transfers {
    /// Schedules a map to be fetched from `source`, unless the copy reaches `progress` first.
    pub(super) fn fetch_entries(
        &mut self,
        cx: &Context,
        owner: PeerAddr,
        progress: Progress,
        source: Path,
        is_recent: bool,
    ) {
        if !lacks(&cx.members, owner, &progress) {
            return;
        }
        let new = MissingEntries { source, progress, is_recent, since: cx.now };
        let missing = self.entries.entry(owner).or_insert(new);
        if !progress.is_behind(&missing.progress) {
            missing.source = source;
            missing.progress = progress;
        }
        self.has_changed = true;
    }

    /// Fetches a map's large values from `source`.
    pub(super) fn fetch_values(&mut self, now: Instant, owner: PeerAddr, source: Path) {
        let new = || MissingValues { source, last: "".into(), lead: 0, since: None };
        let missing = self.values.entry(owner).or_insert_with(new);
        missing.source = source;
        if missing.since.is_none() {
            missing.since = Some(now);
        }
        self.queue(owner);
    }

    fn queue(&mut self, owner: PeerAddr) {
        if !self.turns.contains(&owner) {
            self.turns.push_back(owner);
        }
        self.has_changed = true;
    }

    /// Retries abandoned value transfers. If the owner is gone, that is only worthwhile for
    /// messages, which other members may have.
    pub(super) fn handle_interval(&mut self, cx: &mut Context) {
        let now = cx.now;
        let lacks_messages = |member: &Member| member.map().awaited_messages(now).next().is_some();
        for owner in cx.members.awaiting().collect::<Vec<_>>() {
            if cx.members.is_alive(owner) {
                if !self.values.contains_key(&owner) {
                    self.fetch_values(now, owner, cx.path_to(owner));
                }
            } else if cx.members.get(owner).is_some_and(lacks_messages)
                && let Some(server) = random_server(cx)
            {
                self.fetch_values(now, owner, server);
            }
        }
    }

    /// Whether data has been missing for longer than a transfer should take.
    pub(super) fn is_behind(&self, now: Instant) -> bool {
        now < self.behind_until
    }

    /// Whether entries that were already missing at `time` are still being fetched.
    pub(super) fn is_fetching_since(&self, time: Instant) -> bool {
        self.running.iter().any(|transfer| !transfer.is_value() && transfer.since <= time)
            || self.entries.values().any(|missing| missing.since <= time)
    }

    /// Whether a snapshot of this map is on its way.
    pub(super) fn is_fetching_snapshot(&self, owner: PeerAddr) -> bool {
        self.running.iter().any(|transfer| transfer.is_outpaced() && transfer.has_entries_of(owner))
    }

    /// The number of maps with missing entries or values.
    pub(super) fn backlog(&self) -> usize {
        let running = self.running.iter().filter(|transfer| !transfer.is_value());
        self.entries.len() + self.values.len() + running.count()
    }

    /// Discards answers that may have sat in the socket during a pause, because their TTLs would be
    /// too long.
    pub(super) fn resume(&mut self, now: Instant) {
        self.interrupted = now;
        for transfer in &mut self.running {
            transfer.window.cancel_requests();
        }
    }

    pub(super) fn handle_delta(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        message: &DeltaMessage<'_>,
    ) -> Result<(), Refusal> {
        let fragment = &message.fragment;
        let index = self.find(fragment.id)?;
        if fragment.end == End::Queued {
            let window = &mut self.running[index].window;
            measure_round_trip(cx, window, fragment.id);
            window.queued(cx.now, &cx.round_trip, fragment.id);
            return Ok(());
        }
        self.note_lateness(cx.now, &cx.round_trip, &cx.members, index);
        let Transfer { target, server, window, .. } = &mut self.running[index];
        let Target::Entries(entries) = target else { return Err(Refusal::Unsolicited) };
        let is_useful = entries.put_all(cx, server, message.deltas(sender.generation), cx.now);
        measure_round_trip(cx, window, fragment.id);
        window.arrived(cx.now, &cx.round_trip, fragment, sender.size, is_useful);
        Ok(())
    }

    pub(super) fn handle_piece(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        piece: &Piece<'_>,
    ) -> Result<(), Refusal> {
        let fragment = &piece.fragment;
        let index = self.find(fragment.id)?;
        if piece.bytes.is_empty() {
            let transfer = &mut self.running[index];
            measure_round_trip(cx, &mut transfer.window, fragment.id);
            if transfer.asks_helper() {
                // Even a promise is no good, because the helper may be joining too, and waiting for
                // this node.
                transfer.window.rejected(fragment.id);
            } else {
                transfer.window.refused(cx.now, &cx.round_trip, fragment);
            }
            return Ok(());
        }
        self.note_lateness(cx.now, &cx.round_trip, &cx.members, index);
        let Transfer { target, server, window, .. } = &mut self.running[index];
        let is_useful = match target {
            Target::Entries(entries) => entries.put_piece(cx, server, piece, sender.generation)?,
            Target::Value(value) => value.put(cx.now, &cx.config.limits, piece),
        };
        measure_round_trip(cx, window, fragment.id);
        window.arrived(cx.now, &cx.round_trip, fragment, sender.size, is_useful);
        Ok(())
    }

    /// Repeats a request with the token that came with its refusal.
    pub(super) fn handle_retry(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        id: u32,
    ) -> Result<(), Refusal> {
        let index = self.find(id)?;
        let mut transfer = self.running.swap_remove(index);
        measure_round_trip(cx, &mut transfer.window, id);
        transfer.window.rejected(id);
        transfer.window.cancel_server_of(id);
        self.go_on(cx, transfer, Some(cx.source(sender)));
        Ok(())
    }

    /// Whether a value is on its way from anyone but `requester`. Two members that promised it to
    /// each other would both wait in vain.
    fn can_promise(&self, name: &Name, requester: &Path) -> bool {
        self.running.iter().any(|it| it.name() == Some(name) && it.server.to != requester.to)
    }

    /// The index of the running transfer that made this request.
    fn find(&self, id: u32) -> Result<usize, Refusal> {
        let index = self.running.iter().position(|transfer| transfer.window.has_request(id));
        index.ok_or(Refusal::Unsolicited)
    }

    /// Marks this node as behind if the data that is arriving for a transfer is long overdue.
    fn note_lateness(
        &mut self,
        now: Instant,
        round_trip: &RoundTrip,
        members: &Members,
        index: usize,
    ) {
        let transfer = &self.running[index];
        let waited = now - transfer.since.max(self.interrupted);
        let is_late = waited > BEHIND_AFTER + round_trip.mean() * 4;
        if is_late && !self.is_part_of_join(members, transfer) {
            self.behind_until = now + BEHIND_AFTER / 2;
        }
    }

    /// Whether this node or the owner is joining. A large state takes a while to fetch, but that is
    /// not overload, because it needs only one copy of each map.
    fn is_part_of_join(&self, members: &Members, transfer: &Transfer) -> bool {
        // The join doesn't wait for old messages, so they may arrive after it.
        let message = transfer.name().filter(|name| name.key.starts_with(MESSAGE_PREFIX));
        let deadline =
            message.and_then(|it| members.get(it.owner)?.map().awaits(&it.key)?.entry.deadline);
        let is_old_message = deadline.is_some_and(|it| it <= self.old_messages_until);
        self.helpers.is_some() || transfer.is_for_arrival(members) || is_old_message
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.running.iter().map(|transfer| transfer.window.deadline()).min()
    }

    /// Continues transfers whose answers are finished or overdue, and starts new ones. Set
    /// `is_joining` while this node is fetching a cluster's state.
    pub(super) fn flush(&mut self, cx: &mut Context, is_joining: bool) {
        if !cx.has_joined {
            self.old_messages_until = cx.now + RETENTION;
        }
        if !is_joining {
            self.helpers = None;
        } else if self.helpers.is_none() {
            self.helpers = Some(Helpers::default());
        }
        // Backward, because a transfer that continues moves to the end of the list.
        for index in (0..self.running.len()).rev() {
            self.advance(cx, index);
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
                let transfer = self.running.swap_remove(index);
                self.go_on(cx, transfer, None);
            }
            Step::AskOwner(owner) => {
                let mut transfer = self.running.swap_remove(index);
                transfer.announcer = None;
                self.go_on(cx, transfer, Some(owner));
            }
            Step::End => {
                let mut transfer = self.running.swap_remove(index);
                self.end_request(cx, &mut transfer);
                self.last_window = Some(transfer.window.size());
                if let Some(name) = transfer.name() {
                    self.queue(name.owner);
                }
            }
        }
    }

    /// Learns from the last request of a transfer. Returns whether another one is worth trying.
    fn end_request(&mut self, cx: &mut Context, transfer: &mut Transfer) -> bool {
        self.has_changed = true;
        if let Some(helpers) = &mut self.helpers {
            helpers.measured(transfer.server.to.into(), cx.now - transfer.window.requested());
        }
        if transfer.window.has_timed_out() {
            cx.stats.retries += 1;
        }
        if transfer.window.is_server_silent() {
            self.interrupted = cx.now;
        }
        transfer.window.adapt(&cx.round_trip, &cx.config.limits)
    }

    /// Requests whatever a transfer is still missing, switching to `server` if one is given.
    fn go_on(&mut self, cx: &mut Context, mut transfer: Transfer, server: Option<Path>) {
        let is_worth_trying = self.end_request(cx, &mut transfer);
        if !is_worth_trying {
            if let Some(name) = transfer.name() {
                self.values.remove(&name.owner);
            }
            return;
        }
        if let Some(server) = server.or_else(|| self.next_server(cx, &mut transfer)) {
            transfer.server = server;
        }
        let mut free = self.free(&cx.config.limits, transfer.share());
        if transfer.is_value() && transfer.window.is_postponed() {
            // One member with a small send budget must not hold up everyone else's values.
            free = free.saturating_sub(ROOM_TO_BEGIN);
        }
        self.request(cx, transfer, free);
    }

    /// The server for the next request, if it should change.
    fn next_server(&mut self, cx: &mut Context, transfer: &mut Transfer) -> Option<Path> {
        let Some(announcer) = transfer.announcer else { return other_server(cx, transfer) };
        let window = &transfer.window;
        let should_ask_announcer = window.failures().is_some() || window.has_no_more();
        if should_ask_announcer {
            if window.has_failed()
                && let Some(helpers) = &mut self.helpers
            {
                helpers.remove(transfer.server.to.into());
            }
            transfer.announcer = None;
            return Some(announcer);
        }
        if transfer.is_outpaced() {
            // Only the current server has the snapshot.
            return None;
        }
        let helpers = self.helpers.as_mut()?;
        let helper = helpers.next(&cx.members, &mut cx.rng, announcer.to.into())?;
        helpers::path_without_delay(cx, helper)
    }

    /// Requests at most `free` datagrams, or the smallest useful number if that is more.
    fn request(&mut self, cx: &mut Context, mut transfer: Transfer, free: usize) {
        // Joining doesn't wait for the send budget.
        let is_exempt = self.is_part_of_join(&cx.members, &transfer);
        let Transfer { target, server, window, .. } = &mut transfer;
        match target {
            Target::Entries(entries) => {
                let needed = entries.needed(&cx.members, &cx.config.limits);
                // The server's datagrams may be small, and it sends an update whole or not at all.
                let most = needed.min(free).max(UPDATE_DATAGRAMS);
                let (id, limit) = begin_request(cx, window, server.to.into(), most);
                entries.request(cx, server, id, AnswerLimit { is_exempt, ..limit });
            }
            Target::Value(value) => match value.complete_version() {
                None => {
                    let most = value.needed(cx.room()).min(free.max(1));
                    let (id, limit) = begin_request(cx, window, server.to.into(), most);
                    value.request(cx, server, id, AnswerLimit { is_exempt, ..limit });
                }
                // The value is waiting for its entry, which usually comes with the next rumor.
                Some(max_version) => {
                    if window.has_failed() {
                        let Name { owner, generation, .. } = value.name;
                        let progress = Progress { generation, max_version, gc_version: 0 };
                        let is_recent = true;
                        self.fetch_entries(cx, owner, progress, *server, is_recent);
                    }
                    window.wait_for_data(cx.now, &cx.round_trip);
                }
            },
        }
        self.running.push(transfer);
    }

    /// The number of further datagrams that may be in flight.
    fn free(&self, limits: &Limits, share: Share) -> usize {
        let limit = limits.transfer_datagrams;
        let is_value = share == Share::Values;
        let same_kind = self.running.iter().filter(|transfer| transfer.is_value() == is_value);
        if same_kind.clone().count() >= MAX_TRANSFERS {
            return 0;
        }
        let reserved = if share == Share::FirstEntries { limit / 8 } else { limit / 4 };
        let free_in_total = limit.saturating_sub(in_flight(self.running.iter()));
        let free_in_share = (limit - reserved).saturating_sub(in_flight(same_kind));
        free_in_total.min(free_in_share)
    }

    fn first_window(&self) -> usize {
        self.last_window.map_or(FIRST_WINDOW, |size| size.min(FIRST_WINDOW))
    }

    /// Begins a transfer of data that `source` has announced.
    fn begin(&mut self, cx: &mut Context, target: Target, source: Path, since: Instant) {
        let share = match target {
            Target::Entries(_) => Share::FirstEntries,
            Target::Value(_) => Share::Values,
        };
        // Only the source can tell whether it has anything more, and usually it doesn't.
        let is_question = matches!(&target, Target::Entries(entries) if entries.is_open_ended());
        let helper = match &mut self.helpers {
            Some(helpers) if !is_question => {
                helpers.next(&cx.members, &mut cx.rng, source.to.into())
            }
            _ => None,
        };
        // A token may have arrived since the announcement.
        let source = if source.echo.is_some() { source } else { cx.path_to(source.to.into()) };
        let window = match target {
            Target::Entries(_) => Window::for_entries(self.first_window()),
            Target::Value(_) => Window::new(self.first_window()),
        };
        let transfer = Transfer {
            target,
            server: helper.map_or(source, |helper| cx.path_to(helper)),
            announcer: self.helpers.is_some().then_some(source),
            window,
            since,
        };
        let free = self.free(&cx.config.limits, share);
        self.request(cx, transfer, free);
    }

    /// Requests the map that has waited longest, along with other maps from the same source, for as
    /// long as there is capacity.
    fn begin_entries(&mut self, cx: &mut Context) {
        while self.free(&cx.config.limits, Share::FirstEntries) > 0 {
            let oldest = self.unrequested_entries().min_by_key(|(_, missing)| missing.since);
            let Some((oldest_owner, &oldest)) = oldest else { return };
            let mut owners: Vec<(PeerAddr, u64)> = self
                .unrequested_entries()
                .filter(|(owner, missing)| *owner >= oldest_owner && missing.is_like(&oldest))
                .map(|(owner, missing)| (owner, missing.progress.max_version))
                .take(cx.room() / DIGEST_BYTES)
                .collect();
            // Rumors may have brought some of the entries while they were waiting.
            owners.retain(|(owner, _)| {
                let missing = self.entries.remove(owner);
                missing.is_some_and(|missing| lacks(&cx.members, *owner, &missing.progress))
            });
            if !owners.is_empty() {
                let target = Target::Entries(EntriesTransfer::new(owners, oldest.is_recent));
                self.begin(cx, target, oldest.source, oldest.since);
            }
        }
    }

    /// The maps with missing entries for which no transfer is running.
    fn unrequested_entries(&self) -> impl Iterator<Item = (PeerAddr, &MissingEntries)> {
        let is_running = |owner| self.running.iter().any(|transfer| transfer.has_entries_of(owner));
        let all = self.entries.iter().map(|(owner, missing)| (*owner, missing));
        all.filter(move |(owner, _)| !is_running(*owner))
    }

    /// Requests one value per owner, round-robin.
    fn begin_values(&mut self, cx: &mut Context) {
        while self.free(&cx.config.limits, Share::Values) >= ROOM_TO_BEGIN
            && let Some(owner) = self.turns.pop_front()
        {
            self.begin_next_value(cx, owner);
        }
    }

    fn begin_next_value(&mut self, cx: &mut Context, owner: PeerAddr) {
        // One owner's values share two windows, because they may all come over the same slow link.
        let max_in_flight = 2 * self.first_window();
        let member = cx.members.get(owner).filter(|member| !member.map().has_all_values());
        let Some(member) = member else {
            self.values.remove(&owner);
            return;
        };
        let Some(missing) = self.values.get_mut(&owner) else { return };
        let is_of_owner = |name: &Name| name.owner == owner;
        let running =
            self.running.iter().filter(|transfer| transfer.name().is_some_and(is_of_owner));
        let is_running =
            |key: &Key| running.clone().filter_map(Transfer::name).any(|name| name.key == *key);
        let mut waiting =
            member.map().awaited_after(&missing.last).filter(|(key, _)| !is_running(key));
        let Some(first) = waiting.next() else {
            missing.since = None;
            return;
        };
        if in_flight(running.clone()) >= max_in_flight {
            return;
        }
        let messages = member.map().awaited_messages(self.old_messages_until.max(cx.now));
        let oldest =
            messages.filter(|(key, _)| !is_running(key)).min_by_key(|(_, it)| it.entry.version);
        let is_ordinary = |key: &Key| !key.starts_with(MESSAGE_PREFIX);
        let ordinary = std::iter::once(first).chain(waiting).find(|(key, _)| is_ordinary(key));
        let urgent = oldest.filter(|_| missing.lead < MESSAGE_LEAD);
        let (key, awaited) = urgent.or(ordinary).or(oldest).unwrap_or(first);
        if is_ordinary(key) {
            missing.last = key.clone();
            missing.lead = 0;
        } else {
            missing.lead = missing.lead.saturating_add(awaited.entry.value_id().size);
        }
        let name = Name { owner, generation: member.generation(), key: key.clone() };
        let value = ValueTransfer::new(name, awaited.entry.value_id(), awaited.after);
        let source = missing.source;
        let since = missing.since.unwrap_or(cx.now);
        self.begin(cx, Target::Value(value), source, since);
        self.turns.push_back(owner);
    }
}

/// Begins a request for at most `most` datagrams. Returns its ID and its limit.
pub(super) fn begin_request(
    cx: &mut Context,
    window: &mut Window,
    server: PeerAddr,
    most: usize,
) -> (u32, AnswerLimit) {
    let id = cx.next_request();
    window.request(cx.now, &cx.round_trip, id, server, most);
    (id, window.answer_limit(cx.config.max_datagram))
}

/// Learns the round trip from the first answer to a request. Call it before passing the answer to
/// the window, whose deadlines depend on the estimate.
pub(super) fn measure_round_trip(cx: &mut Context, window: &mut Window, id: u32) {
    if let Some((server, sample)) = window.take_round_trip(cx.now, id) {
        cx.note_round_trip(server, sample);
    }
}

/// Another server for a transfer that doesn't use helpers, if its current one is busy or silent.
fn other_server(cx: &mut Context, transfer: &Transfer) -> Option<Path> {
    if transfer.window.is_queued() && transfer.is_value() {
        // Another member may have the value by now. The request keeps its place in the queue.
        return random_server(cx);
    }
    if transfer.window.is_queued()
        && let Some(publisher) =
            transfer.owner().filter(|owner| is_live_publisher(&cx.members, *owner))
    {
        // A publisher only slows down if it sees that members are falling behind, but it can't
        // serve all of them. So it gets every other request.
        let has_had_its_turn = transfer.server.to == publisher.socket_addr();
        return if has_had_its_turn { random_server(cx) } else { Some(cx.path_to(publisher)) };
    }
    // After unanswered requests, alternate between the owner, which has everything, and random
    // members, so that the owner isn't swamped. A leaving owner still counts, because it stays
    // until its peers have its map.
    let failures = transfer.window.failures()?;
    let is_owners_turn = failures % 2 == 0 || transfer.window.is_final_attempt();
    if is_owners_turn
        && let Some(owner) = transfer.owner()
        && matches!(cx.members.state(owner), Some(MemberState::Alive | MemberState::Left))
    {
        return Some(cx.path_to(owner));
    }
    random_server(cx)
}

fn random_server(cx: &mut Context) -> Option<Path> {
    let peer = cx.sample(1).pop()?;
    Some(cx.path_to(peer))
}

/// Whether to ask an owner for the rest of its map after `server` has sent everything it has. This
/// is worthwhile for a map that is arriving for the first time, because under overload, other
/// members' copies may never be complete. It is also worthwhile if `server` only stood in for the
/// owner, which may be busy or far away.
fn is_worth_asking(members: &Members, owner: PeerAddr, server: &Path, window: &Window) -> bool {
    let is_incomplete = |member: &Member| {
        member.is_arriving() && member.progress().max_version < member.map().owner_version
    };
    let can_be_asked = owner.socket_addr() != server.to && members.is_alive(owner);
    can_be_asked && (window.has_asked(owner) || members.get(owner).is_some_and(is_incomplete))
}

fn is_live_publisher(members: &Members, owner: PeerAddr) -> bool {
    let has_published = |member: &Member| member.map().get(COUNT_KEY).is_some();
    members.is_alive(owner) && members.get(owner).is_some_and(has_published)
}

fn is_arriving(members: &Members, owner: PeerAddr) -> bool {
    members.get(owner).is_some_and(Member::is_arriving)
}

fn in_flight<'a>(transfers: impl Iterator<Item = &'a Transfer>) -> usize {
    transfers.map(|transfer| transfer.window.in_flight()).sum()
}

/// Whether a copy with this progress has entries that are missing here.
fn lacks(members: &Members, owner: PeerAddr, progress: &Progress) -> bool {
    let member = members.of_generation(owner, progress.generation);
    member.is_some_and(|member| member.progress().is_behind(progress))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::state::ValueId;

    #[test]
    fn large_values_leave_room_for_entries() {
        let cx = &mut Context::with_peers(1);
        let mut transfers = Transfers::default();
        let owner = cx.members.alive()[0];
        while transfers.free(&cx.config.limits, Share::Values) > 0 {
            let name = Name { owner, generation: 1, key: "large".into() };
            let value = ValueTransfer::new(name, ValueId { size: 60_000, hash: 1 }, 0);
            transfers.begin(cx, Target::Value(value), cx.path_to(owner), cx.now);
        }
        assert_eq!(
            transfers.free(&cx.config.limits, Share::Entries),
            cx.config.limits.transfer_datagrams / 4
        );
    }
}
