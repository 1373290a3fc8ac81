//! Chooses among the providers of a call's pattern and its fallbacks.

use std::cmp::Reverse;
use std::time::Duration;

use fastrand::Rng;

use crate::outliers::{self, Standing};

/// What a caller knows about a provider that has a handler.
#[derive(Clone, Copy, Default)]
pub(crate) struct Prospect {
    /// The place of its route among the call's, where 0 is the best.
    pub(crate) rank: usize,
    /// Whether another provider of that route is expected to get a worker soon.
    pub(crate) can_wait: bool,
    pub(crate) is_local: bool,
    /// Whether it is another member in the caller's zone.
    pub(crate) is_near: bool,
    pub(crate) is_drained: bool,
    /// Whether it has calls, but hasn't answered any for a while.
    pub(crate) is_stalled: bool,
    pub(crate) backoff: Duration,
    /// How many of this member's calls it has. That takes no messages to measure, and is never out
    /// of date.
    pub(crate) in_flight: u64,
    /// The rendezvous hash of its name and the call's shard key.
    pub(crate) weight: u64,
    pub(crate) standing: Standing,
    pub(crate) mark: Option<Mark>,
}

/// What a provider has done with this call so far.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    /// It has asked to be spared until it has joined.
    Joining,
    /// Its connection has broken once, perhaps due to a restart.
    Broken,
    /// It has refused, but gets another chance if the call has to wait anyway.
    Postponed,
    /// It has refused, but is expected to take the call soon.
    Awaited,
    Excluded,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Preferences {
    pub(crate) is_sharded: bool,
    pub(crate) prefers_zone: bool,
    /// The seed for the random choice.
    pub(crate) luck: u64,
}

/// A prospect, and its index.
type Entry<'a> = (usize, &'a Prospect);

/// Returns the index of the prospect that gets a call. They must be sorted by rank.
pub(crate) fn select(prospects: &[Prospect], preferences: Preferences) -> Option<usize> {
    let mut start = 0;
    let mut drained = None;
    for route in prospects.chunk_by(|one, other| one.rank == other.rank) {
        let best = best_of_route(route, preferences).map(|index| start + index);
        start += route.len();
        match best {
            // It is the last resort, after the fallbacks that are in service.
            Some(index) if prospects[index].is_drained => drained = drained.or(best),
            Some(index) if drained.is_none() || prospects[index].is_ready() => return best,
            _ => {}
        }
    }
    drained
}

/// The preferences among one route's providers, in order. Each narrows down what is left.
fn best_of_route(prospects: &[Prospect], preferences: Preferences) -> Option<usize> {
    let Preferences { is_sharded, prefers_zone, luck } = preferences;
    let mut left = Vec::from_iter(prospects.iter().enumerate());
    left.retain(|(_, it)| it.mark.is_none_or(Mark::allows_try));
    // The next worker is a better last resort than a provider that hangs or keeps failing.
    left.retain(|(_, it)| !(it.can_wait && it.standing.awaits_probe()));
    if let [(only, _)] = left[..] {
        return Some(only);
    }
    spare(&mut left, |it| it.mark == Some(Mark::Broken), |_| true);
    // A silent member is what usually makes a join slow, and it may be the other replica.
    spare(&mut left, |it| it.mark == Some(Mark::Joining), |it| it.is_sound() && !it.is_stalled);
    // A slow provider will do, because a drained host is about to be stopped.
    spare(&mut left, |it| it.is_drained, Prospect::is_sound);
    if is_sharded {
        spare(&mut left, |it| !it.is_ready(), |_| true);
        return left.iter().min_by_key(|(_, it)| Reverse(it.weight)).map(|(index, _)| *index);
    }
    let shortest_backoff = left.iter().map(|(_, it)| it.backoff).min()?;
    left.retain(|(_, it)| it.backoff == shortest_backoff);
    let standing = |(_, it): &Entry<'_>| it.standing;
    outliers::prefer(&mut left, standing, |(_, it)| it.is_local);
    if prefers_zone && left.iter().any(|(_, it)| it.is_near) {
        outliers::prefer(&mut left, standing, |(_, it)| it.is_local || it.is_near);
    }
    outliers::remove_ejected(&mut left, standing);
    Some(less_busy_of_two(&left, luck))
}

impl Mark {
    /// Whether the provider may get the call again before the next wait.
    pub(crate) fn allows_try(self) -> bool {
        matches!(self, Mark::Joining | Mark::Broken)
    }
}

impl Prospect {
    /// Whether it is neither in backoff nor ejected.
    fn is_sound(&self) -> bool {
        self.backoff.is_zero() && !self.standing.is_ejected()
    }

    /// Whether it is sound, or due for a probe.
    fn is_ready(&self) -> bool {
        self.backoff.is_zero() && !self.standing.awaits_probe()
    }
}

/// Removes the prospects that should be spared, if another one can stand in for them.
fn spare(
    left: &mut Vec<Entry<'_>>,
    is_spared: impl Fn(&Prospect) -> bool,
    can_stand_in: impl Fn(&Prospect) -> bool,
) {
    if left.iter().any(|(_, it)| !is_spared(it) && can_stand_in(it)) {
        left.retain(|(_, it)| !is_spared(it));
    }
}

/// Draws two of these prospects, of which there must be at least one.
fn less_busy_of_two(left: &[Entry<'_>], luck: u64) -> usize {
    let mut rng = Rng::with_seed(luck);
    let drawn = rng.usize(..left.len());
    let (first_index, first) = left[drawn];
    if left.len() == 1 {
        return first_index;
    }
    let (second_index, second) = left[(drawn + rng.usize(1..left.len())) % left.len()];
    // The local action has no count of its calls, so it gets this one if it is drawn first.
    let are_remote = !first.is_local && !second.is_local;
    if are_remote && second.in_flight < first.in_flight { second_index } else { first_index }
}
