//! Decides what a node saves in its data directory, and when. The runtime or the simulator does the
//! I/O, one [`Save`] at a time.
//!
//! The shared keys are in two files, each replaced atomically: a full snapshot, and the records
//! that have changed since. Most saves replace only the second one. Once those saves have added up
//! to the size of the full snapshot, it is cheaper to write a new one.

mod format;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use log::Level;

use crate::error::Error;
use crate::instant::Instant;
use crate::protocol::clock::Limiter;
use crate::protocol::clock::YEAR_2020_MS;
use crate::protocol::context::Context;
use crate::protocol::output::Output;
use crate::protocol::shared::{self, Downtime};
use crate::protocol::state::{KEPT_EXPIRIES, TableSnapshot};
use crate::protocol::wire::{SharedItems, encode_table};
use crate::stats::{Refusal, Stats};

use format::Contents;
pub(crate) use format::{
    ENCRYPTION_REQUIRED, FULL, IN_USE, PEERS, RECENT, Saved, damaged, explain,
};

/// How often a node checks whether there is anything to save.
const PERIOD: Duration = Duration::from_secs(1);
/// Writers that wait get earlier saves, but no closer together than this, and within this rate.
const MIN_PAUSE: Duration = Duration::from_millis(2);
const BYTES_PER_MILLISECOND: u64 = 2_000;
/// The longest pause after a failed save.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A smaller file costs the disk just as much.
const BLOCK_BYTES: u64 = 4_096;
/// A save that has been running for this long counts as failing.
const STALL: Duration = Duration::from_secs(10);
/// The wall clock has been stepped if it has moved this far relative to the node's clock.
const CLOCK_STEP_MS: u64 = 2_000;
/// How long after startup a wall clock may still be waiting for NTP.
const CLOCK_PATIENCE: Duration = Duration::from_secs(3_600);

/// The state of a node's data directory. Changes are identified by their number in the table.
#[derive(Debug, Default)]
pub(crate) struct Saver {
    path: PathBuf,
    /// The peers that are on disk.
    peers: Option<String>,
    /// Whether there is a table on disk, even an empty one.
    has_table: bool,
    /// The last change that is on disk.
    saved: u64,
    /// The last change that a writer is waiting for.
    wanted: u64,
    full: FullSnapshot,
    restored: Option<Restored>,
    /// When the save in progress began.
    began: Option<Instant>,
    next_check: Instant,
    /// The earliest time for a save that a writer is waiting for.
    next_early_save: Instant,
    failure: Option<Failure>,
    warnings: Limiter,
}

/// The latest full snapshot.
#[derive(Debug, Default)]
struct FullSnapshot {
    serial: u64,
    /// The last change in it.
    change: u64,
    /// How many more bytes of recent changes may be written before it is replaced.
    allowance: u64,
    /// About how many records are in both files.
    records: usize,
    /// See [`epoch_ms`]. The TTLs in both files are only right as long as this stays the same.
    epoch_ms: i64,
}

/// The records that were loaded at startup.
#[derive(Debug)]
struct Restored {
    last_change: u64,
    /// The wall clock at startup, as far as their TTLs account for it.
    epoch_ms: i64,
    /// Whether the wall clock was earlier than the last save then.
    was_behind: bool,
    is_corrected: bool,
}

/// The latest save, if it failed.
#[derive(Debug)]
struct Failure {
    change: u64,
    problem: String,
    was_logged: bool,
}

impl Saver {
    pub(super) fn new(path: PathBuf) -> Saver {
        Saver { path, ..Saver::default() }
    }

    /// Takes over the files of the previous run, and merges their records into the table.
    pub(super) fn load(
        &mut self,
        cx: &mut Context,
        saved: Saved,
        wall_ms: u64,
    ) -> Result<(), String> {
        self.peers = saved.peers;
        let Some(full) = &saved.full else { return Ok(()) };
        let latest = saved.recent.as_ref().unwrap_or(full);
        // Whatever the clock says, it can't be earlier than the last save.
        let assumed_ms = wall_ms.max(latest.saved_ms);
        let age = |file: &Contents| {
            let is_comparable = file.saved_ms >= YEAR_2020_MS || assumed_ms < YEAR_2020_MS;
            let age_ms = if is_comparable { assumed_ms.saturating_sub(file.saved_ms) } else { 0 };
            Duration::from_millis(age_ms)
        };
        restore(cx, FULL, &full.body, age(full))?;
        if let Some(recent) = &saved.recent {
            restore(cx, RECENT, &recent.body, age(recent))?;
        }
        let records = cx.table.changes() as usize;
        let is_clock_wrong = wall_ms < latest.saved_ms || latest.saved_ms < YEAR_2020_MS;
        let downtime =
            if is_clock_wrong { Downtime::Unknown } else { Downtime::Counted(age(latest)) };
        shared::guess_ttls(cx, u64::MAX, downtime);
        self.saved = cx.table.changes();
        self.has_table = true;
        self.full = FullSnapshot {
            serial: full.serial,
            change: self.saved,
            // The snapshot doesn't mark the guesses as such, so don't build on it.
            allowance: 0,
            records,
            // If the files disagree with the clock, this makes it look like a step.
            epoch_ms: (full.saved_ms + age(full).as_millis() as u64).cast_signed(),
        };
        if latest.saved_ms >= YEAR_2020_MS {
            self.restored = Some(Restored {
                last_change: self.saved,
                epoch_ms: assumed_ms.cast_signed(),
                was_behind: is_clock_wrong,
                is_corrected: false,
            });
        }
        Ok(())
    }

    /// When to call [`Saver::begin`].
    pub(super) fn next_deadline(&self) -> Instant {
        let attempted = self.failure.as_ref().map_or(self.saved, |failure| failure.change);
        if self.wanted > attempted { self.next_early_save } else { self.next_check }
    }

    /// A host without a battery-backed clock only learns how long it was off when NTP steps the
    /// clock, which may be after the node has started. This returns that time once, along with the
    /// last change that came from the disk.
    pub(super) fn take_missed_time(
        &mut self,
        now: Instant,
        wall_ms: u64,
    ) -> Option<(u64, Duration)> {
        let restored = self.restored.as_mut()?;
        let expects_step = restored.was_behind || now - Instant::ZERO < CLOCK_PATIENCE;
        if restored.is_corrected || !expects_step {
            return None;
        }
        let missed_ms = epoch_ms(now, wall_ms).saturating_sub(restored.epoch_ms);
        let least_ms = if restored.was_behind { 0 } else { CLOCK_STEP_MS };
        let missed_ms = u64::try_from(missed_ms).ok().filter(|ms| *ms >= least_ms)?;
        restored.is_corrected = true;
        Some((restored.last_change, Duration::from_millis(missed_ms)))
    }

    /// Asks for a change to be saved as soon as possible.
    pub(super) fn hurry(&mut self, change: u64) {
        self.wanted = self.wanted.max(change);
    }

    /// Returns what needs saving, if anything. Pass it to [`Saver::end`] afterward.
    pub(super) fn begin(
        &mut self,
        cx: &Context,
        now: Instant,
        wall_ms: u64,
        peers: String,
    ) -> Option<Save> {
        self.next_check = now + PERIOD;
        let wall_ms = self.plausible_time(now, wall_ms);
        let epoch_ms = epoch_ms(now, wall_ms);
        let table = &cx.table;
        // The next run takes any table on disk for the whole one, so the first waits for the join.
        let may_save_table = self.has_table || cx.has_joined;
        let change = if may_save_table { table.changes() } else { 0 };
        let was_stepped = epoch_ms.abs_diff(self.full.epoch_ms) >= CLOCK_STEP_MS;
        let needs_new_time = was_stepped && table.next_deadline().is_some();
        let mut keys = None;
        let records = table.rows().len();
        let has_shrunk = self.full.records > 2 * records + KEPT_EXPIRIES;
        let is_outdated = change > self.saved || needs_new_time || has_shrunk || !self.has_table;
        if may_save_table && is_outdated {
            // Without its tombstone, a value in the full snapshot would come back.
            let lacks_tombstones = table.last_dropped() > self.full.change;
            let is_full =
                self.full.allowance < BLOCK_BYTES || lacks_tombstones || was_stepped || has_shrunk;
            self.full.records = if is_full { records } else { records.max(self.full.records) };
            let after = if is_full { None } else { Some(self.full.change) };
            if is_full {
                self.full.serial = self.full.serial.saturating_add(1);
            }
            keys = Some(Keys { snapshot: table.snapshot(), after });
        }
        // After a failure, something has to be written to find out whether the disk works again.
        let needs_peers = self.peers.as_ref() != Some(&peers) || self.failure.is_some();
        if keys.is_none() && !needs_peers {
            return None;
        }
        self.began = Some(now);
        Some(Save {
            cluster: cx.config.cluster.clone(),
            now,
            wall_ms,
            serial: self.full.serial,
            change,
            peers: needs_peers.then_some(peers),
            keys,
            bytes: 0,
        })
    }

    /// Records the outcome of a save.
    pub(super) fn end(
        &mut self,
        save: &Save,
        result: io::Result<()>,
        stats: &mut Stats,
        out: &mut Output,
    ) {
        self.began = None;
        out.has_progress = true;
        let pause = Duration::from_millis(save.bytes / BYTES_PER_MILLISECOND);
        match result {
            Ok(()) => {
                stats.saves += 1;
                stats.saved_bytes += save.bytes;
                self.next_early_save = save.now + pause.clamp(MIN_PAUSE, PERIOD);
                self.succeeded(save, out);
            }
            Err(error) => {
                stats.save_errors += 1;
                self.next_check = save.now + pause.clamp(PERIOD, MAX_BACKOFF);
                self.next_early_save = self.next_check;
                self.failed(save, explain(&error), out);
            }
        }
    }

    /// Whether a change is on disk, or an attempt to save it has failed.
    pub(crate) fn has_attempted(&self, change: u64) -> bool {
        change <= self.saved || self.failure.as_ref().is_some_and(|it| change <= it.change)
    }

    /// Returns [`Error::NotSaved`] unless a change is on disk.
    pub(crate) fn check(&self, change: u64) -> Result<(), Error> {
        if change <= self.saved {
            return Ok(());
        }
        let problem = match &self.failure {
            Some(failure) => &failure.problem,
            None => "the disk did not finish in time; check the disk, or use a longer timeout",
        };
        Err(Error::NotSaved { path: self.path.clone(), problem: problem.to_owned() })
    }

    /// Returns [`Error::NotSaved`] if the latest save has failed to store a change.
    pub(crate) fn check_latest(&self) -> Result<(), Error> {
        self.failure.as_ref().map_or(Ok(()), |failure| self.check(failure.change))
    }

    /// Whether the latest save has failed, or the current one is stuck.
    pub(super) fn is_failing(&self, now: Instant) -> bool {
        self.failure.is_some() || self.is_stuck(now)
    }

    /// The thread that saves can't report this itself.
    pub(super) fn warn_if_stuck(&mut self, now: Instant, out: &mut Output) {
        if self.is_stuck(now) && self.warnings.allows_once_a_minute(now) {
            let path = self.path.display();
            let text = format!("saving to the data directory {path} is stuck; check the disk");
            out.log(Level::Error, text);
        }
    }

    fn is_stuck(&self, now: Instant) -> bool {
        self.began.is_some_and(|began| now - began >= STALL)
    }

    /// The time to put in the files. If it were too early, the next run would expire all TTLs.
    fn plausible_time(&self, now: Instant, wall_ms: u64) -> u64 {
        let Some(restored) = &self.restored else { return wall_ms };
        let may_await_ntp = restored.was_behind && now - Instant::ZERO < CLOCK_PATIENCE;
        if wall_ms >= YEAR_2020_MS && !may_await_ntp {
            return wall_ms;
        }
        wall_ms.max((now.as_micros() / 1_000).saturating_add_signed(restored.epoch_ms))
    }

    fn succeeded(&mut self, save: &Save, out: &mut Output) {
        self.saved = save.change;
        if save.peers.is_some() {
            self.peers = save.peers.clone();
        }
        match &save.keys {
            Some(Keys { after: None, .. }) => {
                self.has_table = true;
                self.full.change = save.change;
                self.full.allowance = save.bytes;
                self.full.epoch_ms = epoch_ms(save.now, save.wall_ms);
            }
            Some(_) => {
                let cost = save.bytes.max(BLOCK_BYTES);
                self.full.allowance = self.full.allowance.saturating_sub(cost);
            }
            None => {}
        }
        if self.failure.take().is_some_and(|failure| failure.was_logged) {
            out.log(Level::Info, format!("saving to {} works again", self.path.display()));
        }
    }

    fn failed(&mut self, save: &Save, problem: String, out: &mut Output) {
        // There is no telling which snapshot is on disk now, so don't build on it.
        self.full.allowance = 0;
        let mut was_logged = self.failure.as_ref().is_some_and(|failure| failure.was_logged);
        if self.warnings.allows(save.now, Duration::from_secs(60), if was_logged { 1 } else { 5 }) {
            let path = self.path.display();
            out.log(Level::Error, format!("cannot save to the data directory {path}: {problem}"));
            was_logged = true;
        }
        self.failure = Some(Failure { change: save.change, problem, was_logged });
    }
}

/// Somewhere to keep files.
pub(crate) trait Disk {
    /// Replaces a file atomically, and returns once it would survive a power cut.
    fn replace(&mut self, name: &'static str, bytes: Vec<u8>) -> io::Result<()>;
    /// Removes a file if possible.
    fn remove(&mut self, name: &str);
    fn contains(&self, name: &str) -> bool;
}

/// The state that one save writes to disk.
pub(crate) struct Save {
    cluster: String,
    now: Instant,
    wall_ms: u64,
    serial: u64,
    change: u64,
    peers: Option<String>,
    keys: Option<Keys>,
    /// The size of the files so far.
    bytes: u64,
}

struct Keys {
    snapshot: TableSnapshot,
    /// Only changes after this one are written. `None` for a full snapshot.
    after: Option<u64>,
}

impl Save {
    /// Encodes and writes the files. Call this with no lock held.
    pub(crate) fn write_to(&mut self, disk: &mut dyn Disk) -> io::Result<()> {
        if let Some(peers) = self.peers.clone() {
            disk.replace(PEERS, self.encode(peers.into_bytes()))?;
        }
        let Some(keys) = &mut self.keys else { return Ok(()) };
        if !disk.contains(FULL) {
            // Someone has deleted it, and the recent changes would be useless on their own.
            keys.after = None;
            disk.remove(RECENT);
        }
        let body = encode_table(&keys.snapshot, keys.after.unwrap_or(0), self.now);
        if keys.after.is_some() {
            return disk.replace(RECENT, self.encode(body));
        }
        disk.replace(FULL, self.encode(body))?;
        disk.remove(RECENT);
        Ok(())
    }

    fn encode(&mut self, body: Vec<u8>) -> Vec<u8> {
        let contents = Contents { serial: self.serial, saved_ms: self.wall_ms, body };
        let bytes = contents.encode(&self.cluster);
        self.bytes += bytes.len() as u64;
        bytes
    }
}

/// Merges the records of a file that was saved `age` ago.
fn restore(cx: &mut Context, name: &str, body: &[u8], age: Duration) -> Result<(), String> {
    for item in SharedItems::new(body) {
        let item = item.map_err(|_| damaged(name))?;
        if shared::restore(cx, &item, age, None) == Err(Refusal::MemoryFull) {
            return Err("its shared keys exceed `limits.total_bytes`; raise that limit".to_owned());
        }
    }
    Ok(())
}

/// When the node started, according to the wall clock as it is set now.
fn epoch_ms(now: Instant, wall_ms: u64) -> i64 {
    wall_ms.wrapping_sub(now.as_micros() / 1_000).cast_signed()
}
