//! A copy of the map of a peer. Deltas move it forward, and readers see no entry vanish and return
//! meanwhile.

use crate::config::Limits;
use crate::instant::Instant;
use crate::protocol::state::entry::{Content, Entry};
use crate::protocol::state::map::{Awaited, Map};
use crate::protocol::state::own::Change;
use crate::protocol::state::progress::{Delta, DeltaEntry, Progress};
use crate::stats::Refusal;
use crate::value::Key;

/// A copy of the map of a peer.
///
/// The whole map is transferred again if the owner has restarted, or if this copy is below the
/// owner's GC version. Meanwhile, the old entries stay readable as stale entries. The transfer
/// confirms or replaces them, and its end removes the others. Only confirmed entries are offered to
/// other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replica {
    progress: Progress,
    map: Map,
    /// Boxed, because few copies ever skip anything.
    skipped: Option<Box<Skipped>>,
    /// Whether the map was fetched again because of entries over a limit.
    has_refetched: bool,
}

/// The entries that a copy has skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Skipped {
    /// The lowest of their versions. The copy can serve only versions below it.
    lowest: u64,
    /// The size of the largest one for which the memory for all maps was used up. 0 if there is
    /// none.
    lacking: usize,
}

/// The effect of a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The copy moved forward.
    Forward,
    /// The delta had nothing new, or cannot be used.
    Nothing,
    /// The delta starts above the progress of the copy: an earlier one was lost or is late.
    Gap,
}

impl Replica {
    /// A copy that is complete and empty, at version 1.
    pub fn empty(generation: u64) -> Replica {
        let progress = Progress { generation, max_version: 1, gc_version: 0 };
        Replica { progress, map: Map::EMPTY, ..Replica::default() }
    }

    /// The confirmed progress.
    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// The entries, including stale ones.
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// The highest version that can be served to others.
    pub fn last_servable(&self) -> u64 {
        let before = |skipped: &Skipped| skipped.lowest.saturating_sub(1);
        self.skipped.as_deref().map_or(self.progress.max_version, |skipped| {
            self.progress.max_version.min(before(skipped))
        })
    }

    /// Whether entries were skipped because of a limit, and haven't arrived since.
    pub fn is_over_limit(&self) -> bool {
        self.skipped.is_some() || self.has_refetched && self.sum().is_none()
    }

    /// Whether this copy should be fetched again if it differs from that of the owner: nothing is
    /// on its way, and the entries that it has skipped may fit now. `has_memory` returns whether
    /// this number of bytes is free.
    pub fn may_refetch(&self, has_memory: impl Fn(usize) -> bool) -> bool {
        !self.progress.in_transfer()
            && self.skipped.as_ref().is_none_or(|skipped| match skipped.lacking {
                // The skipped entries are over another limit. Fetching them again helps only if
                // they were forged, so try it once.
                0 => !self.has_refetched,
                bytes => has_memory(bytes),
            })
    }

    /// The [sum](Map::sum) of a complete copy: one with all entries up to the version that the
    /// owner is known to have reached. Large values may still be on their way.
    pub fn sum(&self) -> Option<u32> {
        let is_complete = self.progress.max_version >= self.map.owner_version.max(1)
            && !self.progress.in_transfer()
            && !self.map.has_unconfirmed()
            && self.skipped.is_none();
        is_complete.then(|| self.map.sum())
    }

    /// Starts to fetch the map again from version 0, because it differs from that of the owner,
    /// which has reached `max_version`, or because entries were skipped. The entries stay readable
    /// until the transfer ends.
    pub fn refetch(&mut self, max_version: u64) {
        self.has_refetched |= self.skipped.as_ref().is_some_and(|skipped| skipped.lacking == 0);
        if self.sum().is_none() {
            self.map.mark_stale();
        } else {
            // The copy is complete but wrong, so it may contain forged entries with versions above
            // the true ones. Marked as entries of an older generation, they cannot hide the true
            // ones.
            self.map.mark_old_generation_stale();
        }
        self.map.owner_version = max_version;
        self.progress.max_version = 0;
        self.skipped = None;
    }

    /// Starts a newer generation of the owner, without confirmed entries. Stale entries stay until
    /// the transfer ends.
    fn begin_generation(&mut self, generation: u64) {
        if generation <= self.progress.generation {
            return;
        }
        self.map.mark_old_generation_stale();
        self.progress = Progress { generation, max_version: 0, gc_version: 0 };
        self.skipped = None;
        self.has_refetched = false;
    }

    /// Starts a later generation of the owner. `sent` is the progress of the copy that the sender
    /// has.
    ///
    /// Version 1 is the start of a generation, and has no entry. So a copy at version 1 is complete
    /// without a transfer.
    pub fn restart(&mut self, now: Instant, sent: &Progress, changed: impl FnMut(Change)) {
        self.begin_generation(sent.generation);
        if (sent.max_version, sent.gc_version) == (1, 0) {
            let generation = sent.generation;
            let start = Delta { generation, from: 0, to: 1, gc_version: 0, owner_version: 1 };
            self.apply(now, &start, std::iter::empty(), &Limits::default(), changed, |_| ());
        }
    }

    /// Applies a delta. Its entries are in the order of their versions. Those outside of (from, to]
    /// are ignored.
    pub fn apply(
        &mut self,
        now: Instant,
        delta: &Delta,
        entries: impl Iterator<Item = DeltaEntry>,
        limits: &Limits,
        mut changed: impl FnMut(Change),
        mut refused: impl FnMut(Refusal),
    ) -> Applied {
        let held = self.progress;
        match self.admit(delta) {
            Applied::Forward => {}
            other => return other,
        }
        let mut entries = entries.peekable();
        let mut update = Vec::new();
        let mut over_limit = None;
        while let Some(entry) = entries.next() {
            if entry.version <= self.progress.max_version || entry.version > delta.to {
                continue;
            }
            self.progress.max_version = entry.version;
            let is_followed = |next: &DeltaEntry| next.version == entry.version.saturating_add(1);
            let continues = entry.continues && entries.peek().is_some_and(is_followed);
            if continues || !update.is_empty() {
                update.push(entry.clone());
            }
            self.take(now, entry, limits, &mut changed, &mut |reason| {
                over_limit = Some(reason);
                refused(reason);
            });
            if !continues {
                if let Some(reason) = over_limit.take() {
                    self.skip(&update, reason, &mut changed);
                }
                update.clear();
            }
        }
        self.progress.max_version = self.progress.max_version.max(delta.to);
        self.settle(&mut changed);
        if self.progress == held { Applied::Nothing } else { Applied::Forward }
    }

    /// Adds a fetched value of a key that is [awaited](Content::Awaited).
    ///
    /// If the owner has overwritten the value meanwhile, it becomes readable as a stale entry. So
    /// readers get values of a key that changes faster than they can be fetched.
    pub fn take_value(
        &mut self,
        now: Instant,
        key: &Key,
        fetched: Entry,
        limits: &Limits,
        mut changed: impl FnMut(Change),
        mut refused: impl FnMut(Refusal),
    ) {
        let Some(Awaited { entry: latest, after }) = self.map.awaits(key) else { return };
        let (key, Entry { version, deadline, .. }) = (key.clone(), fetched.clone());
        if fetched.value_id() == latest.value_id() || version == latest.version {
            let ttl = latest.deadline.map(|deadline| deadline - now);
            let (version, content) = (latest.version, fetched.content);
            let entry = DeltaEntry { key, version, content, ttl, continues: false };
            return self.take(now, entry, limits, &mut changed, &mut refused);
        }
        let most = limits.total_bytes.min(limits.map_bytes.saturating_mul(4));
        let fits =
            self.map.len() < 4 * limits.keys && self.map.bytes() + fetched.bytes(&key) <= most;
        if fits
            && *after < version
            && version < latest.version
            && let Some(value) = fetched.readable(now).cloned()
        {
            self.map.insert_interim(&key, fetched);
            changed(Change::Update { key, value, version, deadline });
        }
    }

    /// Drops the entries from before a restart without reporting it, because readers must never see
    /// them under the name that the owner has now.
    pub fn drop_old_generation(&mut self) {
        self.map.drop_old_generation();
    }

    /// Ends a transfer, because a complete copy with the same progress has the same entries.
    pub fn complete(&mut self, mut changed: impl FnMut(Change)) {
        self.map.owner_version = self.progress.max_version;
        self.skipped = None;
        self.settle(&mut changed);
    }

    /// Adopts a higher GC version if this copy has reached it, and drops the tombstones up to
    /// there.
    pub fn adopt_gc_version(&mut self, generation: u64, gc_version: u64) {
        let higher =
            generation == self.progress.generation && gc_version > self.progress.gc_version;
        if higher && self.progress.max_version >= gc_version {
            // Start at the old GC version. Otherwise many forged records, each with a slightly
            // higher one, would cost a pass over the whole map each.
            self.map.drop_tombstones(self.progress.gc_version, gc_version);
            self.progress.gc_version = gc_version;
        }
    }

    /// Hides one entry whose deadline has passed. Call it until it returns `None`.
    pub fn expire_next(&mut self, now: Instant) -> Option<Change> {
        let (key, old) = self.map.expire_next(now)?;
        match old.content {
            Content::Value(value) => Some(Change::Expire { key, value, version: old.version }),
            _ => None,
        }
    }

    /// Returns whether a delta applies, and prepares the copy for its entries: starts a generation
    /// or a transfer. The rules are those of [`Progress::answer_from`].
    fn admit(&mut self, delta: &Delta) -> Applied {
        if delta.generation < self.progress.generation
            || delta.to < delta.from
            || delta.owner_version < delta.to
        {
            return Applied::Nothing;
        }
        if delta.generation > self.progress.generation {
            if delta.from != 0 {
                return Applied::Gap;
            }
            self.begin_generation(delta.generation);
        }
        // Rule 2: if `max_version` and `gc_version` are below the GC version of the delta, the
        // whole map is transferred. The GC version is adopted at once.
        if self.progress.max_version < delta.gc_version
            && self.progress.gc_version < delta.gc_version
        {
            if delta.from != 0 {
                return Applied::Gap;
            }
            self.map.mark_stale();
            self.progress.max_version = 0;
            self.progress.gc_version = delta.gc_version;
            self.skipped = None;
        }
        // Rule 3: a copy in transfer accepts only deltas from copies that have reached its GC
        // version. Their `gc_version` shows it.
        if delta.gc_version.max(delta.to) < self.progress.gc_version && self.progress.in_transfer()
        {
            return Applied::Nothing;
        }
        if delta.from > self.progress.max_version {
            return Applied::Gap;
        }
        // This comes before the entries, because they may need the space of the dropped tombstones.
        self.adopt_gc_version(delta.generation, delta.gc_version);
        self.map.owner_version = self.map.owner_version.max(delta.owner_version);
        Applied::Forward
    }

    /// Ends a transfer that is complete, and removes the entries that it did not confirm.
    fn settle(&mut self, changed: &mut impl FnMut(Change)) {
        if self.progress.max_version >= self.map.owner_version
            && !self.progress.in_transfer()
            && self.map.has_unconfirmed()
        {
            self.drop_stale(None, changed);
        }
    }

    fn drop_stale(&mut self, only_kept: Option<&str>, changed: &mut impl FnMut(Change)) {
        let version = self.progress.max_version;
        self.map.drop_stale(only_kept, |key, entry| {
            if matches!(entry.content, Content::Value(_)) {
                changed(Change::Delete { key: key.clone(), version });
            }
        });
    }

    fn take(
        &mut self,
        now: Instant,
        entry: DeltaEntry,
        limits: &Limits,
        changed: &mut impl FnMut(Change),
        refused: &mut impl FnMut(Refusal),
    ) {
        let held = self.map.get(&entry.key).cloned();
        let is_older = held.as_ref().is_some_and(|held| held.version > entry.version);
        if is_older && self.progress.max_version < self.map.owner_version {
            // The sender has an older entry of this key than the stale one here, so the owner has
            // overwritten it. Readers keep the stale one until the current entry arrives.
            return;
        }
        let size = entry.content.size();
        // The owner has dropped this tombstone already. It deletes the key here, and takes no
        // space.
        let is_tombstone =
            matches!(entry.content, Content::Deleted | Content::Expired) && entry.ttl.is_none();
        let collected = is_tombstone && entry.version <= self.progress.gc_version;
        // A copy that catches up may have entries that the owner has overwritten, together with
        // later ones. It also keeps old values until the large ones that replace them have arrived.
        // So it may need the space of two maps. In each map, tombstones take as much space as keys.
        let on_the_way = entry.version < self.map.owner_version || !self.map.has_all_values();
        let maps = if on_the_way { 4 } else { 2 };
        let full = |map: &Map| {
            let (keys, bytes) = map.size_with(&entry.key, held.as_ref(), size);
            if collected {
                None
            } else if keys > maps * limits.keys || bytes > maps * limits.map_bytes {
                Some(Refusal::MapFull)
            } else {
                (bytes > limits.total_bytes).then_some(Refusal::MemoryFull)
            }
        };
        let mut over = if entry.key.len() > limits.key_bytes {
            Some(Refusal::KeyTooLong)
        } else if size > limits.value_bytes {
            Some(Refusal::ValueTooLarge)
        } else {
            None
        };
        if over.is_none() && full(&self.map).is_some() {
            // Stale entries are dropped early, because a refused entry is not sent again. Values go
            // only if that is the last resort, because they may still be current.
            self.map.drop_stale_tombstones();
            if full(&self.map).is_some() {
                self.drop_stale(Some(&*entry.key), changed);
            }
            over = full(&self.map);
        }
        if let Some(reason) = over {
            refused(reason);
            self.skip(&[entry], reason, changed);
            return;
        }
        let DeltaEntry { key, version, mut content, ttl, continues } = entry;
        let mut deadline = ttl.map(|ttl| now + ttl);
        if let Some(held) =
            held.as_ref().filter(|held| content == Content::Awaited(held.value_id()))
        {
            // The value is here already, for example because only its TTL has changed.
            content = held.content.clone();
        }
        let old = held.filter(|old| old.version == version);
        let confirms = old.is_some();
        if let Some(old) = old {
            // A transfer repeats this version. Its TTL is not extended, and an expired entry stays
            // expired.
            deadline = [deadline, old.deadline].into_iter().flatten().min();
            if !matches!(old.content, Content::Value(_)) {
                content = old.content;
            }
        }
        if deadline.is_some_and(|deadline| deadline <= now) {
            content = Content::Expired;
        }
        let new = Entry { continues, ..Entry::new(version, content, deadline) };
        if matches!(new.content, Content::Awaited(_)) {
            self.map.insert_awaited(&key, new);
            return;
        }
        let old =
            if collected { self.map.remove(&key) } else { self.map.insert(&key, new.clone()) };
        let old_value = old.and_then(|old| match old.content {
            Content::Value(value) => Some((value, old.version)),
            _ => None,
        });
        match (new.content, old_value) {
            (Content::Value(value), Some((old, ..))) if confirms && value == old => {}
            // A different value with the same version is forged, but it is readable now.
            (Content::Value(value), _) => changed(Change::Update { key, value, version, deadline }),
            (Content::Expired, Some((value, version))) => {
                changed(Change::Expire { key, value, version });
            }
            (Content::Deleted, Some(_)) => changed(Change::Delete { key, version }),
            _ => {}
        }
    }

    /// Skips an entry that is over a limit, or all entries of its update, so that neither readers
    /// nor other members get a part of that. Removes the values of their keys, because the owner
    /// has overwritten the older ones.
    fn skip(&mut self, entries: &[DeltaEntry], reason: Refusal, changed: &mut impl FnMut(Change)) {
        let Some(first) = entries.first() else { return };
        let bytes = |entry: &DeltaEntry| {
            entry.content.size().saturating_add(entry.key.len() + Entry::OVERHEAD)
        };
        let lacking = match reason {
            Refusal::MemoryFull => entries.iter().map(bytes).fold(0, usize::saturating_add),
            _ => 0,
        };
        let before =
            self.skipped.take().map_or(Skipped { lowest: first.version, lacking }, |old| *old);
        self.skipped = Some(Box::new(Skipped {
            lowest: before.lowest.min(first.version),
            lacking: before.lacking.max(lacking),
        }));
        for entry in entries {
            if let Some(Entry { content: Content::Value(_), .. }) = self.map.remove(&entry.key) {
                changed(Change::Delete { key: entry.key.clone(), version: entry.version });
            }
        }
    }
}
