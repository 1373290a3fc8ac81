//! The entries of the live members with one key prefix, as a watch has reported them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Weak;
use std::time::Duration;

use crate::event::Event;
use crate::instant::Instant;
use crate::member::{Name, PeerAddr, whole_milliseconds};
use crate::node::backend::Backend;
use crate::node::entry::{Entry, MemberSnapshot};
use crate::node::reported::{Changes, Found, Item, Reported, Scope};
use crate::node::watch::{Change, View, drop_first};
use crate::protocol::state::{self, SortedMap};
use crate::value::{Key, Value, is_listed};

pub(super) struct LiveView {
    node: Weak<Backend>,
    scope: Scope<state::Entry>,
    /// The members that have reported entries.
    members: BTreeMap<PeerAddr, (Name, Reported<state::Entry>)>,
    /// The address under which each name's entries were reported.
    holders: BTreeMap<Name, PeerAddr>,
    changes: VecDeque<Queued>,
    /// The members whose entries are to be shared once the watch has caught up.
    postponed: SortedMap<PeerAddr, ()>,
}

/// Changes to one member's entries.
struct Queued {
    peer: PeerAddr,
    name: Name,
    changes: Changes<state::Entry>,
}

/// The fields of an entry that can change while its value stays the same.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Note {
    version: u64,
    /// 0 if there is none.
    ttl_ms: u64,
    stale: bool,
}

impl Item for state::Entry {
    type Note = Note;

    const FOLLOWS_RENEWALS: bool = false;

    fn note(&self, now: Instant) -> Note {
        let ttl_ms = self.ttl(now).map_or(0, whole_milliseconds);
        Note { version: self.version, ttl_ms, stale: self.stale }
    }

    fn is_listed(key: &str, prefix: &str) -> bool {
        is_listed(key, prefix)
    }

    fn has_value(&self) -> bool {
        state::Entry::has_value(self)
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn is_same(&self, other: &Self) -> bool {
        let facts = |it: &Self| (it.version, it.deadline, it.stale, it.value_id());
        facts(self) == facts(other)
    }

    fn bytes(&self) -> usize {
        self.readable(Instant::ZERO).map_or(0, Value::own_bytes) + size_of::<(Key, Self)>()
    }
}

impl LiveView {
    pub(super) fn new(node: Weak<Backend>, prefix: &str) -> LiveView {
        let is_update = |old: &state::Entry, new: &state::Entry| old.content != new.content;
        LiveView {
            node,
            scope: Scope { prefix: prefix.into(), is_update },
            members: BTreeMap::new(),
            holders: BTreeMap::new(),
            changes: VecDeque::new(),
            postponed: SortedMap::new(),
        }
    }

    /// Catches up with the members in `found`, and takes the others among `peers` as gone.
    ///
    /// Removals come first, so that an address that moved to another key ends up added.
    fn compare(&mut self, peers: Vec<PeerAddr>, found: &[MemberSnapshot<'_>]) {
        for peer in peers {
            if found.binary_search_by_key(&peer, |member| member.peer).is_err() {
                self.remove_all_of(peer);
            }
        }
        let mut arrivals = Vec::new();
        for MemberSnapshot { peer, name, map, now, .. } in found {
            let mut reported = self.take(*peer, name);
            let comparison = reported.refresh_all(map.entries(), *now);
            self.queue(*peer, name, comparison.removals);
            self.keep(*peer, name, reported);
            arrivals.push((*peer, name, comparison.arrivals));
        }
        for (peer, name, changes) in arrivals {
            self.queue(peer, name, changes);
        }
    }

    fn refresh_key(&mut self, backend: &Backend, peer: PeerAddr, key: Key) {
        let (found, now) = backend.read(|core, now| {
            let members = core.members();
            let map = core.map(peer).filter(|_| members.is_listed_alive(peer));
            let entry = map.and_then(|map| map.get(&key)).filter(|it| it.readable(now).is_some());
            (entry.map(|entry| (members.name(peer), entry.clone())), now)
        });
        let (name, entry) = found.unzip();
        let reported_name = || self.members.get(&peer).map(|(name, _)| name.clone());
        let Some(name) = name.or_else(reported_name) else { return };
        let mut reported = self.take(peer, &name);
        let changes = reported.refresh(&key, entry.as_ref(), now);
        self.keep(peer, &name, reported);
        self.queue(peer, &name, changes);
    }

    fn share_if_due(&mut self, backend: &Backend, peer: PeerAddr, backlog: usize) {
        let Some((_, reported)) = self.members.get_mut(&peer) else { return };
        if reported.should_share(backlog) {
            let member = backend.read(|core, now| MemberSnapshot::of(core, now, peer, ""));
            if let Some(member) = member {
                reported.share_with(member.map.entries());
            }
        } else if reported.should_share(0) {
            self.postponed.insert(peer, ());
        }
    }

    /// Takes out what was reported for a member. The entries of another member that had its address
    /// are removed first: the corresponding event may still be queued, but a table indexed by
    /// address has to see the old member go first.
    fn take(&mut self, peer: PeerAddr, name: &Name) -> Reported<state::Entry> {
        if self.members.get(&peer).is_some_and(|(old, _)| old != name) {
            self.remove_all_of(peer);
        }
        let Some((name, reported)) = self.members.remove(&peer) else {
            return Reported::new(self.scope.clone());
        };
        self.holders.remove(&name);
        reported
    }

    /// Puts that back, after removing the entries of another member that had its name.
    fn keep(&mut self, peer: PeerAddr, name: &Name, reported: Reported<state::Entry>) {
        if reported.is_empty() {
            return;
        }
        if let Some(&old_holder) = self.holders.get(name) {
            self.remove_all_of(old_holder);
        }
        self.holders.insert(name.clone(), peer);
        self.members.insert(peer, (name.clone(), reported));
    }

    fn remove_all_of(&mut self, peer: PeerAddr) {
        let Some((name, mut reported)) = self.members.remove(&peer) else { return };
        self.holders.remove(&name);
        // The time only matters for entries that are there.
        let comparison = reported.refresh_all(&SortedMap::new(), Instant::ZERO);
        self.queue(peer, &name, comparison.removals);
    }

    fn queue(&mut self, peer: PeerAddr, name: &Name, changes: Option<Changes<state::Entry>>) {
        self.changes.extend(changes.map(|changes| Queued { peer, name: name.clone(), changes }));
    }
}

impl View<Entry> for LiveView {
    fn refresh_all(&mut self) {
        let Some(backend) = self.node.upgrade() else { return };
        let prefix = self.scope.prefix.clone();
        let peers = self.members.keys().copied().collect();
        self.postponed = SortedMap::new();
        self.compare(peers, &MemberSnapshot::all_alive(&backend, &prefix));
    }

    fn refresh(&mut self, event: &Event, backlog: usize) {
        let Some(backend) = self.node.upgrade() else { return };
        match (event.peer(), event.key()) {
            (Some(peer), Some(key)) => {
                self.refresh_key(&backend, peer, key.into());
                self.share_if_due(&backend, peer, backlog);
            }
            (Some(peer), None) => {
                let prefix = self.scope.prefix.clone();
                let snapshot = backend
                    .read_in_turn(|core, now| MemberSnapshot::if_alive(core, now, peer, &prefix));
                self.compare(vec![peer], snapshot.as_slice());
            }
            (None, _) => {}
        }
        if backlog == 0 {
            for &peer in std::mem::take(&mut self.postponed).keys() {
                self.share_if_due(&backend, peer, 0);
            }
        }
    }

    fn next_change(&mut self) -> Option<Change> {
        let Queued { peer, name, changes } = self.changes.front_mut()?;
        let change = changes.next().and_then(|change| {
            change.filter_map(|Found { key, item, note, .. }| {
                Some(Entry {
                    peer: *peer,
                    name: name.clone(),
                    key,
                    value: item.readable(Instant::ZERO)?.clone(),
                    version: note.version,
                    ttl: (note.ttl_ms > 0).then(|| Duration::from_millis(note.ttl_ms)),
                    stale: note.stale,
                })
            })
        });
        if changes.is_empty() {
            drop_first(&mut self.changes);
        }
        change
    }

    fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    fn outdated_bytes(&self) -> usize {
        let Some(backend) = self.node.upgrade() else { return 0 };
        let none = SortedMap::new();
        let reported = self.members.iter().map(|(peer, (_, reported))| (*peer, reported));
        let earlier = self.changes.iter().filter_map(|it| Some((it.peer, it.changes.before()?)));
        let outdated = |(peer, reported): (PeerAddr, &Reported<state::Entry>)| {
            let member = backend.read(|core, now| MemberSnapshot::of(core, now, peer, ""));
            reported.outdated_bytes(member.as_ref().map_or(&none, |it| it.map.entries()))
        };
        reported.chain(earlier).map(outdated).sum()
    }
}
