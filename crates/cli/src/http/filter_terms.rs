//! Splits the text of the web page's member filter into what would be the CLI's arguments.

use std::collections::BTreeSet;

use serde::de::IgnoredAny;

use crate::commands::filter::split;

/// Splits a filter at spaces and commas, except inside quotes and JSON.
///
/// `role=web port` is two terms, but `team=Data Platform` is meant as one, and only the cluster can
/// tell them apart. So an unquoted value continues past a space if it is among `values_of` its key.
pub(super) fn terms(text: &str, values_of: impl Fn(&str) -> BTreeSet<String>) -> Vec<String> {
    let mut terms = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches(is_separator);
        if rest.is_empty() {
            return terms;
        }
        let (term, after) = first_term(rest, &values_of);
        terms.push(term);
        rest = after;
    }
}

fn first_term(text: &str, values_of: impl Fn(&str) -> BTreeSet<String>) -> (String, &str) {
    if let Some((term, rest)) = quoted(text, '\'').or_else(|| quoted(text, '"')) {
        return (term.to_owned(), rest);
    }
    let word = first_word(text);
    let Some((key, _)) = word.split_once('=') else {
        return (word.to_owned(), &text[word.len()..]);
    };
    let start = key.len() + 1;
    let value = &text[start..];
    if let Some((value, rest)) = quoted(value, '\'') {
        return (format!("{key}={value}"), rest);
    }
    let length = json_length(value).or_else(|| known_length(value, &values_of(key)));
    let (term, rest) = text.split_at(length.map_or_else(|| entry_length(text), |it| start + it));
    (term.to_owned(), rest)
}

fn quoted(text: &str, quote: char) -> Option<(&str, &str)> {
    text.strip_prefix(quote)?.split_once(quote)
}

/// Returns the length of the JSON string, array or object that the text starts with.
fn json_length(text: &str) -> Option<usize> {
    if !text.starts_with(['"', '[', '{']) {
        return None;
    }
    let mut json = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    json.next()?.ok()?;
    Some(json.byte_offset())
}

/// Returns the length of the longest of `values` that the text starts with, as whole words.
fn known_length(text: &str, values: &BTreeSet<String>) -> Option<usize> {
    let is_at_start = |value: &&String| {
        let rest = text.strip_prefix(value.as_str()).map(|rest| rest.trim_start_matches(','));
        rest.is_some_and(|rest| rest.chars().next().is_none_or(char::is_whitespace))
    };
    values.iter().filter(is_at_start).map(String::len).max()
}

/// An entry ends at a space. It keeps its commas, unless the CLI would see several entries in it.
fn entry_length(text: &str) -> usize {
    let entry = text.split(char::is_whitespace).next().unwrap_or_default().trim_end_matches(',');
    if split(entry).is_ok() {
        return entry.len();
    }
    let mut commas = entry.match_indices(',').map(|(index, _)| index);
    commas.find(|&comma| first_word(&entry[comma + 1..]).contains('=')).unwrap_or(entry.len())
}

fn first_word(text: &str) -> &str {
    text.split(is_separator).next().unwrap_or_default()
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || character == ','
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms_of(text: &str) -> Vec<String> {
        let values = ["Data", "Data Platform", "host=db port=5432", "ü ö"];
        terms(text, |_| values.map(String::from).into())
    }

    #[test]
    fn value_ends_at_a_space_unless_a_member_has_a_longer_one() {
        for expected in [
            &["role=web", "port"][..],
            &["web", "team=Data Platform", "port", "tags=a,b"],
            &["team=Data", "Platforms"],
            &["role=\"web\"", "port", "a={\"b\": \"c d=e\"}", "f=1"],
            &["dsn=host=db port=5432"],
            &["é=ü ö", "x=1"],
            &["="],
        ] {
            assert_eq!(terms_of(&expected.join(" ")), expected);
        }
    }

    #[test]
    fn quotes_group_and_commas_separate() {
        assert_eq!(terms_of("a=1,2,b=2, 'my key=x y' "), ["a=1,2", "b=2", "my key=x y"]);
        assert_eq!(terms_of("a='x y' b=Data Platform, c"), ["a=x y", "b=Data Platform", "c"]);
    }
}
