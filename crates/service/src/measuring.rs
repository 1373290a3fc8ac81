//! Joins the counts of calls with what is known about each pattern's providers.

use std::sync::Arc;

use log::Level;

use crate::logging::log_limited;
use crate::meters::Meter;
use crate::pattern::Pattern;
use crate::runtime::Runtime;
use crate::stats::PatternStats;

impl Runtime {
    /// Returns the meter for an action's pattern, unless too many patterns are in use.
    pub(crate) fn meter(&self, pattern: &Pattern) -> Option<Arc<Meter>> {
        let open = || self.routes.with_presence(pattern, |gone| self.meters.open(pattern, gone));
        let meter = self.meters.get(pattern).or_else(open);
        if meter.is_none() {
            log_limited!(
                Level::Warn,
                (),
                "calls for {pattern} only count in the totals, because too many patterns are in \
                 use; put values such as IDs in the message rather than in an action's pattern"
            );
        }
        meter
    }

    /// Returns the patterns that have had calls or are absent, in sorted order.
    pub(crate) fn pattern_stats(&self) -> Vec<PatternStats> {
        let mut all = self.meters.read();
        for pattern in self.routes.absent() {
            all.entry(pattern.clone()).or_insert_with(|| PatternStats::new(pattern)).absent = true;
        }
        for (pattern, stats) in &mut all {
            stats.absent = stats.absent && self.is_missing(pattern);
            stats.last_provider = self.routes.last_provider(pattern);
        }
        all.into_values().collect()
    }
}
