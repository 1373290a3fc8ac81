//! Limits the rate of log lines, for the service and the agent. Not public API.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

pub use grapevine_cluster::support::CALLS_LOG_TARGET;
use log::Level;

use crate::sync::{self, Mutex};

/// An operation that takes this long is worth a line, even if it succeeds.
pub const SLOW: Duration = Duration::from_secs(2);
pub(crate) const WARNING_PERIOD: Duration = Duration::from_secs(60);
const DEBUG_PERIOD: Duration = Duration::from_secs(1);
/// How many different subjects get a line in each period.
const SUBJECTS: usize = 8;

/// Logs a line, unless this statement has recently logged one about the same subject, such as a
/// provider or a pattern. The subject and the text are only evaluated if the level is on.
#[doc(hidden)]
#[macro_export]
macro_rules! log_limited {
    (target: $target:expr, $level:expr, $subject:expr, $($text:tt)+) => {{
        static LIMIT: $crate::logging::LogLimit = $crate::logging::LogLimit::new();
        let wanted: ::log::Level = $level;
        if ::log::log_enabled!(target: $target, wanted)
            && let Some((level, note)) = LIMIT.admit($target, wanted, &$subject)
        {
            ::log::log!(target: $target, level, "{}{note}", format_args!($($text)+));
        }
    }};
    ($($rest:tt)+) => {
        log_limited!(target: $crate::logging::CALLS_LOG_TARGET, $($rest)+)
    };
}

pub(crate) use log_limited;

/// Allows each subject one warning or info line a minute, and one debug line a second.
#[derive(Debug, Default)]
pub struct LogLimit {
    warnings: Mutex<Recent>,
    details: Mutex<Recent>,
}

#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// The hash of each subject that has had its line, and when it may have another.
    subjects: Vec<(u64, Instant)>,
    skipped: u64,
}

impl LogLimit {
    pub const fn new() -> LogLimit {
        LogLimit { warnings: Mutex::new(Recent::NONE), details: Mutex::new(Recent::NONE) }
    }

    /// Returns the level for a line and a note to append, or `None` if it must be skipped. A
    /// repeated warning becomes a debug line, because its figures may differ.
    pub fn admit(&self, target: &str, level: Level, subject: impl Hash) -> Option<(Level, String)> {
        // Never wait, because a forked process may have inherited a lock.
        if level <= Level::Info
            && let Some(note) = self.warnings.try_lock()?.admit(&subject, WARNING_PERIOD)
        {
            return Some((level, note));
        }
        if !log::log_enabled!(target: target, Level::Debug) {
            return None;
        }
        Some((Level::Debug, self.details.try_lock()?.admit(subject, DEBUG_PERIOD)?))
    }
}

impl Recent {
    const NONE: Recent = Recent { subjects: Vec::new(), skipped: 0 };

    /// Counts a line. If it may be logged, returns a note about skipped lines to append to it.
    pub(crate) fn admit(&mut self, subject: impl Hash, period: Duration) -> Option<String> {
        let mut hasher = DefaultHasher::new();
        subject.hash(&mut hasher);
        let subject = hasher.finish();
        let now = sync::now();
        self.subjects.retain(|(_, until)| *until > now);
        let is_repeated = self.subjects.iter().any(|(known, _)| *known == subject);
        if is_repeated || self.subjects.len() >= SUBJECTS {
            self.skipped += 1;
            return None;
        }
        self.subjects.push((subject, now + period));
        Some(match std::mem::take(&mut self.skipped) {
            0 => String::new(),
            skipped => format!(" (similar lines skipped: {skipped})"),
        })
    }
}
