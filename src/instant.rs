//! Time on a node's clock.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A time on one node's monotonic clock, in microseconds since the node started.
///
/// Times from different nodes cannot be compared. In a simulation they are virtual. All arithmetic
/// saturates.
pub type Instant = Time<false>;

/// A time on the awake clock, which stops while the node is paused.
pub type AwakeInstant = Time<true>;

/// A time on either clock. They agree until the first pause, so few tests would notice a mix-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time<const IS_AWAKE: bool>(u64);

impl<const IS_AWAKE: bool> Time<IS_AWAKE> {
    /// The start of the clock.
    pub const ZERO: Self = Self(0);
    /// The latest time, 584,000 years after the start of the clock.
    pub const MAX: Self = Self(u64::MAX);

    /// Creates the time that is `micros` microseconds after the start of the clock.
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Returns the microseconds since the start of the clock.
    pub const fn as_micros(self) -> u64 {
        self.0
    }
}

impl<const IS_AWAKE: bool> Add<Duration> for Time<IS_AWAKE> {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(micros(duration)))
    }
}

impl<const IS_AWAKE: bool> Sub for Time<IS_AWAKE> {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl<const IS_AWAKE: bool> Sub<Duration> for Time<IS_AWAKE> {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(micros(duration)))
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
