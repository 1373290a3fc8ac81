//! Finds the fields of an object and the items of a list, which stay text.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::json::keys::unquoted;

/// Passes each top-level field of an object to `take`, with its key still in quotes.
///
/// # Errors
/// Stops at the first error of the text or of `take`, after the fields before it.
pub fn read_fields<'a>(
    mut reader: serde_json::Deserializer<impl serde_json::de::Read<'a>>,
    take: impl FnMut(&'a RawValue, &'a RawValue) -> Result<(), String>,
) -> serde_json::Result<()> {
    reader.deserialize_any(EachField(take))?;
    reader.end()
}

/// Returns the name in a key from [`read_fields`].
pub fn name_in(key: &RawValue) -> Cow<'_, str> {
    unquoted(key.get())
}

/// Passes each name and value of a valid object to `take`. Any other kind of JSON has none.
pub fn each_field<'a>(json: &'a str, mut take: impl FnMut(Cow<'a, str>, &'a str)) {
    if json.starts_with('{') {
        let _ = read_fields(serde_json::Deserializer::from_str(json), |key, value| {
            take(name_in(key), value.get());
            Ok(())
        });
    }
}

/// Returns the items of a valid list. Any other kind of JSON has none.
pub fn items(json: &str) -> impl Iterator<Item = &str> {
    let mut rest = json.strip_prefix('[').unwrap_or_default();
    std::iter::from_fn(move || {
        rest = rest.trim_start_matches([',', ' ', '\t', '\r', '\n']);
        if rest.starts_with(']') {
            return None;
        }
        let item = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(rest)).ok()?;
        rest = rest.get(item.get().len()..)?;
        Some(item.get())
    })
}

struct EachField<F>(F);

impl<'a, F> Visitor<'a> for EachField<F>
where
    F: FnMut(&'a RawValue, &'a RawValue) -> Result<(), String>,
{
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    /// The usual error would contain a copy of the whole string, which may be a secret.
    fn visit_str<E: de::Error>(self, _: &str) -> Result<(), E> {
        Err(E::invalid_type(de::Unexpected::Other("string"), &self))
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut object: A) -> Result<(), A::Error> {
        while let Some((key, value)) = object.next_entry()? {
            self.0(key, value).map_err(de::Error::custom)?;
        }
        Ok(())
    }
}
