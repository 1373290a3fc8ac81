//! Finds settings that were appended to a configuration file below `[set]` or `[set.web]`, where
//! they would be published instead of taking effect.
//!
//! What counts is how a line begins, so a name in quotes or inside an inline table is always data.

use toml::de::{DeTable, DeValue};

/// The settings of one word that take a number or a switch.
const NOT_TEXT: [&str; 2] = ["fanout", "json"];

/// A line among the initial keys that reads like a setting.
pub struct Appended<'a> {
    /// The name as it was written, such as `limits.keys`.
    pub name: &'a str,
    /// Its position in the file, in bytes.
    pub offset: usize,
}

impl Appended<'_> {
    pub fn advice(&self) -> String {
        format!(
            "move `{}` above the line `[set]` if it is a setting, or write it in quotes, as \
             \"{}\", to publish it",
            self.name.replace('-', "_"),
            self.name.replace('.', "\".\"")
        )
    }
}

/// Searches a file, which was parsed from `text`, for the options with the `known` IDs.
pub fn find<'a>(file: &DeTable<'_>, text: &'a str, known: &[String]) -> Vec<Appended<'a>> {
    let is_known = |name: &str| known.contains(&name.replace(['.', '-'], "_"));
    let mut found = Vec::new();
    let mut values = Vec::from_iter(file.get("set"));
    while let Some(parent) = values.pop() {
        values.extend(parent.get_ref().as_array().into_iter().flatten());
        for (key, value) in parent.get_ref().as_table().into_iter().flatten() {
            values.push(value);
            let Some(name) = name_at_start_of_line(text, key.span().end) else { continue };
            let is_setting = match value.get_ref() {
                DeValue::Table(fields) => {
                    fields.keys().any(|field| is_known(&format!("{name}.{}", field.get_ref())))
                }
                // `http = 80` is a port, because that setting would need an address.
                DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) => {
                    is_known(name) && (name.contains(['_', '-', '.']) || NOT_TEXT.contains(&name))
                }
                _ => is_known(name),
            };
            if is_setting {
                found.push(Appended { name, offset: key.span().start });
            }
        }
    }
    found
}

/// Returns the name that ends at `end`, if its line begins with `NAME =`, without quotes.
fn name_at_start_of_line(text: &str, end: usize) -> Option<&str> {
    let (start, rest) = text.split_at_checked(end)?;
    let before =
        start.trim_end_matches(|c: char| c.is_ascii_alphanumeric() || "_-. \t".contains(c));
    let is_whole = before.ends_with('\n') && rest.trim_start().starts_with('=');
    is_whole.then(|| start[before.len()..].trim())
}
