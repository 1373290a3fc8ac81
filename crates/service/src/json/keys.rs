//! Compares the keys of JSON objects in place, however they are escaped.

use std::borrow::Cow;
use std::sync::LazyLock;

use crate::json::utf16_unit;
use crate::sync;

/// Random, so that a sender can't choose keys that have the same hash.
static SEED: LazyLock<u64> = LazyLock::new(sync::unpredictable);

/// Stands for a key. Sorting brings equal keys together, in their original order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HashedKey {
    pub(crate) hash: u64,
    /// Where to find the key.
    pub(crate) place: usize,
}

/// Hashes keys, with one buffer for all that have escapes.
pub(crate) struct KeyHasher {
    seed: u64,
    unescaped: String,
}

impl KeyHasher {
    pub(crate) fn new() -> KeyHasher {
        KeyHasher { seed: *SEED, unescaped: String::new() }
    }

    pub(crate) fn hash(&self, name: &str) -> u64 {
        let mut hash = self.seed;
        for byte in name.as_bytes() {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            hash ^= hash >> 32;
        }
        hash
    }

    pub(crate) fn hash_quoted(&mut self, key: &str) -> u64 {
        let name = between_quotes(key);
        if !has_escapes(name) {
            return self.hash(name);
        }
        self.unescaped.clear();
        push_unescaped(&mut self.unescaped, name);
        self.hash(&self.unescaped)
    }
}

/// Returns the text of a JSON string. Lone surrogates become U+FFFD.
pub(crate) fn unquoted(string: &str) -> Cow<'_, str> {
    let text = between_quotes(string);
    if !has_escapes(text) {
        return text.into();
    }
    let mut unescaped = String::with_capacity(text.len());
    push_unescaped(&mut unescaped, text);
    unescaped.into()
}

fn between_quotes(string: &str) -> &str {
    string.get(1..string.len().saturating_sub(1)).unwrap_or_default()
}

fn has_escapes(text: &str) -> bool {
    memchr::memchr(b'\\', text.as_bytes()).is_some()
}

fn push_unescaped(out: &mut String, mut text: &str) {
    while let Some(at) = memchr::memchr(b'\\', text.as_bytes()) {
        out.push_str(&text[..at]);
        let (character, len) = escaped_char(&text.as_bytes()[at..]);
        out.push(character);
        text = text.get(at + len..).unwrap_or_default();
    }
    out.push_str(text);
}

/// Returns the character for the escape at the start of `json`, and the escape's length.
fn escaped_char(json: &[u8]) -> (char, usize) {
    let Some(unit) = utf16_unit(json) else {
        let character = match json.get(1) {
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            other => other.map_or('\\', |byte| char::from(*byte)),
        };
        return (character, 2);
    };
    if let Some(character) = char::from_u32(unit.into()) {
        return (character, 6);
    }
    match char::decode_utf16([unit, utf16_unit(&json[6..]).unwrap_or(0)]).next() {
        Some(Ok(character)) => (character, 12),
        _ => (char::REPLACEMENT_CHARACTER, 6),
    }
}
