//! The changes that wait for one receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::member::Peer;
use crate::protocol::context::Context;
use crate::protocol::state::Progress;
use crate::protocol::wire::{Digest, Packed, Packer, Rumor, put_record, room_for_record};

/// The most records that wait. There are more only while thousands of members start together, and
/// anti-entropy is cheaper then.
const MAX_RECORDS: usize = 512;

/// A change of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// Its record.
    Record(Peer),
    /// The entries of its map after this version.
    Map(Peer, u64),
}

/// Names the members that have changed, and holds no entries. So it is bounded by the number of
/// members, and overwritten values are never sent.
#[derive(Debug, Default)]
pub(super) struct Queue {
    records: BTreeSet<Peer>,
    /// The versions up to which the receiver has these maps.
    maps: BTreeMap<Peer, u64>,
    /// The owner that was sent last. Owners take turns in the order of their addresses.
    last: Option<Peer>,
}

/// The content of one rumor.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) items: Vec<Item>,
    records: Vec<u8>,
    packer: Packer,
}

impl Batch {
    pub(super) fn rumor(&self) -> Rumor<'_> {
        Rumor { records: &self.records, deltas: self.packer.deltas(), ..Rumor::default() }
    }
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.maps.is_empty()
    }

    pub(super) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    /// The number of maps with changes.
    pub(super) fn maps(&self) -> usize {
        self.maps.len()
    }

    pub(super) fn items(&self) -> impl Iterator<Item = Item> + '_ {
        let maps = self.maps.iter().map(|(owner, from)| Item::Map(*owner, *from));
        self.records.iter().copied().map(Item::Record).chain(maps)
    }

    pub(super) fn add(&mut self, item: Item) {
        let is_full = self.records.len() >= MAX_RECORDS;
        match item {
            Item::Record(_) if is_full => {}
            Item::Record(peer) => {
                self.records.insert(peer);
            }
            // The first map of a member is of no use without its record.
            Item::Map(owner, 0) if is_full && !self.records.contains(&owner) => {}
            Item::Map(owner, from) => {
                self.maps.entry(owner).and_modify(|old| *old = from.min(*old)).or_insert(from);
            }
        }
    }

    /// Notes that the receiver has the present record of a member.
    pub(super) fn skip_record(&mut self, peer: Peer) {
        self.records.remove(&peer);
    }

    /// Notes how far the receiver has a map.
    pub(super) fn skip_entries(&mut self, cx: &Context, owner: Peer, theirs: Progress) {
        let Some(from) = self.maps.get_mut(&owner) else { return };
        let Some(member) = cx.members.of_generation(owner, theirs.generation) else { return };
        *from = theirs.max_version.max(*from);
        if *from >= member.progress().max_version {
            self.maps.remove(&owner);
        }
    }

    /// Takes out as much as fits into a datagram, records first. The map of a member goes with its
    /// record; other maps only `with_maps`.
    pub(super) fn take(&mut self, cx: &Context, with_maps: bool) -> Batch {
        let room = cx.room();
        let packer = Packer::for_rumors(room);
        let mut batch = Batch { items: Vec::new(), records: Vec::new(), packer };
        while let Some(peer) = self.records.first().copied() {
            let used = batch.records.len() + room_for_record(cx.members.zone(peer));
            let fits = used + batch.packer.deltas().len() <= room
                && self.put_map(cx, peer, used, &mut batch);
            if !fits && !batch.items.is_empty() {
                return batch;
            }
            self.records.remove(&peer);
            batch.items.push(Item::Record(peer));
            if let Some(record) = cx.members.record(peer) {
                put_record(&mut batch.records, &record, cx.generation());
            }
        }
        while let Some(owner) = self.next_owner().filter(|_| with_maps)
            && self.put_map(cx, owner, batch.records.len(), &mut batch)
        {
            self.last = Some(owner);
        }
        batch
    }

    fn next_owner(&self) -> Option<Peer> {
        let later = (self.last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.maps.range(later).chain(&self.maps).next().map(|(owner, _)| *owner)
    }

    /// Adds the changes of a map. Returns `false` if they have to wait for the next datagram. If
    /// they exceed a whole one, the receiver fetches the rest.
    fn put_map(&mut self, cx: &Context, owner: Peer, used: usize, batch: &mut Batch) -> bool {
        let Some(from) = self.maps.get(&owner).copied() else { return true };
        let mine = cx.members.map_to_serve(owner).map(|served| served.progress);
        let progress = Progress { max_version: from, ..mine.unwrap_or_default() };
        let is_first = used + batch.packer.deltas().len() == 0;
        let digest = &mut Digest { owner, progress, until: 0 };
        let fits = batch.packer.put(&cx.members, cx.now, digest, used) == Packed::All || is_first;
        if fits {
            self.maps.remove(&owner);
            batch.items.push(Item::Map(owner, from));
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_a_new_member_together_with_its_map() {
        let mut queue = Queue::default();
        for peer in Context::with_peers(600).members.alive() {
            queue.add(Item::Record(*peer));
            queue.add(Item::Map(*peer, 0));
        }
        assert_eq!(queue.maps(), MAX_RECORDS);
    }
}
