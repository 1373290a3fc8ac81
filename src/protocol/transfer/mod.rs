//! Transfers: a node fetches the entries and large values that rumors do not carry.
//!
//! The receiver sets the pace, with a bounded number of datagrams in flight. Beyond that, owners
//! take turns, and a transfer that has begun finishes.

mod assembly;
mod budget;
mod entries;
mod helpers;
mod server;
mod snapshots;
mod value;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::context::Context;
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Member, Members, Progress};
use crate::protocol::wire::{
    AnswerLimit, DIGEST_BYTES, DeltaMessage, End, Piece, UPDATE_DATAGRAMS,
};
use crate::stats::Refusal;
use crate::value::Key;

use entries::EntriesTransfer;
use helpers::Helpers;
pub(super) use server::Server;
use value::{Name, ValueTransfer};
use window::{FIRST_WINDOW, MIN_WINDOW, Window};

/// The most transfers of each kind at once.
const MAX_TRANSFERS: usize = 64;
/// A node is behind while it receives data that has waited for this time and four round trips.
const BEHIND_AFTER: Duration = Duration::from_secs(1);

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
    /// The first request of a transfer of entries may use an eighth more, so that a few missing
    /// entries don't wait for a large map.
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
    /// The time since which the data is known to be missing.
    since: Instant,
}

impl Transfer {
    fn name(&self) -> Option<&Name> {
        if let Target::Value(value) = &self.target { Some(&value.name) } else { None }
    }

    /// Whether the last request went to a helper other than the announcer.
    fn asks_helper(&self) -> bool {
        self.announcer.is_some_and(|announcer| announcer.to != self.server.to)
    }

    fn is_outpaced(&self) -> bool {
        matches!(&self.target, Target::Entries(entries) if entries.is_outpaced())
    }

    fn share(&self) -> Share {
        if self.name().is_some() { Share::Values } else { Share::Entries }
    }

    /// The owner of the value, or of the first map.
    fn owner(&self) -> Option<Peer> {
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

    fn has_entries_of(&self, owner: Peer) -> bool {
        matches!(&self.target, Target::Entries(entries) if entries.owners().any(|its| its == owner))
    }
}

/// A map with entries that are not requested yet.
#[derive(Clone, Copy, Debug)]
struct MissingEntries {
    source: Path,
    /// The progress of the source.
    progress: Progress,
    is_recent: bool,
    since: Instant,
}

/// A map with large values that have not arrived.
#[derive(Debug)]
struct MissingValues {
    source: Path,
    /// The key that was requested last. Keys take turns too.
    last: Key,
    /// The time since which some of the values wait for their requests.
    since: Option<Instant>,
}

/// All transfers to this node.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    running: Vec<Transfer>,
    entries: BTreeMap<Peer, MissingEntries>,
    values: BTreeMap<Peer, MissingValues>,
    /// The owners in `values` that wait for their next turn.
    turns: VecDeque<Peer>,
    /// The window that the last transfer has reached.
    last_window: Option<usize>,
    /// Whether a transfer may end or begin.
    has_changed: bool,
    behind_until: Instant,
    /// `Some` while this node is joining.
    helpers: Option<Helpers>,
}

impl Transfers {
    /// Fetches a map from `source`, unless it reaches this progress before.
    pub(super) fn fetch_entries(
        &mut self,
        cx: &Context,
        owner: Peer,
        progress: Progress,
        source: Path,
        is_recent: bool,
    ) {
        if lacks(cx, owner, &progress) {
            let new = MissingEntries { source, progress, is_recent, since: cx.now };
            let missing = self.entries.entry(owner).or_insert(new);
            if !progress.is_behind(&missing.progress) {
                (missing.source, missing.progress) = (source, progress);
            }
            self.has_changed = true;
        }
    }

    /// Fetches the large values of a map from `source`.
    pub(super) fn fetch_values(&mut self, cx: &Context, owner: Peer, source: Path) {
        let new = || MissingValues { source, last: "".into(), since: None };
        let missing = self.values.entry(owner).or_insert_with(new);
        (missing.source, missing.since) = (source, missing.since.or(Some(cx.now)));
        self.queue(owner);
    }

    fn queue(&mut self, owner: Peer) {
        if !self.turns.contains(&owner) {
            self.turns.push_back(owner);
        }
        self.has_changed = true;
    }

    /// Asks again for the values of live owners that were given up.
    pub(super) fn handle_interval(&mut self, cx: &Context) {
        for owner in cx.members.awaiting().filter(|owner| cx.members.is_alive(*owner)) {
            if !self.values.contains_key(&owner) {
                self.fetch_values(cx, owner, cx.path_to(owner));
            }
        }
    }

    /// Whether data is missing for longer than a transfer should take.
    pub(super) fn is_behind(&self, now: Instant) -> bool {
        now < self.behind_until
    }

    /// Whether entries are on their way that were missing at this time already.
    pub(super) fn is_fetching_since(&self, time: Instant) -> bool {
        let running = self.running.iter().filter(|transfer| transfer.name().is_none());
        let waiting = self.entries.values().map(|missing| missing.since);
        running.map(|transfer| transfer.since).chain(waiting).any(|since| since <= time)
    }

    /// Whether a snapshot of this map is on its way.
    pub(super) fn is_fetching_snapshot(&self, owner: Peer) -> bool {
        self.running.iter().any(|transfer| transfer.is_outpaced() && transfer.has_entries_of(owner))
    }

    /// The number of maps with missing entries or values.
    pub(super) fn backlog(&self) -> usize {
        let running = self.running.iter().filter(|transfer| transfer.name().is_none());
        self.entries.len() + self.values.len() + running.count()
    }

    /// Refuses the answers that may have waited in the socket, because their TTLs are too long.
    pub(super) fn resume(&mut self) {
        self.running.iter_mut().for_each(|transfer| transfer.window.cancel_requests());
    }

    pub(super) fn handle_delta(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        message: &DeltaMessage<'_>,
    ) -> Result<(), Refusal> {
        if message.fragment.end == End::Queued {
            let index = self.find(message.fragment.id)?;
            self.running[index].window.queued(cx, message.fragment.id);
            return Ok(());
        }
        let Transfer { target, server, window, .. } = self.answered(cx, message.fragment.id)?;
        let Target::Entries(entries) = target else { return Err(Refusal::Unsolicited) };
        let is_useful = entries.put_all(cx, server, message.deltas(sender.generation), cx.now);
        window.arrived(cx, &message.fragment, sender.size, is_useful);
        Ok(())
    }

    pub(super) fn handle_piece(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        piece: &Piece<'_>,
    ) -> Result<(), Refusal> {
        if piece.bytes.is_empty() {
            let index = self.find(piece.fragment.id)?;
            let transfer = &mut self.running[index];
            if transfer.asks_helper() {
                // Even a promise is no use. The helper may be joining too, and waiting for this
                // node.
                transfer.window.rejected(cx, piece.fragment.id);
            } else {
                transfer.window.refused(cx, &piece.fragment);
            }
            return Ok(());
        }
        let Transfer { target, server, window, .. } = self.answered(cx, piece.fragment.id)?;
        let is_useful = match target {
            Target::Entries(entries) => entries.put_piece(cx, server, piece, sender.generation)?,
            Target::Value(value) => value.put(cx, piece),
        };
        window.arrived(cx, &piece.fragment, sender.size, is_useful);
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
        transfer.window.rejected(cx, id);
        transfer.window.cancel_requests();
        self.go_on(cx, transfer, Some(cx.source(sender)));
        Ok(())
    }

    fn is_fetching(&self, name: &Name) -> bool {
        self.running.iter().any(|transfer| transfer.name() == Some(name))
    }

    fn find(&self, id: u32) -> Result<usize, Refusal> {
        self.running.iter().position(|its| its.window.has_request(id)).ok_or(Refusal::Unsolicited)
    }

    /// The transfer for which data has arrived.
    fn answered(&mut self, cx: &Context, id: u32) -> Result<&mut Transfer, Refusal> {
        let index = self.find(id)?;
        let transfer = &mut self.running[index];
        let is_late = cx.now - transfer.since > BEHIND_AFTER + cx.round_trip.mean() * 4;
        // A large state takes a while to fetch, but that is no overload.
        if is_late && self.helpers.is_none() && !transfer.is_for_arrival(&cx.members) {
            self.behind_until = cx.now + BEHIND_AFTER / 2;
        }
        Ok(transfer)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.running.iter().map(|transfer| transfer.window.deadline()).min()
    }

    /// Continues the transfers whose answers have ended or are overdue, and begins new ones.
    /// `is_joining` while this node is fetching the state of a cluster.
    pub(super) fn flush(&mut self, cx: &mut Context, is_joining: bool) {
        if is_joining != self.helpers.is_some() {
            self.helpers = is_joining.then(Helpers::default);
        }
        for index in (0..self.running.len()).rev() {
            let asks_helper = self.running[index].asks_helper();
            let Transfer { target, server, window, .. } = &mut self.running[index];
            let is_due = window.deadline() <= cx.now || asks_helper && window.has_no_more();
            let mut next_server = None;
            let has_ended = match target {
                Target::Entries(entries) => {
                    if window.is_complete() && !asks_helper {
                        next_server = owner_of_the_rest(cx, entries, server);
                    }
                    entries.owners().next().is_none()
                }
                Target::Value(value) => {
                    (is_due || value.complete_version().is_some()) && value.finish(cx, server.to)
                }
            };
            if has_ended {
                let mut transfer = self.running.swap_remove(index);
                self.end_request(cx, &mut transfer);
                self.last_window = Some(transfer.window.size());
                if let Some(name) = transfer.name() {
                    self.queue(name.owner);
                }
            } else if is_due || next_server.is_some() {
                let mut transfer = self.running.swap_remove(index);
                if next_server.is_some() {
                    transfer.announcer = None;
                }
                self.go_on(cx, transfer, next_server);
            }
        }
        if std::mem::take(&mut self.has_changed) {
            self.begin_entries(cx);
            self.begin_values(cx);
        }
    }

    /// Learns from the last request of a transfer. Returns whether another one is worth trying.
    fn end_request(&mut self, cx: &mut Context, transfer: &mut Transfer) -> bool {
        self.has_changed = true;
        if let Some(helpers) = &mut self.helpers {
            helpers.measured(transfer.server.to.into(), cx.now - transfer.window.requested());
        }
        transfer.window.adapt(cx)
    }

    /// Requests what a transfer still lacks, from `server` if there is one.
    fn go_on(&mut self, cx: &mut Context, mut transfer: Transfer, server: Option<Path>) {
        if !self.end_request(cx, &mut transfer) {
            transfer.name().and_then(|name| self.values.remove(&name.owner));
            return;
        }
        if let Some(server) = server.or_else(|| self.next_server(cx, &mut transfer)) {
            transfer.server = server;
        }
        let free = self.free(cx, transfer.share());
        self.request(cx, transfer, free);
    }

    /// The server for the next request, if it should change.
    fn next_server(&mut self, cx: &mut Context, transfer: &mut Transfer) -> Option<Path> {
        let failures = transfer.window.failures();
        if let Some(announcer) = transfer.announcer {
            if failures.is_some() || transfer.window.has_no_more() {
                if let Some(helpers) =
                    self.helpers.as_mut().filter(|_| transfer.window.has_failed())
                {
                    helpers.remove(transfer.server.to.into());
                }
                return transfer.announcer.take();
            }
            // Only the present server has the snapshot.
            let helpers = self.helpers.as_mut().filter(|_| !transfer.is_outpaced())?;
            let helper = helpers.next(cx, announcer.to.into())?;
            return helpers::path_without_delay(cx, helper);
        }
        if transfer.window.is_queued() && transfer.name().is_some() {
            // Another member may have the value by now. The request keeps its place in the queue.
            return cx.sample(1).pop().map(|peer| cx.path_to(peer));
        }
        // After requests without an answer, other members are asked in turn: the owner, which has
        // everything, and random ones, so that not all ask it. A member that leaves stays until
        // others have its map.
        let is_owners_turn = failures? % 2 == 0;
        let owner = transfer.owner().filter(|owner| {
            matches!(cx.members.state(*owner), Some(PeerState::Alive | PeerState::Left))
        });
        let other = owner.filter(|_| is_owners_turn).or_else(|| cx.sample(1).pop());
        other.map(|peer| cx.path_to(peer))
    }

    /// Sends a request for at most `free` datagrams, or for the fewest that are of any use.
    fn request(&mut self, cx: &mut Context, mut transfer: Transfer, free: usize) {
        // Joining doesn't wait for the send budget, because it needs only one copy of each map.
        let is_exempt = self.helpers.is_some() || transfer.is_for_arrival(&cx.members);
        let Transfer { target, server, window, .. } = &mut transfer;
        match target {
            Target::Entries(entries) => {
                // The server's datagrams may be small, and it sends an update whole or not at all.
                let most = entries.needed(cx).min(free).max(UPDATE_DATAGRAMS);
                let (id, limit) = window.request(cx, server.to.into(), most);
                entries.request(cx, server, id, AnswerLimit { is_exempt, ..limit });
            }
            Target::Value(value) => match value.complete_version() {
                None => {
                    let (id, limit) =
                        window.request(cx, server.to.into(), value.needed(cx).min(free.max(1)));
                    value.request(cx, server, id, AnswerLimit { is_exempt, ..limit });
                }
                // The value waits for its entry. The next rumor usually brings it.
                Some(max_version) => {
                    if window.has_failed() {
                        let Name { owner, generation, .. } = value.name;
                        let progress = Progress { generation, max_version, gc_version: 0 };
                        self.fetch_entries(cx, owner, progress, *server, true);
                    }
                    window.wait_for_data(cx);
                }
            },
        }
        self.running.push(transfer);
    }

    /// The number of further datagrams that may be in flight.
    fn free(&self, cx: &Context, share: Share) -> usize {
        let limit = cx.config.limits.transfer_datagrams;
        let is_value = share == Share::Values;
        let same = self.running.iter().filter(|transfer| transfer.name().is_some() == is_value);
        if same.clone().count() >= MAX_TRANSFERS {
            return 0;
        }
        let reserved = if share == Share::FirstEntries { limit / 8 } else { limit / 4 };
        let free = limit.saturating_sub(in_flight(self.running.iter()));
        free.min((limit - reserved).saturating_sub(in_flight(same)))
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
        let helpers = self.helpers.as_mut().filter(|_| !is_question);
        let helper = helpers.and_then(|helpers| helpers.next(cx, source.to.into()));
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
        self.request(cx, transfer, self.free(cx, share));
    }

    /// Requests the maps that have waited longest, together with others of the same source.
    fn begin_entries(&mut self, cx: &mut Context) {
        while self.free(cx, Share::FirstEntries) > 0 {
            let is_running = |owner: Peer| self.running.iter().any(|its| its.has_entries_of(owner));
            let ready = self.entries.iter().filter(|(owner, _)| !is_running(**owner));
            let Some((oldest, &first)) = ready.clone().min_by_key(|(_, missing)| missing.since)
            else {
                return;
            };
            let is_alike = |other: &MissingEntries| {
                (other.source.to, other.is_recent) == (first.source.to, first.is_recent)
            };
            let alike = ready.filter(|(owner, other)| *owner >= oldest && is_alike(other));
            let owners = alike.map(|(owner, missing)| (*owner, missing.progress.max_version));
            let mut owners: Vec<_> = owners.take(cx.room() / DIGEST_BYTES).collect();
            owners.retain(|(owner, _)| {
                self.entries
                    .remove(owner)
                    .is_some_and(|missing| lacks(cx, *owner, &missing.progress))
            });
            if !owners.is_empty() {
                let target = Target::Entries(EntriesTransfer::new(owners, first.is_recent));
                self.begin(cx, target, first.source, first.since);
            }
        }
    }

    /// Requests one value of each owner in turn. The values of one owner share two windows, because
    /// they may all come over the same slow link.
    fn begin_values(&mut self, cx: &mut Context) {
        while self.free(cx, Share::Values) >= MIN_WINDOW / 2
            && let Some(owner) = self.turns.pop_front()
        {
            let member = cx.members.get(owner).filter(|member| !member.map().has_all_values());
            let window = self.first_window();
            let Some((member, missing)) = member.zip(self.values.get_mut(&owner)) else {
                self.values.remove(&owner);
                continue;
            };
            let running = self
                .running
                .iter()
                .filter(|its| its.name().is_some_and(|name| name.owner == owner));
            let is_running =
                |key: &Key| running.clone().flat_map(Transfer::name).any(|name| name.key == *key);
            let next = member.map().awaited_after(&missing.last).find(|(key, _)| !is_running(key));
            let Some((key, awaited)) = next else {
                missing.since = None;
                continue;
            };
            if in_flight(running) < 2 * window {
                missing.last = key.clone();
                let name = Name { owner, generation: member.generation(), key: key.clone() };
                let value = ValueTransfer::new(name, awaited.entry.value_id(), awaited.after);
                let (source, since) = (missing.source, missing.since.unwrap_or(cx.now));
                self.begin(cx, Target::Value(value), source, since);
                self.turns.push_back(owner);
            }
        }
    }
}

/// Gives up the maps that remain after the server has sent all that it has, except those that still
/// have to arrive. Returns the owner of the first one: under overload, the copies of other members
/// may never be complete.
fn owner_of_the_rest(cx: &Context, entries: &mut EntriesTransfer, server: &Path) -> Option<Path> {
    entries.retain(|owner| {
        let is_incomplete = |member: &Member| {
            member.is_arriving() && member.progress().max_version < member.map().owner_version
        };
        let can_be_asked = owner.addr() != server.to && cx.members.is_alive(owner);
        can_be_asked && cx.members.get(owner).is_some_and(is_incomplete)
    });
    entries.owners().next().map(|owner| cx.path_to(owner))
}

fn is_arriving(members: &Members, owner: Peer) -> bool {
    members.get(owner).is_some_and(Member::is_arriving)
}

fn in_flight<'a>(transfers: impl Iterator<Item = &'a Transfer>) -> usize {
    transfers.map(|transfer| transfer.window.in_flight()).sum()
}

/// Whether a copy with this progress has entries that are missing here.
fn lacks(cx: &Context, owner: Peer, progress: &Progress) -> bool {
    let member = cx.members.of_generation(owner, progress.generation);
    member.is_some_and(|member| member.progress().is_behind(progress))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::state::ValueId;

    #[test]
    fn large_values_leave_room_for_entries() {
        let (cx, mut transfers) = (&mut Context::with_peers(1), Transfers::default());
        let owner = cx.members.alive()[0];
        while transfers.free(cx, Share::Values) > 0 {
            let name = Name { owner, generation: 1, key: "large".into() };
            let value = ValueTransfer::new(name, ValueId { size: 60_000, hash: 1 }, 0);
            transfers.begin(cx, Target::Value(value), cx.path_to(owner), cx.now);
        }
        assert_eq!(transfers.free(cx, Share::Entries), cx.config.limits.transfer_datagrams / 4);
    }
}
