//! An ordered map that is compact and cheap to clone, and sorted insertion for short lists.
//!
//! Both also keep binaries small. Each type of `BTreeMap` adds about 7 kB of code, and each use of
//! `sort` about 4 kB.

use std::borrow::Borrow;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use fastrand::Rng;

/// The maximum number of items per chunk.
const CHUNK: usize = 32;

#[cfg(test)]
thread_local! {
    /// Counts searches and visited items, so that tests can tell linear work from quadratic.
    pub(crate) static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

fn count_step() {
    #[cfg(test)]
    STEPS.set(STEPS.get() + 1);
}

/// Adds an item to a short list that is sorted by `key`, behind any with the same key.
pub(crate) fn insert_sorted<T, K: Ord>(list: &mut Vec<T>, item: T, key: impl Fn(&T) -> K) {
    let index = list.partition_point(|other| key(other) <= key(&item));
    list.insert(index, item);
}

/// An ordered map, stored as a list of short sorted vectors.
///
/// A `BTreeMap` allocates room for eleven items even if it holds one, and leaves its nodes half
/// empty when keys arrive in order, as versions always do. The chunks here grow and shrink with
/// their items.
///
/// Cloning takes constant time. While a clone exists, a write copies the chunk that it changes, and
/// the first write also copies the list of chunks.
///
/// Adding or removing a chunk shifts the pointers to all later ones. That is cheap at the sizes
/// that `Limits::keys` allows: a million keys take a few hundred kilobytes of pointers.
#[derive(Clone, Debug)]
pub(crate) struct SortedMap<K, V> {
    /// `None` until the first insertion. A chunk can be empty only if it is the only one.
    chunks: Option<Arc<Vec<Chunk<K, V>>>>,
    len: usize,
}

type Chunk<K, V> = Arc<Vec<(K, V)>>;

/// Where a key is, or where it belongs.
#[derive(Clone, Copy, Default)]
struct Place {
    chunk: usize,
    index: usize,
    is_occupied: bool,
}

impl<K, V> SortedMap<K, V> {
    pub(crate) const fn new() -> Self {
        SortedMap { chunks: None, len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.iter_at(Place::default())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn first_key(&self) -> Option<&K> {
        self.chunks().first()?.first().map(|(key, _)| key)
    }

    pub(crate) fn last_key(&self) -> Option<&K> {
        self.chunks().last()?.last().map(|(key, _)| key)
    }

    /// Picks a key in constant time. Those in short chunks are a little more likely.
    pub(crate) fn random_key(&self, rng: &mut Rng) -> Option<&K> {
        let chunk = rng.choice(self.chunks())?;
        rng.choice(chunk.iter()).map(|(key, _)| key)
    }

    /// The items with keys at or above `key`.
    pub(crate) fn iter_from<'a, Q: Ord + ?Sized>(
        &'a self,
        key: &Q,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        self.iter_at(self.search(key))
    }

    /// The items with keys above `key`.
    pub(crate) fn iter_after<'a, Q: Ord + ?Sized>(
        &'a self,
        key: &Q,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let mut place = self.search(key);
        if place.is_occupied {
            place.index += 1;
        }
        self.iter_at(place)
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let place = self.search(key);
        if !place.is_occupied {
            return None;
        }
        let (_, value) = &self.chunks()[place.chunk][place.index];
        Some(value)
    }

    /// Returns how many maps share the chunk that a key belongs in. Unchanged clones count as one.
    pub(crate) fn sharers_of(&self, key: &K) -> usize
    where
        K: Ord,
    {
        self.chunks().get(self.search(key).chunk).map_or(1, Arc::strong_count)
    }

    fn chunks(&self) -> &[Chunk<K, V>] {
        self.chunks.as_deref().map_or(&[], Vec::as_slice)
    }

    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Place
    where
        K: Borrow<Q>,
    {
        count_step();
        // The key belongs in the last chunk that starts at or below it, or else in the first one.
        let Some(later) = self.chunks().get(1..) else { return Place::default() };
        let chunk = later.partition_point(|chunk| chunk[0].0.borrow() <= key);
        match self.chunks()[chunk].binary_search_by(|(other, _)| other.borrow().cmp(key)) {
            Ok(index) => Place { chunk, index, is_occupied: true },
            Err(index) => Place { chunk, index, is_occupied: false },
        }
    }

    fn iter_at(&self, place: Place) -> impl Iterator<Item = (&K, &V)> + Clone {
        let first = self.chunks().get(place.chunk).map_or(&[][..], |chunk| &chunk[place.index..]);
        let later = self.chunks().iter().skip(place.chunk + 1).flat_map(|chunk| chunk.iter());
        first.iter().chain(later).map(|(key, value)| {
            count_step();
            (key, value)
        })
    }
}

impl<K: Clone + Ord, V: Clone> SortedMap<K, V> {
    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let place = self.search(key);
        if !place.is_occupied {
            return None;
        }
        let chunk = Arc::make_mut(&mut self.chunks_mut()[place.chunk]);
        Some(&mut chunk[place.index].1)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        let place = self.search(&key);
        if !place.is_occupied {
            self.len += 1;
        }
        let chunks = self.chunks_mut();
        let follows_full_last_chunk = place.index == CHUNK && place.chunk + 1 == chunks.len();
        if follows_full_last_chunk {
            // Keys that arrive in order leave full chunks behind.
            chunks.push(Arc::new(vec![(key, value)]));
            return;
        }
        let chunk = Arc::make_mut(&mut chunks[place.chunk]);
        if place.is_occupied {
            chunk[place.index].1 = value;
            return;
        }
        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact((chunk.len() / 2).clamp(1, 4));
        }
        chunk.insert(place.index, (key, value));
        if chunk.len() > CHUNK {
            let upper = chunk.split_off(CHUNK / 2);
            chunk.shrink_to_fit();
            chunks.insert(place.chunk + 1, Arc::new(upper));
        }
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let place = self.search(key);
        if !place.is_occupied {
            return None;
        }
        self.len -= 1;
        let chunks = self.chunks_mut();
        let chunk = Arc::make_mut(&mut chunks[place.chunk]);
        let item = chunk.remove(place.index);
        // An overwrite is a removal and an insertion, so keep room for that. For the same reason,
        // an empty map keeps its last chunk.
        if chunk.capacity() > chunk.len() * 3 / 2 + 2 {
            chunk.shrink_to(chunk.len() + 1);
        }
        if chunk.is_empty() && chunks.len() > 1 {
            chunks.remove(place.chunk);
            chunks.shrink_to(chunks.len() * 4);
        }
        Some(item)
    }

    /// Removes the keys that `is_kept` rejects.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(&K) -> bool) {
        for key in self.clone().keys() {
            if !is_kept(key) {
                self.remove(key);
            }
        }
    }

    /// The list of chunks, guaranteed to be nonempty and not shared with any clone.
    fn chunks_mut(&mut self) -> &mut Vec<Chunk<K, V>> {
        Arc::make_mut(self.chunks.get_or_insert_with(|| Arc::new(vec![Arc::default()])))
    }
}

impl<K: Clone + Ord, V: Clone> SortedMap<K, V> {
    /// Returns the wanted items from `start` on, for as long as their keys are `within` some range.
    ///
    /// A chunk whose first and last keys are wanted is shared with this map, and so may bring
    /// unwanted keys with it. The others are filtered. No key outside the range may be wanted.
    pub(crate) fn part<Q: Ord + ?Sized>(
        &self,
        start: &Q,
        within: impl Fn(&K) -> bool,
        is_wanted: impl Fn(&K) -> bool,
    ) -> Self
    where
        K: Borrow<Q>,
    {
        let mut chunks = Vec::new();
        for chunk in self.chunks().iter().skip(self.search(start).chunk) {
            let (Some((first, _)), Some((last, _))) = (chunk.first(), chunk.last()) else { break };
            if is_wanted(first) && is_wanted(last) {
                chunks.push(chunk.clone());
                continue;
            }
            if first.borrow() > start && !within(first) {
                break;
            }
            let mut wanted =
                Vec::from_iter(chunk.iter().filter(|(key, _)| is_wanted(key)).cloned());
            wanted.shrink_to_fit();
            chunks.extend((!wanted.is_empty()).then(|| Arc::new(wanted)));
        }
        let len = chunks.iter().map(|chunk| chunk.len()).sum();
        SortedMap { chunks: (len > 0).then(|| Arc::new(chunks)), len }
    }
}

/// Walks through two maps in key order, and skips the chunks that they share.
pub(crate) struct Pairs<K, V> {
    maps: [SortedMap<K, V>; 2],
    places: [Place; 2],
    skips_shared: bool,
}

impl<K: Ord, V> Pairs<K, V> {
    pub(crate) fn new(old: SortedMap<K, V>, new: SortedMap<K, V>) -> Self {
        Pairs { maps: [old, new], places: Default::default(), skips_shared: true }
    }

    pub(crate) fn without_skipping(self) -> Self {
        Pairs { skips_shared: false, ..self }
    }

    /// Returns the next key, with its old and its new value.
    pub(crate) fn next(&mut self) -> Option<(&K, Option<&V>, Option<&V>)> {
        let [old_map, new_map] = &self.maps;
        let [old_place, new_place] = &mut self.places;
        while self.skips_shared
            && let Some(old) = old_map.chunks().get(old_place.chunk)
            && let Some(new) = new_map.chunks().get(new_place.chunk)
            && Arc::ptr_eq(old, new)
        {
            old_place.next_chunk();
            new_place.next_chunk();
        }
        let old = old_map.at(*old_place);
        let new = new_map.at(*new_place);
        let key = old.into_iter().chain(new).map(|(key, _)| key).min()?;
        count_step();
        Some((key, old_map.take_at(old_place, key), new_map.take_at(new_place, key)))
    }
}

impl Place {
    fn next_chunk(&mut self) {
        self.chunk += 1;
        self.index = 0;
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    fn at(&self, place: Place) -> Option<&(K, V)> {
        self.chunks().get(place.chunk)?.get(place.index)
    }

    /// If the item at `place` has this key, returns its value and moves on.
    fn take_at(&self, place: &mut Place, key: &K) -> Option<&V> {
        let (_, value) = self.at(*place).filter(|(found, _)| found == key)?;
        place.index += 1;
        if self.at(*place).is_none() {
            place.next_chunk();
        }
        Some(value)
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap::new()
    }
}

/// Maps with the same items are equal, regardless of how they are divided into chunks.
impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().zip(other.iter()).all(|(one, other)| one == other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        for item in self.iter() {
            item.hash(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use fastrand::Rng;

    use super::*;

    #[test]
    fn behaves_like_a_btree_map_while_it_grows_and_shrinks() {
        let mut rng = Rng::with_seed(1);
        let mut map = SortedMap::new();
        let mut model = BTreeMap::new();
        for step in 0..12_000 {
            let key = rng.u32(..400);
            let is_growing = step / 3_000 % 2 == 0;
            if is_growing && rng.u8(..4) > 0 {
                map.insert(key, step);
                model.insert(key, step);
            } else {
                assert_eq!(map.remove(&key), model.remove_entry(&key));
            }
            if step % 1_000 == 999 {
                map.retain(|key| key % 100 < 40);
                model.retain(|key, _| key % 100 < 40);
            }
            let key = rng.u32(..400);
            assert_eq!(map.get(&key), model.get(&key));
            assert_eq!(map.first_key(), model.keys().next());
            assert_eq!(map.len(), model.len());
            assert!(map.iter_from(&key).eq(model.range(key..)));
            assert_eq!(map.iter_after(&key).next(), model.range(key + 1..).next());
            let capacity: usize = map.chunks().iter().map(|chunk| chunk.capacity()).sum();
            assert!(capacity <= 3 * map.len() + 2, "room for {capacity} at {}", map.len());
        }
    }

    #[test]
    fn pairs_cover_every_difference_and_skip_shared_chunks() {
        let mut rng = Rng::with_seed(1);
        let mut map = SortedMap::new();
        for step in 0..400 {
            let range = 300..1_700;
            let part = |map: &SortedMap<u32, u32>| {
                map.part(&range.start, |key| range.contains(key), |key| range.contains(key))
            };
            let old = part(&map);
            assert!(old.iter().eq(map.iter().filter(|(key, _)| range.contains(key))));
            for _ in 0..rng.u8(..12) {
                map.insert(rng.u32(..2_000), step);
                map.remove(&rng.u32(..4_000));
            }
            let new = part(&map);
            let mut rebuilt = old.clone();
            let mut pairs = Pairs::new(old, new.clone());
            let mut visited = 0;
            while let Some((key, old, new)) = pairs.next() {
                assert_eq!(rebuilt.remove(key).map(|(_, value)| value), old.copied());
                if let Some(new) = new {
                    rebuilt.insert(*key, *new);
                }
                visited += 1;
            }
            assert_eq!(rebuilt, new);
            assert!(visited <= 24 * CHUNK);
        }
    }

    #[test]
    fn clone_keeps_its_items_and_shares_unchanged_chunks() {
        let mut map = SortedMap::new();
        for key in 0..1_000 {
            map.insert(key, "old");
        }
        let clone = map.clone();
        map.remove(&0);
        *map.get_mut(&1).unwrap() = "new";
        assert!(
            clone.iter().map(|(key, value)| (*key, *value)).eq((0..1_000).map(|key| (key, "old")))
        );
        let pairs = map.chunks().iter().zip(clone.chunks());
        assert_eq!(pairs.filter(|(one, other)| !Arc::ptr_eq(one, other)).count(), 1);
    }
}
