//! Transfers: a node fetches the entries and large values that rumors do not carry.
//!
//! The receiver sets the pace, with a bounded number of datagrams in flight. Beyond that, owners
//! take turns, and a transfer that has begun finishes.

mod assembly;
mod entries;
mod server;
mod value;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::context::Context;
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::Progress;
use crate::protocol::wire::{DIGEST_BYTES, DeltaMessage, Piece, UPDATE_DATAGRAMS};
use crate::stats::Refusal;
use crate::value::Key;

use entries::EntriesTransfer;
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

#[derive(Debug)]
struct Transfer {
    target: Target,
    server: Path,
    window: Window,
    /// The time since which the data is known to be missing.
    since: Instant,
}

impl Transfer {
    fn name(&self) -> Option<&Name> {
        if let Target::Value(value) = &self.target { Some(&value.name) } else { None }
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
            self.running[index].window.refused(cx, &piece.fragment);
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
        transfer.window.answered(cx, id);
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
        if cx.now - transfer.since > BEHIND_AFTER + cx.round_trip.mean() * 4 {
            self.behind_until = cx.now + BEHIND_AFTER / 2;
        }
        Ok(transfer)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.running.iter().map(|transfer| transfer.window.deadline()).min()
    }

    /// Continues the transfers whose answers have ended or are overdue, and begins new ones.
    pub(super) fn flush(&mut self, cx: &mut Context) {
        for index in (0..self.running.len()).rev() {
            let Transfer { target, server, window, .. } = &mut self.running[index];
            let is_due = window.deadline() <= cx.now;
            let has_ended = match target {
                Target::Entries(entries) => {
                    entries.owners().next().is_none() || window.is_complete()
                }
                Target::Value(value) => {
                    (is_due || value.complete_version().is_some()) && value.finish(cx, server.to)
                }
            };
            if has_ended {
                let mut transfer = self.running.swap_remove(index);
                transfer.window.adapt(cx);
                (self.last_window, self.has_changed) = (Some(transfer.window.size()), true);
                transfer.name().into_iter().for_each(|name| self.queue(name.owner));
            } else if is_due {
                let transfer = self.running.swap_remove(index);
                self.go_on(cx, transfer, None);
            }
        }
        if std::mem::take(&mut self.has_changed) {
            self.begin_entries(cx);
            self.begin_values(cx);
        }
    }

    /// Requests what a transfer still lacks. After requests without an answer, other members are
    /// asked in turn: the owner, which has everything, and random ones, so that not all ask it.
    fn go_on(&mut self, cx: &mut Context, mut transfer: Transfer, server: Option<Path>) {
        self.has_changed = true;
        if !transfer.window.adapt(cx) {
            transfer.name().and_then(|name| self.values.remove(&name.owner));
            return;
        }
        let owner = match &transfer.target {
            Target::Entries(entries) => entries.owners().next(),
            Target::Value(value) => Some(value.name.owner),
        };
        // A member that leaves stays until others have its map.
        let owner = owner.filter(|owner| {
            matches!(cx.members.state(*owner), Some(PeerState::Alive | PeerState::Left))
        });
        let other = transfer.window.failures().and_then(|failures| {
            owner.filter(|_| failures % 2 == 0).or_else(|| cx.sample(1).pop())
        });
        transfer.server = server.or(other.map(|peer| cx.path_to(peer))).unwrap_or(transfer.server);
        self.request(cx, transfer);
    }

    fn request(&mut self, cx: &mut Context, mut transfer: Transfer) {
        let free = self.free(cx, transfer.name().is_some()).max(1);
        let Transfer { target, server, window, .. } = &mut transfer;
        match target {
            Target::Entries(entries) => {
                // The server's datagrams may be small, and it sends an update whole or not at all.
                let most = entries.needed(cx).min(free).max(UPDATE_DATAGRAMS);
                let (id, limit) = window.request(cx, most);
                entries.request(cx, server, id, limit);
            }
            Target::Value(value) => match value.complete_version() {
                None => {
                    let (id, limit) = window.request(cx, value.needed(cx).min(free));
                    value.request(cx, server, id, limit);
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

    /// The number of further datagrams that may be in flight. Entries and values may each use three
    /// quarters of the limit, so that neither waits for the other.
    fn free(&self, cx: &Context, is_value: bool) -> usize {
        let limit = cx.config.limits.transfer_datagrams;
        let same = self.running.iter().filter(|transfer| transfer.name().is_some() == is_value);
        if same.clone().count() >= MAX_TRANSFERS {
            return 0;
        }
        let free = limit.saturating_sub(in_flight(self.running.iter()));
        free.min((limit - limit / 4).saturating_sub(in_flight(same)))
    }

    fn first_window(&self) -> usize {
        self.last_window.map_or(FIRST_WINDOW, |size| size.min(FIRST_WINDOW))
    }

    fn begin(&mut self, cx: &mut Context, target: Target, server: Path, since: Instant) {
        let window = Window::new(self.first_window());
        self.request(cx, Transfer { target, server, window, since });
    }

    /// Requests the maps that have waited longest, together with others of the same source.
    fn begin_entries(&mut self, cx: &mut Context) {
        while self.free(cx, false) > 0 {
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
        while self.free(cx, true) >= MIN_WINDOW / 2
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
        while transfers.free(cx, true) > 0 {
            let name = Name { owner, generation: 1, key: "large".into() };
            let value = ValueTransfer::new(name, ValueId { size: 60_000, hash: 1 }, 0);
            transfers.begin(cx, Target::Value(value), cx.path_to(owner), cx.now);
        }
        assert_eq!(transfers.free(cx, false), cx.config.limits.transfer_datagrams / 4);
    }
}
