//! Keeps a node that joins from its data directory from bringing back keys whose deletions the
//! cluster has forgotten.
//!
//! Nobody can tell such a key from one that the cluster has missed. So the node neither serves,
//! spreads nor deletes it, but keeps it in a file of its own until an operator has decided.

use crate::protocol::clock::YEAR_2020_MS;
use crate::protocol::context::Context;
use crate::protocol::logging::log_at;
use crate::protocol::replication::shared::writes::store_news;
use crate::protocol::state::{Records, SharedRecord, is_route};
use crate::protocol::wire::SharedItem;
use crate::value::Key;

/// How many keys a message names.
const NAMED_KEYS: usize = 10;

/// Finds out which of the saved values may have been deleted.
#[derive(Debug)]
pub(super) struct Check {
    /// The saved values that may have outlived their deletion, until the peer sends their keys.
    pub(super) unconfirmed: Records,
    /// Whether the peer has one of them unchanged. Otherwise, it may never have had this table.
    is_same_table: bool,
}

/// What an operator wants for a withheld key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Keep,
    Drop,
}

impl Check {
    /// Call this once a ready peer's table has arrived.
    pub(super) fn if_needed(cx: &mut Context) -> Option<Check> {
        let unconfirmed = cx.table.outlived_deletions(cx.unchecked_changes()?);
        if unconfirmed.is_empty() {
            cx.loaded_changes = 0;
            return None;
        }
        Some(Check { unconfirmed, is_same_table: false })
    }

    pub(super) fn confirm(&mut self, item: &SharedItem<'_>) {
        // A record from a backup is backdated, so it may have been imported after the deletion.
        let is_imported = is_route(item.key) && item.timestamp < YEAR_2020_MS * 1_000;
        let beats_import = |own: &SharedRecord| own.stamp().timestamp > item.timestamp;
        if is_imported && self.unconfirmed.get(item.key).is_some_and(beats_import) {
            return;
        }
        let own = self.unconfirmed.remove(item.key);
        self.is_same_table |= own.is_some_and(|(_, own)| item.is(&own));
    }

    /// Withholds the values that the peer lacks.
    pub(super) fn end(&self, cx: &mut Context) {
        if cx.unchecked_changes().is_none() {
            return;
        }
        cx.loaded_changes = 0;
        if self.is_same_table {
            for (key, record) in self.unconfirmed.iter() {
                withhold(cx, key, record);
                cx.has_unsaved_withheld |= cx.withheld.get(key).is_some();
            }
        } else if !self.unconfirmed.is_empty() {
            log_at!(
                cx.out,
                Warn,
                Replication,
                "the cluster has none of this node's old shared keys, so it gets {}; it has also \
                 forgotten deletions, so check whether these keys should still exist",
                name(&self.unconfirmed)
            );
        }
    }
}

/// Keeps a value out of the table, unless that has a later write.
pub(crate) fn withhold(cx: &mut Context, key: &Key, record: &SharedRecord) {
    match cx.table.get(key) {
        Some(current) if current.supersedes(record) => return,
        Some(current) if current.is_same_write(record) => {
            cx.note_shared_change(key, record);
            cx.table.remove(key);
        }
        _ => {}
    }
    cx.withheld.insert(key.clone(), record.clone());
}

/// Spreads or discards a withheld value, and returns whether there was one.
pub(crate) fn decide(cx: &mut Context, key: &str, verdict: Verdict) -> bool {
    let Some((key, record)) = cx.withheld.remove(key) else { return false };
    let outcome = match verdict {
        Verdict::Keep => {
            store_news(cx, &key, record, cx.me());
            "keeping"
        }
        Verdict::Drop => {
            if is_route(&key) {
                // Services go by withheld records too.
                cx.note_shared_change(&key, &record);
            }
            "dropping"
        }
    };
    log_at!(cx.out, Info, Replication, "{outcome} the withheld shared key {key:?}, as requested");
    true
}

/// Says which keys are withheld, and how to decide about them.
pub(crate) fn explain_withheld(withheld: &Records) -> String {
    format!(
        "this node is withholding saved shared keys that the cluster lacks, and may have deleted \
         too long ago to remember: {}; it neither serves nor spreads them until you decide, so list \
         them with `grapevine shared withheld` on this host, and add `drop KEY` or `keep KEY`; \
         without an agent here, delete or set each key on any member",
        name(withheld)
    )
}

fn name(records: &Records) -> String {
    let named: Vec<&str> = records.keys().take(NAMED_KEYS).map(|key| &**key).collect();
    format!("{named:?} ({} in all)", records.len())
}
