//! Estimates the memory for a request's lists and objects before they are parsed. An item of a few
//! bytes takes hundreds once it is in a collection and has its part in the reply.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::protocol::Fields;

/// Twice the default limit on a member's keys. The memory for them fits into one process's share.
pub const MAX_ITEMS: usize = 1 << 17;
const ITEM_BYTES: usize = 512;

/// Returns `None` if there are over [`MAX_ITEMS`] items.
pub fn item_bytes(fields: &Fields<'_>) -> Option<usize> {
    let mut items = 0;
    for (name, value) in fields {
        let levels = parsed_levels(name);
        if levels > 0 && value.starts_with(['[', '{']) {
            let mut reader = serde_json::Deserializer::from_str(value);
            // The request's own parser stops at the same error, and reports it.
            let _ = Counter { items: &mut items, levels }.deserialize(&mut reader);
        }
    }
    (items <= MAX_ITEMS).then(|| items * ITEM_BYTES)
}

/// How many levels of a field become collections. Values, call data and results stay text, and
/// an error's details have a budget of their own.
fn parsed_levels(field: &str) -> usize {
    match field {
        "value" | "message" | "data" | "custom" | "result" | "request" => 0,
        "error" | "set" | "entries" | "secret_keys" => 1,
        "filter" => 2,
        _ => usize::MAX,
    }
}

/// Counts the items in the outer levels of some JSON.
struct Counter<'a> {
    items: &'a mut usize,
    levels: usize,
}

impl Counter<'_> {
    fn inner(&mut self) -> Counter<'_> {
        Counter { items: self.items, levels: self.levels - 1 }
    }

    fn count<E: de::Error>(&mut self) -> Result<(), E> {
        *self.items += 1;
        if *self.items > MAX_ITEMS { Err(E::custom("too many items")) } else { Ok(()) }
    }
}

impl<'de> DeserializeSeed<'de> for Counter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        if self.levels == 0 {
            return reader.deserialize_ignored_any(IgnoredAny).map(drop);
        }
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Counter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(self.inner())?.is_some() {
            self.count()?;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<(), A::Error> {
        while object.next_key::<IgnoredAny>()?.is_some() {
            self.count()?;
            object.next_value_seed(self.inner())?;
        }
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }
}
