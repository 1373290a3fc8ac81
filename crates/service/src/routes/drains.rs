//! The members that an operator has taken out of service. Each is a shared key among the routes.

use std::time::Duration;

use grapevine_cluster::support::milliseconds_if_any;
use grapevine_cluster::{Error, Name, Node, SetOptions, SharedEntry};
use serde::{Deserialize, Serialize};

use crate::routes::Routes;
use crate::routes::record::key_for;

/// A member's drain. Not public API.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Drained {
    /// Who has drained the member, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// How long the drain lasts from now on, if it ends by itself.
    #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    drained: String,
}

impl Drained {
    /// Returns the drain of the member with this name, as far as a node knows.
    pub fn of(node: &Node, name: &Name) -> Option<Drained> {
        let entry = node.shared().entry(&key_of(name))?;
        drained_in(&entry).map(|_| Drained { note: entry.note, ttl: entry.ttl })
    }
}

impl Routes {
    /// Drains a member, and waits until that is safe. Returns its name. Call it after the join.
    pub(crate) fn drain(
        &self,
        member: Name,
        Drained { note, ttl }: Drained,
    ) -> Result<Name, Error> {
        let name = self.node.member(&member).ok_or(Error::unknown_peer(member))?.name;
        let key = key_of(&name);
        let mut edit = self.shared.edit(&key);
        if let Some(note) = &note {
            edit = edit.note(note);
        }
        let stored = Stored { drained: name.to_string() };
        self.confirm(&edit.set_with(&stored, SetOptions::new().ttl(ttl))?)?;
        Ok(name)
    }

    /// Ends a drain, even if its member has been forgotten. Otherwise like [`Routes::drain`].
    pub(crate) fn undrain(&self, member: Name) -> Result<Name, Error> {
        let name = match self.node.member(&member) {
            _ if Drained::of(&self.node, &member).is_some() => member,
            Some(known) => known.name,
            None => return Err(Error::unknown_peer(member)),
        };
        self.confirm(&self.shared.delete(&key_of(&name))?)?;
        Ok(name)
    }
}

/// Returns the member that an entry drains, if any.
pub(super) fn drained_in(entry: &SharedEntry) -> Option<Name> {
    let name = Name::from(entry.decode::<Stored>().ok()?.drained.as_str());
    (key_of(&name) == *entry.key).then_some(name)
}

/// No pattern is written with a `#` outside quotes.
fn key_of(name: &Name) -> String {
    key_for(&format!("#drain/{name}"))
}
