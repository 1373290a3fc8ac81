//! Drains among the web page's events.

use grapevine_cluster::{Change, Removal, SharedEntry, SharedKeys, Watch};
use grapevine_service::Drained;

use crate::http::recorded::Recorded;

/// Watches the drains. Repeating one is a change too, because it can have another note or TTL.
pub(super) fn watch(shared: &SharedKeys) -> Watch<SharedEntry> {
    shared.watch_writes(&Drained::key_prefix())
}

/// Returns the event for a change that [`watch`] has reported, if it is about a drain.
pub(super) fn event(change: &Change<SharedEntry>) -> Option<Recorded> {
    let entry = change.entry();
    let name = Some(Drained::name_in(entry)?);
    Some(match (change, &entry.removal) {
        (Change::Added(_) | Change::Updated(_), _) => Recorded {
            note: entry.note.clone(),
            ..Recorded::new("drained", name, format!("by {}", entry.writer))
        },
        (_, Some(Removal::Deleted { writer, .. })) => {
            Recorded::new("undrained", name, format!("(ended by {writer})"))
        }
        (_, Some(Removal::Expired)) => Recorded::new("undrained", name, "(expired)".to_owned()),
        _ => Recorded::new("undrained", name, String::new()),
    })
}
