//! Passes a value's items to any serde format.

use std::cell::Cell;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Serialize, Serializer};

use super::items::{Item, Items, widen_if_whole};
use crate::portable::{BYTES_KEY, is_messagepack};

/// Writes the next item, and everything inside it.
pub(super) fn serialize<S: Serializer>(items: Items<'_>, serializer: S) -> Result<S::Ok, S::Error> {
    Part { start: items, end: Cell::new(None), is_messagepack: is_messagepack::<S>() }
        .serialize(serializer)
}

/// An item with everything inside it. A serializer may visit it several times, or not at all.
struct Part<'a> {
    start: Items<'a>,
    /// Known after a visit, which saves skipping the part to find the next one.
    end: Cell<Option<Items<'a>>>,
    is_messagepack: bool,
}

impl<'a> Part<'a> {
    /// Lets `write` visit the part at `items`, and moves past it.
    fn with_inner<E>(
        &self,
        items: &mut Items<'a>,
        write: impl FnOnce(&Part<'a>) -> Result<(), E>,
    ) -> Result<(), E> {
        let part = Part { start: *items, end: Cell::new(None), ..*self };
        write(&part)?;
        match part.end.get() {
            Some(end) => *items = end,
            None => _ = items.pass(),
        }
        Ok(())
    }
}

impl Serialize for Part<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut items = self.start;
        let written = match items.read() {
            Item::Null => serializer.serialize_unit(),
            Item::Bool(value) => serializer.serialize_bool(value),
            Item::Signed(value) => serializer.serialize_i64(value),
            Item::Unsigned(value) => serializer.serialize_u64(value),
            Item::Single(value) => match widen_if_whole(value) {
                Some(wide) if !self.is_messagepack => serializer.serialize_f64(wide),
                _ => serializer.serialize_f32(value),
            },
            Item::Double(value) => serializer.serialize_f64(value),
            Item::Text(text) => serializer.serialize_str(text),
            Item::Bytes(bytes) if self.is_messagepack => serializer.serialize_bytes(bytes),
            Item::Bytes(bytes) => serializer.collect_map([(BYTES_KEY, STANDARD.encode(bytes))]),
            Item::List(len) => {
                let mut list = serializer.serialize_seq(Some(len as usize))?;
                for _ in 0..len {
                    self.with_inner(&mut items, |item| list.serialize_element(item))?;
                }
                list.end()
            }
            Item::Map(len) => {
                let mut map = serializer.serialize_map(Some(len as usize))?;
                for _ in 0..len {
                    self.with_inner(&mut items, |key| map.serialize_key(key))?;
                    self.with_inner(&mut items, |value| map.serialize_value(value))?;
                }
                map.end()
            }
        }?;
        self.end.set(Some(items));
        Ok(written)
    }
}
