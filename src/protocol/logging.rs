//! How the core logs. It runs under a lock, where a logger must not be called, so its caller says
//! which [`Levels`] are on, and gets the lines back in the output.
//!
//! `debug!` is for decisions, never for a single datagram, write or call. No line may contain a
//! value. The names of members have no invisible characters, but any other text from the network
//! needs `{:?}`.

use std::time::Duration;

use log::{Level, LevelFilter};
use strum::VariantArray;

use crate::instant::Instant;
use crate::protocol::clock::Limiter;

const SUBJECTS: usize = Subject::VARIANTS.len();
/// Each subject gets this many debug lines at once, and then one per [`PERIOD`].
const BURST: u32 = 200;
const PERIOD: Duration = Duration::from_secs(1);

/// What a line is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub(crate) enum Subject {
    /// Used by `grapevine-service`.
    Calls,
    Detector,
    Join,
    Membership,
    Paths,
    Replication,
    Storage,
    Transport,
}

impl Subject {
    pub(crate) const fn target(self) -> &'static str {
        match self {
            Subject::Calls => "grapevine::calls",
            Subject::Detector => "grapevine::detector",
            Subject::Join => "grapevine::join",
            Subject::Membership => "grapevine::membership",
            Subject::Paths => "grapevine::paths",
            Subject::Replication => "grapevine::replication",
            Subject::Storage => "grapevine::storage",
            Subject::Transport => "grapevine::transport",
        }
    }
}

/// The most detailed level that is on for each subject.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Levels([LevelFilter; SUBJECTS]);

impl Levels {
    pub(crate) const fn all(level: LevelFilter) -> Self {
        Levels([level; SUBJECTS])
    }

    /// Asks the application's logger. Call this with no lock held.
    pub(crate) fn of_logger() -> Self {
        let highest = log::max_level();
        let mut levels = Levels::all(highest.min(LevelFilter::Info));
        // This runs for every datagram, which isn't worth it for the rare lines at other levels.
        if highest > LevelFilter::Info {
            for (filter, subject) in levels.0.iter_mut().zip(Subject::VARIANTS) {
                for level in [Level::Debug, Level::Trace] {
                    if log::log_enabled!(target: subject.target(), level) {
                        *filter = level.to_level_filter();
                    }
                }
            }
        }
        levels
    }

    /// The first two conditions let the compiler drop a statement, if one of `log`'s `max_level`
    /// features rules it out, or if the program never sets a level. A simulation needs no logger.
    #[inline(always)]
    pub(crate) fn includes(&self, level: Level, subject: Subject) -> bool {
        level <= log::STATIC_MAX_LEVEL
            && (cfg!(feature = "sim") || level <= log::max_level())
            && level <= self.0[subject as usize]
    }
}

impl Default for Levels {
    fn default() -> Self {
        Levels::all(LevelFilter::Warn)
    }
}

/// Whether anyone could see a warning. If not, the compiler can drop whatever leads up to one.
#[inline(always)]
pub(crate) fn may_warn() -> bool {
    Levels::all(LevelFilter::Warn).includes(Level::Warn, Subject::Replication)
}

/// Keeps a flood or a long outage from filling a disk with debug lines.
#[derive(Debug, Default)]
pub(crate) struct DebugLimits {
    limiters: [Limiter; SUBJECTS],
    skipped: [u64; SUBJECTS],
}

impl DebugLimits {
    /// Counts a line. If it may be logged, returns how many were skipped since the last one.
    pub(crate) fn admit(&mut self, now: Instant, subject: Subject) -> Option<u64> {
        let skipped = &mut self.skipped[subject as usize];
        if self.limiters[subject as usize].allows(now, PERIOD, BURST) {
            return Some(std::mem::take(skipped));
        }
        *skipped += 1;
        None
    }
}

/// Whether an output takes lines of this level and subject.
macro_rules! is_on {
    ($out:expr, $level:ident, $subject:ident) => {
        $out.levels.includes(::log::Level::$level, $crate::protocol::logging::Subject::$subject)
    };
}

/// Adds a line to an output. The arguments are only evaluated if the level is on.
macro_rules! log_at {
    ($out:expr, $level:ident, $subject:ident, $($text:tt)+) => {
        if $crate::protocol::logging::is_on!($out, $level, $subject) {
            let subject = $crate::protocol::logging::Subject::$subject;
            $out.log(::log::Level::$level, subject, format_args!($($text)+));
        }
    };
}

/// Like `log_at!` at the debug level, but takes the context, and keeps to its [`DebugLimits`].
macro_rules! debug {
    ($cx:expr, $subject:ident, $($text:tt)+) => {{
        let subject = $crate::protocol::logging::Subject::$subject;
        if $cx.out.levels.includes(::log::Level::Debug, subject)
            && let Some(skipped) = $cx.debug_limits.admit($cx.now, subject)
        {
            $cx.out.log_after(::log::Level::Debug, subject, skipped, format_args!($($text)+));
        }
    }};
}

pub(crate) use {debug, is_on, log_at};
