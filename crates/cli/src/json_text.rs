//! Reads JSON while it stays text. As a `serde_json::Value`, it can take 70 times the memory.
//!
//! The text must be valid JSON without white space around it.

use std::fmt::{self, Display, Write};

use grapevine_service::json::each_field;
pub use grapevine_service::json::items;
use serde_json::Value;

/// An object's fields in their order, each as JSON.
#[derive(Clone, Debug, Default)]
pub struct Object(Vec<(String, String)>);

impl Object {
    /// Any other kind of JSON has no fields.
    pub fn of(json: &str) -> Object {
        Object(fields(json).map(|(name, value)| (name, value.to_owned())).collect())
    }

    /// A field as JSON.
    pub fn json(&self, field: &str) -> Option<&str> {
        self.0.iter().rfind(|(name, _)| name == field).map(|(_, json)| json.as_str())
    }

    pub fn has(&self, field: &str) -> bool {
        self.json(field).is_some()
    }

    /// Parses a field, which is null if it is missing. This is not for values, call data or results.
    pub fn get(&self, field: &str) -> Value {
        self.json(field).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    /// A field, if it is a string.
    pub fn text(&self, field: &str) -> Option<String> {
        self.json(field).and_then(string)
    }

    pub fn object(&self, field: &str) -> Option<Object> {
        self.json(field).map(Object::of)
    }

    /// The items of a list, as JSON.
    pub fn items(&self, field: &str) -> impl Iterator<Item = &str> {
        items(self.json(field).unwrap_or_default())
    }

    pub fn objects(&self, field: &str) -> impl Iterator<Item = Object> {
        self.items(field).map(Object::of)
    }

    /// Replaces a field with this JSON, or adds it at the end.
    pub fn insert(&mut self, field: &str, json: impl Into<String>) {
        match self.0.iter_mut().rfind(|(name, _)| name == field) {
            Some((_, earlier)) => *earlier = json.into(),
            None => self.0.push((field.to_owned(), json.into())),
        }
    }

    pub fn remove(&mut self, field: &str) {
        self.0.retain(|(name, _)| name != field);
    }
}

impl From<Value> for Object {
    fn from(value: Value) -> Object {
        Object::of(&value.to_string())
    }
}

impl Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('{')?;
        for (index, (name, json)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{}:{json}", quoted(name))?;
        }
        f.write_char('}')
    }
}

/// The content of a string, or `None` for any other kind of JSON.
pub fn string(json: &str) -> Option<String> {
    json.starts_with('"').then(|| serde_json::from_str(json).ok())?
}

pub fn quoted(text: &str) -> String {
    serde_json::to_string(text).unwrap_or_default()
}

/// The names and values in an object. Any other kind of JSON has none.
pub fn fields(json: &str) -> impl Iterator<Item = (String, &str)> {
    let mut all = Vec::new();
    each_field(json, |name, value| all.push((name.into_owned(), value)));
    all.into_iter()
}

/// Finds one field of an object.
pub fn field<'a>(json: &'a str, field: &str) -> Option<&'a str> {
    let mut found = None;
    each_field(json, |name, value| found = found.or((name == field).then_some(value)));
    found
}

/// Removes white space, and writes strings and numbers in their usual form.
pub fn compact(json: &str) -> serde_json::Result<String> {
    let mut text = Vec::with_capacity(json.len());
    let mut reader = serde_json::Deserializer::from_str(json);
    serde_transcode::transcode(&mut reader, &mut serde_json::Serializer::new(&mut text))?;
    String::from_utf8(text).map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_their_text_and_their_order() {
        let mut object = Object::of(r#"{ "z" : [1.50 , "],",{"a":[]}], "\u00fc\"":null,"id":1}"#);
        assert_eq!(Vec::from_iter(object.items("z")), ["1.50", r#""],""#, r#"{"a":[]}"#]);
        object.remove("id");
        object.insert("z", "0");
        object.insert("a", "1");
        assert_eq!(object.to_string(), r#"{"z":0,"ü\"":null,"a":1}"#);
        assert_eq!(items("{}").chain(items("[ ]")).count() + fields("[1,2]").count(), 0);
    }

    #[test]
    fn compact_json_is_what_a_tree_would_print() {
        let json =
            r#"{ "a": [1.50, 1e3, -0, 18446744073709551615], "\u00fc": "\/\u001b", "b": {} }"#;
        let tree: Value = serde_json::from_str(json).unwrap();
        assert_eq!(compact(json).unwrap(), tree.to_string());
        assert!(compact(&("[".repeat(10_000) + &"]".repeat(10_000))).is_err());
    }
}
