//! A peer, as this node knows it.

use std::num::NonZeroU64;

use crate::config::Limits;
use crate::instant::Instant;
use crate::member::{MemberState, Name, PeerAddr};
use crate::protocol::state::contact::Contact;
use crate::protocol::state::map::Map;
use crate::protocol::state::own::Change;
use crate::protocol::state::progress::Progress;
use crate::protocol::state::record::{Record, Software, Status};
use crate::protocol::state::replica::Replica;
use crate::value::NAME_KEY;
use crate::zone::Zone;

static EMPTY: Map = Map::EMPTY;

/// The version of the entry that holds a member's name, which is the first entry in its map.
const NAME_VERSION: u64 = 2;

/// A peer's state as the application sees it. This lags behind the protocol, because a peer is only
/// reported alive once there is something to see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listed {
    /// Its map or a sign of life is still missing.
    Joining,
    /// It is alive, with its map.
    Alive,
    /// It was alive, and still counts as alive while its new generation joins.
    Restarting,
    /// It has failed.
    Failed,
    /// It has left.
    Left,
    /// It is not listed.
    Forgotten,
}

/// A peer, along with this node's copy of its map.
///
/// A peer with no keys uses no memory for its map.
#[derive(Clone, Debug)]
pub struct Peer {
    generation: u64,
    status: Status,
    /// Overrides the state in `status` for the application, until the next change or sign of life.
    /// It is never sent to other members.
    reported: Option<MemberState>,
    software: Software,
    /// Boxed, so that a cluster without zones doesn't pay for them.
    zone: Option<Box<Zone>>,
    since: Instant,
    /// `None` once the map of this generation has arrived. Until then, it is the version at which
    /// the copy first had all entries, or `MAX` if it never had. Large values up to that version
    /// still have to arrive.
    arriving: Option<NonZeroU64>,
    /// `None` for a copy that is complete and empty, at version 1.
    copy: Option<Box<Replica>>,
    /// The peer's contact data.
    pub contact: Contact,
    /// The peer's state as the application sees it.
    pub listed: Listed,
    /// The generation in which the peer's name was learned, or 0 if the name is unknown.
    pub named_in: u64,
    /// Whether the peer's previous generation ended with a leave.
    pub(crate) had_left: bool,
    /// Whether there has ever been more than hearsay about the peer.
    pub was_confirmed: bool,
}

impl Peer {
    /// Creates a peer from its first record.
    pub(super) fn new(now: Instant, record: &Record) -> Self {
        let mut member = Peer {
            generation: 0,
            status: record.status,
            reported: None,
            software: record.software,
            zone: None,
            since: now,
            arriving: None,
            copy: None,
            contact: Contact::default(),
            listed: Listed::Joining,
            named_in: 0,
            had_left: false,
            was_confirmed: false,
        };
        member.restart(now, record, |_| ());
        member
    }

    /// Starts a later generation. The old entries stay readable until the map of the new generation
    /// is complete.
    pub fn restart(&mut self, now: Instant, record: &Record, changed: impl FnMut(Change)) {
        let mut copy = self.copy.take().unwrap_or_default();
        copy.restart(now, &record.progress, changed);
        self.generation = record.progress.generation;
        if record.status.state() == MemberState::Alive {
            self.since = now;
        }
        self.software = record.software;
        self.zone = record.zone.map(Box::new);
        self.contact = Contact::default();
        self.arriving = Some(NonZeroU64::MAX);
        self.keep(copy);
    }

    /// The peer's generation.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The zone of that generation.
    pub fn zone(&self) -> Option<&Zone> {
        self.zone.as_deref()
    }

    /// The status of that generation.
    pub fn status(&self) -> Status {
        self.status
    }

    /// The peer's state, as this node reports it.
    pub fn state(&self) -> MemberState {
        self.reported.unwrap_or(self.status.state())
    }

    /// The state that the application sees.
    pub fn listed_state(&self) -> MemberState {
        match self.listed {
            Listed::Joining => MemberState::Joining,
            Listed::Alive | Listed::Restarting => MemberState::Alive,
            Listed::Failed => MemberState::Failed,
            Listed::Left => MemberState::Left,
            Listed::Forgotten => MemberState::Forgotten,
        }
    }

    /// The peer's name in this generation. `None` until enough of its map has arrived to tell.
    pub fn name_in_map(&self, peer: PeerAddr) -> Option<Name> {
        let version = self.progress().max_version;
        let is_complete = version >= self.map().owner_version.max(1);
        // A faulty member may put an entry before the name. It has to be reported under some name.
        let has_entry = || version > 0 && self.map().iter().any(|(_, it)| it.version == version);
        let may_lack_name = version < NAME_VERSION && !is_complete && !has_entry();
        if self.state() == MemberState::Forgotten || may_lack_name {
            return None;
        }
        Some(self.given_name().unwrap_or(peer.into()))
    }

    /// The name in the map, unless it is invalid or left over from an earlier generation.
    fn given_name(&self) -> Option<Name> {
        let entry = self.map().get(NAME_KEY).filter(|entry| entry.version > 0)?;
        let text = entry.readable(Instant::ZERO)?.as_str()?;
        Name::claimed(text)
    }

    /// Whether this generation's map has yet to arrive.
    pub fn is_arriving(&self) -> bool {
        self.arriving.is_some()
    }

    /// Returns whether the map has just finished arriving. Large values written after the copy
    /// first had all entries don't count, or a busy owner's map would never arrive.
    pub fn finish_arrival(&mut self) -> bool {
        let Some(mut version) = self.arriving else { return false };
        let progress = self.progress();
        let map = self.map();
        let has_all_entries = progress.max_version >= map.owner_version && !progress.in_transfer();
        if has_all_entries && let Some(reached) = NonZeroU64::new(progress.max_version) {
            version = version.min(reached);
        }
        let has_arrived = version < NonZeroU64::MAX && !map.lacks_values_up_to(version.get());
        self.arriving = if has_arrived { None } else { Some(version) };
        has_arrived
    }

    /// Whether the peer has been reported as failed, but still has time to refute it.
    pub fn is_suspected(&self) -> bool {
        self.reported == Some(MemberState::Alive)
    }

    /// Whether this node has reported the peer as failed only because it was isolated itself. The
    /// status still says *alive* then.
    pub fn is_out_of_reach(&self) -> bool {
        self.status.state() == MemberState::Alive && self.state() != MemberState::Alive
    }

    /// When the peer last changed state or restarted.
    pub fn since(&self) -> Instant {
        self.since
    }

    /// Changes the status, and the state that this node reports. A forgotten peer loses its map.
    pub fn change_state(&mut self, now: Instant, status: Status, state: MemberState) {
        if state != self.state() {
            self.since = now;
        }
        self.status = status;
        self.reported = if state == status.state() { None } else { Some(state) };
        if state == MemberState::Forgotten {
            self.copy = None;
            self.named_in = 0;
            self.was_confirmed = false;
        }
    }

    /// Whether a record with this status would change what this node reports.
    pub fn is_changed_by(&self, status: Status) -> bool {
        let is_confirmed = self.reported.is_some()
            && status == self.status
            && status.state() == MemberState::Alive;
        status > self.status || is_confirmed
    }

    /// How up to date the copy of the map is.
    pub fn progress(&self) -> Progress {
        let start = Progress { generation: self.generation, max_version: 1, gc_version: 0 };
        self.copy.as_ref().map_or(start, |copy| copy.progress())
    }

    /// Like [`Peer::progress`], but only as far as the copy has the transient entries too.
    pub fn full_progress(&self) -> Progress {
        let progress = self.progress();
        let max_version = self.map().omitted().missing_after.unwrap_or(progress.max_version);
        Progress { max_version, ..progress }
    }

    /// The copy of the map.
    pub fn map(&self) -> &Map {
        self.copy.as_ref().map_or(&EMPTY, |copy| copy.map())
    }

    /// The highest version that can be served to other members.
    pub fn last_servable(&self) -> u64 {
        self.copy.as_ref().map_or(1, |copy| copy.last_servable())
    }

    /// See [`Replica::is_over_limit`].
    pub fn is_over_limit(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.is_over_limit())
    }

    /// See [`Replica::may_refetch`].
    pub fn may_refetch(&self, has_memory: impl Fn(usize) -> bool) -> bool {
        self.copy.as_ref().is_none_or(|copy| copy.may_refetch(has_memory))
    }

    /// See [`Replica::has_room_for_skipped`].
    pub(crate) fn has_room_for_skipped(
        &self,
        limits: &Limits,
        has_memory: impl Fn(usize) -> bool,
    ) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.has_room_for_skipped(limits, has_memory))
    }

    /// The record that this node sends about the peer.
    pub fn record(&self, peer: PeerAddr) -> Record {
        let mut progress = self.progress();
        let mut sum = self.copy.as_ref().map_or(Some(0), |copy| copy.sum());
        if self.state() == MemberState::Forgotten {
            // Its map was dropped, which is not the same as being empty.
            progress.max_version = 0;
            sum = None;
        }
        let zone = self.zone().copied();
        Record { peer, status: self.status, software: self.software, progress, sum, zone }
    }

    /// Changes the copy of the map.
    pub fn change_copy<R>(&mut self, change: impl FnOnce(&mut Replica) -> R) -> R {
        let mut copy =
            self.copy.take().unwrap_or_else(|| Box::new(Replica::empty(self.generation)));
        let before = copy.progress();
        let result = change(&mut copy);
        let after = copy.progress();
        let has_missed_deletions = before.max_version.max(before.gc_version) < after.gc_version;
        let has_started_over = has_missed_deletions || after.max_version < before.max_version;
        if self.is_arriving() && has_started_over {
            // The copy no longer knows which values it was missing.
            self.arriving = Some(NonZeroU64::MAX);
        }
        self.keep(copy);
        result
    }

    /// Stores the copy, unless it is empty and needs no memory.
    fn keep(&mut self, copy: Box<Replica>) {
        let is_empty = *copy == Replica::empty(self.generation);
        self.copy = if is_empty { None } else { Some(copy) };
    }
}
