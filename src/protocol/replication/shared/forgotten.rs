//! Keeps a host that was off for long from bringing back keys whose deletions are forgotten.
//!
//! Every page tells its table's [`History`]. If the two tables have a gap between them, the one that
//! stayed ignores the old values of the one that was away. That one fetches the whole table, and
//! removes each old value that isn't in it. That is a guess, so it is only made after a long
//! absence, and every member with a data directory keeps a copy of what it loses that way.

use crate::protocol::context::Context;
use crate::protocol::logging::log_at;
use crate::protocol::replication::shared::writes::bury;
use crate::protocol::state::{History, SharedRecord, Table};
use crate::protocol::wire::{SharedContent, SharedItem};

/// How many keys the log names.
const NAMED_KEYS: usize = 10;

/// What one pull knows about the history of both tables.
#[derive(Debug, Default)]
pub(super) struct Gap {
    /// This table's horizon before the pull, which may move it.
    own_horizon: Option<u64>,
    /// The history in the latest page.
    server: History,
    /// Whether the pull has asked for every key from the first one on, as an audit needs.
    asks_for_all: bool,
    /// Whether any page since came from a table that can't vouch for old values.
    has_unreliable_page: bool,
}

impl Gap {
    pub(super) fn new(table: &Table) -> Gap {
        let own_horizon = table.history().horizon;
        Gap { own_horizon, asks_for_all: table.is_under_audit(), ..Gap::default() }
    }

    /// Whether the tables' sums must not be used to skip keys.
    pub(super) fn asks_for_all(&self) -> bool {
        self.asks_for_all
    }

    /// Call this before reading a page's items.
    pub(super) fn begin_page(&mut self, cx: &mut Context, server: History) {
        self.server = server;
        cx.table.compare_history(server);
        self.has_unreliable_page |= !self.can_vouch(cx);
    }

    /// Whether an item is a value that the server has kept through the gap, and this table lacks.
    pub(super) fn is_in_doubt(&self, cx: &Context, item: &SharedItem<'_>) -> bool {
        let Some((horizon, absence)) = self.own_horizon.zip(self.server.absence) else {
            return false;
        };
        let SharedContent::Record(encoded, ttl) = item.content else { return false };
        if !absence.leaves_gap_before(horizon) || cx.table.get(item.key).is_some() {
            return false;
        }
        let record = SharedRecord::new(item.key, encoded, ttl.map(|ttl| cx.now + ttl));
        record.may_have_outlived_deletion(horizon)
    }

    /// Notes that the server has this key.
    pub(super) fn confirm(&self, cx: &mut Context, key: &str) {
        if self.can_vouch(cx) {
            cx.table.confirm(key);
        }
    }

    /// Removes what the server lacks. Call this once its whole table has arrived.
    pub(super) fn close(&self, cx: &mut Context) {
        if !self.asks_for_all || self.has_unreliable_page {
            return;
        }
        let unconfirmed = cx.table.end_audit();
        if unconfirmed.is_empty() {
            return;
        }
        let named: Vec<&str> = unconfirmed.iter().take(NAMED_KEYS).map(|key| &**key).collect();
        log_at!(
            cx.out,
            Warn,
            Replication,
            "removing {} shared keys that the cluster doesn't have, including {named:?}, because \
             they come from a data directory that is over ten days old, and the cluster no longer \
             remembers all deletions since",
            unconfirmed.len()
        );
        for key in &unconfirmed {
            bury(cx, key);
        }
    }

    fn can_vouch(&self, cx: &Context) -> bool {
        let absence = cx.table.history().absence;
        self.server.horizon.zip(absence).is_some_and(|(horizon, absence)| absence.from < horizon)
    }
}
