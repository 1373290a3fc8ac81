//! Decodes and prints arbitrary bytes as a value.

use std::collections::BTreeMap;

use grapevine_cluster::Value;

/// The most characters that one byte becomes as text: a control character in a key within a key.
const MOST_PER_BYTE: usize = 32;

/// Decodes and prints a value of these bytes. Panics if the text is too long or isn't JSON.
pub fn check(bytes: &[u8]) {
    let value = Value::from_msgpack(bytes);
    let text = value.to_string();
    assert!(
        text.len() <= 64 + MOST_PER_BYTE * bytes.len(),
        "{} characters for {} bytes",
        text.len(),
        bytes.len()
    );
    let _ = (
        value.decode::<u64>(),
        value.decode::<f32>(),
        value.decode::<String>(),
        value.decode::<Vec<u8>>(),
    );
    let _ = (value.decode::<BTreeMap<String, i8>>(), value.decode::<(Option<char>, bool)>());
    let any = value.decode::<serde::de::IgnoredAny>();
    let json: serde_json::Value =
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{text} is no JSON: {error}"));
    let serialized = serde_json::to_string(&value);
    assert!(serialized.is_ok(), "{text} was printed, but serializing returns {serialized:?}");
    if text.ends_with("that cannot be decoded>\"") {
        return;
    }
    assert!(any.is_ok(), "{text} was printed, but decoding returns {any:?}");
    // The printed value can be encoded and printed again.
    if let Ok(again) = Value::encode(&json) {
        assert!(serde_json::from_str::<serde_json::Value>(&again.to_string()).is_ok(), "{again}");
    }
}
