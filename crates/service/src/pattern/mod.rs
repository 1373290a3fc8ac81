//! The patterns that route messages to actions.

pub(crate) mod compare;
pub(crate) mod index;
pub(crate) mod matcher;
pub(crate) mod text;
mod words;
pub(crate) mod work;

use std::borrow::{Borrow, Cow};
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::{Deserialize, Deserializer, Error as _};
use serde::ser::{Serialize, Serializer};
use serde_json::{Map, Value};

use crate::json::shown_key;
use crate::pattern::compare::{Compared, as_text, covers, overlap, value_matches};

/// The maximum number of pairs in a pattern.
pub(crate) const MAX_PAIRS: usize = 64;
/// The maximum length of a key in a pattern, in bytes.
pub(crate) const MAX_KEY_BYTES: usize = 256;
/// The maximum length of a value in a pattern, in bytes.
pub(crate) const MAX_VALUE_BYTES: usize = 256;
/// How many patterns a log line shows.
const MAX_LISTED: usize = 8;
/// The most values that are read from text. This leaves room for the pairs that are ignored.
const MAX_PARSED_VALUES: usize = 4 * MAX_PAIRS;

/// The keys and values that a message must contain to match an action.
///
/// Patterns are written in Seneca's relaxed JSON, such as `role:api,cmd:add`. Values are compared
/// as text, as in JavaScript, so `1` equals both `"1"` and `1.0`. Null matches nothing.
///
/// Integers keep 64 bits. An unquoted number that wouldn't print back as it is written, such as
/// `1.10`, `007` or `1e3`, is an error, so write `version:"1.10"`. In strict JSON, a number is
/// always a number.
///
/// Values can contain wildcards: `*` matches any text, and `?` matches one UTF-16 code unit. Write
/// `**` or `*?` for a literal `*` or `?`. Only `*` matches lists, objects, and values longer than
/// 1,024 bytes.
///
/// A pattern can contain up to 64 pairs, and each key and value can be up to 256 bytes long. As in
/// Seneca, a pair is ignored if its key ends in `$`, but a key without a value is an error. The
/// catch-all `{}` matches every message. Blank text is an error, because it usually comes from an
/// unset variable, but serde reads and writes the catch-all as an empty string.
///
/// ```
/// use grapevine_service::Pattern;
/// use serde_json::json;
///
/// let pattern: Pattern = "role:api,cmd:get*,version:2".parse()?;
/// assert_eq!(pattern.to_string(), "cmd:get*,role:api,version:2");
///
/// let message = json!({ "role": "api", "cmd": "getUser", "version": "2", "id": 17 });
/// assert!(pattern.matches(message.as_object().unwrap()));
/// # Ok::<(), grapevine_service::PatternError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern(Arc<[(Box<str>, Box<str>)]>);

impl Pattern {
    /// Parses a pattern typed by a user, for example on a command line.
    ///
    /// [`str::parse`] refuses `version:1.10`. This function keeps the value as text, as the CLI
    /// does for every other value.
    ///
    /// # Errors
    /// Returns [`PatternError`] if the text is invalid or the pattern exceeds the size limits.
    #[doc(hidden)]
    pub fn from_typed(text: &str) -> Result<Pattern, PatternError> {
        Pattern::check_not_blank(text)?;
        Pattern::of(&text::parse_typed(text).map_err(PatternError)?)
    }

    /// Refuses blank text, for callers that leave the parsing to an agent.
    ///
    /// # Errors
    /// Returns [`PatternError`] if the text has nothing but white space.
    #[doc(hidden)]
    pub fn check_not_blank(text: &str) -> Result<(), PatternError> {
        text::check_not_blank(text).map_err(PatternError)
    }

    /// The form for other members, stored keys and the line protocol. It differs from `Display`
    /// only for the catch-all, which is empty.
    #[doc(hidden)]
    pub fn canonical(&self) -> impl fmt::Display + '_ {
        fmt::from_fn(|f| {
            let mut separator = "";
            for (key, value) in self.pairs() {
                f.write_str(separator)?;
                text::write_key(f, key)?;
                f.write_str(":")?;
                text::write_value(f, value)?;
                separator = ",";
            }
            Ok(())
        })
    }

    /// Parses a pattern that a member has sent. Unlike an application, a member leaves out the
    /// quotes around any number that JavaScript prints that way, such as `100000000000000000000`.
    pub(crate) fn from_canonical(text: &str) -> Result<Pattern, PatternError> {
        Pattern::of(&text::parse_canonical(text, MAX_PARSED_VALUES).map_err(PatternError)?)
    }

    /// Iterates over the key-value pairs, sorted by key.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (&**key, &**value))
    }

    /// Returns whether `message` contains all of this pattern's keys, with matching values.
    pub fn matches(&self, message: &Map<String, Value>) -> bool {
        self.matches_fields(message)
    }

    pub(crate) fn matches_fields(&self, message: &impl Compared) -> bool {
        self.pairs().all(|(key, pattern)| {
            message.compared(key).is_some_and(|text| value_matches(pattern, &text))
        })
    }

    /// Returns whether the message matches, and its data doesn't lead it to an unrelated action.
    pub(crate) fn accepts(&self, message: &impl Compared) -> bool {
        self.matches_fields(message) && !self.is_unrelated_to(message)
    }

    fn is_unrelated_to(&self, message: &impl Compared) -> bool {
        self.needs_data(message) && !self.has_pattern_keys(message)
    }

    fn needs_data(&self, message: &impl Compared) -> bool {
        self.pairs().any(|(key, _)| message.is_data(key))
    }

    fn has_pattern_keys(&self, message: &impl Compared) -> bool {
        message.pattern_keys().unwrap_or_default().iter().all(|key| self.compared(key).is_some())
    }

    /// Returns whether every message that matches this pattern also matches `outer`. Not public API.
    #[doc(hidden)]
    pub fn is_within(&self, outer: &Pattern) -> bool {
        outer
            .pairs()
            .all(|(key, allowed)| self.compared(key).is_some_and(|value| covers(allowed, &value)))
    }

    /// Returns whether the two patterns share a key, and this one wins some messages that match
    /// both, although its own message doesn't match `other`. Not public API.
    #[doc(hidden)]
    pub fn hides_in_part(&self, other: &Pattern) -> bool {
        other.pairs().any(|(key, _)| self.compared(key).is_some())
            && self.is_compatible_with(other)
            && matcher::precedence(self, other).is_lt()
            && !self.is_within(other)
    }

    /// Returns whether a message can match both patterns.
    pub(crate) fn is_compatible_with(&self, other: &Pattern) -> bool {
        self.pairs().all(|(key, value)| other.compared(key).is_none_or(|it| overlap(value, &it)))
    }

    fn sorted(mut pairs: Vec<(Box<str>, Box<str>)>) -> Pattern {
        pairs.sort_by(|(one, _), (other, _)| key_order(one, other));
        Pattern(pairs.into())
    }

    fn of(message: &Map<String, Value>) -> Result<Pattern, PatternError> {
        let mut pairs = Vec::new();
        for (key, value) in message {
            if key.ends_with('$') {
                continue;
            }
            if key.len() > MAX_KEY_BYTES {
                let bytes = key.len();
                let problem = format!("a key is {bytes} bytes long (the limit is {MAX_KEY_BYTES})");
                return Err(PatternError(problem));
            }
            let text = value_text(value).map_err(|problem| {
                PatternError(format!("the value of the key `{key}` {problem}"))
            })?;
            pairs.push((key.as_str().into(), text));
        }
        if pairs.len() > MAX_PAIRS {
            let count = pairs.len();
            return Err(PatternError(format!(
                "it has {count} pairs, but the limit is {MAX_PAIRS}"
            )));
        }
        Ok(Pattern::sorted(pairs))
    }
}

impl Compared for Pattern {
    fn compared(&self, key: &str) -> Option<Cow<'_, str>> {
        self.pairs().find(|(own, _)| *own == key).map(|(_, value)| value.into())
    }

    fn keys_up_to(&self, limit: usize) -> Option<Vec<Cow<'_, str>>> {
        (self.0.len() <= limit).then(|| self.pairs().map(|(key, _)| key.into()).collect())
    }
}

/// Formats a list of patterns for the log.
pub(crate) fn listed(patterns: &[Pattern]) -> String {
    let shown: Vec<String> = patterns.iter().take(MAX_LISTED).map(Pattern::to_string).collect();
    match patterns.len() - shown.len() {
        0 => format!("{shown:?}"),
        more => format!("{shown:?} and {more} more"),
    }
}

/// Converts a value to the text that a pattern stores, or says why it cannot be in a pattern.
fn value_text(value: &Value) -> Result<Box<str>, String> {
    let text = match value {
        // Without its key, a pin or an action would match more than its author meant.
        Value::Null => return Err("is missing; give it one, or remove the key".to_owned()),
        Value::Array(_) => return Err("is a list; use text, a number, true or false".to_owned()),
        Value::Object(_) => {
            return Err("is an object; use text, a number, true or false".to_owned());
        }
        value => as_text(value).unwrap_or_default(),
    };
    if text.len() > MAX_VALUE_BYTES {
        return Err(format!("is {} bytes long (the limit is {MAX_VALUE_BYTES})", text.len()));
    }
    Ok(text.into())
}

/// Compares keys by their UTF-16 units, like JavaScript. Seneca visits keys in this order.
pub(crate) fn key_order(one: &str, other: &str) -> Ordering {
    one.encode_utf16().cmp(other.encode_utf16())
}

impl fmt::Display for Pattern {
    /// Writes a form that parses back, such as `cmd:add,role:api`: sorted by key, with quotes where
    /// the parser needs them. The catch-all is `{}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() { f.write_str("{}") } else { self.canonical().fmt(f) }
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pattern({self})")
    }
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Pattern, PatternError> {
        Pattern::of(&parse(text)?)
    }
}

impl Serialize for Pattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.canonical())
    }
}

impl<'de> Deserialize<'de> for Pattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Pattern, D::Error> {
        Pattern::from_canonical(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// The error returned for an invalid pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PatternError(String);

impl fmt::Display for PatternError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid pattern: {}", self.0)
    }
}

impl std::error::Error for PatternError {}

impl From<PatternError> for grapevine_cluster::Error {
    fn from(error: PatternError) -> Self {
        Self::invalid_pattern(error.0)
    }
}

/// Conversion into a [`Pattern`].
///
/// You can pass a string, a JSON object, or a tuple of both. If a key appears in both, its values
/// must be the same.
pub trait IntoPattern {
    /// Converts this value into a pattern.
    ///
    /// # Errors
    /// Returns [`PatternError`] if the pattern is invalid or exceeds the size limits.
    fn into_pattern(self) -> Result<Pattern, PatternError>;
}

impl IntoPattern for Pattern {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        Ok(self)
    }
}

impl IntoPattern for &Pattern {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        Ok(self.clone())
    }
}

impl IntoPattern for &str {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        self.parse()
    }
}

impl IntoPattern for String {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        self.parse()
    }
}

impl IntoPattern for &String {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        self.parse()
    }
}

impl IntoPattern for Value {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        (&self).into_pattern()
    }
}

impl IntoPattern for &Value {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        Pattern::of(object(self)?)
    }
}

impl<T: Borrow<Value>> IntoPattern for (&str, T) {
    fn into_pattern(self) -> Result<Pattern, PatternError> {
        let (text, value) = self;
        let mut pairs = object(value.borrow())?.clone();
        for (key, value) in parse(text)? {
            let differs = pairs.get(&key).is_some_and(|other| as_text(other) != as_text(&value));
            if differs && !key.ends_with('$') {
                let key = shown_key(&key);
                return Err(PatternError(format!("the key {key} has two values; remove one")));
            }
            pairs.insert(key, value);
        }
        Pattern::of(&pairs)
    }
}

fn parse(text: &str) -> Result<Map<String, Value>, PatternError> {
    Pattern::check_not_blank(text)?;
    text::parse_at_most(text, MAX_PARSED_VALUES).map_err(PatternError)
}

fn object(value: &Value) -> Result<&Map<String, Value>, PatternError> {
    let problem = "expected a JSON object, like {\"role\": \"api\", \"cmd\": \"add\"}";
    value.as_object().ok_or_else(|| PatternError(problem.to_owned()))
}

#[cfg(test)]
mod tests;
