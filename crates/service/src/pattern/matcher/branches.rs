//! The branches of a trie's node, of which there are usually a few, but sometimes thousands.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::pattern::work;

/// Up to about this many branches, trying each one is faster than narrowing them down. Tests use
/// a lower limit, so that small random cases cross it.
const MAX_FEW: usize = if cfg!(test) { 6 } else { 64 };

/// Compares the labels of two branches, the preferred one first.
pub(super) type Order = fn(&str, &str) -> Ordering;

/// A map from labels, which are keys or globs, to branches.
pub(super) enum Branches<T> {
    /// In the order of preference.
    Few(Vec<(Box<str>, T)>),
    Many(BTreeMap<Box<str>, T>),
}

impl<T> Branches<T> {
    pub(super) fn new() -> Branches<T> {
        Branches::Few(Vec::new())
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Branches::Few(list) if list.is_empty())
    }

    /// Returns all branches, in the order of preference.
    pub(super) fn sorted(&self, order: Order) -> Vec<&T> {
        match self {
            Branches::Few(list) => list.iter().map(|(_, branch)| branch).collect(),
            Branches::Many(map) => {
                let mut list = Vec::from_iter(map);
                list.sort_by(|(one, _), (other, _)| order(one, other));
                list.into_iter().map(|(_, branch)| branch).collect()
            }
        }
    }

    pub(super) fn get_mut(&mut self, label: &str) -> Option<&mut T> {
        match self {
            Branches::Few(list) => place(list, label).map(|place| &mut list[place].1),
            Branches::Many(map) => map.get_mut(label),
        }
    }

    pub(super) fn get_or_insert(&mut self, label: &str, order: Order, new: fn() -> T) -> &mut T {
        self.make_room();
        match self {
            Branches::Few(list) => {
                let place = place(list, label).unwrap_or_else(|| {
                    let place = list.partition_point(|(other, _)| order(other, label).is_lt());
                    list.insert(place, (label.into(), new()));
                    place
                });
                &mut list[place].1
            }
            Branches::Many(map) => map.entry(label.into()).or_insert_with(new),
        }
    }

    /// Switches to a map if the list is full.
    pub(super) fn make_room(&mut self) {
        if let Branches::Few(list) = self
            && list.len() >= MAX_FEW
        {
            *self = Branches::Many(list.drain(..).collect());
        }
    }

    pub(super) fn remove(&mut self, label: &str, order: Order) {
        match self {
            Branches::Few(list) => list.retain(|(other, _)| **other != *label),
            Branches::Many(map) => {
                map.remove(label);
                // The margin keeps one pattern that comes and goes from causing a switch each time.
                if map.len() <= MAX_FEW / 2 {
                    let mut list = Vec::from_iter(std::mem::take(map));
                    list.sort_by(|(one, _), (other, _)| order(one, other));
                    *self = Branches::Few(list);
                }
            }
        }
    }
}

fn place<T>(list: &[(Box<str>, T)], label: &str) -> Option<usize> {
    list.iter().position(|(other, _)| {
        work::count();
        **other == *label
    })
}
