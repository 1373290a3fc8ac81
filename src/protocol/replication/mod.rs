//! Replication: how member records, maps and shared keys reach every node.
//!
//! - `departure_gossip` spreads how far the publishers that are gone got with their messages.
//! - `broadcast` pushes each change to the neighbors as a rumor. SWIM calls this dissemination.
//! - `anti_entropy` finds what the rumors have missed, like memberlist's push-pull.
//! - `transfer` fetches it with Scuttlebutt reconciliation: it sends digests, and gets deltas.
//! - `serve` is the other end of a transfer.
//! - `shared` merges and repairs the shared keys, which have no owner.

pub(super) mod departure_gossip;
pub(super) mod broadcast;
pub(super) mod anti_entropy;
pub(super) mod transfer;
pub(super) mod serve;
pub(super) mod shared;
