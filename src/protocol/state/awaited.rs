//! The entries of a map whose values have not arrived.
//!
//! A backlog can hold thousands, and each value that arrives raises the question of which is next.
//! So they are indexed in every order that anyone asks for.

use crate::instant::Instant;
use crate::protocol::state::entry::Entry;
use crate::protocol::state::sorted::SortedMap;
use crate::protocol::state::transient::is_transient;
use crate::value::Key;

/// An entry whose value has not arrived.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Awaited {
    /// The latest entry of the key.
    pub entry: Entry,
    /// Any value of this key above this version is newer than anything readers have seen.
    pub after: u64,
}

/// A value waits only behind its owner's values of the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ValueKind {
    Transient,
    /// Any other value with a TTL.
    Expiring,
    Permanent,
}

impl ValueKind {
    pub(crate) fn of(key: &str, awaited: &Awaited) -> ValueKind {
        match awaited.entry.deadline {
            _ if is_transient(key) => ValueKind::Transient,
            Some(_) => ValueKind::Expiring,
            None => ValueKind::Permanent,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct AwaitedValues {
    by_key: SortedMap<Key, Awaited>,
    index: SortedMap<Place, Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Place {
    order: Order,
    rank: u64,
    version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Order {
    Age(ValueKind),
    Deadline(ValueKind),
}

impl AwaitedValues {
    pub(super) const EMPTY: Self =
        AwaitedValues { by_key: SortedMap::new(), index: SortedMap::new() };

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn get(&self, key: &str) -> Option<&Awaited> {
        self.by_key.get(key)
    }

    /// All of them, in key order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Key, &Awaited)> {
        self.by_key.iter()
    }

    /// The values of one kind, in the order in which they went missing, beginning after `version`.
    pub(crate) fn by_age(
        &self,
        kind: ValueKind,
        version: u64,
    ) -> impl Iterator<Item = (&Key, &Awaited)> {
        self.in_order(Order::Age(kind), version)
    }

    /// The values of one kind that expire after `time`, soonest first.
    pub(crate) fn by_deadline(
        &self,
        kind: ValueKind,
        time: Instant,
    ) -> impl Iterator<Item = (&Key, &Awaited)> {
        self.in_order(Order::Deadline(kind), time.as_micros())
    }

    /// Adds a key that isn't awaited yet.
    pub(super) fn insert(&mut self, key: &Key, awaited: Awaited) {
        for place in places(key, &awaited) {
            self.index.insert(place, key.clone());
        }
        self.by_key.insert(key.clone(), awaited);
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<(Key, Awaited)> {
        let (key, awaited) = self.by_key.remove(key)?;
        for place in places(&key, &awaited) {
            self.index.remove(&place);
        }
        Some((key, awaited))
    }

    fn in_order(&self, order: Order, above: u64) -> impl Iterator<Item = (&Key, &Awaited)> {
        self.index
            .iter_after(&Place { order, rank: above, version: u64::MAX })
            .take_while(move |(place, _)| place.order == order)
            .filter_map(|(_, key)| Some((key, self.get(key)?)))
    }
}

fn places(key: &str, awaited: &Awaited) -> impl Iterator<Item = Place> + use<> {
    let kind = ValueKind::of(key, awaited);
    let Entry { version, deadline, .. } = awaited.entry;
    // A key that is rewritten keeps its place, but a transient key is only a slot for new entries.
    let first_missing =
        if kind == ValueKind::Transient { version } else { awaited.after.saturating_add(1) };
    let by_age = Place { order: Order::Age(kind), rank: first_missing, version };
    let by_deadline =
        deadline.map(|at| Place { order: Order::Deadline(kind), rank: at.as_micros(), version });
    by_deadline.into_iter().chain([by_age])
}
