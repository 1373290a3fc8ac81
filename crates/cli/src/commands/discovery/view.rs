//! The view that `watch --exec` passes to its command.
//!
//! A key that its member has deleted leaves the view immediately. But keys also go missing while an
//! agent restarts, here or on their own host, although the applications behind them keep running.
//! Those keys *linger*: they stay in the view for a while, so that nothing changes if they return.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::client::{Client, Field};
use crate::commands::discovery::exec::{Effect, Refresh, View};
use crate::commands::json_of;
use crate::commands::link::{RETRY_PAUSE, earliest};
use crate::commands::scope::Scope;
use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::plain::printable_json;
use crate::shell;

/// The replies to a `find` request and to the `members` request that follows it.
struct Snapshot {
    /// A JSON list.
    entries: String,
    members: Vec<Value>,
    /// The time that both requests took together.
    duration: Duration,
}

pub struct MemberView {
    linger: Duration,
    entries: BTreeMap<Place, Listed>,
    /// `None` before the first snapshot.
    json: Option<String>,
}

/// A member keeps its name when it restarts at another address.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    name: String,
    key: String,
}

struct Listed {
    /// The entry as JSON, without its version and TTL, which change even when the value doesn't.
    json: String,
    peer: String,
    /// The generation of the member that had the entry, if that is known.
    generation: Option<u64>,
    /// Set while the entry is missing.
    lingers_until: Option<Instant>,
    /// Whether an event has reported that this generation deleted the entry.
    was_deleted: bool,
}

impl View for MemberView {
    const SCOPE: Scope = Scope::Members;

    fn subscribe(&mut self, events: &mut Client, prefix: &str) -> Result<(), Failure> {
        events.request("events", &[("prefix", prefix.into())]).map(drop)
    }

    fn refresh(&mut self, requests: &mut Client, prefix: &str) -> Result<Refresh, Failure> {
        if let Some(state) = unready_state(requests)? {
            return Ok(Refresh::Unready(state));
        }
        if requests.request("health", &[])?.has("restoring") {
            return Ok(Refresh::Unready("starting".to_owned()));
        }
        let start = Instant::now();
        let snapshot = Snapshot {
            entries: list(requests, "find", &[("prefix", prefix.into())], "found")?,
            members: serde_json::from_str(&list(requests, "members", &[], "members")?)
                .map_err(Failure::failed)?,
            duration: start.elapsed(),
        };
        // The agent may have begun to leave in the meantime.
        if let Some(state) = unready_state(requests)? {
            return Ok(Refresh::Unready(state));
        }
        self.update(&snapshot, Instant::now());
        Ok(Refresh::Done)
    }

    /// The entries as one line of JSON, sorted by name and key. Equal views have equal text.
    fn json(&self) -> Option<&str> {
        self.json.as_deref()
    }

    /// A refresh is due when an entry has lingered long enough, or while its generation is unknown.
    /// No event says that a restarted member has confirmed a value.
    fn next_refresh(&self, now: Instant) -> Option<Instant> {
        earliest(self.entries.values().map(|listed| {
            listed.lingers_until.or(listed.generation.is_none().then_some(now + RETRY_PAUSE))
        }))
    }

    /// Records an event. If a member deletes a key and then leaves, the next snapshot alone can't
    /// tell that from a key that went missing with its member.
    fn observe(&mut self, event: &Object) -> Effect {
        let Some(listed) = self.entries.get_mut(&Place::of(event)) else {
            return Effect::MayHaveChanged;
        };
        let generation = event.get("generation").as_u64();
        match text(&event.get("event")) {
            "update" if event.get("version") != 0 => {
                let is_present = !listed.was_deleted && listed.lingers_until.is_none();
                if is_present && listed.generation == generation && listed.json == shown(event) {
                    return Effect::None;
                }
                listed.generation = generation;
                listed.was_deleted = false;
            }
            // A later generation reports the keys that it no longer has as deleted, too.
            "delete" | "expire" => listed.was_deleted |= generation == listed.generation,
            _ => {}
        }
        Effect::MayHaveChanged
    }
}

impl MemberView {
    pub fn new(linger: Duration) -> Result<MemberView, Failure> {
        if !linger.is_zero() {
            shell::check_time("--linger", linger)?;
        }
        Ok(MemberView { linger, entries: BTreeMap::new(), json: None })
    }

    fn update(&mut self, snapshot: &Snapshot, now: Instant) {
        // Ignore members that changed between the two requests, because their state may not match
        // the entries.
        let settled = snapshot.members.iter().filter(|member| since(member) > snapshot.duration);
        let members: HashMap<&str, &Value> =
            settled.map(|member| (text(&member["peer"]), member)).collect();
        let member_at = |peer: &str| members.get(peer).copied();
        let found = json_text::items(&snapshot.entries).map(Object::of).map(|entry| {
            let peer = entry.text("peer").unwrap_or_default();
            (Place::of(&entry), Listed::new(&entry, member_at(&peer), peer))
        });
        let earlier = std::mem::replace(&mut self.entries, found.collect());
        for (place, mut listed) in earlier {
            if listed.was_deleted || self.entries.contains_key(&place) {
                continue;
            }
            let time = listed.time_to_linger(member_at(&listed.peer), self.linger);
            if *listed.lingers_until.get_or_insert(now + time) > now {
                self.entries.insert(place, listed);
            }
        }
        let entries = Vec::from_iter(self.entries.values().map(|listed| listed.json.as_str()));
        self.json = Some(printable_json(format!("[{}]", entries.join(","))) + "\n");
    }
}

impl Place {
    fn of(entry: &Object) -> Place {
        let [name, key] = ["name", "key"].map(|field| entry.text(field).unwrap_or_default());
        Place { name, key }
    }
}

impl Listed {
    fn new(entry: &Object, member: Option<&Value>, peer: String) -> Listed {
        // Version 0 marks a value from before its member restarted.
        let owner = member.filter(|_| entry.get("version") != 0);
        Listed {
            json: shown(entry),
            peer,
            generation: owner.and_then(|member| member["generation"].as_u64()),
            lingers_until: None,
            was_deleted: false,
        }
    }

    /// How long to keep an entry that has just gone missing, given its member as it is now.
    fn time_to_linger(&self, member: Option<&Value>, linger: Duration) -> Duration {
        // After a restart, the local agent may not have met this member yet.
        let Some(member) = member else { return linger };
        let is_same_process = member["generation"].as_u64() == self.generation;
        if is_same_process && member["state"] == "alive" {
            return Duration::ZERO;
        }
        linger.saturating_sub(since(member))
    }
}

/// The fields of an entry or an `update` event that the command gets.
fn shown(entry: &Object) -> String {
    let mut shown = Object::default();
    for field in ["name", "peer", "key", "value"] {
        shown.insert(field, json_of(entry, field));
    }
    shown.to_string()
}

fn unready_state(requests: &mut Client) -> Result<Option<String>, Failure> {
    let reply = requests.request("health", &[])?;
    Ok((reply.get("ready") != true).then(|| reply.text("health").unwrap_or_default()))
}

/// Sends a request, and returns the list in one field of its reply, as JSON.
fn list(
    requests: &mut Client,
    name: &str,
    fields: &[(&str, Field)],
    field: &str,
) -> Result<String, Failure> {
    match requests.request(name, fields)?.json(field) {
        Some(list) if list.starts_with('[') => Ok(list.to_owned()),
        _ => Err(Failure::Failed(format!("its reply to `{name}` has no `{field}`"))),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The time since a member started or changed state.
fn since(member: &Value) -> Duration {
    Duration::from_millis(member["since_ms"].as_u64().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LINGER: Duration = Duration::from_secs(5);
    const EMPTY: Option<&str> = Some("[]\n");
    const FULL: Option<&str> =
        Some("[{\"name\":\"web\",\"peer\":\"p\",\"key\":\"k\",\"value\":1}]\n");

    fn member(state: &str, generation: u64, since_ms: u64) -> Vec<Value> {
        vec![json!({"peer": "p", "state": state, "generation": generation, "since_ms": since_ms})]
    }

    fn with_entry(version: u64, members: Vec<Value>) -> Snapshot {
        let entry = json!({"peer": "p", "name": "web", "key": "k", "value": 1, "version": version});
        Snapshot { entries: format!("[{entry}]"), members, duration: Duration::ZERO }
    }

    fn without_entry(members: Vec<Value>) -> Snapshot {
        Snapshot { entries: "[]".to_owned(), members, duration: Duration::ZERO }
    }

    #[test]
    fn missing_entry_lingers_unless_its_member_has_deleted_it() {
        for (version, members, lingers) in [
            (2, member("alive", 1, 10), false),
            (2, member("left", 1, 10), true),
            (2, member("failed", 1, 10), true),
            (2, member("alive", 2, 10), true),
            (2, member("alive", 2, 60_000), false),
            (2, member("alive", 1, 0), true),
            (2, Vec::new(), true),
            (0, member("alive", 1, 10), true),
        ] {
            let now = Instant::now();
            let mut view = MemberView::new(LINGER).unwrap();
            view.update(&with_entry(version, member("alive", 1, 10)), now);
            view.update(&without_entry(members.clone()), now);
            assert_eq!(view.json(), if lingers { FULL } else { EMPTY }, "{version} {members:?}");
        }
    }

    #[test]
    fn entry_that_was_deleted_before_its_member_left_does_not_linger() {
        for (events, expected) in [
            (&[("delete", 1)][..], EMPTY),
            (&[("expire", 1)], EMPTY),
            (&[("delete", 1), ("update", 1)], FULL),
            (&[("delete", 2)], FULL),
            (&[("delete", 2), ("update", 2), ("delete", 2)], EMPTY),
        ] {
            let now = Instant::now();
            let mut view = MemberView::new(LINGER).unwrap();
            view.update(&with_entry(2, member("alive", 1, 10)), now);
            for (event, generation) in events {
                view.observe(
                    &json!({"event": event, "name": "web", "key": "k", "generation": generation})
                        .into(),
                );
            }
            view.update(&without_entry(member("left", 2, 10)), now);
            assert_eq!(view.json(), expected, "{events:?}");
        }
    }

    #[test]
    fn only_a_renewal_of_a_present_entry_has_no_effect() {
        let update = |value: u64, generation: u64| {
            Object::from(json!({
                "event": "update", "name": "web", "peer": "p", "key": "k", "value": value,
                "generation": generation, "version": 3,
            }))
        };
        let present = || {
            let mut view = MemberView::new(LINGER).unwrap();
            view.update(&with_entry(2, member("alive", 1, 10)), Instant::now());
            view
        };
        assert_eq!(present().observe(&update(1, 1)), Effect::None);
        assert_eq!(present().observe(&update(2, 1)), Effect::MayHaveChanged);
        assert_eq!(present().observe(&update(1, 2)), Effect::MayHaveChanged);

        let mut expired = present();
        let expiry = json!({"event": "expire", "name": "web", "key": "k", "generation": 1});
        assert_eq!(expired.observe(&expiry.into()), Effect::MayHaveChanged);
        assert_eq!(expired.observe(&update(1, 1)), Effect::MayHaveChanged);
        for members in [member("failed", 1, 10), member("alive", 1, 10)] {
            let mut missing = present();
            missing.update(&without_entry(members), Instant::now());
            assert_eq!(missing.observe(&update(1, 1)), Effect::MayHaveChanged);
        }
    }

    #[test]
    fn further_restarts_do_not_extend_the_time() {
        let now = Instant::now();
        let mut view = MemberView::new(LINGER).unwrap();
        view.update(&with_entry(2, member("alive", 1, 10)), now);
        view.update(&without_entry(member("alive", 2, 10)), now);
        view.update(&without_entry(member("alive", 3, 10)), now + LINGER / 2);
        assert_eq!(view.json(), FULL);
        assert!(view.next_refresh(now).is_some_and(|time| time <= now + LINGER));
        view.update(&without_entry(member("alive", 4, 10)), now + LINGER);
        assert_eq!(view.json(), EMPTY);
    }

    #[test]
    fn entry_that_returns_stops_lingering() {
        let now = Instant::now();
        let mut view = MemberView::new(LINGER).unwrap();
        view.update(&with_entry(2, member("alive", 1, 10)), now);
        view.update(&without_entry(member("left", 1, 10)), now);
        view.update(&with_entry(7, member("alive", 2, 10)), now);
        assert_eq!(view.json(), FULL);
        assert_eq!(view.next_refresh(now), None);
    }
}
