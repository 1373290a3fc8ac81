//! Values for the web page. Lists have only the start of each, and the rest is fetched on demand.

use grapevine_cluster::Value;

/// The maximum length of a value in a list or an event, in characters.
const LISTED_CHARS: usize = 200;

/// Truncates a text for a list, and marks it if anything is missing.
pub(super) fn start_of(text: &str) -> String {
    let mut start: String = text.chars().take(LISTED_CHARS).collect();
    if start.len() < text.len() {
        start.push('…');
    }
    start
}

/// Returns the start of a text as a string value.
pub(super) fn listed(text: &str) -> Value {
    Value::encode(&start_of(text)).unwrap_or_else(|_| Value::from_msgpack([]))
}

pub(super) fn without_quotes(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
