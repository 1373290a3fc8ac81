//! The handle to a running node.

pub(crate) mod backend;
pub(crate) mod builder;
pub(crate) mod early_reads;
pub(crate) mod entry;
mod extension;
mod filter;
#[cfg(feature = "encryption")]
mod key_file;
#[cfg(feature = "encryption")]
mod keyring;
mod health;
mod iter;
mod joining;
pub(crate) mod layers;
pub(crate) mod leaving;
pub(crate) mod metrics;
pub(crate) mod plaintext;
mod owners;
mod ping;
mod reading;
mod rehearsal;
mod settings;
mod subscribing;
#[cfg(all(test, not(shuttle)))]
mod tests;
pub(crate) mod reported;
pub(crate) mod watch;
mod live_view;
mod writing;

pub use builder::Builder;
pub use entry::Entry;
pub use extension::Extension;
pub use filter::MemberFilter;
pub use health::Health;
pub use iter::Iter;
#[cfg(feature = "encryption")]
pub use key_file::KeyFileWatch;
#[cfg(feature = "encryption")]
pub use keyring::{KeyringReader, Security};
pub use owners::Candidates;
pub use watch::{Change, Watch};
pub use writing::{SetOptions, Update};

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::{Name, PeerAddr};
use crate::node::backend::Backend;
use crate::node::early_reads::{Callback, EarlyReads};
use crate::protocol::logging::{Subject, may_warn};
use crate::protocol::{Core, Output};
use crate::runtime::advertise::{self, Chooser};
use crate::runtime::transport::Transport;
use crate::runtime::{self, OpenStorage, Runtime};
use crate::stats::Stats;
use crate::sync::thread::{self, JoinHandle, ThreadId};
use crate::sync::{self, Mutex};

/// A handle to a running node, your application's member of the cluster.
///
/// Start one with [`Node::builder`]. Each node owns a map of keys and values, which you write with
/// [`Node::set`], and keeps a copy of every other member's map, which you read with [`Node::get`],
/// [`Node::find`] or [`Node::watch`]. Background threads keep the copies up to date and detect
/// failures.
///
/// `Node` is cheap to clone and can be shared between threads; all clones refer to the same node.
/// When the last handle is dropped, the node leaves the cluster. It waits for about two seconds if
/// nobody answers, but longer while peers are still fetching its data, and then for as long as
/// its last save takes. That doesn't happen if the node is in a `static`, which is never dropped,
/// or if another thread still holds a handle when `main` returns. Call [`Node::leave`] in those
/// cases, or if you need a time limit. During a panic and in a simulation, a dropped node just
/// stops, and its peers report it as failed.
///
/// ```
/// use grapevine_cluster::Node;
/// use std::time::Duration;
///
/// let first = Node::builder().start()?;
/// let second = Node::builder().seed(first.addr()).start()?;
///
/// first.set("greeting", "hello")?;
/// let has_greeting = |node: &Node| node.entry(first.addr(), "greeting").is_some();
/// assert!(second.wait_until(Duration::from_secs(10), has_greeting));
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone)]
#[must_use = "the node stops when its last handle is dropped"]
pub struct Node {
    inner: Arc<Inner>,
}

/// A handle that doesn't keep its node running. [`Node::downgrade`] creates one.
///
/// This is useful for background threads. Upgrading succeeds as long as a [`Node`] handle exists,
/// even if the node has stopped, so use [`Node::ensure_running`] to check for that.
///
/// ```
/// let node = grapevine_cluster::Node::builder().start()?;
/// let weak = node.downgrade();
/// assert!(weak.upgrade().is_some());
/// drop(node);
/// assert!(weak.upgrade().is_none());
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct WeakNode(std::sync::Weak<Inner>);

impl WeakNode {
    /// Returns the node, or `None` if all of its other handles have been dropped.
    pub fn upgrade(&self) -> Option<Node> {
        self.0.upgrade().map(|inner| Node { inner })
    }
}

struct Inner {
    backend: Arc<Backend>,
    bound: SocketAddr,
    threads: Mutex<Vec<JoinHandle<()>>>,
    thread_ids: OnceLock<Vec<ThreadId>>,
    #[cfg(feature = "encryption")]
    keys: KeyringReader,
    claims: extension::Claims,
    /// `None` unless the node gossips over a real network.
    gossip_socket: Option<plaintext::Listener>,
    /// The sockets of the services on this node.
    listeners: Mutex<Vec<std::sync::Weak<plaintext::Listener>>>,
    /// The services that a leave has to drain first.
    services: Mutex<Vec<std::sync::Weak<dyn leaving::Drain>>>,
    early_reads: EarlyReads,
    /// Set if the node's builder has read the environment.
    has_read_environment: OnceLock<()>,
}

impl Node {
    /// Starts a node. `prepare` is called before the node sends or receives anything. If it stops
    /// the node, this returns [`Error::Stopped`].
    pub(crate) fn start<R>(
        mut config: Config,
        transport: Arc<dyn Transport>,
        open_storage: Option<OpenStorage>,
        prepare: impl FnOnce(&Node) -> Result<R, Error>,
    ) -> Result<(Node, R), Error> {
        let bound = transport.local_addr();
        config.check_cluster_is_named(bound)?;
        let socket = transport.is_on_network().then_some(plaintext::Listener::Gossip(bound));
        if let Some(socket) = socket {
            socket.check_before_start(&config)?;
        }
        let mut storage = match open_storage {
            Some(open) => open(&mut config)?,
            None => None,
        };
        let remembered = storage.as_ref().map(|it| it.remembered_peers()).unwrap_or_default();
        let (advertise, chooser) = advertise::address(&config, bound, &remembered)?;
        transport.set_source(advertise.ip());
        if !transport.can_reach(advertise) {
            log::warn!(
                target: Subject::Join.target(),
                "the advertised address {advertise} and the bound address {bound} are in \
                 different address families, so peers bound the same way cannot reach this node; \
                 use IPv4 or IPv6 for both, or bind [::]"
            );
        }
        let peer = PeerAddr::from(advertise);
        let mut core =
            Core::new(config, peer, Instant::ZERO, sync::wall_clock(), sync::unpredictable())?;
        core.set_token_secret([sync::unpredictable(), sync::unpredictable()]);
        core.set_provisional(chooser.as_ref().is_some_and(Chooser::is_provisional));
        let runtime = Runtime::new(core, transport, chooser);
        if let Some(storage) = &mut storage {
            storage.load(&runtime)?;
        }
        let node = Node::with_socket(Backend::Threads(runtime.clone()), bound, socket);
        // Dropping the node isn't enough, because `prepare` may have kept a clone.
        let prepared = Callback::Prepare.run(|| prepare(&node)).inspect_err(|_| node.stop())?;
        node.ensure_running()?;
        runtime.start_clock();
        let threads = runtime::start(&runtime, storage)?;
        node.inner
            .thread_ids
            .get_or_init(|| threads.iter().map(|thread| thread.thread().id()).collect());
        *node.inner.threads.lock() = threads;
        let label = node.name().at(node.addr());
        log::info!(
            target: Subject::Join.target(),
            "node {label} started, bound to {bound}, with {}",
            node.with_core(|core, _| settings::describe(core.config()))
        );
        if let Some(socket) = socket {
            socket.warn_if_open(&node);
        }
        Ok((node, prepared))
    }

    #[cfg(any(all(test, not(shuttle)), feature = "sim"))]
    pub(crate) fn new(backend: Backend, bound: SocketAddr) -> Node {
        Node::with_socket(backend, bound, None)
    }

    fn with_socket(
        backend: Backend,
        bound: SocketAddr,
        gossip_socket: Option<plaintext::Listener>,
    ) -> Node {
        #[cfg(feature = "encryption")]
        backend.act(keyring::publish);
        let inner = Inner {
            bound,
            threads: Mutex::default(),
            thread_ids: OnceLock::new(),
            #[cfg(feature = "encryption")]
            keys: KeyringReader::new(backend.read(|core, _| core.keyring().cloned())),
            claims: extension::Claims::default(),
            gossip_socket,
            listeners: Mutex::default(),
            services: Mutex::default(),
            early_reads: EarlyReads::default(),
            has_read_environment: OnceLock::new(),
            backend: Arc::new(backend),
        };
        Node { inner: Arc::new(inner) }
    }

    /// Returns the cluster name.
    pub fn cluster(&self) -> String {
        self.with_core(|core, _| core.config().cluster.clone())
    }

    /// Returns this node's advertised address, which identifies it in the cluster.
    ///
    /// If the node binds to all addresses and has seeds, this can change until the node has met a
    /// peer; see [`Builder::advertise`].
    pub fn addr(&self) -> PeerAddr {
        self.with_core(|core, _| core.me())
    }

    /// Returns this node's name, or its address if no name was configured.
    pub fn name(&self) -> Name {
        self.with_core(|core, _| core.members().name(core.me()))
    }

    /// Returns the address that the socket is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.bound
    }

    /// Returns this node's generation: its start time in milliseconds since the Unix epoch.
    ///
    /// The generation can increase while the node runs if peers remember a higher one from before a
    /// restart.
    pub fn generation(&self) -> u64 {
        self.with_core(|core, _| core.generation())
    }

    /// Tells every member to forget a peer that has failed or left, along with its map.
    ///
    /// This happens automatically after the [`grace`](Builder::grace) period, but you can do it
    /// sooner for a peer that you know is gone for good. If the peer does come back, it is added
    /// again.
    ///
    /// ```
    /// use grapevine_cluster::{MemberFilter, MemberState};
    /// # let node = grapevine_cluster::Node::builder().start()?;
    ///
    /// for member in node.members(MemberFilter::in_state(MemberState::Failed)) {
    ///     node.forget(member.peer)?;
    /// }
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::UnknownPeer`] if no member has this name or address.
    /// - [`Error::StillAlive`] if the member is alive or is this node.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn forget(&self, peer: impl Into<Name>) -> Result<(), Error> {
        let name = peer.into();
        self.write(|core, now, out| {
            let peer = core.members().select(&name).ok_or(Error::UnknownPeer { name })?;
            core.forget(now, peer, out)
        })
    }

    /// The state shared with the node's threads, or `None` in a simulation.
    pub(crate) fn threads(&self) -> Option<&Arc<Runtime>> {
        self.inner.backend.threads()
    }

    /// Blocks until `condition` holds, `timeout` elapses or the node stops. Returns `true` if the
    /// condition was met.
    ///
    /// `condition` runs on the calling thread: once immediately, again after every event, and one
    /// last time at the timeout. Changes that produce no event, such as a counter in
    /// [`Node::stats`] going up, don't trigger a check. Reads in `condition` return what the node
    /// has so far, without waiting for the join.
    pub fn wait_until(&self, timeout: Duration, mut condition: impl FnMut(&Node) -> bool) -> bool {
        // An application that waits knows that the cluster's state takes time to arrive.
        let _ = self.inner.early_reads.needs_no_warning.set(());
        self.inner.backend.wait_until(timeout, &mut || Callback::Condition.run(|| condition(self)))
    }

    /// Makes every [`Node::wait_until`] check its condition again. Not public API.
    #[doc(hidden)]
    pub fn wake_waiters(&self) {
        if let Some(threads) = self.threads() {
            threads.notify();
        }
    }

    /// Whether the node was started with [`Builder::settings_from_env`]. Not public API.
    #[doc(hidden)]
    pub fn has_read_environment(&self) -> bool {
        self.inner.has_read_environment.get().is_some()
    }

    /// Returns a snapshot of this node's counters.
    pub fn stats(&self) -> Stats {
        match self.threads() {
            Some(threads) => threads.stats(),
            None => self.with_core(|core, _| core.stats()),
        }
    }

    /// Returns an error if the node has stopped.
    ///
    /// # Errors
    /// - [`Error::Stopped`] if the node has left or was stopped.
    /// - [`Error::ThreadPanicked`] if a panic stopped it.
    /// - [`Error::Forked`] if this process was forked after the node started.
    pub fn ensure_running(&self) -> Result<(), Error> {
        self.inner.backend.check_running()
    }

    /// Stops the node without leaving the cluster. Its peers report it as failed.
    ///
    /// You can still read its last known state. Its port is free when this returns.
    ///
    /// A node with a [data directory](Builder::data_dir) saves any remaining changes and unlocks
    /// the directory before this returns, however long the disk takes.
    pub fn stop(&self) {
        self.inner.stop();
    }

    /// Creates a handle that doesn't keep the node running.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.inner))
    }

    pub(crate) fn with_core<R>(&self, read: impl FnOnce(&Core, Instant) -> R) -> R {
        self.inner.backend.read(read)
    }

    pub(crate) fn write<R>(
        &self,
        act: impl FnOnce(&mut Core, Instant, &mut Output) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.ensure_running()?;
        self.inner.backend.act(act)
    }

    /// Lets the core log a failure, unless the node has stopped or nobody would see the line.
    pub(crate) fn explain(&self, log: impl FnOnce(&mut Core, Instant, &mut Output)) {
        if may_warn() && self.ensure_running().is_ok() {
            self.inner.backend.act(log);
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("addr", &self.addr()).finish_non_exhaustive()
    }
}

impl Inner {
    /// A transport or a logger runs on the node's threads, which must not wait for themselves.
    fn is_on_own_thread(&self) -> bool {
        self.thread_ids.get().is_some_and(|ids| ids.contains(&thread::current().id()))
    }

    fn stop(&self) {
        if self.backend.threads().is_some_and(|threads| threads.is_forked()) {
            return;
        }
        self.backend.stop();
        if self.is_on_own_thread() {
            return;
        }
        // The lock makes a concurrent call wait as well.
        let mut threads = self.threads.lock();
        for thread in threads.drain(..) {
            let _ = thread.join();
        }
        if let Some(runtime) = self.backend.threads() {
            runtime.close_port();
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let has_threads = self.thread_ids.get().is_some();
        if has_threads && !self.is_on_own_thread() && !std::thread::panicking() {
            self.leave_on_drop();
        }
        self.stop();
    }
}
