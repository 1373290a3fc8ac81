//! The two kinds of keys, and advice for a user who finds nothing where they expected a key.

use serde_json::json;

use super::note;
use crate::client::{Client, refused};
use crate::failure::Failure;
use crate::json_text::Object;

const WILDCARDS: [char; 3] = ['*', '?', '['];

/// The keys that a command is about.
#[derive(Clone, Copy, PartialEq)]
pub enum Scope {
    Members,
    Shared,
}

impl Scope {
    pub fn get_request(self) -> &'static str {
        match self {
            Scope::Members => "get",
            Scope::Shared => "shared_get",
        }
    }

    pub fn watch_request(self) -> &'static str {
        match self {
            Scope::Members => "watch",
            Scope::Shared => "shared_watch",
        }
    }

    /// Converts the error of a `get`, and adds where to find the key if it exists elsewhere.
    pub fn explain_get(self, client: &mut Client, key: &str, error: &Object) -> Failure {
        if error.get("code") != "not_found" {
            return refused(error);
        }
        let message = error.text("message").unwrap_or_default();
        Failure::Failed(format!("{message}{}", self.advice_on_key(client, key, "get")))
    }

    /// Says that a key didn't exist. If it seems to stand for several keys, this returns an error
    /// reply instead, because the user would take success to mean that they are gone.
    pub fn explain_delete(self, client: &mut Client, key: &str) -> Option<Object> {
        let prefix = key.split('*').next().unwrap_or_default();
        // Deleting `job/1` twice must succeed even if there is a `job/10`.
        let is_group = prefix != key || key.ends_with(['/', '.', ':', '-', '_']);
        if is_group && self.has_prefix(client, prefix) {
            let message = format!(
                "there is no key `{key}`, and keys can't be deleted by prefix; list them with \
                 `grapevine {} {prefix}`, and delete each one",
                self.list_command()
            );
            let error = json!({"code": "not_found", "message": message});
            return Some(json!({"error": error}).into());
        }
        let advice = self.advice_on_key(client, key, "delete");
        note(&match self {
            Scope::Members => format!("nothing to delete, because there is no key `{key}`{advice}"),
            Scope::Shared => format!(
                "this agent has no key `{key}`, but records the deletion in case a write is still \
                 on its way{advice}"
            ),
        });
        None
    }

    /// Points out a likely mistake behind a list that came back empty.
    pub fn explain_empty_list(self, client: &mut Client, prefix: &str) {
        if let Some(advice) = self.advice_on_prefix(client, prefix, self.other().list_command()) {
            note(&advice);
        }
    }

    /// Points out a likely mistake if nothing matches. It isn't an error, because the keys may
    /// still appear.
    pub fn explain_empty_watch(self, client: &mut Client, prefix: &str) {
        let command = self.other().watch_request().replace('_', " ");
        if let Some(advice) = self.advice_on_prefix(client, prefix, &command)
            && !self.has_prefix(client, prefix)
        {
            note(&advice);
        }
    }

    /// Points out a likely mistake behind an empty history, such as a prefix in place of a key.
    pub fn explain_empty_history(self, client: &mut Client, key: &str) {
        let advice = self.advice_on_key(client, key, "history");
        if !advice.is_empty() {
            note(&format!("a history is about one shared key, and there is no `{key}`{advice}"));
        }
    }

    fn advice_on_prefix(self, client: &mut Client, prefix: &str, command: &str) -> Option<String> {
        let problem = format!("no {} start with `{prefix}`", self.noun());
        let other = self.other();
        if !prefix.is_empty() && other.has_prefix(client, prefix) {
            return Some(format!("{problem}, but {} do; use `grapevine {command}`", other.noun()));
        }
        prefix.contains(WILDCARDS).then(|| format!("{problem}; wildcards aren't supported"))
    }

    /// Returns a clause to append to a message about a missing key, which may be empty.
    fn advice_on_key(self, client: &mut Client, key: &str, verb: &str) -> String {
        let directory = format!("{}/", key.trim_end_matches(['*', '/']));
        if self == Scope::Members && look_up(client, "shared_get", "key", key).has("ok") {
            format!("; it is a shared key, so use `grapevine shared {verb}`")
        } else if look_up(client, "find", "key", key).items("found").next().is_some() {
            format!("; `grapevine find --key {key}` lists the members that have such a key")
        } else if self.has_prefix(client, &directory) {
            format!("; `grapevine {} {directory}` lists the keys under it", self.list_command())
        } else {
            String::new()
        }
    }

    fn has_prefix(self, client: &mut Client, prefix: &str) -> bool {
        let (request, field) = match self {
            Scope::Members => ("find", "found"),
            Scope::Shared => ("shared_list", "entries"),
        };
        look_up(client, request, "prefix", prefix).items(field).next().is_some()
    }

    fn other(self) -> Scope {
        match self {
            Scope::Members => Scope::Shared,
            Scope::Shared => Scope::Members,
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Scope::Members => "members' keys",
            Scope::Shared => "shared keys",
        }
    }

    fn list_command(self) -> &'static str {
        match self {
            Scope::Members => "find",
            Scope::Shared => "shared list",
        }
    }
}

/// Points out that changing a member's key leaves a shared key of the same name as it is.
pub fn warn_if_shared(client: &mut Client, key: &str, verb: &str) {
    if look_up(client, "shared_get", "key", key).has("ok") {
        note(&format!(
            "the shared key `{key}` is unchanged, because this only changes the member's own key; \
             for the shared one, use `grapevine shared {verb}`"
        ));
    }
}

/// Does what [`Scope::explain_delete`] does, before the deletion, if the agent lacks this key.
pub fn check_own_key(client: &mut Client, key: &str) -> Option<Object> {
    if look_up(client, "get", "key", key).has("ok") {
        return None;
    }
    Scope::Members.explain_delete(client, key)
}

/// Whether a reply says that there is no such key.
pub fn is_missing(reply: &Object) -> bool {
    reply.object("error").is_some_and(|error| error.get("code") == "not_found")
}

/// Asks what the agent knows right now. Advice isn't worth a wait or an error.
fn look_up(client: &mut Client, request: &str, field: &str, text: &str) -> Object {
    let reply = client.request(request, &[(field, text.into()), ("partial", true.into())]);
    reply.unwrap_or_default()
}
