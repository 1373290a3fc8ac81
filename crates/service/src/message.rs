//! Messages: JSON objects, and the types that can be turned into them.

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use grapevine_cluster::support::BYTES_KEY;
use serde::Serialize;
use serde_json::{Map, Number, Value};

use crate::error::ActError;
use crate::fields::{Field, Fields, compared, outline};
use crate::json::keys::unquoted;
use crate::json::meaning::{is_same, same_kind};
use crate::json::{self, kind_of};
use crate::object::{Object, Refusal};
use crate::pattern::compare::Compared;
use crate::pattern::{MAX_KEY_BYTES, MAX_PAIRS, Pattern, text};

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
#[derive(Clone)]
pub struct CallMessage {
    pattern: Object,
    data: Object,
    /// `None` if there is no data.
    pub(crate) pattern_keys: Option<Arc<[String]>>,
    pub(crate) directives: Directives,
    /// The keys for which the pattern and the data have different values.
    conflicts: Vec<String>,
    /// Only for an application that asks. A call doesn't need them.
    parsed_pattern: OnceLock<Message>,
    parsed_data: OnceLock<Message>,
}

/// The options that a pattern sets with keys that end in `$`.
#[derive(Clone, Default)]
pub(crate) struct Directives {
    pub(crate) timeout: Option<Duration>,
    pub(crate) idempotent: bool,
    pub(crate) shard: Option<Vec<u8>>,
    /// As JSON.
    pub(crate) default: Option<String>,
    pub(crate) custom: Option<Object>,
}

impl CallMessage {
    fn new(pattern: Object, mut data: Object) -> Result<CallMessage, ActError> {
        let given = data.fields();
        if given.len() == 1 && given.iter().any(|field| field.name() == BYTES_KEY) {
            let problem = "the data must be an object; put the bytes in one of its fields";
            return Err(ActError::invalid_message(problem));
        }
        let written = pattern.fields();
        let mut has_copies = false;
        let mut has_own_keys = false;
        let mut conflicts = Vec::new();
        for field in given.iter() {
            let key = field.name();
            // When Seneca copies a message, the copy inherits the fields of `__proto__`.
            if field.is_directive() || key == "__proto__" {
                return Err(ActError::invalid_message(format!(
                    "the data has the field {}, but `__proto__` and names that end in `$` are \
                     reserved; rename it, or nest the data in a field of its own",
                    json::shown_key(&key)
                )));
            }
            match written.value(&key) {
                Some(value) if is_same(value, field.value, same_kind) => has_copies = true,
                Some(_) => conflicts.push(key.into_owned()),
                None => has_own_keys = true,
            }
        }
        if has_copies {
            data.remove_where(|field| {
                written
                    .value(&field.name())
                    .is_some_and(|value| is_same(value, field.value, same_kind))
            });
        }
        let directives = Directives::parse(&written)?;
        let mut pattern_keys = None;
        if has_own_keys {
            let keys = written.iter().filter(|field| !field.is_directive());
            let keys = keys.map(|field| field.name().into_owned()).collect();
            pattern_keys = Some(checked_pattern_keys(keys).map_err(ActError::invalid_message)?);
        }
        Ok(CallMessage {
            pattern,
            data,
            pattern_keys,
            directives,
            conflicts,
            parsed_pattern: OnceLock::new(),
            parsed_data: OnceLock::new(),
        })
    }

    /// Returns the pattern, including its `$` keys.
    pub fn pattern(&self) -> &Message {
        self.parsed_pattern.get_or_init(|| parsed(&self.pattern))
    }

    /// Returns the data, without the fields that have the same value in the pattern.
    ///
    /// A message keeps its data as JSON text, so the first call to this method parses it.
    pub fn data(&self) -> &Message {
        self.parsed_data.get_or_init(|| parsed(&self.data))
    }

    /// Returns [`CallMessage::pattern`] as one line of JSON.
    #[doc(hidden)]
    pub fn pattern_json(&self) -> &str {
        self.pattern.as_str()
    }

    /// Returns [`CallMessage::data`] as one line of JSON.
    #[doc(hidden)]
    pub fn data_json(&self) -> &str {
        self.data.as_str()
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
        !self.conflicts.is_empty()
    }

    /// Whether the data had all of these fields, with the same values.
    pub(crate) fn has_in_data(&self, fields: &Fields<'_>) -> bool {
        fields.iter().all(|field| {
            let key = field.name();
            let given =
                self.data.fields().value(&key).or_else(|| self.pattern.fields().value(&key));
            given.is_some_and(|value| is_same(value, field.value, same_kind))
        })
    }

    /// Joins the pattern and the data. A field of the data may only give way to the pattern's value
    /// if `may_replace` says so, given its key and its [compared](Compared) value.
    pub(crate) fn merged(
        self,
        may_replace: impl Fn(&str, Option<Cow<'_, str>>) -> bool,
    ) -> Result<Object, ActError> {
        let CallMessage { pattern, mut data, conflicts, .. } = self;
        if let Some(key) =
            conflicts.iter().find(|key| !may_replace(key, data.fields().compared(key)))
        {
            return Err(ActError::invalid_message(format!(
                "the data has the field {}, but the pattern gives it another value; rename or \
                 remove it, or nest the data in a field of its own (to forward a changed message, \
                 pass its call as `context` or `for_call`)",
                json::shown_key(key)
            )));
        }
        if conflicts.is_empty() {
            data.append(pattern);
        } else {
            data.extend(pattern);
        }
        Ok(data)
    }

    pub(crate) fn shown(&self) -> String {
        outline(self.pattern.fields().iter().map(Field::name), self)
    }
}

impl fmt::Debug for CallMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CallMessage { pattern, data, .. } = self;
        f.debug_struct("CallMessage").field("pattern", pattern).field("data", data).finish()
    }
}

impl PartialEq for CallMessage {
    fn eq(&self, other: &CallMessage) -> bool {
        is_same(self.pattern_json(), other.pattern_json(), same_kind)
            && is_same(self.data_json(), other.data_json(), same_kind)
    }
}

impl Compared for CallMessage {
    fn compared(&self, key: &str) -> Option<Cow<'_, str>> {
        compared(self.pattern.fields().get(key).or_else(|| self.data.fields().get(key))?)
    }

    fn pattern_keys(&self) -> Option<&[String]> {
        self.pattern_keys.as_deref()
    }
}

impl Directives {
    fn parse(pattern: &Fields<'_>) -> Result<Directives, ActError> {
        let mut directives = Directives::default();
        for field in pattern.iter().filter(|field| field.is_directive()) {
            let key = field.name();
            let value = field.value;
            let invalid = |expected| wrong_kind(&key, expected, value);
            match &*key {
                "timeout$" => {
                    let ms = value.parse::<f64>().ok();
                    let timeout = ms.and_then(|ms| Duration::try_from_secs_f64(ms / 1e3).ok());
                    let problem = "timeout$ must be a number of milliseconds, 0 or more";
                    directives.timeout =
                        Some(timeout.ok_or_else(|| ActError::invalid_message(problem))?);
                }
                "idempotent$" => {
                    directives.idempotent = value.parse().map_err(|_| invalid("a boolean"))?;
                }
                "shard$" if value.starts_with('"') => {
                    directives.shard = Some(unquoted(value).into_owned().into());
                }
                "shard$" => {
                    let shard: Number =
                        value.parse().map_err(|_| invalid("a string or a number"))?;
                    directives.shard = Some(shard.to_string().into());
                }
                "custom$" if value.starts_with('{') => {
                    directives.custom = Some(Object::copy_of(value)?);
                }
                "custom$" => return Err(invalid("an object")),
                "default$" => directives.default = Some(value.to_owned()),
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
        (&self).into_message()
    }
}

impl IntoMessage for &Message {
    fn into_message(self) -> Result<CallMessage, ActError> {
        CallMessage::new(Object::of(self)?, Object::new())
    }
}

impl IntoMessage for Value {
    fn into_message(self) -> Result<CallMessage, ActError> {
        (&self).into_message()
    }
}

impl IntoMessage for &Value {
    fn into_message(self) -> Result<CallMessage, ActError> {
        CallMessage::new(Object::of(self)?, Object::new())
    }
}

impl IntoMessage for &str {
    fn into_message(self) -> Result<CallMessage, ActError> {
        CallMessage::new(relaxed(text::to_json(self))?, Object::new())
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
        let data = Object::of(&data)?;
        CallMessage::new(relaxed(text::to_json(pattern))?, data)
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
    combine(pattern, data, text::to_json)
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
    combine(pattern, data, text::typed_to_json)
}

fn combine(
    pattern: &str,
    data: Option<&str>,
    to_json: fn(&str) -> Result<String, String>,
) -> Result<CallMessage, ActError> {
    let data = match data.map_or_else(|| Ok(Object::new()), Object::read) {
        Ok(data) => data,
        Err(Refusal::NotJson(error)) => {
            return Err(ActError::invalid_message(format!("the data is not JSON: {error}")));
        }
        Err(Refusal::Invalid(problem)) => return Err(ActError::invalid_message(problem)),
    };
    let pattern = match Object::read(pattern) {
        Ok(pattern) => pattern,
        Err(Refusal::NotJson(_)) => relaxed(to_json(pattern))?,
        Err(Refusal::Invalid(problem)) => return Err(ActError::invalid_message(problem)),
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

/// `value` is JSON.
pub(crate) fn wrong_kind(name: &str, expected: &str, value: &str) -> ActError {
    ActError::invalid_message(format!("{name} must be {expected}, not {}", kind_of(value)))
}

fn relaxed(converted: Result<String, String>) -> Result<Object, ActError> {
    Object::copy_of(&converted.map_err(ActError::invalid_message)?)
}

fn parsed(object: &Object) -> Message {
    // It was checked when the message was made.
    json::parse_object(object.as_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_that_is_too_deep_is_refused_with_the_real_limit() {
        let nested = |fields: &str, levels: usize| {
            format!(r#"{{{fields}"a":{}{}}}"#, "[".repeat(levels - 1), "]".repeat(levels - 1))
        };
        message(&nested("", 127), None).unwrap();
        for text in [nested("", 128), nested("", 100_000), nested(r#""b":1,"b":2,"#, 128)] {
            let refused =
                [message(&text, None), typed_message(&text, None), message("b:1", Some(&text))];
            for error in refused.map(|result| result.unwrap_err().to_string()) {
                assert!(error.contains("more than 127 levels deep; flatten it"), "{error}");
            }
        }
    }
}
