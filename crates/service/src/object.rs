//! The JSON objects that a caller puts together: a call's pattern, its data and its custom data.

use std::fmt;
use std::io;
use std::sync::Arc;

use grapevine_cluster::support::ExactNumbers;
use serde::Serialize;
use serde_json::ser::{CompactFormatter, Formatter};

use crate::error::ActError;
use crate::fields::{Field, Fields, Index};
use crate::json::changes::{Numbers, scan};
use crate::json::meaning::validate;
use crate::json::tokens::{Shape, push_compact};
use crate::json::{LONE_SURROGATE, has_lone_surrogate, in_field, kind_of};

/// A JSON object that any provider can parse without changing it. It has no whitespace between its
/// tokens, so it fits on a line.
#[derive(Clone)]
pub(crate) struct Object {
    text: String,
    index: Index,
}

/// Why a text isn't an [`Object`].
pub(crate) enum Refusal {
    NotJson(serde_json::Error),
    Invalid(String),
}

impl Object {
    pub(crate) fn new() -> Object {
        Object::with_capacity(0)
    }

    /// Checks JSON that has to arrive as it is written.
    pub(crate) fn read(text: &str) -> Result<Object, Refusal> {
        check_surrogates(text).map_err(Refusal::Invalid)?;
        let fields = Fields::read_unchecked(text);
        if fields.is_err() {
            validate(text).map_err(Refusal::NotJson)?;
        }
        let shape = scan(text, Numbers::Unchecked);
        if shape.is_err() {
            // The parser's own limits take precedence, but it doesn't say what the depth limit is.
            Shape::of(text).check_depth().map_err(Refusal::Invalid)?;
            validate(text).map_err(Refusal::NotJson)?;
        }
        let shape = shape.map_err(|change| Refusal::Invalid(change.describe()))?;
        Object::checked(text, fields, shape).map_err(Refusal::Invalid)
    }

    /// Serializes a Rust value, which must be written as an object.
    pub(crate) fn of(value: &impl Serialize) -> Result<Object, ActError> {
        let text = serialize(value).map_err(|error| invalid(error.to_string()))?;
        let shape =
            scan(&text, Numbers::Serialized).map_err(|change| invalid(change.describe()))?;
        Object::checked(&text, Fields::read_unchecked(&text), shape).map_err(invalid)
    }

    /// Copies an object whose keys and numbers are taken as they are.
    pub(crate) fn copy_of(text: &str) -> Result<Object, ActError> {
        Object::checked(text, Fields::read_unchecked(text), Shape::of(text)).map_err(invalid)
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn fields(&self) -> Fields<'_> {
        Fields::indexed(&self.text, &self.index)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.text == "{}"
    }

    pub(crate) fn remove_where(&mut self, is_removed: impl Fn(Field<'_>) -> bool) {
        let fields = self.fields();
        let Some(first) = fields.iter().position(&is_removed) else { return };
        let mut kept = Object::with_capacity(self.text.len());
        for (place, field) in fields.iter().enumerate() {
            if place < first || (place > first && !is_removed(field)) {
                kept.push(field, String::push_str);
            }
        }
        *self = kept;
    }

    /// Adds the fields of another object, which replace any that have the same keys.
    pub(crate) fn extend(&mut self, other: Object) {
        self.remove_where(|field| other.fields().value(&field.name()).is_some());
        self.append(other);
    }

    /// Adds the fields of an object that has no key in common with this one.
    pub(crate) fn append(&mut self, other: Object) {
        if self.is_empty() {
            *self = other;
            return;
        }
        self.text.reserve_exact(other.text.len());
        for field in other.fields().iter() {
            self.push(field, String::push_str);
        }
    }

    /// Returns the finished text, and the index that [`Fields::indexed`] needs.
    pub(crate) fn finish(self) -> Result<(Arc<str>, Index), ActError> {
        self.index.check_len().map_err(invalid)?;
        Ok((self.text.into(), self.index))
    }

    fn with_capacity(bytes: usize) -> Object {
        let mut text = String::with_capacity(bytes);
        text.push_str("{}");
        Object { text, index: Index::default() }
    }

    fn checked(
        text: &str,
        fields: Result<Fields<'_>, String>,
        shape: Shape,
    ) -> Result<Object, String> {
        if !text.trim_ascii_start().starts_with('{') {
            return Err(format!("expected an object, not {}", kind_of(text)));
        }
        shape.check()?;
        let mut object = Object::with_capacity(text.len());
        let push_value = if shape.has_spaces { push_compact } else { String::push_str };
        for field in fields?.iter() {
            object.push(field, push_value);
        }
        Ok(object)
    }

    fn push(&mut self, field: Field<'_>, push_value: fn(&mut String, &str)) {
        let text = &mut self.text;
        text.pop();
        if text.len() > 1 {
            text.push(',');
        }
        let key = text.len()..text.len() + field.key.len();
        text.push_str(field.key);
        text.push(':');
        let value_start = text.len();
        push_value(text, field.value);
        self.index.push(key, value_start..text.len());
        text.push('}');
    }
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn invalid(problem: String) -> ActError {
    ActError::invalid_message(problem)
}

fn check_surrogates(text: &str) -> Result<(), String> {
    let is_cut = |text: &str| has_lone_surrogate(text.as_bytes());
    if !is_cut(text) {
        return Ok(());
    }
    let fields = Fields::read_unchecked(text).ok();
    // A key that is cut can't be named.
    let fields = fields.filter(|fields| !fields.iter().any(|field| is_cut(field.key)));
    let cut = fields.iter().flat_map(Fields::iter).filter(|field| is_cut(field.value));
    Err(in_field(cut.map(Field::name).min().as_deref(), LONE_SURROGATE))
}

fn serialize(value: &impl Serialize) -> io::Result<String> {
    let mut text = Vec::with_capacity(128);
    ExactNumbers(value).serialize(&mut serde_json::Serializer::with_formatter(&mut text, Data))?;
    String::from_utf8(text).map_err(io::Error::other)
}

/// Writes what `serde_json::to_value` would make of a value, so that a call's data doesn't depend
/// on whether it was put together with `json!`.
struct Data;

impl Formatter for Data {
    fn write_f32<W: io::Write + ?Sized>(&mut self, out: &mut W, value: f32) -> io::Result<()> {
        CompactFormatter.write_f64(out, value.into())
    }

    fn write_raw_fragment<W>(&mut self, out: &mut W, fragment: &str) -> io::Result<()>
    where
        W: io::Write + ?Sized,
    {
        validate(fragment)?;
        out.write_all(fragment.as_bytes())
    }
}
