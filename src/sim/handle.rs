//! The simulator's public interface, which hands out ordinary nodes.

use std::fmt;
use std::net::IpAddr;
use std::ops::DerefMut;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use crate::error::Error;
use crate::event::{Event, EventFilter};
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::node::backend::{Backend, Simulated};
use crate::node::{Builder, Node};
use crate::protocol::{Core, Output};
use crate::runtime::subscription::{Subscribers, Subscription};
use crate::sim::{Cause, DiskFaults, DnsFaults, Engine, Faults, Link, Scope};
use crate::sync::Mutex;

/// A simulated network that runs on virtual time. Clones refer to the same simulation.
///
/// # Panics
/// A simulation, its nodes and their streams belong to the thread that created the simulation.
/// Using them on another thread would make the run depend on the scheduler, so that thread panics,
/// and so does the next call on the simulation's own thread.
#[derive(Clone)]
pub struct Sim {
    engine: Arc<Mutex<Engine>>,
    start: Instant,
    thread: ThreadId,
    has_seen_other_thread: Arc<AtomicBool>,
    background_task: Arc<Mutex<Option<Task>>>,
}

type Task = Box<dyn FnMut(Duration) + Send>;

impl Sim {
    /// Creates an empty simulation. All of its randomness is derived from `seed`.
    pub fn new(seed: u64) -> Sim {
        let mut engine = Engine::new(seed);
        engine.keeps_events = false;
        Sim::from_engine(engine)
    }

    /// Wraps an engine. Like all of `internals`, this may change in any release.
    #[doc(hidden)]
    pub fn from_engine(engine: Engine) -> Sim {
        Sim {
            start: engine.now(),
            engine: Arc::new(Mutex::new(engine)),
            thread: thread::current().id(),
            has_seen_other_thread: Arc::default(),
            background_task: Arc::default(),
        }
    }

    /// Locks the engine. Like all of `internals`, this may change in any release.
    #[doc(hidden)]
    pub fn engine(&self) -> impl DerefMut<Target = Engine> + '_ {
        self.check_thread();
        assert!(
            !self.engine.is_locked() || thread::panicking(),
            "the simulation is in the middle of a step, so a seed lookup can't use it or its nodes; \
             share the addresses with the lookup through a mutex instead"
        );
        self.engine.lock()
    }

    /// Starts a node in the simulation. Unless you bind it to a specific port, it is assigned an
    /// address like `10.0.0.1:9000`. With a specific port, it needs a specific IP address too, in
    /// either `bind` or `advertise`.
    ///
    /// # Errors
    /// Returns the same errors as [`Builder::start`], or [`Error::Config`] if the builder has a
    /// custom transport.
    pub fn start(&self, builder: Builder) -> Result<Node, Error> {
        self.start_with_clock(builder, 0)
    }

    /// Starts a node whose wall clock is off by `wall_ms` milliseconds.
    #[doc(hidden)]
    pub fn start_with_clock(&self, builder: Builder, wall_ms: i64) -> Result<Node, Error> {
        let mut config = builder.into_config()?;
        let mut engine = self.engine();
        let addr = config.advertise.unwrap_or(config.bind);
        config.bind.set_port(addr.port());
        let peer = if addr.port() == 0 {
            engine.start(config)?
        } else if engine.core(addr.into()).is_some() {
            return Err(Error::Bind { addr, cause: std::io::ErrorKind::AddrInUse.into() });
        } else {
            // Let some time pass, so that a restarted node gets a higher generation.
            let _ = engine.run_for(Duration::from_millis(1));
            engine.start_at(addr, config, wall_ms)?
        };
        drop(engine);
        let process = Process { sim: self.clone(), peer, ended: Mutex::default() };
        Ok(Node::new(Backend::Simulated(Arc::new(process)), peer.socket_addr()))
    }

    /// Returns the virtual time since the simulation was created.
    pub fn elapsed(&self) -> Duration {
        self.engine().now() - self.start
    }

    /// Runs the simulation for `duration` of virtual time.
    pub fn run_for(&self, duration: Duration) {
        self.run_until(duration, || false);
    }

    /// Runs the simulation until `condition` holds or `timeout` elapses in virtual time. Returns
    /// `true` if the condition was met.
    ///
    /// The condition is checked after every step that any node takes.
    pub fn run_until(&self, timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
        let end = self.engine().now() + timeout;
        while !condition() {
            self.run_background_task();
            if !self.engine().step(end).unwrap_or(false) {
                return condition();
            }
        }
        true
    }

    /// Calls `task` with the elapsed time before each step for which `call` blocks, so that it can
    /// stand in for another thread. Like all of `internals`, this may change in any release.
    #[doc(hidden)]
    pub fn with_background_task<R>(
        &self,
        task: impl FnMut(Duration) + Send + 'static,
        call: impl FnOnce() -> R,
    ) -> R {
        *self.background_task.lock() = Some(Box::new(task));
        let result = call();
        // The task may own a node, so it has to be dropped outside the lock.
        let _task = self.background_task.lock().take();
        result
    }

    /// Sets the packet loss, delay and other faults for the whole network.
    pub fn set_faults(&self, faults: Faults) {
        *self.engine().faults() = faults;
    }

    /// Adds faults for the datagrams in `scope`, until you call [`Sim::heal`].
    ///
    /// Where faults overlap, the worst value of each field applies, rather than their sum.
    pub fn add_faults(&self, scope: Scope, faults: Faults) {
        let engine = &mut *self.engine();
        engine.steps += 1;
        engine.faults_in(engine.steps, scope, faults);
    }

    /// Puts the host at this address behind a slow or long [`Link`] in each direction.
    ///
    /// The links belong to the address, so you can set them before a node starts there. They
    /// outlast restarts and [`Sim::heal`].
    pub fn set_links(&self, host: PeerAddr, uplink: Link, downlink: Link) {
        self.engine().set_links(host, uplink, downlink);
    }

    /// Sets the addresses that a seed's hostname resolves to. With an empty list, lookups fail.
    ///
    /// ```
    /// use grapevine_cluster::Node;
    /// use grapevine_cluster::sim::Sim;
    /// use std::time::Duration;
    ///
    /// let sim = Sim::new(1);
    /// let first = sim.start(Node::builder())?;
    /// let second = sim.start(Node::builder().seed("gossip.example"))?;
    /// assert!(second.wait_joined(Duration::from_secs(10)).is_err());
    ///
    /// sim.set_hostname("gossip.example", [first.local_addr().ip()]);
    /// second.wait_joined(Duration::from_secs(10))?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn set_hostname(&self, hostname: &str, ips: impl IntoIterator<Item = IpAddr>) {
        let ips = ips.into_iter().collect();
        let engine = &mut *self.engine();
        engine.dns.set(engine.now, hostname, ips);
    }

    /// Makes DNS slow, unreliable, stale or incomplete, until you call [`Sim::heal`].
    pub fn set_dns_faults(&self, faults: DnsFaults) {
        *self.engine().dns_faults() = faults;
    }

    /// Makes the disk of a [data directory](Builder::data_dir) slow or full, until you call
    /// [`Sim::heal`].
    pub fn set_disk_faults(&self, data_dir: impl AsRef<Path>, faults: DiskFaults) {
        *self.engine().disk_faults(data_dir) = faults;
    }

    /// Stops a node as if its host had lost power. Unlike with [`Node::stop`], the node doesn't get
    /// to save its latest changes, and a save in progress is torn.
    pub fn cut_power(&self, node: &Node) {
        if node.ensure_running().is_ok() {
            self.engine().detach_disk(node.local_addr().into());
            node.stop();
        }
    }

    /// Drops all datagrams between two groups of nodes.
    pub fn cut(&self, left: &[PeerAddr], right: &[PeerAddr]) {
        self.engine().cut(left, right);
    }

    /// Drops all datagrams from one group of nodes to another.
    pub fn cut_one_way(&self, from: &[PeerAddr], to: &[PeerAddr]) {
        self.engine().cut_one_way(from, to);
    }

    /// Cuts a node off from every other node, including those that start later.
    pub fn isolate(&self, peer: PeerAddr) {
        self.engine().isolate(peer);
    }

    /// Freezes a node, as if its process were suspended, until you call [`Sim::resume`].
    ///
    /// This stops the node's timers and queues its incoming datagrams. It can't freeze your own
    /// code, so if you write to the node meanwhile, the write may still reach its peers.
    pub fn pause(&self, peer: PeerAddr) {
        self.engine().pause(peer);
    }

    /// Resumes a paused node.
    pub fn resume(&self, peer: PeerAddr) {
        self.engine().resume(peer);
    }

    /// Restores all cut links, resumes all paused nodes, and clears all other faults.
    pub fn heal(&self) {
        self.engine().calm();
    }

    fn run_background_task(&self) {
        // The task is taken out while it runs, because it may block too.
        let Some(mut task) = self.background_task.lock().take() else { return };
        task(self.elapsed());
        *self.background_task.lock() = Some(task);
    }

    fn check_thread(&self) {
        if thread::current().id() != self.thread {
            self.has_seen_other_thread.store(true, Ordering::Relaxed);
        }
        // A panic on the other thread alone wouldn't fail the test.
        let is_repeatable = !self.has_seen_other_thread.load(Ordering::Relaxed);
        assert!(
            is_repeatable || thread::panicking(),
            "a second thread has used this simulation, so the run isn't repeatable; keep its nodes, \
             watches and subscriptions on the thread that called `Sim::new`, and read them with \
             `try_recv` after `Sim::run_for` or inside `Sim::run_until`"
        );
    }
}

impl fmt::Debug for Sim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sim").field("elapsed", &self.elapsed()).finish_non_exhaustive()
    }
}

/// Reads a node's core, even after it has stopped.
pub fn with_core<R>(node: &Node, read: impl FnOnce(&Core, Instant) -> R) -> R {
    node.with_core(read)
}

/// One run of a node, from start to stop.
struct Process {
    sim: Sim,
    peer: PeerAddr,
    /// The core after the node has stopped, because its last state can still be read.
    ended: Mutex<Option<Core>>,
}

impl Simulated for Process {
    fn read(&self, read: &mut dyn FnMut(&Core, Instant)) {
        let engine = self.sim.engine();
        let ended = self.ended.lock();
        if let Some(core) = ended.as_ref().or(engine.core(self.peer)) {
            read(core, engine.local(self.peer).unwrap_or_default());
        }
    }

    fn act(&self, call: &mut dyn FnMut(&mut Core, Instant, &mut Output)) {
        let mut engine = self.sim.engine();
        match &mut *self.ended.lock() {
            Some(core) => {
                call(core, engine.local(self.peer).unwrap_or_default(), &mut Output::new())
            }
            None => {
                engine.call(self.peer, Cause::Call, call);
            }
        }
    }

    fn subscribe(&self, filter: EventFilter) -> Subscription {
        if !self.is_stopped()
            && let Some(events) = self.sim.engine().subscribe(self.peer, filter)
        {
            return events;
        }
        // A subscription without a publisher is already closed.
        Subscribers::subscribe(&Arc::default(), EventFilter::all(), 1)
    }

    fn wait_until(&self, timeout: Duration, condition: &mut dyn FnMut() -> bool) -> bool {
        let mut holds = false;
        self.sim.run_until(timeout, || {
            holds = condition();
            holds || self.is_stopped()
        });
        holds
    }

    fn is_stopped(&self) -> bool {
        self.ended.lock().is_some()
    }

    fn stop(&self) {
        let mut engine = self.sim.engine();
        let mut ended = self.ended.lock();
        if ended.is_none()
            && let Some(host) = engine.hosts.get_mut(&self.peer)
        {
            host.subscribers.lock().publish(&Event::Stopped { panicked: None });
            engine.save_last(self.peer);
            *ended = engine.end_process(self.peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Health;

    #[test]
    fn simulated_node_has_a_health() {
        let sim = Sim::new(1);
        let start =
            |bind: &str| sim.start(Node::builder().bind(bind).seed("10.0.0.1:9000")).unwrap();
        let lost = start("10.0.0.2:9000");
        assert_eq!(lost.health(), Health::Joining);
        let seed = start("10.0.0.1:9000");
        assert_eq!(seed.health(), Health::Joining, "it may be the restart of a seed");
        assert!(lost.wait_until(Duration::from_secs(60), |node| node.health() == Health::Joined));
    }
}
