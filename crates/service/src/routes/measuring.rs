//! Joins the counts of calls with what is known about each pattern's providers.

use log::Level;

use crate::logging::log_limited;
use crate::meters::{Gone, Sample};
use crate::pattern::Pattern;
use crate::routes::Routes;
use crate::stats::PatternStats;

impl Routes {
    /// Counts a call for an action's pattern.
    pub(crate) fn measure(&self, pattern: &Pattern, sample: Sample) {
        if self.meters.add(pattern, sample) {
            return;
        }
        // The lock keeps the pattern from coming or going before it has its meter.
        let mut state = self.state.lock();
        let lifetime = state.departed.get(pattern).map(|it| it.lifetime).unwrap_or_default();
        let gone = (!state.census.has_provider(pattern)).then(|| Gone::after(lifetime));
        self.meters.open(pattern, gone);
        let is_counted = self.meters.add(pattern, sample);
        drop(state);
        if !is_counted {
            log_limited!(
                Level::Warn,
                (),
                "calls for {pattern} only count in the totals, because too many patterns are in \
                 use; put values such as IDs in the message rather than in an action's pattern"
            );
        }
    }

    /// Returns the patterns that have had calls or are absent, in sorted order.
    pub(crate) fn stats(&self) -> Vec<PatternStats> {
        let mut all = self.meters.read();
        for pattern in self.absent() {
            all.entry(pattern.clone()).or_insert_with(|| PatternStats::new(pattern)).absent = true;
        }
        let mut state = self.state.lock();
        for (pattern, stats) in &mut all {
            stats.absent &= !state.is_retired(pattern);
            stats.last_provider = state.departed.get(pattern).and_then(|it| it.last_provider);
        }
        all.into_values().collect()
    }
}
