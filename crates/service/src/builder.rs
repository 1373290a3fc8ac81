//! The builder of a service and its node.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use grapevine::support::resolve;
use grapevine::{Builder, Error, Node};

use crate::config::{ServiceConfig, config};
use crate::handle::Service;
use crate::pattern::{IntoPattern, Pattern};

/// Configures and starts a [`Service`], together with its node.
///
/// [`ServiceConfig`] describes each setting, with its range and default.
///
/// ```no_run
/// use grapevine_service::Service;
///
/// let service = Service::builder()
///     .listen("10.0.0.7:4444") // gossip uses port 4445
///     .gossip(grapevine::Node::builder().seed("10.0.0.8:4445"))
///     .pin("role:api")
///     .start()?;
/// # Ok::<(), grapevine::Error>(())
/// ```
#[derive(Debug, Default)]
pub struct ServiceBuilder {
    config: ServiceConfig,
    node: Option<Node>,
    gossip: Option<Builder>,
    /// The first invalid argument, which `start` reports.
    first_error: Option<Error>,
}

impl Service {
    /// Creates a builder with the default settings.
    pub fn builder() -> ServiceBuilder {
        ServiceBuilder::default()
    }
}

impl From<ServiceConfig> for ServiceBuilder {
    fn from(config: ServiceConfig) -> ServiceBuilder {
        ServiceBuilder { config, ..ServiceBuilder::default() }
    }
}

impl ServiceBuilder {
    /// Uses a node that is already running. [`ServiceBuilder::start`] then fails if `gossip`
    /// is set as well.
    ///
    /// Two services on the same node do not find each other's actions. To use the actions of the
    /// first one, clone its [`Service`](crate::Service) instead of starting a second one.
    #[must_use]
    pub fn node(mut self, node: &Node) -> Self {
        self.node = Some(node.clone());
        self
    }

    /// Sets the settings of the node.
    ///
    /// Without [`Builder::bind`], the node gossips on the port above that of the service. If the
    /// service does not listen, the node uses a free port of 127.0.0.1, which only this host can
    /// reach. To join members on other hosts, set [`Builder::bind`] here.
    #[must_use]
    pub fn gossip(mut self, settings: Builder) -> Self {
        self.gossip = Some(settings);
        self
    }

    /// Accepts calls at this TCP address: [`ServiceConfig::listen`].
    #[must_use]
    pub fn listen(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.listen = self.one_addr("listen", addr).or(self.config.listen);
        self
    }

    /// Accepts calls without encryption at this TCP address: [`ServiceConfig::listen_plain`].
    #[must_use]
    pub fn listen_plain(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.listen_plain = self.one_addr("listen_plain", addr).or(self.config.listen_plain);
        self
    }

    /// Sets the address at which other nodes call this service: [`ServiceConfig::advertise`].
    #[must_use]
    pub fn advertise(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.advertise = self.one_addr("service.advertise", addr).or(self.config.advertise);
        self
    }

    /// Adds a pattern that other nodes may call: [`ServiceConfig::pins`].
    #[must_use]
    pub fn pin(mut self, pin: impl IntoPattern) -> Self {
        if let Some(pin) = self.pattern("pin", pin) {
            self.config.pins.push(pin);
        }
        self
    }

    /// Adds a service outside of the cluster, `HOST:PORT`: [`ServiceConfig::clients`].
    #[must_use]
    pub fn client(mut self, addr: impl Into<String>, pin: impl IntoPattern) -> Self {
        if let Some(pin) = self.pattern("client", pin) {
            self.config.clients.push((addr.into(), pin));
        }
        self
    }

    /// Sets the time that a call may take: [`ServiceConfig::timeout`].
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout = timeout;
        self
    }

    /// Sets whether calls prefer providers in the zone of the node: [`ServiceConfig::prefer_zone`].
    #[must_use]
    pub fn prefer_zone(mut self, prefer_zone: bool) -> Self {
        self.config.prefer_zone = prefer_zone;
        self
    }

    /// Sets the number of threads for handlers: [`ServiceConfig::workers`].
    #[must_use]
    pub fn workers(mut self, workers: usize) -> Self {
        self.config.workers = workers;
        self
    }

    /// Sets the number of calls that wait for a thread: [`ServiceConfig::queue`].
    #[must_use]
    pub fn queue(mut self, queue: usize) -> Self {
        self.config.queue = queue;
        self
    }

    /// Sets the size of the longest message: [`ServiceConfig::line_bytes`].
    #[must_use]
    pub fn line_bytes(mut self, bytes: usize) -> Self {
        self.config.line_bytes = bytes;
        self
    }

    /// Sets the memory for long messages: [`ServiceConfig::buffered_bytes`].
    #[must_use]
    pub fn buffered_bytes(mut self, bytes: usize) -> Self {
        self.config.buffered_bytes = bytes;
        self
    }

    /// Sets the time in which a message must arrive: [`ServiceConfig::line_time`].
    #[must_use]
    pub fn line_time(mut self, time: Duration) -> Self {
        self.config.line_time = time;
        self
    }

    /// Sets the number of connections from other nodes: [`ServiceConfig::connections`].
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Self {
        self.config.connections = connections;
        self
    }

    /// Sets the number of connections to one provider: [`ServiceConfig::connections_per_provider`].
    #[must_use]
    pub fn connections_per_provider(mut self, connections: usize) -> Self {
        self.config.connections_per_provider = connections;
        self
    }

    /// Sets the time in which a connection must open: [`ServiceConfig::connect_timeout`].
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.config.connect_timeout = timeout;
        self
    }

    /// Starts the service, and the node unless it is already running. Returns as soon as the
    /// sockets are bound.
    ///
    /// # Errors
    /// The errors of [`Builder::start`] and [`Service::start`], and [`Error::Config`] for an
    /// invalid address or pattern.
    pub fn start(self) -> Result<Service, Error> {
        if let Some(error) = self.first_error {
            return Err(error);
        }
        if let Some(node) = &self.node {
            if self.gossip.is_some() {
                let problem = "the node is already running; remove `gossip`";
                return Err(config("node", problem.to_owned()));
            }
            return Service::start(self.config, node);
        }
        if grapevine::support::has_lost_threads() {
            return Err(Error::Forked);
        }
        self.config.validate()?;
        let mut gossip = self.gossip.unwrap_or_default();
        if let Some(listen) = self.config.listen
            && !gossip.has_bind()
        {
            gossip = gossip.bind(port_above(listen)?);
        }
        // Bind first. If that fails, no peer should have seen the node.
        let bound = Service::bind(&self.config)?;
        let node = gossip.start()?;
        Service::start_bound(self.config, bound, &node)
    }

    fn pattern(&mut self, setting: &'static str, pattern: impl IntoPattern) -> Option<Pattern> {
        match pattern.into_pattern() {
            Ok(pattern) => Some(pattern),
            Err(error) => {
                self.first_error.get_or_insert(config(setting, error.to_string()));
                None
            }
        }
    }

    fn one_addr(&mut self, setting: &'static str, addr: impl ToSocketAddrs) -> Option<SocketAddr> {
        match resolve(addr) {
            Ok(addr) => Some(addr),
            Err(problem) => {
                self.first_error.get_or_insert(config(setting, problem));
                None
            }
        }
    }
}

/// Returns the default gossip address for a service that listens at `listen`: the next port, as in
/// seneca-gossip. Port 0 stays 0.
///
/// # Errors
/// [`Error::Config`] for port 65535.
pub fn port_above(mut listen: SocketAddr) -> Result<SocketAddr, Error> {
    if listen.port() == 0 {
        return Ok(listen);
    }
    let Some(port) = listen.port().checked_add(1) else {
        let problem = "gossip needs the next port, but there is none above 65535; use a lower \
                       port, or set `bind`";
        return Err(config("listen", problem.to_owned()));
    };
    listen.set_port(port);
    Ok(listen)
}
