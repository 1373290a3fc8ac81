//! Suspicion: a member that is reported as failed gets time to refute that, before programs see it
//! (SWIM: Das, Gupta, Motivala 2002, section 4.2).
//!
//! A suspicion has three rounds. Its neighbours and a few other members send the report to the
//! suspect, and all receive its refutation as a rumor. A node that may miss rumors asks too.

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

#[derive(Debug)]
struct Suspicion {
    /// The end of the present round.
    due: Instant,
    rounds: u32,
    /// How often this node has asked the suspect. `None` while it relies on others.
    asked: Option<u32>,
}

/// The peers under suspicion. Times are on the clock that stands still in pauses.
#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    suspects: BTreeMap<Peer, Suspicion>,
    deadline: Option<Instant>,
    questions: Limiter,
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
        self.suspects.insert(peer, Suspicion { due, rounds: 0, asked: asks.then_some(0) });
        self.deadline = Some(self.deadline.map_or(due, |other| other.min(due)));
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
                failed.extend((suspicion.rounds >= ROUNDS).then_some(*peer));
                return suspicion.rounds < ROUNDS;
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
