//! The shared keys of a realistic run. The writers' clocks are exact, so the last write of a key
//! has to win.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::{SetOptions, SharedWrite};

use crate::checker::Rule;
use crate::torture::plan::log_uniform;
use crate::torture::realistic::cluster::{Cluster, TIMEOUT};
use crate::torture::shared_keys::Content;
use crate::torture::sharing::{number_of, numbered};
use crate::{ms, secs};

/// The time in which a write reaches every member on a healthy LAN.
const SPREAD_ON_A_LAN: Duration = secs(4);
const LARGEST_VALUE: usize = 40_000;
/// What the key, the headers, encryption and the acks add to a write or a message.
pub(super) const OVERHEAD_BYTES: usize = 400;
/// How far off the end of a TTL may be, apart from its time in transit.
const TTL_TOLERANCE: Duration = secs(1);
const YEAR: Duration = secs(365 * 86_400);

/// The accepted writes of each key, in order. A value contains the index of its write.
#[derive(Default)]
pub(super) struct History(BTreeMap<usize, Vec<Write>>);

#[derive(Debug)]
struct Write {
    writer: usize,
    at: Duration,
    content: Content,
    fate: Fate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Unconfirmed,
    Confirmed,
    /// Its writer crashed before it was confirmed or had time to spread.
    MayBeLost,
}

impl History {
    /// The size of the keys whose last write had a TTL.
    pub(super) fn bytes_with_ttls(&self) -> usize {
        let size = |write: &Write| match write.content {
            Content::Value { bytes, ttl: Some(_) } => bytes + OVERHEAD_BYTES,
            _ => 0,
        };
        self.0.values().filter_map(|writes| writes.last()).map(size).sum()
    }

    /// Notes that the unconfirmed writes that a process has made since then may be lost.
    pub(super) fn doubt(&mut self, writer: usize, since: Duration) {
        for write in self.0.values_mut().flatten() {
            if write.writer == writer && write.at >= since && write.fate == Fate::Unconfirmed {
                write.fate = Fate::MayBeLost;
            }
        }
    }
}

impl Cluster {
    /// The time in which a write reaches every member on a healthy network.
    pub(super) fn spread(&self) -> Duration {
        SPREAD_ON_A_LAN + self.links.time_for(LARGEST_VALUE)
    }

    /// Sets or deletes a key. Some values are large, and some have a TTL.
    pub(super) fn write_something(&mut self, id: usize, key: usize) -> Option<SharedWrite> {
        let rng = &mut self.rng;
        let bytes =
            if rng.u8(..40) == 0 { rng.usize(2_000..LARGEST_VALUE) } else { rng.usize(..200) };
        let content = match rng.u8(..8) {
            0 => Content::Tombstone,
            1 => Content::Value { bytes, ttl: Some(log_uniform(rng, secs(1), YEAR)) },
            _ => Content::Value { bytes, ttl: None },
        };
        self.write(id, key, content)
    }

    /// Writes a random key, and waits for the confirmation.
    pub(super) fn write_and_confirm(&mut self, id: usize) {
        let key = self.rng.usize(..self.keys);
        let Some(pending) = self.write_something(id, key) else { return };
        let error = pending.wait_replicated(TIMEOUT + self.links.time_for(LARGEST_VALUE)).err();
        if error.is_none()
            && let Some(write) = self.history.0.entry(key).or_default().last_mut()
        {
            write.fate = Fate::Confirmed;
        }
        self.check(Rule::ReplicatedWritesSurvive, error.map(|it| format!("process {id}: {it}")));
    }

    pub(super) fn write(&mut self, id: usize, key: usize, content: Content) -> Option<SharedWrite> {
        let writes = self.history.0.entry(key).or_default();
        if writes.last().is_some_and(|last| self.sim.elapsed() < last.at + ms(2)) {
            // Wall clocks count whole milliseconds.
            self.sim.run_for(ms(2));
        }
        let shared = self.processes[&id].shared();
        self.bytes_written += OVERHEAD_BYTES;
        let result = match content {
            Content::Value { bytes, ttl } => {
                self.bytes_written += bytes;
                let options = ttl.map_or(SetOptions::new(), |ttl| SetOptions::new().ttl(ttl));
                shared.set_with(&name_of(key), numbered(writes.len(), bytes), options)
            }
            Content::Tombstone => shared.delete(&name_of(key)),
        };
        if result.is_ok() {
            let at = self.sim.elapsed();
            writes.push(Write { writer: id, at, content, fate: Fate::Unconfirmed });
        }
        self.note(format_args!("sees process {id} write {}: {content:?}", name_of(key)));
        self.check(Rule::RejectionsAreJustified, result.as_ref().err().map(|it| it.to_string()));
        result.ok()
    }

    /// Describes a key that is wrong at a process which should have all writes up to `as_of`.
    pub(super) fn wrong_read(&self, id: usize, as_of: Duration) -> Option<String> {
        let now = self.now();
        // A copy outlives the original by its time in transit.
        let earlier = now.saturating_sub(self.links.loaded_round_trip());
        self.history.0.iter().zip(self.reads(id)).find_map(|((key, writes), read)| {
            let due = writes.iter().rposition(|it| it.at <= as_of && it.fate != Fate::MayBeLost);
            let is_right = match read {
                Some(index) => {
                    read >= due && writes.get(index).is_some_and(|it| it.may_be_visible(earlier))
                }
                None => due.is_none_or(|due| writes[due..].iter().any(|it| it.may_be_gone(now))),
            };
            (!is_right).then(|| {
                let [read, due] = [read, due].map(|index| writes.get(index?));
                format!("process {id} reads {} as {read:?} after {due:?}", name_of(*key))
            })
        })
    }

    /// Describes a key that some application doesn't read as its last write.
    pub(super) fn unsettled_key(&self) -> Option<String> {
        let users = self.select(|it| it.uses_shared_keys);
        let first = *users.first()?;
        let expected = self.reads(first);
        let now = self.now();
        self.wrong_read(first, now).or_else(|| {
            let other = *users.iter().find(|id| self.reads(**id) != expected)?;
            self.wrong_read(other, now).or(Some(format!("processes {first} and {other} disagree")))
        })
    }

    /// The index of the write that a process reads, for each key in the history.
    fn reads(&self, id: usize) -> Vec<Option<usize>> {
        let shared = self.processes[&id].shared();
        self.history
            .0
            .keys()
            .map(|key| number_of(&shared.value(&name_of(*key)).unwrap()?))
            .collect()
    }
}

impl Write {
    fn may_be_visible(&self, now: Duration) -> bool {
        let Content::Value { ttl, .. } = self.content else { return false };
        ttl.is_none_or(|ttl| now < self.at + ttl + TTL_TOLERANCE)
    }

    fn may_be_gone(&self, now: Duration) -> bool {
        let Content::Value { ttl, .. } = self.content else { return true };
        ttl.is_some_and(|ttl| now + TTL_TOLERANCE > self.at + ttl)
    }
}

fn name_of(key: usize) -> String {
    format!("settings/{key}")
}
