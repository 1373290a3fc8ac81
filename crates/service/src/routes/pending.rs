//! The patterns that this member protects by itself, because they have no record.

use std::collections::{BTreeMap, BTreeSet};

use crate::pattern::Pattern;
use crate::rooms::QUOTA;
use crate::routes::census::Need;
use crate::routes::record::{Family, Reach};

const MAX_PENDING: usize = 8_192;

#[derive(Default)]
pub(super) struct Pending {
    needs: BTreeMap<(Pattern, Reach), Need>,
    families: BTreeMap<Family, BTreeSet<(Pattern, Reach)>>,
    /// The needs that aren't fleeting. A family without room is skipped as a whole.
    unwritten: BTreeMap<(Reach, Family), BTreeSet<Pattern>>,
    unwritten_count: usize,
}

impl Pending {
    pub(super) fn get(&self, pattern: &Pattern, reach: Reach) -> Option<&Need> {
        self.needs.get(&(pattern.clone(), reach))
    }

    /// Adds or replaces a need, or returns it if there is no room.
    pub(super) fn insert(&mut self, need: Need) -> Result<(), Need> {
        let family = Family::new(Some(&need.hidden), &need.pattern);
        let id = (need.pattern.clone(), need.reach);
        let is_quota_used =
            self.families.get(&family).is_some_and(|it| it.len() >= QUOTA && !it.contains(&id));
        let is_full = self.needs.len() >= MAX_PENDING && !self.needs.contains_key(&id);
        if is_quota_used || is_full {
            return Err(need);
        }
        self.remove(&need.pattern, need.reach);
        if !need.is_fleeting {
            let patterns = self.unwritten.entry((need.reach, family.clone())).or_default();
            patterns.insert(need.pattern.clone());
            self.unwritten_count += 1;
        }
        self.families.entry(family).or_default().insert(id.clone());
        self.needs.insert(id, need);
        Ok(())
    }

    pub(super) fn remove(&mut self, pattern: &Pattern, reach: Reach) {
        let id = (pattern.clone(), reach);
        let Some(need) = self.needs.remove(&id) else { return };
        let family = Family::new(Some(&need.hidden), pattern);
        remove_from_group(&mut self.families, &family, &id);
        if !need.is_fleeting {
            remove_from_group(&mut self.unwritten, &(reach, family), pattern);
            self.unwritten_count -= 1;
        }
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.needs.keys().map(|(pattern, _)| pattern)
    }

    /// Returns the patterns that are pending because they hide this action.
    pub(super) fn hiding<'a>(
        &'a self,
        action: &'a Pattern,
    ) -> impl Iterator<Item = &'a (Pattern, Reach)> {
        let from_first = self.families.range(Family::first_of(action)..);
        let families = from_first.take_while(move |(family, _)| family.hidden() == Some(action));
        families.flat_map(|(_, ids)| ids).filter(move |(pattern, _)| pattern != action)
    }

    /// Returns one pattern of each family that is waiting for records of this reach, and that has
    /// a pattern whose record can be written.
    pub(super) fn unwritten(
        &self,
        reach: Reach,
        is_writable: impl Fn(&Pattern) -> bool,
    ) -> impl Iterator<Item = (&Family, &Pattern)> {
        let from_first = self.unwritten.range((reach, Family::default())..);
        let families = from_first.take_while(move |((own, _), _)| *own == reach);
        families.filter_map(move |((_, family), patterns)| {
            Some((family, patterns.iter().find(|it| is_writable(it))?))
        })
    }

    pub(super) fn unwritten_count(&self) -> usize {
        self.unwritten_count
    }
}

fn remove_from_group<K: Ord, T: Ord>(groups: &mut BTreeMap<K, BTreeSet<T>>, key: &K, item: &T) {
    if groups.get_mut(key).is_some_and(|group| group.remove(item) && group.is_empty()) {
        groups.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn need(pattern: &str) -> Need {
        let hidden = "cmd:a".parse().unwrap();
        Need {
            pattern: pattern.parse().unwrap(),
            reach: Reach::Cluster,
            hidden,
            is_fleeting: false,
        }
    }

    #[test]
    fn each_set_of_keys_has_its_own_quota_within_the_total() {
        let mut pending = Pending::default();
        for key in 0..MAX_PENDING / QUOTA {
            for number in 0..=QUOTA {
                let added = pending.insert(need(&format!("cmd:a,k{key}:{number}")));
                assert_eq!(added.is_ok(), number < QUOTA);
            }
        }
        assert!(pending.insert(need("cmd:a,other:1")).is_err());
        pending.remove(&"cmd:a,k0:0".parse().unwrap(), Reach::Cluster);
        assert!(pending.insert(need("cmd:a,other:1")).is_ok());
        assert_eq!(pending.unwritten_count(), MAX_PENDING);
        assert_eq!(pending.unwritten(Reach::Cluster, |_| true).count(), MAX_PENDING / QUOTA + 1);
    }
}
