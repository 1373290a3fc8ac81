//! How a route is stored in the shared table.

use grapevine_cluster::SharedEntry;
use serde::{Deserialize, Serialize};

use crate::pattern::Pattern;
use crate::route_keys::key_for;

/// Whose calls a record is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    Cluster,
    /// Other members never see a provider of a private pattern, so it must not fail their calls.
    Member,
}

/// A record's pattern, and the name of its member if it only holds for one.
pub(super) type Slot = (Pattern, Option<String>);

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) pattern: Pattern,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) member: Option<String>,
    /// The action that has caused the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) hides: Option<Pattern>,
    /// A deletion wouldn't do, because the pattern would be recorded again while it has a provider.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) retired: bool,
}

impl Record {
    pub(super) fn retirement(pattern: &Pattern) -> Record {
        Record { pattern: pattern.clone(), member: None, hides: None, retired: true }
    }

    /// Returns `None` unless the entry is a record, and has the key that belongs to it.
    pub(super) fn of(entry: &SharedEntry) -> Option<Record> {
        entry.decode().ok().filter(|record: &Record| record.key() == *entry.key)
    }

    pub(super) fn slot(&self) -> Slot {
        (self.pattern.clone(), self.member.clone())
    }

    pub(super) fn key(&self) -> String {
        match &self.member {
            Some(member) => key_for(&format!("{} on {member}", self.pattern)),
            None => key_for(&self.pattern.to_string()),
        }
    }
}
