//! Converts data from any serde format to MessagePack, as a stream.
//!
//! A tree can take dozens of times the memory of its text, whereas a stream can stop as soon as a
//! value is far over the size limit.

use std::fmt;

use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer};

use super::items::{Item, Items};
use super::print::to_json;
use super::serialize::serialize;
use crate::msgpack::{Reader, Write};
use crate::portable::{TOO_PRECISE, fits_float, is_json_number, tagged_bytes};

/// A list or map used as a key becomes a JSON string, and a compound key nested inside it becomes
/// `…`. Otherwise each level would double the backslashes, and 90 bytes could print as 2³¹ of them.
const MAX_KEYS: usize = 1;

/// Arbitrary data in the JSON data model, plus bytes, as MessagePack. Unlike `serde_json::Value`, it
/// never parses a string again because of its key.
pub struct Transcoded {
    pub(super) bytes: Vec<u8>,
    max_bytes: usize,
}

impl Transcoded {
    /// Creates an empty buffer, whose [`seed`](Self::seed) fails once it has written more than
    /// `max_bytes`. Bytes count as their Base64 until they are complete.
    pub fn with_limit(max_bytes: usize) -> Transcoded {
        Transcoded { bytes: Vec::new(), max_bytes }
    }

    /// Returns a seed that reads one value into this buffer.
    pub fn seed<'de>(&mut self) -> impl DeserializeSeed<'de, Value = ()> {
        Part { out: self, keys: 0 }
    }

    /// Returns whether the data went over the limit.
    pub fn is_too_large(&self) -> bool {
        self.bytes.len() > self.max_bytes
    }

    /// Cuts off content that is too long, because only its first bytes are needed to show that.
    fn bounded<'a>(&self, content: &'a [u8]) -> &'a [u8] {
        content.get(..self.max_bytes).unwrap_or(content)
    }

    fn replace_from(&mut self, start: usize) -> &mut Vec<u8> {
        self.bytes.truncate(start);
        &mut self.bytes
    }
}

impl Serialize for Transcoded {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize(Items::new(&self.bytes), serializer)
    }
}

/// Appends one item, and everything inside it.
struct Part<'t> {
    out: &'t mut Transcoded,
    /// How many map keys this part is nested inside.
    keys: usize,
}

impl Part<'_> {
    fn inner(&mut self) -> Part<'_> {
        Part { out: self.out, keys: self.keys }
    }

    fn put<E: Error>(self, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), E> {
        write(&mut self.out.bytes);
        if self.out.is_too_large() { Err(E::custom("the value is too large")) } else { Ok(()) }
    }

    /// Starts an empty list or map, and returns its position. JSON doesn't say how long it will be.
    fn open(&mut self, empty_marker: u8) -> usize {
        self.out.bytes.push(empty_marker);
        self.out.bytes.len() - 1
    }

    /// Writes the length into the header at `start`, making room if it needs more than one byte.
    fn close<E: Error>(
        self,
        start: usize,
        len: usize,
        put_header: fn(&mut Vec<u8>, usize),
    ) -> Result<(), E> {
        if self.keys > MAX_KEYS {
            self.out.replace_from(start).put_str("…");
            return Ok(());
        }
        self.put(|bytes| {
            if len < 16 {
                bytes[start] += len as u8;
            } else {
                let mut header = Vec::new();
                put_header(&mut header, len);
                bytes.splice(start..=start, header);
            }
        })
    }
}

impl<'de> DeserializeSeed<'de> for Part<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<(), D::Error> {
        decoder.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Part<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.put(|bytes| bytes.put_bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.put(|bytes| bytes.put_int(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.put(|bytes| bytes.put_uint(value))
    }

    fn visit_f32<E: Error>(self, value: f32) -> Result<(), E> {
        self.put(|bytes| bytes.put_f32(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.put(|bytes| bytes.put_f64(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        let content = self.out.bounded(value.as_bytes());
        self.put(|bytes| bytes.put_str_bytes(content))
    }

    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<(), E> {
        let content = self.out.bounded(value);
        self.put(|bytes| bytes.put_bin(content))
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.put(Vec::put_nil)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, decoder: D) -> Result<(), D::Error> {
        // MessagePack's extension types arrive here, as (type, bytes).
        decoder.deserialize_any(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        let start = self.open(0x90);
        let mut len = 0;
        while items.next_element_seed(self.inner())?.is_some() {
            len += 1;
        }
        self.close(start, len, Vec::put_array)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut pairs: A) -> Result<(), A::Error> {
        let start = self.open(0x80);
        let mut len = 0;
        loop {
            let key_start = self.out.bytes.len();
            if pairs.next_key_seed(Part { out: self.out, keys: self.keys + 1 })?.is_none() {
                break;
            }
            let key = &self.out.bytes[key_start..];
            if !Reader::new(key).at_str() && !Reader::new(key).at_integer() {
                let text = to_json(Items::new(key));
                self.out.replace_from(key_start).put_str(&text);
            }
            pairs.next_value_seed(self.inner())?;
            len += 1;
        }
        let mut only_pair = Items::new(&self.out.bytes[start + 1..]);
        if len == 1
            && let Item::Text(key) = only_pair.read()
            && key.starts_with('$')
            && let Item::Text(text) = only_pair.read()
        {
            if let Some(content) = tagged_bytes(key, text) {
                self.out.replace_from(start).put_bin(&content);
                return Ok(());
            }
            if is_json_number::<A>(key) {
                let float = text.parse().ok().filter(|_| fits_float(text));
                let float = float.ok_or_else(|| Error::custom(TOO_PRECISE))?;
                self.out.replace_from(start).put_f64(float);
                return Ok(());
            }
        }
        self.close(start, len, Vec::put_map)
    }
}
