//! Finds the fields of an object and the items of a list, which stay text.
//!
//! The parts aren't `RawValue`s, because those can't hold an object that starts with serde_json's
//! reserved key, and a stored value may.

use std::borrow::Cow;
use std::fmt;

use serde::de::{self, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::json::keys::unquoted;

/// Passes each top-level field of an object to `take`, with its key still in quotes.
///
/// # Errors
/// Stops at the first error of the text or of `take`, after the fields before it.
pub fn read_fields<'a>(
    text: &'a str,
    mut take: impl FnMut(&'a str, &'a str) -> Result<(), String>,
) -> serde_json::Result<()> {
    let mut rest = Rest(text);
    if !rest.skip('{') {
        return Err(error_in(text));
    }
    let mut is_first = true;
    while !rest.skip('}') {
        let field = if is_first || rest.skip(',') { rest.field() } else { None };
        let (key, value) = field.ok_or_else(|| error_in(text))?;
        take(key, value).map_err(<serde_json::Error as de::Error>::custom)?;
        is_first = false;
    }
    if rest.0.is_empty() { Ok(()) } else { Err(error_in(text)) }
}

/// Returns the name in a key from [`read_fields`].
pub fn name_in(key: &str) -> Cow<'_, str> {
    unquoted(key)
}

/// Passes each name and value of a valid object to `take`. Any other kind of JSON has none.
pub fn each_field<'a>(json: &'a str, mut take: impl FnMut(Cow<'a, str>, &'a str)) {
    if json.starts_with('{') {
        let _ = read_fields(json, |key, value| {
            take(name_in(key), value);
            Ok(())
        });
    }
}

/// Returns the items of a valid list. Any other kind of JSON has none.
pub fn items(json: &str) -> impl Iterator<Item = &str> {
    let mut rest = Rest(json.strip_prefix('[').unwrap_or_default());
    std::iter::from_fn(move || {
        rest.skip(',');
        if rest.0.starts_with(']') { None } else { rest.value() }
    })
}

/// The text that has yet to be read.
struct Rest<'a>(&'a str);

impl<'a> Rest<'a> {
    /// Skips white space, and then `sign` and more white space if `sign` comes next.
    #[inline(always)]
    fn skip(&mut self, sign: char) -> bool {
        self.0 = after_whitespace(self.0);
        let Some(rest) = self.0.strip_prefix(sign) else { return false };
        self.0 = after_whitespace(rest);
        true
    }

    /// Takes the value at the start, unless it is invalid.
    fn value(&mut self) -> Option<&'a str> {
        let mut values = serde_json::Deserializer::from_str(self.0).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (value, rest) = self.0.split_at_checked(values.byte_offset())?;
        self.0 = rest;
        Some(value)
    }

    /// Takes a key and its value, unless they are invalid.
    fn field(&mut self) -> Option<(&'a str, &'a str)> {
        let key = self.value().filter(|key| key.starts_with('"'))?;
        if self.skip(':') { Some((key, self.value()?)) } else { None }
    }
}

/// Unlike ASCII's white space, JSON's has no form feed.
fn after_whitespace(text: &str) -> &str {
    let blanks = text.bytes().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r' | b'\n'));
    &text[blanks.count()..]
}

/// Has the parser explain why text isn't an object, so that the error has the right position.
fn error_in(text: &str) -> serde_json::Error {
    let mut reader = serde_json::Deserializer::from_str(text);
    let read = reader.deserialize_any(AnyObject).and_then(|()| reader.end());
    read.err().unwrap_or_else(|| de::Error::custom("expected an object"))
}

struct AnyObject;

impl<'a> Visitor<'a> for AnyObject {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    /// The usual error would contain a copy of the whole string, which may be a secret.
    fn visit_str<E: de::Error>(self, _: &str) -> Result<(), E> {
        Err(E::invalid_type(de::Unexpected::Other("string"), &self))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut object: A) -> Result<(), A::Error> {
        while object.next_entry::<&RawValue, IgnoredAny>()?.is_some() {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESERVED: &str = r#"{"$serde_json::private::RawValue":"["}"#;

    #[test]
    fn parts_may_have_the_reserved_key() {
        let list = format!("[ {RESERVED} ,\n1 ]");
        assert_eq!(Vec::from_iter(items(&list)), [RESERVED, "1"]);
        let object = format!(r#"{{ "a" : {RESERVED} , "\u0062":{list}}}"#);
        let mut fields = Vec::new();
        each_field(&object, |name, value| fields.push((name, value)));
        assert_eq!(fields, [("a".into(), RESERVED), ("b".into(), &*list)]);
    }

    #[test]
    fn only_a_valid_object_is_accepted() {
        let valid = r#" {"a":1, "b" :[true,{}],"":"\"}","c":null} "#;
        let mut texts = vec![valid.to_owned(), "{}".to_owned(), "[]".to_owned()];
        for at in 0..valid.len() {
            let (before, after) = valid.split_at(at);
            texts.push(before.to_owned());
            for sign in ["", ",", ":", "{", "}", "]", "\"", "1", "x", " ", "\u{c}"] {
                texts.push(format!("{before}{sign}{after}"));
                texts.push(format!("{before}{sign}{}", &after[1..]));
            }
        }
        for text in texts {
            let parsed = serde_json::from_str::<serde_json::Map<_, _>>(&text);
            assert_eq!(read_fields(&text, |_, _| Ok(())).is_ok(), parsed.is_ok(), "{text}");
        }
    }
}
