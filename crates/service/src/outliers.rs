//! Outlier ejection: a provider or worker that hangs, or fails much more often than its peers, gets
//! no calls for a while.
//!
//! The idea is Envoy's [outlier detection]. Envoy uses fixed thresholds, but here a candidate is
//! always compared with its peers, so errors that all of them return alike eject nobody. An ejected
//! candidate gets a single call, the *probe*, after 1, 2, 4 … 30 seconds, and is back as soon as a
//! probe succeeds.
//!
//! [outlier detection]: https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::support::CALLS_LOG_TARGET;

use crate::error::{ActError, code};
use crate::lock::Mutex;

/// The number of recent calls by which a candidate is judged.
const WINDOW: u32 = u64::BITS;
/// The number of calls that show how it is doing right now.
const LATEST: u32 = 16;
/// A candidate that has had no call for this long starts with a clean record. It leaves time for a
/// lone caller to sit out several timeouts of other candidates.
const MEMORY: Duration = Duration::from_secs(300);
/// An ejection that follows the previous one within this time lasts longer.
const RELAPSE: Duration = Duration::from_secs(60);
/// The value of the G statistic above which a difference is not put down to chance. Chance alone
/// exceeds it in about one of a million comparisons.
const SIGNIFICANT: f64 = 24.0;
/// The number of failures in a row that make a streak.
const STREAK: u32 = 3;
/// With this many recent failures, a preferred candidate has to be compared with the others.
const DOUBTFUL: u32 = 8;
/// The number of recent calls that the others need for such a comparison.
const COMPARABLE: u32 = 32;
const FIRST_EJECTION: Duration = Duration::from_secs(1);
const LONGEST_EJECTION: Duration = Duration::from_secs(30);

/// What a call's outcome says about the candidate that handled it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Success,
    Failure,
    Timeout,
}

impl Verdict {
    /// Returns `None` for a refusal, which does no harm because the call fails over.
    pub(crate) fn of<T>(outcome: &Result<T, ActError>) -> Option<Verdict> {
        match outcome {
            Ok(_) => Some(Verdict::Success),
            Err(error) if error.code() == code::TIMED_OUT => Some(Verdict::Timeout),
            Err(error) if error.is_not_run() => None,
            Err(_) => Some(Verdict::Failure),
        }
    }
}

/// A provider's track record for one pattern. Sharded calls are judged separately, because each
/// provider gets different keys, and errors may depend on the key.
#[derive(Clone)]
pub(crate) struct Record {
    pub(crate) plain: Arc<Health>,
    /// Only a streak of timeouts moves shards.
    pub(crate) sharded: Arc<Health>,
}

impl Record {
    pub(crate) fn is_ejected(&self) -> bool {
        self.plain.is_ejected() || self.sharded.is_ejected()
    }
}

impl Default for Record {
    fn default() -> Record {
        let sharded = Health { ignores_errors: true, ..Health::default() };
        Record { plain: Arc::default(), sharded: Arc::new(sharded) }
    }
}

/// A candidate's recent calls, and whether it is ejected.
#[derive(Default)]
pub(crate) struct Health {
    state: Mutex<State>,
    ignores_errors: bool,
}

/// A candidate's [`Health`] at one moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct Standing {
    window: Tally,
    status: Status,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Status {
    #[default]
    InService,
    AwaitsProbe,
    ProbeDue,
}

#[derive(Clone, Copy, Default)]
struct State {
    window: Tally,
    last_call: Option<Instant>,
    ejection: Option<Ejection>,
    /// The length of the latest ejection. It doubles until the candidate has done well for a while.
    period: Duration,
    restored_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Ejection {
    since: Instant,
    next_probe: Instant,
}

/// The outcomes of recent calls, one bit each. The lowest bit is the latest call.
#[derive(Clone, Copy, Default)]
struct Tally {
    calls: u32,
    /// Includes timeouts.
    failures: u64,
    timeouts: u64,
}

/// How many calls went wrong, out of how many.
#[derive(Clone, Copy, Default)]
struct Rate {
    bad: u32,
    calls: u32,
}

/// What a call has changed about a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The figures describe its recent calls.
    Ejected {
        calls: u32,
        errors: u32,
        timeouts: u32,
    },
    Restored {
        after: Duration,
    },
}

impl Decision {
    pub(crate) fn log(self, candidate: &dyn Display, pattern: &dyn Display) {
        match self {
            Decision::Ejected { calls, errors, timeouts } => log::warn!(
                target: CALLS_LOG_TARGET,
                "{candidate} fails or hangs far more often than the other providers of {pattern}, \
                 so it is ejected until a call to it succeeds ({errors} errors and {timeouts} \
                 timeouts in its last {calls} calls)"
            ),
            Decision::Restored { after } => log::debug!(
                target: CALLS_LOG_TARGET,
                "{candidate} gets calls for {pattern} again, {after:.1?} after it was ejected"
            ),
        }
    }
}

impl Health {
    /// Records the outcome of a call that started at `begun`. `peers` lists the candidates for the
    /// same pattern, and may include this one.
    pub(crate) fn record(
        &self,
        verdict: Verdict,
        begun: Instant,
        now: Instant,
        peers: impl FnOnce() -> Vec<Arc<Health>>,
    ) -> Option<Decision> {
        let is_ignored = self.ignores_errors && verdict == Verdict::Failure;
        let verdict = if is_ignored { Verdict::Success } else { verdict };
        // Read the peers first, so that no thread ever holds two of these locks.
        let peers = match verdict {
            Verdict::Success => Vec::new(),
            Verdict::Failure | Verdict::Timeout => self.windows_of_others(&peers(), now),
        };
        let mut state = self.state.lock();
        if let Some(ejection) = state.ejection {
            let is_probe = begun >= ejection.since;
            let is_no_worse = verdict == Verdict::Success || peers.iter().all(Tally::is_failing);
            if is_probe && is_no_worse {
                *state = State { period: state.period, restored_at: Some(now), ..State::default() };
                return Some(Decision::Restored { after: now - ejection.since });
            }
            return None;
        }
        state.window = state.recent(now).with(verdict);
        state.last_call = Some(now);
        // Leave out peers that have never succeeded, because they would cover for each other.
        let peers: Vec<Tally> = peers.into_iter().filter(|peer| !peer.has_only_failed()).collect();
        let is_failing = !self.ignores_errors && state.window.fails_unlike(&peers);
        let is_outlier = is_failing || state.window.hangs_unlike(&peers);
        if !is_outlier {
            return None;
        }
        state.eject(now);
        let Tally { calls, failures, timeouts } = state.window;
        let timeouts = timeouts.count_ones();
        Some(Decision::Ejected { calls, errors: failures.count_ones() - timeouts, timeouts })
    }

    pub(crate) fn standing(&self, now: Instant) -> Standing {
        let state = self.state.lock();
        let status = match state.ejection {
            None => Status::InService,
            Some(ejection) if now < ejection.next_probe => Status::AwaitsProbe,
            Some(_) => Status::ProbeDue,
        };
        Standing { window: state.recent(now), status }
    }

    /// Returns whether the candidate can take a call, because it isn't ejected or a probe is due.
    /// In that case, the call is the probe.
    pub(crate) fn admits(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        state.ejection.is_none() || state.take_probe(now)
    }

    pub(crate) fn is_ejected(&self) -> bool {
        self.state.lock().ejection.is_some()
    }

    fn windows_of_others(&self, all: &[Arc<Health>], now: Instant) -> Vec<Tally> {
        let others = all.iter().filter(|other| !std::ptr::eq(&***other, self));
        windows(others.map(|other| other.standing(now)))
    }
}

impl Standing {
    pub(crate) fn is_ejected(self) -> bool {
        self.status != Status::InService
    }

    /// Returns whether the candidate is ejected, and no probe is due.
    pub(crate) fn awaits_probe(self) -> bool {
        self.status == Status::AwaitsProbe
    }

    /// Whoever makes that probe has to claim it with [`Health::admits`].
    pub(crate) fn is_probe_due(self) -> bool {
        self.status == Status::ProbeDue
    }
}

/// Keeps only the preferred candidates, such as those in the caller's zone, unless they are doing
/// worse than the others, or it takes calls to the others to find that out.
pub(crate) fn prefer<T>(
    candidates: &mut Vec<T>,
    standing: impl Fn(&T) -> Standing,
    is_preferred: impl Fn(&T) -> bool,
) {
    if !candidates.iter().any(&is_preferred) {
        return;
    }
    let preferred = windows(candidates.iter().filter(|it| is_preferred(it)).map(&standing));
    let is_doubtful = preferred.iter().all(Tally::is_doubtful);
    if is_doubtful {
        let others = windows(candidates.iter().filter(|it| !is_preferred(it)).map(&standing));
        let theirs = failure_rate(&others);
        let are_all_ejected = preferred.is_empty();
        if are_all_ejected || theirs.calls < COMPARABLE || failure_rate(&preferred).exceeds(theirs)
        {
            return;
        }
    }
    candidates.retain(is_preferred);
}

/// Removes the ejected candidates, unless that would leave none. If a candidate is due for a probe,
/// keeps only that candidate.
pub(crate) fn remove_ejected<T>(candidates: &mut Vec<T>, standing: impl Fn(&T) -> Standing) {
    if let Some(index) = candidates.iter().position(|it| standing(it).is_probe_due()) {
        candidates.swap(0, index);
        candidates.truncate(1);
    } else if candidates.iter().any(|it| !standing(it).is_ejected()) {
        candidates.retain(|it| !standing(it).is_ejected());
    }
}

/// Returns the recent calls of the candidates that are not ejected.
fn windows(candidates: impl Iterator<Item = Standing>) -> Vec<Tally> {
    candidates.filter(|it| !it.is_ejected()).map(|it| it.window).collect()
}

fn failure_rate(windows: &[Tally]) -> Rate {
    windows.iter().map(Tally::failure_rate).fold(Rate::default(), Rate::plus)
}

impl State {
    fn recent(&self, now: Instant) -> Tally {
        let is_recent = self.last_call.is_some_and(|last| now < last + MEMORY);
        if is_recent { self.window } else { Tally::default() }
    }

    fn eject(&mut self, now: Instant) {
        let is_relapse = self.restored_at.is_some_and(|restored| now < restored + RELAPSE);
        self.period = if is_relapse { self.longer_period() } else { FIRST_EJECTION };
        self.ejection = Some(Ejection { since: now, next_probe: now + self.period });
    }

    /// Returns whether a probe is due, and schedules the next one if so.
    fn take_probe(&mut self, now: Instant) -> bool {
        let Some(ejection) = self.ejection.filter(|it| now >= it.next_probe) else { return false };
        self.period = self.longer_period();
        self.ejection = Some(Ejection { next_probe: now + self.period, ..ejection });
        true
    }

    fn longer_period(&self) -> Duration {
        (self.period * 2).min(LONGEST_EJECTION)
    }
}

impl Tally {
    fn with(self, verdict: Verdict) -> Tally {
        let mut next = Tally {
            calls: (self.calls + 1).min(WINDOW),
            failures: self.failures << 1,
            timeouts: self.timeouts << 1,
        };
        if verdict != Verdict::Success {
            next.failures |= 1;
        }
        if verdict == Verdict::Timeout {
            next.timeouts |= 1;
        }
        next
    }

    fn failure_rate(&self) -> Rate {
        Rate { bad: self.failures.count_ones(), calls: self.calls }
    }

    fn timeout_rate(&self) -> Rate {
        Rate { bad: self.timeouts.count_ones(), calls: self.calls }
    }

    fn is_failing(&self) -> bool {
        self.failures.trailing_ones() >= STREAK
    }

    fn has_only_failed(&self) -> bool {
        self.calls > 0 && self.failures.count_ones() == self.calls
    }

    fn is_doubtful(&self) -> bool {
        self.failures.count_ones() >= DOUBTFUL || self.timeouts.trailing_ones() >= STREAK
    }

    fn fails_unlike(&self, peers: &[Tally]) -> bool {
        // When all candidates start failing together, some windows fill up sooner than others, so
        // we also require a peer that is doing much better right now.
        let does_better =
            |peer: &Tally| peer.latest_failures().is_at_most_half_of(self.latest_failures());
        self.failure_rate().exceeds(failure_rate(peers)) && peers.iter().any(does_better)
    }

    fn latest_failures(&self) -> Rate {
        let failures = self.failures & ((1 << LATEST) - 1);
        Rate { bad: failures.count_ones(), calls: self.calls.min(LATEST) }
    }

    /// Each timeout costs a caller its whole deadline, so a streak of them is judged on its own,
    /// however well the candidate did before.
    fn hangs_unlike(&self, peers: &[Tally]) -> bool {
        let streak = self.timeouts.trailing_ones();
        let theirs = peers.iter().map(Tally::timeout_rate).fold(Rate::default(), Rate::plus);
        streak >= STREAK && Rate { bad: streak, calls: streak }.exceeds(theirs)
    }
}

impl Rate {
    fn plus(self, other: Rate) -> Rate {
        Rate { bad: self.bad + other.bad, calls: self.calls + other.calls }
    }

    fn is_at_most_half_of(self, other: Rate) -> bool {
        self.calls > 0 && 2 * self.bad * other.calls <= other.bad * self.calls
    }

    /// Returns whether this rate is higher than the other one by more than chance explains. This is
    /// the G-test of independence (Sokal and Rohlf, "Biometry", chapter 17).
    fn exceeds(self, other: Rate) -> bool {
        let is_higher = self.bad * other.calls > other.bad * self.calls;
        if !is_higher {
            return false;
        }
        let apart = self.log_likelihood() + other.log_likelihood();
        2.0 * (apart - self.plus(other).log_likelihood()) > SIGNIFICANT
    }

    fn log_likelihood(self) -> f64 {
        let term = |count: u32| {
            let share = f64::from(count) / f64::from(self.calls);
            if count == 0 { 0.0 } else { f64::from(count) * share.ln() }
        };
        term(self.bad) + term(self.calls - self.bad)
    }
}

#[cfg(test)]
mod tests;
