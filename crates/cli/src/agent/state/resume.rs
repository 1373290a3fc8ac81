//! Helps clients carry on after an agent restart.
//!
//! A client only replays what it had asked for and what it was told. Deciding when the view can be
//! trusted and what has changed is up to the agent.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::support::PastKind;
use grapevine_cluster::{Change, Entry, SharedEntry, SharedKeys, Watch};
use grapevine_embed::unix_milliseconds;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Number, json};

use crate::agent::state::quota::Share;
use crate::json_text::{self, Object};
use crate::plain::printable_json;
use crate::protocol::{Fields, Json, ReplyError, fields_of, line};

/// For this long after startup, keys wait for their clients to restore them, and calls on resumed
/// connections wait for their action to be offered.
pub const SETTLE_TIME: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resume {
    pub waited_ms: Option<u64>,
    /// Whether this is the client's first agent after all.
    #[serde(default)]
    pub first: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Known {
    entries: Vec<Json>,
}

/// The entries that an earlier agent reported to a client, by peer and key.
#[derive(Default)]
pub struct KnownView {
    entries: BTreeMap<Arc<Place>, Arc<str>>,
    memory: Vec<Share>,
    pool: KnownPool,
}

/// The entries of all known views, as JSON. Many watches resume at once, with much the same ones.
#[derive(Clone, Default)]
pub struct KnownPool(Arc<Mutex<HashMap<Arc<str>, Arc<Place>>>>);

/// What identifies an entry in a view.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// `None` for a shared key.
    peer: Option<String>,
    key: String,
}

/// An entry that a watch reports: a member's key, or a shared one.
pub trait Watched: Serialize {
    fn place(&self) -> Place;

    fn value(&self) -> &grapevine_cluster::Value;

    /// Whether this entry continues the known entry in its place, rather than replacing it.
    fn continues(&self, known: &str) -> bool;
}

impl Watched for Entry {
    fn place(&self) -> Place {
        Place { peer: Some(self.peer.to_string()), key: self.key.to_string() }
    }

    fn value(&self) -> &grapevine_cluster::Value {
        &self.value
    }

    /// A member with another name may have taken over the address.
    fn continues(&self, known: &str) -> bool {
        let name = json_text::field(known, "name").and_then(json_text::string);
        name.is_none_or(|name| self.name == name.as_str())
    }
}

impl Watched for SharedEntry {
    fn place(&self) -> Place {
        Place { peer: None, key: self.key.to_string() }
    }

    fn value(&self) -> &grapevine_cluster::Value {
        &self.value
    }

    fn continues(&self, _: &str) -> bool {
        true
    }
}

impl Known {
    pub fn parse(name: &str, fields: Fields<'_>) -> Result<Known, ReplyError> {
        let texts = json_text::items(fields.get("entries").copied().unwrap_or_default());
        let mut known: Known = fields_of(name, fields)?;
        known.entries = texts.map(|text| Json(text.to_owned())).collect();
        Ok(known)
    }

    /// Estimates the memory that the entries take in a [`KnownView`].
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.0.len() + 256).sum::<usize>() + 256
    }
}

impl KnownPool {
    fn intern(&self, entry: &str) -> Option<(Arc<Place>, Arc<str>)> {
        let mut pool = self.0.lock();
        if !pool.contains_key(entry) && entry.starts_with('{') {
            pool.insert(entry.into(), Arc::new(serde_json::from_str(entry).ok()?));
        }
        pool.get_key_value(entry).map(|(entry, place)| (place.clone(), entry.clone()))
    }
}

impl KnownView {
    pub fn add(&mut self, known: Known, memory: Share, pool: &KnownPool) -> Result<(), ReplyError> {
        self.memory.push(memory);
        self.pool = pool.clone();
        for entry in known.entries {
            let Some((place, entry)) = pool.intern(&entry.0) else {
                let text = "known: each entry must be an object with a `key`, and a `peer` unless \
                            the key is shared";
                return Err(ReplyError::new("bad_request", text));
            };
            self.entries.insert(place, entry);
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Takes the current entries from a new watch, and returns the lines that bring the client up
    /// to date. Removals come first, as they do in a watch.
    pub fn catch_up<E: Watched>(
        mut self,
        watch: &Watch<E>,
        shared: &SharedKeys,
    ) -> impl Iterator<Item = String> {
        let mut changes = Vec::new();
        // Once nothing is left to remove, the watch can report the other entries itself.
        while !self.entries.is_empty()
            && let Some(Change::Added(entry)) = watch.next_found()
        {
            let place = entry.place();
            match self.entries.get(&place).cloned() {
                Some(known) if entry.continues(&known) => {
                    self.entries.remove(&place);
                    let earlier = json_text::field(&known, "value").unwrap_or("null");
                    let value = serde_json::to_string(entry.value()).unwrap_or_default();
                    if !grapevine_service::json::is_same(earlier, &value, is_same_number) {
                        changes.push(Change::Updated(entry));
                    }
                }
                _ => changes.push(Change::Added(entry)),
            }
        }
        let removals = std::iter::from_fn(move || {
            let (place, known) = self.entries.pop_first()?;
            let removal = place.peer.is_none().then(|| missed_removal(shared, &place.key, &known));
            Some(removal_line(&known, removal.flatten()))
        });
        removals.chain(changes.into_iter().map(change_line))
    }
}

impl Drop for KnownView {
    fn drop(&mut self) {
        self.entries.clear();
        let mut pool = self.pool.0.lock();
        pool.retain(|entry, _| Arc::strong_count(entry) > 1);
        pool.shrink_to_fit();
    }
}

/// Formats a change reported by a watch.
pub fn change_line<E: Serialize>(change: Change<E>) -> String {
    #[derive(Serialize)]
    #[serde(tag = "event", rename = "change")]
    struct ChangeLine<E> {
        #[serde(flatten)]
        change: Change<E>,
    }
    line(&ChangeLine { change })
}

/// Says what has become of a known shared key, as a watch would have, if its tombstone shows that.
fn missed_removal(shared: &SharedKeys, key: &str, known: &str) -> Option<Object> {
    let last = shared.history(key)?.changes.pop()?;
    if last.change == PastKind::Deleted {
        let written_ms = unix_milliseconds(last.written);
        let mut removal = Object::from(
            json!({"cause": "deleted", "writer": last.writer, "written_ms": written_ms}),
        );
        if let Some(note) = &last.note {
            removal.insert("note", json_text::quoted(note));
        }
        return Some(removal);
    }
    // The tombstone of an expiry keeps the version of the value.
    let version = json_text::field(known, "version").and_then(json_text::string);
    let is_known_write =
        version == Some(last.version) && json_text::field(known, "ttl_ms").is_some();
    (last.change == PastKind::Expired || is_known_write).then(|| json!({"cause": "expired"}).into())
}

/// Reports that a known entry is gone.
fn removal_line(known: &str, removal: Option<Object>) -> String {
    let mut line = r#"{"event":"change","change":"removed""#.to_owned();
    for (name, json) in json_text::fields(known) {
        if name != "event" && name != "change" && name != "removal" {
            line.extend([",", &json_text::quoted(&name), ":", json]);
        }
    }
    line.extend(removal.map(|removal| format!(r#","removal":{removal}"#)));
    printable_json(line + "}") + "\n"
}

/// A client's JSON parser can turn `1.0` into `1`.
fn is_same_number(known: &Number, current: &Number) -> bool {
    (known.is_f64() || current.is_f64()) && known.as_f64() == current.as_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_share_their_entries_until_the_last_one_is_dropped() {
        let pool = KnownPool::default();
        let [first, second] = [(); 2].map(|()| KnownView {
            entries: pool.intern(r#"{"key":"k"}"#).into_iter().collect(),
            memory: Vec::new(),
            pool: pool.clone(),
        });
        assert_eq!(pool.0.lock().keys().map(Arc::strong_count).sum::<usize>(), 3);
        drop(first);
        assert_eq!(pool.0.lock().len(), 1);
        drop(second);
        assert!(pool.0.lock().is_empty());
    }
}
