//! The calls that read and write shared keys.

use std::time::Duration;

use crate::error::Error;
use crate::instant::Instant;
use crate::protocol::core::Core;
use crate::protocol::output::Output;
use crate::protocol::shared::{self, SharedChange};
use crate::protocol::state::Table;
use crate::protocol::wire::SharedItems;
use crate::stats::Refusal;

impl Core {
    /// This node's copy of the shared keys.
    pub fn table(&self) -> &Table {
        &self.cx.table
    }

    /// Writes changes to distinct shared keys, either all or none. Returns the table's number of
    /// changes afterward.
    ///
    /// `system_clock` is in microseconds since 1970. Without it, the node uses its own idea of the
    /// time, which doesn't follow adjustments.
    ///
    /// # Errors
    /// The same as [`SharedKeys::set`](crate::SharedKeys::set), except that it doesn't need a join.
    pub fn write_shared(
        &mut self,
        now: Instant,
        changes: &[SharedChange],
        system_clock: Option<u64>,
        out: &mut Output,
    ) -> Result<u64, Error> {
        self.unless_left(now, out, |core| {
            let cx = &mut core.cx;
            let Some(last) = changes.last() else { return Ok(0) };
            let since = cx.table.changes();
            shared::write(cx, changes, system_clock.unwrap_or(cx.wall_clock_micros()))?;
            core.receipts.note_write(since, cx.table.changes(), last.key.clone());
            Ok(cx.table.changes())
        })?
    }

    /// Merges records that [`encode_table`](crate::protocol::wire::encode_table) wrote `age` ago.
    ///
    /// # Errors
    /// [`Refusal::Malformed`] or [`Refusal::MemoryFull`].
    pub fn restore_table(
        &mut self,
        now: Instant,
        items: &[u8],
        age: Duration,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        self.step(now, out, |core| {
            for item in SharedItems::new(items) {
                shared::restore(&mut core.cx, &item.map_err(|_| Refusal::Malformed)?, age)?;
            }
            Ok(())
        })
    }

    /// Asks peers to confirm the table's changes up to this one, until [`Core::is_replicated`].
    pub(crate) fn request_receipt(&mut self, now: Instant, change: u64, out: &mut Output) {
        self.step(now, out, |core| core.receipts.request(change));
    }

    /// Whether a peer has had the table's changes up to this one, or this node has no peers.
    pub(crate) fn is_replicated(&self, change: u64) -> bool {
        self.receipts.is_replicated(self.members(), change)
    }
}
