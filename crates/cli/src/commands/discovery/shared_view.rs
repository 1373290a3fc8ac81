//! The view that `shared watch --exec` passes to its command.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::json;

use crate::client::{Client, field_of, refused};
use crate::commands::discovery::exec::{Effect, Refresh, View};
use crate::commands::json_of;
use crate::commands::link::RETRY_PAUSE;
use crate::commands::scope::Scope;
use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::plain::printable_json;
use crate::protocol::shared::ExportedEntry;

/// Keys, and their values as JSON.
type Values = BTreeMap<String, String>;

#[derive(Default)]
pub struct SharedView {
    /// The values in `json`.
    listed: Values,
    /// The values according to the events.
    reported: Values,
    /// A watch skips changes that cancel each other out. So if a refresh finds a value that no
    /// event has reported, there may be no event when that value is gone, either.
    is_ahead_of_events: bool,
    /// Whether an earlier agent has reported keys, which may be newer than this one's saved keys.
    has_earlier_keys: bool,
    json: Option<String>,
}

impl View for SharedView {
    const SCOPE: Scope = Scope::Shared;

    fn subscribe(&mut self, events: &mut Client, prefix: &str) -> Result<(), Failure> {
        self.reported.clear();
        self.has_earlier_keys = !self.listed.is_empty();
        events.request("shared_watch", &[("prefix", prefix.into())]).map(drop)
    }

    fn observe(&mut self, event: &Object) -> Effect {
        let Some(key) = event.text("key").filter(|_| event.get("event") == "change") else {
            return Effect::MayHaveChanged;
        };
        if event.get("change") == "removed" {
            self.reported.remove(&key);
        } else {
            self.reported.insert(key, json_of(event, "value").to_owned());
        }
        Effect::MayHaveChanged
    }

    fn next_refresh(&self, now: Instant) -> Option<Instant> {
        self.is_ahead_of_events.then_some(now + RETRY_PAUSE)
    }

    fn refresh(&mut self, requests: &mut Client, prefix: &str) -> Result<Refresh, Failure> {
        if self.has_earlier_keys {
            let health = requests.request("health", &[])?;
            if health.get("health") == "joining" {
                return Ok(Refresh::Unready("joining".to_owned()));
            }
        }
        let fields =
            [("prefix", prefix.into()), ("backup", false.into()), ("timeout_ms", 0.into())];
        let reply = requests.exchange("shared_export", &fields)?;
        match reply.object("error") {
            Some(error) if error.get("code") == "not_joined" => {
                Ok(Refresh::Unready("joining".to_owned()))
            }
            Some(error) => Err(refused(&error)),
            None => {
                self.update(field_of(reply, "entries")?);
                Ok(Refresh::Done)
            }
        }
    }

    fn json(&self) -> Option<&str> {
        self.json.as_deref()
    }
}

impl SharedView {
    fn update(&mut self, entries: Vec<ExportedEntry>) {
        let mut values = Values::new();
        let mut objects = Vec::new();
        for ExportedEntry { key, msgpack, writer, written_ms, version, .. } in entries {
            let value = msgpack.to_json();
            let fields =
                json!({"key": key, "value": null, "writer": writer, "written_ms": written_ms});
            let mut object = Object::from(fields);
            object.insert("value", &value);
            object.insert("version", json_text::quoted(&version));
            values.insert(key, value);
            objects.push(object.to_string());
        }
        self.is_ahead_of_events = values != self.reported;
        // Writing the same value again is not a change.
        if self.json.is_none() || values != self.listed {
            self.json = Some(printable_json(format!("[{}]", objects.join(","))) + "\n");
            self.listed = values;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_that_no_event_has_reported_is_read_again() {
        let entries = |msgpack: &str| {
            let entry = json!({"key": "k", "msgpack": msgpack, "writer": "a", "written_ms": 1});
            vec![serde_json::from_value(entry).unwrap()]
        };
        let mut view = SharedView::default();
        view.observe(&json!({"event": "change", "change": "added", "key": "k", "value": 1}).into());
        view.update(entries("Ag=="));
        assert!(view.next_refresh(Instant::now()).is_some());
        view.update(entries("AQ=="));
        assert!(view.next_refresh(Instant::now()).is_none());
    }
}
