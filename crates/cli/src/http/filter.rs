//! The web page's member filter: words, followed by entries as `grapevine members` takes them.

use std::collections::BTreeSet;

use grapevine_cluster::{Member, Node, PeerAddr};
use grapevine_embed::Filter;

use crate::args::FilterArgs;
use crate::commands::filter::{split, to_json};

const MAX_BYTES: usize = 2_048;

/// Returns the members that match a filter, and the keys that it mentions.
pub(super) fn apply(node: &Node, text: &str) -> Result<(BTreeSet<PeerAddr>, Vec<String>), String> {
    if text.len() > MAX_BYTES {
        return Err(format!("the filter is too long (the limit is {MAX_BYTES} bytes)"));
    }
    let (entries, words): (Vec<&str>, Vec<&str>) =
        terms(text).into_iter().partition(|term| term.contains(['=', '!', '<', '>']));
    let args = FilterArgs { entries: entries.into_iter().map(Into::into).collect(), zone: None };
    let json = to_json(&args, &[]).map_err(|it| it.text().unwrap_or_default().to_owned())?;
    let filter: Filter = serde_json::from_value(json).map_err(|error| error.to_string())?;
    let mut members = filter.members(node);
    members.retain(|member| words.iter().all(|word| has_word(node, member, word)));
    let keys = filter.with_text.into_keys().chain(words.into_iter().map(Into::into));
    Ok((members.iter().map(|member| member.peer).collect(), keys.collect()))
}

/// Whether the word is part of the member's description, or one of its keys.
fn has_word(node: &Node, member: &Member, word: &str) -> bool {
    let Member { name, peer, zone, state, software, .. } = member;
    let zone = zone.as_deref().unwrap_or_default();
    let text = format!("{name} {peer} {zone} {state} {software}").to_lowercase();
    text.contains(&word.to_lowercase()) || node.value(*peer, word).is_some()
}

/// Splits a filter into what would be the CLI's arguments.
fn terms(text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    let mut rest = text.trim_end();
    loop {
        rest = rest.trim_start_matches(is_separator);
        if rest.is_empty() {
            return terms;
        }
        let (term, after) = quoted(rest).unwrap_or_else(|| rest.split_at(term_length(rest)));
        terms.push(term);
        rest = after;
    }
}

fn quoted(text: &str) -> Option<(&str, &str)> {
    ['\'', '"'].into_iter().find_map(|quote| text.strip_prefix(quote)?.split_once(quote))
}

/// A word ends at a separator. A value can contain separators, so it lasts until the next entry.
fn term_length(text: &str) -> usize {
    let word = first_word(text);
    let Some((key, _)) = word.split_once('=') else { return word.len() };
    let value = &text[key.len() + 1..];
    let mut json = serde_json::Deserializer::from_str(value).into_iter::<serde::de::IgnoredAny>();
    let json_length = json.next().and_then(Result::ok).map_or(0, |_| json.byte_offset());
    // The CLI refuses what looks like several entries, but takes anything after a quote or bracket.
    let is_delimited = json_length > 0 && value.starts_with(['"', '[', '{']);
    let starts_entry = |after: &str| {
        let after = after.trim_start_matches(is_separator);
        quoted(after).map_or(first_word(after), |(term, _)| term).contains('=')
    };
    let has_quoted_entry = text.contains(" '") || text.contains(" \"");
    if !is_delimited && !has_quoted_entry && split(text).is_ok() {
        return text.len();
    }
    let mut ends = text.match_indices(is_separator).map(|(index, _)| index);
    let shortest = key.len() + 1 + json_length;
    ends.find(|&end| end >= shortest && starts_entry(&text[end..])).unwrap_or(text.len())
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

    #[test]
    fn value_lasts_until_the_next_entry() {
        for expected in [
            &["web", "team=Data Platform", "tags=a,b"][..],
            &["role=\"web\"", "a={\"b\": \"c d=e\"}", "f=1"],
            &["dsn=host=db port=5432"],
            &["é=ü ö", "x=1"],
            &["="],
        ] {
            assert_eq!(terms(&expected.join(" ")), expected);
        }
        assert_eq!(terms("a=1,b=2 'my key=x y' "), ["a=1", "b=2", "my key=x y"]);
    }
}
