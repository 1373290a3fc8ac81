//! Finds settings that were appended to a configuration file below `[set]` or `[set.web]`, where
//! they would be published instead of taking effect.
//!
//! What counts is how a line begins, so a name in quotes or inside an inline table is always data.

use toml::de::{DeTable, DeValue};

/// The settings of one word that take a number or a switch.
const NOT_TEXT: [&str; 2] = ["fanout", "json"];
/// Other names that people give to settings. A rule for all typos would refuse keys like `speed`.
const PLURALS: [(&str, &str); 2] = [("seeds", "seed"), ("pins", "pin")];
const SEPARATORS: [char; 3] = ['_', '-', '.'];

/// A line among the initial keys that reads like a setting.
pub struct Appended<'a> {
    /// The name as it was written, such as `limits.keys`.
    pub name: &'a str,
    /// The setting's correct name, if `name` is a near miss.
    meant: Option<String>,
    /// Its position in the file, in bytes.
    pub offset: usize,
}

impl Appended<'_> {
    pub fn advice(&self) -> String {
        let renaming = self.meant.as_ref().map(|meant| format!(" and rename it to `{meant}`"));
        format!(
            "move `{}` above the line `[set]`{} if it is a setting, or write it in quotes, as \
             \"{}\", to publish it",
            self.name.replace('-', "_"),
            renaming.unwrap_or_default(),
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
                    let mut names = fields.keys().map(|it| format!("{name}.{}", it.get_ref()));
                    names.any(|name| is_known(&name) || near_miss(&name, known).is_some())
                }
                // `http = 80` is a port, because that setting would need an address.
                DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) => {
                    is_known(name) && (name.contains(SEPARATORS) || NOT_TEXT.contains(&name))
                }
                _ => is_known(name),
            };
            let meant = near_miss(name, known).map(str::to_owned);
            if is_setting || meant.is_some() {
                found.push(Appended { name, meant, offset: key.span().start });
            }
        }
    }
    found
}

/// Returns the setting that `name` is the plural of, or whose words it runs together, as `keyfile`
/// and `keyFile` do.
fn near_miss<'a>(name: &str, known: &'a [String]) -> Option<&'a str> {
    if let Some((_, setting)) = PLURALS.iter().find(|(plural, _)| *plural == name) {
        return Some(setting);
    }
    let letters = name.replace(SEPARATORS, "");
    let mut longer = known.iter().filter(|id| id.len() > name.len());
    longer.find(|id| id.replace('_', "").eq_ignore_ascii_case(&letters)).map(String::as_str)
}

/// Returns the name that ends at `end`, if its line begins with `NAME =`, without quotes.
fn name_at_start_of_line(text: &str, end: usize) -> Option<&str> {
    let (start, rest) = text.split_at_checked(end)?;
    let before =
        start.trim_end_matches(|c: char| c.is_ascii_alphanumeric() || "_-. \t".contains(c));
    let is_whole = before.ends_with('\n') && rest.trim_start().starts_with('=');
    is_whole.then(|| start[before.len()..].trim())
}
