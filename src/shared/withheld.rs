//! The calls with which an operator decides about withheld keys.

use crate::error::Error;
use crate::protocol::Verdict;
use crate::shared::entry::SharedEntry;
use crate::shared::keys::SharedKeys;

impl SharedKeys {
    /// Returns the saved keys that this node is withholding, ordered by key.
    ///
    /// A node that joins from its [data directory](crate::Builder::data_dir) after tens of thousands
    /// of deletions may have keys that the cluster lacks. Nobody can tell whether they were deleted
    /// or never reached the others, so the node leaves them out of its table until each one is
    /// [kept](SharedKeys::keep_withheld), [dropped](SharedKeys::drop_withheld), or set or deleted on
    /// any member. The node works as usual meanwhile. This call doesn't wait for the join.
    pub fn withheld(&self) -> Vec<SharedEntry> {
        self.withheld_under("")
    }

    pub(super) fn withheld_under(&self, prefix: &str) -> Vec<SharedEntry> {
        let (records, now) = self.node.with_core(|core, now| (core.withheld().clone(), now));
        let matching = records.iter_from(prefix).take_while(|(key, _)| key.starts_with(prefix));
        matching.filter_map(|(key, it)| SharedEntry::new(now, key.clone(), it)).collect()
    }

    /// Gives a [withheld](SharedKeys::withheld) key to the whole cluster, with its version and its
    /// note. Returns `false` if the key isn't withheld.
    ///
    /// This undoes any deletion that the cluster has forgotten, so leave the decision to a person.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn keep_withheld(&self, key: &str) -> Result<bool, Error> {
        self.node.write(|core, now, out| core.decide_withheld(now, key, Verdict::Keep, out))
    }

    /// Discards a [withheld](SharedKeys::withheld) key. Returns `false` if the key isn't withheld.
    /// After a crash before the next save, it is withheld again.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn drop_withheld(&self, key: &str) -> Result<bool, Error> {
        self.node.write(|core, now, out| core.decide_withheld(now, key, Verdict::Drop, out))
    }
}
