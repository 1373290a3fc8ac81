//! How far away a member is, for the detector's timeouts.

use std::time::Duration;

use crate::member::PeerAddr;
use crate::protocol::congestion::PathState;
use crate::protocol::context::Context;
use crate::protocol::state::insert_sorted;

/// A long round trip counts for this many intervals, because it may date from a spell of
/// congestion.
pub(super) const VALID_INTERVALS: u32 = 120;

/// The round trip to a peer without any queue, or `None` if this node has never measured any.
///
/// If the peer's own path hasn't been measured, the median path to its zone stands in, or else the
/// median path to other zones, or to anyone. A single distant member would dominate an average.
pub(super) fn distance(cx: &Context, peer: PeerAddr) -> Option<Duration> {
    let has_measured = !cx.rtt.smoothed().is_zero();
    measured(cx, &cx.path_state(peer))
        .or_else(|| median(cx, &|other| cx.members.zone(other) == cx.members.zone(peer)))
        .or_else(|| median(cx, &|other| cx.members.is_near(other) == cx.members.is_near(peer)))
        .or_else(|| median(cx, &|_| true))
        // Only the estimates on a local network are left to expire.
        .or(has_measured.then_some(Duration::ZERO))
}

fn measured(cx: &Context, path: &PathState) -> Option<Duration> {
    let is_recent = path.age(cx.now)? < cx.config.interval * VALID_INTERVALS;
    path.distance().filter(|_| is_recent || path.is_local())
}

fn median(cx: &Context, counts: &dyn Fn(PeerAddr) -> bool) -> Option<Duration> {
    let paths = cx.path_states.iter().filter(|(peer, _)| counts(*peer));
    let mut distances = Vec::new();
    for distance in paths.filter_map(|(_, path)| measured(cx, path)) {
        insert_sorted(&mut distances, distance, |it| *it);
    }
    distances.get(distances.len().checked_sub(1)? / 2).copied()
}
