//! Keeps the estimate of the round trip current in a quiet cluster.
//!
//! The length of a suspicion depends on the estimate, but heartbeats are not answered, so they
//! don't measure it. Without these probes, a quiet cluster would detect failures slowly for good
//! after one period of congestion.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::context::Context;
use crate::protocol::detector::suspicion::shortest_suspicion;
use crate::protocol::wire::{Heartbeat, Message, Probe};

/// The number of intervals between two checks. They add about 2 % to the heartbeats.
const PERIOD: u32 = 30;
/// A later answer probably belongs to another probe, and the check was lost.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Measures the round trip to a random peer from time to time.
#[derive(Debug, Default)]
pub(crate) struct RoundTripCheck {
    /// `None` as long as the network has always been fast, so a local cluster sends no probes.
    /// Once they have begun they continue, because a few samples from nearby peers don't prove
    /// that all peers are near.
    due: Option<Instant>,
    /// The peer that was probed last, and when, until it answers.
    pending: Option<(Peer, Instant)>,
}

impl RoundTripCheck {
    pub(crate) fn handle_interval(&mut self, cx: &mut Context) {
        let is_due = self.due.map_or(slows_detection(cx), |due| due <= cx.now);
        if is_due && let Some(peer) = cx.sample(1).pop() {
            cx.send(&cx.path_to(peer).bare(), &Message::Probe(Probe { peer }));
            self.pending = Some((peer, cx.now));
            self.due = Some(cx.now + cx.config.interval * PERIOD);
        }
    }

    /// Takes the answer to a check. While the estimate is far too high, the next check follows in
    /// the next interval.
    pub(crate) fn handle_heartbeat(&mut self, cx: &mut Context, peer: Peer, heartbeat: &Heartbeat) {
        let answered = self.pending.take_if(|(probed, _)| heartbeat.is_answer && *probed == peer);
        let Some((_, sent)) = answered else { return };
        let sample = cx.now - sent;
        if sample > MAX_WAIT {
            return;
        }
        cx.round_trip.sample(cx.now, sample);
        if slows_detection(cx) && sample < cx.round_trip.mean() / 2 {
            self.due = Some(cx.now);
        }
    }
}

/// Whether the estimate makes a suspicion longer by more than a quarter. A suspicion includes
/// three round trips.
fn slows_detection(cx: &Context) -> bool {
    cx.round_trip.mean() * 3 > shortest_suspicion(cx.config.interval) / 4
}
