//! The settings of a node.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use crate::error::Error;
#[cfg(feature = "encryption")]
use crate::keyring::Keyring;
use crate::member::Name;
use crate::value::{RESERVED_PREFIX, Value};
use crate::zone::Zone;

/// The port of a seed that is given without one.
pub const DEFAULT_PORT: u16 = 9_000;

/// The settings of a node.
///
/// [`Node::builder`](crate::node::Node::builder) sets the common ones. For the others, start from
/// a `Config`:
///
/// ```
/// use grapevine::{Builder, Config};
///
/// let mut config = Config::default();
/// config.max_datagram = 8_900; // jumbo frames
/// let node = Builder::from(config).start()?;
/// # Ok::<(), grapevine::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Config {
    /// The name of this node: 1 to 253 bytes of letters, digits and ASCII punctuation. Default:
    /// none, and its address serves as the name.
    ///
    /// Each member needs its own; if two claim the same, the first one keeps it. A node that
    /// returns with its name at another address replaces its failed entry, and
    /// [owns](crate::node::Node::owners) the same keys as before.
    pub name: Option<String>,
    /// The availability zone or region that this node runs in, such as `eu-west-1a`: 1 to 32 ASCII
    /// letters, digits and punctuation marks. Default: none.
    ///
    /// Members with the same zone are assumed to be close to each other, so most traffic stays
    /// between them. Calls prefer providers in the zone, and
    /// [`spread_owners`](crate::node::Node::spread_owners) places replicas in different ones. A
    /// missing or wrong zone only costs traffic and time.
    pub zone: Option<String>,
    /// The address of the socket. Default `127.0.0.1:0`: reachable on this host only, at a free
    /// port.
    ///
    /// `0.0.0.0:PORT` stands for all addresses of IPv4, and `[::]:PORT` for those of IPv6 too.
    pub bind: SocketAddr,
    /// The address at which the peers reach this node. It is the identity of the node. Set it if
    /// the node is behind NAT. Port 0 stands for the bound port.
    ///
    /// Default: the bound address. With a bind to all addresses, it is that of
    /// [`interface`](Config::interface), or else the one that leads to the seeds, or else the only
    /// one of this host. IPv4 is preferred. On Linux, the node also sends from that address.
    ///
    /// A node with seeds repeats that choice until it has joined or met a peer, so it can start
    /// before the network or DNS is up. While there is no clear choice, it uses a provisional
    /// address and neither joins nor starts a cluster. When the address changes, the node's own
    /// entries are reported as deleted at the old address and set at the new one.
    pub advertise: Option<SocketAddr>,
    /// The network interface, like `eth0`, or the subnet, like `10.0.0.0/8`, whose address the node
    /// advertises if it binds to all addresses. Default: any.
    pub interface: Option<String>,
    /// Members of the cluster to contact first, as `HOST:PORT`, or `HOST` for port 9000. Default:
    /// none, for the first node.
    ///
    /// A host name may stand for many addresses, which are contacted in turn. It is resolved again
    /// at each attempt to join, and later about once a minute, or once an interval while it leads
    /// to no live member. All nodes can have the same list: a node that finds itself in it starts
    /// the cluster if no member answers for three intervals.
    pub seeds: Vec<String>,
    /// A file in which the node keeps up to 64 of its peers from one start to the next. Default:
    /// none.
    ///
    /// The node contacts them whenever no seed leads to the cluster. The file is replaced as a
    /// whole, at most once a second. If it is damaged or belongs to another cluster, the node logs
    /// a warning and starts without it. Each node needs its own file.
    pub remember: Option<PathBuf>,
    /// The name of the cluster, 1 to 64 bytes. Default `grapevine`.
    ///
    /// Nodes of different clusters ignore each other.
    pub cluster: String,
    /// The pre-shared keys of the cluster. Default: none, and datagrams are not encrypted.
    ///
    /// With a keyring, gossip and the calls of services are encrypted and authenticated. Datagrams
    /// that fail authentication are dropped. [`KeyFile`](crate::keyring::file::KeyFile) reads keys
    /// from a file.
    #[cfg(feature = "encryption")]
    pub keyring: Option<Keyring>,
    /// The time between two heartbeats of a node, 10 ms to 1 h. Default 1 s. Use the same on every
    /// node.
    ///
    /// On a network without loss, failures are detected one to three intervals after they happen,
    /// or up to 0.3 s later with an interval below that. Idle traffic and CPU time are inversely
    /// proportional to it.
    pub interval: Duration,
    /// The time between two batches of frequent key changes, 1 ms to 1 s. Default: 100 ms, or a
    /// quarter of the interval if that is shorter. Members may use different periods.
    ///
    /// A longer period saves CPU time and datagrams in a busy cluster, but a change can take about
    /// three periods to reach 100 members, so renew TTLs that much earlier. Rare changes (up to
    /// about one in three periods across the cluster) are still sent at once, and membership
    /// changes never wait for this period.
    pub batch_period: Option<Duration>,
    /// The fan-out: the number of random members to which a node passes a rare change, 1 to 16.
    /// Default 3. Its four neighbours receive every change.
    pub fanout: usize,
    /// The settings of failure detection.
    pub detector: DetectorConfig,
    /// The time for which failed and left peers are remembered with their maps; 10 × `interval` to
    /// 30 days. Default 1 h. Tombstones of deleted keys are kept for one to two such periods,
    /// unless there are more than [`Limits::keys`].
    ///
    /// After a longer partition, only seeds reconnect the two sides.
    pub grace: Duration,
    /// The size of the largest datagram that this node sends, in bytes of UDP payload, 576 to
    /// 65,507. Default 1,400.
    ///
    /// Datagrams of up to 1,152 bytes pass any path with an MTU of 1,200. Only long transfers of
    /// maps and values try larger ones, and go back to small ones if these get lost.
    pub max_datagram: usize,
    /// The send budget: how many bytes a node may send in one second to spread changes, or in one
    /// interval if that is shorter; `max_datagram` to 1 GiB. Default 262,144.
    ///
    /// It covers rumors, and the entries and large values that other members fetch. Beyond it,
    /// owners take turns, overwritten values are skipped, and the node counts as
    /// [overloaded](crate::stats::Stats::overloaded). Changes of membership and joins don't wait
    /// for it. Neither does a bulk write, because a node may always send a few copies of its maps
    /// at once.
    pub rumor_bytes: usize,
    /// The limits of maps and queues.
    pub limits: Limits,
    /// Keys that the node has from the start. Default: none.
    ///
    /// Peers report the node as alive only when they can read these keys.
    pub initial: Vec<(String, Value)>,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            name: None,
            zone: None,
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise: None,
            interface: None,
            seeds: Vec::new(),
            remember: None,
            cluster: "grapevine".to_owned(),
            #[cfg(feature = "encryption")]
            keyring: None,
            interval: Duration::from_secs(1),
            batch_period: None,
            fanout: 3,
            detector: DetectorConfig::default(),
            grace: Duration::from_secs(3600),
            max_datagram: 1_400,
            rumor_bytes: 262_144,
            limits: Limits::default(),
            initial: Vec::new(),
        }
    }
}

/// The settings of failure detection.
///
/// Each member sends heartbeats to a few others, its observers. An observer probes a member whose
/// heartbeat is late. It reports the member as failed when the suspicion level φ reaches the
/// threshold. φ = 8 means that a live member is silent for that long with a probability of 10⁻⁸.
///
/// ```
/// use grapevine::{DetectorConfig, Node};
///
/// let mut slow_network = DetectorConfig::default();
/// slow_network.tolerance = 2.0;
/// let node = Node::builder().detector(slow_network).start()?;
/// # Ok::<(), grapevine::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct DetectorConfig {
    /// The φ at which a peer is reported as failed; 0.5 to 100, default 8.
    ///
    /// With a lower one, failures are detected sooner, and more peers are reported by mistake.
    pub threshold: f64,
    /// The additional time without a heartbeat that is tolerated, in multiples of the
    /// [interval](crate::config::Config::interval); 0 to 1,000, default 1. It is 0.25 s at least.
    pub tolerance: f64,
    /// The time for which an [isolated](crate::event::Event::Isolated) node keeps its peers alive,
    /// in multiples of the interval; 0 to 1,000, default 5.
    ///
    /// A shorter outage of the whole network causes no failure. The only survivor of a crash
    /// reports it later by this time, unless it had just one peer.
    pub isolation: f64,
}

impl Default for DetectorConfig {
    fn default() -> Self {
        DetectorConfig { threshold: 8.0, tolerance: 1.0, isolation: 5.0 }
    }
}

/// The limits of maps and queues. Use the same on every node, except [`events`](Limits::events).
///
/// Calls that write more than a limit allows return an error. A received entry that exceeds a limit
/// is counted in [`Stats::refused`](crate::stats::Stats::refused) and skipped, and the previous
/// value of its key is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The number of peers, 1 to 65,536. Default 16,384.
    ///
    /// When the limit is reached, a new peer replaces one that has left or failed. Without such a
    /// peer it is ignored.
    pub peers: usize,
    /// The number of keys in the map of one member, 1 to 1,048,576. Default 65,536.
    ///
    /// There may be as many tombstones. Beyond that, the oldest are dropped early.
    pub keys: usize,
    /// The length of a key in bytes, 32 to 256. Default 256. The library's own keys count too.
    pub key_bytes: usize,
    /// The encoded size of a value in bytes, 1 to 16 MiB. Default 64 KiB.
    pub value_bytes: usize,
    /// The size of the map of one member in bytes, 1 KiB to 4 GiB. Default 64 MiB.
    ///
    /// Each entry counts as key + value + 200 bytes. Tombstones may take this size again. While a
    /// map is being transferred, it may take twice as much.
    pub map_bytes: usize,
    /// The size of the maps of all peers together in bytes, 1 KiB to 1 TiB. Default 1 GiB.
    ///
    /// When seven eighths are in use, peers that left or failed are forgotten. When the limit is
    /// reached, new entries of live peers are skipped. They are fetched once an eighth is free.
    pub total_bytes: usize,
    /// The number of datagrams in flight while this node fetches maps and large values, 8 to
    /// 1,024. Default 256.
    ///
    /// Lower it if the receive buffer of the socket is too small for them.
    pub transfer_datagrams: usize,
    /// The number of events that wait for a slow subscriber, 1 to 1,048,576. Default 4,096.
    ///
    /// When the limit is reached, the oldest event is lost.
    pub events: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            peers: 16_384,
            keys: 65_536,
            key_bytes: 256,
            value_bytes: 65_536,
            map_bytes: 64 << 20,
            total_bytes: 1 << 30,
            transfer_datagrams: 256,
            events: 4_096,
        }
    }
}

impl Limits {
    /// The size of the largest value that a received entry may have. Reserved keys get some extra
    /// room, so that the library can add a header to the largest value of the application.
    pub(crate) fn largest_value_of(&self, key: &str) -> usize {
        const HEADER_BYTES: usize = 256;
        if key.starts_with(RESERVED_PREFIX) {
            self.value_bytes + HEADER_BYTES
        } else {
            self.value_bytes
        }
    }
}

impl Config {
    /// The time in which a node may send `rumor_bytes`.
    pub(crate) fn budget_period(&self) -> Duration {
        self.interval.min(Duration::from_secs(1))
    }

    /// Checks the range of every setting.
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid one.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        if !(1..=64).contains(&self.cluster.len()) {
            let problem = format!(
                "the name has {} bytes, which is not in the range 1 to 64",
                self.cluster.len()
            );
            return Err(invalid("cluster", problem));
        }
        self.name.as_deref().map(Name::given).transpose().map_err(|why| invalid("name", why))?;
        if let Some(zone) = self.zone.as_deref().filter(|zone| Zone::new(zone).is_none()) {
            let problem = format!(
                "{zone:?} is not 1 to 32 ASCII characters without spaces; use a name like eu-west-1a"
            );
            return Err(invalid("zone", problem));
        }
        in_range("fanout", self.fanout, 1, 16)?;
        in_range("max_datagram", self.max_datagram, 576, 65_507)?;
        in_range("rumor_bytes", self.rumor_bytes, self.max_datagram, 1 << 30)?;
        let limits = &self.limits;
        in_range("limits.peers", limits.peers, 1, 65_536)?;
        in_range("limits.keys", limits.keys, 1, 1 << 20)?;
        in_range("limits.key_bytes", limits.key_bytes, 32, 256)?;
        in_range("limits.value_bytes", limits.value_bytes, 1, 16 << 20)?;
        in_range("limits.map_bytes", limits.map_bytes, 1 << 10, at_most(4 << 30))?;
        in_range("limits.total_bytes", limits.total_bytes, 1 << 10, at_most(1 << 40))?;
        in_range("limits.transfer_datagrams", limits.transfer_datagrams, 8, 1_024)?;
        in_range("limits.events", limits.events, 1, 1 << 20)?;
        self.validate_times()?;
        for seed in &self.seeds {
            seed_with_port(seed)?;
        }
        in_range("detector.threshold", self.detector.threshold, 0.5, 100.0)?;
        in_range("detector.tolerance", self.detector.tolerance, 0.0, 1_000.0)?;
        in_range("detector.isolation", self.detector.isolation, 0.0, 1_000.0)
    }

    fn validate_times(&self) -> Result<(), Error> {
        let hour = Duration::from_secs(3600);
        if self.interval < Duration::from_millis(10) || self.interval > hour {
            return Err(invalid(
                "interval",
                format!("{:?} is not in the range 10 ms to 1 h", self.interval),
            ));
        }
        if let Some(period) = self.batch_period
            && !(Duration::from_millis(1)..=Duration::from_secs(1)).contains(&period)
        {
            let problem = format!("{period:?} is not in the range 1 ms to 1 s");
            return Err(invalid("batch_period", problem));
        }
        if self.grace < self.interval * 10 || self.grace > hour * 24 * 30 {
            let problem = format!(
                "{:?} is not in the range 10 intervals ({:?}) to 30 days",
                self.grace,
                self.interval * 10
            );
            return Err(invalid("grace", problem));
        }
        Ok(())
    }
}

/// Resolves the address of a setting.
pub fn resolve(addr: impl ToSocketAddrs) -> Result<SocketAddr, String> {
    match addr.to_socket_addrs().map(|mut addrs| addrs.next()) {
        Ok(Some(addr)) => Ok(addr),
        Ok(None) => Err("the host name does not resolve to an address".to_owned()),
        Err(error) => Err(format!("expected ADDRESS:PORT, like 127.0.0.1:9000 ({error})")),
    }
}

/// Adds `port` to a host name or an IP address that has none.
pub fn with_port(host: &str, port: u16) -> String {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    match bare.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) if host.contains(':') => host.to_owned(),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Checks a seed, and returns it as `HOST:PORT`.
pub(crate) fn seed_with_port(seed: &str) -> Result<String, Error> {
    let whole = with_port(seed, DEFAULT_PORT);
    let (host, port) = whole.rsplit_once(':').unwrap_or_default();
    let is_name = |c: char| c.is_alphanumeric() || "-_.".contains(c);
    let is_host = !host.is_empty() && host.chars().all(is_name);
    let problem = match port.parse::<u16>() {
        // `::1:9000` is a valid address of IPv6, but the user means a port.
        _ if seed.ends_with(&format!(":{DEFAULT_PORT}")) && whole != seed => {
            "is ambiguous; enclose an IPv6 address in brackets, like [::1]:9000"
        }
        Ok(1..) if is_host || whole.parse::<SocketAddr>().is_ok() => return Ok(whole),
        _ => {
            "is not HOST or HOST:PORT; write it like node1.example:9000 or [::1]:9000, with a port \
             from 1 to 65535"
        }
    };
    Err(invalid("seed", format!("`{seed}` {problem}")))
}

fn in_range<T: Copy + Display + PartialOrd>(
    setting: &'static str,
    value: T,
    low: T,
    high: T,
) -> Result<(), Error> {
    if (low..=high).contains(&value) {
        Ok(())
    } else {
        Err(invalid(setting, format!("{value} is not in the range {low} to {high}")))
    }
}

/// The limit in bytes, or all memory that this system can address.
pub fn at_most(limit: u64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

fn invalid(setting: &'static str, problem: String) -> Error {
    Error::Config { setting, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(config: Config) -> String {
        config.validate().unwrap_err().to_string()
    }

    #[test]
    fn defaults_are_valid() {
        Config::default().validate().unwrap();
    }

    #[test]
    fn error_names_the_setting_and_its_range() {
        let bad = Config { fanout: 0, ..Config::default() };
        assert_eq!(problem(bad), "invalid setting `fanout`: 0 is not in the range 1 to 16");
        let bad = Config { interval: Duration::from_millis(1), ..Config::default() };
        assert!(problem(bad).contains("10 ms to 1 h"));
        let bad = Config { grace: Duration::from_secs(1), ..Config::default() };
        assert!(problem(bad).contains("10 intervals (10s)"));
        for period in [Duration::ZERO, Duration::from_millis(1_001)] {
            let bad = Config { batch_period: Some(period), ..Config::default() };
            assert!(problem(bad).contains("1 ms to 1 s"));
        }
        for isolation in [f64::NAN, f64::INFINITY, -1.0] {
            let detector = DetectorConfig { isolation, ..DetectorConfig::default() };
            assert!(
                problem(Config { detector, ..Config::default() }).contains("detector.isolation")
            );
        }
        let bad = Config { cluster: String::new(), ..Config::default() };
        assert!(problem(bad).contains("cluster"));
    }

    #[test]
    fn seeds_are_hosts_with_an_optional_port() {
        for good in ["localhost:9000", "127.0.0.1:1", "[::1]:9000", "node-1.example.org:65535"] {
            assert_eq!(seed_with_port(good).unwrap(), good);
        }
        let short = ["h", "10.0.0.1", "fd00::1", "[::1]"].map(|it| seed_with_port(it).unwrap());
        assert_eq!(short, ["h:9000", "10.0.0.1:9000", "[fd00::1]:9000", "[::1]:9000"]);
        for bad in ["", "a b", "localhost:0", ":9000", "::1:9000", "[::1:9000", "h:99999", "h:x"] {
            assert!(seed_with_port(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn zone_is_short_and_printable() {
        let in_zone = |zone: &str| Config { zone: Some(zone.to_owned()), ..Config::default() };
        for good in ["1", "northamerica-northeast1-a", "dc_2/rack.7", &"x".repeat(32)] {
            in_zone(good).validate().unwrap();
        }
        for bad in ["", "a b", "a\n", "zürich", &"x".repeat(33), &"x".repeat(257)] {
            assert!(problem(in_zone(bad)).starts_with("invalid setting `zone`"), "{bad}");
        }
    }

    #[test]
    fn name_is_printable_and_no_address() {
        let named = |name: &str| Config { name: Some(name.to_owned()), ..Config::default() };
        for good in ["web-1", "zürich/db_2.example", "10.0.0.7", &"x".repeat(253)] {
            named(good).validate().unwrap();
        }
        for bad in ["", "a b", "a\n", "a\u{202e}", "10.0.0.7:9000", &"x".repeat(254)] {
            assert!(problem(named(bad)).starts_with("invalid setting `name`"), "{bad}");
        }
    }
}
