//! What a watch has reported of one map or table, and how that differs from the current entries.
//!
//! A watch shares the chunks of its source, and finds each change of a full comparison only when it
//! is read. So a watch of many keys takes little memory of its own.

use std::sync::Arc;

use siphasher::sip::SipHasher13;

use crate::instant::Instant;
use crate::node::watch::Change;
use crate::protocol::state::{Pairs, SortedMap};
use crate::value::Key;

/// A change takes a chunk of up to 32 entries out of the sharing. With this many entries for each
/// change, about a sixteenth of them are private.
const ENTRIES_PER_EDIT: usize = 512;
/// Sharing always copies the chunks at both ends, which these edits pay for.
const FEWEST_EDITS: usize = 8;
/// How many edits pay for undoing one change that hasn't been reported yet.
const EDITS_PER_EVENT: usize = 4;
/// Fewer entries fill hardly any chunk, so there is nothing to share.
const FEWEST_TO_SHARE: usize = 64;

/// An entry of a map or of the table.
pub(crate) trait Item: Clone {
    /// What a change says about an item that depends on when it was reported, such as its TTL.
    type Note: Copy + PartialEq;

    /// Whether a write that is no update still replaces the note.
    const FOLLOWS_RENEWALS: bool;

    fn note(&self, now: Instant) -> Self::Note;

    fn is_listed(key: &str, prefix: &str) -> bool;

    /// Whether it has a value, even if that has expired.
    fn has_value(&self) -> bool;

    fn deadline(&self) -> Option<Instant>;

    /// Whether nothing that a watch could report differs.
    fn is_same(&self, other: &Self) -> bool;

    /// Roughly the memory that it keeps alive, divided among the copies that share its value.
    fn bytes(&self) -> usize;
}

/// What a watch is interested in.
#[derive(Clone)]
pub(crate) struct Scope<V> {
    pub(crate) prefix: Arc<str>,
    /// Whether a new value counts as an update of an old one.
    pub(crate) is_update: fn(&V, &V) -> bool,
}

#[derive(Clone)]
pub(crate) struct Reported<V: Item> {
    scope: Scope<V>,
    /// Shared chunks bring tombstones and unlisted keys with them, which don't count.
    items: SortedMap<Key, V>,
    /// The number of items that count.
    len: usize,
    /// The notes that differ from what their item would have given at `since`. They go by a hash,
    /// which takes half the memory of a key.
    notes: SortedMap<u64, V::Note>,
    since: Instant,
    /// The changes since the chunks were last shared.
    edits: usize,
}

/// An entry of a change.
pub(crate) struct Found<V: Item> {
    pub(crate) key: Key,
    pub(crate) item: V,
    pub(crate) note: V::Note,
    /// For a removal, when it was found, and what the source had in the item's place.
    pub(crate) removal: Option<(Instant, Option<V>)>,
}

/// Changes that a watch has yet to hand out. There is at least one.
pub(crate) enum Changes<V: Item> {
    One(Option<Change<Found<V>>>),
    Many(Box<Scan<V>>),
}

/// Either the removals of a full comparison, or its other changes.
pub(crate) struct Scan<V: Item> {
    before: Reported<V>,
    pairs: Pairs<Key, V>,
    now: Instant,
    is_for_removals: bool,
    left: usize,
}

/// The result of a full comparison.
pub(crate) struct Comparison<V: Item> {
    pub(crate) removals: Option<Changes<V>>,
    pub(crate) arrivals: Option<Changes<V>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Difference {
    None,
    Added,
    Updated,
    Renewed,
    Removed,
}

impl<V: Item> Scope<V> {
    fn has(&self, key: &str) -> bool {
        key.starts_with(&*self.prefix) && V::is_listed(key, &self.prefix)
    }

    fn part_of(&self, source: &SortedMap<Key, V>) -> SortedMap<Key, V> {
        source.part(&*self.prefix, |key| key.starts_with(&*self.prefix), |key| self.has(key))
    }

    /// Returns an item if it counts.
    fn counted<'v>(&self, key: &str, item: Option<&'v V>) -> Option<&'v V> {
        item.filter(|item| item.has_value() && self.has(key))
    }

    fn difference(&self, key: &str, old: Option<&V>, new: Option<&V>, now: Instant) -> Difference {
        let new = self.counted(key, new).filter(|new| !has_expired(*new, now));
        match (self.counted(key, old), new) {
            (None, None) => Difference::None,
            (None, Some(_)) => Difference::Added,
            (Some(_), None) => Difference::Removed,
            (Some(old), Some(new)) if old.is_same(new) => Difference::None,
            (Some(old), Some(new)) if (self.is_update)(old, new) => Difference::Updated,
            (Some(_), Some(_)) => Difference::Renewed,
        }
    }
}

impl<V: Item> Reported<V> {
    pub(crate) fn new(scope: Scope<V>) -> Reported<V> {
        let items = SortedMap::new();
        Reported { scope, items, len: 0, notes: SortedMap::new(), since: Instant::ZERO, edits: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Catches up with one key, whose item is now `current`.
    pub(crate) fn refresh(
        &mut self,
        key: &Key,
        current: Option<&V>,
        now: Instant,
    ) -> Option<Changes<V>> {
        let old = self.items.get(key);
        let difference = self.scope.difference(key, old, current, now);
        let change = self.change(difference, key, old, current, now);
        if difference != Difference::None {
            let old = old.cloned();
            self.take_note(difference, key, old.as_ref(), current, now);
            match current.filter(|_| difference != Difference::Removed) {
                Some(current) => self.items.insert(key.clone(), current.clone()),
                None => drop(self.items.remove(key)),
            }
            self.edits += 1;
        }
        change.map(|change| Changes::One(Some(change)))
    }

    /// Catches up with all keys.
    pub(crate) fn refresh_all(
        &mut self,
        source: &SortedMap<Key, V>,
        now: Instant,
    ) -> Comparison<V> {
        if self.is_empty() {
            self.since = now;
        }
        let before = self.clone();
        let current = self.scope.part_of(source);
        self.items = current.clone();
        self.edits = 0;
        let mut removals = 0;
        let mut arrivals = 0;
        // A shared chunk may hold values that have expired since, so none is skipped.
        let mut pairs = Pairs::new(before.items.clone(), current.clone()).without_skipping();
        while let Some((key, old, new)) = pairs.next() {
            let difference = self.scope.difference(key, old, new, now);
            match difference {
                Difference::Removed => removals += 1,
                Difference::Added | Difference::Updated => arrivals += 1,
                Difference::None | Difference::Renewed => {}
            }
            self.take_note(difference, key, old, new, now);
            if new.is_some_and(|it| has_expired(it, now)) {
                self.restore(key, None);
            }
        }
        let scan = |is_for_removals, left| {
            let pairs = Pairs::new(before.items.clone(), current.clone()).without_skipping();
            let scan = Scan { before: before.clone(), pairs, now, is_for_removals, left };
            (left > 0).then(|| Changes::Many(Box::new(scan)))
        };
        Comparison { removals: scan(true, removals), arrivals: scan(false, arrivals) }
    }

    /// Whether so many chunks have been copied that [`Reported::share_with`] is due.
    ///
    /// Each event in the watch's `backlog` may stand for a change that the source already has.
    /// Sharing would have to undo all of those, so it waits until the edits have paid for that.
    pub(crate) fn should_share(&self, backlog: usize) -> bool {
        let fewest = (self.items.len() / ENTRIES_PER_EDIT).max(FEWEST_EDITS);
        self.len >= FEWEST_TO_SHARE && self.edits >= fewest + backlog * EDITS_PER_EVENT
    }

    /// Takes over the source's chunks wherever they hold what was reported.
    pub(crate) fn share_with(&mut self, source: &SortedMap<Key, V>) {
        let current = self.scope.part_of(source);
        let mut pairs = Pairs::new(std::mem::replace(&mut self.items, current.clone()), current);
        while let Some((key, old, new)) = pairs.next() {
            if !old.zip(new).is_some_and(|(old, new)| old.is_same(new)) {
                self.restore(key, old);
            }
        }
        self.edits = 0;
    }

    /// Returns this watch's part of the memory of the items that the source no longer has.
    pub(crate) fn outdated_bytes(&self, source: &SortedMap<Key, V>) -> usize {
        let mut pairs = Pairs::new(self.items.clone(), self.scope.part_of(source));
        let mut bytes = 0;
        while let Some((key, old, new)) = pairs.next() {
            if let Some(old) = old.filter(|old| new.is_none_or(|new| !old.is_same(new))) {
                bytes += old.bytes() / self.items.sharers_of(key);
            }
        }
        bytes
    }

    /// Makes a key stand for `reported`, without copying a chunk that already does.
    fn restore(&mut self, key: &Key, reported: Option<&V>) {
        let held = self.scope.counted(key, self.items.get(key));
        match (held, self.scope.counted(key, reported)) {
            (None, None) => {}
            (Some(held), Some(reported)) if held.is_same(reported) => {}
            (_, Some(reported)) => self.items.insert(key.clone(), reported.clone()),
            (Some(_), None) => drop(self.items.remove(key)),
        }
    }

    /// Brings the count and the notes up to date with a difference.
    fn take_note(
        &mut self,
        difference: Difference,
        key: &Key,
        old: Option<&V>,
        new: Option<&V>,
        now: Instant,
    ) {
        let note = match difference {
            Difference::None => return,
            Difference::Removed => None,
            Difference::Renewed if !V::FOLLOWS_RENEWALS => old.map(|old| self.note_of(key, old)),
            Difference::Added | Difference::Updated | Difference::Renewed => {
                new.map(|new| new.note(now))
            }
        };
        match note.filter(|note| new.is_some_and(|new| new.note(self.since) != *note)) {
            Some(note) => self.notes.insert(hash_of(key), note),
            None if self.notes.is_empty() => {}
            None => drop(self.notes.remove(&hash_of(key))),
        }
        match difference {
            Difference::Added => self.len += 1,
            Difference::Removed => self.len -= 1,
            Difference::None | Difference::Updated | Difference::Renewed => {}
        }
    }

    fn note_of(&self, key: &Key, item: &V) -> V::Note {
        self.notes.get(&hash_of(key)).copied().unwrap_or_else(|| item.note(self.since))
    }

    fn change(
        &self,
        difference: Difference,
        key: &Key,
        old: Option<&V>,
        new: Option<&V>,
        now: Instant,
    ) -> Option<Change<Found<V>>> {
        let arrival = || {
            Some(Found {
                key: key.clone(),
                item: new?.clone(),
                note: new?.note(now),
                removal: None,
            })
        };
        match difference {
            Difference::None | Difference::Renewed => None,
            Difference::Added => arrival().map(Change::Added),
            Difference::Updated => arrival().map(Change::Updated),
            Difference::Removed => Some(Change::Removed(Found {
                key: key.clone(),
                item: old?.clone(),
                note: self.note_of(key, old?),
                removal: Some((now, new.cloned())),
            })),
        }
    }
}

impl<V: Item> Changes<V> {
    pub(crate) fn next(&mut self) -> Option<Change<Found<V>>> {
        let scan = match self {
            Changes::One(change) => return change.take(),
            Changes::Many(scan) => &mut **scan,
        };
        let Scan { before, pairs, now, is_for_removals, left } = scan;
        loop {
            let (key, old, new) = pairs.next()?;
            let difference = before.scope.difference(key, old, new, *now);
            if (difference == Difference::Removed) == *is_for_removals
                && let Some(change) = before.change(difference, key, old, new, *now)
            {
                *left -= 1;
                return Some(change);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Changes::One(change) => change.is_none(),
            Changes::Many(scan) => scan.left == 0,
        }
    }

    /// What had been reported before a full comparison, which stays in memory until it is read.
    pub(crate) fn before(&self) -> Option<&Reported<V>> {
        let Changes::Many(scan) = self else { return None };
        Some(&scan.before)
    }
}

fn hash_of(key: &str) -> u64 {
    SipHasher13::new().hash(key.as_bytes())
}

fn has_expired(item: &impl Item, now: Instant) -> bool {
    item.deadline().is_some_and(|deadline| deadline <= now)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use fastrand::Rng;

    use super::*;
    use crate::protocol::state::STEPS;

    /// `FOLLOWS` is [`Item::FOLLOWS_RENEWALS`].
    #[derive(Clone, Debug, PartialEq)]
    struct Write<const FOLLOWS: bool> {
        value: Option<u8>,
        version: u64,
        deadline: Option<Instant>,
    }

    impl<const FOLLOWS: bool> Item for Write<FOLLOWS> {
        type Note = Note;

        const FOLLOWS_RENEWALS: bool = FOLLOWS;

        fn note(&self, now: Instant) -> Self::Note {
            (self.version, self.deadline.map(|deadline| deadline - now))
        }

        fn is_listed(key: &str, _: &str) -> bool {
            !key.starts_with("b/0012")
        }

        fn has_value(&self) -> bool {
            self.value.is_some()
        }

        fn deadline(&self) -> Option<Instant> {
            self.deadline
        }

        fn is_same(&self, other: &Self) -> bool {
            self == other
        }

        fn bytes(&self) -> usize {
            100
        }
    }

    fn reported<const F: bool>() -> Reported<Write<F>> {
        Reported::new(Scope { prefix: "b/".into(), is_update: |old, new| old.value != new.value })
    }

    /// A change, in a form that can be compared.
    type Told = (&'static str, Key, Option<u8>, Note);
    type Note = (u64, Option<Duration>);

    fn told<const F: bool>(queued: impl IntoIterator<Item = Changes<Write<F>>>) -> Vec<Told> {
        let mut all = Vec::new();
        for mut changes in queued {
            while !changes.is_empty() {
                let (kind, Found { key, item, note, .. }) = match changes.next().unwrap() {
                    Change::Added(found) => ("added", found),
                    Change::Updated(found) => ("updated", found),
                    Change::Removed(found) => ("removed", found),
                };
                all.push((kind, key, item.value, note));
            }
        }
        all
    }

    /// A watch with a plain copy of what it has reported.
    #[derive(Default)]
    struct Model<const F: bool>(BTreeMap<Key, (Write<F>, Note)>);

    impl<const F: bool> Model<F> {
        fn refresh(&mut self, key: &Key, new: Option<&Write<F>>, now: Instant) -> Option<Told> {
            let is_listed = key.starts_with("b/") && Write::<F>::is_listed(key, "");
            let Some(new) = new.filter(|it| is_listed && it.has_value() && !has_expired(*it, now))
            else {
                return self
                    .0
                    .remove(key)
                    .map(|(old, note)| ("removed", key.clone(), old.value, note));
            };
            let kind = match self.0.get(key) {
                None => Some("added"),
                Some((old, _)) if old.value != new.value => Some("updated"),
                Some((old, _)) if F && old != new => None,
                Some(_) => return None,
            };
            let note = new.note(now);
            self.0.insert(key.clone(), (new.clone(), note));
            Some((kind?, key.clone(), new.value, note))
        }
    }

    fn reports_what_a_plain_copy_would<const F: bool>() {
        let mut rng = Rng::with_seed(1);
        let keys =
            ["a", "b", "c"].iter().flat_map(|it| (0..600).map(move |n| format!("{it}/{n:05}")));
        let keys = Vec::from_iter(keys.map(Key::from));
        let mut source = SortedMap::new();
        let mut reported = reported::<F>();
        let mut model = Model::default();
        for version in 1..20_000 {
            let now = Instant::ZERO + Duration::from_secs(version);
            let key = rng.choice(&keys).unwrap();
            let deadline = (rng.u8(..4) == 0).then(|| now + Duration::from_secs(rng.u64(..900)));
            match rng.u8(..8) {
                0 => drop(source.remove(key)),
                1 => source.insert(key.clone(), Write { value: None, version, deadline }),
                _ => source
                    .insert(key.clone(), Write { value: Some(rng.u8(..2)), version, deadline }),
            }
            // The watch lags behind, and sometimes misses events.
            let key = if rng.bool() { key } else { rng.choice(&keys).unwrap() };
            let expected = Vec::from_iter(model.refresh(key, source.get(key), now));
            assert_eq!(told(reported.refresh(key, source.get(key), now)), expected);
            if reported.should_share(0) {
                reported.share_with(&source);
            }
            if rng.u16(..400) == 0 {
                let Comparison { removals, arrivals } = reported.refresh_all(&source, now);
                let all = keys.iter().filter_map(|key| model.refresh(key, source.get(key), now));
                let (removed, arrived): (Vec<_>, _) =
                    all.partition(|(kind, ..)| *kind == "removed");
                assert_eq!([told(removals), told(arrivals)], [removed, arrived]);
            }
            assert_eq!(reported.len, model.0.len());
        }
    }

    #[test]
    fn sharing_changes_nothing_that_is_reported() {
        reports_what_a_plain_copy_would::<true>();
        reports_what_a_plain_copy_would::<false>();
    }

    #[test]
    fn burst_takes_the_same_work_per_key_at_any_size() {
        let write = |value| Write::<true> { value: Some(value), version: 0, deadline: None };
        let steps_per_key = |count: usize| {
            let keys = Vec::from_iter((0..count).map(|n| Key::from(format!("b/1{n:05}"))));
            let mut source = SortedMap::new();
            let mut reported = reported();
            for key in &keys {
                source.insert(key.clone(), write(0));
            }
            reported.refresh_all(&source, Instant::ZERO);
            STEPS.set(0);
            for key in &keys {
                source.insert(key.clone(), write(1));
            }
            for (done, key) in keys.iter().enumerate() {
                reported.refresh(key, source.get(key), Instant::ZERO);
                if reported.should_share(count - done - 1) {
                    reported.share_with(&source);
                }
            }
            STEPS.get() as f64 / count as f64
        };
        for count in [64, 500, 4_000] {
            assert!(steps_per_key(count) <= 2.0 * steps_per_key(30), "{count}");
        }
    }

    #[test]
    fn watch_that_keeps_up_shares_most_of_its_entries() {
        let key = |number: u64| Key::from(format!("b/{:06}", 100_000 + number * 7_919 % 16_000));
        let write = |value| Write::<true> { value: Some(value), version: 0, deadline: None };
        let mut source = SortedMap::new();
        let mut reported = reported();
        let private = |reported: &Reported<_>, source: &SortedMap<_, _>| {
            let mut pairs = Pairs::new(reported.items.clone(), source.clone());
            std::iter::from_fn(|| pairs.next().map(drop)).count()
        };
        for value in 0..2 {
            for number in 0..16_000 {
                source.insert(key(number), write(value));
                reported.refresh(&key(number), Some(&write(value)), Instant::ZERO);
                if reported.should_share(0) {
                    reported.share_with(&source);
                }
            }
            assert!(private(&reported, &source) <= 1_100);
            assert_eq!(reported.outdated_bytes(&source), 0);
        }
        reported.share_with(&source);
        source.insert(key(0), write(2));
        assert_eq!(reported.outdated_bytes(&source), 100);
        let mut other = self::reported();
        other.refresh_all(&reported.items, Instant::ZERO);
        assert_eq!([&reported, &other].map(|it| it.outdated_bytes(&source)), [50, 50]);
    }
}
