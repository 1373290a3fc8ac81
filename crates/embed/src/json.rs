//! Values and counters as JSON, in the same form for every front end.

use grapevine::{Error, Stats, Value};
use grapevine_service::json::parse;
use grapevine_service::{Service, ServiceStats};
use serde::Serialize;

/// Encodes a JSON text, as [`parse`] reads it.
///
/// # Errors
/// [`Error::Encode`] if the text is not JSON, or has more than 63 levels.
pub fn value_from_json(text: &str) -> Result<Value, Error> {
    let json = parse(text).map_err(|error| Error::Encode(format!("it is not JSON: {error}")))?;
    Value::encode(&json)
}

/// Encodes a value that a person has typed: JSON such as `80` or `[1, 2]`, or else a string.
///
/// # Errors
/// [`Error::Encode`] for JSON with more than 63 levels.
pub fn value_from_text(text: &str) -> Result<Value, Error> {
    Value::encode(&parse(text).unwrap_or_else(|_| text.into()))
}

/// Returns the counters of a node, with the counters of its service in the field `service`.
pub fn all_stats(service: &Service) -> impl Serialize + use<> {
    #[derive(Serialize)]
    struct All {
        #[serde(flatten)]
        node: Stats,
        service: ServiceStats,
    }
    All { node: service.node().stats(), service: service.stats() }
}
