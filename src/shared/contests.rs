//! Follows this node's conditional writes, to tell their writers if a concurrent one has won.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crate::member::Name;
use crate::protocol::state::{SharedRecord, Stored};
use crate::value::Key;

/// The conditional writes that somebody may still wait for.
///
/// The key's current record isn't enough to tell who has won, because the winner's writer may have
/// built on it since.
#[derive(Debug, Default)]
pub(super) struct Contests {
    by_key: BTreeMap<Key, Vec<Contest>>,
    /// How many more writes to follow before the abandoned ones are removed.
    until_cleanup: usize,
}

/// Identifies a write, which is followed for as long as its ticket exists.
#[derive(Clone, Debug)]
pub(super) struct Ticket(Arc<SharedRecord>);

#[derive(Debug)]
struct Contest {
    own: Weak<SharedRecord>,
    winner: Option<Name>,
}

impl Contests {
    /// Starts to follow a record that this node has just written.
    pub(super) fn follow(&mut self, key: &Key, own: SharedRecord) -> Ticket {
        if self.until_cleanup == 0 {
            self.remove_abandoned();
        }
        self.until_cleanup -= 1;
        let own = Arc::new(own);
        let contest = Contest { own: Arc::downgrade(&own), winner: None };
        self.by_key.entry(key.clone()).or_default().push(contest);
        Ticket(own)
    }

    pub(super) fn update(&mut self, Stored { key, replaced, record }: &Stored) {
        let Some(contests) = self.by_key.get_mut(key) else { return };
        // A record that doesn't say what its writer had seen decides nothing.
        let Some(seen) = record.remarks().seen else { return };
        // Rivals can have the same timestamp, if the write before theirs came from a fast clock.
        let follows_replaced = replaced.as_ref().is_some_and(|it| it.stamp().timestamp == seen);
        for contest in contests {
            let Some(own) = contest.own.upgrade().filter(|own| !own.is_same_write(record)) else {
                continue;
            };
            if seen < own.stamp().timestamp {
                contest.winner = Some(record.stamp().writer.into());
            } else if seen == own.stamp().timestamp && !follows_replaced {
                contest.winner = None;
            }
        }
    }

    /// The member that has replaced a write without having seen it, unless another has built on it.
    pub(super) fn winner(&self, key: &str, ticket: &Ticket) -> Option<Name> {
        let is_own = |contest: &&Contest| contest.own.as_ptr() == Arc::as_ptr(&ticket.0);
        self.by_key.get(key)?.iter().rfind(is_own)?.winner.clone()
    }

    /// Takes constant time per write on average.
    fn remove_abandoned(&mut self) {
        self.until_cleanup = 1;
        self.by_key.retain(|_, contests| {
            contests.retain(|contest| contest.own.strong_count() > 0);
            self.until_cleanup += contests.len();
            !contests.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::state::Stamp;

    #[test]
    fn write_is_forgotten_along_with_its_ticket() {
        let record = SharedRecord::new("k", &Stamp::default().encode(None), None);
        let mut contests = Contests::default();
        let _held = contests.follow(&"held".into(), record.clone());
        for number in 0..100 {
            contests.follow(&number.to_string().as_str().into(), record.clone());
        }
        assert!(contests.by_key.contains_key("held"));
        assert!(contests.by_key.len() <= 3);
    }
}
