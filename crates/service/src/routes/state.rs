//! Decides which patterns are expected, from the records and the actions that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use grapevine_cluster::Name;

use crate::meters::{Gone, Meters};
use crate::pattern::Pattern;
use crate::routes::census::{Census, Need, Roles};
use crate::routes::departed::{Departed, Departure};
use crate::routes::record::{Reach, Record, Slot};
use crate::routing::Expected;

/// One action's short-lived neighbors must leave room for the records of the others.
pub(super) const MAX_PER_ACTION: usize = 1_024;
/// The most patterns that this member protects by itself, until they have a record.
const MAX_PENDING: usize = 8_192;

#[derive(Default)]
pub(super) struct State {
    /// This member's name.
    pub(super) name: String,
    pub(super) census: Census,
    pub(super) departed: Departed,
    pub(super) meters: Arc<Meters>,
    pub(super) records: BTreeMap<Slot, Record>,
    /// What is needed but not recorded.
    pub(super) pending: BTreeMap<(Pattern, Reach), Need>,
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
        self.census.set(pattern, roles, now);
        self.protect(pattern);
    }

    pub(super) fn add_record(&mut self, record: Record) {
        let pattern = record.pattern.clone();
        self.records.insert(record.slot(), record);
        for reach in [Reach::Cluster, Reach::Member] {
            if self.is_settled(&pattern, reach) {
                self.pending.remove(&(pattern.clone(), reach));
            }
        }
        if self.is_retired(&pattern) {
            self.departed.remove(&pattern);
        }
        self.changed.insert(pattern);
    }

    pub(super) fn remove_record(&mut self, record: &Record) {
        self.records.remove(&record.slot());
        self.protect(&record.pattern);
        self.changed.insert(record.pattern.clone());
    }

    pub(super) fn rename(&mut self, name: String) {
        self.name = name;
        let for_members = self.records.keys().filter(|(_, member)| member.is_some());
        self.changed.extend(for_members.map(|(pattern, _)| pattern.clone()));
    }

    /// Gives up on the records that are only pending for an action that has become a fallback.
    pub(super) fn drop_needless(&mut self) {
        let is_needless = |need: &&Need| {
            let hidden = self.census.get(&need.hidden).filter(|_| need.hidden != need.pattern);
            hidden.is_some_and(|(roles, _)| roles.has_provider() && !roles.is_ordinary())
        };
        let needless = self.pending.values().filter(is_needless);
        for (pattern, reach) in Vec::from_iter(needless.map(|it| (it.pattern.clone(), it.reach))) {
            self.pending.remove(&(pattern.clone(), reach));
            self.protect(&pattern);
            self.changed.insert(pattern);
        }
    }

    pub(super) fn is_retired(&self, pattern: &Pattern) -> bool {
        self.records.get(&self.slot(pattern, Reach::Cluster)).is_some_and(|it| it.retired)
    }

    /// Every pattern that has a provider or a record, or is remembered to have had a provider.
    pub(super) fn seen(&self) -> BTreeSet<&Pattern> {
        let recorded = self.records.keys().map(|(pattern, _)| pattern);
        let pending = self.pending.keys().map(|(pattern, _)| pattern);
        self.census
            .provided()
            .chain(self.departed.patterns())
            .chain(recorded)
            .chain(pending)
            .collect()
    }

    pub(super) fn expected(&self, pattern: &Pattern) -> Expected {
        if self.is_retired(pattern) {
            return Expected::default();
        }
        let is_pending = |reach| self.pending.contains_key(&(pattern.clone(), reach));
        let is_expected = |reach| is_pending(reach) || self.is_settled(pattern, reach);
        Expected {
            by_cluster: is_expected(Reach::Cluster),
            by_member: is_expected(Reach::Member),
            is_unrecorded: is_pending(Reach::Cluster),
        }
    }

    pub(super) fn slot(&self, pattern: &Pattern, reach: Reach) -> Slot {
        (pattern.clone(), (reach == Reach::Member).then(|| self.name.clone()))
    }

    fn is_settled(&self, pattern: &Pattern, reach: Reach) -> bool {
        self.records.contains_key(&self.slot(pattern, reach)) || self.is_retired(pattern)
    }

    /// Notes the records that are missing for a pattern, or for those that hide it.
    fn protect(&mut self, pattern: &Pattern) {
        for need in self.census.needs(pattern) {
            let key = (need.pattern.clone(), need.reach);
            let is_covered = |old: &Need| need.is_fleeting || !old.is_fleeting;
            if self.pending.get(&key).is_some_and(is_covered)
                || self.is_settled(&need.pattern, need.reach)
            {
                continue;
            }
            let beside = || self.pending.values().filter(|it| it.hidden == need.hidden).count();
            let has_room = self.pending.len() < MAX_PER_ACTION
                || (self.pending.len() < MAX_PENDING && beside() < MAX_PER_ACTION);
            if has_room {
                self.changed.insert(need.pattern.clone());
                self.pending.insert(key, need);
            } else {
                self.overflow = Some(need);
            }
        }
    }
}
