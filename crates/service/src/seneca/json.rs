//! How much memory a received message takes once it is parsed.

use std::any::type_name;
use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::json::tokens::string_end;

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
        let len = if first == b'"' { string_end(rest, 0) } else { 1 };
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

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use grapevine_cluster::support::RESERVED_KEY;

    use super::*;
    use crate::fields::Fields;
    use crate::json::{check, replace_lone_surrogates};
    use crate::message::Message;
    use crate::pattern::compare::Compared;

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
            (Fields::read_unchecked(text).unwrap(), serde_json::from_str(text).unwrap());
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
