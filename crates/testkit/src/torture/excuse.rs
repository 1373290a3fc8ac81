//! What the random runs accept although a user would call it a fault.

use strum::VariantArray;

/// A known limit. Each has a row under "Known exceptions" in docs/reference/GUARANTEES.md, which
/// says what it means. Before you add one, try to fix the product.
///
/// The coverage counts how often an excuse has kept a check from failing, except where noted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
#[allow(missing_docs)]
pub enum Excuse {
    SecondCluster,
    JoinInPartition,
    /// Counts the operator's joins and restarts.
    NoSeedLeft,
    MergeThroughSeed,
    Unreachable,
    /// Rare; seed 1798919412 has needed it.
    LateSecondOpinion,
    /// Rare; seed 1799528000040 with 8 nodes has needed it.
    SharedQueue,
    ClockBehind,
    /// Counts the clocks that were moved by a millisecond for this reason. Rare; seed 1798921346
    /// has needed it.
    RepeatedGeneration,
    ReplayedHeartbeat,
    /// Counts the returns, after which the checker starts afresh.
    ForgottenMap,
    TtlAfterClockStep,
    /// Rare; seed 86000449 has needed it.
    EarlyMessage,
    UnheardMessage,
    /// Rare; seed 88000136 with links has needed it.
    FrozenBeforeKnown,
    /// Counts the trials that chose another writer for this reason.
    LeaseBehindBulkWrite,
    /// Counts the restarts that waited for this reason.
    RestartBeforeMessages,
    MoreForwarding,
    /// Rare; seed 85000034 with links has needed it.
    DroppedPing,
    Liar,
}
