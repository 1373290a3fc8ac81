//! Validates and compares JSON as if it were parsed, but without building a tree.

use std::fmt;
use std::hash::{BuildHasher, RandomState};

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// Returns the error that parsing would. Skipping a value, as `RawValue` does, checks less.
pub(crate) fn validate(text: &str) -> serde_json::Result<()> {
    Digest(&RandomState::new()).of(text).map(drop)
}

/// Whether two texts parse to equal values. Lists and objects are compared by a keyed 64-bit hash.
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    if one == other {
        return true;
    }
    let digest = Digest(&RandomState::new());
    matches!((digest.of(one), digest.of(other)), (Ok(one), Ok(other)) if one == other)
}

/// Hashes a value, regardless of how it is written and of the order of its keys.
#[derive(Clone, Copy)]
struct Digest<'k>(&'k RandomState);

impl Digest<'_> {
    fn of(self, text: &str) -> serde_json::Result<u64> {
        let mut reader = serde_json::Deserializer::from_str(text);
        let digest = self.deserialize(&mut reader)?;
        reader.end()?;
        Ok(digest)
    }
}

impl<'de> DeserializeSeed<'de> for Digest<'_> {
    type Value = u64;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<u64, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Digest<'_> {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<u64, E> {
        Ok(self.0.hash_one("null"))
    }

    fn visit_bool<E>(self, value: bool) -> Result<u64, E> {
        Ok(self.0.hash_one(("boolean", value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<u64, E> {
        Ok(self.0.hash_one(("negative", value)))
    }

    fn visit_u64<E>(self, value: u64) -> Result<u64, E> {
        Ok(self.0.hash_one(("integer", value)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<u64, E> {
        // The addition turns -0.0 into 0.0.
        Ok(self.0.hash_one(("float", (value + 0.0).to_bits())))
    }

    fn visit_str<E>(self, value: &str) -> Result<u64, E> {
        Ok(self.0.hash_one(("string", value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<u64, A::Error> {
        let mut digest = self.0.hash_one("list");
        while let Some(item) = list.next_element_seed(self)? {
            digest = self.0.hash_one(("item", digest, item));
        }
        Ok(digest)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<u64, A::Error> {
        let mut sum = 0_u64;
        while let Some(field) = object.next_entry_seed(self, self)? {
            sum = sum.wrapping_add(self.0.hash_one(("field", field)));
        }
        Ok(self.0.hash_one(("object", sum)))
    }
}
