//! The patterns that this member has seen come and go. They never decide between two actions.

use std::collections::BTreeSet;
use std::time::Duration;

use grapevine_cluster::Name;

use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::Matcher;

const MAX_PATTERNS: usize = 4_096;
const MAX_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Departed {
    departures: Matcher<Departure>,
    /// The briefest go first, so that jobs can't push out a service.
    by_lifetime: BTreeSet<(Duration, Pattern)>,
    bytes: usize,
}

#[derive(Clone)]
pub(super) struct Departure {
    /// For how long the pattern was on offer.
    pub(super) lifetime: Duration,
    pub(super) last_provider: Option<Name>,
}

impl Departed {
    pub(super) fn insert(&mut self, pattern: &Pattern, departure: Departure) {
        self.remove(pattern);
        self.by_lifetime.insert((departure.lifetime, pattern.clone()));
        self.departures.insert(pattern.clone(), departure);
        self.bytes += bytes_of(pattern);
        while (self.by_lifetime.len() > MAX_PATTERNS || self.bytes > MAX_BYTES)
            && let Some((_, briefest)) = self.by_lifetime.first().cloned()
        {
            self.remove(&briefest);
        }
    }

    pub(super) fn remove(&mut self, pattern: &Pattern) {
        if let Some(Departure { lifetime, .. }) = self.departures.remove(pattern) {
            self.by_lifetime.remove(&(lifetime, pattern.clone()));
            self.bytes -= bytes_of(pattern);
        }
    }

    pub(super) fn get(&mut self, pattern: &Pattern) -> Option<Departure> {
        self.departures.get_mut(pattern).cloned()
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.by_lifetime.iter().map(|(_, pattern)| pattern)
    }

    /// Returns the patterns that accept a message, the most specific first.
    pub(super) fn matching(&self, message: &impl Compared) -> impl Iterator<Item = &Pattern> {
        self.departures.matching(message).into_iter().map(|(pattern, _)| pattern)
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
        let after =
            |seconds| Departure { lifetime: Duration::from_secs(seconds), last_provider: None };
        departed.insert(&lasting, after(60));
        for number in 0..2 * MAX_PATTERNS {
            departed.insert(&format!("job:{number}").parse().unwrap(), after(1));
        }
        assert_eq!(departed.patterns().count(), MAX_PATTERNS);
        assert_eq!(departed.matching(&lasting).next(), Some(&lasting));
    }
}
