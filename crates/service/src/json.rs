//! Parsing for untrusted JSON, such as input from the agent's clients, C callers or configuration.
//!
//! `serde_json::from_str` has trouble with two kinds of valid JSON. It rejects strings that
//! JavaScript has cut in the middle of an emoji. It also reparses any string under the key
//! `$serde_json::private::RawValue` with no depth limit, so a few hundred kB of input can overflow
//! the stack.

use grapevine::support::{JsonSeed, hide_value};
use serde::Deserialize;
use serde::de::DeserializeSeed;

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
    let mut reader = serde_json::Deserializer::from_slice(&text);
    let json = JsonSeed::default().deserialize(&mut reader)?;
    reader.end()?;
    serde_json::to_value(json)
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
    // The two printers switch to exponents at different sizes.
    let by_serde = json.to_string();
    let by_node = grapevine::Value::encode(json).map(|value| value.to_string());
    !has_exponent && by_serde == text && by_node.is_ok_and(|printed| printed == text)
}

/// Parses a `T` that may borrow from `text`, after replacing lone surrogates with U+FFFD in place.
///
/// For fields that hold arbitrary JSON, use [`grapevine::Value`] or `RawValue` rather than
/// `serde_json::Value`.
///
/// # Errors
/// Fails if the text isn't valid JSON, or can't be deserialized as a `T`.
pub fn from_slice<'a, T: Deserialize<'a>>(text: &'a mut [u8]) -> serde_json::Result<T> {
    replace_lone_surrogates(text);
    serde_json::from_slice(text)
}

/// Replaces lone surrogates with U+FFFD in place, as [`from_slice`] does before it parses.
#[doc(hidden)]
pub fn repair(text: &mut [u8]) -> &[u8] {
    replace_lone_surrogates(text);
    text
}

/// Formats an error without the value that caused it, which may be secret, and without its
/// position, because the user never sees the JSON.
pub(crate) fn problem(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let text = text.rsplit_once(" at line ").map_or(&*text, |(problem, _)| problem);
    if error.is_data() { hide_value(text) } else { text.to_owned() }
}

/// Returns the UTF-16 code unit of an escape like `\ud83d` at the start of `text`.
pub(crate) fn utf16_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(b"\\u")?.get(..4)?;
    if !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// Replaces escapes like `\ud83d` that are half of a character. Invalid JSON is left unchanged.
pub(crate) fn replace_lone_surrogates(json: &mut [u8]) {
    let mut at = 0;
    while let Some(next) = json.get(at..).and_then(|rest| memchr::memchr(b'\\', rest)) {
        at += next;
        let unit = utf16_unit(&json[at..]);
        let next_unit = json.get(at + 6..).and_then(utf16_unit);
        match (unit, next_unit) {
            // A high and a low surrogate form one character.
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => at += 12,
            (Some(0xd800..=0xdfff), _) => {
                json[at + 2..at + 6].copy_from_slice(b"fffd");
                at += 6;
            }
            (Some(_), _) => at += 6,
            // Another escape, such as `\\`.
            (None, _) => at += 2,
        }
    }
}
