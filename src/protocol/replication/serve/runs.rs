//! Decides when the pieces of an answer may go to the system in one call.
//!
//! Such a run stays one long packet until something has to split it, so a firewall or a lossy link
//! may drop all of it. The sender gets no error then. But the last datagram of an answer always goes
//! alone, so the receiver notices the gap at once and asks for it, and that pauses the runs.

use std::time::Duration;

use crate::instant::Instant;

const SHORTEST_PAUSE: Duration = Duration::from_secs(60);
const LONGEST_PAUSE: Duration = Duration::from_secs(24 * 3_600);
/// A loss within this many pieces of a pause's end makes the next pause longer.
const TRIAL_PIECES: u32 = 4_096;
const GROWTH: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Runs {
    paused_until: Instant,
    pause: Duration,
    /// The pieces that have been allowed since the last pause.
    pieces: u32,
}

impl Runs {
    /// Returns whether one more piece may join a run.
    pub(super) fn allow_piece(&mut self, now: Instant) -> bool {
        let is_allowed = now >= self.paused_until;
        if is_allowed {
            self.pieces = self.pieces.saturating_add(1);
        }
        is_allowed
    }

    /// Notes that a receiver has asked for pieces again. Returns the pause, if runs were in use.
    pub(super) fn on_loss(&mut self, now: Instant) -> Option<Duration> {
        let pieces = std::mem::take(&mut self.pieces);
        self.pause = match pieces {
            0 => self.pause,
            1..TRIAL_PIECES => self.pause * GROWTH,
            _ => Duration::ZERO,
        }
        .clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        self.paused_until = now + self.pause;
        (pieces > 0).then_some(self.pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Loses a piece after `pieces` others, and returns the pause in minutes.
    fn pause_after(runs: &mut Runs, now: &mut Instant, pieces: u32) -> u64 {
        assert!((0..pieces).all(|_| runs.allow_piece(*now)));
        runs.on_loss(*now);
        let mut minutes = 0;
        while *now < runs.paused_until {
            assert!(!runs.allow_piece(*now));
            *now = *now + Duration::from_secs(60);
            minutes += 1;
        }
        minutes
    }

    #[test]
    fn pauses_grow_while_runs_keep_getting_lost() {
        let mut runs = Runs::default();
        let mut now = Instant::ZERO;
        let pauses = [50, 50, 0, 50, 50, 50, 50, TRIAL_PIECES]
            .map(|pieces| pause_after(&mut runs, &mut now, pieces));
        assert_eq!(pauses, [1, 8, 8, 64, 512, 1_440, 1_440, 1]);
    }
}
