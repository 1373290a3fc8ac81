//! Validates and compares JSON as if it were parsed, but without building a tree.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Number;

use crate::json::parts::{each_field, items};

/// Says whether two numbers count as the same, although they parse differently.
pub type NumberRule = fn(&Number, &Number) -> bool;

/// Returns the error that parsing would. Skipping a value, as `RawValue` does, checks less.
pub(crate) fn validate(text: &str) -> serde_json::Result<()> {
    serde_json::from_str::<Valid>(text).map(drop)
}

/// Whether two valid texts are the same value, however they are written and their keys are ordered.
/// The depth of `other` bounds the recursion, and its size the memory.
pub fn is_same(one: &str, other: &str, numbers: NumberRule) -> bool {
    match (one.bytes().next(), other.bytes().next()) {
        _ if one == other => true,
        (Some(b'['), Some(b'[')) => {
            let mut ours = items(one);
            items(other).all(|item| ours.next().is_some_and(|own| is_same(own, item, numbers)))
                && ours.next().is_none()
        }
        (Some(b'{'), Some(b'{')) => paired_fields(one, other).is_some_and(|pairs| {
            pairs.into_values().all(|it| it.0.is_some_and(|own| is_same(own, it.1, numbers)))
        }),
        (Some(b'"'), Some(b'"')) => {
            let text = |json| serde_json::from_str::<String>(json).ok();
            text(one).is_some_and(|own| text(other) == Some(own))
        }
        _ => match (one.parse(), other.parse()) {
            (Ok(one), Ok(other)) => one == other || numbers(&one, &other),
            _ => false,
        },
    }
}

/// The rule that `1.50` is `1.5`, but that `1.0` isn't `1`.
pub(crate) fn same_kind(one: &Number, other: &Number) -> bool {
    // With serde_json's `arbitrary_precision`, numbers are otherwise compared as text.
    one.is_f64() && other.is_f64() && one.as_f64() == other.as_f64()
}

/// A value of the first object, if it has that key, and the second object's.
type Pair<'a> = (Option<&'a str>, &'a str);

/// Returns `None` if the first object has a key that the second one lacks.
fn paired_fields<'a>(one: &'a str, other: &'a str) -> Option<BTreeMap<Cow<'a, str>, Pair<'a>>> {
    let mut pairs = BTreeMap::new();
    each_field(other, |name, value| {
        pairs.insert(name, (None, value));
    });
    let mut has_extra_key = false;
    each_field(one, |name, value| match pairs.get_mut(&name) {
        Some((own, _)) => *own = Some(value),
        None => has_extra_key = true,
    });
    (!has_extra_key).then_some(pairs)
}

/// Any value, which is parsed and dropped.
struct Valid;

impl<'de> Deserialize<'de> for Valid {
    fn deserialize<D: Deserializer<'de>>(reader: D) -> Result<Valid, D::Error> {
        reader.deserialize_any(Valid)
    }
}

impl<'de> Visitor<'de> for Valid {
    type Value = Valid;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Valid, E> {
        Ok(Valid)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Valid, E> {
        Ok(Valid)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Valid, E> {
        Ok(Valid)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Valid, E> {
        Ok(Valid)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Valid, E> {
        Ok(Valid)
    }

    fn visit_str<E>(self, _: &str) -> Result<Valid, E> {
        Ok(Valid)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Valid, A::Error> {
        while let Some(Valid) = list.next_element()? {}
        Ok(Valid)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Valid, A::Error> {
        while let Some((Valid, Valid)) = object.next_entry()? {}
        Ok(Valid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_value_may_differ_only_in_its_form() {
        let original = r#"{"a":[1.5,"ü"],"b":null}"#;
        let is_copy = |copy| is_same(copy, original, same_kind);
        assert!(is_copy(r#"{"b": null, "a": [1.50, "\u00fc"]}"#));
        for other in [
            r#"{"a":[1.5,"ü"]}"#,
            r#"{"a":[1.5,"ü"],"b":null,"c":1}"#,
            r#"{"a":[1.5],"b":null}"#,
            r#"{"a":[1.5,"ü",1],"b":null}"#,
            r#"{"a":["1.5","ü"],"b":null}"#,
            r#"{"a":[1.5,"ü"],"b":false}"#,
        ] {
            assert!(!is_copy(other), "{other}");
        }
        assert!(is_same("-0.0", "0e0", same_kind) && !is_same("1", "1.0", same_kind));
        assert!(is_same("[1]", "[1.0]", |one, other| one.as_f64() == other.as_f64()));
        assert!(!is_same(r#""\ud83d""#, r#""\ud83e""#, same_kind));
    }
}
