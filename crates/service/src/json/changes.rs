//! Finds what parsing would not preserve: repeated keys, and numbers that get rounded.

use std::borrow::Cow;
use std::collections::BTreeSet;

use grapevine_cluster::support::{INTEGER_TOO_LARGE, TOO_PRECISE, fits_float};

use crate::json::keys::{HashedKey, KeyHasher, unquoted};
use crate::json::tokens::{Shape, Token, Tokens, string_end};
use crate::json::{fits_integer, in_field, is_integer};

const REPEATED_KEY: &str = "an object has the same key twice; remove one of them";

/// The first part of some JSON that parsing would not preserve.
pub(crate) struct Change<'a> {
    /// The top-level key that it belongs to.
    field: Option<Cow<'a, str>>,
    pub(super) problem: &'static str,
}

impl Change<'_> {
    /// Describes the change, and names its top-level field.
    pub(crate) fn describe(&self) -> String {
        in_field(self.field.as_deref(), self.problem)
    }
}

/// Who has written the numbers in some JSON.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Numbers {
    /// A person or another program.
    Unchecked,
    /// A Rust type, whose numbers are as exact as it wants them.
    Serialized,
}

/// Checks valid JSON in one pass. It takes 16 bytes for each key of the objects that are open.
pub(crate) fn scan(text: &str, numbers: Numbers) -> Result<Shape, Change<'_>> {
    let mut open = OpenObjects { text, keys: Vec::new(), starts: Vec::new() };
    let mut hasher = KeyHasher::new();
    let mut tokens = Tokens::new(text);
    for token in &mut tokens {
        match token {
            Token::ObjectStart => open.starts.push(open.keys.len()),
            Token::Key(key, place) => {
                open.keys.push(HashedKey { hash: hasher.hash_quoted(key), place });
            }
            Token::ObjectEnd => {
                let start = open.starts.last().copied().unwrap_or(0);
                if first_repeat(text, &mut open.keys[start..]).is_some() {
                    return Err(open.first_change(REPEATED_KEY));
                }
                open.keys.truncate(start);
                open.starts.pop();
            }
            Token::Number(number) if numbers == Numbers::Serialized || fits_integer(number) => {}
            Token::Number(number) if is_integer(number) => {
                return Err(open.first_change(INTEGER_TOO_LARGE));
            }
            Token::Number(number) if !fits_float(number) => {
                return Err(open.first_change(TOO_PRECISE));
            }
            Token::Number(_) => {}
        }
    }
    Ok(tokens.finish())
}

/// The keys of the objects that a scan is inside of.
struct OpenObjects<'a> {
    text: &'a str,
    keys: Vec<HashedKey>,
    /// Where each object's keys begin in `keys`, the outermost first.
    starts: Vec<usize>,
}

impl<'a> OpenObjects<'a> {
    /// An object is only checked at its end, so one of them may have a repeated key that comes
    /// before the problem at which the scan has stopped.
    fn first_change(mut self, problem: &'static str) -> Change<'a> {
        let mut repeat = None;
        let mut top_level = 0..0;
        let mut end = self.keys.len();
        for start in self.starts.into_iter().rev() {
            repeat = first_repeat(self.text, &mut self.keys[start..end]).or(repeat);
            top_level = start..end;
            end = start;
        }
        let places = self.keys[top_level].iter().map(|key| key.place);
        let field = places.filter(|place| repeat.is_none_or(|repeat| *place <= repeat)).max();
        let field = field.filter(|_| self.text.trim_ascii_start().starts_with('{'));
        Change {
            field: field.map(|place| key_at(self.text, place)),
            problem: if repeat.is_some() { REPEATED_KEY } else { problem },
        }
    }
}

/// Returns the position of the first key that repeats an earlier one.
fn first_repeat(text: &str, keys: &mut [HashedKey]) -> Option<usize> {
    keys.sort_unstable_by_key(|key| key.hash);
    let mut first = None;
    for alike in keys.chunk_by_mut(|one, other| one.hash == other.hash) {
        if alike.len() > 1 {
            alike.sort_unstable();
            let mut names = BTreeSet::new();
            let repeat = alike.iter().find(|key| !names.insert(key_at(text, key.place)));
            first = first.into_iter().chain(repeat.map(|key| key.place)).min();
        }
    }
    first
}

fn key_at(text: &str, place: usize) -> Cow<'_, str> {
    unquoted(&text[place..string_end(text.as_bytes(), place)])
}
