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

mod branches;

use std::borrow::Cow;
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use crate::pattern::compare::{Compared, glob_matches, is_glob, specificity};
use crate::pattern::index::{Index, Lead, Outline};
use crate::pattern::{Pattern, key_order, work};

use branches::Branches;

/// A map from patterns to items, searched by message.
///
/// A search visits each branch of the trie at most once. Where a node has many branches, it only
/// tries the keys that the message has, and the globs whose fixed start and end fit.
///
/// The worst case is thousands of patterns with 63 matching globs and a last pair that does not
/// match. The length of the message only affects the lookups of its keys.
pub(crate) struct Matcher<T> {
    root: Node<T>,
    len: usize,
}

/// A node of the trie: the pattern that consists of the pairs on the path, and the branches to
/// longer patterns, by key.
struct Node<T> {
    entry: Option<(Pattern, T)>,
    choices: Branches<Choice<T>>,
}

/// The branches for the values of one key.
struct Choice<T> {
    exact: BTreeMap<Box<str>, Node<T>>,
    globs: Branches<Node<T>>,
    /// The globs if there are many, and otherwise empty.
    index: Index<Box<str>>,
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
            node = node.choices.get_or_insert(key, key_order, Choice::new).next_or_new(value);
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
            node = node.choices.get_mut(key)?.next_mut(value)?;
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
                for choice in node.choices.sorted(key_order).into_iter().rev() {
                    stack.extend(choice.globs.sorted(value_order).into_iter().rev());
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
            Difference::Values { one, other, .. } => value_order(one, other),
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

fn value_order(one: &str, other: &str) -> Ordering {
    rank(one).cmp(&rank(other))
}

/// Sorts an exact value first, and then the globs from the most specific one, with ties by text.
fn rank(value: &str) -> impl Ord {
    (is_glob(value), Reverse(specificity(value)), value)
}

impl<T> Node<T> {
    fn new() -> Node<T> {
        Node { entry: None, choices: Branches::new() }
    }

    /// The recursion is as deep as the longest pattern: 64 pairs.
    fn search<'t>(&'t self, message: &impl Compared, found: &mut Vec<&'t (Pattern, T)>) {
        match &self.choices {
            Branches::Few(choices) => {
                for (key, choice) in choices {
                    if let Some(text) = value_of(message, key) {
                        choice.search(&text, message, found);
                    }
                }
            }
            Branches::Many(choices) => {
                for (_, text, choice) in present_choices(choices, message) {
                    choice.search(&text, message, found);
                }
            }
        }
        found.extend(&self.entry);
    }

    fn remove<'p>(
        &mut self,
        pairs: &mut impl Iterator<Item = (&'p str, &'p str)>,
    ) -> Option<(Pattern, T)> {
        let Some((key, value)) = pairs.next() else { return self.entry.take() };
        let choice = self.choices.get_mut(key)?;
        let next = choice.next_mut(value)?;
        let removed = next.remove(pairs)?;
        if next.is_empty() {
            choice.forget(value);
        }
        if choice.exact.is_empty() && choice.globs.is_empty() {
            self.choices.remove(key, key_order);
        }
        Some(removed)
    }

    fn is_empty(&self) -> bool {
        self.entry.is_none() && self.choices.is_empty()
    }
}

impl<T> Choice<T> {
    fn new() -> Choice<T> {
        Choice { exact: BTreeMap::new(), globs: Branches::new(), index: Index::new() }
    }

    /// Searches the branches that match a text, in the order of preference.
    fn search<'t>(
        &'t self,
        text: &str,
        message: &impl Compared,
        found: &mut Vec<&'t (Pattern, T)>,
    ) {
        if let Some(next) = self.exact.get(text) {
            next.search(message, found);
        }
        match &self.globs {
            Branches::Few(globs) => {
                for (glob, next) in globs {
                    work::count();
                    if glob_matches(glob, text) {
                        next.search(message, found);
                    }
                }
            }
            Branches::Many(globs) => {
                for next in self.indexed_matches(text).into_iter().filter_map(|it| globs.get(it)) {
                    next.search(message, found);
                }
            }
        }
    }

    /// Returns the globs in the index that match a text, the most specific first.
    #[cold]
    fn indexed_matches(&self, text: &str) -> Vec<&str> {
        let candidates = self.index.search(Outline::of_text(text, Lead::Start)).flatten();
        let mut globs = Vec::from_iter(candidates.map(|glob| &**glob));
        globs.retain(|glob| glob_matches(glob, text));
        globs.sort_by_cached_key(|glob| rank(glob));
        globs
    }

    fn next_mut(&mut self, value: &str) -> Option<&mut Node<T>> {
        if is_glob(value) { self.globs.get_mut(value) } else { self.exact.get_mut(value) }
    }

    fn next_or_new(&mut self, value: &str) -> &mut Node<T> {
        if !is_glob(value) {
            return self.exact.entry(value.into()).or_insert_with(Node::new);
        }
        self.globs.make_room();
        if let Branches::Many(globs) = &self.globs {
            if self.index.is_empty() {
                for glob in globs.keys() {
                    self.index.insert(Outline::of_value(glob, Lead::Start), glob.clone());
                }
            }
            self.index.insert(Outline::of_value(value, Lead::Start), value.into());
        }
        self.globs.get_or_insert(value, value_order, Node::new)
    }

    fn forget(&mut self, value: &str) {
        if !is_glob(value) {
            self.exact.remove(value);
            return;
        }
        self.globs.remove(value, value_order);
        match self.globs {
            Branches::Few(_) => self.index = Index::new(),
            Branches::Many(_) => {
                self.index.remove(Outline::of_value(value, Lead::Start), value.into());
            }
        }
    }
}

/// Returns the choices whose key a message has, with that key and its value, sorted by key.
#[cold]
fn present_choices<'t, 'm, T>(
    choices: &'t BTreeMap<Box<str>, Choice<T>>,
    message: &'m impl Compared,
) -> Vec<(&'t str, Cow<'m, str>, &'t Choice<T>)> {
    let with_value = |key: &'t str, choice| Some((key, value_of(message, key)?, choice));
    let mut present = match message.keys_up_to(choices.len()) {
        Some(keys) => {
            let named = keys.iter().filter_map(|key| choices.get_key_value(&**key));
            Vec::from_iter(named.filter_map(|(key, choice)| with_value(key, choice)))
        }
        None => Vec::from_iter(choices.iter().filter_map(|(key, choice)| with_value(key, choice))),
    };
    present.sort_by(|(one, ..), (other, ..)| key_order(one, other));
    present
}

fn value_of<'m>(message: &'m impl Compared, key: &str) -> Option<Cow<'m, str>> {
    work::count();
    message.compared(key)
}

#[cfg(test)]
mod tests;
