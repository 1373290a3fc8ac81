//! Suspicion: a member that is reported as failed gets time to refute the report before the
//! application sees it (SWIM: Das, Gupta, Motivala 2002, section 4.2).
//!
//! A suspicion lasts three rounds. The suspect's neighbors and a few other members send it the
//! report, and everyone receives its refutation as a rumor. A node that may be missing rumors asks
//! the suspect directly.
//!
//! A region that comes back after an outage reports all other members as failed at the same time.
//! Nearby members refute this quickly, but distant ones may need more than their three rounds, so
//! a node extends a suspicion if other reports have just proved false. It does the same for a
//! member that it has only just heard of, while the hosts on its network are busy, and while the
//! answers to its requests are coming out of a long queue.

use std::time::Duration;

use crate::instant::AwakeInstant;
use crate::member::PeerAddr;
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::detector::distance::{distance, local_delay};
use crate::protocol::logging::debug;
use crate::protocol::state::Members;

const ROUNDS: u32 = 3;
/// The average number of members that ask a suspect directly. This is also the most suspects that
/// one member asks per round.
const ASKING: u32 = 32;
/// The minimum length of a round. A busy machine can delay a thread for about this long.
const MIN_ROUND: Duration = Duration::from_millis(25);
/// How much a recent refutation extends other suspicions, and how recent it has to be. This covers
/// a few round trips around the world.
const EXTENSION: Duration = Duration::from_secs(1);
/// What a path that hasn't been measured may take, even with two satellite hops.
const LONGEST_RTT: Duration = Duration::from_secs(2);
/// The longest extension for a queue of answers, in intervals. Answers can be replayed.
const QUEUE_INTERVALS: u32 = 10;

#[derive(Debug)]
struct Suspicion {
    peer: PeerAddr,
    began: AwakeInstant,
    /// The end of the current round or extension.
    due: AwakeInstant,
    /// Allows for a refutation that has to come through other members.
    shortest_round: Duration,
    rounds: u32,
    /// How many times this node has asked the suspect. `None` while it leaves that to other
    /// members.
    asked: Option<u32>,
    /// When the last round ended. Extensions count from here, so they don't add up.
    rounds_ended: Option<AwakeInstant>,
    /// When the suspect was first heard from. Later datagrams don't count, or replays could keep it
    /// alive.
    heard: Option<AwakeInstant>,
}

/// A suspicion that has run out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unrefuted {
    pub(super) peer: PeerAddr,
    pub(super) lasted: Duration,
}

/// The peers under suspicion.
#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    /// Sorted by address.
    suspects: Vec<Suspicion>,
    deadline: Option<AwakeInstant>,
    questions: Limiter,
    /// Suspicions that would end before this time are extended.
    extends_until: AwakeInstant,
}

/// The length of a suspicion on a local network.
pub(super) fn shortest_suspicion(interval: Duration) -> Duration {
    (interval / 10).max(MIN_ROUND) * ROUNDS
}

/// The time for one question to a peer and its answer.
pub(super) fn round_with(cx: &Context, peer: PeerAddr) -> Duration {
    round_of(cx, distance(cx, peer))
}

fn round_of(cx: &Context, rtt: Option<Duration>) -> Duration {
    shortest_suspicion(cx.config.interval) / ROUNDS + rtt.unwrap_or_default()
}

/// The extension for a suspect that could be at any distance, and that the application doesn't rely
/// on yet. A doubted one has been probed since it became known, and that time counts.
fn extension_for_distance(cx: &Context, suspect: PeerAddr) -> Duration {
    if cx.members.is_listed_alive(suspect) || cx.path_state(suspect).distance().is_some() {
        return Duration::ZERO;
    }
    let doubted = cx.members.get(suspect).filter(|_| cx.members.is_doubted(suspect));
    LONGEST_RTT.saturating_sub(doubted.map_or(Duration::ZERO, |it| cx.now - it.since()))
}

impl Suspicions {
    /// Suspects a peer. It has a `relay_rtt` if this node only reaches it through other members.
    pub(crate) fn begin(&mut self, cx: &mut Context, peer: PeerAddr, relay_rtt: Option<Duration>) {
        let asks = cx.rng.usize(..=cx.members.alive().len()) < ASKING as usize;
        let shortest_round = round_of(cx, relay_rtt);
        let due = cx.awake + round_with(cx, peer).max(shortest_round);
        debug!(
            cx,
            Detector,
            "suspecting {}, which has {:.1?} to refute a report of its failure",
            cx.members.label(peer),
            (due - cx.awake) * ROUNDS
        );
        let asked = asks.then_some(0);
        let suspicion = Suspicion {
            peer,
            began: cx.awake,
            due,
            shortest_round,
            rounds: 0,
            asked,
            rounds_ended: None,
            heard: None,
        };
        match self.find(peer) {
            Ok(index) => self.suspects[index] = suspicion,
            Err(index) => self.suspects.insert(index, suspicion),
        }
        self.deadline = Some(self.deadline.map_or(due, |other| other.min(due)));
    }

    /// Notes that this node or a peer has refuted a report.
    pub(crate) fn on_refuted(&mut self, cx: &mut Context, peer: PeerAddr) {
        self.extends_until = cx.awake + EXTENSION;
        if let Ok(index) = self.find(peer) {
            debug!(
                cx,
                Detector,
                "{} has refuted the suspicion after {:.1?}",
                cx.members.label(peer),
                cx.awake - self.suspects[index].began
            );
        }
    }

    /// Notes a datagram from a peer. If that is a suspect, its refutation is a round trip away.
    pub(crate) fn hear(&mut self, awake: AwakeInstant, peer: PeerAddr) {
        if let Ok(index) = self.find(peer) {
            self.suspects[index].heard.get_or_insert(awake);
        }
    }

    /// Asks every suspect again, because this node may have missed their refutations.
    pub(crate) fn ask_again(&mut self) {
        for suspicion in &mut self.suspects {
            suspicion.asked = Some(0);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<AwakeInstant> {
        self.deadline
    }

    /// Ends the rounds that are due, and returns the suspects that have failed. `may_miss` returns
    /// whether a rumor about a peer may be lost or late.
    pub(crate) fn handle_deadline(
        &mut self,
        cx: &mut Context,
        may_miss: impl Fn(PeerAddr) -> bool,
    ) -> Vec<Unrefuted> {
        debug_assert!(self.suspects.is_sorted_by(|a, b| a.peer < b.peer));
        let awake = cx.awake;
        self.drop_refuted(awake, &cx.members);
        let mut failed = Vec::new();
        for suspicion in &mut self.suspects {
            if awake < suspicion.due {
                continue;
            }
            let peer = suspicion.peer;
            let round = round_with(cx, peer).max(suspicion.shortest_round);
            suspicion.due = awake + round;
            suspicion.rounds += 1;
            if suspicion.asked.is_none() && may_miss(peer) {
                suspicion.asked = Some(0);
            }
            // A suspect doesn't fail before this node has asked all its questions.
            if let Some(asked) = &mut suspicion.asked
                && *asked < ROUNDS - 1
            {
                if self.questions.allows(cx.now, round / ASKING, ASKING) {
                    *asked += 1;
                    cx.send_record_of(&cx.path_to(peer), peer);
                }
                continue;
            }
            if suspicion.rounds < ROUNDS {
                continue;
            }
            let for_outage = if awake < self.extends_until { EXTENSION } else { Duration::ZERO };
            let for_load = (local_delay(cx) * ROUNDS).min(LONGEST_RTT);
            let ended = *suspicion.rounds_ended.get_or_insert(awake);
            let refutation = suspicion.heard.map_or(awake, |heard| heard + LONGEST_RTT);
            let behind_answers = cx.last_late_answer.map_or(awake, |arrived| {
                (arrived + cx.config.interval / 2).min(ended + cx.config.interval * QUEUE_INTERVALS)
            });
            let extensions = [
                (ended + for_outage, "another report has just proved false"),
                (ended + for_load, "a refutation may be as late as recent answers"),
                (ended + extension_for_distance(cx, peer), "its distance is unknown"),
                (suspicion.began + round * ROUNDS, "it is farther away than was assumed"),
                (behind_answers, "its refutation may be queued behind late answers"),
                (refutation, "a datagram has come from it"),
            ];
            match extensions.into_iter().max_by_key(|(due, _)| *due) {
                Some((due, reason)) if due > awake => {
                    suspicion.due = due;
                    debug!(
                        cx,
                        Detector,
                        "extending the suspicion of {} by {:.1?}, because {reason}",
                        cx.members.label(peer),
                        due - awake
                    );
                }
                _ => failed.push(Unrefuted { peer, lasted: awake - suspicion.began }),
            }
        }
        self.suspects.retain(|suspicion| {
            failed.binary_search_by_key(&suspicion.peer, |it| it.peer).is_err()
        });
        self.suspects.shrink_to(self.suspects.len() * 2);
        self.deadline = self.suspects.iter().map(|suspicion| suspicion.due).min();
        failed
    }

    /// Drops the suspicions whose round has ended, if their peer is no longer suspected.
    fn drop_refuted(&mut self, awake: AwakeInstant, members: &Members) {
        let is_suspected = |peer| members.get(peer).is_some_and(|member| member.is_suspected());
        self.suspects.retain(|suspicion| awake < suspicion.due || is_suspected(suspicion.peer));
    }

    fn find(&self, peer: PeerAddr) -> Result<usize, usize> {
        self.suspects.binary_search_by_key(&peer, |suspicion| suspicion.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::MemberState;
    use crate::protocol::membership;

    #[test]
    fn each_suspect_gets_rounds_that_fit_its_own_path() {
        let cx = &mut Context::with_peers(2);
        let now = cx.now;
        let peers = cx.members.alive().to_vec();
        cx.rtt.sample(now, Duration::from_millis(400));
        cx.path_state_mut(peers[0]).sample(now, Duration::from_millis(10));
        cx.path_state_mut(peers[1]).sample(now, Duration::from_millis(800));
        let rounds = [peers[0], peers[1]].map(|peer| {
            let mut suspicions = Suspicions::default();
            suspicions.begin(cx, peer, None);
            (suspicions.next_deadline().unwrap() - cx.awake).as_millis()
        });
        assert_eq!(rounds, [110, 900]);
    }

    /// Suspects a peer, calls `meanwhile`, and returns the milliseconds until the peer has failed.
    fn length(cx: &mut Context, suspect: PeerAddr, meanwhile: impl FnOnce(&mut Context)) -> u128 {
        let began = cx.awake;
        let status = cx.members.get(suspect).unwrap().status();
        membership::set_status(cx, suspect, status.with(MemberState::Failed));
        let mut suspicions = Suspicions::default();
        suspicions.begin(cx, suspect, None);
        meanwhile(cx);
        while let Some(due) = suspicions.next_deadline() {
            cx.awake = due;
            suspicions.handle_deadline(cx, |_| false);
        }
        (cx.awake - began).as_millis()
    }

    fn measure(cx: &mut Context, peer: PeerAddr, millis: u64) {
        cx.now = cx.now + Duration::from_millis(100);
        let now = cx.now;
        cx.path_state_mut(peer).sample(now, Duration::from_millis(millis));
    }

    #[test]
    fn suspicion_ignores_the_queue_on_another_path() {
        let [none, short, long] = [50, 200, 1_500].map(|rtt| {
            let cx = &mut Context::with_peers(2);
            let [other, suspect] = [0, 1].map(|index| cx.members.alive()[index]);
            for millis in [50, rtt, rtt, rtt] {
                measure(cx, other, millis);
            }
            measure(cx, suspect, 50);
            length(cx, suspect, |_| ())
        });
        assert_eq!([short, long], [none; 2]);
    }

    #[test]
    fn suspicion_is_extended_within_limits_while_most_local_peers_answer_late() {
        let cases = [[1, 1, 1], [1, 1, 901], [1, 201, 901], [60_000; 3]];
        let lengths = cases.map(|round_trips| {
            let cx = &mut Context::with_peers(3);
            let peers = cx.members.alive().to_vec();
            for (peer, millis) in peers.iter().zip(round_trips) {
                for sample in [1, millis, millis, millis] {
                    measure(cx, *peer, sample);
                }
            }
            length(cx, peers[0], |_| ())
        });
        assert_eq!(lengths, [303, 303, 903, 2_303]);
    }

    #[test]
    fn unmeasured_newcomer_has_time_to_refute_from_any_distance() {
        let cx = &mut Context::with_peers(2);
        let suspect = cx.members.alive()[0];
        assert_eq!(length(cx, suspect, |_| ()), 2_300);
    }

    #[test]
    fn newcomer_that_has_ignored_probes_gets_only_the_rest_of_that_time() {
        let cx = &mut Context::with_peers(2);
        let suspect = cx.members.alive()[0];
        cx.members.set_doubted(suspect, true);
        cx.now = cx.now + Duration::from_millis(1_500);
        assert_eq!(length(cx, suspect, |_| ()), 800);
    }

    #[test]
    fn suspicion_allows_for_a_distance_that_is_measured_meanwhile() {
        let cx = &mut Context::with_peers(2);
        let suspect = cx.members.alive()[0];
        assert_eq!(length(cx, suspect, |cx| measure(cx, suspect, 800)), 2_700);
    }
}
