//! Finds the patterns that hide each other, without comparing every pair.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::pattern::compare::Compared;
use crate::pattern::index::{Index, Lead, Outline};
use crate::pattern::{Pattern, work};

/// How many patterns are listed under a key, before further ones are indexed by it.
const MAX_LISTED: usize = 8;
/// How many fruitless steps a search takes in one index before the next index gets a turn.
const MISSES_PER_TURN: usize = 32;

/// A set of patterns that can be searched for overlaps.
///
/// The first few patterns with a key are simply listed under it. A pattern's other keys, whose
/// lists were full, determine its group. Applications have many patterns but few combinations of
/// such common keys, so there are few groups even if every pattern also has a key of its own.
#[derive(Default)]
pub(super) struct Overlaps {
    all: BTreeSet<Pattern>,
    by_key: BTreeMap<Box<str>, Holders>,
    groups: BTreeMap<Keys, Group>,
}

type Keys = Arc<[Box<str>]>;

/// The patterns that have one key. Each is either listed or in one of the groups.
#[derive(Default)]
struct Holders {
    listed: Vec<Pattern>,
    groups: BTreeSet<Keys>,
}

/// The same patterns in several indexes, one for each of their [`outlines`].
#[derive(Default)]
struct Group(Vec<Index<Pattern>>);

impl Overlaps {
    pub(super) fn insert(&mut self, pattern: &Pattern) {
        if !self.all.insert(pattern.clone()) {
            return;
        }
        let mut keys = Vec::new();
        for (key, _) in pattern.pairs() {
            let listed = &mut self.by_key.entry(key.into()).or_default().listed;
            if listed.len() < MAX_LISTED {
                listed.push(pattern.clone());
            } else {
                keys.push(key.into());
            }
        }
        if keys.is_empty() {
            return;
        }
        let keys = Keys::from(keys);
        let group = self.groups.entry(keys.clone()).or_insert_with(|| {
            for key in keys.iter() {
                self.by_key.entry(key.clone()).or_default().groups.insert(keys.clone());
            }
            Group::default()
        });
        group.insert(&keys, pattern);
    }

    pub(super) fn remove(&mut self, pattern: &Pattern) {
        if !self.all.remove(pattern) {
            return;
        }
        let mut keys = Vec::new();
        for (key, _) in pattern.pairs() {
            if self.by_key.get(key).is_some_and(|holders| holders.listed.contains(pattern)) {
                self.edit_holders(key, |holders| holders.listed.retain(|it| it != pattern));
            } else {
                keys.push(key.into());
            }
        }
        let Some(group) = self.groups.get_mut(&*keys) else { return };
        group.remove(&keys, pattern);
        if group.is_empty() {
            self.groups.remove(&*keys);
            for key in &keys {
                self.edit_holders(key, |holders| {
                    holders.groups.remove(&*keys);
                });
            }
        }
    }

    /// Returns the other patterns that can match the same message as this one, sorted by their
    /// keys. Patterns without a common key always can, so they only count if one of them is the
    /// catch-all.
    pub(super) fn of(&self, pattern: &Pattern) -> Vec<&Pattern> {
        let mut found = Vec::new();
        if is_catch_all(pattern) {
            found.extend(self.all.iter().filter(|other| *other != pattern));
        } else {
            found.extend(self.all.first().filter(|first| is_catch_all(first)));
            self.find_related(pattern, &mut found);
        }
        found.sort_by(|one, other| keys_of(one).cmp(keys_of(other)));
        found
    }

    /// Adds the overlapping patterns that have a key in common with this one.
    fn find_related<'o>(&'o self, pattern: &Pattern, found: &mut Vec<&'o Pattern>) {
        let mut times_listed = BTreeMap::<&Pattern, usize>::new();
        let mut groups = BTreeSet::new();
        for holders in keys_of(pattern).filter_map(|key| self.by_key.get(key)) {
            for other in holders.listed.iter().filter(|other| are_rivals(pattern, other)) {
                *times_listed.entry(other).or_default() += 1;
            }
            groups.extend(&holders.groups);
        }
        for (other, times) in times_listed {
            let common_keys = keys_of(other).filter(|key| pattern.compared(key).is_some()).count();
            let is_found_in_group = times < common_keys;
            if !is_found_in_group {
                found.push(other);
            }
        }
        for (keys, group) in groups.into_iter().filter_map(|it| self.groups.get_key_value(it)) {
            found.extend(group.rivals(keys, pattern));
        }
    }

    /// Changes the holders of a key, and forgets the key if none are left.
    fn edit_holders(&mut self, key: &str, edit: impl FnOnce(&mut Holders)) {
        let Some(holders) = self.by_key.get_mut(key) else { return };
        edit(holders);
        if holders.listed.is_empty() && holders.groups.is_empty() {
            self.by_key.remove(key);
        }
    }
}

impl Group {
    fn is_empty(&self) -> bool {
        self.0.iter().all(Index::is_empty)
    }

    fn insert(&mut self, keys: &[Box<str>], pattern: &Pattern) {
        let outlines = outlines(keys, pattern);
        self.0.resize_with(outlines.len(), Index::new);
        for (index, outline) in self.0.iter_mut().zip(outlines) {
            index.insert(outline, pattern.clone());
        }
    }

    fn remove(&mut self, keys: &[Box<str>], pattern: &Pattern) {
        for (index, outline) in self.0.iter_mut().zip(outlines(keys, pattern)) {
            index.remove(outline, pattern.clone());
        }
    }

    /// Every index finds all rivals, but there is no telling which one does so quickly. So they
    /// take turns, and the first to finish wins.
    fn rivals(&self, keys: &[Box<str>], pattern: &Pattern) -> Vec<&Pattern> {
        let queries = self.0.iter().zip(outlines(keys, pattern));
        let mut searches =
            VecDeque::from_iter(queries.map(|(index, query)| (index.search(query), Vec::new())));
        while let Some((mut search, mut found)) = searches.pop_front() {
            let mut misses = 0;
            while misses < MISSES_PER_TURN {
                match search.next() {
                    Some(Some(other)) if are_rivals(pattern, other) => found.push(other),
                    Some(_) => misses += 1,
                    None => return found,
                }
            }
            searches.push_back((search, found));
        }
        Vec::new()
    }
}

/// Returns two outlines for each key, which lead with the start and the end of its value. The first
/// goes on with all the other values, for patterns that no single key tells apart.
fn outlines(keys: &[Box<str>], pattern: &Pattern) -> Vec<Outline> {
    let mut outlines = Vec::<Outline>::new();
    for key in keys {
        // Like a star, a missing key rules out no value.
        let value = pattern.compared(key).unwrap_or("*".into());
        let by_start = Outline::of_value(&value, Lead::Start);
        if let Some(first) = outlines.first_mut() {
            first.append(&by_start);
        }
        outlines.extend([by_start, Outline::of_value(&value, Lead::End)]);
    }
    outlines
}

fn keys_of(pattern: &Pattern) -> impl Iterator<Item = &str> {
    pattern.pairs().map(|(key, _)| key)
}

fn is_catch_all(pattern: &Pattern) -> bool {
    pattern.pairs().next().is_none()
}

fn are_rivals(one: &Pattern, other: &Pattern) -> bool {
    work::count();
    one.is_compatible_with(other) && one != other
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn patterns() -> impl Strategy<Value = Pattern> {
        patterns_of("[abc]", "x|y|xy|x\\*|\\*y|\\*|\\?")
    }

    fn patterns_of(key: &'static str, value: &'static str) -> impl Strategy<Value = Pattern> {
        let pairs = prop::collection::btree_map(key, value, 0..=3);
        pairs.prop_map(|pairs| serde_json::to_string(&pairs).unwrap().parse().unwrap())
    }

    fn are_related(one: &Pattern, other: &Pattern) -> bool {
        let has_common_key = keys_of(one).any(|key| other.compared(key).is_some());
        has_common_key || is_catch_all(one) || is_catch_all(other)
    }

    /// Whether the patterns are related, and some message of short values matches both.
    fn clash(one: &Pattern, other: &Pattern) -> bool {
        let is_met = |(key, value)| {
            let Some(rival) = other.compared(key) else { return true };
            let matches = crate::pattern::compare::value_matches;
            ["x", "y", "xy"].iter().any(|text| matches(value, text) && matches(&rival, text))
        };
        one != other && are_related(one, other) && one.pairs().all(is_met)
    }

    #[test]
    fn work_does_not_grow_with_unrelated_patterns() {
        work::assert_scales(|patterns| {
            let mut overlaps = Overlaps::default();
            for pattern in patterns {
                overlaps.insert(pattern);
                assert!(overlaps.of(pattern).is_empty(), "{pattern}");
            }
            for pattern in patterns {
                overlaps.remove(pattern);
            }
            assert!(overlaps.by_key.is_empty() && overlaps.groups.is_empty());
        });
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn each_overlap_is_found_once_while_many_patterns_come_and_go(
            pool in prop::collection::vec(patterns_of("[ab]|[ab]|[a-h]", "[xyz*?]{0,4}"), 200),
            changes in prop::collection::vec((0..200_usize, prop::bool::weighted(0.7)), 0..500),
        ) {
            let mut overlaps = Overlaps::default();
            let mut kept = BTreeSet::new();
            for (place, is_added) in changes {
                let pattern = &pool[place];
                if is_added {
                    overlaps.insert(pattern);
                    kept.insert(pattern);
                } else {
                    overlaps.remove(pattern);
                    kept.remove(pattern);
                }
            }
            for query in &pool[..10] {
                let mut expected = Vec::from_iter(kept.iter().copied());
                expected.retain(|it| are_related(query, it) && are_rivals(query, it));
                let mut found = overlaps.of(query);
                found.sort();
                prop_assert_eq!(found, expected);
            }
        }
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
