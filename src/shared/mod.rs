//! Shared keys: a last-writer-wins map that belongs to the whole cluster.
//!
//! These are the handles that applications use. The table and its replication are part of the core,
//! in `protocol::replication::shared`.

mod entry;
mod snapshot;
mod conflicts;
mod contests;
mod watch;
mod keys;
mod edit;
mod routes;
mod history;
mod withheld;

pub use edit::SharedEdit;
pub use entry::{Removal, SharedEntry};
pub use history::{KeyHistory, PastChange, PastKind};
pub use keys::{SharedKeys, SharedWrite};
pub use snapshot::SharedSnapshot;
