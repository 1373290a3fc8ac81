//! How a request for entries, a value or a page of shared keys has ended.

use std::fmt;

/// A transfer gives up after this many consecutive requests without progress.
pub(super) const MAX_FAILURES: u32 = 10;

/// What has come back for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Everything that the server has.
    Complete,
    /// Some data. The rest didn't fit, or was lost.
    Partial,
    /// The server doesn't have the data, or has rejected the request.
    Refused,
    /// The server will send the data as soon as it has it.
    Promised,
    /// The server has only said that it has queued the request.
    Busy,
    /// Nothing at all.
    Silent,
    /// There was no request, because the transfer was waiting for a rumor.
    Waited,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Outcome::Complete => "that member has nothing more",
            Outcome::Partial => "only a part has arrived",
            Outcome::Refused => "that member doesn't have the data",
            Outcome::Promised => "that member is waiting for the data itself",
            Outcome::Busy => "that member is busy",
            Outcome::Silent => "nothing has come back",
            Outcome::Waited => "a rumor is late",
        })
    }
}

/// Whether the server has put a request off for another member or its send budget. It may do that
/// before or after any other answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queued {
    No,
    /// It has sent data since.
    Earlier,
    Still,
}

/// A request that is over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) outcome: Outcome,
    pub(crate) queued: Queued,
    /// Whether anything new has arrived, even if only for an earlier request.
    pub(crate) has_progressed: bool,
    /// The number of consecutive requests without progress, up to and including this one.
    pub(crate) failures: u32,
    /// The same for requests that have only brought a promise.
    pub(crate) promises: u32,
}

impl Ended {
    pub(crate) fn is_last_attempt(&self) -> bool {
        self.failures >= MAX_FAILURES
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ended { outcome, failures, .. } = self;
        write!(f, "{outcome}; requests without progress: {failures}")
    }
}
