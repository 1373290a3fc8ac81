//! The web page's member filter: words, and entries as `grapevine members` takes them.

use std::collections::BTreeSet;

use grapevine_cluster::{Member, MemberState, Node, PeerAddr};
use grapevine_embed::Filter;
use grapevine_service::Drained;

use crate::args::FilterArgs;
use crate::commands::filter::{split, to_json};
use crate::http::filter_terms::terms;
use crate::http::values::{start_of, without_quotes};

const MAX_BYTES: usize = 2_048;
/// How many of a key's values a hint suggests.
const SUGGESTED: usize = 5;

/// What a filter has found.
#[derive(Default)]
pub(super) struct Found {
    pub(super) peers: BTreeSet<PeerAddr>,
    /// The keys that the filter mentions.
    pub(super) keys: Vec<String>,
    /// Why no member matches.
    pub(super) hint: Option<String>,
}

/// Applies a filter to `members`, or says why it is invalid.
pub(super) fn apply(node: &Node, members: &[Member], text: &str) -> Result<Found, String> {
    if text.len() > MAX_BYTES {
        return Err(format!("the filter is too long (the limit is {MAX_BYTES} bytes)"));
    }
    let all = Members { node, members };
    let terms = terms(text, |key| all.values_of(key));
    // Entries that are valid by themselves can still contradict each other.
    parse(terms.iter().filter(|term| is_entry(term)).cloned().collect())?;

    let peers = members.iter().map(|member| member.peer).collect();
    let mut found = Found { peers, ..Found::default() };
    for term in &terms {
        let (key, value) = key_and_value(term);
        let matching = match &value {
            Some(value) => all.with_entry(term, key, value)?,
            None => all.with_word(term),
        };
        if matching.is_empty() && found.hint.is_none() {
            found.hint = Some(all.explain(term));
        }
        found.peers.retain(|peer| matching.contains(peer));
        found.keys.push(key.to_owned());
    }
    if found.peers.is_empty() && found.hint.is_none() {
        found.hint =
            Some("Each part of the filter matches a member, but none matches them all.".into());
    }
    Ok(found)
}

struct Members<'a> {
    node: &'a Node,
    members: &'a [Member],
}

impl Members<'_> {
    /// Selects what the CLI selects, and the members that have a property instead of the key.
    fn with_entry(
        &self,
        entry: &str,
        key: &str,
        value: &str,
    ) -> Result<BTreeSet<PeerAddr>, String> {
        let by_key = parse(vec![entry.to_owned()])?.members(self.node);
        let value = value.trim_matches('"');
        let by_property = self.members.iter().filter(|member| {
            let has_label = key == "state" && self.labels(member).contains(&value);
            let has_property = property(member, key).is_some_and(|own| own == value);
            (has_label || has_property) && self.node.value(member.peer, key).is_none()
        });
        Ok(by_key.iter().chain(by_property).map(|member| member.peer).collect())
    }

    /// Selects the members that have the word in a property or a label, or as a key.
    fn with_word(&self, word: &str) -> BTreeSet<PeerAddr> {
        let lowercase = word.to_lowercase();
        let has_word = |member: &&Member| {
            let Member { name, peer, zone, state, software, .. } = member;
            let zone = zone.as_deref().unwrap_or_default();
            let text = format!("{name} {peer} {zone} {state} {software}").to_lowercase();
            text.contains(&lowercase)
                || self.labels(member).iter().any(|label| label.starts_with(&lowercase))
                || self.node.value(*peer, word).is_some()
        };
        self.members.iter().filter(has_word).map(|member| member.peer).collect()
    }

    /// Returns the warnings on a member's card.
    fn labels(&self, member: &Member) -> Vec<&'static str> {
        let is_alive = member.state == MemberState::Alive;
        let is_congested = member.path.as_ref().is_some_and(|path| path.congested);
        let labels = [
            ("suspected", is_alive && member.suspected),
            ("duplicate", is_alive && member.duplicate),
            ("indirect", is_alive && member.indirect),
            ("congested", is_alive && is_congested),
            ("drained", Drained::of(self.node, &member.name).is_some()),
        ];
        labels.into_iter().filter(|(_, applies)| *applies).map(|(label, _)| label).collect()
    }

    fn values_of(&self, key: &str) -> BTreeSet<String> {
        let value_of = |member: &Member| match self.node.value(member.peer, key) {
            Some(value) => Some(without_quotes(&value)),
            None => property(member, key),
        };
        self.members.iter().filter_map(value_of).collect()
    }

    /// Says why no member matches a term.
    fn explain(&self, term: &str) -> String {
        let (key, value) = key_and_value(term);
        if value.is_none() {
            return explain_word(term);
        }
        let values = self.values_of(key);
        if values.is_empty() {
            return format!("No member has the key `{key}`.");
        }
        let first = values.iter().take(SUGGESTED).map(|value| format!("`{}`", start_of(value)));
        let first = Vec::from_iter(first).join(", ");
        let more = match values.len().saturating_sub(SUGGESTED) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!("No member has `{term}`. The values of `{key}` are {first}{more}.")
    }
}

fn explain_word(word: &str) -> String {
    if word.starts_with("--") {
        return format!("`{word}` is an option of the CLI. Write `zone=eu-1` or `state=alive`.");
    }
    let advice = if word.contains(':') {
        " Write KEY=VALUE for a value, or use Offering for an action."
    } else {
        ""
    };
    format!("No member has `{word}` in its name, address, zone or version, or as a key.{advice}")
}

fn is_entry(term: &str) -> bool {
    term.contains(['=', '!', '<', '>'])
}

/// Splits an entry as the CLI does. A word is a key without a value.
fn key_and_value(term: &str) -> (&str, Option<String>) {
    split(term).unwrap_or((term, None))
}

fn parse(entries: Vec<String>) -> Result<Filter, String> {
    let args = FilterArgs { entries, zone: None };
    let json = to_json(&args, &[]).map_err(|it| it.text().unwrap_or_default().to_owned())?;
    serde_json::from_value(json).map_err(|error| error.to_string())
}

/// Returns what a member's card shows under this name.
fn property(member: &Member, name: &str) -> Option<String> {
    match name {
        "name" => Some(member.name.to_string()),
        "peer" | "address" => Some(member.peer.to_string()),
        "zone" => member.zone.clone(),
        "state" => Some(member.state.to_string()),
        "version" => Some(member.software.to_string()),
        _ => None,
    }
}
