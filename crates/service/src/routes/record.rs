//! How a route is stored in the shared table.

use std::collections::BTreeSet;

use grapevine_cluster::{SharedEntry, Value};
use serde::{Deserialize, Serialize};

use crate::pattern::Pattern;
use crate::rooms::Room;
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

/// The patterns that share a quota, because they hide the same action and have the same keys. So
/// the patterns of many hosts or jobs leave room for a tenant's.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Family {
    hidden: Option<Pattern>,
    keys: Vec<Box<str>>,
}

/// A pattern's record or retirement, in the table or in a backup. Not public API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "an object with a `pattern`")]
pub struct Record {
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

impl Reach {
    pub(super) const ALL: [Reach; 2] = [Reach::Cluster, Reach::Member];

    pub(super) fn room(self) -> Room {
        match self {
            Reach::Cluster => Room::Records,
            Reach::Member => Room::MemberRecords,
        }
    }
}

impl Family {
    pub(super) fn new(hidden: Option<&Pattern>, pattern: &Pattern) -> Family {
        let keys = pattern.pairs().map(|(key, _)| key.into()).collect();
        Family { hidden: hidden.cloned(), keys }
    }

    /// Returns the lower bound of the families that hide an action.
    pub(super) fn first_of(hidden: &Pattern) -> Family {
        Family { hidden: Some(hidden.clone()), keys: Vec::new() }
    }

    pub(super) fn hidden(&self) -> Option<&Pattern> {
        self.hidden.as_ref()
    }
}

impl Record {
    /// Returns the records that are in force among the keys and values under the routes' prefix.
    pub fn for_backup<'a>(entries: impl Iterator<Item = (&'a str, &'a Value)>) -> Vec<Record> {
        let mut records = Vec::from_iter(entries.filter_map(|(key, it)| Record::read(key, it)));
        let retirements = records.iter().filter(|it| it.room() == Room::Retirements);
        let retired = BTreeSet::from_iter(retirements.map(|it| it.pattern.clone()));
        records.retain(|it| !it.retired && !retired.contains(&it.pattern));
        records
    }

    pub(super) fn retirement(pattern: &Pattern) -> Record {
        Record { pattern: pattern.clone(), member: None, hides: None, retired: true }
    }

    /// Returns `None` unless the entry is a record, and has the key that belongs to it.
    pub(super) fn of(entry: &SharedEntry) -> Option<Record> {
        Record::read(&entry.key, &entry.value)
    }

    fn read(key: &str, value: &Value) -> Option<Record> {
        value.decode().ok().filter(|record: &Record| record.key() == key)
    }

    pub(super) fn room(&self) -> Room {
        match self.member {
            Some(_) => Room::MemberRecords,
            None if self.retired => Room::Retirements,
            None => Room::Records,
        }
    }

    pub(super) fn family(&self) -> Family {
        Family::new(self.hides.as_ref(), &self.pattern)
    }

    pub(super) fn slot(&self) -> Slot {
        (self.pattern.clone(), self.member.clone())
    }

    pub(super) fn key(&self) -> String {
        match &self.member {
            Some(member) => key_for(&format!("{} on {member}", self.pattern.canonical())),
            None => key_for(&self.pattern.canonical().to_string()),
        }
    }
}
