//! JSON as text. Services keep messages as text and parse only what they compare with patterns,
//! because a parsed message can take 60 times its length in memory.

use std::any::type_name;
use std::borrow::{Borrow, Cow};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use memchr::memmem;
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::json::{is_integer, problem, string_len, utf16_unit};
use crate::message::outline;
use crate::pattern::compare::{Compared, STRUCTURE, as_text};

/// serde_json reparses the string under this key as JSON, which can contain the key again, with no
/// depth limit. A 4 MB line could overflow the stack and crash the process, so we reject the key in
/// all input.
const RESERVED_KEY: &str = "$serde_json::private::RawValue";
/// The maximum number of keys in an object, not counting nested objects.
const MAX_KEYS: usize = 65_536;

/// Refuses a JSON text that contains the key [`RESERVED_KEY`]. Other errors are left to the parser.
pub(crate) fn check(text: &str) -> Result<(), String> {
    let json = text.as_bytes();
    // Escapes can hide the key, but most input has none.
    let has_escapes = memmem::find(json, b"\\u00").is_some();
    let found = if has_escapes {
        has_reserved_key(&without_ascii_escapes(json))
    } else {
        has_reserved_key(json)
    };
    if found { Err(format!("the key {RESERVED_KEY} is reserved")) } else { Ok(()) }
}

fn has_reserved_key(json: &[u8]) -> bool {
    let quoted = format!("\"{RESERVED_KEY}\"");
    // Only a key is followed by a colon.
    let is_key = |at: usize| json[at + quoted.len()..].trim_ascii_start().starts_with(b":");
    memmem::find_iter(json, &quoted).any(is_key)
}

/// Replaces escapes like `\u0024` with the characters they stand for.
fn without_ascii_escapes(json: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(json.len());
    let mut rest = json;
    while let Some(&first) = rest.first() {
        if let Some(escaped) = utf16_unit(rest).and_then(|unit| u8::try_from(unit).ok()) {
            plain.push(escaped);
            rest = &rest[r"\u0024".len()..];
        } else {
            plain.push(first);
            rest = &rest[1..];
        }
    }
    plain
}

/// Estimates how many bytes `text` uses once it is parsed as `T`, erring on the high side. Even the
/// smallest object or list has room for four elements. A raw value stays text, so it is free.
pub(crate) fn parsed_bytes<T: DeserializeOwned>(text: &str) -> usize {
    const ELEMENT: usize = 2 * size_of::<Value>();
    const FIELD: usize = size_of::<String>() + size_of::<Value>() + 2 * size_of::<usize>();
    // Without serde_json's `preserve_order` feature, an object is a B-tree, whose nodes are larger.
    const IS_TREE: bool =
        size_of::<serde_json::Map<String, Value>>() == size_of::<BTreeMap<u8, u8>>();
    const OBJECT: usize = if IS_TREE { 9 * FIELD } else { 4 * FIELD };
    const LIST: usize = 4 * size_of::<Value>();
    if type_name::<T>() == type_name::<Box<RawValue>>() {
        return 0;
    }
    let mut bytes = 0;
    let mut rest = text.as_bytes();
    while let Some(&first) = rest.first() {
        let len = if first == b'"' { string_len(rest).unwrap_or(rest.len()) } else { 1 };
        bytes += match first {
            b',' => ELEMENT,
            b'{' => OBJECT,
            b'[' => LIST,
            _ => len,
        };
        rest = &rest[len..];
    }
    bytes
}

/// A JSON object whose values are still text.
pub(crate) struct Fields<'a> {
    text: &'a str,
    values: BTreeMap<Key<'a>, &'a RawValue>,
    pattern_keys: Option<Arc<[String]>>,
}

#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

impl Borrow<str> for Key<'_> {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl<'a> Fields<'a> {
    /// Reads an object. Its values can be parsed safely.
    pub(crate) fn read(text: &'a str) -> Result<Fields<'a>, String> {
        check(text)?;
        Fields::read_unchecked(text)
    }

    /// Reads an object without [`check`]. Its values must be checked before they are parsed.
    pub(crate) fn read_unchecked(text: &'a str) -> Result<Fields<'a>, String> {
        match Fields::read_part(text) {
            (fields, None) => Ok(fields),
            (_, Some(error)) => Err(problem(&error)),
        }
    }

    /// Reads the fields up to the first error, such as the end of truncated input.
    pub(crate) fn read_part(text: &'a str) -> (Fields<'a>, Option<serde_json::Error>) {
        let mut values = BTreeMap::new();
        let mut json = serde_json::Deserializer::from_str(text);
        let read = FieldsInto(&mut values).deserialize(&mut json).and_then(|()| json.end());
        (Fields { text, values, pattern_keys: None }, read.err())
    }

    /// Returns a value's JSON text, or `None` if it is missing or null.
    pub(crate) fn get(&self, key: &str) -> Option<&'a str> {
        self.values.get(key).map(|value| value.get()).filter(|value| *value != "null")
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns the message without Seneca's directives, which are the keys that end in `$`.
    pub(crate) fn without_directives(&self) -> Cow<'a, str> {
        let is_directive = |key: &Key<'_>| key.0.ends_with('$');
        if !self.values.keys().any(is_directive) {
            return Cow::Borrowed(self.text);
        }
        let mut kept: Vec<_> = self.values.iter().filter(|(key, _)| !is_directive(key)).collect();
        // Restore the original order.
        kept.sort_unstable_by_key(|(_, value)| value.get().as_ptr());
        let pairs: Vec<String> =
            kept.iter().map(|(key, value)| format!("{}:{value}", Value::from(&*key.0))).collect();
        format!("{{{}}}", pairs.join(",")).into()
    }

    /// Marks all other keys as data, unless `pattern_keys` is `None`.
    pub(crate) fn with_pattern_keys(self, pattern_keys: Option<Arc<[String]>>) -> Fields<'a> {
        Fields { pattern_keys, ..self }
    }

    /// Describes the message for an error, without its contents.
    pub(crate) fn shown(&self) -> String {
        outline(self.values.keys().map(|key| &*key.0), self)
    }
}

impl Compared for Fields<'_> {
    fn pattern_keys(&self) -> Option<&[String]> {
        self.pattern_keys.as_deref()
    }

    fn compared(&self, key: &str) -> Option<Cow<'_, str>> {
        let text = self.get(key)?;
        if text.starts_with(['{', '[']) {
            return Some(STRUCTURE.into());
        }
        // Parsing would round an integer beyond 64 bits, which could then pass for its neighbor.
        if is_integer(text) {
            return Some(text.into());
        }
        let value = serde_json::from_str(text).ok()?;
        Some(Cow::Owned(as_text(&value)?.into_owned()))
    }
}

/// Reads an object into a map, which keeps the fields before an error.
struct FieldsInto<'m, 'a>(&'m mut BTreeMap<Key<'a>, &'a RawValue>);

impl<'a> DeserializeSeed<'a> for FieldsInto<'_, 'a> {
    type Value = ();

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'a> Visitor<'a> for FieldsInto<'_, 'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    /// The usual error would contain an escaped copy of the whole string.
    fn visit_str<E: de::Error>(self, _: &str) -> Result<(), E> {
        Err(E::invalid_type(de::Unexpected::Other("string"), &self))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut object: A) -> Result<(), A::Error> {
        while let Some((key, value)) = object.next_entry()? {
            // Each key takes more memory than its text.
            if self.0.len() == MAX_KEYS {
                return Err(de::Error::custom(format_args!("it has more than {MAX_KEYS} keys")));
            }
            self.0.insert(key, value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::replace_lone_surrogates;
    use crate::message::Message;

    #[test]
    fn reserved_key_is_refused_in_every_spelling() {
        for name in [
            RESERVED_KEY,
            "\\u0024serde_json::private::RawValue",
            "$serde_json::private::RawValu\\u0065",
            "$serde\\u005Fjson::private::RawValue",
        ] {
            for text in [
                format!(r#"{{"{name}":"1"}}"#),
                format!(r#"{{"a":[1,{{"b":null,"{name}" : "1"}}]}}"#),
            ] {
                assert!(check(&text).unwrap_err().contains(RESERVED_KEY), "{text}");
            }
        }
    }

    #[test]
    fn other_texts_pass_even_if_invalid() {
        for text in [
            r#"{"a":"$serde_json::private::RawValue"}"#,
            r#"{"serde_json::private":1,"\u00e4":[true,-1,1.5,1e300,18446744073709551615]}"#,
            r#"{"$serde_json::private::Number":"1","$serde_json::private::RawValue ":"1"}"#,
            "\"\\u00e4",
            "serde_json::private",
        ] {
            assert_eq!(check(text), Ok(()), "{text}");
        }
    }

    #[test]
    fn only_lone_surrogates_are_replaced() {
        for (text, expected) in [
            (r#""a\uD83d""#, r#""a\ufffd""#),
            (r#""\udf47\ud83c""#, r#""\ufffd\ufffd""#),
            (r#""\ud83c\ud83c\udf47x""#, r#""\ufffd\ud83c\udf47x""#),
            (r#""\\ud83d""#, r#""\\ud83d""#),
            (r#""\\\ud83d""#, r#""\\\ufffd""#),
            (r#""\u00e4\n\ud83""#, r#""\u00e4\n\ud83""#),
            (r"\", r"\"),
            (r"\u+123\", r"\u+123\"),
            ("", ""),
        ] {
            let mut json = text.as_bytes().to_vec();
            replace_lone_surrogates(&mut json);
            assert_eq!(str::from_utf8(&json).unwrap(), expected);
        }
    }

    /// The tolerance covers the growth of `Vec` and of indexmap.
    #[test]
    #[cfg(not(windows))] // With MinGW, the counting allocator calls itself.
    fn estimate_is_close_to_the_measured_memory() {
        for part in [
            r#"{"":0},"#,
            "0,",
            "[0],",
            r#"{"a":0,"b":1,"c":[{}]},"#,
            r#""a long text of some length","#,
            r#""1,2,3,\"4,5\",6,7,8,9,{[{[\\","#,
        ] {
            let text = format!("[{}0]", part.repeat(10_000));
            let info =
                allocation_counter::measure(|| drop(serde_json::from_str::<Value>(&text).unwrap()));
            let (estimate, peak) = (parsed_bytes::<Value>(&text) as u64, info.bytes_max);
            assert!(
                peak <= estimate * 5 / 4 && estimate <= peak * 4,
                "{part}: {peak} bytes, estimated {estimate}"
            );
            assert_eq!(parsed_bytes::<Box<RawValue>>(&text), 0);
        }
    }

    #[test]
    fn values_are_compared_like_those_of_a_parsed_message() {
        let text =
            r#"{"a":"x","b":1.0,"c":true,"d":null,"e":{"f":1},"g":[1],"h\n":"\u0041","a":"last"}"#;
        let (fields, parsed): (_, Message) =
            (Fields::read(text).unwrap(), serde_json::from_str(text).unwrap());
        for key in ["a", "b", "c", "d", "e", "g", "h\n", "missing"] {
            assert_eq!(fields.compared(key), parsed.compared(key), "{key}");
        }
        assert_eq!(fields.compared("a").unwrap(), "last");
    }

    #[test]
    fn integers_of_any_size_keep_their_digits() {
        let fields = Fields::read(r#"{"a": 100000000000000000001, "b": -0}"#).unwrap();
        assert_eq!(fields.compared("a").unwrap(), "100000000000000000001");
        assert_eq!(fields.compared("b").unwrap(), "0");
    }

    #[test]
    fn directives_are_left_out() {
        let fields = |text| Fields::read(text).unwrap();
        assert_eq!(
            fields(r#"{"b": 1, "a$": {"c$":2}, "a": {"c$":2}}"#).without_directives(),
            r#"{"b":1,"a":{"c$":2}}"#
        );
        assert!(matches!(fields(r#"{"b": 1}"#).without_directives(), Cow::Borrowed(r#"{"b": 1}"#)));
    }

    #[test]
    fn only_objects_are_messages() {
        for text in ["[]", "1", "{", r#"{"a":1} {}"#, r#"{"a":}"#] {
            assert!(Fields::read(text).is_err(), "{text}");
        }
    }
}
