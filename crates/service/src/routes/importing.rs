//! Adds the records from a backup, without overruling anything that the cluster knows.

use grapevine_cluster::{Error, SharedWrite};
use serde::{Deserialize, Serialize};

use crate::pattern::Pattern;
use crate::routes::Routes;
use crate::routes::record::Record;

/// What has become of the records in a backup. Not public API.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ImportedRecords {
    /// The pattern of each record that was added.
    pub added: Vec<Pattern>,
    /// How many were left out because the cluster has a value or a deletion for them.
    pub skipped: usize,
    /// How many didn't fit.
    pub no_room: usize,
}

impl Routes {
    /// Returns the outcome, and the last write if there was one. Call it after the join.
    pub(crate) fn import(
        &self,
        records: &[Record],
        note: &str,
    ) -> Result<(ImportedRecords, Option<SharedWrite>), Error> {
        let _writing = self.writing.lock();
        self.read();
        let mut imported = ImportedRecords::default();
        let mut last_write = None;
        for record in records {
            let key = record.key();
            let is_known =
                self.is_retired(&record.pattern) || self.shared.entry_so_far(&key).is_some();
            if is_known || record.retired {
                imported.skipped += 1;
                continue;
            }
            if self.state.lock().records.shortage(record.room(), &record.family()).is_some() {
                imported.no_room += 1;
                continue;
            }
            // A retirement may be on its way, or on the other side of a partition.
            match self.shared.edit_route(&key).if_unknown().backdated().note(note).set(record) {
                Ok(write) => {
                    imported.added.push(record.pattern.clone());
                    last_write = Some(write);
                }
                Err(Error::Conflict { .. }) => imported.skipped += 1,
                Err(Error::ValueTooLarge { .. }) => imported.no_room += 1,
                Err(error) => return Err(error),
            }
            self.read();
        }
        Ok((imported, last_write))
    }
}
