//! Messages: JSON objects, and the types that can be turned into them.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::support::{BYTES_KEY, ExactNumbers};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::error::ActError;
use crate::json::{self, Refusal};
use crate::pattern::compare::Compared;
use crate::pattern::{MAX_KEY_BYTES, MAX_PAIRS, Pattern, text};

/// An error names at most this many keys of a message.
const MAX_SHOWN_KEYS: usize = 16;
/// An error shows no key or value that is longer than this many bytes.
const MAX_SHOWN_BYTES: usize = 64;

/// The JSON object that a call passes to an action.
pub type Message = Map<String, Value>;

/// A message to send, made up of a pattern that you write and data that may come from anyone.
///
/// The pattern names the action, and its keys that end in `$` set options. The data can select a
/// more specific version of the action, but only one whose pattern includes every key of yours.
///
/// The data arrives whole, or the call fails with [`ActError::InvalidMessage`]. So it can't have a
/// top-level key that ends in `$` or is `__proto__`, or another value for a key of the pattern. The
/// exception is a handler that forwards its message, which may replace the keys of the pattern that
/// it was called by.
#[derive(Clone, Debug, PartialEq)]
pub struct CallMessage {
    pattern: Message,
    data: Message,
    /// `None` if there is no data.
    pub(crate) pattern_keys: Option<Arc<[String]>>,
    pub(crate) directives: Directives,
}

/// The options that a pattern sets with keys that end in `$`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Directives {
    pub(crate) timeout: Option<Duration>,
    pub(crate) idempotent: bool,
    pub(crate) shard: Option<Vec<u8>>,
    pub(crate) default: Option<Value>,
    pub(crate) custom: Message,
}

impl CallMessage {
    fn new(pattern: Message, mut data: Message) -> Result<CallMessage, ActError> {
        if data.len() == 1 && data.contains_key(BYTES_KEY) {
            let problem = "the data must be an object; put the bytes in one of its fields";
            return Err(ActError::invalid_message(problem));
        }
        // When Seneca copies a message, the copy inherits the fields of `__proto__`.
        if let Some(key) = data.keys().find(|key| key.ends_with('$') || *key == "__proto__") {
            return Err(ActError::invalid_message(format!(
                "the data has the field {}, but `__proto__` and names that end in `$` are \
                 reserved; rename it, or nest the data in a field of its own",
                json::shown_key(key)
            )));
        }
        data.retain(|key, value| pattern.get(key) != Some(value));
        let directives = Directives::parse(&pattern)?;
        let mut pattern_keys = None;
        if data.keys().any(|key| !pattern.contains_key(key)) {
            let keys = pattern.keys().filter(|key| !key.ends_with('$')).cloned().collect();
            pattern_keys = Some(checked_pattern_keys(keys).map_err(ActError::invalid_message)?);
        }
        Ok(CallMessage { pattern, data, pattern_keys, directives })
    }

    /// Returns the pattern, including its `$` keys.
    pub fn pattern(&self) -> &Message {
        &self.pattern
    }

    /// Returns the data, without the fields that have the same value in the pattern.
    pub fn data(&self) -> &Message {
        &self.data
    }

    /// Returns the timeout that the pattern sets with `timeout$`.
    #[doc(hidden)]
    pub fn timeout(&self) -> Option<Duration> {
        self.directives.timeout
    }

    /// Returns whether the pattern sets `idempotent$`.
    #[doc(hidden)]
    pub fn is_idempotent(&self) -> bool {
        self.directives.idempotent
    }

    /// Whether the pattern gives a field of the data another value.
    pub(crate) fn has_conflict(&self) -> bool {
        self.pattern.keys().any(|key| self.data.contains_key(key))
    }

    /// Whether the data had all of these fields, with the same values.
    pub(crate) fn has_in_data(&self, fields: &Message) -> bool {
        let given = |key| self.data.get(key).or_else(|| self.pattern.get(key));
        fields.iter().all(|(key, value)| given(key) == Some(value))
    }

    /// Joins the pattern and the data. A field of the data may only give way to the pattern's value
    /// if `may_replace` says so.
    pub(crate) fn merged(
        self,
        may_replace: impl Fn(&str, &Value) -> bool,
    ) -> Result<Message, ActError> {
        if self.data.is_empty() {
            return Ok(self.pattern);
        }
        let mut message = self.data;
        for (key, value) in self.pattern {
            if message.get(&key).is_some_and(|replaced| !may_replace(&key, replaced)) {
                return Err(ActError::invalid_message(format!(
                    "the data has the field {}, but the pattern gives it another value; rename or \
                     remove it, or nest the data in a field of its own (to forward a changed \
                     message, pass its call as `context` or `for_call`)",
                    json::shown_key(&key)
                )));
            }
            message.insert(key, value);
        }
        Ok(message)
    }

    pub(crate) fn shown(&self) -> String {
        outline(self.pattern.keys().map(String::as_str), self)
    }
}

impl Compared for CallMessage {
    fn compared(&self, key: &str) -> Option<Cow<'_, str>> {
        self.pattern.compared(key).or_else(|| self.data.compared(key))
    }

    fn pattern_keys(&self) -> Option<&[String]> {
        self.pattern_keys.as_deref()
    }
}

impl Directives {
    fn parse(pattern: &Message) -> Result<Directives, ActError> {
        let mut directives = Directives::default();
        for (key, value) in pattern {
            let invalid = |expected| wrong_kind(key, expected, value);
            match (key.as_str(), value) {
                ("timeout$", _) => {
                    let timeout =
                        value.as_f64().and_then(|ms| Duration::try_from_secs_f64(ms / 1e3).ok());
                    let problem = "timeout$ must be a number of milliseconds, 0 or more";
                    directives.timeout =
                        Some(timeout.ok_or_else(|| ActError::invalid_message(problem))?);
                }
                ("idempotent$", Value::Bool(idempotent)) => directives.idempotent = *idempotent,
                ("idempotent$", _) => return Err(invalid("a boolean")),
                ("shard$", Value::String(shard)) => directives.shard = Some(shard.clone().into()),
                ("shard$", Value::Number(shard)) => {
                    directives.shard = Some(shard.to_string().into())
                }
                ("shard$", _) => return Err(invalid("a string or a number")),
                ("custom$", Value::Object(custom)) => directives.custom = custom.clone(),
                ("custom$", _) => return Err(invalid("an object")),
                ("default$", _) => directives.default = Some(value.clone()),
                _ => {}
            }
        }
        Ok(directives)
    }
}

/// Conversion into a [`CallMessage`].
///
/// You can pass a pattern, either as a string like `"role:api,cmd:add,left:2"` or as a JSON object,
/// or a tuple of a string and its data. Untrusted input belongs in the data.
///
/// ```
/// use grapevine_service::IntoMessage;
/// use serde_json::json;
///
/// let numbers = json!({"left": 2, "right": 3});
/// let message = ("role:api,cmd:add", &numbers).into_message()?;
/// assert_eq!(message.pattern()["cmd"], "add");
/// assert_eq!(message.data()["left"], 2);
/// # Ok::<(), grapevine_service::ActError>(())
/// ```
pub trait IntoMessage {
    /// Converts this value into a message.
    ///
    /// # Errors
    /// Returns [`ActError::InvalidMessage`] if the text is invalid or the value isn't an object.
    fn into_message(self) -> Result<CallMessage, ActError>;
}

impl IntoMessage for CallMessage {
    fn into_message(self) -> Result<CallMessage, ActError> {
        Ok(self)
    }
}

impl IntoMessage for Message {
    fn into_message(self) -> Result<CallMessage, ActError> {
        CallMessage::new(self, Message::new())
    }
}

impl IntoMessage for &Message {
    fn into_message(self) -> Result<CallMessage, ActError> {
        self.clone().into_message()
    }
}

impl IntoMessage for Value {
    fn into_message(self) -> Result<CallMessage, ActError> {
        object(self)?.into_message()
    }
}

impl IntoMessage for &Value {
    fn into_message(self) -> Result<CallMessage, ActError> {
        self.clone().into_message()
    }
}

impl IntoMessage for &str {
    fn into_message(self) -> Result<CallMessage, ActError> {
        text::parse(self).map_err(ActError::invalid_message)?.into_message()
    }
}

impl IntoMessage for &String {
    fn into_message(self) -> Result<CallMessage, ActError> {
        self.as_str().into_message()
    }
}

impl IntoMessage for String {
    fn into_message(self) -> Result<CallMessage, ActError> {
        self.as_str().into_message()
    }
}

impl IntoMessage for &Pattern {
    fn into_message(self) -> Result<CallMessage, ActError> {
        let pairs = self.pairs().map(|(key, value)| (key.to_owned(), Value::from(value)));
        Message::from_iter(pairs).into_message()
    }
}

impl<T: Serialize> IntoMessage for (&str, T) {
    fn into_message(self) -> Result<CallMessage, ActError> {
        let (pattern, data) = self;
        let data = serde_json::to_value(ExactNumbers(&data))
            .map_err(|error| ActError::invalid_message(error.to_string()))?;
        CallMessage::new(text::parse(pattern).map_err(ActError::invalid_message)?, object(data)?)
    }
}

/// Builds a message from a pattern and its data, a JSON object, both given as text.
///
/// ```
/// let message = grapevine_service::message("cmd:read", Some(r#"{"id": 7}"#))?;
/// assert_eq!(message.pattern()["cmd"], "read");
/// assert_eq!(message.data()["id"], 7);
/// # Ok::<(), grapevine_service::ActError>(())
/// ```
///
/// # Errors
/// Returns [`ActError::InvalidMessage`] if the pattern or the data is invalid.
#[doc(hidden)]
pub fn message(pattern: &str, data: Option<&str>) -> Result<CallMessage, ActError> {
    combine(pattern, data, text::parse)
}

/// Like [`message`], but for text typed by a user.
///
/// Seneca's relaxed JSON reads `1.10` and `1234e56` as numbers, which corrupts versions and hashes.
/// [`message`] refuses them, but this function [keeps them as strings](json::parse_typed). Numbers
/// in strict JSON are always numbers.
///
/// ```
/// let message = grapevine_service::typed_message("version:1.10,count:2", None)?;
/// assert_eq!(message.pattern()["version"], "1.10");
/// assert_eq!(message.pattern()["count"], 2);
/// # Ok::<(), grapevine_service::ActError>(())
/// ```
///
/// # Errors
/// Returns [`ActError::InvalidMessage`] if the pattern or the data is invalid.
#[doc(hidden)]
pub fn typed_message(pattern: &str, data: Option<&str>) -> Result<CallMessage, ActError> {
    combine(pattern, data, text::parse_typed)
}

fn combine(
    pattern: &str,
    data: Option<&str>,
    parse_relaxed: fn(&str) -> Result<Message, String>,
) -> Result<CallMessage, ActError> {
    let data = match json::parse_unchanged(data.unwrap_or("{}")) {
        Ok(json) => object(json)?,
        Err(Refusal::NotJson(error)) => {
            return Err(ActError::invalid_message(format!("the data is not JSON: {error}")));
        }
        Err(Refusal::Changed(problem)) => return Err(ActError::invalid_message(problem)),
    };
    let pattern = match json::parse_unchanged(pattern) {
        Ok(json) => object(json)?,
        Err(Refusal::NotJson(_)) => parse_relaxed(pattern).map_err(ActError::invalid_message)?,
        Err(Refusal::Changed(problem)) => return Err(ActError::invalid_message(problem)),
    };
    CallMessage::new(pattern, data)
}

pub(crate) fn checked_pattern_keys(keys: Vec<String>) -> Result<Arc<[String]>, String> {
    if keys.len() > MAX_PAIRS || keys.iter().any(|key| key.len() > MAX_KEY_BYTES) {
        return Err(format!(
            "a pattern can have up to {MAX_PAIRS} keys of up to {MAX_KEY_BYTES} bytes each; move \
             the other keys to the data"
        ));
    }
    Ok(keys.into())
}

/// Describes a message for an error, as in `{role:shop,cmd:login,password:...}`. Any value may be a
/// secret, except for `role` and `cmd`, which name the action by convention.
pub(crate) fn outline<'k>(keys: impl Iterator<Item = &'k str>, message: &impl Compared) -> String {
    let is_short = |text: &str| text.len() <= MAX_SHOWN_BYTES;
    let keys = keys.filter(|key| is_short(key) && !key.ends_with('$') && !message.is_data(key));
    let mut pairs = Vec::new();
    for key in keys.take(MAX_SHOWN_KEYS) {
        let value = if matches!(key, "role" | "cmd") { message.compared(key) } else { None };
        let value = value.as_deref().filter(|value| is_short(value)).unwrap_or("...");
        pairs.push(format!("{}:{}", key.escape_debug(), value.escape_debug()));
    }
    format!("{{{}}}", pairs.join(","))
}

pub(crate) fn object(value: Value) -> Result<Message, ActError> {
    match value {
        Value::Object(object) => Ok(object),
        other => {
            Err(ActError::invalid_message(format!("expected an object, not {}", kind_of(&other))))
        }
    }
}

pub(crate) fn wrong_kind(name: &str, expected: &str, value: &Value) -> ActError {
    ActError::invalid_message(format!("{name} must be {expected}, not {}", kind_of(value)))
}

fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}
