//! The phi accrual failure detector: how sure an observer is that a peer has stopped.
//!
//! Based on Hayashibara, Défago, Yared and Katayama, "The φ Accrual Failure Detector" (2004). The
//! mean and standard deviation of the recent intervals between heartbeats give φ = −log10 P(a live
//! peer stays silent this long).
//!
//! The caller measures time on a clock that stops while its own node is paused. Otherwise it would
//! mistake its own pause for the silence of its peers.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use crate::instant::AwakeInstant;
use crate::protocol::detector::gauss;
use crate::protocol::detector::tuning::Tuning;

/// The standard deviation of the two intervals that seed the window, as a fraction of their mean.
/// Akka uses the same value.
const LIKELY_DEVIATION: f64 = 0.25;
/// The smallest standard deviation, in microseconds. It can't be 0, because φ divides by it.
const MIN_STD_DEV: f64 = 1.0;

/// The parameters shared by all of a node's detectors: a valid [`Tuning`], scaled to the expected
/// interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Parameters {
    /// The threshold, in standard deviations above the mean.
    reach: f64,
    window: usize,
    min_std_dev_ratio: f64,
    max_sample: f64,
    /// The fields below are times in microseconds.
    expected: f64,
    tolerance: f64,
    max_std_dev: f64,
}

impl Parameters {
    /// Creates the parameters for peers that send a heartbeat every `interval`.
    pub fn new(tuning: &Tuning, interval: Duration) -> Self {
        let expected = micros(interval).max(1) as f64;
        Parameters {
            reach: gauss::z_of(tuning.threshold),
            window: tuning.window.max(2),
            min_std_dev_ratio: tuning.min_std_dev_ratio,
            max_sample: tuning.max_sample,
            expected,
            tolerance: tuning.tolerance * expected,
            max_std_dev: tuning.max_std_dev * expected,
        }
    }
}

/// Tracks the intervals between one peer's heartbeats. The node's [`Parameters`] are passed in
/// rather than stored per peer.
#[derive(Clone, Debug, Default)]
pub struct Detector {
    /// Intervals in microseconds.
    window: VecDeque<u32>,
    sum: u64,
    sum_of_squares: u128,
    /// The last sign of life.
    last: Option<AwakeInstant>,
    last_heartbeat: Option<AwakeInstant>,
}

impl Detector {
    /// Notes a heartbeat that was sent or received at `at`.
    ///
    /// The first heartbeat seeds the window with two plausible intervals. An interval longer than
    /// `max_sample` is treated as an outage and ignored.
    pub fn heartbeat(&mut self, at: AwakeInstant, parameters: &Parameters) {
        if self.window.is_empty() {
            for factor in [1.0 - LIKELY_DEVIATION, 1.0 + LIKELY_DEVIATION] {
                self.record(parameters.expected * factor, parameters);
            }
        }
        if let Some(last) = self.last_heartbeat {
            let interval = micros(at - last) as f64;
            let usual = self.moments().mean.max(parameters.expected);
            if interval <= parameters.max_sample * usual {
                self.record(interval, parameters);
            }
        }
        self.last_heartbeat = Some(at);
        self.alive(at);
    }

    /// Notes a sign of life between two heartbeats, which says nothing about their rhythm.
    pub fn alive(&mut self, at: AwakeInstant) {
        self.last = self.last.max(Some(at));
    }

    /// Leaves the time until the next heartbeat out of the window, because it was an outage.
    pub fn skip_interval(&mut self) {
        self.last_heartbeat = None;
    }

    /// Returns φ at `now`. A φ of 1 means that a live peer stays silent this long once in 10
    /// intervals, and 8 means once in 100 million. The result is 0 before the first heartbeat, and
    /// never negative, infinite or NaN.
    pub fn phi(&self, now: AwakeInstant, parameters: &Parameters) -> f64 {
        let Some(last) = self.last else { return 0.0 };
        let silence = micros(now - last) as f64;
        let Moments { mean, std_dev } = self.limited_moments(parameters);
        gauss::phi_of((silence - mean - parameters.tolerance) / std_dev)
    }

    /// The silence after which φ reaches the threshold.
    pub fn timeout(&self, parameters: &Parameters) -> Duration {
        let Moments { mean, std_dev } = self.limited_moments(parameters);
        let timeout = mean + parameters.tolerance + parameters.reach * std_dev;
        Duration::from_micros(timeout.ceil() as u64)
    }

    /// When φ reaches the threshold if the peer stays silent. `None` before the first heartbeat.
    pub fn suspect_at(&self, parameters: &Parameters) -> Option<AwakeInstant> {
        self.last.map(|last| last + self.timeout(parameters))
    }

    /// The time of the last sign of life.
    pub fn last(&self) -> Option<AwakeInstant> {
        self.last
    }

    fn record(&mut self, interval: f64, parameters: &Parameters) {
        if self.window.len() >= parameters.window {
            let oldest = self.window.pop_front().map_or(0, u64::from);
            self.sum -= oldest;
            self.sum_of_squares -= u128::from(oldest * oldest);
        }
        // The cast saturates, which caps an interval at 71 minutes.
        let interval = interval as u32;
        self.window.push_back(interval);
        self.sum += u64::from(interval);
        self.sum_of_squares += u128::from(u64::from(interval).pow(2));
    }

    /// The moments of the window. The sums are integers so that rounding errors don't accumulate.
    fn moments(&self) -> Moments {
        let count = self.window.len().max(1) as f64;
        let spread = self.window.len() as u128 * self.sum_of_squares - u128::from(self.sum).pow(2);
        Moments { mean: self.sum as f64 / count, std_dev: libm::sqrt(spread as f64) / count }
    }

    /// The moments, within the limits that the parameters set. Neither of them is 0.
    fn limited_moments(&self, parameters: &Parameters) -> Moments {
        let Moments { mean, std_dev } = if self.window.is_empty() {
            Moments { mean: parameters.expected, std_dev: parameters.expected * LIKELY_DEVIATION }
        } else {
            self.moments()
        };
        let min_std_dev = (parameters.min_std_dev_ratio * mean).max(MIN_STD_DEV);
        // If the limits contradict each other, the lower limit wins. `clamp` would panic.
        let std_dev = std_dev.min(parameters.max_std_dev).max(min_std_dev);
        Moments { mean: mean.max(1.0), std_dev }
    }
}

/// The mean and the standard deviation of the intervals between heartbeats, in microseconds.
struct Moments {
    mean: f64,
    std_dev: f64,
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
