//! Copies of a node's state, as plain data.

use std::time::Duration;

use grapevine_cluster::internals::{
    Cause, Entry, Instant, Map, Omitted, OwnMap, Peer, Progress, Status, Step,
};
use grapevine_cluster::{Event, Key, Limits, MemberState, PeerAddr};

/// A copy of the state of a node after a step.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) at: PeerAddr,
    pub(super) now: Instant,
    pub(super) run: u64,
    /// The time on the node's own clock.
    pub(super) local: Instant,
    pub(super) cause: Cause,
    /// The time in transit of the datagram that caused the step.
    pub(super) transit: Duration,
    pub(super) me: PeerAddr,
    pub(super) status: Status,
    /// Whether the node has left.
    pub(super) left: bool,
    pub(super) own: Held,
    /// The peers that have changed or have an event; now and then all peers.
    pub(super) members: Vec<Seen>,
    /// Whether the record or the map of any peer has changed.
    pub(super) has_changed: bool,
    /// The number of peers.
    pub(super) size: usize,
    /// The number of peers that are not forgotten.
    pub(super) listed: usize,
    /// Peers whose records the node has dropped.
    pub(super) gone: Vec<PeerAddr>,
    pub(super) events: Vec<Event>,
    pub(super) largest_datagram: usize,
    pub(super) max_datagram: usize,
    pub(super) limits: Limits,
    pub(super) interval: Duration,
}

/// A peer, as the node sees it.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) peer: PeerAddr,
    pub(super) state: MemberState,
    pub(super) status: Status,
    /// The time since its last heartbeat, if the node has learned of a new one in this step.
    pub(super) silence: Option<Duration>,
    pub(super) held: Held,
}

/// The state of a map.
#[derive(Clone, Debug)]
pub(super) struct Held {
    pub(super) progress: Progress,
    pub(super) keys: usize,
    pub(super) bytes: usize,
    /// The entries whose values have not arrived.
    pub(super) awaited: Vec<(Key, Entry)>,
    pub(super) omitted: Omitted,
    /// Whether the node has skipped an entry because of a limit, or given up on large values.
    pub(super) refused: bool,
    /// Whether it lacks skipped entries, which it may be fetching again.
    pub(super) is_over_limit: bool,
    /// Whether the events leave out the owner, because another member has its name.
    pub(super) is_duplicate: bool,
    /// `None` if they have not changed.
    pub(super) entries: Option<Vec<(Key, Entry)>>,
}

/// The outlines at the last check, to find the parts that have changed.
#[derive(Default)]
pub(super) struct Outlines {
    own: Option<Outline>,
    /// The peers sorted by address, with the time since their last heartbeats.
    members: Vec<(PeerAddr, Option<Duration>, Outline)>,
}

/// The values that reveal a change of a map or its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outline {
    state: MemberState,
    status: Status,
    progress: Progress,
    keys: usize,
    bytes: usize,
    awaited: usize,
    refused: bool,
    is_over_limit: bool,
    is_duplicate: bool,
    stale: bool,
    /// The checksum of the entries, without stale ones and values with a TTL; see [`Map::sum`].
    sum: u32,
}

impl Outline {
    fn of(state: MemberState, status: Status, progress: Progress, map: &Map) -> Outline {
        Outline {
            state,
            status,
            progress,
            keys: map.len(),
            bytes: map.bytes(),
            awaited: map.awaited().count(),
            refused: false,
            is_over_limit: false,
            is_duplicate: false,
            stale: map.has_stale(),
            sum: map.sum(),
        }
    }

    fn of_own(own: &OwnMap) -> Outline {
        Outline::of(MemberState::Alive, Status::ALIVE, own.progress(), own.map())
    }

    fn of_member(member: &Peer) -> Outline {
        let progress = member.progress();

        Outline {
            refused: member.last_servable() < progress.max_version,
            is_over_limit: member.is_over_limit(),
            ..Outline::of(member.listed_state(), member.status(), progress, member.map())
        }
    }

    fn held(&self, map: &Map, has_changed: bool) -> Held {
        let entries = || map.iter().map(|(key, entry)| (key.clone(), entry.clone())).collect();
        Held {
            progress: self.progress,
            keys: self.keys,
            bytes: self.bytes,
            awaited: map.awaited().map(|(key, entry)| (key.clone(), entry.clone())).collect(),
            omitted: map.omitted(),
            refused: self.refused,
            is_over_limit: self.is_over_limit,
            is_duplicate: self.is_duplicate,
            entries: has_changed.then(entries),
        }
    }
}

impl View {
    /// Copies the parts of a node's state that may have changed, or `all`.
    pub(super) fn of(step: &Step<'_>, all: bool, outlines: &mut Outlines) -> View {
        let Step { at, run, now, local, cause, core: node, out } = *step;
        let known = node.members();
        let config = node.config();
        let has_event = |peer| out.events.iter().any(|event| event.peer() == Some(peer));
        let is_duplicate = known.is_duplicate(known.me());
        let outline = Outline { is_duplicate, ..Outline::of_own(known.own()) };
        let own_changed =
            outlines.own.replace(outline) != Some(outline) || all || has_event(known.me());
        let own = outline.held(known.own().map(), own_changed);
        let mut members = Vec::new();
        let mut gone = Vec::new();
        let mut listed = 0;
        let mut has_changed = false;
        let room = Vec::with_capacity(outlines.members.len() + 1);
        let mut before = std::mem::replace(&mut outlines.members, room).into_iter().peekable();
        for (peer, member) in known.iter() {
            while let Some((other, ..)) = before.next_if(|(other, ..)| *other < peer) {
                gone.push(other);
            }
            let before = before.next_if(|(other, ..)| *other == peer);
            let is_duplicate = known.is_duplicate(peer);
            let state = if is_duplicate { MemberState::Joining } else { member.listed_state() };
            let status = member.status();
            let outline = Outline { is_duplicate, ..Outline::of_member(member) };
            let silence = node.last_heartbeat(local, peer);
            let is_new = before.is_none_or(|(.., before)| before != outline);
            has_changed |= is_new;
            let map_changed = is_new || all || has_event(peer);
            let last_silence = before.and_then(|(_, silence, _)| silence);
            let is_heard =
                silence.is_some_and(|now| last_silence.is_none_or(|before| now < before));
            if map_changed || is_heard {
                let held = outline.held(member.map(), map_changed);
                let silence = silence.filter(|_| is_heard);
                members.push(Seen { peer, state, status, silence, held });
            }
            listed += usize::from(state != MemberState::Forgotten);
            outlines.members.push((peer, silence, outline));
        }
        gone.extend(before.map(|(other, ..)| other));
        View {
            at,
            now,
            run,
            local,
            cause,
            transit: Duration::ZERO,
            me: known.me(),
            status: known.own_record().status,
            left: node.has_left(),
            own,
            members,
            has_changed,
            size: outlines.members.len(),
            listed,
            gone,
            events: out.events.clone(),
            largest_datagram: out.datagrams().map(|(_, bytes)| bytes.len()).max().unwrap_or(0),
            max_datagram: config.max_datagram,
            limits: config.limits,
            interval: config.interval,
        }
    }
}
