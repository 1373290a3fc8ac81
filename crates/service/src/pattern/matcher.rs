//! Ranks the patterns that a message matches, much like Seneca's matcher, `patrun` 7.3.
//!
//! Two patterns are compared pair by pair, in the alphabetical order of their keys. At the first
//! difference, the earlier key wins, then an exact value, and then the more specific glob. If one
//! pattern runs out of pairs first, the longer one wins. This is a total order, so members agree on
//! the best pattern however the patterns are divided into local and remote ones.
//!
//! Differences from `patrun`:
//! - A pattern that doesn't match a message has no effect on it. `patrun` follows such a pattern as
//!   far as it matches, and may not recover from the dead end. With `a:1`, `a:1,b:2,c:9` and
//!   `a:1,c:3`, it sends `{a:1,b:2,c:3}` to `a:1` rather than `a:1,c:3`. With `x:1,y:1` and
//!   `x:*,y:2`, it finds nothing for `{x:1,y:2}`.
//! - Only `*` matches a list or an object. `patrun` compares the elements of a list, joined by
//!   commas, and every glob matches an object.
//! - A key that is missing or null matches no pattern for that key. `undefined` and `null` are
//!   ordinary strings.
//! - Keys and values such as `constructor` and `toString` are ordinary, and so is the empty key.
//! - A removed pattern leaves no branches behind.
//! - The most specific glob for a key comes first. `patrun` tries globs in the order of insertion,
//!   which differs between nodes.

use std::borrow::Cow;
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use crate::pattern::compare::{Compared, glob_matches, is_glob, specificity};
use crate::pattern::{Pattern, key_order};

/// A map from patterns to items, searched by message.
///
/// A search visits each branch of the trie at most once.
///
/// The worst case is thousands of patterns with 63 matching globs and a last pair that does not
/// match. The length of the message only affects the lookups of its keys.
pub(crate) struct Matcher<T> {
    root: Node<T>,
    len: usize,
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
        Matcher { root: Node::new(), len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Inserts a pattern, and returns its previous item.
    pub(crate) fn insert(&mut self, pattern: Pattern, item: T) -> Option<T> {
        let mut node = &mut self.root;
        for (key, value) in pattern.pairs() {
            node = node.choice_or_new(key).next_or_new(value);
        }
        if node.entry.is_none() {
            self.len += 1;
        }
        node.entry.replace((pattern, item)).map(|(_, item)| item)
    }

    pub(crate) fn remove(&mut self, pattern: &Pattern) -> Option<T> {
        let (_, item) = self.root.remove(&mut pattern.pairs())?;
        self.len -= 1;
        Some(item)
    }

    pub(crate) fn get_mut(&mut self, pattern: &Pattern) -> Option<&mut T> {
        let mut node = &mut self.root;
        for (key, value) in pattern.pairs() {
            let place = node.place(key).ok()?;
            node = node.choices.get_mut(place)?.next_mut(value)?;
        }
        node.entry.as_mut().map(|(_, item)| item)
    }

    /// Returns the patterns that [accept](Pattern::accepts) a message, the most specific first.
    pub(crate) fn matching(&self, message: &impl Compared) -> Vec<&(Pattern, T)> {
        let mut found = Vec::new();
        self.root.search(message, &mut found);
        found.retain(|(pattern, _)| !pattern.is_unrelated_to(message));
        found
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

/// Orders two patterns that match the same message, the more specific one first.
pub(crate) fn precedence(one: &Pattern, other: &Pattern) -> Ordering {
    difference(one, other).order()
}

/// The first difference between two patterns, which decides their [`precedence`].
pub(crate) enum Difference<'p> {
    Keys(&'p str, &'p str),
    Values {
        key: &'p str,
        one: &'p str,
        other: &'p str,
    },
    /// Their numbers of pairs.
    Lengths(usize, usize),
}

pub(crate) fn difference<'p>(one: &'p Pattern, other: &'p Pattern) -> Difference<'p> {
    for ((key, value), (other_key, other_value)) in one.pairs().zip(other.pairs()) {
        if key != other_key {
            return Difference::Keys(key, other_key);
        }
        if value != other_value {
            return Difference::Values { key, one: value, other: other_value };
        }
    }
    Difference::Lengths(one.pairs().count(), other.pairs().count())
}

impl Difference<'_> {
    pub(crate) fn order(&self) -> Ordering {
        match self {
            Difference::Keys(one, other) => key_order(one, other),
            Difference::Values { one, other, .. } => rank(one).cmp(&rank(other)),
            Difference::Lengths(one, other) => other.cmp(one),
        }
    }
}

/// Keeps a message's data from selecting anything but a more specific version of the action that
/// the caller's pattern names.
pub(crate) struct Scope<'m, M> {
    message: &'m M,
    /// The best match without the data.
    named: Option<Pattern>,
}

impl<'m, M: Compared> Scope<'m, M> {
    /// `matching` are the patterns that accept the message, wherever they are offered.
    pub(crate) fn new<'p>(message: &'m M, matching: impl Iterator<Item = &'p Pattern>) -> Self {
        let without_data = matching.filter(|pattern| !pattern.needs_data(message));
        Scope { message, named: without_data.min_by(|a, b| precedence(a, b)).cloned() }
    }

    pub(crate) fn includes(&self, pattern: &Pattern) -> bool {
        !pattern.needs_data(self.message)
            || self.named.as_ref().is_none_or(|named| pattern.is_within(named))
    }
}

/// Sorts an exact value first, and then the globs from the most specific one, with ties by text.
fn rank(value: &str) -> impl Ord {
    (is_glob(value), Reverse(specificity(value)), value)
}

impl<T> Node<T> {
    fn new() -> Node<T> {
        Node { entry: None, choices: Vec::new() }
    }

    /// The recursion is as deep as the longest pattern: 64 pairs.
    fn search<'t>(&'t self, message: &impl Compared, found: &mut Vec<&'t (Pattern, T)>) {
        for choice in &self.choices {
            let Some(text) = message.compared(&choice.key) else { continue };
            for next in choice.branches(text) {
                next.search(message, found);
            }
        }
        found.extend(&self.entry);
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
