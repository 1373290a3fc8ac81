//! Decides whether a pattern without a provider is a problem, by asking the router.

use crate::pattern::Pattern;
use crate::routing::{Constraints, choose};
use crate::runtime::Runtime;
use crate::snapshot::Decision;

impl Runtime {
    /// Whether a pattern without a provider deserves an alarm.
    pub(crate) fn is_missing(&self, pattern: &Pattern) -> bool {
        !self.routes.is_retired(pattern) && self.stand_in_for(pattern).is_none()
    }

    pub(crate) fn stand_in_for(&self, pattern: &Pattern) -> Option<Pattern> {
        let candidates = self.candidates(None, pattern);
        let Decision::Run(route, _) = choose(&candidates, pattern, &Constraints::default()) else {
            return None;
        };
        // The router has read the pattern's globs as text, which a narrower glob may match too.
        let takes_every_call = pattern.is_within(&route.pattern);
        (route.pattern != *pattern && takes_every_call).then_some(route.pattern)
    }
}
