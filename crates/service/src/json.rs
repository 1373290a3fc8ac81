//! Parsing for untrusted JSON, such as input from the agent's clients, C callers or configuration.
//!
//! `serde_json::from_str` has trouble with two kinds of valid JSON. It rejects strings that
//! JavaScript has cut in the middle of an emoji. It also reparses any string under the key
//! `$serde_json::private::RawValue` with no depth limit, so a few hundred kB of input can overflow
//! the stack.

use std::collections::{BTreeMap, HashSet};

use grapevine_cluster::support::{
    INTEGER_TOO_LARGE, TOO_PRECISE, Transcoded, fits_float, hide_value,
};
use serde::de::DeserializeSeed;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// Leaves room for the reply around a value, within the 127 levels that serde_json accepts.
pub(crate) const MAX_PORTABLE_DEPTH: usize = 100;
/// An error shows this many characters of a key.
const MAX_SHOWN_CHARS: usize = 64;

/// Why a string is refused.
#[doc(hidden)]
pub const LONE_SURROGATE: &str = "a string contains a lone surrogate, which is half of a \
                                  character; cut strings between characters, or use bytes";
const REPEATED_KEY: &str = "an object has the same key twice; remove one of them";

/// Parses any JSON value. Lone surrogates become U+FFFD, and no key has a special meaning.
///
/// ```
/// use grapevine_service::json;
///
/// let value = json::parse(r#"{"$serde_json::private::RawValue": "ab\ud83d"}"#)?;
/// assert_eq!(value["$serde_json::private::RawValue"], "ab\u{fffd}");
/// # Ok::<(), serde_json::Error>(())
/// ```
///
/// # Errors
/// Fails if the text isn't valid JSON, or is nested more than 127 levels deep.
pub fn parse(text: impl AsRef<[u8]>) -> serde_json::Result<serde_json::Value> {
    let mut text = text.as_ref().to_vec();
    replace_lone_surrogates(&mut text);
    serde_json::to_value(read(&text)?)
}

/// Why JSON can't be parsed as it is written.
pub(crate) enum Refusal {
    NotJson(serde_json::Error),
    /// The text names the top-level field.
    Changed(String),
}

/// Like [`parse`], for a call's pattern or data, which must arrive unchanged.
pub(crate) fn parse_unchanged(text: &str) -> Result<serde_json::Value, Refusal> {
    if has_lone_surrogate(text.as_bytes()) {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text).unwrap_or_default();
        let field = fields.iter().find(|(_, value)| has_lone_surrogate(value.get().as_bytes()));
        return Err(Refusal::Changed(in_field(field.map(|(key, _)| &**key), LONE_SURROGATE)));
    }
    let json = read(text.as_bytes()).and_then(serde_json::to_value).map_err(Refusal::NotJson)?;
    check_fields(text).map_err(Refusal::Changed)?;
    Ok(json)
}

fn read(text: &[u8]) -> serde_json::Result<Transcoded> {
    let mut json = Transcoded::with_limit(usize::MAX);
    transcode(serde_json::Deserializer::from_slice(text), &mut json)?;
    Ok(json)
}

/// Converts all of a reader's JSON to MessagePack.
#[doc(hidden)]
pub fn transcode<'de>(
    mut reader: serde_json::Deserializer<impl serde_json::de::Read<'de>>,
    out: &mut Transcoded,
) -> serde_json::Result<()> {
    out.seed().deserialize(&mut reader)?;
    reader.end()
}

/// Checks that parsing this valid JSON neither rounds a number nor drops a repeated key.
#[doc(hidden)]
pub fn check_exact(text: &str) -> Result<(), &'static str> {
    find_change(text).map_or(Ok(()), |change| Err(change.problem))
}

/// Like [`check_exact`], for an object. The error names the top-level field.
pub(crate) fn check_fields(text: &str) -> Result<(), String> {
    let Some(Change { field, problem }) = find_change(text) else { return Ok(()) };
    Err(in_field(field.map(unquoted).as_deref(), problem))
}

fn in_field(key: Option<&str>, problem: &str) -> String {
    match key {
        Some(key) => format!("in the field {}, {problem}", shown_key(key)),
        None => problem.to_owned(),
    }
}

/// Formats a key for an error, in backticks. A long key is cut off.
pub(crate) fn shown_key(key: &str) -> String {
    let start: String = key.chars().take(MAX_SHOWN_CHARS).collect();
    let rest = if start.len() < key.len() { "..." } else { "" };
    format!("`{}{rest}`", start.escape_debug())
}

/// A part of some JSON that parsing would not preserve.
struct Change<'a> {
    /// The top-level key that it belongs to, with its quotes.
    field: Option<&'a str>,
    problem: &'static str,
}

fn find_change(text: &str) -> Option<Change<'_>> {
    let mut keys_by_level: Vec<HashSet<String>> = Vec::new();
    let mut field = None;
    for token in Tokens(text) {
        match token {
            Token::Open => keys_by_level.push(HashSet::new()),
            Token::Close => drop(keys_by_level.pop()),
            Token::Key(quoted) => {
                if keys_by_level.len() == 1 {
                    field = Some(quoted);
                }
                if keys_by_level.last_mut().is_some_and(|keys| !keys.insert(unquoted(quoted))) {
                    return Some(Change { field, problem: REPEATED_KEY });
                }
            }
            Token::Number(number) if fits_integer(number) => {}
            Token::Number(number) if is_integer(number) => {
                return Some(Change { field, problem: INTEGER_TOO_LARGE });
            }
            Token::Number(number) if !fits_float(number) => {
                return Some(Change { field, problem: TOO_PRECISE });
            }
            Token::Number(_) => {}
        }
    }
    None
}

fn unquoted(key: &str) -> String {
    serde_json::from_str(key).unwrap_or_else(|_| key.to_owned())
}

/// Whether parsing this valid JSON rounds a number. Unlike [`check_exact`], it accepts large floats
/// that are written like integers, because that is how Seneca sends them.
#[doc(hidden)]
pub fn is_rounded(text: &str) -> bool {
    let fits = |number| fits_integer(number) || fits_float(number);
    Tokens(text).any(|token| matches!(token, Token::Number(number) if !fits(number)))
}

/// Whether text is an integer of any size in its shortest form, which `007` and `-0` are not.
pub(crate) fn is_integer(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let has_shortest_start = text == "0" || digits.starts_with(|c| matches!(c, '1'..='9'));
    has_shortest_start && digits.bytes().all(|byte| byte.is_ascii_digit())
}

pub(crate) fn fits_integer(number: &str) -> bool {
    number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok()
}

/// Parses a value typed by a user, either as JSON (such as `80` or `[1, 2]`) or as a plain string.
///
/// A bare number is a number only if it has no exponent and prints back exactly as it was typed,
/// so versions and hashes stay text. Inside a list or an object, the rules of JSON apply.
///
/// ```
/// use grapevine_service::json;
///
/// assert_eq!(json::parse_typed("1.9"), 1.9);
/// assert_eq!(json::parse_typed("1.10"), "1.10");
/// assert_eq!(json::parse_typed("[1.10]")[0], 1.1);
/// ```
pub fn parse_typed(text: &str) -> serde_json::Value {
    let Ok(json) = parse(text) else { return text.into() };
    let is_explicit = json.is_string() || json.is_array() || json.is_object();
    if is_explicit || prints_as(&json, text) { json } else { text.into() }
}

fn prints_as(json: &serde_json::Value, text: &str) -> bool {
    let has_exponent = json.is_number() && text.contains('e');
    let value = serde_json::from_str::<grapevine_cluster::Value>(text);
    !has_exponent && value.is_ok_and(|value| value.to_string() == text)
}

/// Parses a `T` that may borrow from `text`, after replacing lone surrogates with U+FFFD in place.
///
/// For fields that hold arbitrary JSON, use [`grapevine_cluster::Value`] or `RawValue` rather than
/// `serde_json::Value`.
///
/// # Errors
/// Fails if the text isn't valid JSON, or can't be deserialized as a `T`.
pub fn from_slice<'a, T: Deserialize<'a>>(text: &'a mut [u8]) -> serde_json::Result<T> {
    replace_lone_surrogates(text);
    serde_json::from_slice(text)
}

/// Formats an error without the value that caused it, which may be secret, and without its
/// position, because the user never sees the JSON.
pub(crate) fn problem(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let text = text.rsplit_once(" at line ").map_or(&*text, |(problem, _)| problem);
    if error.is_data() { hide_value(text) } else { text.to_owned() }
}

/// Returns whether the nesting and the numbers of a value are within the limits of common parsers.
/// It scans the text, because a parsed value can take 60 times as much memory.
pub(crate) fn is_portable(value: &impl Serialize) -> bool {
    // A value that has no JSON form is being written in another format.
    let Ok(text) = serde_json::to_string(value) else { return true };
    let mut depth = 0;
    for token in Tokens(&text) {
        match token {
            Token::Open if depth == MAX_PORTABLE_DEPTH => return false,
            Token::Open => depth += 1,
            Token::Close => depth -= 1,
            Token::Key(_) | Token::Number(_) => {}
        }
    }
    !is_rounded(&text)
}

/// The brackets, keys and numbers in valid JSON. Serde doesn't reveal how a number was written.
struct Tokens<'a>(&'a str);

enum Token<'a> {
    Open,
    Close,
    /// Includes the quotes.
    Key(&'a str),
    Number(&'a str),
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        loop {
            let first = self.0.bytes().next()?;
            let len = match first {
                b'"' => string_len(self.0.as_bytes())?,
                b'-' | b'0'..=b'9' => {
                    self.0.bytes().take_while(|byte| b"0123456789.eE+-".contains(byte)).count()
                }
                _ => 1,
            };
            let (token, rest) = self.0.split_at_checked(len)?;
            self.0 = rest;
            match first {
                b'[' | b'{' => return Some(Token::Open),
                b']' | b'}' => return Some(Token::Close),
                b'"' if rest.trim_start().starts_with(':') => return Some(Token::Key(token)),
                b'-' | b'0'..=b'9' => return Some(Token::Number(token)),
                _ => {}
            }
        }
    }
}

/// Returns the length of the string at the start of `json`, including its quotes.
pub(crate) fn string_len(json: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        at += memchr::memchr2(b'"', b'\\', json.get(at..)?)?;
        if json[at] == b'"' {
            return Some(at + 1);
        }
        at += 2;
    }
}

/// Returns the UTF-16 code unit of an escape like `\ud83d` at the start of `text`.
pub(crate) fn utf16_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(b"\\u")?.get(..4)?;
    if !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// Replaces escapes like `\ud83d` that are half of a character with U+FFFD, and returns whether
/// there were any. Invalid JSON is left unchanged.
#[doc(hidden)]
pub fn replace_lone_surrogates(json: &mut [u8]) -> bool {
    let mut has_replaced = false;
    let mut from = 0;
    while let Some(at) = find_lone_surrogate(json, from) {
        from = at + 6;
        json[at + 2..from].copy_from_slice(b"fffd");
        has_replaced = true;
    }
    has_replaced
}

/// Returns whether JSON has an escape that is half of a character.
#[doc(hidden)]
pub fn has_lone_surrogate(json: &[u8]) -> bool {
    find_lone_surrogate(json, 0).is_some()
}

fn find_lone_surrogate(json: &[u8], mut at: usize) -> Option<usize> {
    while let Some(next) = json.get(at..).and_then(|rest| memchr::memchr(b'\\', rest)) {
        at += next;
        let unit = utf16_unit(&json[at..]);
        let next_unit = json.get(at + 6..).and_then(utf16_unit);
        match (unit, next_unit) {
            // A high and a low surrogate form one character.
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => at += 12,
            (Some(0xd800..=0xdfff), _) => return Some(at),
            (Some(_), _) => at += 6,
            // Another escape, such as `\\`.
            (None, _) => at += 2,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deep_nesting_and_rounded_numbers_are_not_portable() {
        let check = |text: &str| is_portable(&RawValue::from_string(text.to_owned()).unwrap());
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        assert!(check(&nested(100)) && !check(&nested(101)));
        assert!(check(r#"["\"]]1e999", -1.5E+308, 123456789012345680000]"#));
        assert!(!check("1e-999") && !check("123456789012345678901234567890"));
        assert!(!check(r#"["\\", -1e999]"#) && !check(&"9".repeat(400)));
    }
}
