//! Snapshots of maps that change faster than a member can fetch them.
//!
//! Entries are sent in version order, and each write moves its key to the end. If the owner
//! overwrites keys faster than they are fetched, the transfer never catches up. A snapshot doesn't
//! change, so the receiver ends up with the map as it was at one moment.
//!
//! The alternative is to declare a transfer complete at the version that was first announced. But
//! then a newcomer would become ready without the keys that were overwritten in the meantime, and a
//! key that is always written last would never arrive.

use std::collections::VecDeque;
use std::net::SocketAddr;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::replication::serve::cache_limits::{CACHE_TTL, MAX_CACHED};
use crate::protocol::state::{Map, Members, Progress, ServedMap};
use crate::protocol::wire::Digest;

/// A transfer that asks for snapshots. A member may run one with transient entries and one without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Receiver {
    pub(super) addr: SocketAddr,
    pub(super) omits_transient: bool,
}

/// A frozen copy of a map, without the entries that the receiver already had.
#[derive(Debug)]
struct Snapshot {
    receiver: Receiver,
    owner: PeerAddr,
    progress: Progress,
    /// `map` contains the entries after this version.
    from: u64,
    /// The highest version that can be served.
    last: u64,
    map: Map,
    used: Instant,
}

/// A server's snapshots, most recently used first.
#[derive(Debug, Default)]
pub(super) struct Snapshots(VecDeque<Snapshot>);

impl Snapshots {
    /// Takes a snapshot for a request, unless the receiver is still working through an earlier one.
    pub(super) fn prepare(
        &mut self,
        members: &Members,
        now: Instant,
        receiver: Receiver,
        digest: &Digest,
    ) {
        let owner = digest.owner;
        let index = self.0.iter().position(|snapshot| snapshot.is_for(receiver, owner));
        let earlier = index.and_then(|index| self.0.remove(index));
        let Some(ServedMap { progress, map, last }) = members.map_to_serve(owner) else { return };
        let is_usable = |earlier: &Snapshot| {
            let start = earlier.progress.answer_up_to(earlier.last, &digest.progress);
            earlier.progress.generation == progress.generation
                && earlier.progress.max_version <= progress.max_version
                && start.is_some_and(|start| start >= earlier.from)
        };
        if let Some(earlier) = earlier.filter(is_usable) {
            self.0.push_front(Snapshot { used: now, ..earlier });
        } else if let Some(from) = progress.answer_up_to(last, &digest.progress) {
            let map = entries_after(map, from);
            self.0.push_front(Snapshot { receiver, owner, progress, from, last, map, used: now });
        }
    }

    /// The snapshot that answers a request.
    pub(super) fn get(&self, receiver: Receiver, digest: &Digest) -> Option<ServedMap<'_>> {
        let snapshot = self.0.iter().find(|snapshot| snapshot.is_for(receiver, digest.owner))?;
        let start = snapshot.progress.answer_up_to(snapshot.last, &digest.progress);
        // Answering from an earlier version would pass off the missing entries as overwritten.
        let has_all = start.is_none_or(|start| start >= snapshot.from);
        has_all.then_some(ServedMap {
            progress: snapshot.progress,
            map: &snapshot.map,
            last: snapshot.last,
        })
    }

    /// Drops snapshots that are no longer in use or don't fit in `max_bytes`.
    pub(super) fn trim(&mut self, now: Instant, max_bytes: usize) {
        let mut total = 0_usize;
        self.0.truncate(MAX_CACHED);
        self.0.retain(|snapshot| {
            total = total.saturating_add(snapshot.map.bytes());
            total <= max_bytes && now - snapshot.used < CACHE_TTL
        });
    }
}

impl Snapshot {
    fn is_for(&self, receiver: Receiver, owner: PeerAddr) -> bool {
        self.receiver == receiver && self.owner == owner
    }
}

fn entries_after(map: &Map, from: u64) -> Map {
    let mut tail = Map::default();
    for (key, entry) in map.after(from) {
        tail.insert(key, entry.clone());
    }
    tail.owner_version = map.owner_version;
    tail.omitted = map.omitted.clone();
    tail
}
