//! Finds the patterns that hide each other, without comparing every pair.

use std::collections::{BTreeMap, BTreeSet};

use crate::pattern::Pattern;
use crate::pattern::compare::{Compared, is_glob, overlap};

/// A set of patterns, grouped by their keys.
///
/// Applications have many patterns but few combinations of keys. Within a group, any one key that a
/// query has too narrows down the candidates, so the search uses the key that leaves the fewest.
#[derive(Default)]
pub(super) struct Overlaps(BTreeMap<Vec<Box<str>>, Group>);

#[derive(Default)]
struct Group {
    all: BTreeSet<Pattern>,
    /// One for each key.
    columns: Vec<Column>,
}

/// The patterns by their value for one key, where `None` stands for all globs.
type Column = BTreeMap<Option<Box<str>>, BTreeSet<Pattern>>;

impl Overlaps {
    pub(super) fn insert(&mut self, pattern: &Pattern) {
        let group = self.0.entry(keys_of(pattern)).or_default();
        group.all.insert(pattern.clone());
        group.columns.resize_with(pattern.pairs().count(), Column::new);
        for (column, (_, value)) in group.columns.iter_mut().zip(pattern.pairs()) {
            column.entry(exact(value)).or_default().insert(pattern.clone());
        }
    }

    pub(super) fn remove(&mut self, pattern: &Pattern) {
        let keys = keys_of(pattern);
        let Some(group) = self.0.get_mut(&keys) else { return };
        group.all.remove(pattern);
        for (column, (_, value)) in group.columns.iter_mut().zip(pattern.pairs()) {
            let value = exact(value);
            if column.get_mut(&value).is_some_and(|it| it.remove(pattern) && it.is_empty()) {
                column.remove(&value);
            }
        }
        if group.all.is_empty() {
            self.0.remove(&keys);
        }
    }

    /// Returns the other patterns that can match the same message as this one. Patterns without a
    /// common key always can, so they only count if one of them is the catch-all.
    pub(super) fn of(&self, pattern: &Pattern) -> Vec<&Pattern> {
        let is_catch_all = pattern.pairs().next().is_none();
        let mut found = Vec::new();
        for (keys, group) in &self.0 {
            let common = keys.iter().zip(&group.columns).filter_map(|(key, column)| {
                Some(match exact(&pattern.compared(key)?) {
                    None => [Some(&group.all), None],
                    value => [column.get(&value), column.get(&None)],
                })
            });
            match common.min_by_key(|sets| sets.iter().flatten().map(|it| it.len()).sum::<usize>())
            {
                Some(sets) => found.extend(sets.into_iter().flatten().flatten()),
                None if is_catch_all || keys.is_empty() => found.extend(&group.all),
                None => {}
            }
        }
        found.retain(|other| *other != pattern && are_compatible(pattern, other));
        found
    }
}

fn keys_of(pattern: &Pattern) -> Vec<Box<str>> {
    pattern.pairs().map(|(key, _)| key.into()).collect()
}

fn exact(value: &str) -> Option<Box<str>> {
    (!is_glob(value)).then(|| value.into())
}

fn are_compatible(one: &Pattern, other: &Pattern) -> bool {
    one.pairs().all(|(key, value)| other.compared(key).is_none_or(|it| overlap(value, &it)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn patterns() -> impl Strategy<Value = Pattern> {
        let pairs = prop::collection::btree_map("[abc]", "x|y|xy|x\\*|\\*y|\\*|\\?", 0..=3);
        pairs.prop_map(|pairs| serde_json::to_string(&pairs).unwrap().parse().unwrap())
    }

    /// Whether the patterns are related, and some message of short values matches both.
    fn clash(one: &Pattern, other: &Pattern) -> bool {
        let has_no_keys = [one, other].iter().any(|it| it.pairs().next().is_none());
        let is_related = has_no_keys || one.pairs().any(|(key, _)| other.compared(key).is_some());
        let is_met = |(key, value)| {
            let Some(rival) = other.compared(key) else { return true };
            let matches = crate::pattern::compare::value_matches;
            ["x", "y", "xy"].iter().any(|text| matches(value, text) && matches(&rival, text))
        };
        one != other && is_related && one.pairs().all(is_met)
    }

    proptest! {
        #[test]
        fn search_finds_what_comparing_all_pairs_finds(
            all in prop::collection::btree_set(patterns(), 0..30),
            removed in 0..10_usize,
            query in patterns(),
        ) {
            let mut overlaps = Overlaps::default();
            for pattern in &all {
                overlaps.insert(pattern);
            }
            for pattern in all.iter().take(removed) {
                overlaps.remove(pattern);
            }
            let expected = all.iter().skip(removed).filter(|it| clash(&query, it));
            prop_assert_eq!(BTreeSet::from_iter(overlaps.of(&query)), expected.collect());
        }
    }
}
