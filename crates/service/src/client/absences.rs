//! The patterns that have lost their last provider on another member, and when each absence ends.
//!
//! An absent pattern keeps its place in routing, so that a less specific action can't stand in for
//! it. The actions of this node have their own record, in `actions/absence.rs`.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use grapevine_cluster::{Member, MemberState, Name, Node, PeerAddr, support};

use crate::actions::absence::Ending;
use crate::client::advertisement::Advertised;
use crate::pattern::Pattern;

/// The most patterns that can be absent, and the most text that they can have.
const MAX_PATTERNS: usize = 16_384;
const MAX_BYTES: usize = 4 << 20;
/// A member that is forgotten this close to the end of its grace period needed no operator for it.
const GRACE_MARGIN: Duration = Duration::from_millis(250);

/// One run of a service on another member.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) peer: PeerAddr,
    pub(super) name: Name,
    /// See [`Advertisement::instance`](super::advertisement::Advertisement::instance).
    pub(super) instance: String,
}

/// What has become of an [`Origin`].
pub(super) enum Fate<'a> {
    /// It still runs, and has retired the patterns that aren't in one of these sorted lists.
    Running {
        absent: &'a [Pattern],
        withdrawing: &'a [Pattern],
    },
    /// It has stopped, or its member has restarted.
    Stopped,
    /// Another member has taken its name or its address, and its own was forgotten for that reason.
    Replaced,
    /// Its member has left, and will be forgotten after this time.
    Left {
        grace_left: Duration,
    },
    Failed,
    Forgotten,
}

/// Patterns that are no longer absent.
pub(super) struct Ended {
    pub(super) patterns: Vec<Pattern>,
    pub(super) ending: Ending,
}

/// The patterns that lost their last provider at the same time.
struct Loss {
    origin: Origin,
    patterns: BTreeSet<Pattern>,
    /// `None` after a failure, which lasts until the member is back or forgotten.
    until: Option<Instant>,
    /// From this time on, the member is forgotten without an operator, because it has left or was
    /// replaced.
    lapses_at: Option<Instant>,
    /// The patterns that the origin is about to retire, unless it stops.
    withdrawing: BTreeSet<Pattern>,
}

pub(super) struct Absences {
    /// How long an absence lasts after a stop.
    duration: Duration,
    /// Oldest first. No pattern is in two of them.
    losses: VecDeque<Loss>,
}

impl<'a> Fate<'a> {
    /// Works out what has become of a service, from the member that is at its address now and from
    /// what that member advertises.
    pub(super) fn of(
        origin: &Origin,
        node: &Node,
        member: Option<&Member>,
        advertised: Option<&'a Advertised>,
    ) -> Fate<'a> {
        if let Some(same) = advertised.filter(|it| it.instance.as_ref() == Some(&origin.instance)) {
            return Fate::Running { absent: &same.absent, withdrawing: &same.withdrawing };
        }
        let has_moved = node.member(origin.name.clone()).is_some_and(|it| it.peer != origin.peer);
        if has_moved || member.is_some_and(|it| it.name != origin.name) {
            return Fate::Replaced;
        }
        let Some(member) = member else { return Fate::Forgotten };
        match member.state {
            MemberState::Failed => Fate::Failed,
            MemberState::Left => {
                Fate::Left { grace_left: support::grace(node).saturating_sub(member.since) }
            }
            _ => Fate::Stopped,
        }
    }
}

impl Absences {
    pub(super) fn new(duration: Duration) -> Absences {
        Absences { duration, losses: VecDeque::new() }
    }

    /// Begins the absence of patterns that aren't absent yet. Follow this with [`Absences::review`].
    pub(super) fn begin(&mut self, origin: Origin, patterns: BTreeSet<Pattern>) {
        let withdrawing = patterns.clone();
        self.losses.push_back(Loss { origin, patterns, until: None, lapses_at: None, withdrawing });
    }

    /// Applies what is now known about the services that have run at this address.
    pub(super) fn review<'a>(
        &mut self,
        peer: PeerAddr,
        fate_of: impl Fn(&Origin) -> Fate<'a>,
        now: Instant,
    ) -> Vec<Ended> {
        let mut ended = Vec::new();
        for loss in self.losses.iter_mut().filter(|loss| loss.origin.peer == peer) {
            let was_withdrawing = std::mem::take(&mut loss.withdrawing);
            match fate_of(&loss.origin) {
                Fate::Failed => continue,
                Fate::Running { absent, withdrawing } => {
                    let is_in = |list: &[Pattern], it: &Pattern| list.binary_search(it).is_ok();
                    let is_retired = |it: &Pattern| !is_in(absent, it) && !is_in(withdrawing, it);
                    let is_withdrawn =
                        |it: &Pattern| is_retired(it) && was_withdrawing.contains(it);
                    ended.push(loss.end(Ending::Withdrawn, is_withdrawn));
                    ended.push(loss.end(Ending::GivenUp, is_retired));
                    loss.withdrawing =
                        loss.patterns.iter().filter(|it| is_in(withdrawing, it)).cloned().collect();
                }
                Fate::Stopped => {}
                Fate::Replaced => loss.lapses_at = Some(now),
                Fate::Left { grace_left } => loss.lapses_at = Some(now + grace_left),
                // That must not shorten the time that a successor has.
                Fate::Forgotten if loss.lapses_at.is_some_and(|at| at <= now + GRACE_MARGIN) => {}
                Fate::Forgotten => ended.push(loss.end(Ending::Forgotten, |_| true)),
            }
            loss.until.get_or_insert(now + self.duration);
        }
        self.drop_empty();
        ended.extend(self.evict());
        ended
    }

    /// Ends the absences whose time is up.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<Ended> {
        let due = self.losses.iter_mut().filter(|loss| loss.until.is_some_and(|it| it <= now));
        let ended = due.map(|loss| loss.end(Ending::TimedOut, |_| true)).collect();
        self.drop_empty();
        ended
    }

    /// Ends the absence of the patterns that meet a condition, and returns them.
    pub(super) fn remove(&mut self, condition: impl Fn(&Pattern) -> bool) -> Vec<Pattern> {
        let removed = self.losses.iter_mut().flat_map(|loss| loss.take(&condition)).collect();
        self.drop_empty();
        removed
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.losses.iter().filter_map(|loss| loss.until).min()
    }

    pub(super) fn is_withdrawing(&self, pattern: &Pattern) -> bool {
        self.loss_of(pattern).is_some_and(|loss| loss.withdrawing.contains(pattern))
    }

    /// Returns the last provider of an absent pattern.
    pub(super) fn origin_of(&self, pattern: &Pattern) -> Option<&Origin> {
        self.loss_of(pattern).map(|loss| &loss.origin)
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.losses.iter().flat_map(|loss| &loss.patterns)
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = PeerAddr> {
        self.losses.iter().map(|loss| loss.origin.peer)
    }

    fn loss_of(&self, pattern: &Pattern) -> Option<&Loss> {
        self.losses.iter().find(|loss| loss.patterns.contains(pattern))
    }

    /// Drops the oldest patterns that exceed the limits.
    fn evict(&mut self) -> Option<Ended> {
        let mut count = self.patterns().count();
        let mut bytes: usize = self.patterns().map(text_bytes).sum();
        let mut patterns = Vec::new();
        for loss in &mut self.losses {
            while (count > MAX_PATTERNS || bytes > MAX_BYTES)
                && let Some(pattern) = loss.patterns.pop_first()
            {
                count -= 1;
                bytes -= text_bytes(&pattern);
                patterns.push(pattern);
            }
        }
        self.drop_empty();
        (!patterns.is_empty()).then_some(Ended { patterns, ending: Ending::Evicted })
    }

    fn drop_empty(&mut self) {
        self.losses.retain(|loss| !loss.patterns.is_empty());
    }
}

impl Loss {
    fn end(&mut self, ending: Ending, condition: impl Fn(&Pattern) -> bool) -> Ended {
        Ended { patterns: self.take(condition), ending }
    }

    fn take(&mut self, condition: impl Fn(&Pattern) -> bool) -> Vec<Pattern> {
        let taken = self.patterns.iter().filter(|it| condition(it)).cloned().collect();
        self.patterns.retain(|it| !condition(it));
        taken
    }
}

fn text_bytes(pattern: &Pattern) -> usize {
    pattern.pairs().map(|(key, value)| key.len() + value.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync;

    const MINUTE: Duration = Duration::from_secs(60);

    fn origin() -> Origin {
        let peer: PeerAddr = "127.0.0.1:9000".parse().unwrap();
        Origin { peer, name: peer.into(), instance: "first".to_owned() }
    }

    fn lose(absences: &mut Absences, patterns: impl Iterator<Item = String>) {
        absences.begin(origin(), patterns.map(|it| it.parse().unwrap()).collect());
    }

    /// Returns after how many minutes an absence ends, given the provider's fate in each minute.
    fn end_of(fate_in: impl Fn(u32) -> Fate<'static>) -> Option<(u32, Ending)> {
        let start = sync::now();
        let mut absences = Absences::new(5 * MINUTE);
        lose(&mut absences, ["cmd:a".to_owned()].into_iter());
        (0..100).find_map(|minute| {
            let now = start + minute * MINUTE;
            let mut ended = absences.review(origin().peer, |_| fate_in(minute), now);
            ended.extend(absences.expire(now));
            ended.into_iter().find(|it| !it.patterns.is_empty()).map(|it| (minute, it.ending))
        })
    }

    #[test]
    fn failure_lasts_until_the_member_is_forgotten() {
        let ended = end_of(|minute| if minute < 60 { Fate::Failed } else { Fate::Forgotten });
        assert_eq!(ended, Some((60, Ending::Forgotten)));
    }

    #[test]
    fn restart_leaves_five_minutes_however_often_the_member_fails_again() {
        let is_up = |minute| minute >= 10 && minute % 2 == 0;
        let ended = end_of(|minute| if is_up(minute) { Fate::Stopped } else { Fate::Failed });
        assert_eq!(ended, Some((15, Ending::TimedOut)));
    }

    #[test]
    fn leave_outlasts_a_short_grace_but_not_an_operator() {
        let with_grace = |grace_left| {
            end_of(|minute| if minute == 0 { Fate::Left { grace_left } } else { Fate::Forgotten })
        };
        assert_eq!(with_grace(MINUTE), Some((5, Ending::TimedOut)));
        assert_eq!(with_grace(60 * MINUTE), Some((1, Ending::Forgotten)));
    }

    #[test]
    fn member_that_returns_without_the_pattern_has_retired_it() {
        let back = || Fate::Running { absent: &[], withdrawing: &[] };
        assert_eq!(end_of(|_| back()), Some((0, Ending::Withdrawn)));
        let ended = end_of(|minute| if minute < 7 { Fate::Failed } else { back() });
        assert_eq!(ended, Some((7, Ending::GivenUp)));
    }

    #[test]
    fn retirement_is_named_if_the_provider_reacts_before_the_request_arrives() {
        let listed = ["cmd:a".parse().unwrap()];
        let mut absences = Absences::new(MINUTE);
        absences.begin(origin(), listed.clone().into());
        let mut reasons_after = |absent| {
            let fate = |_: &Origin| Fate::Running { absent, withdrawing: &[] };
            let ended = absences.review(origin().peer, fate, sync::now());
            let ended = ended.iter().filter(|it| !it.patterns.is_empty());
            Vec::from_iter(ended.filter_map(|it| it.ending.reason()))
        };
        assert!(reasons_after(&listed).is_empty());
        let [reason] = reasons_after(&[])[..] else { panic!("the absence ends once") };
        assert!(reason.starts_with(Ending::Retired.reason().unwrap()), "{reason}");
    }

    #[test]
    fn oldest_patterns_make_way_at_either_limit() {
        let long = "x".repeat(250);
        let long = format!("a:{long},b:{long},");
        for (prefix, count) in [("", MAX_PATTERNS + 1), (long.as_str(), MAX_BYTES / 500)] {
            let now = sync::now();
            let mut absences = Absences::new(MINUTE);
            lose(&mut absences, ["z:oldest".to_owned()].into_iter());
            lose(&mut absences, (0..count).map(|n| format!("{prefix}n:{n}")));
            let ended = absences.review(origin().peer, |_| Fate::Failed, now);
            let [Ended { patterns, ending: Ending::Evicted }] = &ended[..] else { panic!() };
            assert_eq!(patterns[0].to_string(), "z:oldest");
            assert_eq!(patterns.len() + absences.patterns().count(), count + 1);
            assert!((count * 9 / 10..=MAX_PATTERNS).contains(&absences.patterns().count()));
            assert!(absences.patterns().map(text_bytes).sum::<usize>() <= MAX_BYTES);
        }
    }
}
