//! Helps clients carry on after an agent restart.
//!
//! A client only replays what it had asked for and what it was told. Deciding when the view can be
//! trusted and what has changed is up to the agent.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine::{Change, Entry, SharedEntry, Watch};
use grapevine_service::json;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::agent::quota::Share;
use crate::protocol::{ReplyError, line};

/// For this long after startup, keys wait for their clients to restore them, and calls on resumed
/// connections wait for their action to be offered.
pub const SETTLE_TIME: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Known {
    entries: Vec<Box<RawValue>>,
}

/// The entries that an earlier agent reported to a client, by peer and key.
#[derive(Default)]
pub struct KnownView {
    entries: BTreeMap<Place, Box<RawValue>>,
    memory: Vec<Share>,
}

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

    fn value(&self) -> &grapevine::Value;

    /// Whether this entry continues the known entry in its place, rather than replacing it.
    fn continues(&self, known: &Value) -> bool;
}

impl Watched for Entry {
    fn place(&self) -> Place {
        Place { peer: Some(self.peer.to_string()), key: self.key.to_string() }
    }

    fn value(&self) -> &grapevine::Value {
        &self.value
    }

    /// A member with another name may have taken over the address.
    fn continues(&self, known: &Value) -> bool {
        known["name"].as_str().is_none_or(|name| self.name == name)
    }
}

impl Watched for SharedEntry {
    fn place(&self) -> Place {
        Place { peer: None, key: self.key.to_string() }
    }

    fn value(&self) -> &grapevine::Value {
        &self.value
    }

    fn continues(&self, _: &Value) -> bool {
        true
    }
}

impl Known {
    /// Estimates the memory that the entries take in a [`KnownView`].
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.get().len() + 256).sum::<usize>() + 256
    }
}

impl KnownView {
    pub fn add(&mut self, known: Known, memory: Share) -> Result<(), ReplyError> {
        self.memory.push(memory);
        for entry in known.entries {
            let place = serde_json::from_str(entry.get()).ok();
            let Some(place) = place.filter(|_| entry.get().starts_with('{')) else {
                let text = "known: each entry must be an object with a `key`, and a `peer` unless \
                            the key is shared";
                return Err(ReplyError::new("bad_request", text));
            };
            self.entries.insert(place, entry);
        }
        Ok(())
    }

    /// Takes the current entries from a new watch, and returns the lines that bring the client up
    /// to date. Removals come first, as they do in a watch.
    pub fn catch_up<E: Watched>(self, watch: &Watch<E>) -> Vec<String> {
        let mut current = BTreeMap::new();
        // A watch starts with an addition for each entry. Any other change is live already.
        let live = loop {
            match watch.try_recv() {
                Ok(Change::Added(entry)) => {
                    current.insert(entry.place(), entry);
                }
                other => break other.ok(),
            }
        };
        let mut lines = Vec::new();
        let mut changes = Vec::new();
        for (place, known) in self.entries {
            let mut known = json::parse(known.get()).unwrap_or_default();
            match current.remove(&place) {
                Some(entry) if entry.continues(&known) => {
                    let value = json::parse(line(entry.value())).unwrap_or_default();
                    if !is_same_value(&known["value"], &value) {
                        changes.push(Change::Updated(entry));
                    }
                }
                successor => {
                    known["event"] = "change".into();
                    known["change"] = "removed".into();
                    lines.push(line(&known));
                    changes.extend(successor.map(Change::Added));
                }
            }
        }
        changes.extend(current.into_values().map(Change::Added));
        changes.extend(live);
        lines.extend(changes.into_iter().map(change_line));
        lines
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

/// Compares values that may have been through a client's JSON parser, which can reorder fields and
/// turn `1.0` into `1`.
fn is_same_value(known: &Value, current: &Value) -> bool {
    match (known, current) {
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => {
            a.as_f64() == b.as_f64()
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_same_value(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            let is_in_b = |(key, a)| b.get::<String>(key).is_some_and(|b| is_same_value(a, b));
            a.len() == b.len() && a.iter().all(is_in_b)
        }
        _ => known == current,
    }
}
