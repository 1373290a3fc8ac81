//! The state that all parts of a running service share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use grapevine_cluster::{Error, Extension, Node};

use crate::actions::group::Group;
use crate::actions::queue::Queue;
use crate::actions::{Actions, Stance, Target};
use crate::answers::Answers;
use crate::client::directory::Directory;
use crate::client::listing::Listing;
use crate::config::ServiceConfig;
use crate::drains::Drains;
use crate::error::ActError;
use crate::fallback_check::FallbackCheck;
use crate::lock::Mutex;
use crate::meters::Meters;
use crate::net::budget::MemoryBudget;
use crate::net::encryption::Keys;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::precedence;
use crate::pool::Pools;
use crate::routes::{Private, Routes};
use crate::seneca;
use crate::stats::Counters;
use crate::sync::{self, AtomicBool, Ordering, Receiver, Sender, bounded};
use crate::work::{Phase, Work};

/// Bounds the wait for a thread that is stuck, such as in the application's logger.
const CATCH_UP_TIME: Duration = Duration::from_millis(250);

pub(crate) struct Runtime {
    pub(super) node: Node,
    /// The reserved key under which the actions are published. `None` if the service does not
    /// listen, or is closed.
    pub(super) extension: Mutex<Option<Extension>>,
    /// The address for calls from other nodes. `None` if the service does not listen. An
    /// unspecified IP address stands for the node's address, which may still change.
    pub(super) addr: Option<SocketAddr>,
    pub(super) config: ServiceConfig,
    /// The name of this service in messages, in Seneca's format: ID, start time, process ID and
    /// version.
    pub(super) instance: String,
    pub(super) actions: Actions,
    pub(super) inboxes: Mutex<Vec<Weak<Queue>>>,
    /// The inboxes that serve each pattern. Lock this before `publishing`.
    pub(super) groups: Mutex<BTreeMap<Pattern, Arc<Group>>>,
    pub(super) pools: Pools,
    pub(super) answers: Answers,
    /// The memory budget for received messages.
    pub(super) budget: Arc<MemoryBudget>,
    /// The memory budget for incomplete lines on plaintext connections, and for the messages of
    /// `listen_plain`. It is separate so that a stranger can't take the members' memory.
    pub(super) plain_budget: Arc<MemoryBudget>,
    /// The memory budget for data buffered for slow readers.
    pub(super) unsent: Arc<MemoryBudget>,
    pub(super) directory: Arc<Directory>,
    pub(super) routes: Routes,
    pub(super) drains: Arc<Drains>,
    pub(super) meters: Arc<Meters>,
    pub(super) fallback_check: FallbackCheck,
    pub(super) keys: Keys,
    pub(super) counters: Arc<Counters>,
    pub(super) work: Arc<Work>,
    /// Whether the node has joined, and the directory has the actions that came with the join.
    joined: AtomicBool,
    has_warned_of_no_listener: AtomicBool,
    /// Held while the actions are published, so that the latest list is published last.
    pub(super) publishing: Mutex<()>,
    /// What was last published. `None` before the first time, and after a failure.
    pub(super) listing: Mutex<Option<Listing>>,
    /// Dropped when the service is closed. No value is sent.
    open: Mutex<Option<Sender<()>>>,
    pub(super) ended: Receiver<()>,
    /// The thread that updates the directory sends on this whenever it has nothing to do.
    pub(super) caught_up: (Sender<()>, Receiver<()>),
    started: Instant,
    /// The same moment in milliseconds since 1970, so that the wall clock is read only once.
    started_ms: u64,
}

impl Runtime {
    pub(super) fn new(
        node: Node,
        extension: Option<Extension>,
        addr: Option<SocketAddr>,
        config: ServiceConfig,
    ) -> Runtime {
        let counters = Arc::new(Counters::default());
        let keys = Keys::of(&node);
        let started = sync::now();
        let started_ms = sync::wall_clock();
        let name = seneca::random_name();
        let process = std::process::id();
        let version = env!("CARGO_PKG_VERSION");
        let (open, ended) = bounded(0);
        let unsent = MemoryBudget::new(config.buffered_bytes);
        let directory = Arc::new(Directory::new(&node, &config, keys.clone(), &counters, &unsent));
        let drains = Arc::new(Drains::new(&node, directory.clone()));
        let meters = Arc::new(Meters::default());
        let runtime = Runtime {
            routes: Routes::new(&node, directory.clone(), drains.clone(), meters.clone()),
            drains,
            meters,
            fallback_check: FallbackCheck::new(&config.fallbacks),
            node,
            extension: Mutex::new(extension),
            addr,
            instance: format!("{name}/{started_ms}/{process}/grapevine-{version}/-"),
            actions: Actions::default(),
            inboxes: Mutex::default(),
            groups: Mutex::default(),
            pools: Pools::default(),
            answers: Answers::new(),
            budget: MemoryBudget::new(config.buffered_bytes),
            plain_budget: MemoryBudget::new(config.buffered_bytes),
            directory,
            unsent,
            keys,
            counters,
            config,
            work: Arc::default(),
            joined: AtomicBool::new(false),
            has_warned_of_no_listener: AtomicBool::new(false),
            publishing: Mutex::default(),
            listing: Mutex::default(),
            open: Mutex::new(Some(open)),
            ended,
            caught_up: bounded(0),
            started,
            started_ms,
        };
        for (addr, pin) in &runtime.config.clients {
            runtime.add_client(addr, pin);
        }
        runtime
    }

    /// Adds a service outside the cluster. Returns `false` if this service is closed.
    pub(super) fn add_client(&self, addr: &str, pin: &Pattern) -> bool {
        if self.stance(pin, Stance::Ordinary) == Stance::Ordinary {
            self.routes.count_private(pin, Private::Action, 1);
        }
        self.directory.add_client(addr, pin)
    }

    /// Returns the stance of a new action, which the settings can declare as well as the application.
    pub(super) fn stance(&self, pattern: &Pattern, declared: Stance) -> Stance {
        self.fallback_check.note_action(pattern);
        if self.config.fallbacks.contains(pattern) { Stance::Fallback } else { declared }
    }

    /// Returns the patterns that a local action goes by, here and on other members.
    pub(super) fn names_of(&self, own: &Pattern) -> Vec<Pattern> {
        let mut names = self.offered_as(own);
        names.push(own.clone());
        names
    }

    /// Returns the address at which other nodes call this service.
    pub(super) fn advertised(&self) -> Option<SocketAddr> {
        let mut addr = self.addr?;
        if addr.ip().is_unspecified() {
            addr.set_ip(self.node.addr().ip());
        }
        Some(addr)
    }

    /// Waits until the node has joined and the members' actions are known. From then on, this only
    /// reads a flag.
    pub(super) fn wait_joined(&self, timeout: Duration) -> Result<(), Error> {
        if !self.joined.load(Ordering::SeqCst) {
            self.node.wait_joined(timeout)?;
            self.routes.refresh_all();
            self.joined.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Waits until the directory has every action that the node has received. An application may
    /// already have seen a key that was set after the action was offered.
    pub(super) fn catch_up(&self, deadline: Instant) {
        if !self.directory.is_closed() {
            let time_left = deadline.saturating_duration_since(sync::now());
            let _ = self.caught_up.1.recv_timeout(CATCH_UP_TIME.min(time_left / 2));
        }
    }

    pub(super) fn why_not_joined(&self) -> Option<Error> {
        self.wait_joined(Duration::ZERO).err().filter(|it| matches!(it, Error::NotJoined { .. }))
    }

    /// Local actions are useful without a listener, but it is more likely to have been forgotten.
    pub(super) fn warn_unless_listening(&self) {
        let listens = self.addr.is_some() || self.config.listen_plain.is_some();
        if !listens && !self.has_warned_of_no_listener.swap(true, Ordering::SeqCst) {
            log::warn!(
                "other members cannot call this node's actions, because it is not listening for \
                 calls; set `listen` (--listen for an agent)"
            );
        }
    }

    pub(super) fn warn_of_empty_pins(&self) {
        if self.work.phase() > Phase::Running {
            return;
        }
        let actions = self.actions.patterns();
        for pin in &self.config.pins {
            if actions.iter().all(|action| self.offered_under(pin, action).is_none()) {
                log::warn!(
                    "the pin {pin} offers nothing so far, because no action's pattern includes it; \
                     to offer an action that lacks one of its keys, use a pin that includes that \
                     action's whole pattern"
                );
            }
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.work.phase() == Phase::Closed
    }

    /// Tells the cluster that this service no longer offers any actions.
    pub(super) fn withdraw(&self) {
        if let Some(extension) = self.extension.lock().as_ref() {
            // This fails only if the node has stopped, which withdraws the actions as well.
            let _ = extension.delete();
        }
    }

    pub(super) fn inboxes(&self) -> Vec<Arc<Queue>> {
        self.inboxes.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Whether a call without a context may come from one of this worker's handlers. `None` is the
    /// application that embeds the service.
    pub(super) fn may_have_handler(&self, worker: Option<u64>) -> bool {
        let has_calls = |inbox: &Arc<Queue>| inbox.is_read_by(worker) && inbox.len() > 0;
        worker.is_none() || self.inboxes().iter().any(has_calls)
    }

    /// Whether this worker, or else the application, is handling a call to another action.
    pub(super) fn has_other_handler(&self, worker: Option<u64>, target: &Target) -> bool {
        if worker.is_none() {
            let pools = self.pools.all();
            return pools.iter().any(|it| !Arc::ptr_eq(it, &target.action.pool) && it.is_busy());
        }
        self.inboxes()
            .iter()
            .any(|it| it.is_read_by(worker) && it.has_calls_except(&target.pattern))
    }

    pub(super) fn stop_lingering(&self) {
        for group in self.groups.lock().values() {
            group.stop_lingering();
        }
        self.directory.notify_changed();
    }

    /// Closes the service. Returns `false` if it was already closed.
    pub(super) fn close(&self) -> bool {
        drop(self.open.lock().take());
        self.work.enter(Phase::Closed)
    }

    /// Converts a time to milliseconds since 1970.
    pub(super) fn milliseconds(&self, at: Instant) -> u64 {
        let since = at.saturating_duration_since(self.started).as_millis();
        self.started_ms.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
    }

    /// Returns the patterns that other nodes can call.
    pub(super) fn offered(&self) -> Vec<Pattern> {
        self.offers_of(&self.actions.patterns())
    }

    /// Returns the sorted patterns under which other nodes see these local actions.
    pub(super) fn offers_of(&self, actions: &[Pattern]) -> Vec<Pattern> {
        let mut offered: Vec<Pattern> =
            actions.iter().flat_map(|pattern| self.offered_as(pattern)).collect();
        offered.sort();
        offered.dedup();
        offered
    }

    /// Returns the patterns under which other nodes see a local action.
    pub(super) fn offered_as(&self, own: &Pattern) -> Vec<Pattern> {
        if self.addr.is_none() {
            return Vec::new();
        }
        if self.config.pins.is_empty() {
            return vec![own.clone()];
        }
        self.config.pins.iter().filter_map(|pin| self.offered_under(pin, own)).cloned().collect()
    }

    /// Returns the pattern by which a pin exposes a local action, if it does. An action within the
    /// pin keeps its pattern. A more general one is exposed as the pin, but only if it is the
    /// action that the pin itself would call.
    fn offered_under<'p>(&self, pin: &'p Pattern, own: &'p Pattern) -> Option<&'p Pattern> {
        if own.is_within(pin) {
            return Some(own);
        }
        if !pin.is_within(own) {
            return None;
        }
        let best = self.actions.find(pin, &[]).filter(|best| best.pattern == *own)?;
        // The action that the pin used to call keeps its place.
        let expected = self.directory.expected_by_member(pin);
        let is_hidden = expected.is_some_and(|it| precedence(&it, own).is_lt());
        (!is_hidden || !best.action.kinds().has_ordinary).then_some(pin)
    }

    /// Returns the error for calls that this service has no capacity for.
    pub(super) fn overloaded(&self) -> ActError {
        ActError::Overloaded { addr: self.node.addr().to_string() }
    }

    /// Returns whether the pins permit other nodes to call the action `own` with this message.
    pub(super) fn is_open_to_others(&self, own: &Pattern, message: &impl Compared) -> bool {
        let permits =
            |pin: &Pattern| pin.matches_fields(message) && self.offered_under(pin, own).is_some();
        self.config.pins.is_empty() || self.config.pins.iter().any(permits)
    }
}
