//! Finds the receivers whose paths are fast enough for [runs](super::runs).
//!
//! A traffic shaper may pass a run at once, and then hold up the next datagram for the time of the
//! whole run, which looks like loss. Quick answers don't rule that out, because a full token bucket
//! passes those too. Only volume does, so a receiver has to get well ahead of a fixed pace. It asks
//! for one window at a time, so nearly all that it has been sent has arrived.

use std::net::SocketAddr;
use std::time::Duration;

use crate::instant::Instant;
use crate::protocol::replication::serve::cache_limits::MAX_CACHED;

/// At this pace, about 45 Mbit/s, the longest run is over well before any timeout.
const PIECE_TIME: Duration = Duration::from_micros(200);
/// A receiver must be this far ahead of that pace. It takes 2 MB, more than token buckets hold.
const MIN_LEAD: Duration = Duration::from_millis(400);
/// A link can become slower, so a lead doesn't last.
const MAX_LEAD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Fast,
    Unproven,
}

/// When each receiver would get its last piece at [`PIECE_TIME`].
#[derive(Debug, Default)]
pub(super) struct Leads(Vec<(SocketAddr, Instant)>);

impl Leads {
    /// Counts a piece, and returns what its receiver has shown so far.
    pub(super) fn count_piece(&mut self, now: Instant, to: SocketAddr) -> Pace {
        let Some((_, until)) = self.0.iter_mut().find(|(receiver, _)| *receiver == to) else {
            self.0.retain(|(_, until)| now < *until);
            if self.0.len() < MAX_CACHED {
                self.0.push((to, now + PIECE_TIME));
            }
            return Pace::Unproven;
        };
        *until = (now.max(*until) + PIECE_TIME).min(now + MAX_LEAD);
        if *until - now > MIN_LEAD { Pace::Fast } else { Pace::Unproven }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_receiver_that_stays_fast_gets_runs() {
        let mut leads = Leads::default();
        let mut now = Instant::ZERO;
        let mut fast_pieces = |port, pieces, micros| {
            let to = SocketAddr::from(([10, 0, 0, 1], port));
            let mut fast = 0;
            for _ in 0..pieces {
                now = now + Duration::from_micros(micros);
                if leads.count_piece(now, to) == Pace::Fast {
                    fast += 1;
                }
            }
            fast
        };
        assert_eq!(fast_pieces(1, 10_000, 0), 8_000);
        assert_eq!(fast_pieces(2, 1_500, 0), 0, "a token bucket");
        assert_eq!(fast_pieces(1, 1, 700_000), 0, "after a quiet time");
        assert_eq!(fast_pieces(2, 100_000, 250), 0, "a steady 37 Mbit/s");
    }
}
