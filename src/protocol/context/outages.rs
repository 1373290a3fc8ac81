//! Remembers when peers were out of touch, only for the log. A shared write doesn't say which write
//! it replaces, so this is what tells a conflict from an ordinary overwrite.

use std::ops::Range;

const MAX_OUTAGES: usize = 1_024;

/// The latest outage of each name, oldest first, in microseconds since 1970.
#[derive(Debug, Default)]
pub(crate) struct Outages(Vec<(String, Range<u64>)>);

impl Outages {
    pub(crate) fn begin(&mut self, name: String, time: u64) {
        self.0.retain(|(other, _)| *other != name);
        if self.0.len() == MAX_OUTAGES {
            self.0.remove(0);
        }
        self.0.push((name, time..u64::MAX));
    }

    pub(crate) fn end(&mut self, name: &str, time: u64) {
        if let Some((_, outage)) = self.0.iter_mut().find(|(other, _)| other == name) {
            outage.end = outage.end.min(time);
        }
    }

    pub(crate) fn of(&self, name: &str) -> Option<Range<u64>> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, outage)| outage.clone())
    }
}
