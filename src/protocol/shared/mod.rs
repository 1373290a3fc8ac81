//! Shared keys: one last-writer-wins table, of which every node has a copy.
//!
//! `writes` changes the table, merges other members' records into it, and expires them. Each
//! change spreads as a rumor. `repair` fetches what the rumors have missed or couldn't carry, and
//! `receipts` finds out whether a peer has everything that this node has.

mod announcements;
mod pull;
mod receipts;
mod repair;
mod writes;

pub(super) use receipts::{Receipts, not_replicated};
pub(super) use repair::Repair;
pub use writes::SharedChange;
pub(super) use writes::{Downtime, expire, guess_ttls, restore, write};
