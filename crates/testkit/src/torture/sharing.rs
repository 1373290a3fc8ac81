//! What the applications do with shared keys and topics, and which of them use those at all.
//!
//! They keep using them right up until they leave or crash. Some start late, and some never use
//! either but put malformed messages in their maps. Every value and message is unique, so the
//! checks can tell which write a reader has seen.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Instant, Purpose, Violation};
use grapevine_cluster::{Refusal, Value};

use crate::checker::Rule;
use crate::torture::coverage::Operation;
use crate::torture::plan::{Fault, MONTH, log_uniform, pick};
use crate::torture::run::{Action, Process, Run};
use crate::torture::shared_keys::Content;
use crate::torture::topics::TOPICS;
use crate::torture::workload::random_pause;

/// The time between checks of whether every member is within reach.
const TICK: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);
/// The ordinary workload of a run can exceed a send budget of fewer bytes per second.
const SMALL_BUDGET: f64 = 100_000.0;
/// A message or a shared key counts toward `limits.map_bytes` with at most this many extra bytes.
pub(super) const STORED_OVERHEAD_BYTES: usize = 300;
/// The reserved keys under which a process keeps its messages.
pub(super) const MESSAGE_PREFIX: &str = "grapevine/message/";

/// How the applications of a run use shared keys and topics.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sharing {
    /// How many operations each application makes per second.
    pub operations_per_second: f64,
    /// The number of different shared keys. With the usual limits, 16 can have a value at once.
    pub keys: usize,
    /// Whether all applications use them from the start. Otherwise some begin late or never.
    pub is_used_by_all: bool,
}

/// The periods in which some running process was out of reach, or the plan had overloaded the
/// cluster.
#[derive(Default)]
pub(super) struct Outages {
    /// Each one lasts from the last check before it to the first check after it.
    past: Vec<Range<Instant>>,
    last_whole: Instant,
    is_whole: bool,
}

impl Sharing {
    /// Draws a setup for two runs out of five.
    pub(super) fn random(seed: u64) -> Option<Sharing> {
        let mut rng = Draws::new(seed, [u64::MAX, 4]).rng(Purpose::Plan);
        (rng.u8(..5) < 2).then(|| Sharing {
            operations_per_second: pick(&mut rng, [0.05, 0.2, 0.2, 0.5]),
            keys: pick(&mut rng, [2, 6, 6, 28]),
            is_used_by_all: rng.bool(),
        })
    }
}

impl Outages {
    /// The length of the longest outage, counting only the time from `since` to `now`.
    pub(super) fn longest(&self, since: Instant, now: Instant) -> Duration {
        let current = self.last_whole..now;
        let outages = self.past.iter().chain([&current]);
        outages.map(|outage| outage.end - outage.start.max(since)).max().unwrap_or_default()
    }

    /// Whether no check has found an outage since then.
    pub(super) fn are_absent(&self, since: Instant) -> bool {
        self.is_whole && self.past.last().is_none_or(|outage| outage.end <= since)
    }

    fn record(&mut self, now: Instant, is_whole: bool) {
        if is_whole {
            if !self.is_whole {
                self.past.push(self.last_whole..now);
            }
            self.last_whole = now;
        }
        self.is_whole = is_whole;
    }
}

impl Run<'_> {
    /// Draws the time from which a new process uses shared keys and topics. `None` for never.
    pub(super) fn draw_first_use(&self, member: usize) -> Option<Instant> {
        let sharing = self.torture.sharing?;
        let which = [u64::MAX - member as u64, self.processes.len() as u64];
        let mut rng = Draws::new(self.torture.plan.seed, which).rng(Purpose::Program);
        match rng.u8(..4) {
            0 if !sharing.is_used_by_all => None,
            1 if !sharing.is_used_by_all => {
                Some(self.now() + log_uniform(&mut rng, TICK, Duration::from_secs(100)))
            }
            _ => Some(self.now()),
        }
    }

    pub(super) fn begin_sharing_if_due(&mut self, id: usize) {
        let process = &self.processes[id];
        if !process.is_paused && process.shares_from.is_some_and(|from| from <= self.now()) {
            self.open_shared_keys(id);
            self.subscribe_to_topics(id);
        }
    }

    /// Does the periodic work of all applications, and notes whether they are within reach.
    pub(super) fn sharing_tick(&mut self) {
        self.schedule(TICK, Action::SharingTick);
        self.note_outages();
        for id in self.running() {
            self.begin_sharing_if_due(id);
            self.poll_shared_writes(id);
            self.expect_routine_save(id);
            self.note_known_publishers(id);
        }
    }

    /// Lets the applications read the changes to shared keys and the `Missed` notices, which come
    /// without an event.
    pub(super) fn poll_if_due(&mut self) {
        if self.torture.sharing.is_none() || self.now() < self.next_poll {
            return;
        }
        self.next_poll = self.now() + POLL;
        for id in self.running() {
            self.read_shared_changes(id);
            self.read_messages(id);
        }
    }

    pub(super) fn note_outages(&mut self) {
        let is_slow_link = |fault: &Fault| match fault {
            Fault::Network(faults) | Fault::AtNode(_, faults) | Fault::OnLink(_, _, faults) => {
                faults.bytes_per_second.is_some()
            }
            _ => false,
        };
        let running = self.running();
        let processes = || running.iter().map(|id| &self.processes[*id]);
        let ready = || processes().filter(|it| it.ready.is_some());
        // Overload is an excuse only if the plan has asked for it.
        let may_overload = processes().any(|it| it.budget() < SMALL_BUDGET)
            || self
                .faults_since(self.now() - self.intervals(5))
                .any(|it| matches!(it, Fault::WriteLoop(_)));
        let is_overloaded = may_overload && processes().any(|it| it.node.stats().overloaded);
        let is_whole = !self.active_faults().any(|it| it.blocks_members() || is_slow_link(it))
            && !is_overloaded
            && ready().all(|one| ready().all(|other| one.lists_as_alive(other)));
        let now = self.now();
        self.outages.record(now, is_whole);
    }

    /// Whether all members have been keeping up with each other for a while.
    pub(super) fn is_in_sync(&self) -> bool {
        let since = self.now() - self.intervals(5) - self.time_for_links();
        let is_undisturbed = |it: &Process| match it.ended {
            Some(ended) => it.left_in_sync || ended < since,
            None => it.ready.is_some(),
        };
        self.outages.are_absent(since)
            && self.is_network_healthy(since)
            && self.processes.iter().all(is_undisturbed)
    }

    /// Makes one random operation, and schedules the next.
    pub(super) fn share(&mut self, member: usize, count: u64, rng: &mut Rng) {
        let Some(sharing) = self.torture.sharing else { return };
        let pause = random_pause(sharing.operations_per_second, rng);
        self.schedule(pause, Action::Share { member, count: count + 1 });
        let Some(id) = self.any_awake(member, rng) else { return };
        if self.processes[id].shares_from.is_some() {
            let bytes = random_size(8, rng);
            self.share_something(id, bytes, rng);
        } else if rng.u8(..8) == 0 {
            self.write_junk(id, rng);
        }
    }

    /// Lets an application write right before its process exits, which is when the most can go
    /// wrong.
    pub(super) fn share_last_words(&mut self, id: usize) {
        let mut rng = self.rng(Action::SharingTick);
        for _ in 0..rng.usize(..4) {
            let bytes = random_size(2, &mut rng);
            self.share_something(id, bytes, &mut rng);
        }
        self.read_shared_changes(id);
    }

    /// Writes a shared key or publishes a message, if the process uses them and has joined.
    fn share_something(&mut self, id: usize, bytes: usize, rng: &mut Rng) {
        let Some(sharing) = self.torture.sharing else { return };
        let process = &self.processes[id];
        if process.ready.is_none() || process.is_paused {
            return;
        }
        let bytes = self.size_that_fits(bytes);
        let key = rng.usize(..sharing.keys);
        let topic = rng.usize(..TOPICS.len());
        match rng.u8(..32) {
            0..9 => self.write_shared(id, key, Content::Value { bytes, ttl: None }),
            9..13 => {
                let longest = if rng.u8(..3) == 0 { MONTH * 12 } else { Duration::from_secs(50) };
                let ttl = log_uniform(rng, Duration::from_millis(50), longest);
                self.write_shared(id, key, Content::Value { bytes, ttl: Some(ttl) });
            }
            13..18 => self.write_shared(id, key, Content::Tombstone),
            18..31 => self.publish(id, topic, bytes),
            _ => {
                // Small messages must not overtake the large one, and some exceed the limit.
                self.publish(id, topic, self.size_that_fits(3_000));
                for _ in 0..rng.usize(..20) {
                    self.publish(id, topic, 0);
                }
            }
        }
    }

    /// Lets a process that doesn't use topics put a malformed message in its map.
    fn write_junk(&mut self, id: usize, rng: &mut Rng) {
        // With a TTL, it gets as far as the subscribers.
        let slot = rng.usize(..2);
        let key = format!("{MESSAGE_PREFIX}{slot}");
        let ttl = (slot == 1).then_some(Duration::from_secs(60));
        let junk = match rng.u8(..3) {
            0 => Value::encode("junk"),
            // Without a TTL, this message would never expire.
            1 => Value::encode(&(0, 1, 5, 0, TOPICS[0], "junk")),
            _ => Ok(Value::from_msgpack([0x93, 0xcf])),
        };
        let Ok(junk) = junk else { return };
        let peer = self.processes[id].peer;
        let _ = self.engine().act(peer, |core, now, out| {
            core.set_any(now, &key, junk, ttl.map(|ttl| now + ttl), out)
        });
        if ttl.is_none() {
            self.processes[id].wrote_junk = Some(self.now());
        }
        self.count(Operation::WriteJunk);
    }

    /// Checks shared keys and topics once the cluster is at rest.
    pub(super) fn check_sharing_at_rest(&mut self) -> Result<(), Violation> {
        self.check_topics_at_rest();
        self.check_junk();
        self.check_shared_keys_at_rest()
    }

    /// The first members that junk without a TTL reaches refuse it, so the others never see it.
    fn check_junk(&mut self) {
        let running = self.running();
        let writers = running.iter().filter(|id| self.processes[**id].has_junk());
        let Some(&writer) = writers.max_by_key(|id| self.processes[**id].wrote_junk) else {
            return;
        };
        // A join skips the messages that were there before it.
        let written = self.processes[writer].wrote_junk;
        let was_there = |id: &usize| {
            let ready = self.processes[*id].ready;
            *id != writer && ready.is_some() && ready < written
        };
        if running.iter().any(was_there) {
            let has_counted = |it: &Process| it.node.stats().refused.get(Refusal::Malformed) > 0;
            let is_unnoticed = !self.processes.iter().any(has_counted);
            let problem = is_unnoticed.then(|| "nobody has counted its junk".to_owned());
            self.check(Rule::JunkIsCounted, writer, problem);
        }
    }
}

impl Process {
    pub(super) fn has_junk(&self) -> bool {
        self.topics.is_empty() && self.own_values(MESSAGE_PREFIX) > 0
    }
}

/// A value of at least `bytes` bytes that identifies one write or message.
pub(super) fn numbered(number: usize, bytes: usize) -> String {
    format!("{number} {}", "x".repeat(bytes))
}

/// The number in a value from [`numbered`].
pub(super) fn number_of(value: &Value) -> Option<usize> {
    value.as_str()?.split_once(' ')?.0.parse().ok()
}

/// Draws the size of a value. One in `large_every` is so large that it is fetched separately.
fn random_size(large_every: u8, rng: &mut Rng) -> usize {
    if rng.u8(..large_every) == 0 { rng.usize(1_000..8_000) } else { rng.usize(..200) }
}
