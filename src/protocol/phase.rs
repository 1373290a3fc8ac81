//! The phases of a graceful stop.
//!
//! They follow gRPC's order: tell the clients, accept nothing new, finish what was accepted, and
//! then close. Each wait ends because the work that it waits for can only shrink.

/// How far a node has come in leaving. It never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub(crate) enum Phase {
    #[strum(to_string = "running")]
    Running,
    /// The node is no longer ready, and its services finish their calls. It still accepts writes
    /// and messages, because handlers need them.
    #[strum(to_string = "draining")]
    Draining,
    /// The node refuses writes and messages, and waits until its peers have the earlier ones.
    #[strum(to_string = "handing over")]
    HandingOver,
    /// The node tells its peers that it has left, and waits for their acks.
    #[strum(to_string = "announcing")]
    Announcing,
}
