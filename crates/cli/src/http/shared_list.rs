//! The web page's list of the shared keys with a prefix.

use std::time::SystemTime;

use grapevine_cluster::{Key, SharedEntry, SharedKeys};
use grapevine_embed::unix_milliseconds;
use serde::Serialize;

use crate::http::values::listed;

/// The maximum number of shared keys in a response.
const ENTRIES: usize = 200;
/// How many keys are searched for a suggestion.
const SEARCHED: usize = 2_000;

#[derive(Serialize)]
pub(super) struct SharedList<'a> {
    /// The prefix that was used.
    prefix: &'a str,
    first: Vec<SharedEntry>,
    count: usize,
    /// Whether the prefix is itself a key that is gone, but still has a history.
    was_key: bool,
    /// A key that contains the prefix, if none starts with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    similar: Option<Key>,
    /// The agent's clock, to which the page compares the entries' times.
    now_ms: u64,
}

impl<'a> SharedList<'a> {
    /// Lists the keys. Spaces around the prefix only count if a key really has them.
    pub(super) fn new(shared: &SharedKeys, typed: &'a str) -> SharedList<'a> {
        let is_exact = typed == typed.trim()
            || shared.snapshot_so_far(typed).count() > 0
            || was_key(shared, typed);
        let prefix = if is_exact { typed } else { typed.trim() };
        let all = shared.snapshot_so_far(prefix);
        let count = all.count();
        let mut first: Vec<SharedEntry> = all.entries().take(ENTRIES).collect();
        for entry in &mut first {
            entry.value = listed(&entry.value.to_string());
        }
        SharedList {
            prefix,
            first,
            count,
            was_key: was_key(shared, prefix),
            similar: if count == 0 { similar(shared, prefix) } else { None },
            now_ms: unix_milliseconds(SystemTime::now()),
        }
    }
}

fn was_key(shared: &SharedKeys, key: &str) -> bool {
    shared.entry_so_far(key).is_none()
        && shared.history(key).is_some_and(|it| !it.changes.is_empty())
}

fn similar(shared: &SharedKeys, prefix: &str) -> Option<Key> {
    let wanted = prefix.trim_matches(['*', '/', '"', '\'']).to_lowercase();
    let all = shared.snapshot_so_far("");
    all.entries()
        .take(SEARCHED)
        .map(|entry| entry.key)
        .find(|key| key.to_lowercase().contains(&wanted))
}
