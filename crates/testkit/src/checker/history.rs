//! The writes of all owners, recorded in the step that made them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::internals::{
    Cause, Content, Entry, Instant, Progress, Status, is_transient,
};
use grapevine_cluster::{Event, Key, PeerAddr};

use crate::checker::view::View;
use crate::checker::{Broken, Delays, Rule, ensure};

#[derive(Default)]
pub(super) struct History {
    runs: BTreeMap<(PeerAddr, u64), Run>,
    /// The process at each address, with its generation.
    current: BTreeMap<PeerAddr, (u64, u64)>,
    /// The tolerance for TTLs that began before the faults ended.
    pub(super) tolerance_before_calm: Duration,
}

/// One run of an owner.
#[derive(Default)]
pub(super) struct Run {
    writes: BTreeMap<u64, Write>,
    /// The versions of each key, in order.
    keys: BTreeMap<Key, Vec<u64>>,
    pub(super) progress: Progress,
    /// The highest status that the owner had.
    pub(super) status: Option<Status>,
    /// Whether the owner has left.
    pub(super) left: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: Key,
    pub(super) content: Content,
    pub(super) at: Instant,
    pub(super) ttl: Option<Duration>,
    /// The end of the TTL on the owner's clock.
    deadline: Option<Instant>,
    /// The longest delay to its expiry so far. TTLs don't count down in transit.
    pub(super) late: Cell<Duration>,
}

impl History {
    pub(super) fn run(&self, owner: PeerAddr, generation: u64) -> Option<&Run> {
        self.runs.get(&(owner, generation))
    }

    /// Keeps the current tolerance for existing entries. The faults may have delayed them.
    pub(super) fn calm(&mut self, delays: &Delays) {
        let writes = self.runs.values().flat_map(|run| run.writes.values());
        let longest_ttl = writes.filter_map(|write| write.ttl).max().unwrap_or_default();
        self.tolerance_before_calm = self.tolerance_before_calm.max(delays.tolerance(longest_ttl));
    }

    /// Records the writes of a node in this step, and checks that no datagram changed its map.
    pub(super) fn observe(&mut self, view: &View) -> Result<(), Broken> {
        let now = view.own.progress;
        let earlier = self.current.insert(view.at, (view.run, now.generation));
        let is_new = !self.runs.contains_key(&(view.me, now.generation));
        let run = self.runs.entry((view.me, now.generation)).or_default();
        let before = std::mem::replace(&mut run.progress, now);
        run.status = run.status.max(Some(view.status));
        run.left |= view.left;
        if !is_new {
            let is_back =
                now.max_version < before.max_version || now.gc_version < before.gc_version;
            ensure(!is_back, Rule::OwnMapIsOwn, || {
                format!("its own map went back from {before:?} to {now:?}")
            })?;
            let by_datagram = matches!(view.cause, Cause::Datagram(_));
            ensure(before == now || !by_datagram, Rule::OwnMapIsOwn, || {
                format!("a datagram changed its own map from {before:?} to {now:?}")
            })?;
        }
        for event in &view.events {
            if let Event::Update { peer, key, value, version, ttl, .. } = event
                && *peer == view.me
            {
                let deadline = ttl.map(|ttl| view.local + ttl);
                let entry = Entry::new(*version, Content::Value(value.clone()), deadline);
                run.write(view, before.max_version, key, &entry)?;
            }
            // A step may delete a key and set it again, which leaves no tombstone in the map.
            if let Event::Delete { peer, key, version, .. } = event
                && *peer == view.me
                && *version > before.max_version
            {
                let entry = Entry::new(*version, Content::Deleted, None);
                run.write(view, before.max_version, key, &entry)?;
            }
        }
        let Some(entries) = &view.own.entries else { return Ok(()) };
        for (key, entry) in entries {
            run.write(view, before.max_version, key, entry)?;
        }
        run.lost_nothing(view.local, entries)?;
        let old = earlier.filter(|(process, _)| *process == view.run && is_new);
        match old.and_then(|(_, generation)| self.run(view.me, generation)) {
            Some(old) if view.cause != Cause::Call => old.was_renewed_as(entries),
            _ => Ok(()),
        }
    }
}

impl Run {
    pub(super) fn write_at(&self, version: u64) -> Option<&Write> {
        self.writes.get(&version)
    }

    /// Returns the last write of each key, with its version.
    pub(super) fn latest(&self) -> impl Iterator<Item = (u64, &Write)> {
        let versions = self.keys.values().filter_map(|versions| versions.last());
        versions.filter_map(|version| Some((*version, self.writes.get(version)?)))
    }

    /// Returns the writes of a key, from this version on.
    pub(super) fn writes_of<'a>(&'a self, key: &str, from: u64) -> impl Iterator<Item = &'a Write> {
        let versions = self.keys.get(key).map_or(&[][..], |versions| versions);
        let start = versions.partition_point(|version| *version < from);
        versions[start..].iter().filter_map(|version| self.writes.get(version))
    }

    /// Whether the key had a value when the owner was at this version.
    pub(super) fn had(&self, key: &str, version: u64) -> bool {
        let versions = self.keys.get(key).map_or(&[][..], |versions| versions);
        let last = versions.iter().rfind(|other| **other <= version);
        last.and_then(|last| self.writes.get(last)).is_some_and(|write| is_value(&write.content))
    }

    /// Records an entry. Its version must be known with the same content, or be a new one.
    fn write(&mut self, view: &View, before: u64, key: &Key, entry: &Entry) -> Result<(), Broken> {
        let Entry { version, ref content, deadline, .. } = *entry;
        if let Some(known) = self.writes.get(&version) {
            let is_same = known.key == *key && known.content == *content;
            return ensure(is_same, Rule::OwnMapIsOwn, || {
                format!("version {version} was {known:?}, but is now {key:?} = {content:?}")
            });
        }
        let versions = self.keys.entry(key.clone()).or_default();
        let max_version = view.own.progress.max_version;
        let is_next = before < version
            && version <= max_version
            && versions.last().is_none_or(|last| *last <= version);
        ensure(is_next, Rule::OwnMapIsOwn, || {
            format!(
                "{key:?} got version {version} after {versions:?}, from {before} to {max_version}"
            )
        })?;
        versions.push(version);
        let write = Write {
            key: key.clone(),
            content: content.clone(),
            at: view.now,
            ttl: deadline.map(|deadline| deadline - view.local),
            deadline,
            late: Cell::default(),
        };
        self.writes.insert(version, write);
        Ok(())
    }

    /// Checks that the owner's map has the last write of every key, except collected tombstones and
    /// transient entries that have expired.
    fn lost_nothing(&self, local: Instant, entries: &[(Key, Entry)]) -> Result<(), Broken> {
        self.latest().try_for_each(|(version, Write { key, deadline, .. })| {
            let held = find(entries, key).map(|entry| entry.version);
            let has_expired = is_transient(key) && deadline.is_some_and(|it| it <= local);
            let is_there = held == Some(version) || self.is_collected(version) || has_expired;
            ensure(is_there, Rule::OwnMapIsOwn, || {
                let gc_version = self.progress.gc_version;
                format!(
                    "its own {key:?} is at {held:?}, but was written at {version}; \
                     `gc_version` is {gc_version}"
                )
            })
        })
    }

    /// Checks that a new generation of the same process has the values of this one. Those with a
    /// TTL may be missing.
    fn was_renewed_as(&self, entries: &[(Key, Entry)]) -> Result<(), Broken> {
        let values = || self.latest().map(|(_, write)| write).filter(|w| is_value(&w.content));
        let lost = values().find(|write| {
            let held = find(entries, &write.key).map(|entry| &entry.content);
            write.ttl.is_none() && held != Some(&write.content)
        });
        ensure(lost.is_none(), Rule::OwnMapIsOwn, || {
            format!("its own map lost {lost:?} with a higher generation")
        })?;
        let gained = entries.iter().filter(|(_, entry)| is_value(&entry.content)).find(|held| {
            !values().any(|write| write.key == held.0 && write.content == held.1.content)
        });
        ensure(gained.is_none(), Rule::OwnMapIsOwn, || {
            format!("its own map gained {gained:?} with a higher generation")
        })
    }

    /// Whether this version is a tombstone that the owner has collected.
    pub(super) fn is_collected(&self, version: u64) -> bool {
        version <= self.progress.gc_version
            && self.writes.get(&version).is_some_and(|write| !is_value(&write.content))
    }
}

fn is_value(content: &Content) -> bool {
    matches!(content, Content::Value(_))
}

/// Finds the entry of a key in a map, which is sorted by key.
pub(super) fn find<'a>(entries: &'a [(Key, Entry)], key: &Key) -> Option<&'a Entry> {
    let index = entries.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
    entries.get(index).map(|(_, entry)| entry)
}
