//! Parsing for untrusted JSON, such as input from the agent's clients, C callers or configuration.
//!
//! `serde_json::from_str` has trouble with two kinds of valid JSON. It rejects strings that
//! JavaScript has cut in the middle of an emoji. And if an object starts with the key
//! `$serde_json::private::RawValue`, its `Value` parses that key's string in the object's place,
//! while its `RawValue` fails.

pub(crate) mod changes;
pub(crate) mod keys;
pub(crate) mod meaning;
mod parts;
pub(crate) mod tokens;

use grapevine_cluster::support::{Transcoded, fits_float, hide_value};
use serde::de::DeserializeSeed;
use serde::{Deserialize, Serialize};
use serde_json::Map;

use crate::json::changes::{Numbers, scan};
use crate::json::tokens::{Shape, Token, Tokens};

pub use meaning::{NumberRule, is_same};
pub use parts::{each_field, items, name_in, read_fields};

/// Leaves room for the reply around a value, within the 127 levels that serde_json accepts.
pub(crate) const MAX_PORTABLE_DEPTH: usize = 100;
/// An error shows this many characters of a key.
const MAX_SHOWN_CHARS: usize = 64;

/// Why a string is refused.
#[doc(hidden)]
pub const LONE_SURROGATE: &str = "a string contains a lone surrogate, which is half of a \
                                  character; cut strings between characters, or use bytes";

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

/// Like [`parse`], for text that is known to be an object.
pub(crate) fn parse_object(text: &str) -> serde_json::Result<Map<String, serde_json::Value>> {
    match parse(text)? {
        serde_json::Value::Object(fields) => Ok(fields),
        _ => Err(serde::de::Error::custom("expected an object")),
    }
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
    scan(text, Numbers::Unchecked).map(drop).map_err(|change| change.problem)
}

/// Like [`check_exact`], for an object. The error names the top-level field.
pub(crate) fn check_fields(text: &str) -> Result<(), String> {
    scan(text, Numbers::Unchecked).map(drop).map_err(|change| change.describe())
}

/// Refuses JSON that is nested too deeply, or has a key that serde_json treats specially. Other
/// errors are left to the parser.
#[doc(hidden)]
pub fn check(text: &str) -> Result<(), String> {
    Shape::of(text).check()
}

/// Names the type of a JSON value, for an error.
pub(crate) fn kind_of(text: &str) -> &'static str {
    match text.trim_ascii_start().bytes().next() {
        Some(b'n') => "null",
        Some(b't' | b'f') => "a boolean",
        Some(b'"') => "a string",
        Some(b'[') => "an array",
        Some(b'{') => "an object",
        _ => "a number",
    }
}

pub(crate) fn in_field(key: Option<&str>, problem: &str) -> String {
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

/// Whether parsing this valid JSON rounds a number. Unlike [`check_exact`], it accepts large floats
/// that are written like integers, because that is how Seneca sends them.
#[doc(hidden)]
pub fn is_rounded(text: &str) -> bool {
    let fits = |number| fits_integer(number) || fits_float(number);
    Tokens::new(text).any(|token| matches!(token, Token::Number(number) if !fits(number)))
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
/// `serde_json::Value`. They refuse the key that it would misread.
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
    Shape::of(&text).depth <= MAX_PORTABLE_DEPTH && !is_rounded(&text)
}

/// Returns the UTF-16 code unit of an escape like `\ud83d` at the start of `text`.
pub(crate) fn utf16_unit(text: &[u8]) -> Option<u16> {
    let [b'\\', b'u', a, b, c, d, ..] = *text else { return None };
    Some(hex_digit(a)? << 12 | hex_digit(b)? << 8 | hex_digit(c)? << 4 | hex_digit(d)?)
}

fn hex_digit(byte: u8) -> Option<u16> {
    match byte {
        b'0'..=b'9' => Some(u16::from(byte - b'0')),
        b'a'..=b'f' => Some(u16::from(byte - b'a' + 10)),
        b'A'..=b'F' => Some(u16::from(byte - b'A' + 10)),
        _ => None,
    }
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
    while at < json.len() {
        // Text in another script may be nothing but escapes.
        if json[at] != b'\\' {
            at += memchr::memchr(b'\\', &json[at..])?;
        }
        let is_unit = at + 2 < json.len() && json[at + 1] == b'u';
        // Every surrogate begins with this digit, so the others needn't be decoded.
        if is_unit && !matches!(json[at + 2], b'd' | b'D') {
            at += 6;
            continue;
        }
        match utf16_unit(&json[at..]) {
            // A high and a low surrogate form one character.
            Some(0xd800..=0xdbff)
                if matches!(utf16_unit(&json[at + 6..]), Some(0xdc00..=0xdfff)) =>
            {
                at += 12;
            }
            Some(0xd800..=0xdfff) => return Some(at),
            Some(_) => at += 6,
            // Another escape, such as `\\`.
            None => at += 2,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::value::RawValue;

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
