//! The records that rumors have announced, and that wait for a pull.
//!
//! An import can announce thousands, so each peer has its own line, and no step looks further into
//! it than one pull needs.

use std::collections::VecDeque;

use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::path::Path;
use crate::protocol::replication::shared::pull::{Pull, RecordId};
use crate::protocol::state::Table;
use crate::value::Key;

/// The maximum number of announced records in one pull, so that the peers take turns.
const RECORDS_PER_PULL: usize = 64;

/// The peers with announced records, in the order of their turns.
#[derive(Debug, Default)]
pub(super) struct Announcements(Vec<Source>);

#[derive(Debug)]
struct Source {
    path: Path,
    /// Renewals come first, because they must arrive before their keys expire.
    records: VecDeque<Announced>,
}

#[derive(Debug)]
struct Announced {
    key: Key,
    id: RecordId,
    /// Whether the key has a TTL, or had one before it expired or was deleted.
    is_renewal: bool,
}

impl Announcements {
    /// Adds a record if it is missing, and returns whether it did. Any that don't fit are left to
    /// comparisons.
    pub(super) fn add(&mut self, cx: &Context, path: Path, key: &str, id: RecordId) -> bool {
        let count: usize = self.0.iter().map(|source| source.records.len()).sum();
        if !id.is_missing_from(&cx.table, key) || count >= cx.config.limits.shared_keys() {
            return false;
        }
        let index =
            self.0.iter().position(|source| source.path.to == path.to).unwrap_or_else(|| {
                self.0.push(Source { path, records: VecDeque::new() });
                self.0.len() - 1
            });
        let is_renewal =
            cx.table.get(key).is_some_and(|old| !old.is_permanent()) || cx.table.has_ttl(key);
        let record = Announced { key: key.into(), id, is_renewal };
        let source = &mut self.0[index];
        source.path = path;
        if is_renewal {
            source.records.push_front(record);
            self.0[..=index].rotate_right(1);
        } else {
            source.records.push_back(record);
        }
        true
    }

    /// Whether a peer has announced enough records for the next two pulls.
    pub(super) fn has_enough_from(&self, peer: PeerAddr) -> bool {
        self.0.iter().any(|it| it.path.peer() == peer && it.records.len() > 2 * RECORDS_PER_PULL)
    }

    /// The keys that are next in each line, along with their peers.
    pub(super) fn next_keys(&self) -> impl Iterator<Item = (&Path, &Key)> {
        self.0.iter().flat_map(|Source { path, records }| {
            records.iter().take(RECORDS_PER_PULL).map(move |record| (path, &record.key))
        })
    }

    pub(super) fn forget(&mut self, server: &Path) {
        self.0.retain(|source| source.path.to != server.to);
    }

    /// Prepares a pull from the next peer that has none `running`.
    pub(super) fn take<'a>(
        &mut self,
        cx: &Context,
        running: impl Iterator<Item = &'a Pull> + Clone,
    ) -> Option<Pull> {
        let mut new = None;
        for index in 0..self.0.len() {
            let path = self.0[index].path;
            if running.clone().any(|pull| pull.server.to == path.to) {
                continue;
            }
            let is_under_way = |key: &Key| {
                running.clone().any(|pull| pull.wants(key) && pull.is_as_quick_as(cx, path.peer()))
            };
            new = self.0[index].take(&cx.table, is_under_way);
            if new.is_some() {
                self.0[index..].rotate_left(1);
                break;
            }
        }
        self.0.retain(|source| !source.records.is_empty());
        new
    }

    /// Has a pull fetch the renewals that its server has announced, before their keys expire.
    pub(super) fn put_renewals_first(&mut self, pull: &mut Pull, table: &Table) {
        let Some(source) = self.0.iter_mut().find(|it| it.path.to == pull.server.to) else {
            return;
        };
        let mut count = 0;
        while count < RECORDS_PER_PULL
            && source.records.front().is_some_and(|record| record.is_renewal)
            && let Some(Announced { key, id, .. }) = source.records.pop_front()
        {
            if id.is_missing_from(table, &key) {
                pull.put_first(key, id);
                count += 1;
            }
        }
    }
}

impl Source {
    /// Prepares a pull for the first missing records. Those that another pull is fetching keep
    /// their places, in case it fails.
    fn take(&mut self, table: &Table, is_under_way: impl Fn(&Key) -> bool) -> Option<Pull> {
        let mut pull = Pull::of_records(self.path);
        let mut count = 0;
        let mut skipped = 0;
        while count < RECORDS_PER_PULL
            && let Some(record) = self.records.get(skipped)
        {
            if is_under_way(&record.key) {
                skipped += 1;
                continue;
            }
            if record.id.is_missing_from(table, &record.key) {
                pull.want(record.key.clone(), record.id);
                count += 1;
            }
            self.records.remove(skipped);
        }
        (count > 0).then_some(pull)
    }
}
