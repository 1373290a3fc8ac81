//! The patterns that this member has seen come and go. They never decide between two actions.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::Matcher;

const MAX_PATTERNS: usize = 4_096;
const MAX_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Departed {
    /// For how long each was on offer.
    lifetimes: Matcher<Duration>,
    /// The briefest go first, so that jobs can't push out a service.
    by_lifetime: BTreeSet<(Duration, Pattern)>,
    bytes: usize,
}

impl Departed {
    pub(super) fn insert(&mut self, pattern: &Pattern, lifetime: Duration) {
        self.remove(pattern);
        self.lifetimes.insert(pattern.clone(), lifetime);
        self.by_lifetime.insert((lifetime, pattern.clone()));
        self.bytes += bytes_of(pattern);
        while (self.by_lifetime.len() > MAX_PATTERNS || self.bytes > MAX_BYTES)
            && let Some((_, briefest)) = self.by_lifetime.first().cloned()
        {
            self.remove(&briefest);
        }
    }

    pub(super) fn remove(&mut self, pattern: &Pattern) {
        if let Some(lifetime) = self.lifetimes.remove(pattern) {
            self.by_lifetime.remove(&(lifetime, pattern.clone()));
            self.bytes -= bytes_of(pattern);
        }
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.by_lifetime.iter().map(|(_, pattern)| pattern)
    }

    /// Returns the patterns that accept a message, the most specific first.
    pub(super) fn matching(&self, message: &impl Compared) -> impl Iterator<Item = &Pattern> {
        self.lifetimes.matching(message).into_iter().map(|(pattern, _)| pattern)
    }
}

fn bytes_of(pattern: &Pattern) -> usize {
    pattern.pairs().map(|(key, value)| key.len() + value.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_do_not_push_out_a_lasting_pattern() {
        let lasting: Pattern = "cmd:lasting".parse().unwrap();
        let mut departed = Departed::default();
        departed.insert(&lasting, Duration::from_secs(60));
        for number in 0..2 * MAX_PATTERNS {
            departed.insert(&format!("job:{number}").parse().unwrap(), Duration::from_secs(1));
        }
        assert_eq!(departed.patterns().count(), MAX_PATTERNS);
        assert_eq!(departed.matching(&lasting).next(), Some(&lasting));
    }
}
