//! Per-peer contact data: tokens, replay windows and traffic counters.

use std::num::NonZeroU32;

use crate::instant::Instant;

/// A peer's contact data, which applies to its advertised address.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    /// The token that the peer issued. Echoing it validates this node's address.
    pub token: Option<NonZeroU32>,
    /// When the validation of the peer's address expires.
    pub validated_until: Instant,
    /// The requests that came from that address.
    pub requests: ReplayWindow,
    /// The requests that came from elsewhere, for example through NAT.
    pub elsewhere: Option<Box<ReplayWindow>>,
    /// The highest counter in the peer's heartbeats, or 0 once that no longer fits.
    pub last_heartbeat: u32,
    /// The UDP payload sent to the peer, in bytes.
    pub bytes_sent: u64,
    /// The UDP payload received from the peer, in bytes.
    pub bytes_received: u64,
}

/// A replay window: which of the last 33 numbered requests have arrived.
///
/// It is small because there is one for each peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayWindow {
    highest: u32,
    /// A bitmap of the 32 numbers below the highest, with the nearest in the lowest bit.
    below: u32,
}

impl ReplayWindow {
    /// Records a number, and returns whether it is new. A number counts as a replay if it is below
    /// the window, or more than 16 below the first number ever seen.
    pub fn is_first(&mut self, number: u32) -> bool {
        if *self == ReplayWindow::default() {
            // Requests that were sent together can arrive in any order.
            *self = ReplayWindow { highest: number, below: u32::MAX << 16 };
            return true;
        }
        let ahead = number.wrapping_sub(self.highest).cast_signed();
        if ahead > 0 {
            let ahead = ahead.cast_unsigned();
            let shifted = self.below.checked_shl(ahead).unwrap_or(0);
            self.below = shifted | bit_at(ahead);
            self.highest = number;
            return true;
        }
        let bit = bit_at(ahead.unsigned_abs());
        let is_first = bit != 0 && self.below & bit == 0;
        self.below |= bit;
        is_first
    }
}

/// The bit for the number that is this far below the highest one, or 0 if it has no bit.
fn bit_at(distance: u32) -> u32 {
    if (1..=u32::BITS).contains(&distance) { 1 << (distance - 1) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_first_once_in_any_order() {
        for start in [1, 1_000, u32::MAX - 5] {
            let mut window = ReplayWindow::default();
            assert!(window.is_first(start));
            assert!(
                !window.is_first(start) && !window.is_first(start.wrapping_sub(17)),
                "far below the first of all"
            );
            assert!(window.is_first(start.wrapping_sub(16)));
            for offset in [3, 1, 2, 7, 33, 40, 9, 8] {
                let number = start.wrapping_add(offset);
                assert!(window.is_first(number), "{start} + {offset}");
                assert!(!window.is_first(number), "{start} + {offset} again");
            }
            assert!(!window.is_first(start.wrapping_add(4)), "below the window");
        }
    }
}
