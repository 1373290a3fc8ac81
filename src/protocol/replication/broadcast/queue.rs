//! The changes waiting to be sent to one receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use fastrand::Rng;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::state::{Members, Progress, Record, SortedMap, Table};
use crate::protocol::wire::{
    Digest, Packed, Packer, Rumor, SHARED_ITEM_BYTES, put_record, put_shared, put_shared_id,
    room_for_record,
};
use crate::value::Key;

/// The maximum number of queued records. It is only reached when thousands of members start
/// together, and at that point anti-entropy is cheaper.
const MAX_RECORDS: usize = 512;
/// About this many announced shared keys fill a datagram.
const ANNOUNCED_PER_RUMOR: usize = 24;
/// On a lazy link, shared records up to this size are still sent whole, because fetching them would
/// cost more.
const SMALL_RECORD: usize = 64;

/// Something that has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// A member's record.
    Record(PeerAddr),
    /// The entries of a member's map after this version.
    Map(PeerAddr, u64),
    /// A shared key. These are paced and budgeted together with the maps.
    Shared(Key),
}

/// Which kinds of changes are due to be sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Due {
    pub(super) records: bool,
    pub(super) maps: bool,
}

impl Due {
    pub(super) const ALL: Due = Due { records: true, maps: true };
}

/// Lists the members and shared keys that have changed, but holds no values, so overwritten values
/// are never sent. That also bounds the queue by the number of members and shared keys, however
/// fast they change.
#[derive(Debug, Default)]
pub(super) struct Queue {
    records: BTreeSet<PeerAddr>,
    /// For each changed map, the version that the receiver already has.
    maps: BTreeMap<PeerAddr, u64>,
    /// The owners in `maps` whose changes include a rare one.
    rare: Vec<PeerAddr>,
    /// The owner whose map was sent last. Owners take turns in address order.
    last: Option<PeerAddr>,
    /// The shared keys, by [`Priority`].
    by_priority: [SharedKeys; 3],
    /// Whether [`Priority::Large`] has to wait until the receiver has pulled its earlier keys.
    pub(super) is_import_paused: bool,
    /// Counts the rumors. The kinds of changes take turns going first, so that none can starve.
    turn: u8,
}

/// Shared keys wait in separate queues, so that an import holds up neither leases nor flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Priority {
    /// The keys with a TTL.
    Expiring,
    /// Other keys whose records are always sent whole.
    Small,
    Large,
}

impl Priority {
    const ALL: [Priority; 3] = [Priority::Expiring, Priority::Small, Priority::Large];

    fn of(table: &Table, key: &str) -> Priority {
        match table.get(key) {
            _ if table.has_ttl(key) => Priority::Expiring,
            Some(record) if record.encoded().len() > SMALL_RECORD => Priority::Large,
            _ => Priority::Small,
        }
    }
}

/// Shared keys that take turns in the order of their names.
#[derive(Debug, Default)]
struct SharedKeys {
    keys: SortedMap<Key, ()>,
    /// The key that was sent last.
    last: Option<Key>,
}

impl SharedKeys {
    /// The next key in line, wrapping around at the end.
    fn next(&self) -> Option<Key> {
        let later = self.last.as_deref().and_then(|last| self.keys.iter_after(last).next());
        later.map(|(key, ())| key).or(self.keys.first_key()).cloned()
    }

    /// Adds keys to a batch until it is full. A record that exceeds a whole datagram is only
    /// announced, and the receiver fetches it.
    fn put(&mut self, cx: &Context, batch: &mut Batch) {
        let room = cx.room();
        let space = room.saturating_sub(batch.records.len() + batch.packer.deltas().len());
        while let Some(key) = self.next() {
            let before = batch.shared.len();
            if let Some(record) = cx.table.get(&key) {
                let size = record.encoded().len();
                let is_wanted = size <= SMALL_RECORD || !batch.packer.is_lazy;
                if is_wanted && SHARED_ITEM_BYTES + key.len() + size <= room {
                    put_shared(&mut batch.shared, &key, record, cx.now);
                } else {
                    put_shared_id(&mut batch.shared, &key, record);
                }
            }
            if batch.shared.len() > space {
                batch.shared.truncate(before);
                return;
            }
            self.keys.remove(&key);
            self.last = Some(key.clone());
            batch.items.push(Item::Shared(key));
        }
    }
}

/// The content of one rumor.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) items: Vec<Item>,
    records: Vec<u8>,
    packer: Packer,
    shared: Vec<u8>,
}

impl Batch {
    pub(super) fn rumor(&self) -> Rumor<'_> {
        let deltas = self.packer.deltas();
        Rumor { records: &self.records, deltas, shared: &self.shared, ..Rumor::default() }
    }
}

impl Queue {
    /// Whether waiting any longer would only make for more rumors.
    pub(super) fn fills_a_rumor(&self) -> bool {
        self.shared_keys() + self.maps.len() >= ANNOUNCED_PER_RUMOR
    }

    pub(super) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    /// Whether any maps or shared keys have changed.
    pub(super) fn has_maps(&self) -> bool {
        !self.maps.is_empty() || self.has_shared()
    }

    pub(super) fn has_shared(&self) -> bool {
        self.shared_keys() > 0
    }

    /// The number of shared keys that may be sent now.
    fn shared_keys(&self) -> usize {
        let moving = Priority::ALL.into_iter().filter(|priority| self.is_moving(*priority));
        moving.map(|priority| self.by_priority[priority as usize].keys.len()).sum()
    }

    fn is_moving(&self, priority: Priority) -> bool {
        priority != Priority::Large || !self.is_import_paused
    }

    /// Continues an import at a random key. Links that cross the same bottleneck then carry
    /// different keys, like the peers in BitTorrent (Cohen 2003, section 2.4).
    pub(super) fn skip_around(&mut self, rng: &mut Rng) {
        for priority in [Priority::Small, Priority::Large] {
            let is_moving = self.is_moving(priority);
            let SharedKeys { keys, last } = &mut self.by_priority[priority as usize];
            if is_moving && keys.len() > ANNOUNCED_PER_RUMOR {
                *last = keys.random_key(rng).cloned();
            }
        }
    }

    /// Whether any of the queued changes are due.
    pub(super) fn has_any(&self, due: Due) -> bool {
        (due.records && self.has_records()) || (due.maps && self.has_maps())
    }

    /// The kinds of changes that a rumor would contain now.
    pub(super) fn contents(&self, due: Due) -> Due {
        Due { records: self.has_records(), maps: due.maps && self.has_maps() }
    }

    /// The number of maps with changes.
    pub(super) fn maps(&self) -> usize {
        self.maps.len()
    }

    pub(super) fn items(&self) -> impl Iterator<Item = Item> + '_ {
        let maps = self.maps.iter().map(|(owner, from)| Item::Map(*owner, *from));
        let shared =
            self.by_priority.iter().flat_map(|queue| queue.keys.keys()).cloned().map(Item::Shared);
        self.records.iter().copied().map(Item::Record).chain(maps).chain(shared)
    }

    pub(super) fn add(&mut self, cx: &Context, item: Item) {
        let is_full = self.records.len() >= MAX_RECORDS;
        let shared_keys: usize = self.by_priority.iter().map(|queue| queue.keys.len()).sum();
        match item {
            Item::Record(_) if is_full => {}
            Item::Record(peer) => {
                self.records.insert(peer);
            }
            // A new member's map is useless without its record.
            Item::Map(owner, 0) if is_full && !self.records.contains(&owner) => {}
            Item::Map(owner, from) => {
                let queued_from = self.maps.entry(owner).or_insert(from);
                *queued_from = from.min(*queued_from);
            }
            // Any more are left to anti-entropy too.
            Item::Shared(_) if shared_keys >= cx.config.limits.shared_keys() => {}
            Item::Shared(key) => {
                self.skip_shared(&key);
                self.by_priority[Priority::of(&cx.table, &key) as usize].keys.insert(key, ());
            }
        }
    }

    /// Notes that the changes to a map include a rare one.
    pub(super) fn mark_rare(&mut self, owner: PeerAddr) {
        if self.maps.contains_key(&owner) && !self.rare.contains(&owner) {
            self.rare.push(owner);
        }
    }

    /// Notes that the receiver has this record, so it only needs a later one.
    pub(super) fn skip_record(&mut self, members: &Members, theirs: &Record) {
        let Some(mine) = members.record(theirs.peer) else { return };
        if !mine.is_later_than(theirs) {
            self.records.remove(&theirs.peer);
        }
    }

    /// Notes how much of a map the receiver already has.
    pub(super) fn skip_entries(&mut self, members: &Members, owner: PeerAddr, theirs: Progress) {
        let Some(from) = self.maps.get_mut(&owner) else { return };
        let Some(member) = members.of_generation(owner, theirs.generation) else { return };
        *from = theirs.max_version.max(*from);
        if *from >= member.full_progress().max_version {
            self.remove_map(owner);
        }
    }

    fn remove_map(&mut self, owner: PeerAddr) {
        self.maps.remove(&owner);
        self.rare.retain(|rare| *rare != owner);
    }

    /// Notes that the receiver has the latest record of a shared key.
    pub(super) fn skip_shared(&mut self, key: &str) {
        for queue in &mut self.by_priority {
            queue.keys.remove(key);
        }
    }

    /// Takes out as many changes as fit in a rumor, records first.
    ///
    /// Records are included even if they aren't due, and each brings its member's map along. Other
    /// maps are only included if they are due. If `is_lazy` is set, the changes are only announced.
    pub(super) fn take(&mut self, cx: &Context, due: Due, is_lazy: bool) -> Batch {
        let Context { now, ref members, .. } = *cx;
        let room = cx.room();
        let own_generation = members.own().progress().generation;
        let mut packer = Packer::for_rumors(room);
        packer.is_lazy = is_lazy;
        let mut batch =
            Batch { items: Vec::new(), records: Vec::new(), packer, shared: Vec::new() };
        while let Some(peer) = self.records.first().copied() {
            let record_bytes = batch.records.len() + room_for_record(members.zone(peer));
            let record_fits = record_bytes + batch.packer.deltas().len() <= room;
            let both_fit =
                record_fits && self.put_map(now, members, peer, record_bytes, &mut batch);
            if !both_fit && !batch.items.is_empty() {
                return batch;
            }
            self.records.remove(&peer);
            batch.items.push(Item::Record(peer));
            if let Some(record) = members.record(peer) {
                put_record(&mut batch.records, &record, own_generation);
            }
        }
        if !due.maps {
            return batch;
        }
        self.turn = (self.turn + 1) % 8;
        if self.turn % 2 == 1 {
            self.put_shared(cx, &mut batch);
        }
        let used = batch.records.len() + batch.shared.len();
        while let Some(owner) = self.next_owner() {
            let fits = self.put_map(now, members, owner, used, &mut batch);
            if !fits {
                break;
            }
            self.last = Some(owner);
        }
        self.put_shared(cx, &mut batch);
        batch
    }

    fn put_shared(&mut self, cx: &Context, batch: &mut Batch) {
        let order = match self.turn / 2 {
            1 => [Priority::Small, Priority::Large, Priority::Expiring],
            3 => [Priority::Large, Priority::Small, Priority::Expiring],
            _ => Priority::ALL,
        };
        for priority in order {
            if self.is_moving(priority) {
                self.by_priority[priority as usize].put(cx, batch);
            }
        }
    }

    /// The next owner in line, wrapping around at the end.
    fn next_owner(&self) -> Option<PeerAddr> {
        let start = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.maps.range((start, Bound::Unbounded)).next();
        let (owner, _) = later.or_else(|| self.maps.first_key_value())?;
        Some(*owner)
    }

    /// Adds the changes of a map to a batch, in which other things take `used` bytes. Returns
    /// `false` if they have to wait for the next datagram. If they exceed a whole datagram, the
    /// receiver fetches the rest.
    fn put_map(
        &mut self,
        now: Instant,
        members: &Members,
        owner: PeerAddr,
        used: usize,
        batch: &mut Batch,
    ) -> bool {
        let Some(from) = self.maps.get(&owner).copied() else { return true };
        let mine = members.map_to_serve(owner).map(|served| served.progress);
        let progress = Progress { max_version: from, ..mine.unwrap_or_default() };
        let had_whole_datagram = used == 0 && batch.packer.deltas().is_empty();
        let mut digest = Digest { owner, progress, until: 0 };
        batch.packer.is_rare = self.rare.contains(&owner);
        let packed = batch.packer.put(members, now, &mut digest, used);
        if packed != Packed::All && !had_whole_datagram {
            return false;
        }
        self.remove_map(owner);
        batch.items.push(Item::Map(owner, from));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_a_new_member_together_with_its_map() {
        let mut queue = Queue::default();
        let cx = Context::with_peers(600);
        for peer in cx.members.alive() {
            queue.add(&cx, Item::Record(*peer));
            queue.add(&cx, Item::Map(*peer, 0));
        }
        assert_eq!(queue.maps(), MAX_RECORDS);
    }
}
