//! The builder of a node.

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
/// [`Config`] describes each setting, with its range and default. It also has settings that few
/// programs need; `Builder::from(config)` starts from a complete `Config`.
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
    /// Whether the program has chosen the address.
    has_bind: bool,
    /// The first invalid setting. [`Builder::start`] returns it.
    error: Option<Error>,
}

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
    /// [`Error::Config`] for the first invalid setting or key.
    pub fn check(&self) -> Result<(), Error> {
        self.validate()?;
        // A core without threads knows best which keys fit into its map.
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
    /// Sets the name of the node: [`Config::name`].
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = Some(name.into());
        self
    }

    /// Sets the availability zone or region that the node runs in: [`Config::zone`].
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.config.zone = Some(zone.into());
        self
    }

    /// Sets the address of the socket: [`Config::bind`]. Port 0 selects a free port.
    #[must_use]
    pub fn bind(mut self, addr: impl ToSocketAddrs) -> Self {
        if let Some(addr) = self.resolve("bind", addr) {
            self.config.bind = addr;
            self.has_bind = true;
        }
        self
    }

    /// Sets the address at which the peers reach this node: [`Config::advertise`]. Port 0 stands
    /// for the bound port.
    #[must_use]
    pub fn advertise(mut self, addr: impl ToSocketAddrs) -> Self {
        if let Some(addr) = self.resolve("advertise", addr) {
            self.config.advertise = Some(addr);
        }
        self
    }

    /// Sets the interface or subnet whose address is advertised: [`Config::interface`].
    #[must_use]
    pub fn interface(mut self, interface: impl Into<String>) -> Self {
        self.config.interface = Some(interface.into());
        self
    }

    /// Adds a seed, as `HOST`, `HOST:PORT`, a `SocketAddr` or a [`PeerAddr`](crate::PeerAddr):
    /// [`Config::seeds`].
    #[must_use]
    pub fn seed(mut self, seed: impl ToString) -> Self {
        self.config.seeds.push(seed.to_string());
        self
    }

    /// Adds several seeds: [`Config::seeds`].
    #[must_use]
    pub fn seeds<S: ToString>(mut self, seeds: impl IntoIterator<Item = S>) -> Self {
        self.config.seeds.extend(seeds.into_iter().map(|seed| seed.to_string()));
        self
    }

    /// Sets the file in which the node remembers its peers: [`Config::remember`].
    #[must_use]
    pub fn remember(mut self, file: impl Into<PathBuf>) -> Self {
        self.config.remember = Some(file.into());
        self
    }

    /// Sets the name of the cluster: [`Config::cluster`].
    #[must_use]
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.config.cluster = name.into();
        self
    }

    /// Turns encryption on, with these keys: [`Config::keyring`].
    #[cfg(feature = "encryption")]
    #[must_use]
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        self.config.keyring = Some(keyring);
        self
    }

    /// Sets the time between two heartbeats of a node: [`Config::interval`].
    #[must_use]
    pub fn interval(mut self, interval: Duration) -> Self {
        self.config.interval = interval;
        self
    }

    /// Sets the time between two batches of frequent key changes: [`Config::batch_period`].
    #[must_use]
    pub fn batch_period(mut self, period: Duration) -> Self {
        self.config.batch_period = Some(period);
        self
    }

    /// Sets the number of random members that receive a rare change: [`Config::fanout`].
    #[must_use]
    pub fn fanout(mut self, fanout: usize) -> Self {
        self.config.fanout = fanout;
        self
    }

    /// Configures failure detection: [`Config::detector`].
    #[must_use]
    pub fn detector(mut self, detector: DetectorConfig) -> Self {
        self.config.detector = detector;
        self
    }

    /// Sets the time for which failed peers are remembered: [`Config::grace`].
    #[must_use]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.config.grace = grace;
        self
    }

    /// Sets the limits of maps and queues: [`Config::limits`].
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.config.limits = limits;
        self
    }

    /// Sets a key of the node before it joins the cluster: [`Config::initial`].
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

    /// Returns whether an address was chosen, with [`Builder::bind`] or as part of a [`Config`]. A
    /// library that starts the node for an application can supply its own default otherwise.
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

    /// Starts the node. Returns as soon as the socket is bound; the node joins the cluster in the
    /// background, and [`Node::wait_joined`] waits for that.
    ///
    /// The call waits for DNS only if the node binds to all addresses, the host has several, and
    /// only the hostnames of the seeds can tell which one to advertise. After one second, the node
    /// starts anyway and chooses later; see [`Config::advertise`].
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid setting, [`Error::Bind`] if the address is in use, and
    /// [`Error::Thread`]. [`Error::KeyFile`] for an unusable key file. Those of [`Node::set`] for
    /// an initial key. [`Error::Forked`] in a process that was forked while a node ran.
    pub fn start(self) -> Result<Node, Error> {
        self.start_with(|_| ()).map(|(node, ())| node)
    }

    /// Starts the node, and calls `prepare` before the node sends or receives anything.
    ///
    /// A subscription that is made in `prepare` receives every event. One that is made after the
    /// start may miss the first ones, because seeds answer within a millisecond.
    ///
    /// ```
    /// use grapevine::{Event, EventFilter, Node};
    ///
    /// let seed = Node::builder().start()?;
    /// let builder = Node::builder().seed(seed.addr());
    /// let (node, events) = builder.start_with(|node| node.subscribe(EventFilter::all()))?;
    /// let first = events.recv();
    /// assert!(matches!(first, Some(Event::NewPeer { peer, .. }) if peer == seed.addr()));
    /// # drop(node);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`Builder::start`]. [`Error::Stopped`] if `prepare` stopped the node.
    pub fn start_with<R>(self, prepare: impl FnOnce(&Node) -> R) -> Result<(Node, R), Error> {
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
                Arc::new(UdpTransport::bind(addr).map_err(|source| Error::Bind { addr, source })?)
            }
        };
        Node::start(self.config, transport, prepare)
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
