//! What the applications do with their nodes.

use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::{MemberFilter, MemberState, Node, SetOptions, Update, Value};

use crate::torture::Torture;
use crate::torture::coverage::Operation;
use crate::torture::past::{CHURN_BYTES_PER_SECOND, Past};
use crate::torture::plan::{log_uniform, pick};
use crate::torture::run::{Action, Run};

const KEYS: [&str; 8] = ["a", "b", "c", "longest", "ключ", "service/web", "service/db", "load"];
/// These keys are only ever written together, by `update`, and with the same value.
pub(super) const GROUP: [&str; 3] = ["group/a", "group/m", "group/z"];
/// The average size of a random operation, most of which is due to the few large values.
const BYTES_PER_OPERATION: f64 = 1_600.0;
/// What [`Run::steady_write`] writes in a second, on average.
const STEADY_BYTES_PER_SECOND: f64 = 2_800.0;

impl Torture {
    /// Estimates how many bytes one application writes and publishes per second.
    pub(super) fn bytes_per_second(&self) -> f64 {
        let sharing = self.sharing.map_or(0.0, |sharing| sharing.operations_per_second);
        let steady = if self.steady_writes { STEADY_BYTES_PER_SECOND } else { 0.0 };
        let churn =
            if self.past.is_some_and(Past::has_churn) { CHURN_BYTES_PER_SECOND } else { 0.0 };
        (self.writes_per_second + sharing) * BYTES_PER_OPERATION + steady + churn
    }
}

impl Run<'_> {
    /// Makes one random operation, and schedules the next.
    pub(super) fn work(&mut self, member: usize, count: u64, rng: &mut Rng) {
        let pause = random_pause(self.torture.writes_per_second, rng);
        self.schedule(pause, Action::Work { member, count: count + 1 });
        let Some(id) = self.any_awake(member, rng) else { return };
        if rng.u8(..40) == 0 {
            // An impatient operator asks whether a step is safe without thinking about it.
            return self.check_key_step(id, self.members[member].key_step + rng.u8(1..=2));
        }
        let operation = operate(&self.processes[id].node, rng);
        self.count(operation);
    }

    /// The process of a member or one of its clones, which run the same program.
    pub(super) fn any_awake(&self, member: usize, rng: &mut Rng) -> Option<usize> {
        let mut awake = self.running();
        awake.retain(|id| self.processes[*id].member == member && !self.processes[*id].is_paused);
        rng.choice(awake)
    }

    pub(super) fn steady_write(&mut self, member: usize) {
        self.schedule(Duration::from_millis(250), Action::SteadyWrite(member));
        let Some(id) = self.awake(member) else { return };
        let node = &self.processes[id].node;
        let lease = "x".repeat(100 + member % 2 * 1_000);
        let _ = node.set("time", self.now().as_micros());
        let _ = node.set_with("lease", &lease, SetOptions::new().ttl(Duration::from_secs(3)));
    }
}

/// Draws the time until the next of some operations that occur independently at this rate.
pub(super) fn random_pause(per_second: f64, rng: &mut Rng) -> Duration {
    let mean = 1.0 / per_second.max(1e-6);
    Duration::from_secs_f64(-mean * libm::log(1.0 - rng.f64()))
}

/// Mostly writes small values under a few keys. Errors are ignored, because the map may be full
/// and the network overloaded.
fn operate(node: &Node, rng: &mut Rng) -> Operation {
    let longest = |key: &str| format!("{key:_<256}");
    let key = &match pick(rng, KEYS) {
        "longest" => longest("small"),
        other => other.to_owned(),
    };
    match rng.u8(0..24) {
        0..7 => {
            let _ = node.set(key, rng.u8(0..4));
            Operation::Set
        }
        7 => {
            let _ = node.set_with(key, rng.u8(0..4), SetOptions::new().unless_overloaded());
            Operation::TrySet
        }
        8..10 => {
            let _ =
                node.set(&longest("large"), &vec![u16::from(rng.u8(..)); rng.usize(1_000..20_000)]);
            Operation::Set
        }
        10..14 => {
            let ttl = log_uniform(rng, Duration::from_millis(50), Duration::from_secs(50));
            let _ = node.set_with(key, rng.u16(..), SetOptions::new().ttl(ttl));
            Operation::SetWithTtl
        }
        14..17 => {
            let _ = node.delete(key);
            Operation::Delete
        }
        17..22 => {
            let text = format!("{}{}", rng.u32(..), "x".repeat(rng.usize(..230)));
            let value = Value::encode(&text).ok().filter(|_| rng.u8(..5) > 0);
            let _ = node.update(Update::from_iter(GROUP.map(|key| (key, value.clone()))));
            Operation::Update
        }
        22 => {
            let keys: Vec<String> = (0..rng.usize(..30)).map(|n| format!("bulk/{n}")).collect();
            let value = Value::encode(&rng.u32(..)).ok().filter(|_| rng.u8(..3) == 0);
            let _ = node.set_many(keys.iter().map(|key| (key.as_str(), value.clone())));
            Operation::SetMany
        }
        _ => {
            let mut failed = node.members(MemberFilter::all().without_self());
            failed.retain(|info| info.state == MemberState::Failed);
            let Some(info) = rng.choice(failed) else { return Operation::Members };
            let _ = node.forget(info.peer);
            Operation::Forget
        }
    }
}
