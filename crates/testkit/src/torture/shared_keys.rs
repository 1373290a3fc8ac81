//! The checks of shared keys.
//!
//! Every value is unique, so it tells which write a reader has seen. The order of the writes is
//! taken from the nodes' tables, which also show what a node has if its application never asks.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use grapevine_cluster::internals::{Instant, Violation, with_core};
use grapevine_cluster::{
    Change, Error, Health, Key, MemberFilter, MemberState, SetOptions, SharedEntry, SharedKeys,
    SharedWrite, Value, Watch,
};

use crate::checker::{Checks, Rule};
use crate::liar::FORGED_PREFIX;
use crate::secs;
use crate::torture::coverage::Operation;
use crate::torture::excuse::Excuse;
use crate::torture::run::{Process, Run};
use crate::torture::sharing::{STORED_OVERHEAD_BYTES, number_of, numbered};

/// How long a period may take if one clock measures it and another one runs at the opposite drift.
const SHORTEST_SHARE: f64 = 0.89;

/// A write's timestamp, its time and the name of its writer. The higher rank wins.
type Rank = (u64, u64, String);
/// The rank of the latest write to each key.
pub(super) type Holdings = BTreeMap<Key, Rank>;

/// What an application writes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Content {
    Value { bytes: usize, ttl: Option<Duration> },
    Tombstone,
}

/// One attempt to set or delete a shared key. Its index is its id, and part of its value.
pub(super) struct Write {
    pub(super) key: Key,
    writer: usize,
    at: Instant,
    pub(super) content: Content,
    /// `None` if the write was rejected.
    pub(super) rank: Option<Rank>,
    /// What the writer's table had for the key before.
    pub(super) replaced: Option<Rank>,
}

/// The part of an application that uses shared keys.
pub(super) struct SharedUser {
    pub(super) handle: SharedKeys,
    table: WatchTable,
    slow_table: WatchTable,
    /// The latest write of each key that the application is known to have seen.
    seen: BTreeMap<Key, Seen>,
    /// Its own writes that haven't been replicated yet.
    pending: Vec<(usize, SharedWrite)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    write: usize,
    /// Whether the key was missing, because this write deleted it or has expired.
    is_gone: bool,
    /// Whether a wrong clock may have changed the TTL, because it may have come from a disk.
    may_be_from_disk: bool,
}

/// The shared keys as one watch describes them.
struct WatchTable {
    watch: Watch<SharedEntry>,
    values: BTreeMap<Key, Value>,
    /// The first change that didn't fit the table.
    misfit: Option<String>,
}

/// A broken rule, with the details.
type Broken = (Rule, String);

impl Run<'_> {
    /// The name of the shared key with this number. One of them is of the maximum length.
    fn shared_key(&self, number: usize) -> Key {
        let width = if number == 1 { 256 } else { 0 };
        format!("{number:_<width$}").into()
    }

    /// Lets an application use shared keys, unless it does already.
    pub(super) fn open_shared_keys(&mut self, id: usize) {
        let process = &mut self.processes[id];
        if process.shared.is_some() {
            return;
        }
        let handle = process.node.shared();
        // This only fails if the node has stopped.
        let _ = handle.keep_history();
        process.shared = Some(SharedUser {
            table: WatchTable::new(&handle),
            slow_table: WatchTable::new(&handle),
            handle,
            seen: BTreeMap::new(),
            pending: Vec::new(),
        });
        self.count(Operation::WatchShared);
    }

    // Writing.

    pub(super) fn write_shared(&mut self, id: usize, key: usize, content: Content) {
        self.read_shared_changes(id);
        let key = self.shared_key(key);
        let number = self.writes.len();
        let process = &self.processes[id];
        let Some(user) = &process.shared else { return };
        if process.node.wait_joined(Duration::ZERO).is_err() {
            // The write would let time pass.
            return;
        }
        let limits = self.torture.deployment.config.limits;
        let is_beyond_quota = match content {
            Content::Value { bytes, ttl } => {
                let listed = user.handle.list("").unwrap();
                let others = || listed.iter().filter(|entry| entry.key != key);
                let size_of = |key: &str, bytes| key.len() + bytes + STORED_OVERHEAD_BYTES;
                let used: usize =
                    others().map(|it| size_of(&it.key, it.value.as_msgpack().len())).sum();
                let is_new = user.handle.value(&key).unwrap().is_none();
                let is_full = |used: usize, limit: usize| match ttl {
                    Some(_) => used * 10 >= limit / 4 * 9,
                    None => used >= limit / 4,
                };
                let lacks_room =
                    is_full(listed.len(), limits.keys) || is_full(used, limits.map_bytes);
                (is_new && lacks_room) || used + size_of(&key, bytes) > limits.map_bytes / 4
            }
            Content::Tombstone => false,
        };
        let replaced = process.rank_of(&key);
        let (operation, result) = match content {
            Content::Value { bytes, ttl: None } => {
                (Operation::SetShared, user.handle.set(&key, numbered(number, bytes)))
            }
            Content::Value { bytes, ttl: Some(ttl) } => {
                let options = SetOptions::new().ttl(ttl);
                let result = user.handle.set_with(&key, numbered(number, bytes), options);
                (Operation::SetSharedWithTtl, result)
            }
            Content::Tombstone => (Operation::DeleteShared, user.handle.delete(&key)),
        };
        let rank = result.as_ref().ok().and_then(|_| process.rank_of(&key));
        self.writes.push(Write { key, writer: id, at: self.now(), content, rank, replaced });
        self.note(format_args!("sees {}: {:?}", self.writes[number], result.as_ref().map(drop)));
        self.count(operation);
        match result {
            Ok(write) => self.check_own_write(id, number, write),
            Err(Error::SharedKeysFull { .. }) if is_beyond_quota => {
                self.count(Operation::SetSharedBeyondLimit)
            }
            Err(error) => self.check(Rule::RejectionsAreJustified, id, Some(error.to_string())),
        }
    }

    /// Checks that a write has taken effect, and beats what its writer had seen.
    fn check_own_write(&mut self, id: usize, number: usize, pending: SharedWrite) {
        let Some(user) = &self.processes[id].shared else { return };
        let write = &self.writes[number];
        let is_gone = matches!(write.content, Content::Tombstone);
        let read = user.handle.value(&write.key).unwrap().map(|value| number_of(&value));
        let before = user.seen.get(&write.key).map(|seen| &self.writes[seen.write]);
        let unbeaten = before.filter(|before| before.rank >= write.rank);
        let problem = if read != (!is_gone).then_some(Some(number)) {
            Some(format!("it reads the write {read:?} right after {write}"))
        } else {
            unbeaten.map(|before| format!("{write} doesn't beat {before}"))
        };
        let key = write.key.clone();
        self.check(Rule::LaterWritesWin, id, problem);
        if let Some(user) = &mut self.processes[id].shared {
            user.seen.insert(key, Seen { write: number, is_gone, may_be_from_disk: false });
            user.pending.push((number, pending));
        }
        self.poll_shared_writes(id);
    }

    /// Checks that another process has each write that now counts as replicated.
    pub(super) fn poll_shared_writes(&mut self, id: usize) {
        let Process { shared: Some(user), is_paused: false, .. } = &mut self.processes[id] else {
            return;
        };
        let is_replicated =
            |(_, write): &mut (usize, SharedWrite)| write.wait_replicated(Duration::ZERO).is_ok();
        let replicated: Vec<_> = user.pending.extract_if(.., is_replicated).collect();
        for (number, _) in replicated {
            self.count(Operation::WaitReplicated);
            let write = &self.writes[number];
            let problem = self
                .is_only_at_writer(write)
                .then(|| format!("{write} counts as replicated, but nobody else has it"));
            let confirmed = write.rank.clone().map(|rank| (write.key.clone(), rank));
            self.expect_on_disk(id, confirmed.into_iter().collect());
            self.check(Rule::ReplicatedWritesSurvive, id, problem);
        }
    }

    /// Checks that a process whose `leave` has succeeded has taken none of its own writes with it.
    /// On a healthy network, the same goes for all that it `held` before.
    pub(super) fn check_handover(&mut self, id: usize, held: &Holdings) {
        let process = &self.processes[id];
        let pending = process.shared.iter().flat_map(|user| &user.pending);
        let mut own = pending.map(|(number, _)| &self.writes[*number]);
        let mut lost = own.find(|write| self.is_only_at_writer(write)).map(Write::to_string);
        let others =
            || self.processes.iter().filter(|it| it.is_running() && it.peer != process.peer);
        if process.left_in_sync && others().any(|it| !it.is_foreign()) {
            let unique = held.iter().find(|(key, rank)| !others().any(|it| it.has(key, rank)));
            lost = lost.or(unique.map(|(key, rank)| format!("{key:.9} at {rank:?}")));
        }
        let problem = lost.map(|write| format!("it has left, and nobody else has {write}"));
        self.check(Rule::LeavingLosesNoWrite, id, problem);
    }

    // Reading.

    /// Lets an application read its watch, and checks each change.
    pub(super) fn read_shared_changes(&mut self, id: usize) {
        let Process { shared: Some(user), is_paused: false, .. } = &mut self.processes[id] else {
            return;
        };
        // Nobody can tell which values the keys of a liar should have.
        for key in user.table.catch_up().into_iter().filter(|key| !key.starts_with(FORGED_PREFIX)) {
            let Some(user) = &self.processes[id].shared else { return };
            let seen = user.seen.get(&key).copied();
            let result = match user.handle.value(&key).unwrap() {
                Some(value) => self.explain_value(&key, &value, seen).map(Some),
                None => self.explain_absence(seen),
            };
            if let (Some(before), Ok(Some(now))) = (seen, &result)
                && before.write == now.write
                && before.is_gone
                && !now.is_gone
            {
                self.excuse(Excuse::TtlAfterClockStep);
            }
            let (broken, problem) = result.clone().err().unzip();
            for rule in [Rule::SharedKeysNeverGoBack, Rule::DeletedKeysStayGone] {
                self.check(rule, id, problem.clone().filter(|_| broken == Some(rule)));
            }
            if let (Ok(Some(seen)), Some(user)) = (result, &mut self.processes[id].shared) {
                user.seen.insert(key, seen);
            }
        }
    }

    /// Finds the write behind a value, and checks that it may follow what was seen before.
    fn explain_value(&self, key: &Key, value: &Value, seen: Option<Seen>) -> Result<Seen, Broken> {
        let is_genuine =
            |number: &usize| self.writes.get(*number).is_some_and(|it| it.is(key, value));
        let Some(number) = number_of(value).filter(is_genuine) else {
            let problem = format!("{key:.9} is {:.20}, which no write has set", value.to_string());
            return Err((Rule::SharedKeysNeverGoBack, problem));
        };
        let write = &self.writes[number];
        let may_be_from_disk = self.may_be_from_disk(write);
        let current = Seen { write: number, is_gone: false, may_be_from_disk };
        let Some(seen) = seen else { return Ok(current) };
        // A host that has guessed the end of a TTL is corrected by those that know better.
        let is_corrected = seen.may_be_from_disk && !self.clock_steps.is_zero();
        if seen.write == number && (!seen.is_gone || is_corrected) {
            return Ok(Seen { is_gone: false, ..seen });
        }
        let before = &self.writes[seen.write];
        // Two processes with the same name can make different writes of the same rank.
        if write.rank >= before.rank && number != seen.write {
            return Ok(current);
        }
        let rule =
            if seen.is_gone { Rule::DeletedKeysStayGone } else { Rule::SharedKeysNeverGoBack };
        Err((rule, format!("it reads {write} after {before}")))
    }

    /// Finds the earliest write that may be the reason why a key is missing.
    fn explain_absence(&self, seen: Option<Seen>) -> Result<Option<Seen>, Broken> {
        let Some(seen) = seen else { return Ok(None) };
        let before = &self.writes[seen.write];
        let reason = |(number, write): (usize, &Write)| {
            if write.key != before.key || write.rank < before.rank {
                return None;
            }
            let may_be_from_disk = if number == seen.write {
                seen.may_be_from_disk
            } else {
                self.may_be_from_disk(write)
            };
            let error = if may_be_from_disk { self.clock_steps } else { Duration::ZERO };
            let has_ended = write.earliest_end()? <= self.now() + error;
            has_ended.then_some(Seen { write: number, is_gone: true, may_be_from_disk })
        };
        let reasons = self.writes.iter().enumerate().filter_map(reason);
        match reasons.min_by_key(|reason| &self.writes[reason.write].rank) {
            Some(reason) => Ok(Some(reason)),
            None => Err((Rule::SharedKeysNeverGoBack, format!("{before} has vanished"))),
        }
    }

    /// Compares a table that is kept from a watch with `list`, and checks the TTLs.
    pub(super) fn check_shared_table(&mut self, id: usize) {
        self.read_shared_changes(id);
        let Some(user) = &self.processes[id].shared else { return };
        let listed = user.handle.list("").unwrap();
        let difference = self.watch_problem(id, &user.table, &listed);
        let writes = listed.iter().filter_map(|entry| self.writes.get(number_of(&entry.value)?));
        let overdue_by = |slack| {
            writes.clone().find(|write| match write.content {
                Content::Value { ttl: Some(ttl), .. } => {
                    self.now() > write.at + ttl + self.engine().ttl_tolerance(ttl) + slack
                }
                _ => false,
            })
        };
        let excuse = overdue_by(self.clock_steps).is_none().then_some(Excuse::TtlAfterClockStep);
        let overdue = overdue_by(Duration::ZERO).map(|write| format!("{write} hasn't expired"));
        self.count(Operation::ListShared);
        self.check(Rule::SharedWatchMatchesList, id, difference);
        self.check_unless(excuse, Rule::DeletedKeysStayGone, id, overdue);
    }

    pub(super) fn check_slow_shared_table(&mut self, id: usize) {
        let Some(user) = &mut self.processes[id].shared else { return };
        user.slow_table.catch_up();
        let Some(user) = &self.processes[id].shared else { return };
        let listed = user.handle.list("").unwrap();
        let difference = self.watch_problem(id, &user.slow_table, &listed);
        let difference = difference.map(|text| format!("a slow reader: {text}"));
        self.check(Rule::SharedWatchMatchesList, id, difference);
        self.check_lost_writes(id);
    }

    /// A watch shows nothing during the join, unless the node has fallen back on a saved table.
    fn watch_problem(
        &self,
        id: usize,
        table: &WatchTable,
        listed: &[SharedEntry],
    ) -> Option<String> {
        let process = &self.processes[id];
        if process.node.health() == Health::Joining {
            let key = table.values.keys().next()?;
            let has_table = self.has_disk(process.role) && !process.lacks_table;
            if !has_table || self.now() - process.started < secs(10).mul_f64(SHORTEST_SHARE) {
                return Some(format!("its watch shows {key:.9} during the join"));
            }
        }
        table.differs_from(listed, process.has_timers_due())
    }

    /// The writes that have spread to every member that is ready, or has fetched some of the table.
    pub(super) fn common_holdings(&self) -> Holdings {
        let mut members = self.running();
        members.retain(|id| self.processes[*id].ready.is_some() || !self.holdings(*id).is_empty());
        let oldest = |key: Key| {
            let rank = members.iter().map(|id| self.processes[*id].rank_of(&key)).min()??;
            Some((key, rank))
        };
        self.shared_keys().filter_map(oldest).collect()
    }

    /// Checks that a process that has just joined has what every member had when it started.
    pub(super) fn check_shared_keys_of_newcomer(&mut self, id: usize, excuse: Option<Excuse>) {
        let process = &self.processes[id];
        let problem =
            process.lack(&process.expected_writes).map(|it| format!("it is ready without {it}"));
        self.check_unless(excuse, Rule::NewcomersHaveSharedKeys, id, problem);
    }

    // The end of a run.

    /// Gives the tables some intervals to agree, now that the maps do.
    pub(super) fn shared_keys_must_agree(&mut self) -> Result<(), Violation> {
        self.note_outages();
        let end = self.now() + self.intervals(20) + self.time_for_backlog() + self.time_for_links();
        while self.shared_disagreement().is_some() && self.now() < end {
            self.idle_until(self.now() + self.intervals(1))?;
            self.note_outages();
        }
        self.check(Rule::SharedKeysAgree, self.running()[0], self.shared_disagreement());
        Ok(())
    }

    pub(super) fn check_shared_keys_at_rest(&mut self) -> Result<(), Violation> {
        self.shared_keys_must_agree()?;
        let running = self.running();
        // A lone member still counts on the clones and other peers that have crashed.
        for &id in running.iter().filter(|_| running.len() > 1) {
            self.poll_shared_writes(id);
            let pending = self.processes[id].shared.as_ref().and_then(|it| it.pending.first());
            let problem = pending.map(|(it, _)| format!("{} isn't replicated", self.writes[*it]));
            self.check(Rule::ReplicatedWritesSurvive, id, problem);
        }
        Ok(())
    }

    fn shared_disagreement(&self) -> Option<String> {
        let sum = |id: usize| with_core(&self.processes[id].node, |core, _| core.table().sum());
        let running = self.running();
        let first = *running.first()?;
        let other = running.into_iter().find(|id| sum(*id) != sum(first))?;
        let here = self.processes[first].lack(&self.holdings(other));
        let there = self.processes[other].lack(&self.holdings(first));
        let peer = self.processes[other].peer;
        Some(format!("the tables differ: it lacks {here:?}, and {peer} lacks {there:?}"))
    }

    // What really happened.

    pub(super) fn shared_keys(&self) -> impl Iterator<Item = Key> {
        (0..self.torture.sharing.map_or(0, |it| it.keys)).map(|number| self.shared_key(number))
    }

    pub(super) fn holdings(&self, id: usize) -> Holdings {
        let held = |key: Key| self.processes[id].rank_of(&key).map(|rank| (key, rank));
        self.shared_keys().filter_map(held).collect()
    }

    /// Whether the writer knows of peers, but no other process has had this write or a later one.
    fn is_only_at_writer(&self, write: &Write) -> bool {
        let Some(rank) = &write.rank else { return false };
        let peers = self.processes[write.writer].node.members(MemberFilter::all().without_self());
        let has_it = |(id, it): (usize, &Process)| id != write.writer && it.has(&write.key, rank);
        peers.iter().any(|it| matches!(it.state, MemberState::Alive | MemberState::Failed))
            && !self.processes.iter().enumerate().any(has_it)
    }

    fn may_be_from_disk(&self, write: &Write) -> bool {
        self.torture.deployment.has_disks
            && self.processes.last().is_some_and(|latest| latest.started >= write.at)
    }
}

impl Process {
    /// Describes one of these writes that the process has neither received nor seen overwritten.
    pub(super) fn lack(&self, holdings: &Holdings) -> Option<String> {
        let (key, rank) = holdings.iter().find(|(key, rank)| !self.has(key, rank))?;
        Some(format!("{key:.9} at {rank:?}"))
    }

    fn has(&self, key: &str, rank: &Rank) -> bool {
        self.rank_of(key).is_some_and(|own| own >= *rank)
    }

    fn rank_of(&self, key: &str) -> Option<Rank> {
        with_core(&self.node, |core, _| {
            let stamp = core.table().get(key)?.stamp();
            Some((stamp.timestamp, stamp.written(), stamp.writer.to_owned()))
        })
    }
}

impl Write {
    /// Whether this write was accepted, and has set the key to this value.
    fn is(&self, key: &Key, value: &Value) -> bool {
        let Content::Value { bytes, .. } = self.content else { return false };
        let padding = value.as_str().and_then(|text| Some(text.split_once(' ')?.1.len()));
        self.rank.is_some() && self.key == *key && padding == Some(bytes)
    }

    /// The time from which this write may leave its key without a value.
    fn earliest_end(&self) -> Option<Instant> {
        match self.content {
            Content::Value { ttl, .. } => ttl.map(|ttl| self.at + ttl.mul_f64(SHORTEST_SHARE)),
            Content::Tombstone => Some(self.at),
        }
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Write { key, writer, at, content, rank, .. } = self;
        write!(f, "{key:.9} = {content:?} (process {writer}, {at:?}, {rank:?})")
    }
}

impl WatchTable {
    fn new(handle: &SharedKeys) -> WatchTable {
        WatchTable { watch: handle.watch(""), values: BTreeMap::new(), misfit: None }
    }

    /// Applies the changes that are waiting, and returns their keys.
    fn catch_up(&mut self) -> Vec<Key> {
        let mut keys = Vec::new();
        // A watch that has overflowed may pause once before it has caught up.
        for _ in 0..2 {
            while let Ok(change) = self.watch.try_recv() {
                let (Change::Added(entry) | Change::Updated(entry) | Change::Removed(entry)) =
                    &change;
                let old = self.values.insert(entry.key.clone(), entry.value.clone());
                let fits = match &change {
                    Change::Added(_) => old.is_none(),
                    Change::Updated(_) => old.is_some_and(|old| old != entry.value),
                    Change::Removed(_) => self.values.remove(&entry.key) == old,
                };
                if !fits {
                    self.misfit.get_or_insert_with(|| format!("{change:?} doesn't fit the table"));
                }
                keys.push(entry.key.clone());
            }
        }
        keys
    }

    /// `list` hides a value when its TTL expires, a moment before the node gets to tell the
    /// watches. So the table may have more if the node `has_timers_due`.
    fn differs_from(&self, listed: &[SharedEntry], has_timers_due: bool) -> Option<String> {
        let missing = listed.iter().find(|it| self.values.get(&it.key) != Some(&it.value));
        let is_extra = |key: &&Key| !has_timers_due && listed.iter().all(|it| it.key != **key);
        let extra = self.values.keys().find(is_extra);
        let key = missing.map(|entry| &entry.key).or(extra);
        self.misfit.clone().or(key.map(|key| format!("the table and `list` differ in {key:.9}")))
    }
}
