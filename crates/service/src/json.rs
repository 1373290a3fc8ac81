//! JSON from outside: from the program's clients, from C, or from a configuration.
//!
//! Two kinds of valid JSON defeat `serde_json::from_str`. It refuses a text that JavaScript has cut
//! within an emoji. And it parses the string after the key `$serde_json::private::RawValue` again,
//! without a limit on the depth, so a few hundred kB overflow the stack.

use grapevine::support::JsonSeed;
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
/// The text is not JSON, or has more than 127 levels.
pub fn parse(text: impl AsRef<[u8]>) -> serde_json::Result<serde_json::Value> {
    let mut text = text.as_ref().to_vec();
    replace_lone_surrogates(&mut text);
    let mut reader = serde_json::Deserializer::from_slice(&text);
    let json = JsonSeed::default().deserialize(&mut reader)?;
    reader.end()?;
    serde_json::to_value(json)
}

/// Reads a value that a person has typed: JSON such as `80` or `[1, 2]`, or else a string.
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

/// Parses a `T` that may borrow from the text, which is changed in place: lone surrogates become
/// U+FFFD. For fields of any type use [`grapevine::Value`] or `RawValue`, not `serde_json::Value`.
///
/// # Errors
/// The text is not JSON, or not a `T`.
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

/// Returns the text of an error without its position, because the user does not see the JSON.
pub(crate) fn problem(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(problem, _)| problem).to_owned()
}

/// Returns the UTF-16 unit of an escape like `\ud83d` at the beginning of a text.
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
