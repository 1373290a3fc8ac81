//! Prints a value as JSON, without `serde_json`, which this crate doesn't depend on.

use std::fmt::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::items::{Item, Items, widen_if_whole};
use crate::portable::BYTES_KEY;

/// Returns the next item, and everything inside it, as JSON.
pub(super) fn to_json(mut items: Items<'_>) -> String {
    let mut json = String::new();
    // Writing to a string cannot fail.
    let _ = write_json(&mut json, &mut items);
    json
}

fn write_json(out: &mut String, items: &mut Items<'_>) -> fmt::Result {
    match items.read() {
        Item::Bool(value) => out.write_str(if value { "true" } else { "false" }),
        Item::Signed(value) => write!(out, "{value}"),
        Item::Unsigned(value) => write!(out, "{value}"),
        Item::Single(value) if widen_if_whole(value).is_some() => {
            write!(out, "{:?}", f64::from(value))
        }
        // People write small numbers without an exponent, and expect to see them that way.
        Item::Single(value) if (1e-15..1.0).contains(&value.abs()) => write!(out, "{value}"),
        Item::Double(value) if (1e-15..1.0).contains(&value.abs()) => write!(out, "{value}"),
        Item::Single(value) if value.is_finite() => write!(out, "{value:?}"),
        Item::Double(value) if value.is_finite() => write!(out, "{value:?}"),
        Item::Null | Item::Single(_) | Item::Double(_) => out.write_str("null"),
        Item::Text(text) => write_quoted(out, text),
        Item::Bytes(bytes) => {
            write!(out, r#"{{"{BYTES_KEY}":"{}"}}"#, STANDARD.encode(bytes))
        }
        Item::List(len) => {
            out.push('[');
            for index in 0..len {
                if index > 0 {
                    out.push(',');
                }
                write_json(out, items)?;
            }
            out.write_char(']')
        }
        Item::Map(len) => {
            out.push('{');
            for index in 0..len {
                if index > 0 {
                    out.push(',');
                }
                write_quoted(out, &items.read_key())?;
                out.push(':');
                write_json(out, items)?;
            }
            out.write_char('}')
        }
    }
}

fn write_quoted(out: &mut String, mut text: &str) -> fmt::Result {
    out.push('"');
    while let Some(at) = find_special(text.as_bytes()) {
        out.push_str(&text[..at]);
        let mut rest = text[at..].chars();
        match rest.next() {
            Some(c @ ('"' | '\\' | '\n' | '\r' | '\t')) => out.extend(c.escape_default()),
            Some(c) if c.is_control() => write!(out, "\\u{:04x}", u32::from(c))?,
            other => out.extend(other),
        }
        text = rest.as_str();
    }
    out.push_str(text);
    out.write_char('"')
}

/// Finds the first character that may need an escape. In UTF-8, the control characters beyond ASCII
/// start with 0xc2.
fn find_special(text: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 0xff;
    // Tests eight bytes at once, and marks the first match and perhaps later bytes; see Warren,
    // Hacker's Delight, section 6-1.
    let below = |word: u64, limit: u64| word.wrapping_sub(limit * ONES) & !word & (0x80 * ONES);
    let equal = |word: u64, byte: u8| below(word ^ (u64::from(byte) * ONES), 1);
    let mut at = 0;
    while at < text.len() {
        let word = match text[at..].first_chunk() {
            Some(bytes) => u64::from_le_bytes(*bytes),
            None => text[at..].iter().rfold(u64::MAX, |word, byte| word << 8 | u64::from(*byte)),
        };
        let quoting = equal(word, b'"') | equal(word, b'\\');
        let marks = quoting | below(word, 0x20) | equal(word, 0x7f) | equal(word, 0xc2);
        if marks != 0 {
            return Some(at + marks.trailing_zeros() as usize / 8);
        }
        at += 8;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_special_byte_is_found_at_every_position() {
        for byte in 0..=u8::MAX {
            let is_special = matches!(byte, 0..0x20 | b'"' | b'\\' | 0x7f | 0xc2);
            for (before, after) in (0..18).flat_map(|before| [(before, 0), (before, 9)]) {
                let text = [vec![b' '; before], vec![byte], vec![b'!'; after]].concat();
                assert_eq!(find_special(&text), is_special.then_some(before), "{text:x?}");
            }
        }
    }
}
