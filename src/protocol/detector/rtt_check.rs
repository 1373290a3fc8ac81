//! Measures the paths that the detector needs, even in a quiet cluster.
//!
//! Its timeouts depend on the distance to each member, but heartbeats get no reply, and the answer
//! to a probe doesn't say which probe it belongs to. So a node pings the members that it observes.
//! On a local network, it does that once, and again only if their heartbeats are late.
//!
//! A node that has seen a slow path keeps measuring, because suspicions grow with the round trip,
//! and a quiet cluster would otherwise keep an old estimate forever. Letting the estimate decay
//! would save the pings, but would cause false failures on a network that really is slow.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::congestion::VALID_INTERVALS;
use crate::protocol::context::Context;
use crate::protocol::wire::Ping;

/// The number of intervals after which a path is measured again, if any member is remote.
const PERIOD: u32 = VALID_INTERVALS / 2;
/// The same for a path that may have changed. An answer that takes this long is ignored.
const PERIOD_IN_DOUBT: u32 = 5;
/// A node with a zone also pings a random peer this often, because its neighbors are close by and
/// their acks say nothing about other zones.
const PERIOD_IN_A_ZONE: u64 = 10;

#[derive(Debug, Default)]
pub(crate) struct RttCheck {
    pending: Vec<Check>,
}

#[derive(Clone, Copy, Debug)]
struct Check {
    id: u32,
    peer: PeerAddr,
    sent: Instant,
}

impl RttCheck {
    /// Sends the pings that are due. `observed` tells for each member whether it has needed a probe
    /// in this interval.
    pub(crate) fn handle_interval(
        &mut self,
        cx: &mut Context,
        observed: impl Iterator<Item = (PeerAddr, bool)>,
    ) {
        let interval = cx.config.interval;
        self.pending.retain(|check| cx.now - check.sent < interval * PERIOD_IN_DOUBT);
        let has_remote_peers = cx.path_states.has_remote();
        for (peer, was_probed) in observed {
            let path = cx.path_state(peer);
            let age = path.age(cx.now).unwrap_or(Duration::MAX);
            let is_in_doubt = was_probed || path.may_have_moved();
            let is_due = if is_in_doubt {
                age >= interval * PERIOD_IN_DOUBT
            } else {
                has_remote_peers && age >= interval * PERIOD
            };
            if is_due {
                self.ping(cx, peer);
            }
        }
        if cx.members.own_zone().is_some()
            && cx.stats.heartbeats.is_multiple_of(PERIOD_IN_A_ZONE)
            && let Some(peer) = cx.sample(1).pop()
        {
            self.ping(cx, peer);
        }
    }

    /// Gets a newcomer its first sample, even if it has nothing to fetch. Until then, it would have
    /// to wait long before it repeats a probe.
    pub(crate) fn handle_heartbeat(&mut self, cx: &mut Context, peer: PeerAddr) {
        let has_measured = !cx.rtt.smoothed().is_zero();
        if !has_measured && self.pending.is_empty() && cx.members.doubted().next().is_some() {
            self.ping(cx, peer);
        }
    }

    pub(crate) fn handle_ping(&mut self, cx: &mut Context, peer: PeerAddr, ping: Ping) {
        let is_answered = |it: &Check| ping.is_answer && it.id == ping.id && it.peer == peer;
        if let Some(index) = self.pending.iter().position(is_answered) {
            let check = self.pending.swap_remove(index);
            cx.measure(peer, check.sent, Duration::ZERO);
        }
    }

    fn ping(&mut self, cx: &mut Context, peer: PeerAddr) {
        if self.pending.iter().all(|check| check.peer != peer) {
            let id = cx.rng.u32(..);
            cx.send_ping(peer, id);
            self.pending.push(Check { id, peer, sent: cx.now });
        }
    }
}
