//! Configuring and starting a node.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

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
use crate::runtime::{OpenStorage, saver};
use crate::seed_lookup::SeedLookup;
use crate::settings::{self, Field, NODE};
use crate::value::IntoValue;

/// Configures and starts a [`Node`].
///
/// The setters never fail. If a setting is invalid, [`Builder::start`] returns the error.
///
/// ```no_run
/// use grapevine_cluster::Node;
/// use std::time::Duration;
///
/// let node = Node::builder()
///     .name("web-1")
///     .zone("eu-west-1a")
///     .bind("0.0.0.0:9000")
///     .setting("key_file", "cluster.keys")
///     .seed("gossip.example.org")
///     .cluster("production")
///     .interval(Duration::from_millis(500))
///     .initial("role", "web")
///     .start()?;
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Default)]
pub struct Builder {
    pub(super) config: Config,
    transport: Option<Arc<dyn Transport>>,
    /// Whether the application chose the bind address.
    has_bind: bool,
    has_read_environment: bool,
    /// The agent and the bindings wait for the join themselves, so their node's reads never do.
    is_for_front_end: bool,
    /// The first invalid setting. [`Builder::start`] returns it.
    error: Option<Error>,
    /// A closure, so that only the programs that use a key file contain the code for it.
    pub(super) follow_key_file: Option<Box<StartHook>>,
    /// Set along with the data directory, for the same reason.
    pub(super) open_storage: Option<OpenStorage>,
}

type StartHook = dyn FnOnce(&Node) -> Result<(), Error> + Send + Sync;

impl Node {
    /// Creates a builder with the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Config {
    /// Checks the settings and the [initial keys](Builder::initial) without starting a node.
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

#[doc(hidden)]
impl From<Config> for Builder {
    fn from(config: Config) -> Builder {
        Builder {
            config,
            has_bind: true,
            is_for_front_end: true,
            open_storage: Some(saver::open),
            ..Builder::default()
        }
    }
}

impl Builder {
    /// Sets this node's name: 1 to 253 bytes of letters, digits and ASCII punctuation. By default,
    /// the node is known by its address.
    ///
    /// Names must be unique. If two members claim the same name, the first one keeps it. A node
    /// that comes back under the same name at a new address replaces its failed predecessor and
    /// [owns](crate::node::Node::owners) the same keys as before.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = Some(name.into());
        self
    }

    /// Sets the availability zone or region that this node runs in, such as `eu-west-1a`: 1 to 32
    /// ASCII letters, digits and punctuation marks. By default, it has no zone.
    ///
    /// Members in the same zone are assumed to be close to each other, so most traffic stays within
    /// the zone. Calls prefer providers in the caller's zone, and
    /// [`spread_owners`](crate::node::Node::spread_owners) places replicas in different zones. A
    /// missing or wrong zone only costs bandwidth and latency.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.config.zone = Some(zone.into());
        self
    }

    /// Sets the address to bind the UDP socket to. Defaults to `127.0.0.1:0`, which picks a free
    /// port and is reachable only from this host.
    ///
    /// Use `0.0.0.0:PORT` to listen on all IPv4 addresses, or `[::]:PORT` for both IPv4 and IPv6.
    /// The node then needs encryption keys, or [`allow_plaintext`](Builder::allow_plaintext).
    #[must_use]
    pub fn bind(mut self, addr: impl ToSocketAddrs) -> Self {
        if let Some(addr) = self.resolve("bind", addr) {
            self.config.bind = addr;
            self.has_bind = true;
        }
        self
    }

    /// Sets the address that peers use to reach this node, which also identifies it in the cluster.
    /// Set this if the node is behind NAT. Port 0 means the bound port.
    ///
    /// Defaults to the bound address. A node that binds to all addresses picks the first of these
    /// that applies, preferring IPv4:
    ///
    /// - the address of [`interface`](Builder::interface)
    /// - the address that has a route to the seeds
    /// - the host's only address
    ///
    /// On Linux, the node also sends from the chosen address.
    ///
    /// A node with seeds keeps revisiting this choice until it has met a peer, so it can
    /// start before the network or DNS is up. While there is no clear choice, it uses a provisional
    /// address and neither joins nor starts a cluster. When the address changes, the node's own
    /// entries are reported as deleted at the old address and set at the new one.
    #[must_use]
    pub fn advertise(mut self, addr: impl ToSocketAddrs) -> Self {
        if let Some(addr) = self.resolve("advertise", addr) {
            self.config.advertise = Some(addr);
        }
        self
    }

    /// Sets the network interface (such as `eth0`) or subnet (such as `10.0.0.0/8`) to take the
    /// advertised address from when the node binds to all addresses. By default, any interface can
    /// be chosen.
    #[must_use]
    pub fn interface(mut self, interface: impl Into<String>) -> Self {
        self.config.interface = Some(interface.into());
        self
    }

    /// Adds a seed, a member that this node contacts to join the cluster.
    ///
    /// Accepts `HOST:PORT`, `HOST` (for port 9000), a `SocketAddr` or a
    /// [`PeerAddr`](crate::PeerAddr). See [`Builder::seeds`].
    #[must_use]
    pub fn seed(mut self, seed: impl ToString) -> Self {
        self.config.seeds.push(seed.to_string());
        self
    }

    /// Adds members to contact in order to join the cluster, each as `HOST:PORT`, or `HOST` for
    /// port 9000. Without any, the node starts a new cluster.
    ///
    /// If a hostname resolves to several addresses, they are contacted in turn. Hostnames are
    /// resolved again on every join attempt. After that, they are refreshed about once a minute, or
    /// once per interval while they don't point to any live member.
    ///
    /// You can give every node the same list. A node that finds itself in the list starts the
    /// cluster if no member responds within three intervals.
    #[must_use]
    pub fn seeds<S: ToString>(mut self, seeds: impl IntoIterator<Item = S>) -> Self {
        self.config.seeds.extend(seeds.into_iter().map(|seed| seed.to_string()));
        self
    }

    /// Adds a seed whose addresses come from `look_up`, which might ask a cloud's API or a service
    /// registry. It works like a hostname with several addresses; see [`Builder::seeds`].
    ///
    /// Use the same `name` on all members, and another one in each cluster, because that is how
    /// members that have lost touch recognize each other.
    ///
    /// ```no_run
    /// use std::io;
    ///
    /// let node = grapevine_cluster::Node::builder()
    ///     .bind("0.0.0.0:9000")
    ///     .setting("key_file", "cluster.keys")
    ///     .seed_lookup("shop-inventory", || {
    ///         let inventory = std::fs::read_to_string("/etc/shop/hosts")?;
    ///         let addresses = inventory.split_whitespace();
    ///         addresses.map(|addr| addr.parse().map_err(io::Error::other)).collect()
    ///     })
    ///     .start()?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// A node may start a cluster if it finds its own address in the list, so return an error
    /// rather than a partial list. If `look_up` fails, panics or finds nothing, the node tries
    /// again, and says why in the log and in the error of [`Node::wait_joined`].
    ///
    /// `look_up` runs on a background thread, one call at a time. A call that hangs delays neither
    /// gossip nor [`Node::stop`], but it does hold up the next call, so give it a timeout. After a
    /// few quick calls at the start, it runs every 3 to 4 s while this node is joining or the list
    /// has no live member, and about once a minute otherwise. By default, a listed node therefore
    /// waits about 8 s before it starts a cluster, to give a running one the time to find it.
    ///
    /// In a simulation, `look_up` takes no virtual time, apart from what the DNS faults add. It
    /// can't use the simulation or its nodes.
    #[must_use]
    pub fn seed_lookup(
        mut self,
        name: &str,
        look_up: impl Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        let lookup = SeedLookup::new(name, format!("the seed lookup {name:?}"), look_up);
        if name.trim().is_empty() || self.config.seed_lookups.contains(&lookup) {
            let problem = format!("{name:?} is empty or taken; give each lookup a name of its own");
            return self.fail(Error::Config { setting: "seed_lookup", problem });
        }
        self.config.seed_lookups.push(lookup);
        self
    }

    /// Sets a directory in which the node saves the [shared keys](crate::SharedKeys) and up to 64
    /// of its peers. By default, the node writes nothing to disk.
    ///
    /// With it, shared keys survive a restart of the whole cluster, and the node can fall back on
    /// its remembered peers when no seed responds. Changes are saved within about a second, and
    /// once more when the node stops.
    ///
    /// Each node needs its own directory, which is created if necessary. The node fails to start
    /// with [`Error::DataDir`] if the directory is in use, holds another cluster's shared keys or
    /// contains a damaged file. It also fails if the previous run had seeds or required encryption,
    /// and this one doesn't.
    ///
    /// Unless the node is bound to a loopback address, this needs a [`Builder::cluster`] name of
    /// your own, so that the directory can't carry its keys into another cluster.
    #[must_use]
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.config.data_dir = Some(directory.into());
        self.open_storage = Some(saver::open);
        self
    }

    /// Sets the cluster name, 1 to 64 bytes long. Defaults to `grapevine`.
    ///
    /// Nodes in different clusters ignore each other.
    #[must_use]
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.config.cluster = name.into();
        self
    }

    /// Sets the cluster's pre-shared encryption keys. Without them, traffic is unencrypted.
    ///
    /// With a keyring, gossip and service calls are encrypted and authenticated. Datagrams that
    /// fail authentication are dropped. [`KeyFile`](crate::keyring::file::KeyFile) reads keys from
    /// a file.
    #[cfg(feature = "encryption")]
    #[must_use]
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        self.config.keyring = Some(keyring);
        self.follow_key_file = None;
        // These keys replace a default key file, which need not exist.
        self.error.take_if(|error| matches!(error, Error::KeyFile { .. }));
        self
    }

    /// Lets a node without encryption keys accept gossip and calls from other hosts. Defaults to
    /// `false`, so such a node only starts on loopback or on an in-memory transport.
    ///
    /// Anyone who can reach the node can then join the cluster, read and change its data, and run
    /// its actions. This has no effect while the node has keys.
    #[must_use]
    pub fn allow_plaintext(mut self, is_allowed: bool) -> Self {
        self.config.allow_plaintext = is_allowed;
        self
    }

    /// Sets the heartbeat interval, from 10 ms to 1 hour. Defaults to 1 second. Use the same value
    /// on every node.
    ///
    /// A shorter interval detects failures sooner, at the cost of proportionally more idle traffic
    /// and CPU time. Without packet loss, a failure is detected after one to three intervals. If
    /// the interval is shorter than 300 ms, allow up to 300 ms more.
    #[must_use]
    pub fn interval(mut self, interval: Duration) -> Self {
        self.config.interval = interval;
        self
    }

    /// Sets how long routine changes are batched before they are sent, from 1 ms to 1 second.
    /// Defaults to 100 ms or a quarter of the interval, whichever is shorter. Members may use
    /// different periods.
    ///
    /// Rewriting one of the node's own keys, or a shared key with a TTL, within ten seconds is
    /// routine. Everything else leaves at once wherever the link has room: messages, shared writes
    /// and rare changes. A node sends these up to 25 times per period, and rare changes count as
    /// routine while the cluster makes more than about one every three periods. Membership changes
    /// never wait for this period.
    ///
    /// A longer period saves CPU time and datagrams in a busy cluster, but a routine change can
    /// take about three periods to reach 100 members, so renew TTLs that much earlier.
    #[must_use]
    pub fn batch_period(mut self, period: Duration) -> Self {
        self.config.batch_period = Some(period);
        self
    }

    /// Sets how many random members a node forwards an infrequent change to, from 1 to 16. Defaults
    /// to 3.
    ///
    /// The node's four neighbors receive every change, regardless of this setting.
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

    /// Sets how long peers and their maps are remembered after they fail or leave, from 10
    /// intervals to 30 days. Defaults to 1 hour.
    ///
    /// Tombstones for deleted keys are kept for one to two grace periods, unless their number
    /// exceeds [`Limits::keys`].
    ///
    /// If a partition outlasts the grace period, the two sides forget each other and rely on seeds
    /// to reconnect.
    #[must_use]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.config.grace = grace;
        self
    }

    /// Sets the largest UDP payload that this node sends, from 576 to 65,507 bytes. Defaults to
    /// 1,400.
    ///
    /// Most datagrams are no larger than 1,152 bytes, which fits any path with an MTU of 1,200.
    /// Only long transfers of maps and values try larger datagrams, and they fall back to small
    /// ones if those get lost.
    #[must_use]
    pub fn max_datagram(mut self, bytes: usize) -> Self {
        self.config.max_datagram = bytes;
        self
    }

    /// Sets the send budget for spreading changes, in bytes per second (or per interval, if that is
    /// shorter). Ranges from `max_datagram` to 1 GiB and defaults to 1,048,576 (1 MiB). A node
    /// sends each change about five times, so members can keep writing at a fifth of this rate.
    ///
    /// The budget covers rumors as well as the entries and large values that other members fetch.
    /// When it runs out, the members with pending changes take turns, overwritten values are
    /// skipped, and the node counts as [overloaded](crate::stats::Stats::overloaded). Membership
    /// changes and joins are exempt. So is a one-off bulk write, because a node may always send a
    /// few copies of its maps in a burst. Whatever the budget, a node sends no faster than its
    /// links can carry.
    #[must_use]
    pub fn send_budget(mut self, bytes_per_second: usize) -> Self {
        self.config.send_budget = bytes_per_second;
        self
    }

    /// Sets the size limits for maps and queues. See [`Limits`].
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.config.limits = limits;
        self
    }

    /// Sets a key before the node joins.
    ///
    /// Peers don't report the node as alive until they can read these keys.
    #[must_use]
    pub fn initial(mut self, key: impl Into<String>, value: impl IntoValue) -> Self {
        match value.into_value() {
            Ok(value) => self.config.initial.push((key.into(), value)),
            Err(error) => self = self.fail(error),
        }
        self
    }

    /// Sends and receives over `transport` instead of a UDP socket. [`Builder::bind`] is then
    /// ignored.
    #[must_use]
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Changes a setting by name, as the agent's option of that name does.
    ///
    /// The names are the same as this builder's methods, from `name` to `send_budget`, along with
    /// `key_file` and fields such as `limits.keys` and `detector.threshold`. Durations need a unit,
    /// as in `500ms` or `10s`, and seeds are separated by commas. The text replaces the earlier
    /// value, and for `seed` the whole list.
    ///
    /// ```
    /// let node = grapevine_cluster::Node::builder()
    ///     .setting("interval", "500ms")
    ///     .setting("limits.keys", "1000")
    ///     .start()?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// [`Builder::start`] fails if the name is unknown or the text can't be parsed, even if you
    /// override it later. Blank text is ignored, but it is an error for `key_file`, `data_dir` and
    /// `cluster`, and for `seed` if there are no seeds yet. The agent's `set` isn't supported, so
    /// use [`Builder::initial`].
    #[must_use]
    pub fn setting(mut self, name: &str, text: &str) -> Self {
        #[cfg(feature = "encryption")]
        if name == "key_file" && !text.trim().is_empty() {
            return self.key_file(text);
        }
        match self.parse_setting(name, text) {
            Ok(()) => self,
            Err(error) => self.fail(error),
        }
    }

    /// Reads each [setting](Builder::setting) of a node from its environment variable, such as
    /// `GRAPEVINE_BIND`, `GRAPEVINE_SEED`, `GRAPEVINE_KEY_FILE` or `GRAPEVINE_LIMITS_KEYS`.
    ///
    /// Later calls override earlier ones, so put your defaults first:
    ///
    /// ```no_run
    /// let node = grapevine_cluster::Node::builder()
    ///     .bind("0.0.0.0:9000") // unless GRAPEVINE_BIND is set
    ///     .settings_from_env()
    ///     .cluster("shop") // whatever GRAPEVINE_CLUSTER says
    ///     .start()?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// `GRAPEVINE_SEED` replaces the earlier seeds, but not a [lookup](Builder::seed_lookup), and a
    /// later call to [`seed`](Builder::seed) adds to the list. A later call to
    /// [`limits`](Builder::limits) or [`detector`](Builder::detector) replaces all of its fields.
    ///
    /// Blank variables count as unset. A service that runs on this node reads its own variables,
    /// such as `GRAPEVINE_PIN`, too. [`Builder::start`] fails if a variable asks something of the
    /// node that it can't do:
    ///
    /// - `GRAPEVINE_KEY_FILE` if it is empty, or without the `encryption` feature
    /// - an unknown variable that resembles a setting, such as `GRAPEVINE_SEEDS`, or that seems to
    ///   be about encryption, such as `GRAPEVINE_SECRET`
    /// - `GRAPEVINE_SET`, `GRAPEVINE_SEED_COMMAND` or `GRAPEVINE_CONFIG`, which need the agent
    #[must_use]
    pub fn settings_from_env(self) -> Self {
        let builder = self.read_variables();
        match settings::check_other_variables(NODE.iter().map(|field| &field.setting)) {
            Ok(()) => builder,
            Err(error) => builder.fail(error),
        }
    }

    /// Like [`Builder::settings_from_env`], but leaves the other variables to the caller. Not
    /// public API.
    #[doc(hidden)]
    pub fn read_variables(mut self) -> Self {
        self.has_read_environment = true;
        for Field { setting, .. } in NODE {
            self = match settings::read_variable(setting.name) {
                Ok(Some(text)) if setting.counts_as_unset(&text) => self,
                Ok(Some(text)) => self.setting(setting.name, &text),
                Ok(None) => self,
                Err(error) => self.fail(error),
            };
        }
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

    /// Whether [`Builder::settings_from_env`] was called. Not public API.
    #[doc(hidden)]
    pub fn has_read_environment(&self) -> bool {
        self.has_read_environment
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
        self.note_error(error);
        self
    }

    /// Starts the node.
    ///
    /// This returns as soon as the socket is bound, and the node joins the cluster in the
    /// background. [Reads](Node#reading) wait for that during the first 10 seconds. Call
    /// [`Node::wait_joined`] to wait longer, or to find out whether it has worked.
    ///
    /// There is one case in which this blocks on DNS: the node binds to all addresses, the host has
    /// several, and the seeds' hostnames must be resolved to decide which one to advertise. After
    /// one second, the node starts anyway and decides later; see [`Builder::advertise`].
    ///
    /// The node's threads inherit the calling thread's signal mask. If you handle signals with
    /// `sigwait` or `signalfd`, block them before you start the node.
    ///
    /// # Errors
    /// - [`Error::Config`] or [`Error::UnknownSetting`] if a setting is invalid, or if other hosts
    ///   could reach a node that has neither keys nor [`allow_plaintext`](Builder::allow_plaintext).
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
    /// few. The node can't join before `prepare` returns, so reads in it don't wait.
    ///
    /// ```
    /// use grapevine_cluster::{Event, EventFilter, Node};
    ///
    /// let seed = Node::builder().start()?;
    /// let builder = Node::builder().seed(seed.addr());
    /// let (node, events) = builder.start_with(|node| Ok(node.subscribe(EventFilter::all())))?;
    /// let first = events.recv();
    /// assert!(matches!(first, Some(Event::NewPeer { peer, .. }) if peer == seed.addr()));
    /// # drop(node);
    /// # Ok::<(), grapevine_cluster::Error>(())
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
        process::streams::reserve_standard_streams();
        let addr = self.config.bind;
        let transport = match self.transport {
            Some(transport) => transport,
            None => {
                Arc::new(UdpTransport::bind(addr).map_err(|cause| Error::Bind { addr, cause })?)
            }
        };
        let fixed_port = if transport.has_fixed_port() { transport.local_addr().port() } else { 0 };
        self.config.bind.set_port(fixed_port);
        let prepare = |node: &Node| {
            if !self.is_for_front_end {
                let _ = node.inner.early_reads.should_wait.set(());
            }
            if self.has_read_environment {
                let _ = node.inner.has_read_environment.set(());
            }
            prepare(node)
        };
        let (node, prepared) = Node::start(self.config, transport, self.open_storage, prepare)?;
        if let Some(follow_key_file) = self.follow_key_file {
            follow_key_file(&node)?;
        }
        Ok((node, prepared))
    }

    /// A key file's error gives way to any other, because later keys may cancel it.
    fn note_error(&mut self, error: Error) {
        if let None | Some(Error::KeyFile { .. }) = self.error {
            self.error = Some(error);
        }
    }

    fn parse_setting(&mut self, name: &str, text: &str) -> Result<(), Error> {
        let field = Field::named(NODE, name)?;
        let values = field.setting.values(text)?;
        if values.is_empty() {
            let has_seeds = !self.config.seeds.is_empty() || !self.config.seed_lookups.is_empty();
            return if name == "seed" && !has_seeds {
                Err(settings::blank_seeds())
            } else {
                Ok(())
            };
        }
        match name {
            "bind" => self.has_bind = true,
            "data_dir" => self.open_storage = Some(saver::open),
            "seed" => self.config.seeds.clear(),
            _ => {}
        }
        for value in values {
            field.set(&mut self.config, value)?;
        }
        Ok(())
    }

    fn resolve(&mut self, setting: &'static str, addr: impl ToSocketAddrs) -> Option<SocketAddr> {
        match resolve(addr) {
            Ok(addr) => Some(addr),
            Err(problem) => {
                self.note_error(Error::Config { setting, problem });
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
