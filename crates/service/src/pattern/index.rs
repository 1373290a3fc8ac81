//! Finds the values that may overlap with a given one, by their fixed starts and ends.

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::pattern::compare::{MAX_GLOBBED_BYTES, Token, fixed_end, fixed_start, is_glob};
use crate::pattern::work;

/// Marks the end of an exact value, so that `a` doesn't find `ab`. Smaller bytes stand for text.
const END_OF_TEXT: u8 = 253;
/// Stands for `?`. It and the separator sort after the bytes that only match themselves.
const ANY_UNIT: u8 = 254;
const SEPARATOR: u8 = 255;

/// The fixed parts of one or more values: for each, its start and its reversed end.
///
/// Two outlines conflict if they differ at a position that both have in the same part, and then
/// their values can't overlap. The converse isn't true, because an outline omits the middle of a
/// glob, and reduces each UTF-16 unit to a byte.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Outline(Vec<u8>);

/// The part of a value that comes first in its outline.
#[derive(Clone, Copy)]
pub(crate) enum Lead {
    Start,
    End,
}

/// Items that are sorted by outline, so that a search can skip whole ranges that conflict.
///
/// This works like a trie: a search takes a few steps wherever the outlines that fit so far branch.
/// It therefore only narrows down well if the query is specific in its leading parts.
pub(crate) struct Index<T>(
    /// Every entry has an item. `None` is for the lower bound of a range.
    BTreeSet<(Outline, Option<T>)>,
);

impl Outline {
    /// Returns the outline of a pattern's value.
    pub(crate) fn of_value(value: &str, lead: Lead) -> Outline {
        if is_glob(value) {
            Outline::new(fixed_start(value), fixed_end(value).0, None, lead)
        } else {
            Outline::of_text(value, lead)
        }
    }

    /// Returns the outline of a message's value, in which wildcards have no meaning.
    pub(crate) fn of_text(text: &str, lead: Lead) -> Outline {
        // Only `*` matches a longer text, and it conflicts with nothing.
        let text = if text.len() > MAX_GLOBBED_BYTES { "" } else { text };
        let units = text.encode_utf16().map(Token::Unit);
        Outline::new(units.clone(), units, Some(END_OF_TEXT), lead)
    }

    pub(crate) fn append(&mut self, other: &Outline) {
        self.0.extend(&other.0);
    }

    fn new(
        start: impl Iterator<Item = Token>,
        end: impl Iterator<Item = Token>,
        terminator: Option<u8>,
        lead: Lead,
    ) -> Outline {
        let start = Vec::from_iter(start.map(as_byte));
        let mut end = Vec::from_iter(end.map(as_byte));
        end.reverse();
        let (first, second) = match lead {
            Lead::Start => (start, end),
            Lead::End => (end, start),
        };
        let terminator = terminator.as_slice();
        Outline([&first, terminator, &[SEPARATOR], &second, terminator, &[SEPARATOR]].concat())
    }

    /// If this outline conflicts with the query, returns a greater one such that all the outlines
    /// in between conflict too.
    fn skip_conflict(&self, query: &Outline) -> Option<Outline> {
        let mut wanted_bytes = query.0.iter().copied().peekable();
        for (place, &found) in self.0.iter().enumerate() {
            if found == SEPARATOR {
                wanted_bytes.find(|byte| *byte == SEPARATOR);
            } else if let Some(wanted) = wanted_bytes.next_if(|byte| *byte != SEPARATOR)
                && found != wanted
                && found != ANY_UNIT
                && wanted != ANY_UNIT
            {
                let next = if found < wanted { wanted } else { ANY_UNIT };
                return Some(Outline([&self.0[..place], &[next]].concat()));
            }
        }
        None
    }
}

impl<T: Ord> Index<T> {
    pub(crate) fn new() -> Index<T> {
        Index(BTreeSet::new())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert(&mut self, outline: Outline, item: T) {
        self.0.insert((outline, Some(item)));
    }

    pub(crate) fn remove(&mut self, outline: Outline, item: T) {
        self.0.remove(&(outline, Some(item)));
    }

    /// Yields the items whose outlines don't conflict with the query, and `None` for each range
    /// that it skips, so that the caller can tell how much work the search takes.
    pub(crate) fn search(&self, query: Outline) -> impl Iterator<Item = Option<&T>> {
        let mut rest = self.0.range(..);
        std::iter::from_fn(move || {
            let (outline, item) = rest.next()?;
            work::count();
            let Some(next) = outline.skip_conflict(&query) else { return Some(item.as_ref()) };
            rest = self.0.range((Bound::Included((next, None)), Bound::Unbounded));
            Some(None)
        })
    }
}

fn as_byte(token: Token) -> u8 {
    match token {
        Token::Unit(unit) => (unit % u16::from(END_OF_TEXT)) as u8,
        Token::AnyUnit => ANY_UNIT,
        Token::AnyText => SEPARATOR,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::pattern::compare::{overlap, value_matches};

    /// `Ş` is reduced to the same byte as `a`.
    const VALUE: &str = "[ab]{0,4}|[ab*?]{0,5}|[abŞýþÿ*?\u{1f600}]{0,5}";

    proptest! {
        #[test]
        fn search_misses_nothing(
            values in prop::collection::btree_set(VALUE, 0..60),
            query in VALUE,
            starts_first in any::<bool>(),
        ) {
            let lead = if starts_first { Lead::Start } else { Lead::End };
            let mut index = Index::new();
            for value in &values {
                index.insert(Outline::of_value(value, lead), value);
            }
            let by_value = Vec::from_iter(index.search(Outline::of_value(&query, lead)).flatten());
            let by_text = Vec::from_iter(index.search(Outline::of_text(&query, lead)).flatten());
            for value in &values {
                prop_assert!(by_value.contains(&&value) || !overlap(value, &query), "{value}");
                prop_assert!(by_text.contains(&&value) || !value_matches(value, &query), "{value}");
            }
        }
    }
}
