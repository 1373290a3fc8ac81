//! The builder for a service and its node.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use grapevine_cluster::settings::{Field, NODE, check_other_variables, read_variable};
use grapevine_cluster::support::resolve;
use grapevine_cluster::{Builder, Error, Node};

use crate::config::{ServiceConfig, config};
use crate::handle::Service;
use crate::pattern::{IntoPattern, Pattern};
use crate::settings::SERVICE;

/// Configures and starts a [`Service`], together with its node.
///
/// ```no_run
/// use grapevine_service::Service;
///
/// let service = Service::builder()
///     .listen("10.0.0.7:4444") // gossip uses port 4445
///     .gossip(grapevine_cluster::Node::builder().seed("10.0.0.8:4445"))
///     .pin("role:api")
///     .start()?;
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Debug, Default)]
pub struct ServiceBuilder {
    config: ServiceConfig,
    node: Option<Node>,
    gossip: Option<Builder>,
    /// Whether the application has configured a node, rather than only the environment.
    has_node_settings: bool,
    /// Whether the environment asks for encryption.
    needs_keys: bool,
    /// The first invalid argument, which `start` reports.
    first_error: Option<Error>,
}

impl Service {
    /// Creates a builder with the default settings.
    pub fn builder() -> ServiceBuilder {
        ServiceBuilder::default()
    }
}

#[doc(hidden)]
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
    ///
    /// If the node has read its settings from the environment, the service does so too.
    #[must_use]
    pub fn node(mut self, node: &Node) -> Self {
        self.node = Some(node.clone());
        if node.has_read_environment() { self.read_own_variables() } else { self }
    }

    /// Configures the node that is started along with the service.
    ///
    /// Unless you call [`Builder::bind`], the node gossips on the service's port plus one. If the
    /// service doesn't listen, the node picks a free port on 127.0.0.1, so you need
    /// [`Builder::bind`] to join members on other hosts. If the node reads its settings from the
    /// environment, the service does so too, as with [`settings_from_env`](Self::settings_from_env).
    ///
    /// [`ServiceBuilder::start`] fails if you call this twice, or after the node has got settings
    /// from [`setting`](Self::setting) or [`settings_from_env`](Self::settings_from_env).
    #[must_use]
    pub fn gossip(mut self, settings: Builder) -> Self {
        self.has_node_settings = true;
        if settings.has_read_environment() {
            self = self.read_own_variables();
        }
        if self.gossip.replace(settings).is_some() {
            let problem = "the node's settings are given twice; call it once, and before \
                           `setting` or `settings_from_env`";
            self.first_error.get_or_insert(config("gossip", problem.to_owned()));
        }
        self
    }

    /// Sets the TCP address on which to accept calls. By default there is none, so the service can
    /// make calls but not receive them from other nodes.
    ///
    /// Port 0 selects a free port.
    #[must_use]
    pub fn listen(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.listen = self.one_addr("listen", addr).or(self.config.listen);
        self
    }

    /// Sets a TCP address on which to accept unencrypted calls, even if the node has encryption
    /// keys. Default: none.
    ///
    /// Use this for Seneca and other clients that can't encrypt. Anyone who can reach the address
    /// can call the actions that the pins allow, and anyone on the network path can read and modify
    /// the calls. The address isn't advertised to the cluster. Port 0 selects a free port.
    #[must_use]
    pub fn listen_plain(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.listen_plain = self.one_addr("listen_plain", addr).or(self.config.listen_plain);
        self
    }

    /// Sets the address that other nodes use to call this service. Defaults to the bound address,
    /// with the node's IP address in place of a wildcard. Port 0 stands for the bound port.
    #[must_use]
    pub fn advertise(mut self, addr: impl ToSocketAddrs) -> Self {
        self.config.advertise = self.one_addr("service.advertise", addr).or(self.config.advertise);
        self
    }

    /// Adds a pin to the allowlist for incoming calls. A message must match a pin, and can only run
    /// an action whose pattern includes that pin, or the action that the pin itself would call. The
    /// default is an empty list, which allows every action. Local calls are never restricted.
    #[must_use]
    pub fn pin(mut self, pin: impl IntoPattern) -> Self {
        if let Some(pin) = self.pattern("pin", pin) {
            self.config.pins.push(pin);
        }
        self
    }

    /// Makes the action with exactly this pattern a [fallback](Service::add_fallback), however it is
    /// added. Call this once for each pattern. The default is the list in `GRAPEVINE_FALLBACK`,
    /// even if the service reads no other variable.
    #[must_use]
    pub fn fallback(mut self, pattern: impl IntoPattern) -> Self {
        if let Some(pattern) = self.pattern("fallback", pattern) {
            self.config.fallbacks.push(pattern);
        }
        self
    }

    /// Adds a service outside the cluster, such as a Seneca service, with its `HOST:PORT` and a
    /// pattern for the messages to send there. These calls aren't encrypted.
    #[must_use]
    pub fn client(mut self, addr: impl Into<String>, pin: impl IntoPattern) -> Self {
        if let Some(pin) = self.pattern("client", pin) {
            self.config.clients.push((addr.into(), pin));
        }
        self
    }

    /// Sets the default timeout for calls, from 1 ms to 24 h. Default: 22.222 s, as in Seneca 3.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout = timeout;
        self
    }

    /// Sets whether calls stay within this node's [zone](grapevine_cluster::Builder::zone) as long
    /// as it has a working provider. Sharded calls ignore zones. Default: `true`.
    ///
    /// Turn it off if a zone has too few providers for its callers.
    #[must_use]
    pub fn prefer_zone(mut self, prefer_zone: bool) -> Self {
        self.config.prefer_zone = prefer_zone;
        self
    }

    /// Sets how many handlers can run concurrently for each action, from 1 to 1,024. Default: 16.
    ///
    /// A handler doesn't count while it waits for a nested call. Threads start on demand and exit
    /// after ten idle seconds.
    #[must_use]
    pub fn workers(mut self, workers: usize) -> Self {
        self.config.workers = workers;
        self
    }

    /// Sets how many calls per action can wait for a thread, from 1 to 1,048,576. Calls beyond that
    /// are refused as `overloaded`. Default: 4,096.
    #[must_use]
    pub fn queue(mut self, queue: usize) -> Self {
        self.config.queue = queue;
        self
    }

    /// Sets the maximum size of a message in bytes, including its envelope, from 1 KiB to 1 GiB.
    /// Default: 8 MiB.
    #[must_use]
    pub fn message_bytes(mut self, bytes: usize) -> Self {
        self.config.message_bytes = bytes;
        self
    }

    /// Sets the memory budget, in bytes, for messages that are being received, queued or handled,
    /// from `message_bytes` × 4 to 1 TiB. Default: 64 MiB.
    ///
    /// What counts is a message's size after parsing, which can be many times its length. If the
    /// budget is used up, a message waits for up to one second before it is refused as
    /// `overloaded`.
    ///
    /// There are three more budgets of the same size: for call results, for plaintext requests that
    /// are still arriving or came through `listen_plain`, and for data buffered for slow readers.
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

    /// Sets the maximum number of incoming connections, from 1 to 65,536. At the limit, a new
    /// connection replaces the longest-idle one, or is refused if none is idle. Default: 2,048.
    ///
    /// Whatever you set, they get at most half of the process's file descriptors (`ulimit -n`).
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

    /// Sets the timeout for connecting to a provider, from 1 ms to 1 min. If the provider is a
    /// cluster member, the handshake that follows gets the same amount of time. Default: 1 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.config.connect_timeout = timeout;
        self
    }

    /// Sets how many events are buffered for a slow subscriber, from 1 to 1,048,576. Default:
    /// 1,024.
    #[must_use]
    pub fn events(mut self, events: usize) -> Self {
        self.config.events = events;
        self
    }

    /// Changes a setting of the service or [of its node](Builder::setting) by name, as the agent's
    /// option of that name does.
    ///
    /// A service's names are `listen`, `listen_plain`, `pin` and `client`. Its other methods, apart
    /// from `events`, have the prefix `service.`, as in `service.timeout`. A client is written as
    /// `HOST:PORT=PATTERN`. Several pins or clients are separated by `;`, and replace earlier ones.
    ///
    /// ```
    /// let service = grapevine_service::Service::builder()
    ///     .setting("service.timeout", "5s")
    ///     .setting("interval", "500ms")
    ///     .start()?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// [`ServiceBuilder::start`] fails if the name is unknown, the text is invalid or a pin is
    /// blank.
    #[must_use]
    pub fn setting(mut self, name: &str, text: &str) -> Self {
        if Field::named(NODE, name).is_ok() {
            self.has_node_settings = true;
            self.gossip = Some(self.gossip.unwrap_or_default().setting(name, text));
        } else if let Err(error) = self.parse_setting(name, text) {
            self.first_error.get_or_insert(error);
        }
        self
    }

    /// Reads each [setting](Self::setting) of the service and [of its
    /// node](Builder::settings_from_env) from its environment variable, such as `GRAPEVINE_LISTEN`,
    /// `GRAPEVINE_SERVICE_TIMEOUT` or `GRAPEVINE_SEED`.
    ///
    /// `GRAPEVINE_PIN`, `GRAPEVINE_FALLBACK` and `GRAPEVINE_CLIENT` replace the earlier lists. A later
    /// call such as [`pin`](Self::pin) adds to them, so to rule out what the environment allows, use
    /// `setting("pin", …)`.
    ///
    /// Later calls override earlier ones, so put your defaults first, including any call to
    /// [`gossip`](Self::gossip). A [node](Self::node) that is already running keeps its settings,
    /// but [`ServiceBuilder::start`] fails if it lacks the encryption that the environment asks
    /// for.
    #[must_use]
    pub fn settings_from_env(mut self) -> Self {
        self.gossip = Some(self.gossip.unwrap_or_default().read_variables());
        if let Err(error) = self.parse_variables() {
            self.first_error.get_or_insert(error);
        }
        self
    }

    /// Starts the service, along with a node unless you supplied one. Returns as soon as the
    /// sockets are bound.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if a setting is invalid, [`Error::Bind`] if an address can't be
    /// bound, [`Error::Stopped`] if your node has stopped, and any error from [`Builder::start`].
    pub fn start(mut self) -> Result<Service, Error> {
        if let Some(error) = self.first_error {
            return Err(error);
        }
        if let Some(node) = &self.node {
            if self.has_node_settings {
                let problem =
                    "the node is already running; remove `gossip` and the node's settings";
                return Err(config("node", problem.to_owned()));
            }
            if self.needs_keys && node.security().keyring().is_none() {
                let problem = "GRAPEVINE_KEY_FILE is set, but the node is already running without \
                               encryption; call `settings_from_env` on its builder too";
                return Err(config("key_file", problem.to_owned()));
            }
            return Service::start(self.config, node);
        }
        if grapevine_cluster::support::has_lost_threads() {
            return Err(Error::Forked);
        }
        self.config.read_fallbacks()?;
        self.config.check()?;
        let mut gossip = self.gossip.unwrap_or_default();
        if let Some(listen) = self.config.listen
            && !gossip.has_bind()
        {
            gossip = gossip.bind(port_above(listen)?);
        }
        // Bind first, so that peers never see the node if binding fails.
        let bound = Service::bind(&self.config)?;
        let (node, ()) = gossip.start_with(|node| Service::check_access(&self.config, node))?;
        Service::start_bound(self.config, bound, &node)
    }

    fn read_own_variables(mut self) -> Self {
        if let Err(error) = self.parse_own_variables() {
            self.first_error.get_or_insert(error);
        }
        self
    }

    fn parse_own_variables(&mut self) -> Result<(), Error> {
        for Field { setting, .. } in SERVICE {
            if let Some(text) = read_variable(setting.name)? {
                self.parse_setting(setting.name, &text)?;
            }
        }
        let of_the_node = NODE.iter().map(|field| &field.setting);
        check_other_variables(of_the_node.chain(SERVICE.iter().map(|field| &field.setting)))
    }

    fn parse_variables(&mut self) -> Result<(), Error> {
        self.needs_keys = read_variable("key_file")?.is_some();
        self.parse_own_variables()
    }

    fn parse_setting(&mut self, name: &str, text: &str) -> Result<(), Error> {
        let field = Field::named(SERVICE, name)?;
        let values = field.setting.values(text)?;
        match name {
            "pin" => self.config.pins.clear(),
            "fallback" if !values.is_empty() => self.config.fallbacks.clear(),
            "client" if !values.is_empty() => self.config.clients.clear(),
            _ => {}
        }
        for value in values {
            field.set(&mut self.config, value)?;
        }
        Ok(())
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
