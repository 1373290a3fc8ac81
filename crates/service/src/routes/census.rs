//! The patterns that have an action now, and which of them need a record.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::actions::Kinds;
use crate::pattern::Pattern;
use crate::pattern::matcher::precedence;
use crate::routes::overlaps::Overlaps;
use crate::routes::record::Reach;

#[derive(Default)]
pub(super) struct Census {
    /// Each with the time at which it appeared.
    roles: BTreeMap<Pattern, (Roles, Instant)>,
    overlaps: Overlaps,
}

/// What one pattern is to this member.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Roles {
    /// What other members offer.
    pub(super) remote: Kinds,
    pub(super) own: Own,
    /// How many clients have an ordinary action for it that they don't offer.
    pub(super) private_actions: usize,
    /// How many clients would get an empty result from a prior without it.
    pub(super) priors: usize,
}

/// What one pattern is to this member's own service.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Own {
    pub(crate) kinds: Kinds,
    /// Whether other members can call it by this pattern.
    pub(crate) is_offered: bool,
    /// Whether it has an action that other members can't call by this pattern.
    pub(crate) is_private: bool,
    /// Whether it has an action and is a pin, so that a more general one could be offered instead.
    pub(crate) is_pin: bool,
    /// Whether a later run of this member could find a record of its own.
    pub(crate) has_successor: bool,
    /// If it is a pin, the more general action that it calls.
    pub(crate) stands_for: Option<Pattern>,
}

/// A pattern that has to keep its place.
pub(super) struct Need {
    pub(super) pattern: Pattern,
    pub(super) reach: Reach,
    pub(super) hidden: Pattern,
    /// Whether memory is enough, because no later run is likely to need the record.
    pub(super) is_fleeting: bool,
}

impl Census {
    /// Returns a pattern's roles, and since when it has had any.
    pub(super) fn get(&self, pattern: &Pattern) -> Option<&(Roles, Instant)> {
        self.roles.get(pattern)
    }

    pub(super) fn set(&mut self, pattern: &Pattern, roles: Roles, now: Instant) {
        if roles == Roles::default() {
            self.roles.remove(pattern);
            self.overlaps.remove(pattern);
        } else if let Some((old, _)) = self.roles.get_mut(pattern) {
            *old = roles;
        } else {
            self.roles.insert(pattern.clone(), (roles, now));
            self.overlaps.insert(pattern);
        }
    }

    pub(super) fn has_provider(&self, pattern: &Pattern) -> bool {
        self.roles.get(pattern).is_some_and(|(roles, _)| roles.has_provider())
    }

    /// The patterns that have a provider, or are about to get another.
    pub(super) fn provided(&self) -> impl Iterator<Item = &Pattern> {
        self.roles.iter().filter(|(_, (roles, _))| roles.has_provider()).map(|(it, _)| it)
    }

    /// The patterns of this member's actions that other members can't call, in sorted order.
    pub(super) fn private(&self) -> impl Iterator<Item = (&Pattern, Kinds)> {
        let own = self.roles.iter().map(|(pattern, (roles, _))| (pattern, &roles.own));
        own.filter(|(_, own)| own.is_private).map(|(pattern, own)| (pattern, own.kinds))
    }

    /// Returns what is needed because this pattern hides an action, or is hidden by one.
    pub(super) fn needs(&self, pattern: &Pattern) -> Vec<Need> {
        let mut needs = Vec::new();
        let Some((roles, _)) = self.roles.get(pattern) else { return needs };
        let mut add = |pattern: &Pattern, reach, hidden: &Pattern, is_fleeting| {
            needs.push(Need {
                pattern: pattern.clone(),
                reach,
                hidden: hidden.clone(),
                is_fleeting,
            });
        };
        if roles.is_offered() && roles.priors > 0 {
            add(pattern, Reach::Cluster, pattern, false);
        }
        for other in self.overlaps.of(pattern) {
            let mut pair = [(pattern, roles), (other, &self.roles[other].0)];
            pair.sort_by(|(one, _), (other, _)| precedence(one, other));
            let [(winner, of_winner), (hidden, of_hidden)] = pair;
            let is_same_action = of_winner.own.stands_for.as_ref() == Some(hidden)
                || of_hidden.own.stands_for.as_ref() == Some(winner);
            if is_same_action {
                continue;
            }
            if of_winner.is_offered() && of_hidden.is_ordinary_here() {
                add(winner, Reach::Cluster, hidden, false);
            }
            let Own { is_private, is_pin, has_successor, .. } = of_winner.own;
            if (is_private || is_pin) && of_hidden.is_ordinary() {
                // Every pod with such a pin would leave a record, although few get the other action.
                let is_worth_a_record = is_private || of_hidden.own.kinds.has_ordinary;
                add(winner, Reach::Member, hidden, !(is_worth_a_record && has_successor));
            }
        }
        needs
    }
}

impl Roles {
    pub(super) fn has_provider(&self) -> bool {
        self.remote.has_any() || self.own.kinds.has_any()
    }

    /// Whether any action with this pattern isn't a fallback.
    pub(super) fn is_ordinary(&self) -> bool {
        self.is_ordinary_here() || self.remote.has_ordinary
    }

    fn is_ordinary_here(&self) -> bool {
        self.own.kinds.has_ordinary || self.private_actions > 0
    }

    fn is_offered(&self) -> bool {
        self.remote.has_any() || self.own.is_offered
    }
}
