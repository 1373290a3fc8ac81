//! The handle of a running node.

pub(crate) mod backend;
pub(crate) mod builder;
pub(crate) mod entry;
mod extension;
mod filter;
#[cfg(feature = "encryption")]
mod key_file;
#[cfg(feature = "encryption")]
mod keyring;
mod health;
mod joining;
pub(crate) mod layers;
pub(crate) mod metrics;
mod owners;
mod ping;
mod reading;
mod subscribing;
#[cfg(all(test, not(shuttle)))]
mod tests;
pub(crate) mod watch;
mod writing;

pub use builder::Builder;
pub use entry::Entry;
pub use extension::Extension;
pub use filter::MemberFilter;
pub use health::Health;
#[cfg(feature = "encryption")]
pub use key_file::KeyFileWatch;
#[cfg(feature = "encryption")]
pub use keyring::{KeyUsage, KeyringReader, Security};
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
use crate::protocol::{Core, Output};
use crate::runtime::advertise::{self, Chooser};
use crate::runtime::remember::Recalled;
use crate::runtime::transport::Transport;
use crate::runtime::{self, Shared};
use crate::stats::Stats;
use crate::sync::thread::{self, JoinHandle, ThreadId};
use crate::sync::{self, AtomicBool, Mutex};

/// A running node.
///
/// Clones are handles of the same node, for use on other threads. The node stops when the last
/// handle is dropped; its peers then report it as failed. Call [`Node::leave`] first to leave the
/// cluster.
///
/// ```
/// use grapevine::Node;
/// use std::time::Duration;
///
/// let first = Node::builder().start()?;
/// let second = Node::builder().seed(first.addr()).start()?;
///
/// first.set("greeting", "hello")?;
/// let has_greeting = |node: &Node| node.get(first.addr(), "greeting").is_some();
/// assert!(second.wait_until(Duration::from_secs(10), has_greeting));
/// # Ok::<(), grapevine::Error>(())
/// ```
#[derive(Clone)]
#[must_use = "the node stops when its last handle is dropped"]
pub struct Node {
    inner: Arc<Inner>,
}

/// A handle that doesn't keep its node running. [`Node::downgrade`] creates one.
///
/// Give it to background threads that shouldn't keep the node alive. While other handles exist, it
/// can be upgraded even if the node has stopped; [`Node::ensure_running`] tells you that.
///
/// ```
/// let node = grapevine::Node::builder().start()?;
/// let weak = node.downgrade();
/// assert!(weak.upgrade().is_some());
/// drop(node);
/// assert!(weak.upgrade().is_none());
/// # Ok::<(), grapevine::Error>(())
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
    /// Whether the node started without seeds, at a port where an earlier run may have been, and
    /// no cluster has found it yet.
    may_have_unknown_cluster: AtomicBool,
    events: usize,
    threads: Mutex<Vec<JoinHandle<()>>>,
    thread_ids: OnceLock<Vec<ThreadId>>,
    #[cfg(feature = "encryption")]
    keys: KeyringReader,
    claims: extension::Claims,
}

impl Node {
    /// Starts a node. `prepare` is called before the node sends or receives anything. If it stops
    /// the node, this returns [`Error::Stopped`].
    pub(crate) fn start<R>(
        mut config: Config,
        transport: Arc<dyn Transport>,
        prepare: impl FnOnce(&Node) -> R,
    ) -> Result<(Node, R), Error> {
        let bound = transport.local_addr();
        let recalled = Recalled::load(&config);
        let (advertise, chooser) = advertise::address(&config, bound, &recalled.addresses())?;
        transport.set_source(advertise.ip());
        if !transport.can_reach(advertise) {
            log::warn!(
                "the advertised address {advertise} and the bound address {bound} are of different \
                 families; peers that are bound like this node cannot reach it; use IPv4 or IPv6 \
                 for both, or bind [::]"
            );
        }
        let peer = PeerAddr::from(advertise);
        let has_fixed_port = config.bind.port() != 0;
        config.bind = bound;
        // The application may change its working directory later.
        config.remember = config.remember.map(|file| std::path::absolute(&file).unwrap_or(file));
        let mut core =
            Core::new(config, peer, Instant::ZERO, sync::wall_clock(), sync::unpredictable())?;
        recalled.hand_to(&mut core);
        core.set_provisional(chooser.as_ref().is_some_and(Chooser::is_provisional));
        let shared = Shared::new(core, transport, chooser);
        let node = Node::new(Backend::Threads(shared.clone()), bound, has_fixed_port);
        let prepared = prepare(&node);
        node.ensure_running()?;
        shared.start_clock();
        let threads = runtime::start(&shared)?;
        node.inner
            .thread_ids
            .get_or_init(|| threads.iter().map(|thread| thread.thread().id()).collect());
        *node.inner.threads.lock() = threads;
        log::info!("node {} started, bound to {bound}", node.name().at(node.addr()));
        Ok((node, prepared))
    }

    pub(crate) fn new(backend: Backend, bound: SocketAddr, has_fixed_port: bool) -> Node {
        #[cfg(feature = "encryption")]
        backend.act(keyring::publish);
        let is_first_node = backend.read(|core, _| core.has_joined(None));
        let inner = Inner {
            bound,
            may_have_unknown_cluster: AtomicBool::new(has_fixed_port && is_first_node),
            events: backend.read(|core, _| core.config().limits.events),
            threads: Mutex::default(),
            thread_ids: OnceLock::new(),
            #[cfg(feature = "encryption")]
            keys: KeyringReader::new(backend.read(|core, _| core.keyring().cloned())),
            claims: extension::Claims::default(),
            backend: Arc::new(backend),
        };
        Node { inner: Arc::new(inner) }
    }

    /// Returns the name of the cluster.
    pub fn cluster(&self) -> String {
        self.with_core(|core, _| core.config().cluster.clone())
    }

    /// Returns the identity of this node: the address that it advertises.
    ///
    /// If the node binds to all addresses and has seeds, this can change until the node has
    /// [joined](Node::wait_joined); see [`Config::advertise`].
    pub fn addr(&self) -> PeerAddr {
        self.with_core(|core, _| core.me())
    }

    /// Returns the name of this node: the one that it was given, or its address.
    pub fn name(&self) -> Name {
        self.with_core(|core, _| core.members().name(core.me()))
    }

    /// Returns the address that the socket is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.bound
    }

    /// Returns the time at which this node started, in milliseconds since 1970.
    ///
    /// It may rise later, if peers remember a higher generation from before a restart.
    pub fn generation(&self) -> u64 {
        self.with_core(|core, _| core.generation())
    }

    /// Removes a peer that is not alive, together with its map, from all members.
    ///
    /// Without this call, that happens after the [`grace`](Config::grace) period. Call it for peers
    /// that will not return. A peer that returns is added again.
    ///
    /// ```
    /// use grapevine::{MemberFilter, MemberState};
    /// # let node = grapevine::Node::builder().start()?;
    ///
    /// for member in node.members(&MemberFilter::in_state(MemberState::Failed)) {
    ///     node.forget(member.peer)?;
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::UnknownPeer`] and [`Error::StillAlive`]. [`Error::Stopped`] or
    /// [`Error::ThreadPanicked`] if the node has stopped.
    pub fn forget(&self, peer: impl Into<Name>) -> Result<(), Error> {
        let name = peer.into();
        self.write(|core, now, out| {
            let peer = core.members().select(&name).ok_or(Error::UnknownPeer(name))?;
            core.forget(now, peer, out)
        })
    }

    /// The state that this handle shares with the threads of the node. `None` in a simulation.
    pub(crate) fn threads(&self) -> Option<&Arc<Shared>> {
        self.inner.backend.threads()
    }

    /// Waits until `condition` returns `true`, for at most `timeout`. Returns whether it did.
    ///
    /// `condition` is called on this thread, at once and after every event, and a last time at the
    /// end of `timeout`. Changes that are not events, such as those of [`Node::stats`], do not wake
    /// it. The call also returns when the node stops.
    pub fn wait_until(&self, timeout: Duration, mut condition: impl FnMut(&Node) -> bool) -> bool {
        self.inner.backend.wait_until(timeout, &mut || condition(self))
    }

    /// Returns the counters of this node.
    pub fn stats(&self) -> Stats {
        match self.threads() {
            Some(threads) => threads.stats(),
            None => self.with_core(|core, _| core.stats()),
        }
    }

    /// Returns an error if the node has stopped.
    ///
    /// # Errors
    /// [`Error::Stopped`], or [`Error::ThreadPanicked`] if that was the reason. [`Error::Forked`]
    /// in a process that was forked after the start of the node.
    pub fn ensure_running(&self) -> Result<(), Error> {
        self.inner.backend.check_running()
    }

    /// Leaves the cluster and stops the node. Its peers report it as left, not as failed.
    ///
    /// The call waits for at most `timeout` until enough peers have confirmed it. If all peers have
    /// just failed, no confirmation comes, and the call takes the whole `timeout`.
    ///
    /// Up to half of that time first goes to handing over shared keys that no other member has a
    /// copy of, and to letting the last published messages spread.
    ///
    /// ```
    /// # use grapevine::Node;
    /// # use std::time::Duration;
    /// let node = Node::builder().start()?;
    /// node.leave(Duration::from_secs(5))?;
    /// assert!(node.set("a", &1).is_err());
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::NotReplicated`] if no other member has confirmed a shared key that this node wrote,
    /// and [`Error::LeaveUnconfirmed`] if too few peers confirmed the leave. The node has stopped
    /// anyway.
    /// [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node had stopped before.
    pub fn leave(&self, timeout: Duration) -> Result<(), Error> {
        self.ensure_running()?;
        let remaining = timeout.saturating_sub(self.hand_over(timeout / 2));
        let handed_over = self.write(|core, now, out| {
            let handed_over = core.check_handover();
            core.leave(now, out);
            Ok(handed_over)
        })?;
        let is_confirmed =
            self.wait_until(remaining, |node| node.with_core(|core, _| core.is_leave_confirmed()));
        let ended = if is_confirmed {
            Ok(())
        } else {
            self.ensure_running().and(Err(Error::LeaveUnconfirmed(timeout)))
        };
        self.stop();
        handed_over.and(ended)
    }

    /// Stops the node without leaving the cluster. Its peers report it as failed.
    ///
    /// The last state can still be read. The socket closes when the last handle is dropped.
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

    fn write<R>(
        &self,
        act: impl FnOnce(&mut Core, Instant, &mut Output) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.ensure_running()?;
        self.inner.backend.act(act)
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("addr", &self.addr()).finish_non_exhaustive()
    }
}

impl Inner {
    fn stop(&self) {
        if self.backend.threads().is_some_and(|threads| threads.is_forked()) {
            return;
        }
        self.backend.stop();
        // A transport or a logger may call this on a thread of the node, which must not join
        // itself.
        let me = thread::current().id();
        if self.thread_ids.get().is_some_and(|ids| ids.contains(&me)) {
            return;
        }
        for thread in self.threads.lock().drain(..) {
            let _ = thread.join();
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop();
    }
}
