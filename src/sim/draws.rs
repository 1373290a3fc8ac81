//! Random draws that depend only on the seed and on their purpose.
//!
//! With one RNG for all draws, an additional draw would change all later ones. Here each datagram
//! and each fault has its own draws. Removing one fault leaves the others as they were, so that a
//! failing run can be shrunk.

use std::hash::Hasher;

use fastrand::Rng;
use siphasher::sip::SipHasher13;

/// The purpose of a random draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // The names say it all.
pub enum Purpose {
    Boot,
    Loss,
    Duplication,
    Delay,
    Reordering,
    Corruption,
    Truncation,
    Replay,
    Plan,
    Program,
    Lie,
    Nonce,
    Recording,
    Lookup,
    /// How much of a save reaches the disk before the power is gone.
    PowerCut,
}

/// The random draws for one datagram, node or fault.
#[derive(Clone, Copy, Debug)]
pub struct Draws(u64);

impl Draws {
    /// Creates the draws for the thing that `which` identifies.
    pub fn new(seed: u64, which: [u64; 2]) -> Draws {
        let mut hasher = SipHasher13::new_with_keys(seed, 0);
        hasher.write_u64(which[0]);
        hasher.write_u64(which[1]);
        Draws(hasher.finish())
    }

    /// Returns the RNG for one purpose.
    pub fn rng(self, purpose: Purpose) -> Rng {
        let mut hasher = SipHasher13::new_with_keys(self.0, purpose as u64);
        hasher.write_u8(purpose as u8);
        Rng::with_seed(hasher.finish())
    }

    /// Draws whether an event of this probability occurs. If so, returns the RNG for its details.
    pub fn happens(self, purpose: Purpose, probability: f64) -> Option<Rng> {
        if probability <= 0.0 {
            return None;
        }
        let mut rng = self.rng(purpose);
        (rng.f64() < probability).then_some(rng)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_for_different_purposes_are_independent() {
        let draws =
            |purpose: Purpose| (0..1_000).map(move |n| Draws::new(7, [3, n]).rng(purpose).u64(..));
        let loss: Vec<u64> = draws(Purpose::Loss).collect();
        assert!(draws(Purpose::Loss).eq(loss.iter().copied()), "the same each time");
        assert!(
            draws(Purpose::Delay).zip(&loss).all(|(delay, loss)| delay != *loss),
            "and different for each purpose"
        );
        let heads = loss.iter().filter(|draw| **draw % 2 == 0).count();
        assert!((400..600).contains(&heads), "{heads} of 1000");
    }
}
