//! Gives a cluster the past that it would have after months. Simulating that long is too slow, so
//! small limits fill the maps sooner, and hours pass without any writes.
//!
//! With full maps, every member is limited to 32 keys or to 16 KiB. One of them keeps replacing
//! keys and publishing, so its map is full of tombstones while its messages expire. Otherwise, the
//! cluster works briefly, and then idles for six minutes or two hours before its faults begin. Two
//! hours outlast path estimates, tokens and the grace period.
//!
//! After the faults, all processes also stall for a few seconds, so that their awake time differs
//! from real time.

use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Purpose, Violation, with_core};
use grapevine_cluster::{Node, Refusal, Stats};
use strum::VariantArray;

use crate::secs;
use crate::torture::coverage::Item;
use crate::torture::plan::pick;
use crate::torture::run::{Action, Run};
use crate::torture::topics::RETENTION;
use crate::torture::workload::random_pause;
use crate::torture::{Sharing, Torture};

/// How long the applications work before they idle, so that there is something to expire.
const WORK_BEFORE_IDLING: Duration = Duration::from_secs(30);
/// How often a new key replaces an old one. That fills a small map within any grace period.
const CHURN_PER_SECOND: f64 = 4.0;
/// The traffic that this causes: a long key and a tombstone each time.
pub(super) const CHURN_BYTES_PER_SECOND: f64 = CHURN_PER_SECOND * 600.0;
/// How many of its messages are retained, on average. Many more would displace each other before
/// they expire.
const CHURN_MESSAGES: f64 = 6.0;
/// The keys that come and go begin with this.
const SESSION_PREFIX: &str = "session/";
/// How many intervals the whole cluster stands still after its faults.
const STALL_INTERVALS: u32 = 5;

/// One way in which a cluster is old.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Past {
    /// Tombstones keep filling a publisher's map up to `limits.keys`.
    FullOfKeys,
    /// Tombstones keep filling a publisher's map up to `limits.map_bytes`.
    FullOfBytes,
    /// Before the faults, the cluster idles until its messages and path estimates have expired.
    IdleForMinutes,
    /// Before the faults, the cluster idles until its tombstones and tokens have expired too.
    IdleForHours,
}

impl Past {
    pub(super) fn has_churn(self) -> bool {
        matches!(self, Past::FullOfKeys | Past::FullOfBytes)
    }

    fn idle_time(self) -> Option<Duration> {
        match self {
            Past::FullOfKeys | Past::FullOfBytes => None,
            Past::IdleForMinutes => Some(secs(360)),
            Past::IdleForHours => Some(secs(7_200)),
        }
    }
}

impl Torture {
    /// Whether this run's seed has a past by default, which one in three does.
    pub fn has_past_by_default(&self) -> bool {
        Draws::new(self.plan.seed, [u64::MAX, 20]).rng(Purpose::Plan).u8(..3) == 0
    }

    /// Gives the cluster a random past, and the settings to go with it. Call this before
    /// [`Torture::add_links`], which depends on them.
    pub fn add_past(&mut self) {
        let mut rng = Draws::new(self.plan.seed, [u64::MAX, 21]).rng(Purpose::Plan);
        let full = pick(&mut rng, [Past::FullOfKeys, Past::FullOfBytes]);
        let idle = pick(&mut rng, [Past::IdleForMinutes, Past::IdleForHours]);
        let past = pick(&mut rng, [full, full, idle]);
        let config = &mut self.deployment.config;
        match past {
            Past::FullOfKeys => config.limits.keys = 32,
            Past::FullOfBytes => config.limits.map_bytes = 16_384,
            Past::IdleForMinutes => {}
            // Simulating an idle cluster costs only its heartbeats.
            Past::IdleForHours => config.interval = secs(2),
        }
        if past.has_churn() {
            self.steady_writes = false;
            let rare = Sharing { operations_per_second: 0.05, keys: 28, is_used_by_all: true };
            self.sharing.get_or_insert(rare);
        }
        self.past = Some(past);
    }
}

impl Run<'_> {
    /// Starts the churn, or lets the members work for a while and then leaves them alone.
    pub(super) fn begin_past(&mut self, past: Past) -> Result<(), Violation> {
        self.coverage.count(Item::Past(past));
        if past.has_churn() {
            self.schedule(Duration::ZERO, Action::Churn { count: 0 });
        }
        let Some(idle_time) = past.idle_time() else { return Ok(()) };
        for (index, planned) in self.torture.plan.faults.iter().enumerate() {
            if planned.kind.is_part_of_the_setup() {
                self.schedule(Duration::ZERO, Action::BeginFault(index));
            }
        }
        self.work_for(self.torture.deployment.start_spread + WORK_BEFORE_IDLING)?;
        self.idle_until(self.now() + idle_time)
    }

    /// Lets the last member replace a key with a new one, and sometimes publish a message.
    pub(super) fn churn(&mut self, count: u64, rng: &mut Rng) {
        self.schedule(random_pause(CHURN_PER_SECOND, rng), Action::Churn { count: count + 1 });
        let Some(id) = self.awake(self.torture.plan.nodes - 1) else { return };
        let process = &self.processes[id];
        let width = if self.torture.past == Some(Past::FullOfBytes) { 240 } else { 1 };
        replace_session(&process.node, &format!("{SESSION_PREFIX}{count:0width$}"));
        let chance = CHURN_MESSAGES / RETENTION.as_secs_f64() / CHURN_PER_SECOND;
        if process.ready.is_some() && rng.f64() < chance {
            self.publish(id, 0, 0);
        }
    }

    /// Pauses all processes together. Over months, every process adds up some stalls, but the
    /// faults of a run restart most of the processes that they have paused.
    pub(super) fn stall(&self) -> Result<(), Violation> {
        self.note("stalls all processes");
        let length = self.intervals(STALL_INTERVALS);
        let mut engine = self.engine();
        for peer in engine.running() {
            engine.pause(peer);
        }
        engine.run_for(length)?;
        for peer in engine.running() {
            engine.resume(peer);
        }
        Ok(())
    }

    /// Reduces the size of a value, so that it leaves room for others in a small map.
    pub(super) fn size_that_fits(&self, bytes: usize) -> usize {
        bytes.min(self.torture.deployment.config.limits.map_bytes / 8)
    }
}

/// Describes what a node has refused because of a limit. All members of a run have the same limits
/// on their state, so each should have room for whatever another one has accepted.
pub(super) fn refusal_over_limit(stats: &Stats) -> Option<String> {
    use Refusal::{KeyTooLong, MapFull, MemoryFull, ValueTooLarge};
    let reasons = [KeyTooLong, MapFull, MemoryFull, ValueTooLarge];
    let reason = reasons.into_iter().find(|reason| stats.refused.get(*reason) > 0)?;
    Some(format!("it has refused an entry that its owner accepted ({reason:?})"))
}

/// Does nothing if the node would have to drop tombstones. That keeps the map at its limit, where a
/// copy has the least room to spare, until another write pushes it over.
fn replace_session(node: &Node, key: &str) {
    if with_core(node, |core, _| core.members().own().is_full_with(key, 1, &core.config().limits)) {
        return;
    }
    for entry in node.entries(node.addr()) {
        if entry.key.starts_with(SESSION_PREFIX) {
            let _ = node.delete(&entry.key);
        }
    }
    let _ = node.set(key, true);
}
