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
        .or_else(|| median_distance(cx, &|other| cx.members.zone(other) == cx.members.zone(peer)))
        .or_else(|| {
            median_distance(cx, &|other| cx.members.is_near(other) == cx.members.is_near(peer))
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
    median(cx, &delay).unwrap_or_default()
}

fn measured(cx: &Context, path: &PathState) -> Option<Duration> {
    let is_recent = path.age(cx.now)? < cx.config.interval * VALID_INTERVALS;
    path.distance().filter(|_| is_recent || path.is_local())
}

fn median_distance(cx: &Context, counts: &dyn Fn(PeerAddr) -> bool) -> Option<Duration> {
    median(cx, &|peer, path| measured(cx, path).filter(|_| counts(peer)))
}

/// The lower median over the paths that have a `figure`.
fn median(
    cx: &Context,
    figure: &dyn Fn(PeerAddr, &PathState) -> Option<Duration>,
) -> Option<Duration> {
    let mut figures = Vec::new();
    for figure in cx.path_states.iter().filter_map(|(peer, path)| figure(peer, path)) {
        insert_sorted(&mut figures, figure, |it| *it);
    }
    figures.get(figures.len().checked_sub(1)? / 2).copied()
}
