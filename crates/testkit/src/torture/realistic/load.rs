//! What the applications do during an episode. All of it is within the documented capacity, so no
//! write or message may be rejected.

use fastrand::Rng;
use strum::VariantArray;

use crate::checker::Rule;
use crate::torture::plan::pick;
use crate::torture::realistic::cluster::{Cluster, Process, TICK};
use crate::torture::shared_keys::Content;
use crate::torture::sharing::numbered;

/// The key that a busy member rewrites, and the size of its value.
pub(super) const REPORT: &str = "report";
pub(super) const REPORT_BYTES: usize = 50_000;
/// The average size of a shared write and of a message, including their overhead.
const WRITE_BYTES: f64 = 950.0;
const MESSAGE_BYTES: f64 = 500.0;
pub(super) const ORDINARY_BYTES_PER_SECOND: f64 = 2.0 * (WRITE_BYTES + MESSAGE_BYTES);

/// A workload. Each of the busy ones comes on top of the ordinary one, and slows down if it would
/// fill more than an eighth of the slowest link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Load {
    /// Nobody writes or publishes.
    Idle,
    /// The cluster makes two shared writes and publishes two messages per second.
    Ordinary,
    /// One member rewrites keys in its own map at 200 kB/s.
    BusyMember,
    /// The members overwrite one shared key of 2 kB ten times per second.
    HotKey,
    /// The members make 20 shared writes per second.
    BusyWriters,
    /// One member publishes 20 messages per second.
    BusyPublisher,
}

impl Load {
    pub(super) fn random(rng: &mut Rng) -> Load {
        use Load::*;
        pick(rng, [Idle, Idle, Idle, Ordinary, BusyMember, HotKey, BusyWriters, BusyPublisher])
    }

    /// What the workload adds to the ordinary one.
    fn busy_bytes_per_second(self) -> f64 {
        match self {
            Load::Idle | Load::Ordinary => 0.0,
            Load::BusyMember => 4.0 * REPORT_BYTES as f64,
            Load::HotKey => 10.0 * 2_400.0,
            Load::BusyWriters => 20.0 * WRITE_BYTES,
            Load::BusyPublisher => 20.0 * MESSAGE_BYTES,
        }
    }
}

impl Cluster {
    /// Does the work of one tick.
    pub(super) fn apply_load(&mut self) {
        if self.load == Load::Idle {
            return;
        }
        let is_busy = self.takes_turn(self.load.busy_bytes_per_second());
        let load = if is_busy { self.load } else { Load::Ordinary };
        let is_ready = |it: &Process| it.ready.is_some();
        let writers = self.select(|it| is_ready(it) && it.uses_shared_keys);
        let publishers = self.select(|it| is_ready(it) && it.subscriber.is_some());
        if let Some(&writer) = self.rng.choice(&writers) {
            if load == Load::BusyWriters || self.occurs(2.0) {
                let key = self.rng.usize(..self.keys);
                self.write_something(writer, key);
            }
            if load == Load::HotKey && self.occurs(10.0) {
                self.write(writer, 0, Content::Value { bytes: 2_000, ttl: None });
            }
        }
        if let Some(&publisher) = self.rng.choice(&publishers) {
            if self.occurs(2.0) {
                self.publish(publisher);
            }
            if load == Load::BusyPublisher {
                self.publish(publishers[0]);
            }
            if load == Load::BusyMember && self.occurs(4.0) {
                self.write_report(publishers[0]);
            }
        }
    }

    /// Whether a busy workload runs in this tick. It skips ticks to stay within the links.
    fn takes_turn(&mut self, bytes_per_second: f64) -> bool {
        self.turns += self.links.share_of(bytes_per_second);
        let is_due = self.turns >= 1.0;
        self.turns = self.turns.fract();
        is_due
    }

    /// Draws whether something that happens at this rate happens in this tick.
    fn occurs(&mut self, per_second: f64) -> bool {
        self.rng.f64() < per_second * TICK.as_secs_f64()
    }

    fn write_report(&mut self, id: usize) {
        self.bytes_written += REPORT_BYTES;
        let report = numbered(self.bytes_written, REPORT_BYTES);
        let error = self.processes[&id].node.set(REPORT, &report).err();
        self.check(Rule::RejectionsAreJustified, error.map(|error| error.to_string()));
    }
}
