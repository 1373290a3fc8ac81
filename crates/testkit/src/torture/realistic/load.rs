//! What the applications do during an episode. All of it is within the documented capacity, so no
//! write or message may be rejected.

use fastrand::Rng;
use strum::VariantArray;

use crate::checker::Rule;
use crate::torture::plan::pick;
use crate::torture::realistic::cluster::{Cluster, Process, TICK};
use crate::torture::shared_keys::Content;
use crate::torture::sharing::numbered;

/// The size of the value that a busy member rewrites.
const REPORT_BYTES: usize = 50_000;

/// A workload. Each of the busy ones comes on top of the ordinary one.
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
}

impl Cluster {
    /// Does the work of one tick.
    pub(super) fn apply_load(&mut self) {
        if self.load == Load::Idle {
            return;
        }
        let is_ready = |it: &Process| it.ready.is_some();
        let writers = self.select(|it| is_ready(it) && it.uses_shared_keys);
        let publishers = self.select(|it| is_ready(it) && it.subscriber.is_some());
        if let Some(&writer) = self.rng.choice(&writers) {
            if self.load == Load::BusyWriters || self.occurs(2.0) {
                let key = self.rng.usize(..self.keys);
                self.write_something(writer, key);
            }
            if self.load == Load::HotKey && self.occurs(10.0) {
                self.write(writer, 0, Content::Value { bytes: 2_000, ttl: None });
            }
        }
        if let Some(&publisher) = self.rng.choice(&publishers) {
            if self.occurs(2.0) {
                self.publish(publisher);
            }
            if self.load == Load::BusyPublisher {
                self.publish(publishers[0]);
            }
            if self.load == Load::BusyMember && self.occurs(4.0) {
                self.write_report(publishers[0]);
            }
        }
    }

    /// Draws whether something that happens at this rate happens in this tick.
    fn occurs(&mut self, per_second: f64) -> bool {
        self.rng.f64() < per_second * TICK.as_secs_f64()
    }

    fn write_report(&mut self, id: usize) {
        self.bytes_written += REPORT_BYTES;
        let report = numbered(self.bytes_written, REPORT_BYTES);
        let error = self.processes[&id].node.set("report", &report).err();
        self.check(Rule::RejectionsAreJustified, error.map(|error| error.to_string()));
    }
}
