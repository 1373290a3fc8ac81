//! The effects of member records: the states of peers, and answers to false claims about this node.

use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use log::Level;

use crate::event::Event;
use crate::instant::Instant;
use crate::node::paths::Sender;
use crate::node::{Core, Output};
use crate::peer::{Peer, PeerState};
use crate::protocol::state::{Change, OwnMap, Record, Status};
use crate::stats::Refusal;

/// A wall clock before 2020 was never set, and may show the same time at each start. In
/// milliseconds since 1970.
const YEAR_2020_MS: u64 = 1_577_836_800_000;
/// A generation that has to exceed another one is drawn at random from this many above it, so that
/// two runs rarely draw the same.
const GENERATION_SPREAD: u64 = 32_768;
/// The largest plausible distance between two generations: 278 years. Clocks may be years off.
const MAX_GENERATION_JUMP: u64 = 1 << 43;
/// The most new members in one comparison that start rumors. If there are more, this node itself
/// has just joined.
const MAX_NEW: usize = 8;
/// After this many intervals, a member that returned has compared all records with the others.
const RETURNED_INTERVALS: u32 = 3;
/// If all members receive the same doubtful report, about this many pass it on to the member that
/// it is about.
const ASKING: usize = 8;

/// The generation of a run that starts now.
pub(super) fn first_generation(unix_ms: u64, rng: &mut Rng) -> u64 {
    unix_ms.max(1) + if unix_ms < YEAR_2020_MS { rng.u64(..GENERATION_SPREAD) } else { 0 }
}

/// The result of applying a member record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Learnt {
    /// The record introduced a member, or a later run of one.
    pub(super) is_new_run: bool,
    /// The record changed something, or this node lacks entries that the sender has.
    pub(super) is_new: bool,
    /// This node lacks entries that the sender has.
    pub(super) lacks_entries: bool,
    /// The sender's copy of the map is complete. The copy here has the same versions, but differs.
    pub(super) is_conflict: bool,
    /// The GC version in the record is above all versions of a map that is complete here. It may be
    /// forged.
    pub(super) is_impossible: bool,
    /// The record reports a member as failed or forgotten that may be alive. Pass the record on to
    /// that member, which refutes it.
    pub(super) is_doubtful: bool,
}

impl Core {
    /// Applies a record that another member sent.
    pub(super) fn learn(
        &mut self,
        now: Instant,
        record: &Record,
        sender: &Sender,
        out: &mut Output,
    ) -> Learnt {
        let from = sender.from;
        if record.peer == self.me() {
            self.check_own_record(now, record, from, out);
            return Learnt::default();
        }
        let known =
            self.members.get(record.peer).map(|member| (member.generation(), member.state()));
        let is_alive = record.status.state() == PeerState::Alive;
        let generation = record.progress.generation;
        // `Failed` and `Forgotten` are claims of other members, and may be false. `Left` comes from
        // the member itself.
        let is_reported_lost =
            matches!(record.status.state(), PeerState::Failed | PeerState::Forgotten);
        let is_new = match known {
            // Only members that are alive are added.
            None => is_alive && self.add_peer(now, record, from, out),
            Some((run, _)) if generation > run => {
                let is_plausible = self.is_plausible(now, run, record, from, out);
                if is_plausible {
                    self.begin_run(now, record, out);
                }
                is_plausible
            }
            Some((run, _)) if generation < run => return Learnt::default(),
            Some((_, PeerState::Forgotten)) if is_alive => {
                let is_back = self
                    .members
                    .get(record.peer)
                    .is_some_and(|member| member.is_changed_by(record.status));
                if is_back {
                    self.begin_run(now, record, out);
                }
                is_back
            }
            Some((_, PeerState::Forgotten)) => {
                // The peer stays forgotten. Its status rises, so that no record with a lower one
                // brings it back.
                self.members.change(record.peer, |member| {
                    let status = record.status.max(member.status());
                    member.change_state(now, status, PeerState::Forgotten);
                });
                false
            }
            Some((_, PeerState::Alive))
                if is_reported_lost && self.watchers.hears(self.clock.at(now), record.peer) =>
            {
                return Learnt { is_doubtful: true, ..Learnt::default() };
            }
            Some((_, PeerState::Alive))
                if is_reported_lost && self.may_be_outdated(now, sender.peer, record.peer) =>
            {
                let is_doubtful = self.rng.usize(..=self.members.alive().len()) < ASKING;
                return Learnt { is_doubtful, ..Learnt::default() };
            }
            Some(_) => self.set_status(now, record.peer, record.status, None, out),
        };
        let is_new_run = is_new
            && self.members.get(record.peer).map(|member| member.generation())
                != known.map(|(run, _)| run);
        Learnt { is_new_run, ..self.compare_maps(record, is_new, out) }
    }

    /// Whether a report of a failure may be from before the end of a partition, in which each side
    /// reports the other one as failed. That is so if this node, the sender or the reported member
    /// has just joined or returned. Such reports are ignored, but some nodes pass them on to the
    /// member, so that it refutes them.
    fn may_be_outdated(&self, now: Instant, sender: Peer, reported: Peer) -> bool {
        let is_recent = |since: Instant| now - since < self.config.interval * RETURNED_INTERVALS;
        let is_new = |peer: Peer| {
            self.members.get(peer).is_none_or(|member| {
                member.state() != PeerState::Alive || is_recent(member.since())
            })
        };
        self.returned.is_some_and(is_recent) || is_new(sender) || is_new(reported)
    }

    /// Writes to the map of this node, and spreads the change. Returns whether there was one.
    pub(super) fn write(
        &mut self,
        now: Instant,
        write: impl FnOnce(&mut OwnMap) -> Option<Change>,
        out: &mut Output,
    ) -> bool {
        let from = self.members.own().progress().max_version;
        let Some(change) = self.members.change_own(write) else { return false };
        out.events.push(event_of(self.me(), self.generation(), change));
        self.rumors.add(now, self.me(), from);
        true
    }

    /// Starts rumors about new members, unless there are so many that this node is the newcomer.
    pub(super) fn introduce(&mut self, now: Instant, new: &[Peer]) {
        for peer in new.iter().filter(|_| new.len() <= MAX_NEW) {
            self.rumors.add(now, *peer, 0);
        }
    }

    fn compare_maps(&mut self, record: &Record, is_new: bool, out: &mut Output) -> Learnt {
        let theirs = record.progress;
        let Some(member) = self.members.get(record.peer) else {
            return Learnt { is_new, ..Learnt::default() };
        };
        let (mine, state) = (member.record(record.peer), member.state());
        if mine.progress.generation != theirs.generation || state == PeerState::Forgotten {
            return Learnt { is_new, ..Learnt::default() };
        }
        let lacks_entries = mine.progress.is_behind(&theirs);
        let is_comparable = mine.progress == theirs && record.sum.is_some();
        // Equal checksums show that this copy has all entries, even if it counts as incomplete. For
        // example, it may wait for a version that a forged delta has claimed.
        let is_complete = is_comparable
            && mine.sum.is_none()
            && member.map().has_all_values()
            && record.sum == Some(member.map().sum());
        let is_conflict = is_comparable
            && !is_complete
            && mine.sum != record.sum
            && member.may_refetch(|bytes| !self.is_short_of_memory(bytes));
        // A forged GC version keeps the sender's copy in transfer. Only the owner can correct it.
        let is_impossible = theirs.in_transfer()
            && theirs.gc_version > mine.progress.max_version
            && mine.sum.is_some();
        let adopts_gc_version = theirs.gc_version > mine.progress.gc_version
            && mine.progress.max_version >= theirs.gc_version;
        if adopts_gc_version {
            self.members.change(record.peer, |member| {
                member.change_copy(|copy| {
                    copy.adopt_gc_version(theirs.generation, theirs.gc_version)
                });
            });
        }
        if is_complete {
            let (generation, events) = (theirs.generation, &mut out.events);
            let changed = |change| events.push(event_of(record.peer, generation, change));
            self.members
                .change(record.peer, |member| member.change_copy(|copy| copy.complete(changed)));
        }
        let is_new = is_new || lacks_entries;
        Learnt { is_new, lacks_entries, is_conflict, is_impossible, ..Learnt::default() }
    }

    /// Adds an unknown peer. Returns `false` if it was refused.
    fn add_peer(
        &mut self,
        now: Instant,
        record: &Record,
        from: SocketAddr,
        out: &mut Output,
    ) -> bool {
        if !self.can_reach(record.peer) {
            self.refuse(now, Refusal::BadAddress, from, out);
            return false;
        }
        if !self.is_plausible(now, 0, record, from, out) {
            return false;
        }
        if self.members.len() >= self.config.limits.peers {
            let Some(replaced) = self.members.replaceable() else {
                self.refuse(now, Refusal::TooManyPeers, from, out);
                return false;
            };
            self.forget_here(now, replaced, out);
            self.members.remove(replaced);
        }
        self.members.insert(now, record);
        self.run_began(record, None, Vec::new(), out);
        if self.members.alive().len() == 1 {
            // No other member has received what this node wrote while it was joining.
            self.rumors.add(now, self.me(), 0);
        }
        true
    }

    /// Whether all members can have this peer. A loopback address means another node on each host,
    /// so either all members have one, or none.
    pub(super) fn can_reach(&self, peer: Peer) -> bool {
        let is_loopback = |peer: Peer| peer.addr().ip().is_loopback();
        peer.unreachable_because().is_none() && is_loopback(peer) == is_loopback(self.me())
    }

    fn is_plausible(
        &mut self,
        now: Instant,
        known: u64,
        record: &Record,
        from: SocketAddr,
        out: &mut Output,
    ) -> bool {
        let highest = known.max(self.generation()).saturating_add(MAX_GENERATION_JUMP);
        let is_plausible = record.progress.generation <= highest;
        if !is_plausible {
            self.refuse(now, Refusal::FutureGeneration, from, out);
        }
        is_plausible
    }

    /// Starts a later run of a known peer, or restores a peer that was forgotten by mistake.
    fn begin_run(&mut self, now: Instant, record: &Record, out: &mut Output) {
        let peer = record.peer;
        let before = self.members.get(peer).map(|member| member.state());
        // If the map of the new run is empty, the old entries disappear at once.
        let mut changes = Vec::new();
        self.members.change(peer, |member| {
            member.begin_run(now, record, |change| changes.push(change));
            member.set_status(now, record.status);
        });
        self.watchers.restarted(self.clock.at(now), peer);
        self.run_began(record, before, changes, out);
    }

    /// Publishes the events of a new run.
    fn run_began(
        &mut self,
        record: &Record,
        before: Option<PeerState>,
        changes: Vec<Change>,
        out: &mut Output,
    ) {
        let (peer, generation) = (record.peer, record.progress.generation);
        out.events.push(Event::NewPeer { peer, generation });
        out.events.extend(changes.into_iter().map(|change| event_of(peer, generation, change)));
        self.state_changed(peer, before, None, out);
    }

    /// Changes the status of a peer if the new one is higher, or confirms that it is alive. Returns
    /// whether it changed anything. `phi` is the suspicion level, if this node detected a failure.
    pub(super) fn set_status(
        &mut self,
        now: Instant,
        peer: Peer,
        status: Status,
        phi: Option<f64>,
        out: &mut Output,
    ) -> bool {
        let Some(member) = self.members.get(peer).filter(|member| member.is_changed_by(status))
        else {
            return false;
        };
        let (before, version) = (member.state(), member.progress().max_version);
        if status == member.status() {
            // An equal status is a sign of life of a peer that this node reported as failed during
            // an isolation. So the isolation has ended.
            self.returned = Some(now);
        }
        self.members.change(peer, |member| member.set_status(now, status));
        self.rumors.add(now, peer, version);
        if before != status.state() {
            self.state_changed(peer, Some(before), phi, out);
        }
        true
    }

    /// Publishes the state of a peer, and updates the watchers.
    fn state_changed(
        &mut self,
        peer: Peer,
        before: Option<PeerState>,
        phi: Option<f64>,
        out: &mut Output,
    ) {
        let Some(member) = self.members.get(peer) else { return };
        let (generation, after) = (member.generation(), member.state());
        match (before == Some(PeerState::Alive), after == PeerState::Alive) {
            (false, true) => self.watchers.add(peer),
            (true, false) => self.watchers.remove(peer),
            _ => {}
        }
        out.events.push(match after {
            PeerState::Alive => Event::PeerAlive { peer, generation },
            PeerState::Failed => Event::PeerFailed { peer, generation, phi },
            PeerState::Left => Event::PeerLeft { peer, generation },
            PeerState::Forgotten => Event::PeerForgotten { peer, generation },
        });
    }

    /// Reports all peers as failed, because no datagram arrives from any member. Other members do
    /// not receive these reports, which end with the next sign of life of each peer.
    pub(super) fn isolate(&mut self, now: Instant, out: &mut Output) {
        // Programs must not take these failures for real ones.
        out.events.push(Event::Isolated);
        for peer in self.members.alive().to_vec() {
            self.members.change(peer, |member| member.report(now, PeerState::Failed));
            self.state_changed(peer, Some(PeerState::Alive), None, out);
        }
        let text = "isolated: no datagram arrives from any member; a firewall may block UDP, the \
                    bound or advertised address may be wrong, or all others have stopped; will \
                    keep trying";
        out.log(Level::Warn, text.to_owned());
    }

    /// Answers a record about this node. If the record is ahead of this node, it comes from an
    /// earlier run whose clock was ahead, from another node with the same address, or is forged.
    pub(super) fn check_own_record(
        &mut self,
        now: Instant,
        record: &Record,
        from: SocketAddr,
        out: &mut Output,
    ) {
        let own = self.members.own_record();
        let (heard, mine) = (record.progress, own.progress);
        if self.has_left() || heard.generation < mine.generation {
            return;
        }
        if heard.generation == mine.generation
            && heard.max_version <= mine.max_version
            && heard.gc_version <= mine.gc_version
        {
            if record.status > own.status {
                self.refute(now, record, from, out);
            }
            return;
        }
        // Members refuse a generation that is too far ahead, so the jump is limited. If the claim
        // is still higher, members repeat it, and this node jumps again.
        let reachable = mine.generation.saturating_add(MAX_GENERATION_JUMP / 2);
        self.raise_generation(now, heard.generation.min(reachable), from, out);
    }

    /// Overrules a false claim that this node has failed or left, by a higher incarnation.
    fn refute(&mut self, now: Instant, record: &Record, from: SocketAddr, out: &mut Output) {
        let Some(status) = record.status.refuted() else {
            return self.raise_generation(now, record.progress.generation, from, out);
        };
        // Members repeat the claim until the refutation has reached them.
        if self.limits.refutations.allows(now, self.config.interval / 10, 10) {
            self.members.set_own_status(status);
            self.rumors.add(now, self.me(), self.members.own().progress().max_version);
            out.log(
                Level::Info,
                format!(
                    "refuted a record of {from} that lists this node as {}",
                    record.status.state()
                ),
            );
        }
    }

    /// Takes a generation above `heard`. Peers then fetch the whole map again.
    fn raise_generation(&mut self, now: Instant, heard: u64, from: SocketAddr, out: &mut Output) {
        if !self.limits.expected_generations.allows(now, Duration::from_secs(30), 3) {
            self.report_conflict(now, heard, from, out);
        }
        // The members have to hear of each generation: they would refuse several jumps at once.
        if !self.limits.generations_at_once.allows(now, Duration::from_millis(500), 1)
            || !self.limits.generations.allows(now, Duration::from_secs(2), 3)
        {
            return;
        }
        // Not just the next one: another run may have taken that for the same reason.
        let generation =
            heard.saturating_add(self.rng.u64(1..=GENERATION_SPREAD)).max(self.generation() + 1);
        self.members.change_own(|own| own.start_generation(generation));
        self.members.set_own_status(Status::ALIVE);
        self.heartbeat = 0;
        self.rumors.add(now, self.me(), 0);
        let text = format!(
            "{from} knows a later generation of this node, from before a restart or of another \
             node with this address; took generation {generation}"
        );
        out.log(Level::Info, text);
    }

    fn report_conflict(
        &mut self,
        now: Instant,
        generation: u64,
        addr: SocketAddr,
        out: &mut Output,
    ) {
        if self.limits.conflict_events.allows_once_a_minute(now) {
            out.events.push(Event::AddressConflict { addr, generation });
            let me = self.me();
            let text = format!(
                "another node seems to use the address {me} (reported by {addr}); give one of them \
                 another `advertise`"
            );
            out.log(Level::Warn, text);
        }
    }

    /// The next peer that has to be forgotten, and when.
    pub(super) fn next_forgotten(&self) -> Option<(Instant, Peer)> {
        let states = [PeerState::Failed, PeerState::Left];
        let oldest = states.into_iter().filter_map(|state| self.members.in_state(state).first());
        let due = |peer: &Peer| Some((self.members.get(*peer)?.since() + self.config.grace, *peer));
        oldest.filter_map(due).min()
    }

    /// Forgets peers that failed or left at least one grace period ago.
    pub(super) fn forget_old_peers(&mut self, now: Instant, out: &mut Output) {
        while let Some((_, peer)) = self.next_forgotten().filter(|(due, _)| *due <= now) {
            self.forget_here(now, peer, out);
        }
    }

    /// Whether less than an eighth of the memory for all maps would be free with this many bytes
    /// more.
    fn is_short_of_memory(&self, more: usize) -> bool {
        let limit = self.config.limits.total_bytes;
        self.members.copied_bytes().saturating_add(more) > limit - limit / 8
    }

    /// Forgets peers that left or failed while memory is short, so that there is some for the maps
    /// of live peers.
    pub(super) fn free_memory(&mut self, now: Instant, out: &mut Output) {
        while self.is_short_of_memory(0) {
            // While this node is isolated, it regards live peers as failed, too.
            let is_lost = |peer: &&Peer| {
                let status = self.members.get(**peer).map(|member| member.status().state());
                status != Some(PeerState::Alive)
            };
            let first = |state| self.members.in_state(state).iter().find(is_lost).copied();
            let Some(peer) = first(PeerState::Left).or_else(|| first(PeerState::Failed)) else {
                return;
            };
            self.forget_here(now, peer, out);
        }
    }

    /// Drops the map of a peer that is not alive. Other members keep theirs.
    pub(super) fn forget_here(&mut self, now: Instant, peer: Peer, out: &mut Output) {
        let before = self.members.get(peer).map(|member| member.state());
        if before != Some(PeerState::Forgotten) {
            self.members.change(peer, |member| member.report(now, PeerState::Forgotten));
            self.state_changed(peer, before, None, out);
        }
    }
}

/// The event that reports a change in the map of a member.
pub(super) fn event_of(peer: Peer, generation: u64, change: Change) -> Event {
    match change {
        Change::Update { key, value, version, deadline } => {
            Event::Update { peer, generation, key, value, version, deadline }
        }
        Change::Delete { key, version } => Event::Delete { peer, generation, key, version },
        Change::Expire { key, value, version, deadline } => {
            Event::Expire { peer, generation, key, value, version, deadline }
        }
    }
}
