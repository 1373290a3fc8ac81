//! Writes to the records. Each has three writers:
//!
//! - The member that has the hidden action creates it, because nobody else may know of that action.
//! - An operator marks it as retired.
//! - A provider that starts removes that mark by its version, so no clock has a say.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::{Error, MemberFilter, SharedWrite};
use log::Level;

use crate::logging::log_limited;
use crate::pattern::Pattern;
use crate::routes::Routes;
use crate::routes::record::Record;
use crate::routes::state::{MAX_PER_ACTION, State};

/// The most records that are made of each reach. The rest of their room is for retirements.
const MAX_PER_REACH: usize = 3_072;
/// How long an operator's write waits for the join, and then for its confirmation.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Beyond this many starts before the join, those whose provider has gone again are forgotten.
const MAX_STARTED: usize = 4_096;
const SIMILAR_PATTERNS: usize = 3;
/// The share of letter pairs that a similar pattern has in common with a misspelled one.
const LEAST_SIMILARITY: f64 = 0.5;
const NO_ROOM: &str = "there are too many records; declare the action as a fallback if it may take \
                       these calls, and delete old records with `grapevine shared delete`";

impl Routes {
    /// Writes the records that are pending, and returns whether any remain. Call it after the join.
    pub(crate) fn write_pending(&self) -> bool {
        self.undo_retirements();
        self.change(State::drop_needless);
        let (writable, mut failed) = split_pending(&self.state.lock());
        let mut problem = NO_ROOM.to_owned();
        for record in writable {
            match self.shared.edit(&record.key()).if_absent().set(&record) {
                Ok(_) => {}
                Err(Error::Stopped) => return false,
                // The record of another member is as good.
                Err(Error::Conflict { .. }) if self.stored(&record).is_some() => {}
                Err(error) => {
                    problem = error.to_string();
                    failed = Some(record);
                    break;
                }
            }
        }
        self.read();
        let Some(Record { pattern, hides: Some(hidden), .. }) = failed else {
            // The watch reports nothing if a record was deleted as soon as it was made.
            return self.unrecorded() > 0;
        };
        log_limited!(
            Level::Warn,
            &hidden,
            "cannot record that {pattern} hides {hidden}, so this member refuses its calls by \
             itself if it has no provider, and will retry: {problem}"
        );
        true
    }

    /// Notes that these patterns have got a new provider here, which ends their retirement.
    pub(crate) fn on_start(&self, patterns: impl IntoIterator<Item = Pattern>) {
        let mut started = self.started.lock();
        started.extend(patterns);
        if started.len() > MAX_STARTED {
            let state = self.state.lock();
            started.retain(|pattern| state.census.has_provider(pattern));
        }
        drop(started);
        self.undo_retirements();
    }

    /// Marks a pattern as retired, and waits until that is safe. Call it after the join.
    pub(crate) fn retire(&self, pattern: &Pattern) -> Result<(), Error> {
        self.undo_retirements();
        self.read();
        let state = self.state.lock();
        let seen = state.seen();
        if !seen.contains(pattern) {
            let seen = Vec::from_iter(seen.into_iter().cloned());
            drop(state);
            return Err(Error::unknown_pattern(pattern.to_string(), similar(pattern, &seen)));
        }
        let of_members = state.records.values().filter(|it| it.member.is_some());
        let keys = Vec::from_iter(of_members.filter(|it| it.pattern == *pattern).map(Record::key));
        let hides = state.records.get(&(pattern.clone(), None)).and_then(|it| it.hides.clone());
        drop(state);
        let mark = Record { hides, ..Record::retirement(pattern) };
        let mut write = self.shared.set(&mark.key(), &mark)?;
        for key in keys {
            write = self.shared.delete(&key)?;
        }
        self.confirm(&write)
    }

    /// Applies an operator's write here, and waits until it is safe.
    pub(crate) fn confirm(&self, write: &SharedWrite) -> Result<(), Error> {
        self.read();
        // The last provider may have been the only peer. If the write is lost, no wrong action runs.
        if self.node.members(MemberFilter::alive().without_self()).is_empty() {
            return write.wait_saved(WRITE_TIMEOUT);
        }
        write.wait_replicated(WRITE_TIMEOUT)
    }

    pub(super) fn undo_retirements(&self) {
        if !self.node.health().is_ready() {
            return;
        }
        // The lock keeps a retirement from overtaking the start of a provider.
        let mut started = self.started.lock();
        let mut has_changed = false;
        for pattern in std::mem::take(&mut *started) {
            if let Some((mark, version)) = self.stored(&Record::retirement(&pattern))
                && mark.retired
                && self.remove_mark(mark, &version).is_ok()
            {
                log::warn!("{pattern} is no longer retired, because a provider has started here");
                has_changed = true;
            }
        }
        drop(started);
        if has_changed {
            self.read();
        }
    }

    /// Restores the record that a mark has replaced, if any, because its writer may be away now.
    fn remove_mark(&self, mark: Record, version: &str) -> Result<SharedWrite, Error> {
        let is_offered =
            self.state.lock().census.get(&mark.pattern).is_some_and(|(it, _)| it.own.is_offered);
        let key = mark.key();
        let edit = self.shared.edit(&key).if_version(version);
        if is_offered && mark.hides.is_some() {
            edit.set(&Record { retired: false, ..mark })
        } else {
            edit.delete()
        }
    }

    /// Returns the record that the table has in the place of this one, and its version.
    fn stored(&self, record: &Record) -> Option<(Record, String)> {
        let entry = self.shared.entry(&record.key())?;
        Some((Record::of(&entry)?, entry.version))
    }
}

/// Returns the pending records that there is room for, and one of the others.
fn split_pending(state: &State) -> (Vec<Record>, Option<Record>) {
    let mut needs = state.pending.values().filter(|need| !need.is_fleeting).peekable();
    let mut writable = Vec::new();
    let mut excess = None;
    if needs.peek().is_none() {
        return (writable, excess);
    }
    let mut counts = Counts::default();
    for record in state.records.values().filter(|record| !record.retired) {
        counts.add(record);
    }
    for need in needs {
        let (pattern, member) = state.slot(&need.pattern, need.reach);
        let record = Record { pattern, member, hides: Some(need.hidden.clone()), retired: false };
        if counts.add(&record) {
            writable.push(record);
        } else {
            excess = Some(record);
        }
    }
    (writable, excess)
}

/// The number of records for members and for the cluster, in all and for each hidden action.
#[derive(Default)]
struct Counts(BTreeMap<bool, (usize, BTreeMap<Option<Pattern>, usize>)>);

impl Counts {
    /// Counts a record if there is room for it, and returns whether there is.
    fn add(&mut self, record: &Record) -> bool {
        let (total, by_action) = self.0.entry(record.member.is_some()).or_default();
        let beside = by_action.entry(record.hides.clone()).or_default();
        let has_room = *total < MAX_PER_REACH && *beside < MAX_PER_ACTION;
        if has_room {
            *total += 1;
            *beside += 1;
        }
        has_room
    }
}

fn similar(pattern: &Pattern, seen: &[Pattern]) -> Vec<String> {
    let typed = pattern.to_string();
    let texts = seen.iter().map(Pattern::to_string);
    let mut rated = Vec::from_iter(texts.map(|it| (strsim::sorensen_dice(&typed, &it), it)));
    rated.retain(|(similarity, _)| *similarity >= LEAST_SIMILARITY);
    rated.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    rated.into_iter().take(SIMILAR_PATTERNS).map(|(_, text)| text).collect()
}
