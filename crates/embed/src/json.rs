//! Values and counters as JSON, in the same form for every front end.

use std::time::{SystemTime, UNIX_EPOCH};

use grapevine_cluster::support::{
    MAX_VALUE_BYTES, Origin, Transcoded, decode_lossy, is_key, value_limit, value_of_json,
    value_too_large,
};
use grapevine_cluster::{Error, Node, Stats, Value};
use grapevine_service::json::{
    LONE_SURROGATE, check_exact, has_lone_surrogate, parse_typed, transcode,
};
use grapevine_service::{Service, ServiceStats};
use serde::Serialize;
use serde::de::IgnoredAny;

/// A value of up to this size is converted whatever the limit, so that the error has its exact size.
const ALWAYS_CONVERTED_BYTES: usize = 1 << 20;

/// Encodes JSON as a value. `{"$bytes": "BASE64"}` stands for bytes.
///
/// # Errors
/// Returns [`Error::Encode`] if the text is not JSON, is nested more than 63 levels deep, or
/// wouldn't come back unchanged because of a long number, a repeated key, a lone surrogate or the key
/// `$serde_json::private::RawValue`.
/// Returns [`Error::ValueTooLarge`] if it is far more than any node can store.
pub fn value_from_json(text: &str) -> Result<Value, Error> {
    convert(text, MAX_VALUE_BYTES, Origin::New).map_err(Error::from)
}

/// Like [`value_from_json`], for a value that `node` will store.
///
/// # Errors
/// As for [`value_from_json`]. If the value is far over the node's limit, this fails without parsing
/// the rest. The node checks the exact limit.
pub fn value_for(node: &Node, text: &str) -> Result<Value, Error> {
    convert(text, value_limit(node), Origin::New).map_err(Error::from)
}

/// Encodes the JSON of a value that was stored before, such as one in a backup. `limit` is the size
/// of the largest value that the caller can use.
///
/// # Errors
/// As for [`value_for`], except that it accepts the key `$serde_json::private::RawValue`.
pub fn stored_value(text: &str, limit: usize) -> Result<Value, Error> {
    convert(text, limit, Origin::Stored).map_err(Error::from)
}

/// Encodes a value that a person has typed: JSON such as `80` or `[1, 2]`, or else a string.
/// `1.10` and `1234e56` are strings; see [`parse_typed`]. JSON may have white space around it.
///
/// # Errors
/// Returns [`Error::Encode`] if the text is a broken JSON object or list, and the errors of
/// [`value_from_json`] for JSON that it refuses.
pub fn value_from_text(text: &str) -> Result<Value, Error> {
    // `$(cat FILE)` keeps a Windows file's byte order mark, and half of its last line end.
    let text = decode_lossy(text.as_bytes());
    let text = text.trim_end_matches('\r');
    let json = text.trim();
    if !json.starts_with(['"', '[', '{']) {
        return if parse_typed(json) == json { Value::encode(text) } else { value_from_json(json) };
    }
    // Unlike the conversion, this accepts any depth and any number.
    let is_json = || serde_json::from_str::<IgnoredAny>(json).is_ok();
    match convert(json, MAX_VALUE_BYTES, Origin::New) {
        Ok(value) => Ok(value),
        Err(refusal) if is_json() => Err(refusal.into()),
        Err(Refusal::NotJson(error)) if starts_like_json(json) => Err(Error::encode(format!(
            "it looks like JSON, but is invalid ({error}); fix it, or to store this text, write it \
             as a JSON string, or use --raw if the command has that option"
        ))),
        Err(refusal) if starts_like_json(json) => Err(refusal.into()),
        Err(_) => Value::encode(text),
    }
}

/// Why text can't be stored as JSON.
enum Refusal {
    NotJson(serde_json::Error),
    Other(Error),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        match refusal {
            Refusal::NotJson(error) => Error::encode(format!("it is not JSON: {error}")),
            Refusal::Other(error) => error,
        }
    }
}

fn convert(text: &str, limit: usize, origin: Origin) -> Result<Value, Refusal> {
    let changed = |problem| Refusal::Other(Error::encode(problem));
    // Bytes are a third longer until their Base64 has been decoded.
    let max_bytes = ALWAYS_CONVERTED_BYTES.max(limit + limit / 2);
    let mut json = Transcoded::with_limit(max_bytes);
    match transcode(serde_json::Deserializer::from_str(text), &mut json) {
        Ok(()) => {}
        Err(_) if json.is_too_large() => {
            return Err(Refusal::Other(value_too_large(text.len().max(max_bytes), limit)));
        }
        Err(_) if has_lone_surrogate(text.as_bytes()) => return Err(changed(LONE_SURROGATE)),
        Err(error) => return Err(Refusal::NotJson(error)),
    }
    check_exact(text).map_err(changed)?;
    value_of_json(json, origin).map_err(Refusal::Other)
}

/// Tells an object or a list from other text in brackets, such as `[::1]:80`, an INI file or
/// `{name}`. The shell may have removed its quotes.
fn starts_like_json(text: &str) -> bool {
    let inside = text.trim_start_matches(|c: char| c == '[' || c.is_whitespace());
    let inside = inside.split([']', '}']).next().unwrap_or_default();
    let is_template = text.starts_with("{{") || text.starts_with("{%");
    match text.chars().next() {
        Some('{') => !is_template && inside.contains([':', '"']),
        Some('[') => inside.starts_with(['"', '\'', '{']) || inside.contains(','),
        _ => false,
    }
}

/// Reads `KEY=VALUE` with [`value_from_text`], or `KEY:=JSON` with [`value_from_json`].
///
/// # Errors
/// Returns a message that explains what is wrong with the text.
pub fn entry_from_text(text: &str) -> Result<(&str, Value), String> {
    let Some((key, value)) = text.split_once('=') else {
        return Err("missing `=`; write KEY=VALUE, like color=red".to_owned());
    };
    if is_key(text) {
        return Err("it looks like an encryption key, which belongs in a key file".to_owned());
    }
    let name = key.strip_suffix(':').unwrap_or(key);
    if name.trim() != name {
        return Err(format!("the key {name:?} has spaces around it; write KEY=VALUE without any"));
    }
    let (key, value) = match key.strip_suffix(':') {
        Some(key) => (key, value_from_json(value)),
        None if has_further_entry(value) => {
            return Err(format!(
                "{key}=… looks like several keys, but only one fits here; give each separately \
                 (the agent takes several --set options), or write a single value as JSON, like \
                 '{key}:=\"TEXT\"'"
            ));
        }
        None => (key, value_from_text(value)),
    };
    Ok((key, value.map_err(|error| format!("{key}=…: {error}"))?))
}

/// Whether a value that isn't JSON or markup has another `KEY=`, as in `web,rack=3`. One that
/// starts that way too, such as `host=db port=5432`, is a list of its own.
fn has_further_entry(value: &str) -> bool {
    // A URL's query is no entry, and Base64 ends with `=`, perhaps inside quotes or brackets.
    let is_entry = |word: &str| {
        let is_name =
            |name: &str| name.starts_with(char::is_alphanumeric) && !name.contains(['?', '&']);
        let unpadded = word.trim_end_matches(['"', '\'', ')', ']', '>']).trim_end_matches('=');
        unpadded.split_once('=').is_some_and(|(name, _)| is_name(name))
    };
    let mut words = value.split(|it: char| it.is_whitespace() || ",;".contains(it));
    !value.starts_with(['"', '[', '{', '<'])
        && !words.next().is_some_and(is_entry)
        && words.any(is_entry)
}

/// Converts a time to Unix milliseconds, rounding down.
pub fn unix_milliseconds(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a node's counters, with the service counters nested in the `service` field.
pub fn all_stats(service: &Service) -> impl Serialize + use<> {
    #[derive(Serialize)]
    struct All {
        #[serde(flatten)]
        node: Stats,
        service: ServiceStats,
    }
    All { node: service.node().stats(), service: service.stats() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_json_is_refused_but_other_brackets_are_text() {
        for text in [r#"{"a": 5,}"#, "{a: 5}", " {\n'a': 5}", r#"{"a""#, "[1, 2,]", r#"[["a"]"#] {
            assert!(value_from_text(text).unwrap_err().to_string().contains("--raw"), "{text}");
        }
        for text in ["[::1]:80,[::2]:80", "[a \"b\"]\nc = 1, 2", "[[bin]]", "{a}: b", "{{a:b}}"] {
            assert_eq!(value_from_text(text).unwrap().as_str(), Some(text));
        }
    }
}
