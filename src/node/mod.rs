//! The core: one member of a cluster, as a state machine without clock, socket, thread or
//! randomness of its own.
//!
//! Three methods do the work in the background. In a running node each is called by a thread of its
//! own, and in the simulator on virtual time:
//!
//! 1. [`Core::handle_datagram`] when a datagram has arrived;
//! 2. [`Core::gossip`] at [`Core::next_gossip`]: heartbeats, rumors, repeated requests;
//! 3. [`Core::detect`] at [`Core::next_detect`]: failures, TTLs, the grace period.
//!
//! The calls of the program, such as [`Core::set`], are in `local`. All of them fill an [`Output`]:
//! its events are published in their order, and then its datagrams are sent.
//!
//! The files below call only those above them in this list:
//!
//! | | |
//! |---|---|
//! | `clock` `paths` `watchers` `output` | components that do not know the core |
//! | `send` `keys` | datagrams out, and the keys that encrypt them |
//! | `membership` | the effects of member records |
//! | `fetch` | entries and large values of maps |
//! | `spread` | rumors |
//! | `compare` | comparison of the records of two nodes |
//! | `watching` | heartbeats, probes and failures; the entry point [`Core::detect`] |
//! | `local` `timers` `receive` | entry points: calls of the program, timers, datagrams |

mod clock;
mod compare;
mod fetch;
#[cfg(feature = "encryption")]
mod keys;
mod local;
mod membership;
mod output;
mod paths;
mod receive;
mod timers;
mod send;
mod spread;
mod watchers;
mod watching;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;

use crate::config::Config;
use crate::error::Error;
use crate::flow::{Flow, FlowConfig};
use crate::instant::Instant;
use crate::peer::{Peer, PeerState};
use crate::protocol::state::{Members, OwnMap};
use crate::protocol::wire::Seal;
use crate::reconcile::{Rumors, Transfers};
use crate::stats::{Refusal, Stats};

use clock::{AwakeClock, Limiter};
use local::WriteRate;
pub use output::{LogLine, Output};
use paths::Tokens;
use watchers::Watchers;

/// One member of a cluster, without its surroundings.
#[derive(Debug)]
pub struct Core {
    config: Config,
    members: Members,
    watchers: Watchers,
    rumors: Rumors,
    transfers: Transfers,
    flow: Flow,
    write_rate: WriteRate,
    tokens: Tokens,
    clock: AwakeClock,
    rng: Rng,
    seal: Arc<Seal>,
    /// The number of datagrams that each key has decrypted.
    #[cfg(feature = "encryption")]
    decrypted: Vec<(crate::keyring::KeyId, u64)>,
    stats: Stats,
    /// The addresses of each seed, as its name was last resolved.
    seeds: Vec<Vec<SocketAddr>>,
    /// The number of heartbeats in this run.
    heartbeat: u64,
    next_heartbeat: Instant,
    /// The next attempt to reach the seeds, and the pause before it.
    next_join: Option<Instant>,
    join_pause: Duration,
    started: Instant,
    /// The part of `rumor_bytes` that is left, and the start of the period for which it is.
    rumor_budget: usize,
    budget_since: Instant,
    last_request: u32,
    last_rumor: u32,
    /// The ids of comparisons that may be answered with a retry.
    comparisons: VecDeque<u32>,
    /// Whether another node has answered a comparison. The other node may then list this node as a
    /// peer, even if this node lists none yet.
    is_introduced: bool,
    last_comparison: Option<Instant>,
    /// The time of the last datagram of a member, on the clock that stands still in pauses.
    heard: Instant,
    /// The end of the last pause or isolation after which others may have reported this node as
    /// failed.
    returned: Option<Instant>,
    leaving: Option<Leaving>,
    limits: Limiters,
    /// Holds a decrypted datagram.
    opened: Vec<u8>,
}

/// The progress of a node that leaves.
#[derive(Debug, Default)]
struct Leaving {
    /// The ids of the rumors that report it.
    ids: Vec<u32>,
    confirmed: usize,
    /// Whether it was reported to every live member.
    has_informed_all: bool,
}

/// Limits on how often something is logged or done.
#[derive(Debug, Default)]
struct Limiters {
    refusals: [Limiter; Refusal::ALL.len()],
    seed_warnings: Limiter,
    conflict_events: Limiter,
    other_cluster_events: Limiter,
    /// The average rate at which this node takes new generations.
    generations: Limiter,
    /// The shortest time between two new generations.
    generations_at_once: Limiter,
    /// The new generations that restarts explain. More of them indicate an address conflict.
    expected_generations: Limiter,
    refutations: Limiter,
    /// Maps that are fetched again, because they differ from those of their owners.
    refetches: Limiter,
    /// Records that are sent to their owners, which correct them.
    questions: Limiter,
}

/// The first pause after an attempt to reach the seeds. It doubles up to one interval.
const FIRST_JOIN_PAUSE: Duration = Duration::from_millis(50);

impl Core {
    /// Creates a node with the identity `me`, which starts at `now`. `unix_ms` is the wall clock in
    /// milliseconds since 1970. `seed` is that of the RNG.
    ///
    /// The first heartbeat is sent at a random time in the first interval, so that nodes which
    /// start together do not send in step. Seeds are contacted once [`Core::seed_resolved`] has
    /// their addresses.
    ///
    /// # Errors
    /// [`Error::Config`] if a setting is out of its range or `me` cannot be reached.
    /// [`Error::ReservedKey`], [`Error::KeyTooLong`], [`Error::ValueTooLarge`] and
    /// [`Error::MapFull`] for an initial key.
    pub fn new(
        config: Config,
        me: Peer,
        now: Instant,
        unix_ms: u64,
        seed: u64,
    ) -> Result<Core, Error> {
        config.validate()?;
        if let Some(reason) = me.unreachable_because() {
            let problem = format!(
                "peers cannot reach this node at {me}: {reason}; set `advertise` to another address"
            );
            return Err(Error::Config { setting: "advertise", problem });
        }
        let mut rng = Rng::with_seed(seed);
        let generation = membership::first_generation(unix_ms, &mut rng);
        let join_pause = FIRST_JOIN_PAUSE.min(config.interval);
        let mut node = Core {
            members: Members::new(me, OwnMap::new(generation)),
            watchers: Watchers::new(me, &config.detector.tuning(), config.interval),
            rumors: Rumors::default(),
            transfers: Transfers::new(config.limits.transfer_datagrams),
            flow: Flow::new(FlowConfig::default()),
            write_rate: WriteRate::new(now),
            tokens: Tokens::new(&mut rng),
            clock: AwakeClock::new(now),
            seal: Arc::default(),
            #[cfg(feature = "encryption")]
            decrypted: Vec::new(),
            stats: Stats::default(),
            seeds: vec![Vec::new(); config.seeds.len()],
            heartbeat: 0,
            next_heartbeat: now + config.interval.mul_f64(rng.f64()),
            next_join: (!config.seeds.is_empty()).then_some(now + join_pause),
            join_pause,
            started: now,
            rumor_budget: config.rumor_bytes,
            budget_since: now,
            last_request: rng.u32(..),
            last_rumor: rng.u32(..),
            comparisons: VecDeque::new(),
            is_introduced: false,
            last_comparison: None,
            heard: now,
            returned: None,
            leaving: None,
            limits: Limiters::default(),
            opened: Vec::new(),
            rng,
            config,
        };
        #[cfg(feature = "encryption")]
        node.set_keyring(node.config.keyring.clone());
        let initial = std::mem::take(&mut node.config.initial);
        for (key, value) in &initial {
            local::check_not_reserved(key)?;
            node.check_entry(key, value)?;
            node.members.change_own(|own| own.set(&key.as_str().into(), value.clone(), None));
        }
        node.config.initial = initial;
        Ok(node)
    }

    /// The identity of this node.
    pub fn me(&self) -> Peer {
        self.members.me()
    }

    /// The generation of this node, which identifies its run: the milliseconds since 1970 at its
    /// start, or higher if others knew a later one.
    pub fn generation(&self) -> u64 {
        self.members.own().progress().generation
    }

    /// Whether this node has left.
    pub fn has_left(&self) -> bool {
        self.leaving.is_some()
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// All members with their records and maps.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The counters, except those of the sockets and subscriptions.
    pub fn stats(&self) -> Stats {
        let mut stats = self.stats.clone();
        stats.peers = self.members.len() - self.members.in_state(PeerState::Forgotten).len();
        stats.alive = self.members.alive().len();
        stats.own_keys = self.members.own().map().len();
        stats.permitted_rate = self.permitted_rate() as u64;
        stats
    }

    /// The rate at which this node may write, in bytes per second.
    pub fn permitted_rate(&self) -> f64 {
        self.flow.permitted()
    }

    /// The time at which [`Core::gossip`] has something to do.
    pub fn next_gossip(&self) -> Instant {
        if self.is_leave_confirmed() {
            return Instant::MAX;
        }
        let others = [self.rumors.next_wave(), self.transfers.next_deadline(), self.next_join];
        others.into_iter().flatten().fold(self.next_heartbeat, Instant::min)
    }

    /// The time at which [`Core::detect`] has something to do.
    pub fn next_detect(&self) -> Instant {
        let check = self
            .watchers
            .next_check()
            .filter(|_| !self.has_left())
            .map(|awake| self.clock.when(awake));
        let own_expiry = self.members.own().map().next_deadline();
        let expiry = self.members.next_deadline().map(|(deadline, _)| deadline);
        let forgotten = self.next_forgotten().map(|(due, _)| due);
        let others = [check, own_expiry, expiry, forgotten, self.next_collection()];
        others.into_iter().flatten().min().unwrap_or(Instant::MAX)
    }

    /// Notices a pause of this node. Each method that changes the node calls this first.
    fn enter(&mut self, now: Instant, out: &mut Output) {
        let due = self.next_gossip().min(self.next_detect());
        if let Some(pause) = self.clock.enter(now, due) {
            self.stats.pauses += 1;
            if pause > self.config.interval {
                self.returned = Some(now);
            }
            out.paused(pause);
        }
    }

    /// Updates the watchers and sends rumors. The same methods call this last.
    fn finish(&mut self, now: Instant, out: &mut Output) {
        self.watchers.update(self.clock.at(now), self.members.alive());
        self.send_rumors(now, out);
    }
}
