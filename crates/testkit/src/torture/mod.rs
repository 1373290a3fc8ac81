//! Random runs of whole deployments. Applications write and read all the time, an operator restarts
//! and moves members, and the network and DNS fail as planned. The checks compare what the
//! applications see with what really happened. A failing run can be shrunk to the faults it needs.
//!
//! tests/COVERAGE.md lists the rule or test behind each guarantee.

mod checks;
mod coverage;
mod deployment;
mod disks;
mod excuse;
mod finale;
mod forgetting;
mod last_messages;
mod links;
mod lost_writes;
mod operator;
mod overload;
mod own_events;
mod past;
mod plan;
mod realistic;
mod recovery;
mod run;
mod shared_keys;
mod sharing;
mod speed;
mod tables;
#[cfg(test)]
mod tests;
mod topics;
mod workload;
mod write_loop;
mod zones;

use std::time::Duration;

use grapevine_cluster::Error;
use grapevine_cluster::internals::{Draws, Engine, Purpose, Statistics, Violation};
use grapevine_cluster::sim::Sim;

pub use coverage::Coverage;
pub use deployment::{Batching, Deployment, Seeding};
pub use excuse::Excuse;
pub use links::Links;
pub use past::Past;
use plan::pick;
pub use plan::{Comeback, Exit, Fault, FaultKind, Plan, Planned, SuspendedClock, WriteLoop};
pub use realistic::{Episode, Incident, Load, Realistic};
use run::Run;
pub use sharing::Sharing;
pub use zones::Zoning;

/// A run of a [`Plan`].
#[derive(Clone, Debug, PartialEq)]
pub struct Torture {
    /// The faults.
    pub plan: Plan,
    /// The setup of the cluster.
    pub deployment: Deployment,
    /// The links that are always slow or long. Default: none; see [`Torture::add_links`].
    pub links: Links,
    /// What makes the cluster old. Default: nothing; see [`Torture::add_past`].
    pub past: Option<Past>,
    /// How many operations each application makes per second. Default: 0.05, 0.5 or 2.
    pub writes_per_second: f64,
    /// Whether each application also changes a key and renews a TTL four times a second. Default:
    /// in one run out of five.
    pub steady_writes: bool,
    /// Whether the applications write again after the faults. Default: in half of the runs. In the
    /// others, nothing helps the nodes to get over what they have measured during the faults.
    pub writes_afterwards: bool,
    /// How the applications use shared keys and topics. Default: they do in two runs out of five.
    pub sharing: Option<Sharing>,
    /// The number of intervals within which all nodes must agree after the last fault. Default
    /// 150.
    pub settle_within: u32,
    /// Whether to record the run as text. Default `false`.
    pub record: bool,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What happened to datagrams and lookups.
    pub statistics: Statistics,
    /// The operations, faults and checks that occurred.
    pub coverage: Coverage,
    /// The virtual time of the run.
    pub simulated: Duration,
    /// The number of steps.
    pub steps: u64,
    /// The time until all nodes agreed, after the last fault.
    pub settled: Duration,
    /// A hash of the whole run. Equal runs have equal hashes.
    pub trace_hash: u64,
    /// The run as text, if it was recorded.
    pub record: String,
    /// The first violation of each broken rule, in the order in which they occurred.
    pub violations: Vec<Violation>,
}

impl Outcome {
    /// Adds the results of a trial, which has had a simulation of its own.
    fn add_trial(&mut self, sim: &Sim, coverage: &Coverage, violations: &[Violation]) {
        for violation in violations {
            if self.violations.iter().all(|earlier| earlier.rule != violation.rule) {
                self.violations.push(violation.clone());
            }
        }
        self.coverage.add(coverage);
        self.simulated += sim.elapsed();
        let engine = sim.engine();
        self.statistics.add(&engine.statistics());
        self.steps += engine.steps();
        self.trace_hash ^= engine.trace_hash();
        self.record += engine.recorded();
    }
}

impl Torture {
    /// Creates a run with a random setup that depends on the seed of the plan.
    pub fn new(plan: Plan) -> Torture {
        let mut rng = Draws::new(plan.seed, [u64::MAX, 3]).rng(Purpose::Plan);
        Torture {
            deployment: Deployment::random(&plan),
            sharing: Sharing::random(plan.seed),
            links: Links::default(),
            past: None,
            plan,
            steady_writes: rng.u8(..5) == 0,
            writes_per_second: pick(&mut rng, [0.05, 0.5, 0.5, 2.0]),
            writes_afterwards: rng.bool(),
            settle_within: 150,
            record: false,
        }
    }

    /// Puts some members behind random links that are slow or long, but can carry the workload.
    /// Nothing else about the run changes, except that an overload trial follows it.
    pub fn add_links(&mut self) {
        let Plan { seed, nodes, .. } = self.plan;
        let load = self.bytes_per_second() * nodes as f64;
        self.links = Links::random(seed, nodes, self.deployment.config.interval, load);
    }
}

/// Runs a plan, and checks all rules.
///
/// # Errors
/// [`Error::Config`] for an invalid plan or setting. Broken rules are part of the [`Outcome`].
pub fn torture(torture: &Torture) -> Result<Outcome, Error> {
    // Starting a node is the way to validate its settings.
    Engine::new(0).start(torture.deployment.config.clone())?;
    torture.plan.validate()?;
    let mut run = Run::new(torture);
    let played = run.play().and_then(|()| run.finale());
    let mut outcome = run.into_outcome(played);
    let has_keys = torture.deployment.has_keys;
    overload::add_trial(&mut outcome, torture.plan.seed, &torture.links, has_keys);
    forgetting::add_trial(&mut outcome, torture.plan.seed);
    Ok(outcome)
}

/// Removes faults from a failing run for as long as it still breaks the rule that it broke first.
///
/// # Errors
/// The same as for [`torture`].
pub fn shrink(failing: &Torture) -> Result<Torture, Error> {
    let mut best = failing.clone();
    let Some(rule) = torture(failing)?.violations.first().map(|violation| violation.rule) else {
        return Ok(best);
    };
    let mut chunk = best.plan.faults.len();
    while chunk > 0 {
        let mut start = 0;
        while start < best.plan.faults.len() {
            let mut fewer = best.clone();
            let end = (start + chunk).min(fewer.plan.faults.len());
            fewer.plan.faults.drain(start..end);
            if torture(&fewer)?.violations.iter().any(|violation| violation.rule == rule) {
                best = fewer;
            } else {
                start = end;
            }
        }
        chunk /= 2;
    }
    Ok(best)
}
