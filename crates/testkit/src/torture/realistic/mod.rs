//! Random runs at a realistic size: default settings, 10 to 30 members and hundreds of shared keys.
//!
//! The small runs pile faults on top of each other, so they can rarely say what an operation should
//! cost or whether it should succeed. These runs have one incident at a time, and the cluster
//! recovers in between. That lets them hold every join, leave and write to its promise. They use
//! only the public API.
//!
//! There are 200 to 800 shared keys, including large values, TTLs and deletions. Some members never
//! touch them, and some have no disk. In half of the runs, 33,000 keys have come and gone before
//! the first incident. An attacker records a job's visit before those keys, and replays it once the
//! job is forgotten and its message and tombstones are gone. Where all members have disks, their
//! applications write a default for a missing setting at startup.
//!
//! A newcomer has to get every shared key. No write or message may be rejected, and every `leave`
//! and `wait_replicated` has to succeed, unless the node's disk is full. Everyone ends up with the
//! last write of each key, unless its writer crashed within seconds and without a confirmation.
//! Messages have to survive an outage of 55 s on a LAN, any loss has to be reported, and rollouts
//! and jobs must not cause a `Missed` notice.
//!
//! These runs skip the checker, which keeps a seed down to a few seconds.

mod aging;
mod cluster;
mod disks;
mod incidents;
mod keys;
mod load;
mod messages;

use fastrand::Rng;
use grapevine_cluster::Error;
use strum::VariantArray;

use crate::secs;
use crate::torture::{Links, Outcome, overload};
use cluster::Cluster;
pub use incidents::Incident;
pub use load::Load;
use load::ORDINARY_BYTES_PER_SECOND;

/// The number of episodes in a random run.
const EPISODES: usize = 8;

/// A run at a realistic size.
#[derive(Clone, Debug, PartialEq)]
pub struct Realistic {
    /// The seed of the cluster's setup, and of the simulation.
    pub seed: u64,
    /// The number of long-lived members, from 4 to 1,000.
    pub members: usize,
    /// What happens to the cluster, in order.
    pub episodes: Vec<Episode>,
    /// Whether the cluster uses encryption. Default: in one run out of four.
    pub has_keys: bool,
    /// The links that are always slow or long. Default: none; see [`Realistic::add_links`].
    pub links: Links,
    /// Whether to record the run as text. Default `false`.
    pub record: bool,
}

/// An incident, and what the applications are doing when it happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Episode {
    /// The incident.
    pub incident: Incident,
    /// The workload.
    pub load: Load,
    /// The seed of the details, so that they stay much the same when another episode is removed.
    pub seed: u64,
}

impl Realistic {
    /// Draws a run from a seed.
    pub fn random(seed: u64, members: usize) -> Realistic {
        let mut rng = Rng::with_seed(seed).fork();
        let episode = |_| Episode {
            incident: Incident::VARIANTS[rng.usize(..Incident::VARIANTS.len())],
            load: Load::random(&mut rng),
            seed: rng.u64(..),
        };
        let episodes = (0..EPISODES).map(episode).collect();
        let has_keys = rng.u8(..4) == 0;
        Realistic { seed, members, episodes, has_keys, links: Links::default(), record: false }
    }

    /// Puts some members behind random links that are slow or long. The busy workloads slow down to
    /// what those can carry, and an overload trial follows the episodes.
    pub fn add_links(&mut self) {
        self.links = Links::random(self.seed, self.members, secs(1), ORDINARY_BYTES_PER_SECOND);
    }

    /// Plays the episodes, and checks all rules.
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid size. Broken rules are part of the [`Outcome`].
    pub fn run(&self) -> Result<Outcome, Error> {
        if !(4..=1_000).contains(&self.members) {
            let problem = format!("{} members; use 4 to 1000", self.members);
            return Err(Error::config("plan", problem));
        }
        let mut cluster = Cluster::new(self);
        let played = cluster.set_up().and_then(|()| {
            let mut episodes = self.episodes.iter().enumerate();
            episodes.try_for_each(|(number, episode)| cluster.play(number, *episode))
        });
        let mut outcome = cluster.into_outcome(played);
        overload::add_trial(&mut outcome, self.seed, &self.links, self.has_keys);
        Ok(outcome)
    }
}
