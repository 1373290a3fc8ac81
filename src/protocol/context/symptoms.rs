//! Logs what the application has suffered. It may do so thousands of times a second, so each kind
//! of symptom has a rate limit of its own.

use std::fmt;
use std::time::Duration;

use log::Level;
use strum::VariantArray;

use crate::instant::Instant;
use crate::protocol::clock::Limiter;
use crate::protocol::context::output::Output;
use crate::protocol::logging::Subject;

/// Each symptom gets this many lines at once, and then one per [`PERIOD`].
const BURST: u32 = 3;
const PERIOD: Duration = Duration::from_secs(60);

/// An operation that takes this long has stalled, rather than met an impatient caller.
pub(crate) const LONG_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, VariantArray)]
pub(crate) enum Symptom {
    MapFull,
    TableFull,
    TooLarge,
    TooManyDeletions,
    /// The refusal itself has a warning, but that only names the sender.
    SkippedEntries,
    SkippedValue,
    Overloaded,
    PublishWait,
    PublishStall,
    MessageLoss,
    EventOverflow,
    /// A join delivers a whole cluster at once, which can outrun even a healthy reader.
    JoinOverflow,
    MessageOverflow,
    Unconfirmed,
    BrieflyUnconfirmed,
    LostWrite,
    ClockAhead,
    SlowSave,
    NotJoined,
    NoAnswer,
    FewDrops,
    ManyDrops,
}

impl Symptom {
    #[inline(always)]
    pub(crate) fn is_on(self, out: &Output) -> bool {
        out.levels.includes(self.level(), self.subject())
    }

    #[inline(always)]
    fn level(self) -> Level {
        match self {
            Symptom::Overloaded
            | Symptom::SkippedEntries
            | Symptom::PublishWait
            | Symptom::BrieflyUnconfirmed
            | Symptom::JoinOverflow
            | Symptom::ClockAhead
            | Symptom::NoAnswer
            | Symptom::FewDrops => Level::Debug,
            _ => Level::Warn,
        }
    }

    fn subject(self) -> Subject {
        match self {
            Symptom::SlowSave => Subject::Storage,
            Symptom::NotJoined => Subject::Join,
            Symptom::NoAnswer => Subject::Paths,
            Symptom::FewDrops | Symptom::ManyDrops => Subject::Transport,
            _ => Subject::Replication,
        }
    }
}

/// The rate limits. They take no memory until something goes wrong.
#[derive(Debug, Default)]
pub(crate) struct Symptoms(Vec<Rate>);

#[derive(Clone, Debug, Default)]
struct Rate {
    limiter: Limiter,
    skipped: u64,
}

impl Symptoms {
    /// Logs a line if its level is on and its rate allows. Only then is it formatted.
    #[inline(always)]
    pub(crate) fn log(
        &mut self,
        now: Instant,
        symptom: Symptom,
        out: &mut Output,
        text: fmt::Arguments<'_>,
    ) {
        if symptom.is_on(out) {
            self.count(now, symptom, out, text);
        }
    }

    #[cold]
    fn count(
        &mut self,
        now: Instant,
        symptom: Symptom,
        out: &mut Output,
        text: fmt::Arguments<'_>,
    ) {
        self.0.resize(Symptom::VARIANTS.len(), Rate::default());
        let rate = &mut self.0[symptom as usize];
        if rate.limiter.allows(now, PERIOD, BURST) {
            let skipped = std::mem::take(&mut rate.skipped);
            out.log_after(symptom.level(), symptom.subject(), skipped, text);
        } else {
            rate.skipped += 1;
        }
    }
}

/// Logs a [`Symptom`] during a step. The arguments are only evaluated if its level is on.
macro_rules! symptom {
    ($cx:expr, $symptom:expr, $($text:tt)+) => {
        if $symptom.is_on(&$cx.out) {
            $cx.symptoms.log($cx.now, $symptom, &mut $cx.out, format_args!($($text)+));
        }
    };
}

pub(crate) use symptom;
