//! Configuring and starting a node.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::config::DetectorConfig;
use crate::config::{Config, Limits, resolve};
use crate::error::Error;
use crate::instant::Instant;
#[cfg(feature = "encryption")]
use crate::keyring::Keyring;
use crate::node::Node;
use crate::process;
use crate::protocol::{Core, Output};
use crate::runtime::transport::{Transport, UdpTransport};
use crate::value::IntoValue;

/// Configures and starts a [`Node`].
///
/// See [`Config`] for the details of each setting. A few rarely needed settings have no builder
/// method; to change those, fill in a `Config` and pass it to `Builder::from`.
///
/// The setters never fail. If a setting is invalid, [`Builder::start`] returns the error.
///
/// ```no_run
/// use grapevine::Node;
/// use std::time::Duration;
///
/// let node = Node::builder()
///     .name("web-1")
///     .zone("eu-west-1a")
///     .bind("0.0.0.0:9000")
///     .seed("gossip.example.org")
///     .cluster("production")
///     .interval(Duration::from_millis(500))
///     .initial("role", "web")
///     .start()?;
/// # Ok::<(), grapevine::Error>(())
/// ```
#[derive(Default)]
pub struct Builder {
    config: Config,
    transport: Option<Arc<dyn Transport>>,
    /// Whether the application chose the bind address.
    has_bind: bool,
    /// The first invalid setting. [`Builder::start`] returns it.
    error: Option<Error>,
    /// A closure, so that only the programs that use a key file contain the code for it.
    pub(super) follow_key_file: Option<Box<StartHook>>,
}

type StartHook = dyn FnOnce(&Node) -> Result<(), Error> + Send + Sync;

impl Node {
    /// Creates a builder with the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Config {
    /// Checks the settings and the [initial keys](Config::initial) without starting a node.
    ///
    /// # Errors
    /// Returns [`Error::Config`] for the first invalid setting or key.
    pub fn check(&self) -> Result<(), Error> {
        self.validate()?;
        // Write the keys to a throwaway core, so that the same checks apply as in a real node.
        let config = Config { initial: Vec::new(), ..self.clone() };
        let me = SocketAddr::from(([127, 0, 0, 1], 1)).into();
        let mut core = Core::new(config, me, Instant::ZERO, 1, 0)?;
        for (key, value) in &self.initial {
            let set = core.set(Instant::ZERO, key, value.clone(), None, &mut Output::new());
            set.map_err(|error| Error::Config {
                setting: "set",
                problem: format!("{key}=…: {error}"),
            })?;
        }
        Ok(())
    }
}

impl From<Config> for Builder {
    fn from(config: Config) -> Builder {
        Builder { config, has_bind: true, ..Builder::default() }
    }
}

impl Builder {
    /// Sets the node's name, which must be unique in the cluster.
    ///
    /// By default, a node is known by its address. See [`Config::name`].
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = Some(name.into());
        self
    }

    /// Sets the availability zone or region that the node runs in.
    ///
    /// By default, a node has no zone. See [`Config::zone`].
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.config.zone = Some(zone.into());
        self
    }

    /// Sets the address to bind the UDP socket to. Port 0 picks a free port.
    ///
    /// Defaults to `127.0.0.1:0`, which other hosts can't reach. See [`Config::bind`].
    #[must_use]
    pub fn bind(mut self, addr: impl ToSocketAddrs) -> Self {
        if let Some(addr) = self.resolve("bind", addr) {
            self.config.bind = addr;
            self.has_bind = true;
        }
        self
    }

    /// Sets the address that peers use to reach this node, for example from the other side of a
    /// NAT.
    ///
    /// Port 0 means the bound port. See [`Config::advertise`] for how the default is chosen.
    #[must_use]
    pub fn advertise(mut self, addr: impl ToSocketAddrs) -> Self {
        if let Some(addr) = self.resolve("advertise", addr) {
            self.config.advertise = Some(addr);
        }
        self
    }

    /// Sets the interface (`eth0`) or subnet (`10.0.0.0/8`) to take the advertised address from.
    ///
    /// See [`Config::interface`].
    #[must_use]
    pub fn interface(mut self, interface: impl Into<String>) -> Self {
        self.config.interface = Some(interface.into());
        self
    }

    /// Adds a seed, a member that this node contacts to join the cluster.
    ///
    /// Accepts `HOST:PORT`, `HOST` (for port 9000), a `SocketAddr` or a
    /// [`PeerAddr`](crate::PeerAddr). See [`Config::seeds`].
    #[must_use]
    pub fn seed(mut self, seed: impl ToString) -> Self {
        self.config.seeds.push(seed.to_string());
        self
    }

    /// Adds several seeds. See [`Builder::seed`].
    #[must_use]
    pub fn seeds<S: ToString>(mut self, seeds: impl IntoIterator<Item = S>) -> Self {
        self.config.seeds.extend(seeds.into_iter().map(|seed| seed.to_string()));
        self
    }

    /// Saves the shared keys and the known peers in `directory`, so that they survive a restart of
    /// the whole cluster.
    ///
    /// See [`Config::data_dir`].
    #[must_use]
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.data_dir = Some(directory.into());
        self
    }

    /// Sets the cluster name. Nodes in different clusters ignore each other.
    ///
    /// Defaults to `grapevine`. See [`Config::cluster`].
    #[must_use]
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.config.cluster = name.into();
        self
    }

    /// Enables encryption with the keys in `keyring`.
    ///
    /// Encryption is off by default. See [`Config::keyring`].
    #[cfg(feature = "encryption")]
    #[must_use]
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        self.config.keyring = Some(keyring);
        self.follow_key_file = None;
        self
    }

    /// Sets the heartbeat interval, from 10 ms to 1 hour.
    ///
    /// Defaults to 1 second. See [`Config::interval`].
    #[must_use]
    pub fn interval(mut self, interval: Duration) -> Self {
        self.config.interval = interval;
        self
    }

    /// Sets how long routine changes are batched before they are sent, from 1 ms to 1 second.
    ///
    /// Defaults to 100 ms or a quarter of the interval, whichever is shorter. See
    /// [`Config::batch_period`].
    #[must_use]
    pub fn batch_period(mut self, period: Duration) -> Self {
        self.config.batch_period = Some(period);
        self
    }

    /// Sets how many random members an infrequent change is forwarded to, from 1 to 16.
    ///
    /// Defaults to 3. See [`Config::fanout`].
    #[must_use]
    pub fn fanout(mut self, fanout: usize) -> Self {
        self.config.fanout = fanout;
        self
    }

    /// Tunes failure detection. See [`DetectorConfig`].
    #[must_use]
    pub fn detector(mut self, detector: DetectorConfig) -> Self {
        self.config.detector = detector;
        self
    }

    /// Sets how long peers are remembered after they fail or leave, from 10 intervals to 30 days.
    ///
    /// Defaults to 1 hour. See [`Config::grace`].
    #[must_use]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.config.grace = grace;
        self
    }

    /// Sets the size limits for maps and queues. See [`Limits`].
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.config.limits = limits;
        self
    }

    /// Sets a key before the node joins, so that peers can read it as soon as they see the node
    /// alive.
    ///
    /// See [`Config::initial`].
    #[must_use]
    pub fn initial(mut self, key: impl Into<String>, value: impl IntoValue) -> Self {
        match value.into_value() {
            Ok(value) => self.config.initial.push((key.into(), value)),
            Err(error) => self = self.fail(error),
        }
        self
    }

    /// Sends and receives over `transport` instead of a UDP socket. [`Config::bind`] is then
    /// ignored.
    #[must_use]
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Returns `true` if a bind address was set, either with [`Builder::bind`] or in a [`Config`].
    ///
    /// A library that starts a node on behalf of an application can use this to decide whether to
    /// supply its own default.
    #[doc(hidden)]
    pub fn has_bind(&self) -> bool {
        self.has_bind
    }

    /// Returns the settings, or the first invalid one.
    #[cfg(feature = "sim")]
    pub(crate) fn into_config(self) -> Result<Config, Error> {
        if self.transport.is_some() {
            let problem = "a simulated node uses the simulator's network; remove this setting";
            return Err(Error::Config { setting: "transport", problem: problem.to_owned() });
        }
        self.error.map_or(Ok(self.config), Err)
    }

    /// Makes [`Builder::start`] return this error, unless there is an earlier one.
    pub(super) fn fail(mut self, error: Error) -> Self {
        self.error = self.error.or(Some(error));
        self
    }

    /// Starts the node.
    ///
    /// This returns as soon as the socket is bound, and the node joins the cluster in the
    /// background. Call [`Node::wait_joined`] if you need the cluster's state before you continue.
    ///
    /// There is one case in which this blocks on DNS: the node binds to all addresses, the host has
    /// several, and the seeds' hostnames must be resolved to decide which one to advertise. After
    /// one second, the node starts anyway and decides later; see [`Config::advertise`].
    ///
    /// The node's threads inherit the calling thread's signal mask. If you handle signals with
    /// `sigwait` or `signalfd`, block them before you start the node.
    ///
    /// # Errors
    /// - [`Error::Config`] if a setting is invalid.
    /// - [`Error::Bind`] if the socket can't be bound, usually because the address is in use.
    /// - [`Error::KeyFile`] if the key file can't be used.
    /// - [`Error::DataDir`] if the data directory can't be used.
    /// - [`Error::Thread`] if a background thread can't be spawned.
    /// - [`Error::Forked`] if this process was forked while a node was running.
    /// - Any error that [`Node::set`] would return for an initial key.
    pub fn start(self) -> Result<Node, Error> {
        self.start_with(|_| Ok(())).map(|(node, ())| node)
    }

    /// Starts the node, and calls `prepare` before the node sends or receives anything.
    ///
    /// Subscribe inside `prepare` to be sure of receiving every event. A nearby seed can respond
    /// within a millisecond, so a subscription created after [`Builder::start`] may miss the first
    /// few.
    ///
    /// ```
    /// use grapevine::{Event, EventFilter, Node};
    ///
    /// let seed = Node::builder().start()?;
    /// let builder = Node::builder().seed(seed.addr());
    /// let (node, events) = builder.start_with(|node| Ok(node.subscribe(EventFilter::all())))?;
    /// # let _watchdog = grapevine_watchdog::start();
    /// let first = events.recv();
    /// assert!(matches!(first, Some(Event::NewPeer { peer, .. }) if peer == seed.addr()));
    /// # drop(node);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Builder::start`], or [`Error::Stopped`] if `prepare` stopped
    /// the node. If `prepare` fails, its error is returned, and no other member hears of the node.
    pub fn start_with<R>(
        mut self,
        prepare: impl FnOnce(&Node) -> Result<R, Error>,
    ) -> Result<(Node, R), Error> {
        if let Some(error) = self.error {
            return Err(error);
        }
        if process::has_lost_threads() {
            return Err(Error::Forked);
        }
        self.config.validate()?;
        let addr = self.config.bind;
        let transport = match self.transport {
            Some(transport) => transport,
            None => {
                Arc::new(UdpTransport::bind(addr).map_err(|cause| Error::Bind { addr, cause })?)
            }
        };
        let fixed_port = if transport.has_fixed_port() { transport.local_addr().port() } else { 0 };
        self.config.bind.set_port(fixed_port);
        let (node, prepared) = Node::start(self.config, transport, prepare)?;
        if let Some(follow_key_file) = self.follow_key_file {
            follow_key_file(&node)?;
        }
        Ok((node, prepared))
    }

    fn resolve(&mut self, setting: &'static str, addr: impl ToSocketAddrs) -> Option<SocketAddr> {
        match resolve(addr) {
            Ok(addr) => Some(addr),
            Err(problem) => {
                self.error.get_or_insert(Error::Config { setting, problem });
                None
            }
        }
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("config", &self.config)
            .field("error", &self.error)
            .finish_non_exhaustive()
    }
}
