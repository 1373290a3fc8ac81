//! A copy of a peer's map. Deltas move it forward without readers seeing entries vanish and
//! reappear along the way.

use crate::config::{Limits, MAX_KEY_BYTES};
use crate::instant::Instant;
use crate::protocol::state::awaited::Awaited;
use crate::protocol::state::entry::{Content, Entry};
use crate::protocol::state::map::{Map, MapSize};
use crate::protocol::state::own::Change;
use crate::protocol::state::progress::{Delta, DeltaEntry, Progress};
use crate::protocol::state::transient::{Omitted, TRANSIENT_TTL, is_transient};
use crate::stats::Refusal;
use crate::value::Key;

/// The space that a copy may take, in full maps. The owner uses up to two, with its tombstones. A
/// copy can also hold entries that the owner has overwritten, old values whose large replacements
/// haven't arrived, and transient entries that expire a little later here.
const MAPS_PER_COPY: usize = 4;

/// A copy of a peer's map.
///
/// If the owner restarts, or this copy falls behind the owner's GC version, the whole map is
/// transferred again. During that transfer, the old entries are marked stale but stay readable. The
/// transfer confirms or replaces them, and any that remain at the end are removed. Only confirmed
/// entries are offered to other members.
///
/// The transfer only ends at the owner's version as the sender reports it. Ending it any earlier
/// would make keys vanish and reappear.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replica {
    progress: Progress,
    map: Map,
    /// Boxed, because few copies ever skip anything.
    skipped: Option<Box<Skipped>>,
    retry: Retry,
}

/// The entries that a copy has skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Skipped {
    /// The lowest of their versions. The copy can serve only versions below it.
    lowest: u64,
    /// The smallest entry or update among those that only lacked room.
    smallest: Option<MapSize>,
}

/// What has come of the last attempt to fetch skipped entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Retry {
    /// It has made the copy complete, or there was none.
    #[default]
    Done,
    Running,
    /// Entries were skipped again, so the owner's map really exceeds this node's limits.
    Failed,
}

/// The effect of a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The copy moved forward.
    Forward,
    /// The delta had nothing new, or cannot be used.
    Nothing,
    /// The delta starts beyond the copy's progress, so an earlier delta is lost or late.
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

    /// The highest version that can be served to other members.
    pub fn last_servable(&self) -> u64 {
        match &self.skipped {
            Some(skipped) => self.progress.max_version.min(skipped.lowest.saturating_sub(1)),
            None => self.progress.max_version,
        }
    }

    /// Whether entries were skipped because of a limit, and haven't arrived since.
    pub fn is_over_limit(&self) -> bool {
        self.skipped.is_some() || self.retry == Retry::Running
    }

    /// Whether it is worth fetching this copy again if it differs from the owner's map. Entries
    /// over a limit may have been forged, until a retry shows otherwise. `has_memory` returns
    /// whether the given number of bytes is free.
    pub fn may_refetch(&self, has_memory: impl Fn(usize) -> bool) -> bool {
        let may_help = self.skipped.as_ref().is_none_or(|skipped| {
            self.retry != Retry::Failed && skipped.smallest.is_none_or(|it| has_memory(it.bytes))
        });
        may_help && !self.progress.in_transfer()
    }

    /// Whether a skipped entry would fit now, with an eighth of the room to spare. That much has to
    /// be freed between two retries, so their cost is proportional to the owners' writes.
    pub(crate) fn has_room_for_skipped(
        &self,
        limits: &Limits,
        has_memory: impl Fn(usize) -> bool,
    ) -> bool {
        let Some(smallest) = self.skipped.as_ref().and_then(|it| it.smallest) else { return false };
        let room = MapSize::of_maps(MAPS_PER_COPY, limits);
        let fits = self.map.len() + smallest.keys <= room.keys - room.keys / 8
            && self.map.bytes().saturating_add(smallest.bytes) <= room.bytes - room.bytes / 8;
        fits && has_memory(smallest.bytes) && !self.progress.in_transfer()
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

    /// Starts fetching the map again from version 0, because it differs from the owner's or entries
    /// were skipped. `max_version` is the version that the owner has reached. The old entries stay
    /// readable until the transfer finishes.
    pub fn refetch(&mut self, max_version: u64) {
        if self.skipped.is_some() {
            self.retry = Retry::Running;
        }
        if self.sum().is_none() {
            self.map.mark_stale();
        } else {
            // The copy is complete but wrong, so it may contain forged entries with inflated
            // versions. Treating them as an older generation keeps them from hiding the real
            // entries.
            self.map.mark_old_generation_stale();
        }
        self.map.owner_version = max_version;
        self.progress.max_version = 0;
        self.skipped = None;
    }

    /// Switches to a newer generation, which has no confirmed entries yet. The old entries stay,
    /// marked stale, until the transfer finishes.
    fn begin_generation(&mut self, generation: u64) {
        if generation <= self.progress.generation {
            return;
        }
        self.map.mark_old_generation_stale();
        self.progress = Progress { generation, max_version: 0, gc_version: 0 };
        self.skipped = None;
        self.retry = Retry::Done;
    }

    /// Switches to a later generation of the owner. `sent` is the progress of the sender's copy.
    ///
    /// A new map is at version 1 and has no entries, so a copy at that version is complete without
    /// a transfer.
    pub fn restart(&mut self, now: Instant, sent: &Progress, changed: impl FnMut(Change)) {
        self.begin_generation(sent.generation);
        if sent.max_version == 1 && sent.gc_version == 0 {
            let generation = sent.generation;
            let start = Delta { generation, to: 1, owner_version: 1, ..Delta::default() };
            self.apply(now, &start, std::iter::empty(), &Limits::default(), changed, |_| ());
        }
    }

    /// Applies a delta, whose entries must be in version order. Entries outside (from, to] are
    /// ignored.
    pub fn apply(
        &mut self,
        now: Instant,
        delta: &Delta,
        entries: impl Iterator<Item = DeltaEntry>,
        limits: &Limits,
        mut changed: impl FnMut(Change),
        mut refused: impl FnMut(Refusal),
    ) -> Applied {
        let held = (self.progress, self.map.omitted().missing_after);
        match self.admit(delta) {
            Applied::Forward => {}
            other => return other,
        }
        let reached = self.progress.max_version;
        let transient_after = self.admit_transient(now, delta);
        let mut entries = entries.peekable();
        // The entries of the current update so far. If one exceeds a limit, they are all skipped.
        let mut update = Vec::new();
        let mut over_limit = None;
        let mut previous = 0;
        while let Some(entry) = entries.next() {
            let after = if is_transient(&entry.key) { transient_after } else { reached };
            if entry.version <= after.max(previous) || entry.version > delta.to {
                continue;
            }
            previous = entry.version;
            if self.map.has_expired(&entry.key, entry.version) {
                continue;
            }
            let would_stay =
                entry.content.size() > 0 && entry.ttl.is_none_or(|ttl| ttl > TRANSIENT_TTL);
            if would_stay && is_transient(&entry.key) {
                // The checksum wouldn't reveal it if it were forged.
                refused(Refusal::Malformed);
                continue;
            }
            self.progress.max_version = reached.max(entry.version);
            let is_followed = |next: &DeltaEntry| next.version == entry.version.saturating_add(1);
            let continues = entry.continues && entries.peek().is_some_and(is_followed);
            if continues || !update.is_empty() {
                update.push(entry.clone());
            }
            if let Err((entry, reason)) = self.take(now, entry, limits, &mut changed) {
                if update.is_empty() {
                    update.push(entry);
                }
                over_limit = Some(reason);
                refused(reason);
            }
            if !continues {
                if let Some(reason) = over_limit.take() {
                    self.skip(&update, reason, &mut changed);
                }
                update.clear();
            }
        }
        if let Some(reason) = over_limit {
            // The rest of the last update was ignored.
            self.skip(&update, reason, &mut changed);
        }
        self.progress.max_version = self.progress.max_version.max(delta.to);
        self.settle(&mut changed);
        let has_moved = (self.progress, self.map.omitted().missing_after) != held;
        if has_moved { Applied::Forward } else { Applied::Nothing }
    }

    /// Decides not to fetch the transient entries that deltas have omitted so far.
    pub fn decline_transient(&mut self) {
        if let Some(omitted) = &mut self.map.omitted
            && omitted.missing_after.take().is_some()
        {
            omitted.declined_up_to = self.progress.max_version;
        }
    }

    /// Stops waiting for transient entries and values that have expired by now.
    pub fn give_up_on_expired(&mut self, now: Instant) {
        self.map.give_up_on_expired(now);
    }

    /// Stores a fetched value for an [awaited](Content::Awaited) key.
    ///
    /// If the owner has since overwritten the value, it still becomes readable as a stale entry.
    /// That way, readers see updates even if a key changes faster than its values can be fetched.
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
        let version = fetched.version;
        let is_latest = fetched.value_id() == latest.value_id() || version == latest.version;
        if is_latest {
            let entry = DeltaEntry {
                key: key.clone(),
                version: latest.version,
                content: fetched.content,
                ttl: latest.deadline.map(|deadline| deadline - now),
                continues: false,
            };
            if let Err((entry, reason)) = self.take(now, entry, limits, &mut changed) {
                self.skip(&[entry], reason, &mut changed);
                refused(reason);
            }
            return;
        }
        let is_interim = *after < version && version < latest.version;
        let room = MapSize::of_maps(MAPS_PER_COPY, limits);
        let fits = self.map.len() < room.keys
            && self.map.bytes() + fetched.bytes(key) <= room.bytes.min(limits.total_bytes);
        if is_interim
            && fits
            && let Some(value) = fetched.readable(now).cloned()
        {
            let deadline = fetched.deadline;
            self.map.insert_interim(key, fetched);
            changed(Change::Update { key: key.clone(), value, version, deadline });
        }
    }

    /// Silently drops the entries from before a restart, because readers must never see them under
    /// the owner's new name.
    pub fn drop_old_generation(&mut self) {
        self.map.drop_old_generation();
    }

    /// Ends a transfer, because a complete copy with the same progress has the same entries.
    pub fn complete(&mut self, mut changed: impl FnMut(Change)) {
        self.map.owner_version = self.progress.max_version;
        self.skipped = None;
        self.settle(&mut changed);
    }

    /// Adopts a higher GC version if this copy has reached it, and drops the tombstones it covers.
    pub fn adopt_gc_version(&mut self, generation: u64, gc_version: u64) {
        let is_higher =
            generation == self.progress.generation && gc_version > self.progress.gc_version;
        if is_higher && self.progress.max_version >= gc_version {
            // Start at the old GC version. Otherwise an attacker could force a pass over the whole
            // map with every forged record, just by raising the GC version slightly.
            self.map.drop_tombstones(self.progress.gc_version, gc_version);
            self.progress.gc_version = gc_version;
        }
    }

    /// Hides one entry whose deadline has passed. Call it until it returns `None`.
    pub fn expire_next(&mut self, now: Instant) -> Option<Change> {
        let (key, old) = self.map.expire_next(now)?;
        Change::expiry(key, old)
    }

    /// Returns whether a delta applies, by the rules of [`Progress::answer_from`]. If it does,
    /// this prepares the copy for its entries, which may start a generation or a transfer.
    fn admit(&mut self, delta: &Delta) -> Applied {
        let is_inconsistent = delta.to < delta.from || delta.owner_version < delta.to;
        if is_inconsistent || delta.generation < self.progress.generation {
            return Applied::Nothing;
        }
        if delta.generation > self.progress.generation {
            if delta.from != 0 {
                return Applied::Gap;
            }
            self.begin_generation(delta.generation);
        }
        // Rule 2: if `max_version` and `gc_version` are both below the delta's GC version, the
        // whole map is transferred. The GC version is adopted immediately.
        if self.progress.needs_whole_map(delta.gc_version) {
            if delta.from != 0 {
                return Applied::Gap;
            }
            self.map.mark_stale();
            self.progress.max_version = 0;
            self.progress.gc_version = delta.gc_version;
            self.skipped = None;
        }
        // Rule 3: a copy in transfer accepts deltas only from copies that have reached its GC
        // version, as shown by the delta's `gc_version` or `to`.
        let is_sender_behind = delta.gc_version.max(delta.to) < self.progress.gc_version;
        if is_sender_behind && self.progress.in_transfer() {
            return Applied::Nothing;
        }
        if delta.from > self.progress.max_version {
            return Applied::Gap;
        }
        // Do this before applying the entries, which may need the space that the tombstones free
        // up.
        self.adopt_gc_version(delta.generation, delta.gc_version);
        self.map.owner_version = self.map.owner_version.max(delta.owner_version);
        Applied::Forward
    }

    /// Notes which transient entries will still be missing after a delta, and returns the version
    /// after which to take the ones that it has. They are taken in order too, so a delta that
    /// begins beyond a missing one might as well have omitted them.
    fn admit_transient(&mut self, now: Instant, delta: &Delta) -> u64 {
        let reached = self.progress.max_version;
        let omitted = self.map.omitted();
        let after = omitted.missing_after.unwrap_or(reached);
        if delta.omits_transient || delta.from > after {
            if delta.to > reached {
                let expires = now + TRANSIENT_TTL;
                let omitted = Omitted { missing_after: Some(after), expires, ..omitted };
                self.map.omitted = Some(Box::new(omitted));
            }
            return u64::MAX;
        }
        if let Some(omitted) = &mut self.map.omitted {
            omitted.missing_after = Some(after.max(delta.to)).filter(|version| *version < reached);
        }
        after
    }

    /// Ends a transfer that is complete, and removes the entries that it did not confirm.
    fn settle(&mut self, changed: &mut impl FnMut(Change)) {
        let has_all_entries =
            self.progress.max_version >= self.map.owner_version && !self.progress.in_transfer();
        if has_all_entries && self.map.has_unconfirmed() {
            self.map.keep_omitted(self.progress.max_version);
            self.drop_stale(None, changed);
        }
        if has_all_entries && self.retry == Retry::Running {
            self.retry = Retry::Done;
        }
    }

    fn drop_stale(&mut self, only_kept: Option<&str>, changed: &mut impl FnMut(Change)) {
        let version = self.progress.max_version;
        self.map.drop_stale(only_kept, |key, entry| {
            if entry.has_value() {
                // A later message in the same slot may have been omitted, and is yet to come.
                let version = if is_transient(key) { entry.version } else { version };
                changed(Change::Delete { key: key.clone(), version });
            }
        });
    }

    /// Adds an entry to the copy, or returns it with the limit that it exceeds.
    fn take(
        &mut self,
        now: Instant,
        entry: DeltaEntry,
        limits: &Limits,
        changed: &mut impl FnMut(Change),
    ) -> Result<(), (DeltaEntry, Refusal)> {
        let held = self.map.get(&entry.key).cloned();
        let is_older = held.as_ref().is_some_and(|held| held.version > entry.version);
        if is_older && self.progress.max_version < self.map.owner_version {
            // The sender's entry is older than the stale entry here, so the owner has overwritten
            // it. Readers keep seeing the stale entry until the current one arrives.
            return Ok(());
        }
        if let Err(reason) = self.make_room(&entry, held.as_ref(), limits, changed) {
            return Err((entry, reason));
        }
        self.store(now, entry, held, changed);
        Ok(())
    }

    /// Checks an entry against the limits, and drops stale entries if it doesn't fit otherwise.
    /// `held` is the entry that it replaces.
    fn make_room(
        &mut self,
        entry: &DeltaEntry,
        held: Option<&Entry>,
        limits: &Limits,
        changed: &mut impl FnMut(Change),
    ) -> Result<(), Refusal> {
        if entry.key.len() > MAX_KEY_BYTES {
            return Err(Refusal::KeyTooLong);
        }
        if entry.content.size() > limits.largest_value_of(&entry.key) {
            return Err(Refusal::ValueTooLarge);
        }
        if self.is_collected(entry) || self.check_space(entry, held, limits).is_ok() {
            return Ok(());
        }
        // Stale entries are dropped early, because a refused entry is not sent again. Values go
        // only as a last resort, because they may still be current.
        self.map.drop_stale_tombstones();
        if self.check_space(entry, held, limits).is_ok() {
            return Ok(());
        }
        self.drop_stale(Some(&*entry.key), changed);
        self.check_space(entry, held, limits)
    }

    fn check_space(
        &self,
        entry: &DeltaEntry,
        held: Option<&Entry>,
        limits: &Limits,
    ) -> Result<(), Refusal> {
        let size = self.map.size_with(&entry.key, held, entry.content.size());
        if size.exceeds_maps(MAPS_PER_COPY, limits) {
            return Err(Refusal::MapFull);
        }
        if size.bytes > limits.total_bytes {
            return Err(Refusal::MemoryFull);
        }
        Ok(())
    }

    /// Whether this is a tombstone that the owner has already dropped. It deletes the key here, and
    /// takes no space.
    fn is_collected(&self, entry: &DeltaEntry) -> bool {
        let is_tombstone =
            matches!(entry.content, Content::Deleted | Content::Expired) && entry.ttl.is_none();
        is_tombstone && entry.version <= self.progress.gc_version
    }

    /// Replaces `held` with an entry that is within the limits, and reports what readers see of it.
    fn store(
        &mut self,
        now: Instant,
        entry: DeltaEntry,
        held: Option<Entry>,
        changed: &mut impl FnMut(Change),
    ) {
        let is_collected = self.is_collected(&entry);
        let confirms = held.as_ref().is_some_and(|held| held.version == entry.version);
        let (key, new) = merge(now, entry, held);
        if matches!(new.content, Content::Awaited(_)) {
            self.map.insert_awaited(&key, new);
            return;
        }
        let Entry { version, deadline, .. } = new;
        let is_gone = is_collected || (is_transient(&key) && new.content == Content::Expired);
        let old = if is_gone { self.map.remove(&key) } else { self.map.insert(&key, new.clone()) };
        let old_value = old.and_then(|old| match old.content {
            Content::Value(value) => Some((value, old.version)),
            _ => None,
        });
        match (new.content, old_value) {
            (Content::Value(value), Some((old, _))) if confirms && value == old => {}
            // A different value with the same version means forgery, but readers can see it now, so
            // report it anyway.
            (Content::Value(value), _) => changed(Change::Update { key, value, version, deadline }),
            (Content::Expired, Some((value, version))) => {
                changed(Change::Expire { key, value, version });
            }
            (Content::Deleted, Some(_)) => changed(Change::Delete { key, version }),
            _ => {}
        }
    }

    /// Skips an entry that exceeds a limit, or the whole update it belongs to, so that neither
    /// readers nor other members see a partial update. The keys' old values are removed too,
    /// because the owner has overwritten them.
    fn skip(&mut self, entries: &[DeltaEntry], reason: Refusal, changed: &mut impl FnMut(Change)) {
        let Some(first) = entries.first() else { return };
        let skipped = self
            .skipped
            .get_or_insert_with(|| Box::new(Skipped { lowest: first.version, smallest: None }));
        skipped.lowest = skipped.lowest.min(first.version);
        if matches!(reason, Refusal::MapFull | Refusal::MemoryFull) {
            let bytes = |entry: &DeltaEntry| {
                entry.content.size().saturating_add(entry.key.len() + Entry::OVERHEAD)
            };
            let bytes = entries.iter().map(bytes).fold(0, usize::saturating_add);
            if skipped.smallest.is_none_or(|smallest| bytes < smallest.bytes) {
                skipped.smallest = Some(MapSize { keys: entries.len(), bytes });
            }
        }
        if self.retry == Retry::Running {
            self.retry = Retry::Failed;
        }
        for entry in entries {
            let removed = self.map.remove(&entry.key);
            if removed.is_some_and(|removed| removed.has_value()) {
                changed(Change::Delete { key: entry.key.clone(), version: entry.version });
            }
        }
    }
}

/// Combines a received entry with what the copy already knows about its key.
fn merge(now: Instant, received: DeltaEntry, held: Option<Entry>) -> (Key, Entry) {
    let DeltaEntry { key, version, mut content, ttl, continues } = received;
    let mut deadline = ttl.map(|ttl| now + ttl);
    if let Some(held) = held {
        if content == Content::Awaited(held.value_id()) {
            // The value is already here, for example because only its TTL has changed.
            content = held.content.clone();
        }
        if held.version == version {
            // A transfer is repeating this version, which must not extend its TTL or revive it once
            // it has expired.
            deadline = [deadline, held.deadline].into_iter().flatten().min();
            if !held.has_value() {
                content = held.content;
            }
        }
    }
    if deadline.is_some_and(|deadline| deadline <= now) {
        content = Content::Expired;
    }
    (key, Entry { continues, ..Entry::new(version, content, deadline) })
}
