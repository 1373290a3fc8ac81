//! Limits on what a server keeps between requests.

use std::time::Duration;

/// The maximum number of values, of snapshots and of pages that are kept for running transfers. It
/// also limits the requests waiting for a value.
pub(super) const MAX_CACHED: usize = 128;
/// All of these are dropped after this long without a request.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(10);
