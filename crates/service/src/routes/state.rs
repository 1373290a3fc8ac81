//! Decides which patterns are expected, from the records and the actions that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use grapevine_cluster::{Key, Name};

use crate::meters::{Gone, Meters};
use crate::pattern::Pattern;
use crate::routes::census::{Census, Need, Roles};
use crate::routes::departed::{Departed, Departure};
use crate::routes::pending::Pending;
use crate::routes::record::{Reach, Record, Slot};
use crate::routes::records::{Records, Shortage, Stored};
use crate::routing::Expected;

#[derive(Default)]
pub(super) struct State {
    /// This member's name.
    pub(super) name: String,
    pub(super) census: Census,
    pub(super) departed: Departed,
    pub(super) meters: Arc<Meters>,
    pub(super) records: Records,
    /// The records and retirements that this node keeps out of the table until an operator has
    /// decided. Such a record protects its pattern here, but a retirement has no effect.
    pub(super) withheld: BTreeMap<Slot, Record>,
    /// What is needed but not recorded.
    pub(super) pending: Pending,
    /// The actions that have become fallbacks while patterns were pending for their sake.
    pub(super) new_fallbacks: BTreeSet<Pattern>,
    /// The patterns that may have begun or ceased to be expected.
    pub(super) changed: BTreeSet<Pattern>,
    /// A pattern that there was no room for among the pending ones.
    pub(super) overflow: Option<Need>,
}

impl State {
    /// Changes what a pattern is to this member. `provider` is the member whose offers have changed.
    pub(super) fn update(
        &mut self,
        pattern: &Pattern,
        provider: Option<&Name>,
        now: Instant,
        edit: impl FnOnce(&mut Roles),
    ) {
        let (before, since) = self.census.get(pattern).cloned().unwrap_or((Roles::default(), now));
        let mut roles = before.clone();
        edit(&mut roles);
        if roles == before {
            return;
        }
        if roles.has_provider() {
            self.departed.remove(pattern);
            self.meters.set_gone(pattern, None);
        } else if before.has_provider() {
            let lifetime = now - since;
            self.meters.set_gone(pattern, Some(Gone::after(lifetime)));
            if !self.is_retired(pattern) {
                self.departed
                    .insert(pattern, Departure { lifetime, last_provider: provider.cloned() });
            }
        }
        self.records.set_evictable(pattern, !roles.has_provider());
        let is_fallback = roles.has_provider() && !roles.is_ordinary();
        if is_fallback && self.pending.hiding(pattern).next().is_some() {
            self.new_fallbacks.insert(pattern.clone());
        } else {
            self.new_fallbacks.remove(pattern);
        }
        // No other event tells the clients with their own routers about such an action.
        if (roles.own.is_private || before.own.is_private) && roles.own != before.own {
            self.changed.insert(pattern.clone());
        }
        self.census.set(pattern, roles, now);
        self.protect(pattern);
    }

    /// Takes note of what a key holds now, where `None` is anything but a record.
    pub(super) fn set_record(&mut self, key: &Key, stored: Option<Stored>) {
        let old = self.records.remove(key);
        if let Some(stored) = stored {
            let pattern = stored.record.pattern.clone();
            self.records.insert(key.clone(), stored);
            self.records.set_evictable(&pattern, !self.census.has_provider(&pattern));
            if self.is_retired(&pattern) {
                self.departed.remove(&pattern);
            }
            self.settle(pattern);
        }
        if let Some(old) = old.filter(|old| !self.records.contains(&old.slot())) {
            self.protect(&old.pattern);
            self.changed.insert(old.pattern);
        }
    }

    pub(super) fn add_withheld(&mut self, records: BTreeMap<Slot, Record>) {
        for (slot, record) in records {
            if self.withheld.get(&slot) != Some(&record) {
                self.changed.insert(record.pattern.clone());
                self.withheld.insert(slot, record);
            }
        }
    }

    pub(super) fn remove_withheld(&mut self, slots: impl Iterator<Item = Slot>) {
        for slot in slots {
            self.withheld.remove(&slot);
            self.changed.insert(slot.0);
        }
    }

    pub(super) fn rename(&mut self, name: String) {
        self.name = name;
        self.changed.extend(self.withheld.values().map(|it| it.pattern.clone()));
        let for_members = self.records.iter().filter(|it| it.member.is_some());
        for pattern in Vec::from_iter(for_members.map(|it| it.pattern.clone())) {
            self.settle(pattern);
        }
    }

    /// Gives up on the records that are only pending for an action that has become a fallback.
    pub(super) fn drop_needless(&mut self) {
        for action in std::mem::take(&mut self.new_fallbacks) {
            for (pattern, reach) in Vec::from_iter(self.pending.hiding(&action).cloned()) {
                self.pending.remove(&pattern, reach);
                self.protect(&pattern);
                self.changed.insert(pattern);
            }
        }
    }

    /// Returns a pending record that there is room for, or else one that there is no room for.
    ///
    /// Few families are skipped, because three that have used up their quota fill a room.
    pub(super) fn next_pending(&self) -> Option<(Record, Option<Shortage>)> {
        let mut blocked = None;
        for reach in Reach::ALL {
            let is_writable = |it: &Pattern| !self.withheld.contains_key(&self.slot(it, reach));
            for (family, pattern) in self.pending.unwritten(reach, is_writable) {
                let (pattern, member) = self.slot(pattern, reach);
                let hides = family.hidden().cloned();
                let record = Record { pattern, member, hides, retired: false };
                let shortage = self.records.shortage(reach.room(), family);
                if shortage.is_none() {
                    return Some((record, None));
                }
                blocked = Some((record, shortage));
                if shortage == Some(Shortage::Room) {
                    break;
                }
            }
        }
        blocked
    }

    pub(super) fn is_retired(&self, pattern: &Pattern) -> bool {
        self.records.retirement(pattern).is_some()
    }

    /// Whether a pattern is among those that [`State::seen`] returns.
    pub(super) fn has_seen(&mut self, pattern: &Pattern) -> bool {
        self.census.has_provider(pattern)
            || self.departed.get(pattern).is_some()
            || self.records.of(pattern).next().is_some()
            || self.withheld.values().any(|it| it.pattern == *pattern)
            || Reach::ALL.iter().any(|reach| self.pending.get(pattern, *reach).is_some())
    }

    /// Every pattern that has a provider or a record, or is remembered to have had a provider.
    pub(super) fn seen(&self) -> BTreeSet<&Pattern> {
        self.census
            .provided()
            .chain(self.departed.patterns())
            .chain(self.records.iter().map(|it| &it.pattern))
            .chain(self.withheld.values().map(|it| &it.pattern))
            .chain(self.pending.patterns())
            .collect()
    }

    pub(super) fn expected(&self, pattern: &Pattern) -> Expected {
        if self.is_retired(pattern) {
            return Expected::default();
        }
        let is_unrecorded = |reach| self.is_unrecorded(pattern, reach);
        let is_expected = |reach| is_unrecorded(reach) || self.is_settled(pattern, reach);
        Expected {
            by_cluster: is_expected(Reach::Cluster),
            by_member: is_expected(Reach::Member),
            is_unrecorded: is_unrecorded(Reach::Cluster),
        }
    }

    /// Whether this member protects a pattern without a record that the others know of.
    fn is_unrecorded(&self, pattern: &Pattern, reach: Reach) -> bool {
        let withheld = self.withheld.get(&self.slot(pattern, reach));
        let has_withheld_record = withheld.is_some_and(|it| !it.retired);
        has_withheld_record || self.pending.get(pattern, reach).is_some()
    }

    fn slot(&self, pattern: &Pattern, reach: Reach) -> Slot {
        (pattern.clone(), (reach == Reach::Member).then(|| self.name.clone()))
    }

    fn is_settled(&self, pattern: &Pattern, reach: Reach) -> bool {
        self.records.contains(&self.slot(pattern, reach)) || self.is_retired(pattern)
    }

    /// Stops waiting for the records that a pattern has got.
    fn settle(&mut self, pattern: Pattern) {
        for reach in Reach::ALL {
            if self.is_settled(&pattern, reach) {
                self.pending.remove(&pattern, reach);
            }
        }
        self.changed.insert(pattern);
    }

    /// Notes the records that are missing for a pattern, or for those that hide it.
    fn protect(&mut self, pattern: &Pattern) {
        for need in self.census.needs(pattern) {
            let is_covered = |old: &Need| need.is_fleeting || !old.is_fleeting;
            if self.pending.get(&need.pattern, need.reach).is_some_and(is_covered)
                || self.is_settled(&need.pattern, need.reach)
            {
                continue;
            }
            let pattern = need.pattern.clone();
            match self.pending.insert(need) {
                Ok(()) => _ = self.changed.insert(pattern),
                Err(need) => self.overflow = Some(need),
            }
        }
    }
}
