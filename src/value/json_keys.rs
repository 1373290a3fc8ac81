//! Decodes values whose map keys have changed between integers and strings.
//!
//! Other languages see integer keys as strings, and write them back that way. `rmp_serde` can't
//! convert them, so such a value is decoded from its [`Items`] instead.

use serde::de::value::{Error, MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Error as _, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};

use super::items::{Item, Items};

/// A map key, which is an integer if the type asks for one, and a string otherwise.
struct MapKey<'a>(Items<'a>);

/// Implements what values and keys have in common.
macro_rules! look_through_newtypes {
    () => {
        fn deserialize_newtype_struct<V: Visitor<'de>>(
            self,
            _name: &'static str,
            visitor: V,
        ) -> Result<V::Value, Error> {
            visitor.visit_newtype_struct(self)
        }
    };
}

macro_rules! parse_integers {
    ($visit:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.integer()?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Items<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        match self.read() {
            Item::Null => visitor.visit_unit(),
            Item::Bool(value) => visitor.visit_bool(value),
            Item::Signed(value) => visitor.visit_i64(value),
            Item::Unsigned(value) => visitor.visit_u64(value),
            Item::Single(value) => visitor.visit_f32(value),
            Item::Double(value) => visitor.visit_f64(value),
            Item::Text(text) => visitor.visit_str(text),
            Item::Bytes(bytes) => visitor.visit_bytes(bytes),
            Item::List(len) => {
                SeqDeserializer::new((0..len).map(|_| self.pass())).deserialize_any(visitor)
            }
            Item::Map(len) => MapDeserializer::new(entries(self, len)).deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Item::Null = self.peek() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Item::Bytes(bytes) = self.peek() else { return self.deserialize_any(visitor) };
        SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.peek() {
            // This is how `rmp_serde` writes it.
            Item::List(0) => visitor.visit_unit(),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut inside = self;
        match inside.read() {
            Item::Text(variant) => visitor.visit_enum(variant.into_deserializer()),
            Item::Map(1) => {
                let variant = MapDeserializer::new(entries(inside, 1));
                visitor.visit_enum(MapAccessDeserializer::new(variant))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    look_through_newtypes!();
    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        tuple tuple_struct map struct identifier ignored_any
    }
}

impl MapKey<'_> {
    /// Refuses `07` and `+7`, which could otherwise replace the entry for `7`.
    fn integer<T: std::str::FromStr + ToString>(mut self) -> Result<T, Error> {
        let text = self.0.read_key();
        let integer = text.parse().ok().filter(|integer: &T| integer.to_string() == text);
        integer.ok_or_else(|| Error::custom("a key is not an integer"))
    }
}

impl<'de> Deserializer<'de> for MapKey<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(&self.0.read_key())
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    look_through_newtypes!();
    parse_integers! {
        visit_i64: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
    }
    parse_integers! {
        visit_u64: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
    }
    forward_to_deserialize_any! {
        bool f32 f64 char str string bytes byte_buf option unit unit_struct seq tuple tuple_struct
        map struct identifier ignored_any
    }
}

impl IntoDeserializer<'_> for Items<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl IntoDeserializer<'_> for MapKey<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn entries(mut pairs: Items<'_>, len: u32) -> impl Iterator<Item = (MapKey<'_>, Items<'_>)> {
    (0..len).map(move |_| (MapKey(pairs.pass()), pairs.pass()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use crate::value::Value;

    #[derive(Serialize, Deserialize, Debug, PartialEq, Eq, PartialOrd, Ord)]
    struct Shard(u64);

    #[derive(Serialize, Deserialize, Debug, PartialEq)]
    enum Plan {
        Idle,
        Moving { weights: BTreeMap<i64, Option<u8>>, names: BTreeMap<String, bool> },
    }

    proptest! {
        #[test]
        fn integer_keys_survive_json(shard: u64, weights: BTreeMap<i64, Option<u8>>) {
            let names = weights.keys().map(|key| (key.to_string(), true)).collect();
            let plans = [Plan::Idle, Plan::Moving { weights, names }];
            let original = BTreeMap::from([(Shard(shard), plans)]);
            let value = Value::encode(&original).unwrap();
            prop_assert_eq!(&Value::encode(&value).unwrap(), &value);
            prop_assert_eq!(value.to_string(), serde_json::to_string(&original).unwrap());
            let json = serde_json::to_value(&value).unwrap();
            prop_assert_eq!(&value.decode::<serde_json::Value>().unwrap(), &json);
            for form in [Value::encode(&json).unwrap(), value] {
                prop_assert_eq!(&form.decode::<BTreeMap<_, _>>().unwrap(), &original);
            }
        }
    }

    #[test]
    fn only_exact_integers_are_converted() {
        for key in ["07", "+7", "7.0", "-1", "256", ""] {
            let value = Value::encode(&BTreeMap::from([(key, 1)])).unwrap();
            assert!(value.decode::<BTreeMap<u8, u8>>().is_err(), "{key}");
        }
        assert!(Value::encode("7").unwrap().decode::<u8>().is_err());
    }
}
