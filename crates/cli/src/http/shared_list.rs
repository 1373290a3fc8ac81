//! The web page's list of the shared keys with a prefix.

use std::time::SystemTime;

use grapevine_cluster::support::PastKind;
use grapevine_cluster::{Key, SharedEntry, SharedKeys};
use grapevine_embed::unix_milliseconds;
use serde::Serialize;

use crate::http::values::listed;

/// The maximum number of shared keys in a response.
const ENTRIES: usize = 200;

#[derive(Serialize)]
pub(super) struct SharedList<'a> {
    /// The prefix that was used.
    prefix: &'a str,
    first: Vec<SharedEntry>,
    count: usize,
    /// What became of the key that the prefix names, if it is gone but still has a history.
    #[serde(skip_serializing_if = "Option::is_none")]
    ending: Option<PastKind>,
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
            || ending(shared, typed).is_some();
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
            ending: ending(shared, prefix),
            similar: if count == 0 { similar(shared, prefix) } else { None },
            now_ms: unix_milliseconds(SystemTime::now()),
        }
    }
}

fn ending(shared: &SharedKeys, key: &str) -> Option<PastKind> {
    if shared.entry_so_far(key).is_some() {
        return None;
    }
    Some(shared.history(key)?.changes.pop()?.change)
}

fn similar(shared: &SharedKeys, prefix: &str) -> Option<Key> {
    let wanted = prefix.trim_matches(['*', '/', '"', '\'']).to_lowercase();
    let mut all = shared.snapshot_so_far("");
    all.retain(|key| key.to_lowercase().contains(&wanted));
    all.entries().next().map(|entry| entry.key)
}
