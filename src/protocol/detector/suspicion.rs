//! Suspicion: a member that is reported as failed gets time to refute that, before programs see it
//! (SWIM: Das, Gupta, Motivala 2002, section 4.2).
//!
//! A suspicion has three rounds. Its neighbours and a few other members send the report to the
//! suspect, and all receive its refutation as a rumor. A node that may miss rumors asks too.
//!
//! A zone that returns after an outage reports all other members as failed at once. Refutations
//! from nearby arrive first, and those from distant zones may take longer than three average
//! rounds. So a node with a zone extends a suspicion if other reports have just proved false.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;

const ROUNDS: u32 = 3;
/// The number of members that ask a suspect, on average. It is also the most suspects that one
/// member asks in a round.
const ASKING: u32 = 32;
/// The shortest round. A busy machine delays threads for about as long.
const MIN_ROUND: Duration = Duration::from_millis(25);
/// How much longer a suspicion lasts after a refutation, and how recent that has to be. It covers
/// a few round trips around the world.
const EXTENSION: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Suspicion {
    /// The end of the present round.
    due: Instant,
    rounds: u32,
    /// How often this node has asked the suspect. `None` while it relies on others.
    asked: Option<u32>,
    is_extended: bool,
}

/// The peers under suspicion. Times are on the clock that stands still in pauses.
#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    suspects: BTreeMap<Peer, Suspicion>,
    deadline: Option<Instant>,
    questions: Limiter,
    /// Suspicions that would end before this time are extended, once.
    extends_until: Instant,
}

/// The length of a suspicion on a local network.
pub(super) fn shortest_suspicion(interval: Duration) -> Duration {
    (interval / 10).max(MIN_ROUND) * ROUNDS
}

/// The time for one question and its answer.
pub(super) fn round(cx: &Context) -> Duration {
    shortest_suspicion(cx.config.interval) / ROUNDS + cx.round_trip.mean()
}

impl Suspicions {
    pub(crate) fn begin(&mut self, cx: &mut Context, peer: Peer) {
        let asks = cx.rng.usize(..=cx.members.alive().len()) < ASKING as usize;
        let due = cx.awake + round(cx);
        let asked = asks.then_some(0);
        self.suspects.insert(peer, Suspicion { due, rounds: 0, asked, is_extended: false });
        self.deadline = Some(self.deadline.map_or(due, |other| other.min(due)));
    }

    /// Notes that this node or a peer has refuted a report.
    pub(crate) fn refuted(&mut self, cx: &Context) {
        if cx.members.own_zone().is_some() {
            self.extends_until = cx.awake + EXTENSION;
        }
    }

    /// Starts all suspicions again, because this node may have lost their refutations.
    pub(crate) fn ask_again(&mut self) {
        self.suspects.values_mut().for_each(|suspicion| suspicion.asked = Some(0));
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Ends the rounds that are due, and returns the suspects that have failed. `may_miss` returns
    /// whether a rumor about a peer may be lost or late.
    pub(crate) fn handle_deadline(
        &mut self,
        cx: &mut Context,
        may_miss: impl Fn(Peer) -> bool,
    ) -> Vec<Peer> {
        let (mut failed, round) = (Vec::new(), round(cx));
        self.suspects.retain(|peer, suspicion| {
            if cx.awake < suspicion.due {
                return true;
            }
            if !cx.members.get(*peer).is_some_and(|member| member.is_suspected()) {
                return false;
            }
            (suspicion.due, suspicion.rounds) = (cx.awake + round, suspicion.rounds + 1);
            suspicion.asked = suspicion.asked.or(may_miss(*peer).then_some(0));
            let Some(asked) = suspicion.asked.as_mut().filter(|asked| **asked < ROUNDS - 1) else {
                if suspicion.rounds < ROUNDS {
                    return true;
                }
                if cx.awake < self.extends_until && !suspicion.is_extended {
                    suspicion.is_extended = true;
                    suspicion.due = cx.awake + EXTENSION;
                    return true;
                }
                failed.push(*peer);
                return false;
            };
            if self.questions.allows(cx.awake, round / ASKING, ASKING) {
                *asked += 1;
                cx.send_records(&cx.path_to(*peer), cx.members.record(*peer).as_slice());
            }
            true
        });
        self.deadline = self.suspects.values().map(|suspicion| suspicion.due).min();
        failed
    }
}
