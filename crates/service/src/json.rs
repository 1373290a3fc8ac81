//! Parsing for untrusted JSON, such as input from the agent's clients, C callers or configuration.
//!
//! `serde_json::from_str` has trouble with two kinds of valid JSON. It rejects strings that
//! JavaScript has cut in the middle of an emoji. It also reparses any string under the key
//! `$serde_json::private::RawValue` with no depth limit, so a few hundred kB of input can overflow
//! the stack.

use grapevine::support::{JsonSeed, hide_value};
use serde::de::DeserializeSeed;
use serde::{Deserialize, Serialize};

/// Leaves room for the reply around a value, within the 127 levels that serde_json accepts.
pub(crate) const MAX_PORTABLE_DEPTH: usize = 100;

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

/// Returns whether the nesting and the numbers of a value are within the limits of common parsers.
/// It scans the text, because a parsed value can take 60 times as much memory.
pub(crate) fn is_portable(value: &impl Serialize) -> bool {
    // A value that has no JSON form is being written in another format.
    let Ok(text) = serde_json::to_string(value) else { return true };
    let mut bytes = text.bytes().enumerate().peekable();
    let mut depth = 0;
    let mut in_string = false;
    while let Some((start, byte)) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => _ = bytes.next(),
            _ if in_string => {}
            b'[' | b'{' if depth == MAX_PORTABLE_DEPTH => return false,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b'0'..=b'9' => {
                let mut end = start;
                while let Some((at, _)) = bytes.next_if(|(_, b)| b"0123456789.eE+-".contains(b)) {
                    end = at;
                }
                if serde_json::from_str::<f64>(&text[start..=end]).is_err() {
                    return false;
                }
            }
            _ => {}
        }
    }
    true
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

#[cfg(test)]
mod tests {
    use serde_json::value::RawValue;

    use super::*;

    #[test]
    fn only_deep_nesting_and_huge_numbers_are_not_portable() {
        let check = |text: &str| is_portable(&RawValue::from_string(text.to_owned()).unwrap());
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        assert!(check(&nested(100)) && !check(&nested(101)));
        assert!(check(r#"["\"]]1e999", 1e-999, -1.5E+308, 123456789012345678901234567890]"#));
        assert!(!check(r#"["\\", -1e999]"#) && !check(&"9".repeat(400)));
    }
}
