//! The parameters of the failure detector.

use crate::config::DetectorConfig;

/// All parameters of the failure detector.
///
/// Nodes use the default, with two settings of [`DetectorConfig`]. The experiments with the
/// papers change the others.
#[derive(Clone, Debug, PartialEq)]
pub struct Tuning {
    /// The φ at which a peer is suspected; 0.5 to 100, default 8.
    pub threshold: f64,
    /// The number of intervals that are remembered; 2 to 10,000, default 128.
    pub window: usize,
    /// The smallest standard deviation, as a fraction of the mean; 0 to 1, default 0.05. Without
    /// it, a very regular peer would be suspected for a few late milliseconds.
    pub min_std_dev_ratio: f64,
    /// The largest standard deviation, in expected intervals; 1 to infinity, default 3. Without
    /// it, a series of outages delays detection for a whole window.
    pub max_std_dev: f64,
    /// The time added to the timeout, in expected intervals; 0 to 1,000, default 1.
    pub tolerance: f64,
    /// The longest interval that enters the window, in means; 2 to infinity, default 10. A longer
    /// one was an outage.
    pub max_sample: f64,
}

impl Tuning {
    /// The parameters of the paper: no pause and no limits.
    #[cfg(any(test, feature = "sim"))]
    pub fn plain_normal() -> Self {
        let none = f64::INFINITY;
        Tuning {
            min_std_dev_ratio: 0.0,
            max_std_dev: none,
            tolerance: 0.0,
            max_sample: none,
            ..Tuning::default()
        }
    }
}

impl Default for Tuning {
    fn default() -> Self {
        let DetectorConfig { threshold, tolerance, .. } = DetectorConfig::default();
        Tuning {
            threshold,
            window: 128,
            min_std_dev_ratio: 0.05,
            max_std_dev: 3.0,
            tolerance,
            max_sample: 10.0,
        }
    }
}
