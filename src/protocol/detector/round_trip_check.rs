//! Keeps the round-trip estimate up to date in a quiet cluster.
//!
//! The length of a suspicion depends on this estimate, but heartbeats get no reply, so they can't
//! measure it. Without these pings, one spell of congestion would permanently slow down failure
//! detection in a quiet cluster. A node with a zone needs them even in a busy cluster, because its
//! neighbors are close by and their acks say nothing about other zones.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::detector::suspicion::shortest_suspicion;
use crate::protocol::wire::Ping;

/// The number of intervals between checks. They add about 2% to the heartbeat traffic.
const PERIOD: u32 = 30;
/// The period for a node with a zone, which gets hardly any other samples.
const PERIOD_IN_A_ZONE: u32 = 10;
/// An answer that takes longer than this has probably sat in the socket during a pause.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Measures the round trip to a random peer from time to time.
#[derive(Debug, Default)]
pub(crate) struct RoundTripCheck {
    /// `None` as long as the network has always been fast, so a local cluster without zones sends
    /// no pings. Once they have begun they continue, because a few samples from nearby peers
    /// don't prove that all peers are near.
    due: Option<Instant>,
    /// The last check, until it is answered.
    pending: Option<Check>,
    /// Whether the last answer was far from the estimate.
    is_in_doubt: bool,
}

#[derive(Clone, Copy, Debug)]
struct Check {
    id: u32,
    peer: PeerAddr,
    sent: Instant,
}

impl RoundTripCheck {
    pub(crate) fn handle_interval(&mut self, cx: &mut Context) {
        let has_zone = cx.members.own_zone().is_some();
        let is_due = match self.due {
            Some(due) => due <= cx.now,
            None => has_zone || matters(cx.round_trip.mean(), cx.config.interval),
        };
        if !is_due {
            return;
        }
        let is_in_doubt = std::mem::take(&mut self.is_in_doubt);
        let alive = |peer| cx.members.is_alive(peer);
        let farthest = is_in_doubt.then(|| cx.estimates.farthest(alive)).flatten();
        if let Some(peer) = farthest.or_else(|| cx.sample(1).pop()) {
            let id = cx.rng.u32(..);
            cx.send_ping(peer, id);
            self.pending = Some(Check { id, peer, sent: cx.now });
            let period = if has_zone { PERIOD_IN_A_ZONE } else { PERIOD };
            self.due = Some(cx.now + cx.config.interval * period);
        }
    }

    /// Handles the answer to a check. If the estimate is far off, checks again in the next
    /// interval. That check goes to the farthest peer, because some peers may simply be much nearer
    /// than others.
    pub(crate) fn handle_ping(&mut self, cx: &mut Context, peer: PeerAddr, ping: Ping) {
        let Some(check) = self.pending else { return };
        if !ping.is_answer || ping.id != check.id || peer != check.peer {
            return;
        }
        self.pending = None;
        let sample = cx.now - check.sent;
        if sample > MAX_WAIT {
            return;
        }
        cx.round_trip.sample(cx.now, sample);
        let mean = cx.round_trip.mean();
        let now = cx.now;
        cx.estimate_mut(peer).sample(now, sample);
        let is_too_high = sample < mean / 2 && matters(mean, cx.config.interval);
        // Without a zone, the acks of neighbors correct an estimate that is too low.
        let has_zone = cx.members.own_zone().is_some();
        let is_too_low = has_zone && mean < sample / 2 && matters(sample, cx.config.interval);
        self.is_in_doubt = is_too_high || is_too_low;
        if self.is_in_doubt {
            self.due = Some(cx.now);
        }
    }
}

/// Whether a round trip makes a suspicion longer by more than a quarter. A suspicion includes
/// three round trips.
fn matters(round_trip: Duration, interval: Duration) -> bool {
    round_trip * 3 > shortest_suspicion(interval) / 4
}
