//! Selects the pattern that a message matches, by the rules of Seneca's matcher, `patrun` 7.3.
//!
//! The search visits the message's keys in alphabetical order. At each key, it follows the branch
//! for the exact value, or else the most specific matching glob, and skips the key if there is
//! neither. An earlier key therefore takes precedence over a longer pattern. The result is the last
//! pattern on the path. Only if there is none does the search backtrack to the last branch it took,
//! and skip that key instead.
//!
//! Differences from `patrun`:
//! - If the preferred branch leads to no pattern, the other globs for this key are tried, after
//!   everything else. With `x:1,y:1` and `x:*,y:2`, the message `{x:1,y:2}` matches the second
//!   pattern. `patrun` finds none. The two never return different patterns.
//! - Only `*` matches a list or an object. `patrun` compares the elements of a list, joined by
//!   commas, and every glob matches an object.
//! - A key that is missing or null matches no pattern for that key. `undefined` and `null` are
//!   ordinary strings.
//! - Keys and values such as `constructor` and `toString` are ordinary, and so is the empty key.
//! - A removed pattern leaves no branches behind.
//! - The most specific glob for a key comes first. `patrun` tries globs in the order of insertion,
//!   which differs between nodes.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::pattern::compare::{Compared, glob_matches, is_glob, specificity};
use crate::pattern::{Pattern, key_order};

/// A map from patterns to items, searched by message.
///
/// [`find`](Matcher::find) visits each branch of the trie at most twice per search, and a message
/// with data takes up to three searches. A search takes 70 ns with 2,000 patterns of two pairs.
///
/// The worst case takes about 0.2 s: 4,000 patterns of 63 matching globs and a last pair that does
/// not match. The length of the message only affects the lookups of its keys.
pub(crate) struct Matcher<T> {
    root: Node<T>,
}

/// A node of the trie: the pattern that consists of the pairs on the path, and the branches to
/// longer patterns, sorted by key.
struct Node<T> {
    entry: Option<(Pattern, T)>,
    choices: Vec<Choice<T>>,
}

struct Choice<T> {
    key: Box<str>,
    exact: BTreeMap<Box<str>, Node<T>>,
    /// Most specific first, with ties sorted by text.
    globs: Vec<(Box<str>, Node<T>)>,
}

impl<T> Matcher<T> {
    /// Creates an empty matcher.
    pub(crate) fn new() -> Matcher<T> {
        Matcher { root: Node::new() }
    }

    /// Inserts a pattern, and returns its previous item.
    pub(crate) fn insert(&mut self, pattern: Pattern, item: T) -> Option<T> {
        let mut node = &mut self.root;
        for (key, value) in pattern.pairs() {
            node = node.choice_or_new(key).next_or_new(value);
        }
        node.entry.replace((pattern, item)).map(|(_, item)| item)
    }

    pub(crate) fn remove(&mut self, pattern: &Pattern) -> Option<T> {
        self.root.remove(&mut pattern.pairs()).map(|(_, item)| item)
    }

    pub(crate) fn get_mut(&mut self, pattern: &Pattern) -> Option<&mut T> {
        let mut node = &mut self.root;
        for (key, value) in pattern.pairs() {
            let place = node.place(key).ok()?;
            node = node.choices.get_mut(place)?.next_mut(value)?;
        }
        node.entry.as_mut().map(|(_, item)| item)
    }

    /// Finds the pattern for a message, as if the patterns in `passed` had been removed.
    ///
    /// The message's data takes no part in the search, except to select a more specific version of
    /// the action that the caller's pattern names.
    pub(crate) fn find(
        &self,
        message: &impl Compared,
        passed: &[Pattern],
    ) -> Option<(&Pattern, &T)> {
        let search = |passed, scope| {
            let search =
                |branches| Search { message, passed, branches, scope }.from(&self.root, None);
            search(Branches::Preferred).or_else(|| search(Branches::All))
        };
        let mut found = search(passed, Scope::WithoutData);
        if message.pattern_keys().is_some() {
            let named = if passed.is_empty() { found } else { search(&[], Scope::WithoutData) };
            let named = named.map(|(pattern, _)| pattern);
            found = search(passed, Scope::VersionsOf(named)).or(found);
        }
        let (pattern, item) = found?;
        Some((pattern, item))
    }

    /// Iterates over all patterns in the order of the search, but a pattern comes before its
    /// extensions.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Pattern, &T)> {
        let mut stack = vec![&self.root];
        std::iter::from_fn(move || {
            while let Some(node) = stack.pop() {
                for choice in node.choices.iter().rev() {
                    stack.extend(choice.globs.iter().rev().map(|(_, next)| next));
                    stack.extend(choice.exact.values().rev());
                }
                if let Some((pattern, item)) = &node.entry {
                    return Some((pattern, item));
                }
            }
            None
        })
    }
}

impl<T> Default for Matcher<T> {
    fn default() -> Matcher<T> {
        Matcher::new()
    }
}

struct Search<'m, M> {
    message: &'m M,
    passed: &'m [Pattern],
    branches: Branches,
    scope: Scope<'m>,
}

/// Which patterns a search can find.
#[derive(Clone, Copy)]
enum Scope<'m> {
    /// The patterns that match without the message's data.
    WithoutData,
    /// The patterns that add keys from the data to all the keys of the caller's pattern. If that
    /// pattern matches an action by itself, they must also be within the action's pattern.
    VersionsOf(Option<&'m Pattern>),
}

/// Which of the matching branches for a key a search follows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Branches {
    Preferred,
    All,
}

impl<M: Compared> Search<'_, M> {
    fn can_find(&self, pattern: &Pattern) -> bool {
        let is_in_scope = match self.scope {
            Scope::WithoutData => true,
            Scope::VersionsOf(named) => {
                pattern.needs_data(self.message)
                    && pattern.has_pattern_keys(self.message)
                    && named.is_none_or(|named| pattern.is_within(named))
            }
        };
        is_in_scope && !self.passed.contains(pattern)
    }

    /// Continues the search at `node`. `found` is the last pattern on the path so far, and the
    /// result if there is no further one.
    ///
    /// The recursion is as deep as the longest pattern: 64 pairs.
    fn from<'t, T>(
        &self,
        node: &'t Node<T>,
        found: Option<&'t (Pattern, T)>,
    ) -> Option<&'t (Pattern, T)> {
        let here = node.entry.as_ref().filter(|(pattern, _)| self.can_find(pattern));
        let found = here.or(found);
        for choice in &node.choices {
            if matches!(self.scope, Scope::WithoutData) && self.message.is_data(&choice.key) {
                continue;
            }
            let Some(text) = self.message.compared(&choice.key) else { continue };
            for next in choice.branches(text) {
                if !self.passed.is_empty() && next.leads_only_to(self.passed) {
                    continue;
                }
                if let Some(further) = self.from(next, found) {
                    return Some(further);
                }
                if self.branches == Branches::Preferred {
                    break;
                }
            }
        }
        found
    }
}

impl<T> Node<T> {
    fn new() -> Node<T> {
        Node { entry: None, choices: Vec::new() }
    }

    fn place(&self, key: &str) -> Result<usize, usize> {
        self.choices.binary_search_by(|choice| key_order(&choice.key, key))
    }

    fn choice_or_new(&mut self, key: &str) -> &mut Choice<T> {
        let place = match self.place(key) {
            Ok(place) => place,
            Err(place) => {
                let choice = Choice { key: key.into(), exact: BTreeMap::new(), globs: Vec::new() };
                self.choices.insert(place, choice);
                place
            }
        };
        &mut self.choices[place]
    }

    fn remove<'p>(
        &mut self,
        pairs: &mut impl Iterator<Item = (&'p str, &'p str)>,
    ) -> Option<(Pattern, T)> {
        let Some((key, value)) = pairs.next() else { return self.entry.take() };
        let place = self.place(key).ok()?;
        let choice = self.choices.get_mut(place)?;
        let next = choice.next_mut(value)?;
        let removed = next.remove(pairs)?;
        if next.is_empty() {
            choice.forget(value);
        }
        if choice.exact.is_empty() && choice.globs.is_empty() {
            self.choices.remove(place);
        }
        Some(removed)
    }

    /// Returns whether removing `patterns` would remove this node.
    fn leads_only_to(&self, patterns: &[Pattern]) -> bool {
        self.entry.as_ref().is_none_or(|(pattern, _)| patterns.contains(pattern))
            && self.choices.iter().all(|choice| {
                let globs = choice.globs.iter().map(|(_, next)| next);
                choice.exact.values().chain(globs).all(|next| next.leads_only_to(patterns))
            })
    }

    fn is_empty(&self) -> bool {
        self.entry.is_none() && self.choices.is_empty()
    }
}

impl<T> Choice<T> {
    /// Returns the matching branches in the order of preference.
    fn branches(&self, text: Cow<'_, str>) -> impl Iterator<Item = &Node<T>> {
        let exact = self.exact.get(&*text);
        let globs = self.globs.iter().filter(move |(glob, _)| glob_matches(glob, &text));
        exact.into_iter().chain(globs.map(|(_, next)| next))
    }

    fn next_mut(&mut self, value: &str) -> Option<&mut Node<T>> {
        if is_glob(value) {
            self.globs.iter_mut().find(|(glob, _)| **glob == *value).map(|(_, next)| next)
        } else {
            self.exact.get_mut(value)
        }
    }

    fn next_or_new(&mut self, value: &str) -> &mut Node<T> {
        if !is_glob(value) {
            return self.exact.entry(value.into()).or_insert_with(Node::new);
        }
        let place = match self.globs.iter().position(|(glob, _)| **glob == *value) {
            Some(place) => place,
            None => {
                let rank = |glob: &str| (Reverse(specificity(glob)), glob.to_owned());
                let place = self.globs.partition_point(|(glob, _)| rank(glob) < rank(value));
                self.globs.insert(place, (value.into(), Node::new()));
                place
            }
        };
        let (_, next) = &mut self.globs[place];
        next
    }

    fn forget(&mut self, value: &str) {
        self.exact.remove(value);
        self.globs.retain(|(glob, _)| **glob != *value);
    }
}

#[cfg(test)]
mod tests;
