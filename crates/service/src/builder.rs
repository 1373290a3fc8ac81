//! The builder for a service and its node.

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
    /// Runs the service on an existing node instead of starting a new one.
    /// [`ServiceBuilder::start`] fails if you also call `gossip`.
    ///
    /// Two services on the same node can't see each other's actions, so clone the first
    /// [`Service`](crate::Service) rather than starting a second.
    #[must_use]
    pub fn node(mut self, node: &Node) -> Self {
        self.node = Some(node.clone());
        self
    }

    /// Configures the node that is started along with the service.
    ///
    /// Unless you call [`Builder::bind`], the node gossips on the service's port plus one. If the
    /// service doesn't listen, the node picks a free port on 127.0.0.1, so you need
    /// [`Builder::bind`] to join members on other hosts.
    #[must_use]
    pub fn gossip(mut self, settings: Builder) -> Self {
        self.gossip = Some(settings);
        self
    }

    /// Accepts calls on this TCP address. If you don't listen, the service can make calls but not
    /// receive them from other nodes. See [`ServiceConfig::listen`].
    #[must_use]
    pub fn listen(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.listen = self.one_addr("listen", addr).or(self.config.listen);
        self
    }

    /// Accepts unencrypted calls on this TCP address. See [`ServiceConfig::listen_plain`].
    #[must_use]
    pub fn listen_plain(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.listen_plain = self.one_addr("listen_plain", addr).or(self.config.listen_plain);
        self
    }

    /// Sets the address that other nodes use to call this service. See
    /// [`ServiceConfig::advertise`].
    #[must_use]
    pub fn advertise(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.advertise = self.one_addr("service.advertise", addr).or(self.config.advertise);
        self
    }

    /// Adds a pattern to the allowlist for incoming calls. See [`ServiceConfig::pins`].
    #[must_use]
    pub fn pin(mut self, pin: impl IntoPattern) -> Self {
        if let Some(pin) = self.pattern("pin", pin) {
            self.config.pins.push(pin);
        }
        self
    }

    /// Adds a service outside the cluster, at `HOST:PORT`, as a provider for messages that match
    /// `pin`. See [`ServiceConfig::clients`].
    #[must_use]
    pub fn client(mut self, addr: impl Into<String>, pin: impl IntoPattern) -> Self {
        if let Some(pin) = self.pattern("client", pin) {
            self.config.clients.push((addr.into(), pin));
        }
        self
    }

    /// Sets the default timeout for calls. See [`ServiceConfig::timeout`].
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout = timeout;
        self
    }

    /// Sets whether calls prefer providers in this node's zone. See [`ServiceConfig::prefer_zone`].
    #[must_use]
    pub fn prefer_zone(mut self, prefer_zone: bool) -> Self {
        self.config.prefer_zone = prefer_zone;
        self
    }

    /// Sets the number of handler threads per action. See [`ServiceConfig::workers`].
    #[must_use]
    pub fn workers(mut self, workers: usize) -> Self {
        self.config.workers = workers;
        self
    }

    /// Sets how many calls per action can wait for a thread. See [`ServiceConfig::queue`].
    #[must_use]
    pub fn queue(mut self, queue: usize) -> Self {
        self.config.queue = queue;
        self
    }

    /// Sets the maximum message size. See [`ServiceConfig::message_bytes`].
    #[must_use]
    pub fn message_bytes(mut self, bytes: usize) -> Self {
        self.config.message_bytes = bytes;
        self
    }

    /// Sets the memory budget for messages. See [`ServiceConfig::buffered_bytes`].
    #[must_use]
    pub fn buffered_bytes(mut self, bytes: usize) -> Self {
        self.config.buffered_bytes = bytes;
        self
    }

    /// For our tests; not public API.
    #[doc(hidden)]
    #[must_use]
    pub fn line_time(mut self, time: Duration) -> Self {
        self.config.line_time = time;
        self
    }

    /// Sets the maximum number of incoming connections. See [`ServiceConfig::connections`].
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Self {
        self.config.connections = connections;
        self
    }

    /// For our tests; not public API.
    #[doc(hidden)]
    #[must_use]
    pub fn connections_per_provider(mut self, connections: usize) -> Self {
        self.config.connections_per_provider = connections;
        self
    }

    /// Sets the timeout for connecting to a provider. See [`ServiceConfig::connect_timeout`].
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.config.connect_timeout = timeout;
        self
    }

    /// Starts the service, along with a node unless you supplied one. Returns as soon as the
    /// sockets are bound.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if an address or pattern is invalid, as well as any error from
    /// [`Builder::start`] or [`Service::start`].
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
        self.config.check()?;
        let mut gossip = self.gossip.unwrap_or_default();
        if let Some(listen) = self.config.listen
            && !gossip.has_bind()
        {
            gossip = gossip.bind(port_above(listen)?);
        }
        // Bind first, so that peers never see the node if binding fails.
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
/// Returns [`Error::Config`] if the port is 65535.
#[doc(hidden)]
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
