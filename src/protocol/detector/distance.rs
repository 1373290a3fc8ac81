//! How far away a member is, for the detector's timeouts.
//!
//! Congestion on the path to one member doesn't extend the timeouts of the others. Allowing for it
//! everywhere would prevent a few false failures on shared modems, but one slow member could then
//! delay a whole LAN's detection by several seconds. The exception is a delay that most peers on
//! the local network share.

use std::time::Duration;

use crate::member::PeerAddr;
use crate::protocol::congestion::{PathState, VALID_INTERVALS};
use crate::protocol::context::Context;

/// The round trip to a peer without any queue, or `None` if this node has never measured any.
///
/// If the peer's own path hasn't been measured, the median path to its zone stands in, or else the
/// median path to other zones, or to anyone. A single distant member would dominate an average.
pub(super) fn distance(cx: &Context, peer: PeerAddr) -> Option<Duration> {
    let has_measured = !cx.rtt.smoothed().is_zero();
    measured(cx, &cx.path_state(peer))
        .or_else(|| median_distance(cx, &|other| cx.members.zone(other) == cx.members.zone(peer)))
        .or_else(|| {
            median_distance(cx, &|other| {
                cx.members.is_in_own_zone(other) == cx.members.is_in_own_zone(peer)
            })
        })
        .or_else(|| median_distance(cx, &|_| true))
        // Only the estimates on a local network are left to expire.
        .or(has_measured.then_some(Duration::ZERO))
}

/// How late most peers on the local network have just answered. Busy hosts cause that, and hold
/// up a refutation too (local health, as in Lifeguard: Dadgar, Phillips, Currey 2018, section IV).
pub(super) fn local_delay(cx: &Context) -> Duration {
    let delay = |_, path: &PathState| {
        let current = path.current().filter(|_| path.is_local() && path.is_fresh(cx.now))?;
        Some(current.saturating_sub(path.min_rtt()))
    };
    let delays = cx.path_states.sorted(&delay);
    // In a quiet cluster, only a late peer gets pinged, and one peer isn't most of them.
    if delays.len() == 1 && cx.members.alive().len() > 1 {
        return Duration::ZERO;
    }
    lower_median(&delays).unwrap_or_default()
}

fn measured(cx: &Context, path: &PathState) -> Option<Duration> {
    let is_recent = path.age(cx.now)? < cx.config.interval * VALID_INTERVALS;
    path.distance().filter(|_| is_recent || path.is_local())
}

fn median_distance(cx: &Context, counts: &dyn Fn(PeerAddr) -> bool) -> Option<Duration> {
    lower_median(&cx.path_states.sorted(&|peer, path| measured(cx, path).filter(|_| counts(peer))))
}

fn lower_median(sorted: &[Duration]) -> Option<Duration> {
    sorted.get(sorted.len().checked_sub(1)? / 2).copied()
}
