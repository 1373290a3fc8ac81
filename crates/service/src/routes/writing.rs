//! Writes to the records. Each has three writers:
//!
//! - The member that has the hidden action creates it, because nobody else may know of that action.
//! - An operator marks it as retired.
//! - A provider that starts removes that mark by its version, so no clock has a say.

use std::time::Duration;

use grapevine_cluster::{Error, MemberFilter, Name, SharedWrite};
use log::Level;

use crate::drains::Drained;
use crate::logging::log_limited;
use crate::pattern::Pattern;
use crate::rooms::{QUOTA, Room};
use crate::routes::Routes;
use crate::routes::record::Record;
use crate::routes::records::Shortage;
use crate::routes::state::State;

/// How long an operator's write waits for the join, and then for its confirmation.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Beyond this many starts before the join, those whose provider has gone again are forgotten.
const MAX_STARTED: usize = 4_096;
const SIMILAR_PATTERNS: usize = 3;
/// The share of letter pairs that a similar pattern has in common with a misspelled one.
const LEAST_SIMILARITY: f64 = 0.5;

impl Routes {
    /// Writes the records that are pending, and returns whether any remain. Call it after the join.
    pub(crate) fn write_pending(&self) -> bool {
        self.undo_retirements();
        self.change(State::drop_needless);
        let Err((record, problem)) = self.write_records() else {
            // The watch reports nothing if a record was deleted as soon as it was made.
            return self.unrecorded() > 0 && self.node.ensure_running().is_ok();
        };
        let Record { pattern, hides: Some(hidden), .. } = record else { return true };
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
        let writing = self.writing.lock();
        self.read();
        let mut state = self.state.lock();
        if !state.has_seen(pattern) {
            let seen = Vec::from_iter(state.seen().into_iter().cloned());
            drop((state, writing));
            return Err(Error::unknown_pattern(pattern.to_string(), similar(pattern, &seen)));
        }
        let records = state.records.of(pattern).map(|it| it.record.clone());
        let (of_members, of_cluster): (Vec<_>, Vec<_>) =
            records.partition(|it| it.member.is_some());
        drop(state);
        if !self.is_retired(pattern) {
            self.make_room_for_retirement()?;
        }
        let hides = of_cluster.into_iter().find_map(|it| it.hides);
        let mark = Record { hides, ..Record::retirement(pattern) };
        let mut write = self.shared.edit_route(&mark.key()).set(&mark)?;
        for record in of_members {
            write = self.shared.delete(&record.key())?;
        }
        drop(writing);
        self.confirm(&write)
    }

    /// Drains a member, waits until that is safe, and returns its name. Call it after the join.
    pub(crate) fn drain(&self, member: Name, drain: Drained) -> Result<Name, Error> {
        let writing = self.writing.lock();
        self.read();
        let (name, write) = self.drains.begin(member, drain)?;
        drop(writing);
        self.confirm(&write).map(|()| name)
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
        if !self.node.health().is_participating() {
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

    /// Writes the pending records that there is room for. The error has one that can't be written,
    /// and the reason.
    fn write_records(&self) -> Result<(), (Record, String)> {
        let count = self.unrecorded();
        for _ in 0..count {
            let _writing = self.writing.lock();
            self.read();
            let Some((record, shortage)) = self.state.lock().next_pending() else { break };
            if let Some(shortage) = shortage {
                let problem = explain(shortage, record.room());
                return Err((record, problem));
            }
            match self.create(&record) {
                // The record of another member is as good, and the next round sees it.
                Ok(()) | Err(Error::Conflict { .. }) => {}
                Err(Error::Stopped) => break,
                Err(error) => return Err((record, error.to_string())),
            }
            self.read();
        }
        Ok(())
    }

    /// Writes a record, unless its key has one. Any other value there protects nothing.
    fn create(&self, record: &Record) -> Result<(), Error> {
        let key = record.key();
        let edit = self.shared.edit_route(&key);
        match self.shared.entry_so_far(&key) {
            None => edit.if_absent().set(record).map(drop),
            Some(entry) if Record::of(&entry).is_some() => Ok(()),
            Some(other) => edit.if_version(&other.version).set(record).map(drop),
        }
    }

    /// Restores the record that a mark has replaced, if any, because its writer may be away now.
    fn remove_mark(&self, mark: Record, version: &str) -> Result<SharedWrite, Error> {
        let is_offered =
            self.state.lock().census.get(&mark.pattern).is_some_and(|(it, _)| it.own.is_offered);
        let key = mark.key();
        let edit = self.shared.edit_route(&key).if_version(version);
        if is_offered && mark.hides.is_some() {
            edit.set(&Record { retired: false, ..mark })
        } else {
            edit.delete()
        }
    }

    /// Returns the record that the table has in the place of this one, and its version.
    fn stored(&self, record: &Record) -> Option<(Record, String)> {
        let entry = self.shared.entry_so_far(&record.key())?;
        Some((Record::of(&entry)?, entry.version))
    }
}

fn explain(shortage: Shortage, room: Room) -> String {
    let cause = match shortage {
        Shortage::Room => format!("the room for {} records is full", room.places()),
        Shortage::Quota => {
            format!("this action has its {QUOTA} records of patterns with these keys")
        }
    };
    format!(
        "{cause}; use `grapevine retire` on the patterns whose calls a general action may run, which \
         `grapevine shared list grapevine/.routes/` shows, or declare the action as a fallback if it \
         may take these calls"
    )
}

fn similar(pattern: &Pattern, seen: &[Pattern]) -> Vec<String> {
    let typed = pattern.to_string();
    let texts = seen.iter().map(Pattern::to_string);
    let mut rated = Vec::from_iter(texts.map(|it| (strsim::sorensen_dice(&typed, &it), it)));
    rated.retain(|(similarity, _)| *similarity >= LEAST_SIMILARITY);
    rated.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    rated.into_iter().take(SIMILAR_PATTERNS).map(|(_, text)| text).collect()
}
