//! Prints a value as JSON, without `serde_json`, which this crate doesn't depend on.

use std::fmt::{self, Write};

use base64ct::{Base64, Encoding};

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
            write!(out, r#"{{"{BYTES_KEY}":"{}"}}"#, Base64::encode_string(bytes))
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
    // In UTF-8, the control characters beyond ASCII start with 0xc2.
    let may_need_escape = |byte| matches!(byte, 0..0x20 | b'"' | b'\\' | 0x7f | 0xc2);
    out.push('"');
    while let Some(at) = text.bytes().position(may_need_escape) {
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
